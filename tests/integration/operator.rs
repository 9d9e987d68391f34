//! Tests of the operator on a real control plane, with mock-cloud.

use std::net::TcpStream;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy, ProxySpec};
use crawl_api::{conditions, names};
use devcluster::Signal;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Event;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use mock_cloud::faults::{FailWith, Fault};
use mock_cloud::model::{CreateInstance, InstanceState, Labels};
use serde_json::json;

use crate::support::{
    Environment, OPERATOR, Operator, TIMEOUT, allow_leader_election, create, deleted, kubectl,
    patch, pool_spec, provider_id, proxy, ready, reason, replaced, wait_for, wait_until,
    zone_and_id,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_managed_proxy_becomes_ready_then_nothing_is_written_until_it_is_deleted() {
    let env = Environment::new("managed").await;
    let operator = env.operator();
    let proxies = env.proxies();
    let found = env
        .create_ready_proxy("p", ProxySpec::managed("local"))
        .await;
    let status = found.status.clone().unwrap();
    assert_eq!(found.accepts_leases(), Ok(()));
    assert_eq!(
        status.exit_ip, status.ip,
        "the echo target has seen the exit IP"
    );
    let probed: std::net::SocketAddr = status.probe_target.unwrap().parse().unwrap();
    assert!(probed.ip().is_loopback(), "the echo target is probed");
    assert_eq!(status.observed_generation, Some(1));
    assert_eq!(found.finalizers(), [names::FINALIZER_INSTANCE]);
    assert!(found.annotations()[names::ANNOTATION_SPEC_HASH].starts_with("v2:"));
    let endpoint = found.endpoint().unwrap().clone();
    TcpStream::connect((endpoint.host.as_str(), endpoint.port)).unwrap();

    // Without changes, the operator only reads.
    operator
        .wait_for_increase(Operator::INSTANCE_READS, 10.0)
        .await;
    let after = proxies.get("p").await.unwrap();
    assert_eq!(after.resource_version(), found.resource_version());
    assert_eq!(env.cloud.client.calls().await.unwrap().len(), 1);
    assert!(
        operator
            .metric(r#"proxy_operator_proxies{namespace="managed",phase="Ready",pool=""}"#)
            .await
            > 0.0
    );
    for path in ["/healthz", "/readyz"] {
        let (code, _) = operator.get(path).await;
        assert_eq!(code, 200, "{path}");
    }

    for reason in ["Provisioning", "Created", "ProbeSucceeded"] {
        env.wait_for_event(reason, "").await;
    }
    // A new Proxy has its spec hash before it has a status, as a restored one does. It must not count as restored.
    let events = Api::<Event>::namespaced(env.client.clone(), env.namespace);
    let restored = ListParams::default().fields("reason=Restored");
    assert_eq!(events.list(&restored).await.unwrap().items, []);

    proxies.delete("p", &DeleteParams::default()).await.unwrap();
    wait_until(&proxies, "p", "the object to be deleted", deleted).await;
    let instances = env.instances_of(&found).await;
    assert_eq!(instances.len(), 1);
    assert!(instances[0].deleted_at.is_some());
    assert!(TcpStream::connect((endpoint.host.as_str(), endpoint.port)).is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_spec_replaces_the_instance_and_other_changes_do_not() {
    let env = Environment::new("replace").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let first = env
        .create_ready_proxy("p", ProxySpec::managed("local"))
        .await;

    env.patch("p", json!({"spec": {"maxLeases": 0, "cordoned": true}}))
        .await;
    let observed = |proxy: Option<&Proxy>| {
        proxy
            .filter(|p| p.status.as_ref().unwrap().observed_generation == Some(2))
            .cloned()
    };
    let same = wait_until(&proxies, "p", "the change to be observed", observed).await;
    assert_eq!(provider_id(&same), provider_id(&first));
    assert_eq!(same.spec.max_leases, 0);

    let change = json!({"spec": {"port": 3129, "cordoned": false}});
    env.patch("p", change).await;
    let second = wait_until(&proxies, "p", "another instance", replaced(&first)).await;
    assert_eq!(second.endpoint().unwrap().port, 3129);
    let instances = env.instances_of(&first).await;
    assert_eq!(instances.len(), 2);
    assert!(
        instances[0].deleted_at.unwrap() <= instances[1].created_at,
        "deleted before the create"
    );
    assert!(instances[1].deleted_at.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_external_proxy_is_ready_after_one_probe_and_has_no_finalizer() {
    let env = Environment::new("external").await;
    let _operator = env.operator();
    let request = CreateInstance {
        name: "vendor".into(),
        labels: Labels::new(),
        metadata: Labels::new(),
        cloud_init: None,
        port: 3128,
        auth: None,
        lease_key: None,
    };
    let id = env
        .cloud
        .client
        .create("z", &request)
        .await
        .unwrap()
        .instance
        .id;
    let ip = wait_for("the vendor's proxy", async || {
        let instance = env.cloud.client.get("z", &id).await.unwrap();
        let is_running = instance.state == InstanceState::Running;
        instance.ip.filter(|_| is_running)
    });
    let ip = ip.await.to_string();
    let endpoint = Endpoint {
        scheme: Scheme::Http,
        host: ip.clone(),
        port: 3128,
    };
    let proxies = env.proxies();
    let found = env
        .create_ready_proxy("p", ProxySpec::external(endpoint.clone()))
        .await;
    assert_eq!(found.endpoint(), Some(&endpoint));
    assert_eq!(found.exit_ip(), Some(ip.as_str()));
    assert_eq!(reason(&found, conditions::PROVISIONED), "ExternalEndpoint");
    assert!(found.finalizers().is_empty());

    env.cloud.client.delete("z", &id).await.unwrap();
    wait_until(&proxies, "p", "the proxy to be unhealthy", |proxy| {
        let proxy = proxy.filter(|proxy| proxy.phase() == Phase::Unhealthy)?;
        (reason(proxy, conditions::HEALTHY) == "ConnectionRefused").then_some(())
    })
    .await;
    proxies.delete("p", &DeleteParams::default()).await.unwrap();
    wait_until(&proxies, "p", "the object to be deleted", deleted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_of_the_cloud_are_in_the_status_until_the_spec_changes() {
    let env = Environment::new("refused").await;
    let operator = env.operator_with(&["--no-leader-elect", "--quota-retry", "1s"]);
    let proxies = env.proxies();
    let provisioned = |wanted: &'static str| {
        move |proxy: Option<&Proxy>| {
            proxy
                .filter(|proxy| reason(proxy, conditions::PROVISIONED) == wanted)
                .cloned()
        }
    };

    // The first create fails in its operation, the second at once, and the third succeeds.
    let cloud = &env.cloud.client;
    let with = FailWith::Stockout;
    let in_operation = cloud.add_create_faults(1, Fault::FailOperation { with });
    in_operation.await.unwrap();
    let at_once = cloud.fail_next_creates(1, FailWith::Quota);
    at_once.await.unwrap();
    create(&proxies, &proxy("quota", ProxySpec::managed("local"))).await;
    let sold_out = provisioned("OutOfStock");
    let waiting = wait_until(&proxies, "quota", "the lack of stock", sold_out).await;
    assert_eq!(waiting.phase(), Phase::Pending);
    let short = wait_until(
        &proxies,
        "quota",
        "the lack of quota",
        provisioned("QuotaExceeded"),
    )
    .await;
    assert_eq!(short.phase(), Phase::Pending);
    env.wait_until_ready("quota").await;

    let refused = cloud.fail_next_creates(1, FailWith::Invalid);
    refused.await.unwrap();
    create(&proxies, &proxy("invalid", ProxySpec::managed("local"))).await;
    let invalid = wait_until(
        &proxies,
        "invalid",
        "the refusal",
        provisioned("InvalidSpec"),
    )
    .await;
    assert_eq!(invalid.phase(), Phase::Failed);
    let calls =
        r#"proxy_operator_provider_requests_total{op="create",provider="local",result="invalid"}"#;
    assert!((operator.metric(calls).await - 1.0).abs() < 0.1);
    // A changed spec is tried again.
    env.patch("invalid", json!({"spec": {"port": 3130}})).await;
    env.wait_until_ready("invalid").await;
    assert!((operator.metric(calls).await - 1.0).abs() < 0.1);

    create(&proxies, &proxy("unknown", ProxySpec::managed("elsewhere"))).await;
    let unknown = wait_until(
        &proxies,
        "unknown",
        "the reason",
        provisioned("UnknownProvider"),
    )
    .await;
    let message = &unknown.condition(conditions::PROVISIONED).unwrap().message;
    assert!(message.contains("elsewhere"), "{message}");
    assert!(message.contains("known: local"), "{message}");
    assert!(unknown.finalizers().is_empty());
    proxies
        .delete("unknown", &DeleteParams::default())
        .await
        .unwrap();
    wait_until(&proxies, "unknown", "the object to be deleted", deleted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preempted_instance_is_replaced() {
    let env = Environment::new("preempted").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("local");
    spec.placement.get_or_insert_default().spot = true;
    let first = env.create_ready_proxy("p", spec).await;
    let (zone, id) = zone_and_id(&first);
    env.cloud.client.preempt(&zone, &id).await.unwrap();
    wait_until(&proxies, "p", "another instance", replaced(&first)).await;
    let instances = env.instances_of(&first).await;
    assert_eq!(instances.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_creates_and_deletes_members() {
    let env = Environment::new("pool").await;
    let _operator = env.operator();
    let pools = env.pools();
    let has_ready_members = |count: i32| {
        move |pool: Option<&ProxyPool>| {
            let status = pool?.status.as_ref()?;
            (status.replicas == count && status.ready_replicas == count).then_some(())
        }
    };
    create(&pools, &ProxyPool::new("eu", pool_spec(2))).await;
    wait_until(&pools, "eu", "two members", has_ready_members(2)).await;

    kubectl(
        env.cluster,
        &["scale", "-n", "pool", "pxp/eu", "--replicas=4"],
    );
    wait_until(&pools, "eu", "four members", has_ready_members(4)).await;
    let selector = pools
        .get("eu")
        .await
        .unwrap()
        .status
        .unwrap()
        .selector
        .unwrap();
    let members = env
        .proxies()
        .list(&ListParams::default().labels(&selector))
        .await
        .unwrap();
    let names: Vec<_> = members.iter().map(ResourceExt::name_any).collect();
    assert_eq!(names.len(), 4);
    assert!(
        names
            .iter()
            .all(|name| name.starts_with("eu-") && name.len() == 8),
        "{names:?}"
    );

    // A deleted member is replaced.
    env.proxies()
        .delete(&names[0], &DeleteParams::default())
        .await
        .unwrap();
    wait_until(
        &env.proxies(),
        &names[0],
        "the member to be deleted",
        deleted,
    )
    .await;
    wait_until(&pools, "eu", "four members again", has_ready_members(4)).await;

    kubectl(
        env.cluster,
        &["scale", "-n", "pool", "pxp/eu", "--replicas=1"],
    );
    wait_until(&pools, "eu", "one member", has_ready_members(1)).await;
    kubectl(
        env.cluster,
        &["wait", "-n", "pool", "pxp/eu", "--for=condition=Ready"],
    );

    // Deleting the pool deletes its members and their instances.
    pools.delete("eu", &DeleteParams::default()).await.unwrap();
    wait_for("the members to be deleted", async || {
        let left = env.proxies().list(&ListParams::default()).await.unwrap();
        left.items.is_empty().then_some(())
    })
    .await;
    let instances = env
        .cloud
        .client
        .created_instances(&Labels::new())
        .await
        .unwrap();
    // The pool has had four members, and one replacement.
    assert_eq!(instances.len(), 5);
    assert!(
        instances
            .iter()
            .all(|instance| instance.deleted_at.is_some()),
        "{instances:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_over_when_the_leader_stops() {
    let env = Environment::new("leader").await;
    let proxies = env.proxies();
    let first = env.operator_with(&["--leader-elect-namespace", OPERATOR]);
    first
        .process
        .wait_for_log("leading", TIMEOUT)
        .await
        .unwrap();
    let second = env.operator_with(&["--leader-elect-namespace", OPERATOR]);
    wait_for("the standby to be ready", async || {
        let (code, _) = second.get("/readyz").await;
        (code == 200).then_some(())
    })
    .await;
    env.create_ready_proxy("first", ProxySpec::managed("local"))
        .await;
    assert!(!second.process.log().contains("leading"));

    let status = first.process.terminate().await.unwrap();
    assert!(status.success(), "{status}: {}", first.process.log());
    env.create_ready_proxy("second", ProxySpec::managed("local"))
        .await;
    assert!(second.process.log().contains("leading"));
    assert_eq!(
        ready(Some(&proxies.get("first").await.unwrap())).map(|p| p.name_any()),
        Some("first".into())
    );
}

/// Starts a leader that has work which does not end. Its Lease is in the namespace of the test.
async fn start_busy_leader(env: &Environment) -> Operator {
    allow_leader_election(env.cluster, env.namespace);
    let cloud = &env.cloud.client;
    cloud.add_create_faults(1, Fault::Hang).await.unwrap();
    let leader = env.operator_with(&["--leader-elect-namespace", env.namespace]);
    create(&env.proxies(), &proxy("p", ProxySpec::managed("local"))).await;
    wait_for("the hanging create", async || {
        let calls = cloud.calls().await.unwrap();
        let hangs = calls.iter().any(|call| call.fault == Some(Fault::Hang));
        hangs.then_some(())
    })
    .await;
    leader
}

async fn take_leadership_away(env: &Environment) {
    let leases: Api<Lease> = Api::namespaced(env.client.clone(), env.namespace);
    let change = json!({"spec": {"holderIdentity": "another"}});
    patch(&leases, "proxy-operator", change).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_leader_that_loses_its_lease_fails() {
    let env = Environment::new("leader-lost").await;
    let leader = start_busy_leader(&env).await.process;
    take_leadership_away(&env).await;
    assert_eq!(leader.wait(TIMEOUT).await.unwrap().code(), Some(1));
    assert!(leader.log().contains("taken over by another"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_leader_that_loses_its_lease_after_sigterm_exits_with_success() {
    let env = Environment::new("leader-stopping").await;
    let leader = start_busy_leader(&env).await.process;
    leader.signal(Signal::SIGTERM).unwrap();
    leader.wait_for_log("SIGTERM", TIMEOUT).await.unwrap();
    take_leadership_away(&env).await;
    let status = leader.wait(TIMEOUT).await.unwrap();
    assert!(status.success(), "{status}: {}", leader.log());
    assert!(leader.log().contains("taken over by another"));
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_credentials_protect_the_proxy_and_are_deleted_with_it() {
    let env = Environment::new("auth").await;
    env.allow_secrets();
    let _operator = env.operator();
    let mut spec = ProxySpec::managed("local");
    spec.auth.get_or_insert_default().generate = true;
    env.create_ready_proxy("p", spec).await;
    let secrets: Api<k8s_openapi::api::core::v1::Secret> =
        Api::namespaced(env.client.clone(), "auth");
    let data = secrets.get("p-proxy-auth").await.unwrap().data.unwrap();
    assert_eq!(data.keys().collect::<Vec<_>>(), ["password", "username"]);
    env.proxies()
        .delete("p", &DeleteParams::default())
        .await
        .unwrap();
    wait_until(
        &secrets,
        "p-proxy-auth",
        "the Secret to be deleted",
        deleted,
    )
    .await;
}

//! Tests what the operator does with a Proxy's instance after its creation: when it replaces it, when it holds back, and which
//! instances without a Proxy it deletes. The condition Withheld says why the operator does not act.
//!
//! `env.cloud.client.calls()` lists the creates and deletes that the cloud has received, so one call means that the first
//! instance was left alone.

use crawl_api::admin_api::{ProvidersView, ProxyView};
use crawl_api::conditions as c;
use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{DeletionPolicy, Proxy, ProxySpec};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use mock_cloud::faults::{Behaviour, FailWith, Fault, FaultRule, Op};
use mock_cloud::model::{CreateInstance, Labels, ListInstances};
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};

use crate::support::{
    Environment, TIMEOUT, create, deleted, patch, pool_spec, program, provider_id, proxy, ready,
    reason, replaced, wait_for, wait_until, zone_and_id,
};

/// Returns the Proxy when its condition Withheld has this reason.
fn withheld(wanted: &'static str) -> impl Fn(Option<&Proxy>) -> Option<Proxy> {
    move |proxy| {
        proxy
            .filter(|proxy| reason(proxy, c::WITHHELD) == wanted)
            .cloned()
    }
}

/// Makes the proxy on the instance refuse connections.
async fn break_proxy(env: &Environment, proxy: &Proxy) {
    let (zone, id) = zone_and_id(proxy);
    let client = &env.cloud.client;
    let broken = client.set_behaviour(&zone, &id, &Behaviour::Dead).await;
    broken.unwrap();
}

/// Returns the change that `kubectl px resume` makes.
fn resume_now() -> Value {
    let now = SystemClock::new().now().to_string();
    json!({"metadata": {"annotations": {names::ANNOTATION_RESUME: now}}})
}

fn address_of(proxy: &Proxy) -> &str {
    proxy.status.as_ref().unwrap().ip.as_deref().unwrap()
}

fn failure_reasons(proxy: &Proxy) -> Vec<&str> {
    let failures = &proxy.status.as_ref().unwrap().instance_failures;
    failures
        .iter()
        .map(|failure| failure.reason.as_str())
        .collect()
}

/// The first broken instance is replaced at once. The second breaks soon afterwards, so the operator keeps it for a
/// backoff.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn an_unhealthy_instance_is_replaced_with_a_longer_wait_each_time() {
    let env = Environment::new("unhealthy").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("local");
    spec.unhealthy_timeout_seconds = 1;
    let first = env.create_ready_proxy("p", spec).await;
    break_proxy(&env, &first).await;
    let second = wait_until(&proxies, "p", "another instance", replaced(&first)).await;
    assert_eq!(failure_reasons(&second), ["UnhealthyTimedOut"]);
    assert!(second.condition(c::DRAINED).is_none());

    break_proxy(&env, &second).await;
    let waiting = wait_until(&proxies, "p", "the backoff", withheld("RemediationBackoff")).await;
    assert_eq!(provider_id(&waiting), provider_id(&second));
    let message = &waiting.condition(c::WITHHELD).unwrap().message;
    assert!(message.contains("replaced 1 time within"), "{message}");
    assert_eq!(env.instances_of(&first).await.len(), 2);
}

async fn add_create_faults(env: &Environment, count: u32, fault: Fault) {
    let client = &env.cloud.client;
    client.add_create_faults(count, fault).await.unwrap();
}

/// If cloud-init fails, the operator tries one more instance, not an endless series.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn after_two_failures_of_cloud_init_the_operator_waits_for_the_user() {
    let env = Environment::new("bootstrap").await;
    let operator = env.operator();
    let proxies = env.proxies();
    let line = "2026-11-30 10:00:00,000 - util.py[WARNING]: Failed running \
                /var/lib/cloud/instance/scripts/runcmd [100]";
    let console =
        format!("E: Unable to locate package squid\r\n\u{1b}[31m{line}\u{1b}[0m\r\nlogin:");
    add_create_faults(&env, 2, Fault::FailBootstrap { console }).await;
    let mut spec = ProxySpec::managed("local");
    spec.provisioning_timeout_seconds = 1;
    spec.unhealthy_timeout_seconds = 3;
    create(&proxies, &proxy("p", spec)).await;
    let failed = |proxy: Option<&Proxy>| {
        let proxy = proxy?;
        (reason(proxy, c::HEALTHY) == "BootstrapFailed").then(|| proxy.clone())
    };
    let first = wait_until(&proxies, "p", "the failure", failed).await;
    let message = &first.condition(c::HEALTHY).unwrap().message;
    assert!(message.ends_with(line), "{message}");
    assert!(!message.contains("Unable to locate"), "{message}");

    let waiting = wait_until(&proxies, "p", "it to wait", withheld("BootstrapFailing")).await;
    assert_ne!(provider_id(&waiting), provider_id(&first));
    assert_eq!(failure_reasons(&waiting), ["BootstrapFailed"]);
    assert_eq!(env.instances_of(&first).await.len(), 2);
    // The operator reads each console only once.
    let reads =
        r#"proxy_operator_provider_requests_total{op="console",provider="local",result="ok"}"#;
    assert!((operator.metric(reads).await - 2.0).abs() < 0.1);

    // After `kubectl px resume`, the backoff still applies.
    env.patch("p", resume_now()).await;
    wait_until(&proxies, "p", "the backoff", withheld("RemediationBackoff")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_reissued_address_is_replaced_once_and_then_used() {
    let env = Environment::new("reissued").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("local");
    spec.unhealthy_timeout_seconds = 1;
    let first = env.create_ready_proxy("p", spec).await;
    // The next two instances get the address of the broken one. The operator rejects the first and
    // keeps the second.
    let ip = address_of(&first).parse().unwrap();
    add_create_faults(&env, 2, Fault::GiveAddress { ip }).await;
    break_proxy(&env, &first).await;

    let again = wait_until(&proxies, "p", "another instance", replaced(&first)).await;
    assert_eq!(again.status.as_ref().unwrap().ip, Some(ip.to_string()));
    let provisioned = again.condition(c::PROVISIONED).unwrap();
    assert_eq!(provisioned.status, "True");
    assert_eq!(provisioned.reason, "AddressReissued");
    assert_eq!(
        failure_reasons(&again),
        ["UnhealthyTimedOut", "AddressReissued"]
    );
    assert_eq!(env.instances_of(&first).await.len(), 3);
    env.wait_for_event("AddressReissued", "").await;
}

/// The cloud gives `b` the address that `a` still has in its status. Instances are identified by ID and tags, never by
/// address, so `a` gets a new instance and leaves that of `b` alone.
#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_with_the_address_of_another_one_keeps_its_own_instance() {
    let env = Environment::new("reuse").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let first = env
        .create_ready_proxy("a", ProxySpec::managed("local"))
        .await;
    let (zone, id) = zone_and_id(&first);
    let client = &env.cloud.client;
    // The pause keeps the operator from replacing the lost instance before `b` has its address.
    env.patch("a", json!({"spec": {"paused": true}})).await;
    wait_until(&proxies, "a", "the pause", withheld("Paused")).await;
    client.delete(&zone, &id).await.unwrap();
    wait_for("the instance to be deleted", async || {
        client.get(&zone, &id).await.err()
    })
    .await;

    let ip = address_of(&first).parse().unwrap();
    add_create_faults(&env, 1, Fault::GiveAddress { ip }).await;
    create(&proxies, &proxy("b", ProxySpec::managed("local"))).await;
    let second = wait_until(&proxies, "b", "the other proxy to be ready", ready).await;
    assert_eq!(second.status.as_ref().unwrap().ip, Some(ip.to_string()));
    env.patch("a", json!({"spec": {"paused": false}})).await;
    let third = wait_until(&proxies, "a", "another instance", replaced(&first)).await;
    assert_ne!(third.status.as_ref().unwrap().ip, Some(ip.to_string()));
    let kept = proxies.get("b").await.unwrap();
    assert_eq!(provider_id(&kept), provider_id(&second));
    assert_eq!(env.instances_of(&first).await.len(), 2);
    let instances = env.instances_of(&second).await;
    assert_eq!(instances.len(), 1, "{instances:?}");
    assert!(instances[0].deleted_at.is_none(), "{instances:?}");
}

/// Without accepted credentials there can be no instance, so the Proxy has no finalizer.
#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_can_be_deleted_if_the_cloud_never_accepted_the_credentials() {
    let env = Environment::new("rejected").await;
    let _operator = env.operator();
    let rule = FaultRule {
        op: Op::List,
        zone: None,
        count: 1_000,
        fault: Fault::Fail {
            with: FailWith::Unauthorized,
        },
    };
    env.cloud.client.add_fault(&rule).await.unwrap();
    let proxies = env.proxies();
    create(&proxies, &proxy("p", ProxySpec::managed("local"))).await;
    let refused = wait_until(&proxies, "p", "the refusal", |proxy| {
        let proxy = proxy?;
        (reason(proxy, c::PROVISIONED) == "CredentialsRejected").then(|| proxy.clone())
    })
    .await;
    assert!(refused.finalizers().is_empty());
    // The message names the time of the next try.
    let text = &refused.condition(c::PROVISIONED).unwrap().message;
    let (_, time) = text.split_once("tries again at ").unwrap();
    let next_try: jiff::Timestamp = time.parse().unwrap();
    assert!(next_try > refused.creation_timestamp().unwrap().0, "{text}");
    proxies.delete("p", &DeleteParams::default()).await.unwrap();
    wait_until(&proxies, "p", "the object to be deleted", deleted).await;
    assert_eq!(env.cloud.client.calls().await.unwrap().len(), 0);
}

/// All three proxies need a new instance for their new port, but the namespace's disruption budget allows one replacement
/// at a time. A replacement lasts from the deletion of the old instance to the creation of the new one, and no two may
/// overlap.
#[tokio::test(flavor = "multi_thread")]
async fn changed_proxies_of_a_namespace_are_replaced_one_after_the_other() {
    let env = Environment::new("budget").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let names = ["a", "b", "c"];
    let mut first = Vec::new();
    for name in names {
        create(&proxies, &proxy(name, ProxySpec::managed("local"))).await;
    }
    for name in names {
        first.push(env.wait_until_ready(name).await);
    }
    for name in names {
        env.patch(name, json!({"spec": {"port": 3300}})).await;
    }
    wait_for("a proxy that waits for the budget", async || {
        let list = proxies.list(&ListParams::default()).await.unwrap();
        let waits = |proxy: &Proxy| reason(proxy, c::WITHHELD) == "DisruptionBudget";
        list.iter().any(waits).then_some(())
    })
    .await;
    let mut replacements = Vec::new();
    for old in &first {
        let new = wait_until(&proxies, &old.name_any(), "another instance", replaced(old)).await;
        assert!(new.condition(c::WITHHELD).is_none());
        let instances = env.instances_of(old).await;
        assert_eq!(instances.len(), 2);
        replacements.push((instances[0].deleted_at.unwrap(), instances[1].created_at));
    }
    replacements.sort();
    for pair in replacements.windows(2) {
        let (_, earlier_ended) = pair[0];
        let (later_began, _) = pair[1];
        assert!(
            earlier_ended <= later_began,
            "two at once: {replacements:?}"
        );
    }
}

/// Somebody deletes all five instances in the cloud. That may be on purpose, so the operator asks before it buys new ones.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_mass_deletion_nothing_is_created_until_the_pool_is_resumed() {
    let env = Environment::new("massloss").await;
    let _operator = env.operator();
    let pools = env.pools();
    create(&pools, &ProxyPool::new("eu", pool_spec(5))).await;
    let full =
        |pool: Option<&ProxyPool>| (pool?.status.as_ref()?.ready_replicas == 5).then_some(());
    wait_until(&pools, "eu", "five members", full).await;
    let cloud = &env.cloud.client;
    for instance in cloud.list(&ListInstances::default()).await.unwrap() {
        let deleted = cloud.delete(&instance.zone, &instance.id);
        deleted.await.unwrap();
    }
    let proxies = env.proxies();
    let withheld = wait_for("creation to stop", async || {
        let list = proxies.list(&ListParams::default()).await.unwrap();
        list.into_iter().find(|proxy| {
            reason(proxy, c::WITHHELD) == "MassExternalDeletion"
                && reason(proxy, c::PROVISIONED) == "InstanceLost"
        })
    })
    .await;
    let message = &withheld.condition(c::WITHHELD).unwrap().message;
    assert!(message.contains("kubectl px resume"), "{message}");

    patch(&pools, "eu", resume_now()).await;
    wait_until(&pools, "eu", "five members again", full).await;
}

/// Upgrading the operator must not replace instances.
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_older_spec_hash_replaces_nothing() {
    let env = Environment::new("adopt").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let first = env
        .create_ready_proxy("p", ProxySpec::managed("local"))
        .await;
    let hash = first.annotations()[names::ANNOTATION_SPEC_HASH].clone();
    for old in [json!(null), json!("v0:0011223344556677"), json!("")] {
        let annotations = json!({names::ANNOTATION_SPEC_HASH: old});
        env.patch("p", json!({"metadata": {"annotations": annotations}}))
            .await;
        let adopted = wait_until(&proxies, "p", "the current hash", |proxy| {
            let proxy = proxy?;
            let now = proxy.annotations().get(names::ANNOTATION_SPEC_HASH);
            (now == Some(&hash)).then(|| proxy.clone())
        });
        assert_eq!(provider_id(&adopted.await), provider_id(&first), "{old}");
    }
    assert_eq!(env.cloud.client.calls().await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_with_policy_abandon_can_be_deleted_while_the_cloud_is_down() {
    let env = Environment::new("abandon").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("local");
    spec.deletion_policy = DeletionPolicy::Abandon;
    let first = env.create_ready_proxy("p", spec).await;
    env.cloud.process.kill9().unwrap();
    proxies.delete("p", &DeleteParams::default()).await.unwrap();
    wait_until(&proxies, "p", "the object to be deleted", deleted).await;
    env.wait_for_event("Abandoned", &provider_id(&first)).await;
}

/// Neither a changed port nor the deletion of a paused Proxy reaches the cloud. When the pause ends, the instance is
/// deleted without having been replaced first.
#[tokio::test(flavor = "multi_thread")]
async fn a_paused_proxy_keeps_its_instance() {
    let env = Environment::new("paused").await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let first = env
        .create_ready_proxy("p", ProxySpec::managed("local"))
        .await;
    env.patch("p", json!({"spec": {"paused": true, "port": 3301}}))
        .await;
    wait_until(&proxies, "p", "the pause", withheld("Paused")).await;
    proxies.delete("p", &DeleteParams::default()).await.unwrap();
    wait_until(&proxies, "p", "the message about the deletion", |proxy| {
        let message = &proxy?.condition(c::WITHHELD)?.message;
        message.contains("deleted when it is unset").then_some(())
    })
    .await;
    assert_eq!(env.cloud.client.calls().await.unwrap().len(), 1);
    env.patch("p", json!({"spec": {"paused": false}})).await;
    wait_until(&proxies, "p", "the object to be deleted", deleted).await;
    let instances = env.instances_of(&first).await;
    assert_eq!(instances.len(), 1);
    assert!(instances[0].deleted_at.is_some());
}

/// An *orphan* is an instance with our cluster's tag whose Proxy does not exist. Of four instances only `ours` is one:
/// `foreign` belongs to another cluster, `live` has its Proxy, and `abandoned` was left running on purpose. A dry run only
/// counts the orphan, and a real run deletes it.
#[tokio::test(flavor = "multi_thread")]
async fn only_orphaned_instances_are_deleted() {
    let env = Environment::new("orphans").await;
    let namespaces: Api<Namespace> = Api::all(env.client.clone());
    let cluster = namespaces.get("kube-system").await.unwrap().uid().unwrap();
    let create_orphan = async |name: &str, cluster: &str| {
        let labels = [
            (names::TAG_CLUSTER, cluster),
            (names::TAG_PROXY_UID, "gone"),
            (names::TAG_NAMESPACE, "orphans"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let request = CreateInstance {
            name: name.into(),
            labels: labels.into(),
            metadata: Labels::new(),
            cloud_init: None,
            port: 3128,
            auth: None,
            lease_key: None,
        };
        let created = env.cloud.client.create("z", &request).await.unwrap();
        created.instance.id
    };
    let ours = create_orphan("ours", &cluster).await;
    let foreign = create_orphan("foreign", "another-cluster").await;
    let sweep = ["--gc-interval", "300ms", "--gc-min-age", "1s"];
    let base = ["--no-leader-elect", "--gc-allow-namespaced"];
    let flags = |more: &[&'static str]| [&base, &sweep[..], more].concat();

    let dry = env.operator_with(&flags(&["--gc-dry-run"]));
    let live = env
        .create_ready_proxy("p", ProxySpec::managed("local"))
        .await;
    let mut abandoned = ProxySpec::managed("local");
    abandoned.deletion_policy = DeletionPolicy::Abandon;
    let abandoned = env.create_ready_proxy("left", abandoned).await;
    let proxies = env.proxies();
    proxies
        .delete("left", &DeleteParams::default())
        .await
        .unwrap();
    wait_until(&proxies, "left", "the object to be deleted", deleted).await;
    dry.process
        .wait_for_log("--gc-dry-run keeps it", TIMEOUT)
        .await
        .unwrap();
    let orphans = r#"proxy_operator_gc_orphans{provider="local"}"#;
    assert!((dry.metric(orphans).await - 1.0).abs() < 0.1);
    dry.process.kill9().unwrap();
    // The cloud has seen the four creates, and no delete.
    assert_eq!(env.cloud.client.calls().await.unwrap().len(), 4);

    let operator = env.operator_with(&flags(&[]));
    wait_for("the orphan to be deleted", async || {
        env.cloud.client.get("z", &ours).await.err()
    })
    .await;
    let sweeps = r#"proxy_operator_gc_sweeps_total{result="done"}"#;
    operator.wait_for_increase(sweeps, 2.0).await;
    env.cloud.client.get("z", &foreign).await.unwrap();
    for kept in [live, abandoned] {
        assert!(env.instances_of(&kept).await[0].deleted_at.is_none());
    }
    let deleted = r#"proxy_operator_gc_deleted_total{provider="local"}"#;
    assert!(operator.metric(deleted).await >= 1.0);
}

/// Operators with and without `--dry-run` take turns. Each dry one only says in the condition Withheld what it would do,
/// and the next real one does it.
#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_changes_nothing_and_the_next_run_continues() {
    let env = Environment::new("dryrun").await;
    let proxies = env.proxies();
    let dry = || env.operator_with(&["--no-leader-elect", "--dry-run"]);

    let operator = dry();
    create(&proxies, &proxy("p", ProxySpec::managed("local"))).await;
    let waiting = wait_until(&proxies, "p", "the dry run", withheld(c::REASON_DRY_RUN)).await;
    let message = &waiting.condition(c::WITHHELD).unwrap().message;
    assert!(message.contains("create instance proxy-"), "{message}");
    let logged = operator
        .process
        .wait_for_log("dry run: call skipped", TIMEOUT);
    logged.await.unwrap();
    assert!(env.instances_of(&waiting).await.is_empty());
    drop(operator);

    let operator = env.operator();
    let first = env.wait_until_ready("p").await;
    assert!(first.condition(c::WITHHELD).is_none());
    drop(operator);

    let operator = dry();
    env.patch("p", json!({"spec": {"port": 3300}})).await;
    let kept = wait_until(&proxies, "p", "the dry run", withheld(c::REASON_DRY_RUN)).await;
    assert_eq!(provider_id(&kept), provider_id(&first));
    assert!(kept.is_healthy());
    proxies.delete("p", &DeleteParams::default()).await.unwrap();
    let would = format!("delete instance {} (Deleting)", provider_id(&first));
    wait_until(&proxies, "p", "the deletion", |proxy| {
        let message = &proxy?.condition(c::WITHHELD)?.message;
        message.contains(&would).then_some(())
    })
    .await;
    assert!(env.instances_of(&first).await[0].deleted_at.is_none());
    drop(operator);

    let _operator = env.operator();
    wait_until(&proxies, "p", "the object to be deleted", deleted).await;
    assert_eq!(env.instances_of(&first).await.len(), 1);
}

/// The operator's admin endpoint and `kubectl px doctor` ask the cloud itself. So they show that an instance is gone, or
/// that the cloud is down, while the Proxy's status does not.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_shows_the_instance_in_the_cloud() {
    let env = Environment::new("views").await;
    let operator = env.operator();
    let proxies = env.proxies();
    let found = env
        .create_ready_proxy("p", ProxySpec::managed("local"))
        .await;

    let (code, text) = operator.get("/proxies/views/p").await;
    assert_eq!(code, 200, "{text}");
    let view: ProxyView = serde_json::from_str(&text).unwrap();
    let instance = view.instance.unwrap();
    assert_eq!(instance.id, provider_id(&found));
    assert_eq!(instance.state.as_str(), "Running");
    assert_eq!(view.probe.unwrap().healthy, Some(true));
    let (code, _) = operator.get("/proxies/views/q").await;
    assert_eq!(code, 404);

    let url = format!("http://{}", operator.admin);
    let plugin = program("kubectl-px").await;
    let doctor = |args: &[&str]| {
        let mut command = std::process::Command::new(&plugin);
        command
            .env("KUBECONFIG", env.cluster.kubeconfig_path())
            .args(["doctor", "-n", "views", "--operator-url", &url])
            .args(args);
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    };
    let account = format!("mock http://{}/ accepts the credentials", env.cloud.address);
    let text = doctor(&[]);
    assert!(text.contains(&account), "{text}");
    // Delete the instance without the operator. The object still says that it runs.
    env.patch("p", json!({"spec": {"paused": true}})).await;
    wait_until(&proxies, "p", "the pause", withheld(c::REASON_PAUSED)).await;
    let (zone, id) = zone_and_id(&found);
    env.cloud.client.delete(&zone, &id).await.unwrap();
    wait_for("the instance to be deleted", async || {
        let (_, text) = operator.get("/proxies/views/p").await;
        let view: ProxyView = serde_json::from_str(&text).unwrap();
        view.instance.is_none().then_some(())
    })
    .await;
    let text = doctor(&["p"]);
    let live = text.split("LIVE").nth(1).unwrap();
    assert!(live.contains(": no instance\nprobes: "), "{text}");
    assert!(text.contains("local: Created"), "{text}");

    // An unavailable cloud is reported with its error.
    env.cloud.process.kill9().unwrap();
    let text = doctor(&[]);
    assert!(text.contains("FAIL  account of local"), "{text}");
    let (code, text) = operator.get("/providers").await;
    assert_eq!(code, 200, "{text}");
    let views: ProvidersView = serde_json::from_str(&text).unwrap();
    let error = views.providers[0].error.clone().unwrap();
    assert_eq!(error.reason, c::REASON_PROVIDER_ERROR);
}

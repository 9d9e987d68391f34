//! Tests that a changed Secret replaces the members of a pool by its strategy, and that leases work meanwhile.
//!
//! The pool has three members with one slot each, so three leases at once use every member. Its cloud-init is in the Secret
//! `squid`, and its shared password, if it has one, in the Secret `login`. A rollout adds one new member at a time, and
//! *halts* if that one fails. `fewest` is the lowest number of members that have accepted leases, which must stay at three.

use std::collections::BTreeSet;

use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use crawl_api::logins::LoginKind;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, ProxySpec};
use crawl_api::{conditions as c, names};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt};
use mock_cloud::faults::{Behaviour, Fault};
use mock_cloud::model::Labels;
use serde_json::{Value, json};

use crate::lease_credentials::request_through;
use crate::support::serving::{is_serving, record_fewest_serving};
use crate::support::{
    Environment, Operator, cluster_with_lease_apiserver, create, kubectl, patch, pool_spec,
    replaced, start_cluster, start_lease_apiserver_with, wait_for, wait_until, zone_and_id,
};

const CLOUD_INIT: &str = "#cloud-config\n# {{proxy.usernamePlain}} {{proxy.passwordBase64}}\n";
const REPLICAS: usize = 3;

fn secrets(env: &Environment) -> Api<Secret> {
    Api::namespaced(env.client.clone(), env.namespace)
}

fn shared_password() -> Value {
    json!({"secretRef": {"name": "login"}})
}

/// Creates the pool `eu` with `maxSurge: 1` and `maxUnavailable: 0`, and returns its members when they are ready.
async fn create_pool(env: &Environment, auth: Value) -> Vec<Proxy> {
    for secret in [
        json!({
            "metadata": {"name": "squid", "labels": {names::LABEL_CLOUD_INIT: "true"}},
            "stringData": {"cloud-init": CLOUD_INIT},
        }),
        json!({
            "metadata": {"name": "login", "annotations": {names::ANNOTATION_ALLOWED_HOSTS: "*"}},
            "stringData": {"username": "me", "password": "first"},
        }),
    ] {
        create(&secrets(env), &serde_json::from_value(secret).unwrap()).await;
    }
    let mut pool = pool_spec(REPLICAS.try_into().unwrap());
    pool.strategy.max_surge = IntOrString::Int(1);
    pool.strategy.max_unavailable = IntOrString::Int(0);
    let spec = &mut pool.template.spec;
    spec.auth = serde_json::from_value(auth).unwrap();
    spec.cloud_init = serde_json::from_value(json!({"secretRef": {"name": "squid"}})).unwrap();
    spec.max_leases = 1;
    // On a busy machine, slow probes must not make members unhealthy.
    spec.health_check.failure_threshold = 100;
    create(&env.pools(), &ProxyPool::new("eu", pool)).await;
    wait_for("the members", async || settled_members(env).await).await
}

async fn change_secret(env: &Environment, name: &str, key: &str, value: &str) {
    patch(&secrets(env), name, json!({"stringData": {key: value}})).await;
}

/// Makes the next instances behave as if their cloud-init had failed. The mock cloud does not really run it.
async fn break_new_instances(env: &Environment) {
    let behaviour = Behaviour::RejectAuth;
    let client = &env.cloud.client;
    let faults = client.add_create_faults(100, Fault::Misbehave { behaviour });
    faults.await.unwrap();
}

/// Waits until the rollout has halted, with each of the `old` members counted as outdated.
async fn wait_for_halt(env: &Environment, old: &[Proxy]) {
    let new = wait_for("a new member", async || {
        let all = env.proxies().list(&ListParams::default()).await.unwrap();
        let all = names_of(&all.items);
        all.difference(&names_of(old)).next().cloned()
    })
    .await;
    // Make the new member count as failed within seconds.
    let impatient =
        json!({"provisioningTimeoutSeconds": 5, "healthCheck": {"failureThreshold": 3}});
    env.patch(&new, json!({"spec": impatient})).await;
    wait_until(&env.pools(), "eu", "the halt", |pool| {
        let status = pool?.status.as_ref()?;
        let reason = &c::find(&status.conditions, c::PROGRESSING)?.reason;
        let has_one_new_member = status.replicas == 4 && status.updated_replicas == 1;
        (reason == c::REASON_ROLLOUT_HALTED && has_one_new_member).then_some(())
    })
    .await;
}

fn names_of(members: &[Proxy]) -> BTreeSet<String> {
    members.iter().map(ResourceExt::name_any).collect()
}

/// The members, if there are as many as the pool asks for, and all are ready and up to date.
async fn settled_members(env: &Environment) -> Option<Vec<Proxy>> {
    let members = env.proxies().list(&ListParams::default()).await.unwrap();
    let is_settled = |member| is_serving(member) && member.drifted_since().is_none();
    (members.items.len() == REPLICAS && members.iter().all(is_settled)).then_some(members.items)
}

/// Leases `count` proxies at the same time, sends a request through each, and releases them.
async fn use_leases(env: &Environment, count: usize) {
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let mut wanted = ProxyLease::new("", ProxyLeaseSpec::default());
    wanted.metadata.name = None;
    wanted.metadata.generate_name = Some("crawler-".into());
    let mut held = Vec::new();
    for _ in 0..count {
        let lease = wait_for("a lease", async || {
            leases.create(&PostParams::default(), &wanted).await.ok()
        })
        .await;
        held.push(lease.name_any());
        let url = lease.status.unwrap().proxy_url.unwrap();
        assert_eq!(request_through(env, &url).await.err(), None, "{url}");
    }
    for name in held {
        leases
            .delete(&name, &DeleteParams::default())
            .await
            .unwrap();
    }
}

/// Uses leases until all of the `old` members are replaced. Returns the new ones.
async fn crawl_until_replaced(env: &Environment, old: &[Proxy]) -> Vec<Proxy> {
    let old_names = names_of(old);
    let mut new = Vec::new();
    // Each step has its own timeout.
    for remaining in (0..REPLICAS).rev() {
        wait_for(&format!("at most {remaining} old members"), async || {
            use_leases(env, 1).await;
            let all = env.proxies().list(&ListParams::default()).await.unwrap();
            new = all.items;
            (names_of(&new).intersection(&old_names).count() <= remaining).then_some(())
        })
        .await;
    }
    for member in old {
        let instances = env.instances_of(member).await;
        let (_, id) = zone_and_id(member);
        let last = instances.last().unwrap();
        assert_eq!(last.id, id, "it has not replaced its own instance");
    }
    new
}

/// Checks that the cloud has only the instances of the members, and never had more than one beyond them.
async fn check_instances(env: &Environment) {
    let all = env
        .cloud
        .client
        .created_instances(&Labels::new())
        .await
        .unwrap();
    for time in all.iter().map(|instance| instance.created_at) {
        let created = all.iter().filter(|other| other.created_at <= time);
        let existing = created.filter(|other| other.deleted_at.is_none_or(|end| end > time));
        assert!(existing.count() <= REPLICAS + 1, "{all:?}");
    }
    let existing = all.iter().filter(|instance| instance.deleted_at.is_none());
    assert_eq!(existing.count(), REPLICAS, "{all:?}");
}

async fn wait_for_good_probes(operator: &Operator, members: &[Proxy]) {
    for member in members {
        let name = member.name_any();
        let namespace = member.namespace().unwrap();
        let metric = format!(
            r#"proxy_operator_probes_total{{name="{name}",namespace="{namespace}",result="ProbeSucceeded"}}"#
        );
        operator.wait_for_increase(&metric, 1.0).await;
    }
}

async fn shared_env(namespace: &'static str) -> Environment {
    let env = Environment::on(cluster_with_lease_apiserver().await, namespace).await;
    env.allow_secrets();
    env.allow_secrets_for_leases();
    env
}

/// A broken cloud-init halts the rollout at its first new member, while the old ones keep serving. Both ways out work: the
/// old content keeps the old members, and a new working one replaces them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_broken_cloud_init_halts_the_rollout_and_a_working_one_completes_it() {
    let env = shared_env("secret-cloud-init").await;
    let _operator = env.operator();
    let old = create_pool(&env, json!({"generate": true})).await;
    let fewest = record_fewest_serving(env.proxies()).await;

    let break_cloud_init = async || {
        change_secret(&env, "squid", "cloud-init", &format!("{CLOUD_INIT}broken")).await;
        wait_for_halt(&env, &old).await;
        use_leases(&env, REPLICAS).await;
    };
    break_new_instances(&env).await;
    break_cloud_init().await;

    // With the old content, only the failed member has to go.
    change_secret(&env, "squid", "cloud-init", CLOUD_INIT).await;
    let kept = wait_for("the old members", async || settled_members(&env).await).await;
    assert_eq!(names_of(&kept), names_of(&old));

    break_cloud_init().await;
    env.cloud.client.clear_faults().await.unwrap();
    change_secret(&env, "squid", "cloud-init", &format!("{CLOUD_INIT}# new")).await;
    crawl_until_replaced(&env, &old).await;
    assert_eq!(*fewest.lock(), REPLICAS);
    check_instances(&env).await;
}

/// A member whose own spec is edited replaces its instance in place. It still belongs to the pool's rollout, so a new
/// password replaces it by a new member, like the others.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn an_edited_member_replaces_its_own_instance_and_later_rolls_with_the_others() {
    let env = shared_env("secret-edited").await;
    let _operator = env.operator();
    let mut old = create_pool(&env, shared_password()).await;
    let name = old[0].name_any();
    env.patch(&name, json!({"spec": {"port": 3300}})).await;
    old[0] = wait_until(&env.proxies(), &name, "another instance", replaced(&old[0])).await;

    let fewest = record_fewest_serving(env.proxies()).await;
    change_secret(&env, "login", "password", "second").await;
    crawl_until_replaced(&env, &old).await;
    assert_eq!(*fewest.lock(), REPLICAS);
}

const CLOUD_INIT_WITH_KEY: &str = "#cloud-config\n# {{proxy.leaseKeyBase64}}\n";

/// A login for each lease needs a cloud-init that takes the lease key. Until the Secret has one, the operator creates no
/// instance, and names the template to use.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn turning_on_a_login_for_each_lease_is_a_rolling_update_that_needs_a_fitting_template() {
    let env = shared_env("secret-per-lease").await;
    let _operator = env.operator();
    let old = create_pool(&env, json!({"generate": true})).await;
    let fewest = record_fewest_serving(env.proxies()).await;

    let per_lease = json!({"spec": {"template": {"spec": {"auth": {"perLease": true}}}}});
    patch(&env.pools(), "eu", per_lease).await;
    let halt = wait_until(&env.pools(), "eu", "the halt", |pool| {
        let progressing = c::find(&pool?.status.as_ref()?.conditions, c::PROGRESSING)?;
        (progressing.reason == c::REASON_ROLLOUT_HALTED).then(|| progressing.message.clone())
    })
    .await;
    assert!(halt.contains(c::REASON_CLOUD_INIT_INVALID), "{halt}");
    assert!(halt.contains("squid-per-lease.yaml"), "{halt}");
    let instances = env.cloud.client.created_instances(&Labels::new()).await;
    assert_eq!(instances.unwrap().len(), REPLICAS);

    change_secret(&env, "squid", "cloud-init", CLOUD_INIT_WITH_KEY).await;
    crawl_until_replaced(&env, &old).await;
    let new = wait_for("the new members", async || settled_members(&env).await).await;
    for member in new {
        assert_eq!(member.present_login_kind(), LoginKind::PerLease);
    }
    use_leases(&env, REPLICAS).await;
    assert_eq!(*fewest.lock(), REPLICAS);
    check_instances(&env).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_single_proxy_gets_other_credentials_when_its_kind_of_login_changes() {
    let env = shared_env("secret-kinds").await;
    let _operator = env.operator();
    let mut spec = ProxySpec::managed("local");
    spec.auth.get_or_insert_default().generate = true;
    let mut proxy = env.create_ready_proxy("p", spec).await;
    for (per_lease, kind, keys) in [
        (true, LoginKind::PerLease, ["leaseKey"].as_slice()),
        (
            false,
            LoginKind::Shared,
            ["password", "username"].as_slice(),
        ),
    ] {
        let change = json!({"spec": {"auth": {"perLease": per_lease}}});
        env.patch("p", change).await;
        proxy = wait_until(&env.proxies(), "p", "another instance", replaced(&proxy)).await;
        assert_eq!(proxy.present_login_kind(), kind);
        use_leases(&env, 1).await;
        for name in ["p-proxy-auth", "p-instance-auth"] {
            let data = secrets(&env).get(name).await.unwrap().data.unwrap();
            assert_eq!(data.keys().collect::<Vec<_>>(), keys, "{name}");
        }
    }
}

/// The shared password changes, but the rollout halts, so the old instances still accept only the first password. A
/// restarted operator must probe them with that one, and a restarted lease-apiserver must never hand out the new one for
/// them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn after_restarts_leases_and_probes_use_the_password_that_each_instance_accepts() {
    let cluster = Box::leak(Box::new(start_cluster().await));
    let server = start_lease_apiserver_with(cluster, "first", "memory").await;
    let env = Environment::on(cluster, "secret-password").await;
    env.allow_secrets();
    // At first, lease-apiserver may read only this Secret, and not the copies in which the operator keeps each instance's password.
    for command in [
        "create role login --verb=get --resource=secrets --resource-name=login",
        "create rolebinding login --role=login --serviceaccount=proxy-operator:lease-apiserver",
    ] {
        let args = command.split(' ').chain(["-n", env.namespace]);
        kubectl(cluster, &args.collect::<Vec<_>>());
    }
    let operator = env.operator();
    let old = create_pool(&env, shared_password()).await;
    use_leases(&env, REPLICAS).await;
    let fewest = record_fewest_serving(env.proxies()).await;

    // The password changes while no operator runs. The halt keeps the old members for as long as the test needs them.
    break_new_instances(&env).await;
    operator.process.kill9().unwrap();
    change_secret(&env, "login", "password", "second").await;
    let operator = env.operator();
    wait_for_halt(&env, &old).await;
    wait_for_good_probes(&operator, &old).await;
    use_leases(&env, REPLICAS).await;

    // A restarted server can get the old password only from the copies, so it refuses leases until it may read those.
    server.kill9().unwrap();
    let _server = start_lease_apiserver_with(cluster, "second", "memory").await;
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let wanted = ProxyLease::new("refused", ProxyLeaseSpec::default());
    wait_for("a refusal instead of the wrong password", async || {
        let refusal = leases
            .create(&PostParams::default(), &wanted)
            .await
            .unwrap_err()
            .to_string();
        refusal.contains("kubectl create rolebinding").then_some(())
    })
    .await;
    env.allow_secrets_for_leases();
    use_leases(&env, REPLICAS).await;

    // With working instances, a third password completes the rollout.
    env.cloud.client.clear_faults().await.unwrap();
    change_secret(&env, "login", "password", "third").await;
    let new = crawl_until_replaced(&env, &old).await;
    use_leases(&env, REPLICAS).await;
    for member in &new {
        let endpoint = member.endpoint().unwrap();
        let url = format!("http://me:third@{}:{}", endpoint.host, endpoint.port);
        request_through(&env, &url).await.unwrap();
    }
    assert_eq!(*fewest.lock(), REPLICAS);
    check_instances(&env).await;
}

/// The pool has no room for a surge, so any edit that it took for a change would delete a member at once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn edits_that_change_nothing_on_a_machine_are_written_into_the_members() {
    let env = Environment::new("harmless-edits").await;
    env.allow_secrets();
    let _operator = env.operator();
    let networks = ["127.0.0.0/8", "192.0.2.0/24"];
    let auth = json!({"secretRef": {"name": "login"}, "allowedCIDRs": networks});
    let old = create_pool(&env, auth).await;
    let pools = env.pools();
    let strategy = json!({"maxSurge": 0, "maxUnavailable": 1});
    patch(&pools, "eu", json!({"spec": {"strategy": strategy}})).await;
    let edit = async |spec: Value| {
        patch(&pools, "eu", json!({"spec": {"template": {"spec": spec}}})).await;
    };
    let assert_members_follow = async || {
        let template = pools.get("eu").await.unwrap().spec.template.spec;
        let members = wait_for("the patched members", async || {
            let members = settled_members(&env).await?;
            let follows = |it: &Proxy| {
                let observed = it.status.as_ref().and_then(|it| it.observed_generation);
                it.spec == template && observed == it.metadata.generation
            };
            members.iter().all(follows).then_some(members)
        })
        .await;
        assert_eq!(names_of(&members), names_of(&old));
        let bought = env.cloud.client.created_instances(&Labels::new()).await;
        assert_eq!(bought.unwrap().len(), REPLICAS);
    };

    edit(json!({"auth": {"allowedCIDRs": [networks[1], networks[0]]}, "maxLeases": 2})).await;
    assert_members_follow().await;

    // The pool names a Secret that comes later, and the old one goes at once.
    edit(json!({"cloudInit": {"secretRef": {"name": "renamed"}}})).await;
    let deleted = secrets(&env)
        .delete("squid", &DeleteParams::default())
        .await;
    deleted.unwrap();
    wait_until(&pools, "eu", "the halt", |pool| {
        let message = &pool?.condition(c::PROGRESSING)?.message;
        message.contains("Secret renamed").then_some(())
    })
    .await;
    let renamed = json!({
        "metadata": {"name": "renamed", "labels": {names::LABEL_CLOUD_INIT: "true"}},
        "stringData": {"cloud-init": format!("{CLOUD_INIT}\n")},
    });
    create(&secrets(&env), &serde_json::from_value(renamed).unwrap()).await;
    assert_members_follow().await;

    let inline = CLOUD_INIT.replace('\n', "\r\n");
    edit(json!({"cloudInit": {"secretRef": null, "inline": inline}})).await;
    assert_members_follow().await;

    edit(json!({"cloudInit": {"inline": format!("{CLOUD_INIT}# more")}})).await;
    wait_for("other members", async || {
        let members = settled_members(&env).await?;
        names_of(&members)
            .is_disjoint(&names_of(&old))
            .then_some(())
    })
    .await;
}

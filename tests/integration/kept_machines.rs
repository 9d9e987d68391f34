//! Tests that a machine that has served is replaced only on evidence against it.
//!
//! `env.cloud.client.calls()` lists the creates and deletes that the cloud has received. A test
//! shows that a machine is kept by waiting for the status that says so, and then counting these.

use crawl_api::conditions as c;
use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, ProxySpec};
use kube::Api;
use kube::api::{ListParams, PostParams};
use mock_cloud::faults::Behaviour;
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use crate::support::{
    Cloud, Environment, Operator, cluster_with_lease_apiserver, create, patch, pool_spec,
    provider_id, reason, replaced, wait_for, wait_until, zone_and_id,
};

/// The value of `unhealthyTimeoutSeconds` in these tests.
const TIMEOUT_SECONDS: u32 = 2;

fn impatient() -> ProxySpec {
    let mut spec = ProxySpec::managed("local");
    spec.unhealthy_timeout_seconds = TIMEOUT_SECONDS;
    spec
}

/// Waits until there are `count` proxies, and all have this reason of the condition.
async fn all_show(env: &Environment, count: usize, type_: &str, wanted: &str) -> Vec<Proxy> {
    wait_for(&format!("{count} proxies with {wanted}"), async || {
        let list = env.proxies().list(&ListParams::default()).await.unwrap();
        let all_match = list.iter().all(|proxy| reason(proxy, type_) == wanted);
        (all_match && list.items.len() == count).then_some(list.items)
    })
    .await
}

/// Creates the pool `eu`, and returns its members when they are ready.
async fn ready_pool(env: &Environment, replicas: u8, timeout_seconds: u32) -> Vec<Proxy> {
    let mut spec = pool_spec(replicas.into());
    spec.template.spec.unhealthy_timeout_seconds = timeout_seconds;
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    all_show(env, replicas.into(), c::READY, "Ready").await
}

async fn stop(env: &Environment, proxy: &Proxy) {
    let (zone, id) = zone_and_id(proxy);
    env.cloud.client.preempt(&zone, &id).await.unwrap();
}

async fn start(env: &Environment, proxy: &Proxy) {
    let (zone, id) = zone_and_id(proxy);
    env.cloud.client.start(&zone, &id).await.unwrap();
}

async fn count_calls(env: &Environment) -> usize {
    env.cloud.client.calls().await.unwrap().len()
}

/// Waits until the operator has read the only instance for longer than [`TIMEOUT_SECONDS`]. It does
/// that about twice a second.
async fn outlast_timeout(operator: &Operator) {
    let reads = f64::from(4 * TIMEOUT_SECONDS + 2);
    operator
        .wait_for_increase(Operator::INSTANCE_READS, reads)
        .await;
}

async fn set_timeout(env: &Environment, seconds: u32) {
    let template = json!({"spec": {"unhealthyTimeoutSeconds": seconds}});
    patch(&env.pools(), "eu", json!({"spec": {"template": template}})).await;
    wait_for("the members to get the timeout", async || {
        let list = env.proxies().list(&ListParams::default()).await.unwrap();
        let has_it = |proxy: &Proxy| proxy.spec.unhealthy_timeout_seconds == seconds;
        list.iter().all(has_it).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_that_are_stopped_for_the_night_serve_again_in_the_morning() {
    let env = Environment::new("night").await;
    let operator = env.operator();
    let members = ready_pool(&env, 5, 300).await;
    for member in &members {
        stop(&env, member).await;
    }
    for member in all_show(&env, 5, c::PROVISIONED, "Stopped").await {
        assert_eq!(member.endpoint(), None);
        let message = &member.condition(c::READY).unwrap().message;
        assert!(message.contains("unhealthyTimeoutSeconds"), "{message}");
    }

    // The night is longer than the timeout, and another operator takes over.
    operator.process.kill9().unwrap();
    let _operator = env.operator();
    set_timeout(&env, TIMEOUT_SECONDS).await;
    all_show(&env, 5, c::WITHHELD, "RemediationPaused").await;
    set_timeout(&env, 300).await;

    for member in &members {
        start(&env, member).await;
    }
    let morning = all_show(&env, 5, c::READY, "Ready").await;
    let ids = |proxies: &[Proxy]| proxies.iter().map(provider_id).collect::<Vec<_>>();
    assert_eq!(ids(&morning), ids(&members));
    assert_eq!(count_calls(&env).await, 5);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn stopped_machines_are_replaced_when_their_pool_is_resumed() {
    let env = Environment::new("night-resumed").await;
    let _operator = env.operator();
    for member in &ready_pool(&env, 2, TIMEOUT_SECONDS).await {
        stop(&env, member).await;
    }
    all_show(&env, 2, c::WITHHELD, "RemediationPaused").await;
    let now = SystemClock::new().now().to_string();
    let resume = json!({"metadata": {"annotations": {names::ANNOTATION_RESUME: now}}});
    patch(&env.pools(), "eu", resume).await;
    all_show(&env, 2, c::READY, "Ready").await;
    assert_eq!(count_calls(&env).await, 6);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_drained_machine_is_kept_through_its_maintenance() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "maintenance").await;
    let operator = env.operator();
    let first = env.create_ready_proxy("p", impatient()).await;
    env.patch("p", json!({"spec": {"drain": true}})).await;
    let (zone, id) = zone_and_id(&first);
    let cloud = &env.cloud.client;

    // Its proxy server is taken down.
    let dead = cloud.set_behaviour(&zone, &id, &Behaviour::Dead);
    dead.await.unwrap();
    all_show(&env, 1, c::WITHHELD, "Drained").await;
    outlast_timeout(&operator).await;
    assert_eq!(count_calls(&env).await, 1);

    // The whole machine is stopped, and the operator restarts.
    stop(&env, &first).await;
    operator.process.kill9().unwrap();
    let operator = env.operator();
    all_show(&env, 1, c::PROVISIONED, "Stopped").await;
    outlast_timeout(&operator).await;
    all_show(&env, 1, c::WITHHELD, "Drained").await;

    let repaired = cloud.set_behaviour(&zone, &id, &Behaviour::Normal);
    repaired.await.unwrap();
    start(&env, &first).await;
    all_show(&env, 1, c::HEALTHY, "ProbeSucceeded").await;
    env.patch("p", json!({"spec": {"drain": false}})).await;
    let back = env.wait_until_ready("p").await;
    assert_eq!(back.endpoint(), first.endpoint());
    assert_eq!(count_calls(&env).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_single_stopped_machine_loses_its_leases_and_is_replaced_after_the_timeout() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "stopped").await;
    let _operator = env.operator();
    let spec = ProxySpec::managed("local");
    let first = env.create_ready_proxy("p", spec).await;
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let lease = ProxyLease::new("l", ProxyLeaseSpec::default());
    wait_for("a lease", async || {
        leases.create(&PostParams::default(), &lease).await.ok()
    })
    .await;
    stop(&env, &first).await;
    wait_for("the lease to be revoked", async || {
        let status = serde_json::to_value(leases.get("l").await.unwrap().status).unwrap();
        (status["phase"] == "Revoked").then_some(())
    })
    .await;
    assert_eq!(count_calls(&env).await, 1);

    let timeout = json!({"spec": {"unhealthyTimeoutSeconds": TIMEOUT_SECONDS}});
    env.patch("p", timeout).await;
    let second = wait_until(&env.proxies(), "p", "another instance", replaced(&first)).await;
    let failures = second.status.unwrap().instance_failures;
    let reasons: Vec<_> = failures.iter().map(|failure| &failure.reason).collect();
    assert_eq!(reasons, ["UnhealthyTimedOut"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_check_that_nothing_confirms_replaces_only_a_machine_that_does_not_answer() {
    let mut env = Environment::new("unconfirmed").await;
    // The operator may not request the probe URL on loopback itself.
    env.set_flag("--allow-proxy-cidrs", "192.0.2.0/24");
    let operator = env.operator();
    let first = env.create_ready_proxy("p", impatient()).await;
    let closed = format!("http://127.0.0.1:{}/", env.cluster.free_port().unwrap());
    let wrong_exit = json!({"expect": {"exitIP": "192.0.2.1"}});
    let private_url = json!({"expect": null, "probes": [closed]});
    for (check, failure) in [
        (wrong_exit, "WrongExitIP"),
        (private_url, "UnexpectedStatus"),
    ] {
        env.patch("p", json!({"spec": {"healthCheck": check}}))
            .await;
        all_show(&env, 1, c::HEALTHY, failure).await;
        all_show(&env, 1, c::CORRELATED, "CheckUnconfirmed").await;
        outlast_timeout(&operator).await;
        assert_eq!(count_calls(&env).await, 1, "{failure}");
    }

    let (zone, id) = zone_and_id(&first);
    let hanging = env.cloud.client.set_behaviour(&zone, &id, &Behaviour::Hang);
    hanging.await.unwrap();
    wait_for("the machine to be deleted", async || {
        env.instances_of(&first).await[0].deleted_at
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_in_another_account_keep_serving_until_they_are_gone() {
    let mut env = Environment::new("account").await;
    let operator = env.operator();
    let members = ready_pool(&env, 2, TIMEOUT_SECONDS).await;
    operator.process.kill9().unwrap();

    let other = Cloud::start(env.cluster, "other-account", &[]).await;
    let file = env.cluster.dir().join("other-account.yaml");
    let mock = json!({"url": format!("http://{}", other.address)});
    let providers = json!({"providers": [{"name": "local", "type": "mock", "mock": mock}]});
    std::fs::write(&file, providers.to_string()).unwrap();
    env.set_flag("--providers-config", file.to_str().unwrap());
    let _operator = env.operator();
    for member in all_show(&env, 2, c::PROVISIONED, "InstanceNotFound").await {
        assert_eq!(reason(&member, c::READY), "Ready");
    }
    assert_eq!(other.client.calls().await.unwrap().len(), 0);

    // The owner means to move, and deletes one machine in the old account.
    let (zone, id) = zone_and_id(&members[0]);
    env.cloud.client.delete(&zone, &id).await.unwrap();
    wait_for("a machine in the new account", async || {
        (other.client.calls().await.unwrap().len() == 1).then_some(())
    })
    .await;
}

//! Tests the forwarder in a pool that grows and shrinks. A *surplus* proxy is one that the pool no longer needs, but keeps until
//! its leases have ended.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::conditions::SHRINKING;
use kube::{Api, ResourceExt};
use serde_json::json;

use super::setup::{Fleet, site};
use crate::support::{Environment, cluster_with_lease_apiserver, create, deleted, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_keeps_a_surplus_proxy_and_an_idle_forwarder_lets_it_go() {
    let fleet = Fleet::start("forwarder-surplus", |pool| {
        pool.replicas = Some(1);
        pool.template.spec.drain_timeout_seconds = 1;
    })
    .await;
    let shop = site(1).await;
    let forwarder = fleet.forwarder(&["--release-after=1s", "--wait=1m"]).await;
    let mut open = forwarder.open("account-7", shop).await;
    let proxy = fleet.proxy_with(&open.exit).await.name_any();
    fleet.kubectl(&["scale", "proxypool", "eu", "--replicas=0"]);
    wait_until(&fleet.env.pools(), "eu", "the wait for the lease", |pool| {
        let message = &pool?.condition(SHRINKING)?.message;
        message.contains("has 1 lease").then_some(())
    })
    .await;
    let reason = "--for=jsonpath={.status.reason}=Surplus";
    fleet.kubectl(&["wait", "proxyendpoint", &proxy, reason, "--timeout=60s"]);
    assert!(open.works().await);
    assert_eq!(forwarder.open("account-7", shop).await.exit, open.exit);

    drop(open);
    wait_until(&fleet.env.proxies(), &proxy, "its deletion", deleted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_ban_a_connection_waits_for_the_proxy_that_an_autoscaler_adds() {
    let mut env = Environment::on(cluster_with_lease_apiserver().await, "forwarder-grows").await;
    env.set_flag("--controllers", "proxies,autoscalers");
    let fleet = Fleet::in_environment(env, |pool| pool.replicas = Some(1)).await;
    let scaler = json!({
        "targetRef": {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu"},
        "minReplicas": 1,
        "maxReplicas": 6,
        "pollIntervalSeconds": 5,
        "metrics": [{"name": "leases", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "targetPerReplica": 2, "countCooldown": true}],
    });
    let scalers = Api::namespaced(fleet.env.client.clone(), fleet.env.namespace);
    let scaler = AutoScaler::new("eu", serde_json::from_value(scaler).unwrap());
    create(&scalers, &scaler).await;
    wait_until(&fleet.env.pools(), "eu", "the AutoScaler", |pool| {
        pool?.status.as_ref()?.grows_for_cooldowns.then_some(())
    })
    .await;

    let shop = site(1).await;
    let forwarder = fleet.forwarder(&["--wait=2m"]).await;
    let user = format!("session=account-7,site={}", shop.ip());
    let banned = forwarder.open(&user, shop).await;
    forwarder.post(&user, "/report").await.unwrap();
    assert_ne!(forwarder.open(&user, shop).await.exit, banned.exit);
    // No lease may still count as denied or waiting, or the AutoScaler would add further proxies.
    let unserved = "-o=jsonpath={.status.denied} {.status.deniedInCooldown} {.status.waiting}";
    let demand = fleet.kubectl(&["get", "leasedemand", "eu", unserved]);
    assert_eq!(demand, "0 0 0");
    assert_eq!(fleet.proxies().await.len(), 2);
}

//! Tests that a pool shrinks without revoking leases, with the real lease API.
//!
//! A *surplus* member is one that the pool no longer needs, but keeps until its leases have ended or a deadline has passed.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::conditions;
use crawl_api::lease::{LeasePhase, ProxyLease};
use crawl_api::pool::ProxyPool;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use mock_cloud::model::Labels;
use serde_json::json;

use crate::support::{
    Environment, cluster_with_lease_apiserver, create, deleted, patch, pool_spec, wait_for,
    wait_until,
};

fn leases(env: &Environment) -> Api<ProxyLease> {
    Api::namespaced(env.client.clone(), env.namespace)
}

/// Takes a lease for a site of its own, and returns the name of its proxy.
async fn take_lease(env: &Environment, name: &str) -> String {
    let lease = json!({
        "metadata": {"name": name},
        "spec": {"poolRef": {"name": "eu"}, "target": format!("{name}.example"), "ttlSeconds": 1800, "waitSeconds": 1800},
    });
    create(&leases(env), &serde_json::from_value(lease).unwrap()).await;
    wait_until(&leases(env), name, "a proxy", |lease| {
        Some(lease?.status.as_ref()?.proxy.as_ref()?.name.clone())
    })
    .await
}

async fn release(env: &Environment, name: &str) {
    let params = DeleteParams::default();
    leases(env).delete(name, &params).await.unwrap();
}

/// Waits until the pool has two members, and a third that waits for its lease to end. Returns the name of the third.
async fn wait_for_surplus(env: &Environment) -> String {
    wait_until(&env.pools(), "eu", "a surplus member", |pool| {
        let pool = pool?;
        let status = pool.status.as_ref()?;
        let message = &pool.condition(conditions::SHRINKING)?.message;
        let (before, _) = message.split_once(" has 1 lease.")?;
        let name = before.rsplit(' ').next()?;
        let has_shrunk = pool.replicas() == 2 && status.replicas == 2;
        (has_shrunk && status.surplus_replicas == Some(1)).then(|| name.to_owned())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_pool_that_shrinks_revokes_no_lease_before_its_own_deadline() {
    let mut env = Environment::on(cluster_with_lease_apiserver().await, "scale-surplus").await;
    env.set_flag("--controllers", "proxies,autoscalers");
    let operator = env.operator();
    let mut spec = pool_spec(3);
    spec.template.spec.max_leases = 2;
    spec.template.spec.drain_timeout_seconds = 1;
    spec.template.spec.health_check.failure_threshold = 100;
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    // Fill all six slots. Then keep one lease on each proxy, by the proxy's name, and release the spare ones.
    let mut kept_leases = std::collections::BTreeMap::new();
    let mut spare = Vec::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        let proxy = take_lease(&env, name).await;
        let earlier_lease = kept_leases.insert(proxy, name);
        spare.extend(earlier_lease);
    }
    for name in &spare {
        release(&env, name).await;
    }
    // The three remaining leases need only two proxies, so one member becomes surplus.
    let scaler = json!({
        "targetRef": {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu"},
        "minReplicas": 2,
        "maxReplicas": 6,
        "pollIntervalSeconds": 5,
        "metrics": [{"name": "leases", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "targetPerReplica": 2}],
        "behavior": {"scaleDownStabilizationSeconds": 0, "scaleDownMinIntervalSeconds": 0},
    });
    let scalers = Api::namespaced(env.client.clone(), env.namespace);
    let scaler = AutoScaler::new("eu", serde_json::from_value(scaler).unwrap());
    create(&scalers, &scaler).await;
    let surplus = wait_for_surplus(&env).await;
    wait_until(&env.proxies(), &surplus, "its reason", |proxy| {
        (proxy?.condition(conditions::READY)?.reason == "Surplus").then_some(())
    })
    .await;

    // The demand returns while another operator runs. The last of these leases fits only on the surplus member.
    operator.process.terminate().await.unwrap();
    let _operator = env.operator();
    for name in &spare {
        take_lease(&env, name).await;
    }
    let instances = env.cloud.client.created_instances(&Labels::new()).await;
    assert_eq!(instances.unwrap().len(), 3);
    for name in &spare {
        release(&env, name).await;
    }
    let surplus = wait_for_surplus(&env).await;
    for name in kept_leases.values() {
        let status = leases(&env).get(name).await.unwrap().status.unwrap();
        assert_eq!(status.phase, LeasePhase::Bound);
        assert!(conditions::find(&status.conditions, "Draining").is_none());
    }
    release(&env, kept_leases.remove(&surplus).unwrap()).await;
    wait_until(&env.proxies(), &surplus, "its deletion", deleted).await;

    // Now the pool is scaled to zero by hand, and its deadline for surplus members is much shorter than that of a drain.
    let deletion = DeleteParams::default();
    scalers.delete("eu", &deletion).await.unwrap();
    let slow_drains = json!({"spec": {"template": {"spec": {"drainTimeoutSeconds": 3600}}}});
    patch(&env.pools(), "eu", slow_drains).await;
    wait_for("the new template", async || {
        let members = env.proxies().list(&ListParams::default()).await.unwrap();
        let mut timeouts = members
            .iter()
            .map(|member| member.spec.drain_timeout_seconds);
        timeouts.all(|seconds| seconds == 3600).then_some(())
    })
    .await;
    let to_zero = json!({"spec": {"replicas": 0, "surplusTimeoutSeconds": 1}});
    patch(&env.pools(), "eu", to_zero).await;
    for (proxy, name) in kept_leases {
        wait_until(&env.proxies(), &proxy, "its deletion", deleted).await;
        let lease = leases(&env).get(name).await.unwrap();
        let phase = lease.status.as_ref().unwrap().phase;
        assert_eq!(phase, LeasePhase::Revoked, "{}", lease.name_any());
    }
}

//! Tests that a pool of mock instances grows with the leases of its crawlers. The AutoScaler polls only once an hour, so it acts
//! only because a lease begins to wait.

use std::process::Command;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::conditions;
use crawl_api::lease::{LeasePhase, ProxyLease};
use crawl_api::pool::ProxyPool;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::support::{
    Environment, Operator, cluster_with_lease_apiserver, create, patch, pool_spec, program,
    wait_for, wait_until,
};

/// The pool `eu`, its AutoScaler of the same name, and the operator that runs both.
struct Fleet {
    env: Environment,
    scalers: Api<AutoScaler>,
    leases: Api<ProxyLease>,
    _operator: Operator,
}

impl Fleet {
    /// Starts the pool `eu`, which has `proxies` ready members with two slots each, and may grow to 8.
    async fn start(namespace: &'static str, proxies: i32, target_per_replica: u32) -> Self {
        let mut env = Environment::on(cluster_with_lease_apiserver().await, namespace).await;
        env.set_flag("--controllers", "proxies,autoscalers");
        let operator = env.operator();
        let mut spec = pool_spec(proxies);
        spec.template.spec.max_leases = 2;
        create(&env.pools(), &ProxyPool::new("eu", spec)).await;
        wait_until(&env.pools(), "eu", "ready members", |pool| {
            (pool?.status.as_ref()?.ready_replicas == proxies).then_some(())
        })
        .await;
        let scaler = json!({
            "targetRef": {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu"},
            "minReplicas": 1,
            "maxReplicas": 8,
            "pollIntervalSeconds": 3600,
            "metrics": [{
                "name": "leases", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "targetPerReplica": target_per_replica,
            }],
        });
        let fleet = Self {
            scalers: Api::namespaced(env.client.clone(), namespace),
            leases: Api::namespaced(env.client.clone(), namespace),
            env,
            _operator: operator,
        };
        let scaler = AutoScaler::new("eu", serde_json::from_value(scaler).unwrap());
        create(&fleet.scalers, &scaler).await;
        wait_until(&fleet.scalers, "eu", "a decision", |scaler| {
            scaler?.status.as_ref()?.desired_replicas
        })
        .await;
        fleet
    }

    /// Creates a lease that waits for a proxy.
    async fn lease(&self, name: &str, mut spec: Value) {
        spec["poolRef"] = json!({"name": "eu"});
        spec["waitSeconds"] = json!(3600);
        spec["ttlSeconds"] = json!(3600);
        let lease = json!({"metadata": {"name": name}, "spec": spec});
        create(&self.leases, &serde_json::from_value(lease).unwrap()).await;
    }

    /// Creates a waiting lease for each number. Each is for a site of its own.
    async fn start_crawlers(&self, numbers: std::ops::Range<u32>) {
        for number in numbers {
            let target = format!("shop-{number}.example");
            self.lease(&format!("crawler-{number}"), json!({"target": target}))
                .await;
        }
    }

    /// Waits until every lease has a proxy, and returns the replicas of the pool.
    async fn wait_until_served(&self) -> i32 {
        wait_for("proxies for all crawlers", async || {
            let leases = self.leases.list(&ListParams::default()).await.unwrap();
            let is_bound =
                |lease: &ProxyLease| lease.status.as_ref().unwrap().phase == LeasePhase::Bound;
            leases.iter().all(is_bound).then_some(())
        })
        .await;
        self.env.pools().get("eu").await.unwrap().replicas()
    }

    /// Waits until the AutoScaler's condition `LeasesServed` is false for this reason. Returns what
    /// `kubectl px autoscaler why` prints then.
    async fn wait_for_cause(&self, reason: &str) -> String {
        wait_until(&self.scalers, "eu", reason, |scaler| {
            let served = conditions::find(&scaler?.status.as_ref()?.conditions, "LeasesServed")?;
            (served.status == "False" && served.reason == reason).then_some(())
        })
        .await;
        self.why("eu").await
    }

    /// Returns what `kubectl px autoscaler why` prints.
    async fn why(&self, scaler: &str) -> String {
        let output = Command::new(program("kubectl-px").await)
            .args(["autoscaler", "why", scaler, "-n", self.env.namespace])
            .env("KUBECONFIG", self.env.cluster.kubeconfig_path())
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_grows_to_the_needed_size_without_a_poll_and_says_when_it_cannot() {
    // The AutoScaler aims at five leases for each proxy, but a proxy accepts only two.
    let fleet = Fleet::start("scale-at-once", 1, 5).await;
    fleet.start_crawlers(0..14).await;
    assert_eq!(fleet.wait_until_served().await, 7);

    // Twenty leases would need 10 proxies, and the maximum is 8.
    fleet.start_crawlers(14..20).await;
    let why = fleet.wait_for_cause("TooManyReplicas").await;
    assert!(
        why.contains("no proxy: the load needs more replicas than maxReplicas"),
        "{why}"
    );
    assert!(!why.contains("keeps this number"), "{why}");

    // A second AutoScaler scales the crawlers by their queue. `why` names the full pool for it too.
    let workers = json!({
        "targetRef": {"name": "workers"},
        "minReplicas": 1,
        "maxReplicas": 20,
        "metrics": [{"name": "pages", "type": "Prometheus", "metricProfileRef": "queue", "targetPerReplica": 1}],
    });
    let workers = AutoScaler::new("workers", serde_json::from_value(workers).unwrap());
    create(&fleet.scalers, &workers).await;
    wait_until(&fleet.scalers, "workers", "a status", |scaler| {
        (scaler?.status.as_ref()?.observed_generation == Some(1)).then_some(())
    })
    .await;
    let why = fleet.why("workers").await;
    assert!(
        why.contains("leases wait for a proxy of the pool eu."),
        "{why}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_pool_makes_up_for_a_cordoned_proxy() {
    let fleet = Fleet::start("scale-cordoned", 3, 2).await;
    let proxies = fleet.env.proxies().list(&ListParams::default()).await;
    let name = proxies.unwrap().items[0].name_any();
    fleet
        .env
        .patch(&name, json!({"spec": {"cordoned": true}}))
        .await;
    // Six leases need three usable proxies, and the cordoned one is the fourth.
    fleet.start_crawlers(0..6).await;
    assert_eq!(fleet.wait_until_served().await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ban_adds_proxies_only_with_count_cooldown_and_otherwise_is_named() {
    let fleet = Fleet::start("scale-banned", 1, 2).await;
    fleet
        .lease("banned", json!({"target": "shop.example"}))
        .await;
    fleet.wait_until_served().await;
    let report = json!({"spec": {"result": "Banned", "then": "Replace"}});
    let params = kube::api::PostParams::default();
    let reported = fleet
        .leases
        .create_subresource::<_, Value>("report", "banned", &params, &report);
    reported.await.unwrap();
    let why = fleet.wait_for_cause("InCooldown").await;
    assert!(why.contains("only with countCooldown: true"), "{why}");
    assert_eq!(fleet.env.pools().get("eu").await.unwrap().replicas(), 1);

    let metric = json!({
        "name": "leases", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "targetPerReplica": 2, "countCooldown": true,
    });
    patch(&fleet.scalers, "eu", json!({"spec": {"metrics": [metric]}})).await;
    assert_eq!(fleet.wait_until_served().await, 2);
}

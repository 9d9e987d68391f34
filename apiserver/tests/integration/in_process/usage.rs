//! Tests the daily sums of requests, bytes and costs, and the daily budget of a pool, which each
//! namespace has for itself.
//!
//! A `ProxyUsage` shows one day to the namespace of the leases, and a `PoolUsage` shows it to the
//! pool's owner. The namespaces `a` and `b` lease here. The clock of a new server starts at
//! midnight UTC on 1970-01-02.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::testing::FaultyStore;
use crawl_api::pool::ProxyPool;
use lease_apiserver::allocator::pool_info::PoolInfo;
use lease_apiserver::allocator::testing;
use parking_lot::Mutex;
use runtime_kit::SteppedClock;
use serde_json::{Value, json};

use super::{Caller, Server};

const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces";
const ALICE: Caller = Caller::named("alice");
const GB: u64 = 1_000_000_000;
const DAY: Duration = Duration::from_hours(24);

/// A server with the pool `fleet/eu`, in which a GB costs 4 and the budget is 10.
struct Fleet {
    server: Server,
}

impl Fleet {
    fn on(server: Server) -> Self {
        let fleet = Self { server };
        fleet.set_pool("4", "10");
        fleet
            .server
            .context
            .allocator
            .observe_proxy(testing::proxy("p", 9));
        fleet
    }

    /// Sets the pool's price for a GB, and its budget for a day.
    fn set_pool(&self, price: &str, budget: &str) {
        let spec = json!({"replicas": 1, "template": {"spec": {"mode": "External"}}, "pricePerGB": price, "budgetPerDay": budget});
        let pool = json!({"metadata": {"name": "eu", "namespace": "fleet"}, "spec": spec});
        let pool: ProxyPool = serde_json::from_value(pool).unwrap();
        let context = &self.server.context;
        context
            .allocator
            .observe_pool(&testing::pool(), Some(PoolInfo::of(&pool)));
        context.cluster.insert_pool(testing::pool(), pool);
        context.usage.enforce_budgets();
    }

    /// Stops the server properly, and starts a new one when `later` has passed.
    async fn restarted(self, later: Duration) -> Self {
        self.server.context.usage.save_at_stop().await;
        Self::on(self.server.restarted(later).await)
    }

    async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        let path = format!("{BASE}/{path}");
        self.server
            .call(&ALICE, "POST", &path, "application/json", Some(&body))
            .await
    }

    /// Creates a lease for the site `NAME.example`. Returns false if the budget is spent.
    async fn lease(&self, namespace: &str, name: &str) -> bool {
        let spec = json!({"poolRef": {"namespace": "fleet", "name": "eu"}, "target": format!("{name}.example"), "ttlSeconds": 3600});
        let lease = json!({"metadata": {"name": name}, "spec": spec});
        let (code, answer) = self.post(&format!("{namespace}/proxyleases"), lease).await;
        assert!(
            code == 201 || answer.to_string().contains("BudgetSpent"),
            "{answer}"
        );
        code == 201
    }

    /// Posts to a subresource of a lease, such as `shop/renew`. The request must succeed.
    async fn send(&self, namespace: &str, subresource: &str, body: Value) {
        let (code, answer) = self
            .post(&format!("{namespace}/proxyleases/{subresource}"), body)
            .await;
        assert_eq!(code, 201, "{answer}");
    }

    /// Renews a lease with one page of this size.
    async fn spend(&self, namespace: &str, name: &str, bytes: u64) {
        self.send(
            namespace,
            &format!("{name}/renew"),
            json!({"spec": {"ok": 1, "bytes": bytes}}),
        )
        .await;
    }

    async fn read(&self, path: &str) -> Value {
        self.server.read(&format!("{BASE}/{path}")).await.unwrap()
    }

    /// The day, the namespace, the site and the cost of each row.
    async fn costs(&self, path: &str) -> Vec<String> {
        let mut costs = Vec::new();
        for day in self.read(path).await["items"].as_array().unwrap() {
            for row in day["status"]["rows"].as_array().unwrap() {
                let parts = [
                    &day["spec"]["day"],
                    &row["namespace"],
                    &row["site"],
                    &row["total"]["cost"],
                ];
                costs.push(parts.map(|part| part.as_str().unwrap()).join(" "));
            }
        }
        costs
    }

    /// Whether a lease in the namespace `a` has this phase.
    async fn has_phase(&self, name: &str, phase: &str) -> bool {
        self.read(&format!("a/proxyleases/{name}")).await["status"]["phase"] == phase
    }

    async fn until_bound(&self, name: &str) {
        self.server
            .until("a proxy", async || {
                self.has_phase(name, "Bound").await.then_some(())
            })
            .await;
    }

    /// How often each usage record in the store was written. There is one record for each day and namespace, so
    /// `[1, 1]` means two records that were written once each.
    async fn writes_per_record(&self) -> Vec<u64> {
        let stored = self
            .server
            .context
            .store
            .list("/internal/usage/", None, None, None)
            .await;
        stored
            .unwrap()
            .records
            .iter()
            .map(|record| record.version)
            .collect()
    }

    async fn until_written(&self, writes: &[u64]) {
        self.server
            .until("the records", async || {
                (self.writes_per_record().await == writes).then_some(())
            })
            .await;
    }

    /// The share of today's budget that a namespace has spent, as the metric shows it.
    fn spent_ratio(&self, namespace: &str) -> Option<f64> {
        let ratio = self.server.metric(
            "lease_apiserver_budget_spent_ratio",
            &[("namespace", namespace)],
        );
        ratio.map(|ratio| ratio.get_gauge().get_value())
    }
}

#[tokio::test]
async fn each_request_counts_once_in_the_usage_the_metrics_and_the_log() {
    let fleet = Fleet::on(Server::start().await);
    let line = Arc::new(Mutex::new(Value::Null));
    let logged = Arc::clone(&line);
    fleet
        .server
        .context
        .past_bindings
        .log()
        .redirect(move |text| *logged.lock() = text.parse().unwrap());
    assert!(fleet.lease("a", "shop").await);
    let status = &fleet.read("a/proxyleases/shop").await["status"];
    let binding = json!({"proxyUID": status["proxy"]["uid"], "token": status["lastToken"]});
    let sums = json!({"ok": 2, "errors": 1, "bytes": 500, "refusals": 3});
    let sender = |id: &str| json!({"id": id, "sequence": 1, "totals": sums});
    for (subresource, body) in [
        (
            "renew",
            json!({"spec": {"ok": 10, "bytes": 1000, "refusals": 8}}),
        ),
        // Clients of 0.8.0 send the refusals beside `spec`.
        ("renew", json!({"refusals": 1})),
        ("renew?dryRun=All", json!({"spec": {"ok": 100}})),
        (
            "report?dryRun=All",
            json!({"spec": {"result": "OK", "binding": binding, "sender": sender("dry")}}),
        ),
        ("report", json!({"spec": {"result": "OK"}})),
        ("report", json!({"spec": {"result": "RateLimited"}})),
        (
            "report",
            json!({"spec": {"result": "OK", "inTraffic": true}}),
        ),
        (
            "report",
            json!({"spec": {"result": "Banned", "inTraffic": true, "binding": binding, "sender": sender("first"), "then": "Release"}}),
        ),
    ] {
        fleet.send("a", &format!("shop/{subresource}"), body).await;
    }
    // Dry runs add nothing, and a report with `inTraffic` adds only its totals. So there are 10 + 1 + 2
    // pages, 8 + 1 + 1 + 3 refusals, and 1,000 + 500 bytes.
    let total =
        json!({"pages": 13, "refusals": 13, "errors": 1, "bytes": 1500, "cost": "0.000006"});
    let row = json!({"namespace": "a", "poolNamespace": "fleet", "pool": "eu", "site": "shop.example", "total": total});
    assert_eq!(
        fleet.read("a/proxyusages").await["items"][0]["status"],
        json!({"total": total, "rows": [row]})
    );
    // The proxy's metrics, the log of bindings and the Prometheus metrics must show the same counts.
    let hourly = json!({"ok": 13, "rateLimited": 1, "banned": 1, "refusals": 13, "errors": 1, "bytes": 1500});
    assert_eq!(
        fleet.read("fleet/proxymetrics/p").await["status"]["total"],
        hourly
    );
    let logged =
        ["pool", "ok", "banned", "refusals", "bytes"].map(|field| line.lock()[field].clone());
    assert_eq!(json!(logged), json!(["eu", 13, 1, 13, 1500]));
    let labels = [
        ("namespace", "a"),
        ("pool_namespace", "fleet"),
        ("pool", "eu"),
    ];
    let counted = ["pages", "refusals", "errors", "bytes"].map(|name| {
        fleet
            .server
            .counted(&format!("lease_apiserver_usage_{name}_total"), &labels)
    });
    assert_eq!(json!(counted), json!([13.0, 13.0, 1.0, 1500.0]));
    let by_result = ["OK", "Banned"].map(|result| {
        fleet.server.counted(
            "lease_apiserver_reported_requests_total",
            &[("result", result)],
        )
    });
    assert_eq!(json!(by_result), json!([13.0, 1.0]));

    // Responses can arrive after the lease has ended.
    fleet
        .send(
            "a",
            "shop/report",
            json!({"spec": {"result": "OK", "inTraffic": true, "binding": binding, "sender": sender("late")}}),
        )
        .await;
    assert_eq!(
        fleet.costs("a/proxyusages").await,
        ["1970-01-02 a shop.example 0.000008"]
    );
}

#[tokio::test]
async fn bytes_have_the_price_of_the_moment_and_each_team_has_its_own_rows() {
    let fleet = Fleet::on(Server::start().await);
    assert!(fleet.lease("a", "shop").await);
    assert!(fleet.lease("b", "news").await);
    fleet.spend("a", "shop", GB).await;
    fleet.set_pool("0.5", "10");
    fleet.spend("a", "shop", 1).await;
    // After the pool is deleted, its last price still applies.
    fleet.server.context.cluster.remove_pool(&testing::pool());
    fleet.spend("b", "news", GB).await;
    let rows = [
        "1970-01-02 a shop.example 4.0000000005",
        "1970-01-02 b news.example 0.5",
    ];
    assert_eq!(fleet.costs("fleet/poolusages").await, rows);
    assert_eq!(fleet.costs("a/proxyusages").await, rows[..1]);
    for path in ["a/poolusages", "fleet/proxyusages"] {
        assert!(fleet.costs(path).await.is_empty(), "{path}");
    }
}

#[tokio::test]
async fn many_renewals_are_one_write_that_survives_a_kill_for_35_days() {
    let fleet = Fleet::on(Server::start().await);
    assert!(fleet.lease("a", "shop").await);
    for _ in 0..10 {
        fleet.spend("a", "shop", GB / 10).await;
    }
    // The server saves every three seconds. The clock has stood still so far, so one save has all ten renewals.
    fleet.server.clock.advance(Duration::from_secs(10));
    fleet.until_written(&[1]).await;

    // The server is killed, and starts again on the last day on which the first record is kept.
    let fleet = Fleet::on(fleet.server.restarted(DAY * 34).await);
    fleet.spend("a", "shop", GB / 4).await;
    let rows = ["1970-01-02 a shop.example 4", "1970-02-05 a shop.example 1"];
    assert_eq!(fleet.costs("a/proxyusages").await, rows);
    for _ in 0..2 {
        // At shutdown, two saves can run at the same time. They must not both write the record.
        let usage = &fleet.server.context.usage;
        tokio::join!(usage.save_at_stop(), usage.save_at_stop());
        assert_eq!(fleet.writes_per_record().await, [1, 1]);
    }
    // A day later the first record is deleted. The metrics stay until the last record of the pool goes.
    fleet.server.clock.advance(DAY);
    assert_eq!(fleet.costs("a/proxyusages").await, rows[1..]);
    fleet.until_written(&[1]).await;
    let series = || fleet.server.metric("lease_apiserver_usage_cost_total", &[]);
    assert!(series().is_some());
    fleet.server.clock.advance(DAY * 34);
    fleet
        .server
        .until("the series to go", async || {
            series().is_none().then_some(())
        })
        .await;
    assert!(fleet.writes_per_record().await.is_empty());
}

/// The first save fails, either before the store has written it or afterwards. `restarted` saves again, and in both
/// cases the new server must find the cost of exactly one GB.
#[tokio::test]
#[ignore = "group: slow"]
async fn a_failing_store_neither_loses_nor_doubles_usage() {
    for fault in [FaultyStore::set_down, FaultyStore::set_loses_responses] {
        let store = FaultyStore::in_memory().unwrap();
        let fleet = Fleet::on(
            Server::start_on(Arc::<FaultyStore>::clone(&store), SteppedClock::default()).await,
        );
        assert!(fleet.lease("a", "shop").await);
        fleet.spend("a", "shop", GB).await;
        fault(&store, true);
        fleet.server.context.usage.save_at_stop().await;
        fault(&store, false);
        let fleet = fleet.restarted(Duration::ZERO).await;
        assert_eq!(
            fleet.costs("a/proxyusages").await,
            ["1970-01-02 a shop.example 4"]
        );
    }
}

#[tokio::test]
async fn a_spent_budget_stops_one_namespace_until_it_is_raised() {
    let fleet = Fleet::on(Server::start().await);
    assert!(fleet.lease("a", "shop").await);
    // 2 GB cost 8 of the budget of 10.
    fleet.spend("a", "shop", 2 * GB).await;
    assert_eq!(fleet.spent_ratio("a"), Some(0.8));
    assert!(fleet.lease("a", "idle").await);
    assert!(fleet.has_phase("shop", "Bound").await);

    // This spends the rest. The leases of `a` lose their proxies, while `b` has a budget of its
    // own.
    fleet.spend("a", "shop", GB / 2).await;
    assert!(!fleet.lease("a", "new").await);
    fleet.send("a", "idle/renew", json!({})).await;
    assert!(fleet.has_phase("shop", "Pending").await);
    assert!(fleet.has_phase("idle", "Pending").await);
    assert!(fleet.lease("b", "news").await);
    fleet.spend("b", "news", GB).await;
    assert_eq!(fleet.spent_ratio("b"), Some(0.4));

    // A higher budget gives `a` its proxies back. A lower one stops `b`, which has spent 4.
    fleet.set_pool("4", "20");
    fleet.until_bound("shop").await;
    assert!(fleet.lease("a", "new").await);
    fleet.set_pool("4", "4");
    assert!(!fleet.lease("b", "more").await);
}

#[tokio::test]
async fn a_spent_budget_outlasts_a_restart_and_ends_at_midnight() {
    let minute = Duration::from_mins(1);
    let server = Server::start().await;
    // One minute before midnight, 3 GB cost 12, which is more than the budget.
    server.clock.advance(DAY.saturating_sub(minute));
    let fleet = Fleet::on(server);
    assert!(fleet.lease("a", "shop").await);
    fleet.spend("a", "shop", 3 * GB).await;

    let fleet = fleet.restarted(minute / 2).await;
    assert!(!fleet.lease("a", "new").await);
    assert!(fleet.has_phase("shop", "Pending").await);
    assert_eq!(fleet.spent_ratio("a"), Some(1.2));
    fleet.server.clock.advance(minute / 2);
    fleet.until_bound("shop").await;
    assert_eq!(fleet.spent_ratio("a"), None);
    fleet.spend("a", "shop", GB).await;
    assert!(fleet.lease("a", "new").await);
    let rows = [
        "1970-01-02 a shop.example 12",
        "1970-01-03 a shop.example 4",
    ];
    assert_eq!(fleet.costs("a/proxyusages").await, rows);
}

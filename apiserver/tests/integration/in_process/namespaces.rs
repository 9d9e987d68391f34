//! Tests that a namespace's data ends with it, and with nothing else.
//!
//! The namespace `crawlers` leases from the pool `fleet/eu`, in which a GB costs 4 and the budget is 10.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::Store;
use aggregated_api::store::testing::FaultyStore;
use lease_apiserver::allocator::testing;
use lease_apiserver::cluster::lookup::{LookupError, NamespaceInfo};
use runtime_kit::SteppedClock;
use runtime_kit::clock::Clock;
use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces";
const ALICE: Caller = Caller::named("alice");
const GB: u64 = 1_000_000_000;

/// The namespaces that kube-apiserver has.
#[derive(Clone, Default)]
pub(super) struct ClusterNamespaces {
    by_name: BTreeMap<String, NamespaceInfo>,
    is_down: bool,
    reads: usize,
}

impl ClusterNamespaces {
    pub(super) fn read(&mut self, name: &str) -> Result<Option<NamespaceInfo>, LookupError> {
        self.reads += 1;
        if self.is_down {
            return Err(LookupError {
                object: name.to_owned(),
                source: "connection refused".into(),
            });
        }
        Ok(self.by_name.get(name).cloned())
    }
}

/// A server in a cluster whose namespaces change only when the test says so.
struct Cluster {
    server: Server,
}

impl Cluster {
    async fn start() -> Self {
        Self::start_on(FaultyStore::in_memory().unwrap()).await
    }

    async fn start_on(store: Arc<dyn Store>) -> Self {
        let cluster = Self::with_pool(Server::start_on(store, SteppedClock::default()).await);
        for name in ["kube-system", "fleet", "crawlers"] {
            cluster.create_namespace(name);
        }
        cluster.list_namespaces();
        cluster.until_recorded(3).await;
        cluster
    }

    fn with_pool(server: Server) -> Self {
        let spec = json!({"pricePerGB": "4", "budgetPerDay": "10"});
        server.pool_with_spec("fleet", "eu", spec);
        for name in ["p", "q"] {
            server
                .context
                .allocator
                .observe_proxy(testing::proxy(name, 9));
        }
        Self { server }
    }

    /// Kills the server and starts another one, whose watch has not listed the namespaces yet.
    async fn restarted(self) -> Self {
        let next = self.server.restarted(Duration::from_secs(1)).await;
        let namespaces = self.server.lookup.namespaces.lock().clone();
        *next.lookup.namespaces.lock() = namespaces;
        Self::with_pool(next)
    }

    /// Creates a namespace, in place of any other with its name. The watch does not see that.
    fn create_namespace(&self, name: &str) {
        let namespace = NamespaceInfo {
            uid: rand::random::<u64>().to_string().into(),
            created: self.server.clock.now(),
            is_terminating: false,
        };
        let by_name = &mut self.server.lookup.namespaces.lock().by_name;
        by_name.insert(name.to_owned(), namespace);
    }

    fn delete_namespace(&self, name: &str) {
        self.server.lookup.namespaces.lock().by_name.remove(name);
    }

    /// Lets the watch list the namespaces.
    fn list_namespaces(&self) {
        let present = self.server.lookup.namespaces.lock().by_name.clone();
        let namespaces = &self.server.context.namespaces;
        for (name, namespace) in &present {
            namespaces.observe(name, Some(namespace));
        }
        namespaces.observe_list(&present.into_keys().collect());
    }

    async fn stored(&self, prefix: &str) -> usize {
        let listing = self.server.context.store.list(prefix, None, None, None);
        listing.await.unwrap().records.len()
    }

    async fn until_stored(&self, prefix: &str, records: usize) {
        let is_stored = async || (self.stored(prefix).await == records).then_some(());
        self.server.until(prefix, is_stored).await;
    }

    async fn until_recorded(&self, namespaces: usize) {
        self.until_stored("/internal/allocator/namespaces/", namespaces)
            .await;
    }

    /// Creates a lease of the session `account`, and returns the response.
    async fn lease(&self, name: &str) -> (u16, Value) {
        let pool = json!({"namespace": "fleet", "name": "eu"});
        let spec = json!({"poolRef": pool, "target": "shop.example", "session": "account", "ttlSeconds": 3600});
        self.server.create(&ALICE, &lease(name, &spec)).await
    }

    /// Leaves a lease, a session, a ban, a block, a cooldown, a denial and a spent budget.
    async fn crawl(&self) {
        let server = &self.server;
        assert_eq!(self.lease("old").await.0, 201);
        let (code, report) = server
            .report(&ALICE, "old", &json!({"result": "Banned"}))
            .await;
        assert_eq!(code, 201, "{report}");
        assert_eq!(self.lease("paid").await.0, 201);
        let renewal = json!({"spec": {"ok": 1, "bytes": 3 * GB}});
        assert_eq!(server.renew_with(&ALICE, "paid", &renewal).await.0, 201);
        let (_, denial) = self.lease("denied").await;
        assert!(denial.to_string().contains("BudgetSpent"), "{denial}");
        let site = json!({"metadata": {"name": "news.example"}, "spec": {"blocked": true}});
        let cooldown = json!({"metadata": {"name": "own"}, "spec": {"exitIP": "203.0.113.9", "until": "2100-01-01T00:00:00Z"}});
        for (kind, object) in [("proxysites", site), ("proxycooldowns", cooldown)] {
            let path = format!("{BASE}/crawlers/{kind}");
            let created = server.call(&ALICE, "POST", &path, "application/json", Some(&object));
            let (code, created) = created.await;
            assert_eq!(code, 201, "{created}");
        }
        server.context.usage.save_at_stop().await;
        self.until_stored("/internal/bad-exits/", 1).await;
    }

    async fn items(&self, path: &str) -> Vec<Value> {
        let list = self.server.read(&format!("{BASE}/{path}")).await.unwrap();
        list["items"].as_array().unwrap().clone()
    }

    /// The leasing namespace, the pool's namespace and the cost of each row.
    async fn costs(&self, path: &str) -> Vec<String> {
        let days = self.items(path).await;
        days.iter()
            .flat_map(|day| day["status"]["rows"].as_array().unwrap())
            .map(|row| {
                let cost = &row["total"]["cost"];
                let parts = [&row["namespace"], &row["poolNamespace"], cost];
                parts.map(|part| part.as_str().unwrap()).join(" ")
            })
            .collect()
    }

    /// Asserts that `crawlers` has nothing of [`Self::crawl`], and that the pool's owner has its cost.
    async fn assert_forgotten(&self) {
        for kind in ["proxyusages", "proxyleases", "proxysites", "proxycooldowns"] {
            let items = self.items(&format!("crawlers/{kind}")).await;
            assert!(items.is_empty(), "{items:?}");
        }
        for prefix in ["/internal/sessions/", "/internal/bad-exits/"] {
            assert_eq!(self.stored(prefix).await, 0, "{prefix}");
        }
        let today = format!("{BASE}/crawlers/proxyusages/1970-01-02");
        let today = json!(self.server.read(&today).await);
        assert!(!today.to_string().contains(".example\""), "{today}");
        let demand = self.items("fleet/leasedemands").await;
        assert_eq!(demand[0]["status"]["denied"], 0);
        assert_eq!(self.server.active(), 0);
        for metric in ["usage_cost_total", "budget_spent_ratio"] {
            let name = format!("lease_apiserver_{metric}");
            assert!(self.server.metric(&name, &[]).is_none(), "{name}");
        }
        assert_eq!(self.costs("fleet/poolusages").await, ["crawlers fleet 12"]);
    }

    /// Asserts that `crawlers` still has what [`Self::crawl`] has left.
    async fn assert_kept(&self) {
        let costs = self.costs("crawlers/proxyusages").await;
        assert_eq!(costs, ["crawlers fleet 12"]);
        assert!(self.server.get("paid").await.is_some());
        assert_eq!(self.items("crawlers/proxysites").await.len(), 1);
        assert_eq!(self.stored("/internal/sessions/").await, 1);
    }
}

#[tokio::test]
async fn a_new_namespace_inherits_nothing_and_the_owner_of_the_pool_keeps_the_sums() {
    let cluster = Cluster::start().await;
    cluster.crawl().await;
    cluster.create_namespace("crawlers");
    cluster.list_namespaces();
    cluster.assert_forgotten().await;
    let late = json!({"result": "Banned"});
    assert_eq!(cluster.server.report(&ALICE, "paid", &late).await.0, 404);

    assert_eq!(cluster.lease("new").await.0, 201);
    let renewal = json!({"spec": {"ok": 1, "bytes": GB}});
    cluster.server.renew_with(&ALICE, "new", &renewal).await;
    cluster.server.context.usage.save_at_stop().await;
    let cluster = cluster.restarted().await;
    let costs = cluster.costs("crawlers/proxyusages").await;
    assert_eq!(costs, ["crawlers fleet 4"]);
    let costs = cluster.costs("fleet/poolusages").await;
    assert_eq!(costs, ["crawlers fleet 16"]);
}

#[tokio::test]
async fn the_first_request_finds_a_namespace_that_was_replaced_unseen() {
    for is_restarted in [false, true] {
        let mut cluster = Cluster::start().await;
        cluster.crawl().await;
        cluster.server.clock.advance(Duration::from_secs(5));
        cluster.create_namespace("crawlers");
        if is_restarted {
            cluster = cluster.restarted().await;
            let (code, lease) = cluster.lease("first").await;
            assert_eq!(code, 201, "{lease}");
            let costs = cluster.costs("crawlers/proxyusages").await;
            assert!(costs.is_empty(), "{costs:?}");
        } else {
            cluster.assert_forgotten().await;
        }
    }
}

#[tokio::test]
async fn a_deleted_namespace_is_forgotten_without_a_request_and_its_record_goes_later() {
    let cluster = Cluster::start().await;
    cluster.crawl().await;
    cluster.delete_namespace("crawlers");
    cluster.list_namespaces();
    cluster.until_stored("/internal/sessions/", 0).await;
    cluster.assert_forgotten().await;
    let is_gone = async || {
        cluster.server.clock.advance(Duration::from_mins(10));
        let records = cluster.stored("/internal/allocator/namespaces/").await;
        (records == 2).then_some(())
    };
    cluster.server.until("the end of the record", is_gone).await;
}

#[tokio::test]
async fn the_sums_of_a_deleted_pool_namespace_stay_only_with_those_who_have_leased() {
    let cluster = Cluster::start().await;
    cluster.crawl().await;
    assert_eq!(cluster.server.delete(&ALICE, "paid").await.0, 200);
    cluster.create_namespace("fleet");
    cluster.list_namespaces();
    assert!(cluster.items("fleet/poolusages").await.is_empty());
    assert!(cluster.items("fleet/proxycooldowns").await.is_empty());
    let late = json!({"result": "OK"});
    assert_eq!(cluster.server.report(&ALICE, "paid", &late).await.0, 201);
    assert!(cluster.items("fleet/poolusages").await.is_empty());

    let cluster = cluster.restarted().await;
    assert!(cluster.items("fleet/poolusages").await.is_empty());
    let costs = cluster.costs("crawlers/proxyusages").await;
    assert_eq!(costs, ["crawlers fleet 12"]);
    assert_eq!(cluster.lease("new").await.0, 201, "the budget is new");
}

#[tokio::test]
async fn a_kill_while_a_namespace_is_forgotten_loses_and_repeats_no_sum() {
    let store = FaultyStore::in_memory().unwrap();
    let mut cluster = Cluster::start_on(Arc::<FaultyStore>::clone(&store)).await;
    cluster.crawl().await;
    cluster.server.clock.advance(Duration::from_secs(1));
    cluster.create_namespace("crawlers");
    // Each process commits one write, takes it for failed, and is killed.
    for _ in 0..12 {
        cluster = cluster.restarted().await;
        store.set_loses_responses(true);
        let path = format!("{BASE}/crawlers/proxyusages");
        let seen = cluster.server.read(&path).await;
        assert!(seen.is_none_or(|list| list["items"] == json!([])));
        store.set_loses_responses(false);
    }
    cluster.restarted().await.assert_forgotten().await;
}

#[tokio::test]
async fn neither_an_error_nor_a_wrong_event_counts_as_a_deletion() {
    let cluster = Cluster::start().await;
    cluster.crawl().await;
    let server = &cluster.server;
    server.lookup.namespaces.lock().is_down = true;
    server.context.namespaces.observe_interruption(true);
    server.clock.advance(Duration::from_secs(5));
    cluster.assert_kept().await;

    server.lookup.namespaces.lock().is_down = false;
    server.context.namespaces.observe_list(&HashSet::new());
    cluster.assert_kept().await;

    // Everything is answered with 404.
    cluster.list_namespaces();
    server.lookup.namespaces.lock().by_name.clear();
    server.clock.advance(Duration::from_secs(5));
    cluster.assert_kept().await;
}

#[tokio::test]
async fn a_store_that_has_moved_to_another_cluster_waits_for_its_namespaces() {
    let cluster = Cluster::start().await;
    cluster.crawl().await;
    let cluster = cluster.restarted().await;
    for name in ["kube-system", "fleet"] {
        cluster.create_namespace(name);
    }
    cluster.delete_namespace("crawlers");
    cluster.list_namespaces();
    cluster.until_recorded(2).await;
    cluster.create_namespace("crawlers");
    cluster.list_namespaces();
    cluster.assert_kept().await;
}

#[tokio::test]
async fn objects_that_are_newer_than_their_namespace_stay() {
    let cluster = Cluster::start().await;
    assert_eq!(cluster.lease("old").await.0, 201);
    // This server does not notice the new namespace, like a release that has no records of namespaces.
    cluster.create_namespace("crawlers");
    cluster.server.clock.advance(Duration::from_secs(1));
    assert_eq!(cluster.lease("new").await.0, 201);
    let cluster = cluster.restarted().await;
    assert_eq!(cluster.server.get("old").await, None);
    assert!(cluster.server.get("new").await.is_some());
}

#[tokio::test]
async fn a_session_of_a_new_namespace_has_another_number_at_a_gateway() {
    let cluster = Cluster::start().await;
    let server = &cluster.server;
    server.secret("a", "password");
    let session = json!({"usernameTemplate": "{{username}}-{{session}}"});
    server
        .gateway("a", 1, Some(serde_json::from_value(session).unwrap()))
        .await;
    let number = async || {
        let (_, created) = server
            .create(&ALICE, &lease("a", &json!({"session": "account"})))
            .await;
        created["status"]["vendorSession"].as_i64().unwrap()
    };
    let old = number().await;
    cluster.create_namespace("crawlers");
    cluster.list_namespaces();
    assert_ne!(number().await, old);
}

#[tokio::test]
async fn creates_and_renewals_do_not_ask_for_their_namespace() {
    let cluster = Cluster::start().await;
    let server = &cluster.server;
    assert_eq!(cluster.lease("first").await.0, 201);
    let reads = server.lookup.namespaces.lock().reads;
    server.clock.advance(Duration::from_mins(1));
    assert_eq!(cluster.lease("second").await.0, 201);
    assert_eq!(server.renew(&ALICE, "second").await.0, 201);
    assert_eq!(server.lookup.namespaces.lock().reads, reads);
}

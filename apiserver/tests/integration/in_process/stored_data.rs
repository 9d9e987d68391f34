//! Tests that the server starts on stores that earlier releases wrote, and what it does with damaged ones.
//!
//! hack/record-release.sh makes the stores in `tests/stores`. Each folder is named after the commit that wrote it, and
//! has one store whose server was `closed` properly and one whose server was `killed`. A store has 20 leases on 25
//! slots, and one or two that wait. Its *journal* is a file with the latest writes. A lease's *token* rises with each
//! grant of its proxy, and must never repeat.

mod backups;
mod holders_and_logins;
mod tenants_and_selectors;
mod totals_and_bans;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::redb::{Options, RedbStore};
use aggregated_api::store::{Error, Op, REVISION_SKIP, Store};
use crawl_api::pool::ProxyPool;
use flate2::read::GzDecoder;
use lease_apiserver::allocator::pool_info::{PoolInfo, PoolKey};
use lease_apiserver::allocator::testing;
use lease_apiserver::data_format;
use runtime_kit::SteppedClock;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Caller, Server};
use crate::lease;

const STORES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stores");
const DATABASE: &str = "leases.redb";
const JOURNAL: &str = "leases.redb.journal";
const CRAWLER: Caller = Caller::named("crawler");
const USAGES: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyusages";
/// Stores with sessions and cooldowns, from the oldest to the newest.
const STORES_BY_AGE: [&str; 15] = [
    "dc3ed24/killed",
    "dbb9e31/killed",
    "dbb9e31/closed",
    "13aff22e/killed",
    "13aff22e/closed",
    "e3f7aff5/killed",
    "e3f7aff5/closed",
    "9b033be1/killed",
    "9b033be1/closed",
    "353ed95c/killed",
    "353ed95c/closed",
    "96a04aba/killed",
    "96a04aba/closed",
    "059ba183/killed",
    "059ba183/closed",
];

/// The stores that `commit` and later ones wrote. A test begins with the first release that stored what it checks.
fn stores_since(commit: &str) -> &'static [&'static str] {
    let first = STORES_BY_AGE
        .iter()
        .position(|name| name.starts_with(commit));
    &STORES_BY_AGE[first.unwrap()..]
}

impl Server {
    /// Adds a pool or changes it, as the watch would.
    pub(super) fn pool_with_spec(&self, namespace: &str, name: &str, mut spec: Value) -> PoolKey {
        spec["template"] = json!({"spec": {"mode": "External"}});
        let pool = json!({"metadata": {"name": name, "namespace": namespace}, "spec": spec});
        let pool: ProxyPool = serde_json::from_value(pool).unwrap();
        let key = PoolKey::of(&pool).unwrap();
        let info = PoolInfo::of(&pool);
        self.context.allocator.observe_pool(&key, Some(info));
        self.context.cluster.insert_pool(key.clone(), pool);
        self.context.usage.enforce_budgets();
        key
    }
}

/// A copy of a store, and the objects that its server returned last.
struct Fixture {
    folder: TempDir,
    served: Vec<Value>,
}

fn paths_in(folder: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap();
    entries.map(|entry| entry.unwrap().path())
}

impl Fixture {
    /// Unpacks a store of `tests/stores` into a temporary folder. `name` is `COMMIT/closed` or `COMMIT/killed`.
    fn unpack(name: impl AsRef<Path>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        for path in paths_in(Path::new(STORES).join(name)) {
            let file = std::fs::File::open(&path).unwrap();
            let mut bytes = Vec::new();
            GzDecoder::new(file).read_to_end(&mut bytes).unwrap();
            std::fs::write(folder.path().join(path.file_stem().unwrap()), bytes).unwrap();
        }
        let served = std::fs::read(folder.path().join("served.json")).unwrap();
        let served: Value = serde_json::from_slice(&served).unwrap();
        let served = served["items"].as_array().unwrap().clone();
        Self { folder, served }
    }

    /// The killed store of version 0.1.0, with a changed journal.
    fn with_journal(change: impl FnOnce(&mut Vec<u8>)) -> Self {
        let fixture = Self::unpack("dc3ed24/killed");
        let path = fixture.folder.path().join(JOURNAL);
        let mut bytes = std::fs::read(&path).unwrap();
        change(&mut bytes);
        std::fs::write(path, bytes).unwrap();
        fixture
    }

    /// The objects of this kind that the old server returned last.
    fn served(&self, kind: &str) -> Vec<&Value> {
        self.served
            .iter()
            .filter(|object| object["kind"] == kind)
            .collect()
    }

    fn open(&self) -> Result<RedbStore, Error> {
        RedbStore::open(self.folder.path().join(DATABASE), Options::default())
    }

    async fn start(&self) -> Server {
        self.start_on(Arc::new(self.open().unwrap())).await
    }

    /// Starts a server on `store`, with the proxies that the stored leases have. Its clock shows the time at which the
    /// store was written, so that no daily usage has aged out.
    async fn start_on(&self, store: Arc<dyn Store>) -> Server {
        data_format::check_and_record(&*store).await.unwrap();
        let leases = self.served("ProxyLease");
        let time = leases[0]["metadata"]["creationTimestamp"].as_str().unwrap();
        let server = Server::start_on(store, SteppedClock::new(time.parse().unwrap())).await;
        for status in leases.iter().map(|lease| &lease["status"]) {
            if let Some(name) = status["proxy"]["name"].as_str() {
                let mut proxy = Server::proxy_info(name, 5);
                proxy.uid = status["proxy"]["uid"].as_str().unwrap().into();
                proxy.exit_ip = status["exitIP"].as_str().map(Into::into);
                // This is above any stored version, so that the server does not take it for a restore of the
                // cluster.
                proxy.resource_version = 1_000_000;
                match self.logins() {
                    Some(logins) if name == "p5" => {
                        server.observe_with_key(proxy, &logins.key).await;
                    },
                    Some(_) | None => server.context.allocator.observe_proxy(proxy),
                }
            }
        }
        server
    }

    /// Leases all free slots, checks that their tokens are new, and returns their number.
    async fn lease_free_slots(&self, server: &Server) -> usize {
        for granted in 0..=25 {
            let new = lease(&format!("new-{granted}"), &json!({}));
            let (code, new) = server.create(&CRAWLER, &new).await;
            if code != 201 {
                return granted;
            }
            for old in self.served("ProxyLease") {
                let same_proxy = old["status"]["proxy"] == new["status"]["proxy"];
                assert!(!same_proxy || token(&new) > token(old), "{old}\n{new}");
            }
        }
        panic!("there are only 25 slots");
    }

    /// Like [`Self::assert_whole_on`], for this copy's own database.
    async fn assert_whole(&self) -> Server {
        self.assert_whole_on(Arc::new(self.open().unwrap())).await
    }

    /// Starts a server on `store`, and asserts that it has everything that the old server has served. To check
    /// the free slots it leases them, so the returned server has none.
    async fn assert_whole_on(&self, store: Arc<dyn Store>) -> Server {
        let server = self.start_on(store).await;
        let collections = &server.context.collections;
        for (kind, decoded) in [
            ("ProxyLease", json!(collections.leases.list())),
            ("ProxyCooldown", json!(collections.cooldowns.list())),
        ] {
            assert_contains(&decoded, &json!(self.served(kind)), kind);
        }
        let sites: Vec<_> = self
            .served("ProxySite")
            .into_iter()
            .map(lasting_fields_of_site)
            .collect();
        assert_contains(&json!(collections.sites.list()), &json!(sites), "ProxySite");
        let usages = &server.read(USAGES).await.unwrap()["items"];
        assert_contains(usages, &json!(self.served("ProxyUsage")), "ProxyUsage");
        // There are five proxies, and 20 of their 25 slots are taken.
        assert_eq!(collections.endpoints.list().len(), 5);
        assert_eq!(server.active(), 20);
        assert_eq!(self.lease_free_slots(&server).await, 5);
        server
    }
}

fn token(lease: &Value) -> i64 {
    lease["status"]["lastToken"].as_i64().unwrap()
}

/// Leaves out the part of the status that describes the running crawls, because a new server measures it again.
fn lasting_fields_of_site(site: &Value) -> Value {
    let mut status = json!({
        "learnedRequestsPerSecond": site["status"]["learnedRequestsPerSecond"],
        "learnedFor": site["status"]["learnedFor"],
    });
    for list in ["hosts", "closedPools"] {
        if let Some(entries) = site["status"].get(list) {
            status[list] = entries.clone();
        }
    }
    json!({"metadata": site["metadata"], "spec": site["spec"], "status": status})
}

/// Asserts that `new` has all fields of `old` with the same values, except those that a restart changes.
fn assert_contains(new: &Value, old: &Value, path: &str) {
    if let Some(fields) = old.as_object() {
        for (name, old) in fields {
            if !["resourceVersion", "expiresAt"].contains(&name.as_str()) {
                assert_contains(&new[name], old, &format!("{path}.{name}"));
            }
        }
    } else if let Some(items) = old.as_array() {
        assert_eq!(new.as_array().map(Vec::len), Some(items.len()), "{path}");
        for (index, old) in items.iter().enumerate() {
            assert_contains(&new[index], old, &format!("{path}[{index}]"));
        }
    } else if new.is_f64() {
        // kubectl has saved the rate 5.0 as 5.
        assert_eq!(new.as_f64(), old.as_f64(), "{path}");
    } else {
        assert_eq!(new, old, "{path}");
    }
}

#[tokio::test]
async fn the_stores_of_earlier_releases_open_whole() {
    let stores: Vec<_> = paths_in(STORES).flat_map(paths_in).collect();
    assert!(stores.len() >= 18);
    for path in stores {
        println!("{}", path.display());
        let fixture = Fixture::unpack(&path);
        let server = fixture.assert_whole().await;
        // A store that may have lost writes skips far ahead in its revisions. Commit 70909f5 wrote
        // no journal, so its killed store looks as if the journal had been lost.
        let has_skipped = server.context.store.revision() >= REVISION_SKIP;
        assert_eq!(has_skipped, path.ends_with("70909f5/killed"));
    }
}

#[tokio::test]
#[ignore = "group: slow"]
async fn sessions_and_cooldowns_of_earlier_releases_still_apply() {
    for name in stores_since("dc3ed24") {
        let fixture = Fixture::unpack(name);
        assert_sessions_and_cooldowns_apply(&fixture.start().await).await;
    }
}

#[tokio::test]
async fn ceilings_blocks_and_learned_rates_of_earlier_releases_still_apply() {
    for name in stores_since("13aff22e") {
        let fixture = Fixture::unpack(name);
        let server = fixture.start().await;
        let create = async |site: &str| {
            let spec = json!({"target": format!("{site}.example"), "keepsPace": true});
            server.create(&CRAWLER, &lease(site, &spec)).await.1
        };
        for (site, rates) in [
            // A stored lease has the whole ceiling of this site.
            ("shop-11", 0.0..=0.0),
            ("ceiling", 20.0..=20.0),
            ("per-exit", 0.5..=0.5),
            // This site has accepted five requests a second.
            ("learned", 4.5..=5.0),
        ] {
            let granted = create(site).await;
            let rate = granted["status"]["pace"]["requestsPerSecond"].as_f64();
            assert!(
                rate.is_some_and(|rate| rates.contains(&rate)),
                "{name}: {granted}"
            );
        }
        let denied = create("blocked").await;
        let cause = &denied["details"]["causes"][0]["reason"];
        assert_eq!(cause, "SiteBlocked", "{name}: {denied}");
    }
}

#[tokio::test]
#[ignore = "group: slow"]
async fn the_rates_of_hosts_of_earlier_releases_still_apply() {
    for name in stores_since("e3f7aff5") {
        let fixture = Fixture::unpack(name);
        let server = fixture.start().await;
        // This host has accepted 20 requests a second, and the domain itself five.
        let spec = json!({"target": "api.learned.example", "keepsPace": true});
        let (_, granted) = server.create(&CRAWLER, &lease("api", &spec)).await;
        let rate = granted["status"]["pace"]["requestsPerSecond"].as_f64();
        assert!(
            rate.is_some_and(|rate| (18.0..=20.0).contains(&rate)),
            "{name}: {granted}"
        );
    }
}

#[tokio::test]
async fn closed_pools_and_spent_budgets_of_earlier_releases_still_apply() {
    for name in stores_since("e3f7aff5") {
        let fixture = Fixture::unpack(name);
        let server = fixture.start().await;
        // These proxies have no cooldown, so only the closed pool can keep a lease away from them.
        for (pool, spec) in [
            ("cheap", json!({"fallbackPools": ["dear"]})),
            ("dear", json!({"budgetPerDay": "12"})),
        ] {
            let mut proxy = testing::proxy(pool, 5);
            proxy.pool = Some(server.pool_with_spec("fleet", pool, spec));
            server.context.allocator.observe_proxy(proxy);
        }
        let create = async |site: &str| {
            let pool = json!({"namespace": "fleet", "name": "cheap"});
            let spec = json!({"poolRef": pool, "target": format!("{site}.example")});
            server.create(&CRAWLER, &lease(site, &spec)).await.1
        };
        // The store says that `cheap` is closed for `closed.example`, and that `dear` has cost 12
        // today. So a lease for that site is denied until the budget is above 12.
        assert_eq!(create("open").await["status"]["pool"], "cheap", "{name}");
        let denied = create("closed").await;
        let cause = &denied["details"]["causes"][0]["reason"];
        assert_eq!(cause, "BudgetSpent", "{name}: {denied}");
        server.pool_with_spec("fleet", "dear", json!({"budgetPerDay": "12.01"}));
        assert_eq!(create("closed").await["status"]["pool"], "dear", "{name}");
    }
}

#[tokio::test]
async fn years_later_only_the_cooldowns_that_have_not_ended_apply() {
    let fixture = Fixture::unpack("dbb9e31/killed");
    let server = fixture.start().await;
    server.clock.advance(Duration::from_hours(10 * 365 * 24));
    // Four cooldowns last until 2100. They keep `news.example` off all exits but the fifth.
    let ended = async || {
        let is_over = server.active() == 0 && server.cooldowns().await.len() == 4;
        is_over.then_some(())
    };
    server
        .until("the end of the leases and of the reported ban", ended)
        .await;
    let news = |name| lease(name, &json!({"target": "news.example"}));
    let (_, granted) = server.create(&CRAWLER, &news("first")).await;
    assert_eq!(granted["status"]["exitIP"], "203.0.113.5", "{granted}");
    assert_eq!(server.create(&CRAWLER, &news("second")).await.0, 409);
}

/// Asserts that the four stored sessions return to their exits, and that a lease for `news.example` gets the only exit
/// without a cooldown.
async fn assert_sessions_and_cooldowns_apply(server: &Server) {
    let manager = Caller::named("manager");
    for name in ["lease-20", "lease-15", "lease-10", "lease-5"] {
        let old = server.get(name).await.unwrap();
        assert_eq!(server.delete(&manager, name).await.0, 200);
        let (_, new) = server.create(&CRAWLER, &lease(name, &old["spec"])).await;
        assert_eq!(new["status"]["exitIP"], old["status"]["exitIP"], "{new}");
    }
    let sessions = server
        .context
        .store
        .list("/internal/sessions/", None, None, None);
    assert_eq!(
        sessions.await.unwrap().records.len(),
        4,
        "their keys are the same"
    );
    let news = lease("news", &json!({"target": "news.example"}));
    let (_, news) = server.create(&CRAWLER, &news).await;
    assert_eq!(news["status"]["exitIP"], "203.0.113.5", "{news}");
}

#[tokio::test]
async fn an_old_journal_without_its_last_unused_byte_loses_nothing() {
    let fixture = Fixture::with_journal(|bytes| bytes.truncate(bytes.len() - 1));
    fixture.assert_whole().await;
}

#[test]
fn an_old_journal_with_a_damaged_salt_or_first_entry_is_refused() {
    // The salt is at the start of the file, and the first entry begins at byte 4096.
    for offset in [3, 4096, 4100, 4200] {
        let error = Fixture::with_journal(|bytes| bytes[offset] ^= 1)
            .open()
            .unwrap_err();
        let expected = format!("{JOURNAL} is damaged at byte 4096");
        assert!(error.to_string().contains(&expected), "{offset}: {error}");
    }
}

#[tokio::test]
#[ignore = "group: slow"]
async fn no_token_is_used_again_after_an_old_journal_was_lost() {
    let removed = Fixture::unpack("dc3ed24/killed");
    std::fs::remove_file(removed.folder.path().join(JOURNAL)).unwrap();
    for fixture in [
        removed,
        Fixture::with_journal(Vec::clear),
        Fixture::with_journal(|bytes| bytes.truncate(4200)),
        Fixture::with_journal(|bytes| bytes.fill(0)),
    ] {
        // The loss is still known after one more start.
        drop(fixture.open().unwrap());
        let server = fixture.start().await;
        let kept = server.active();
        assert!(kept < 20, "some leases were only in the journal");
        assert_eq!(fixture.lease_free_slots(&server).await, 25 - kept);
    }
}

/// The database is emptied, so all 25 slots are free, and the server knows none of the old tokens.
/// `lease_free_slots` checks that the new ones are higher all the same.
#[tokio::test]
async fn no_token_is_used_again_after_the_grants_records_were_lost() {
    let fixture = Fixture::unpack("dc3ed24/closed");
    std::fs::write(fixture.folder.path().join(DATABASE), "").unwrap();
    assert_eq!(fixture.lease_free_slots(&fixture.start().await).await, 25);
}

#[tokio::test]
async fn an_object_that_cannot_be_decoded_stops_the_start_and_is_named() {
    for resource in ["proxyleases", "proxycooldowns", "proxyendpoints"] {
        let context = Server::start().await.context;
        let key = format!("/registry/leases.crawl.example.com/{resource}/crawlers/odd");
        let mut object = lease("odd", &json!({}));
        object["status"] = json!(7);
        // The stored object is invalid, because its status is a number.
        let put = Op::Put(key.as_str().into(), object.to_string().into());
        context.store.txn(Vec::new(), vec![put]).await.unwrap();
        // This read returns only when the server's cache has caught up with the write.
        context.collections.leases.get_latest("", "").await.unwrap();
        let error = context.restore().await.unwrap_err().to_string();
        assert!(error.contains(&key), "{error}");
    }
}

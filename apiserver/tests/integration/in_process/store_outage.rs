//! Tests that no lease expires while the store accepts no renewals. `full_store.rs` has the case of a full store.
//! It also tests which leases their holders may use during an outage.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::Store;
use aggregated_api::store::testing::FaultyStore;
use runtime_kit::SteppedClock;
use runtime_kit::clock::Clock;
use serde_json::json;

use super::fallback::{add_pool, with_closed_pool};
use super::sites::CRAWLER;
use super::{Caller, Server};
use crate::lease;

const ALICE: Caller = Caller::named("alice");
const TTL_SECONDS: u64 = 30;

impl Server {
    /// Lets time pass, with a round of the heartbeat every two seconds, in which kube-apiserver answers.
    pub(super) async fn pass_seconds_with_heartbeat(&self, seconds: u64) {
        for _ in 0..seconds / 2 {
            self.clock.advance(Duration::from_secs(2));
            self.context.beat().await;
        }
    }

    /// The seconds until the first lease ends.
    fn seconds_left(&self) -> u64 {
        let end = self.context.allocator.next_end().unwrap();
        end.saturating_sub(self.clock.elapsed()).as_secs()
    }
}

/// Starts a server with one new lease, whose name is `a`.
async fn with_lease() -> (Server, Arc<FaultyStore>) {
    let store = FaultyStore::in_memory().unwrap();
    let server = Server::start_on(Arc::<FaultyStore>::clone(&store), SteppedClock::default()).await;
    server.proxy("proxy", 5);
    let object = lease("a", &json!({"ttlSeconds": TTL_SECONDS}));
    assert_eq!(server.create(&ALICE, &object).await.0, 201);
    server.context.beat().await;
    (server, store)
}

#[tokio::test]
async fn a_lease_outlasts_an_outage_of_the_store_and_then_has_one_ttl() {
    let (server, store) = with_lease().await;
    store.set_down(true);
    assert_eq!(server.renew(&ALICE, "a").await.0, 500);
    server.pass_seconds_with_heartbeat(3 * TTL_SECONDS).await;
    store.set_down(false);
    server.pass_seconds_with_heartbeat(2).await;
    assert_eq!(server.seconds_left(), TTL_SECONDS);
    server.pass_seconds_with_heartbeat(TTL_SECONDS - 2).await;
    assert_eq!(server.renew(&ALICE, "a").await.0, 201);

    // Without further renewals, it expires as usual.
    server.pass_seconds_with_heartbeat(TTL_SECONDS).await;
    let has_expired =
        async || (server.get("a").await?["status"]["phase"] == "Expired").then_some(());
    server.until("the lease to expire", has_expired).await;
}

#[tokio::test]
async fn single_failed_writes_extend_no_lease() {
    let (server, store) = with_lease().await;
    for _ in 0..5 {
        store.set_down(true);
        server.pass_seconds_with_heartbeat(2).await;
        store.set_down(false);
        server.pass_seconds_with_heartbeat(2).await;
    }
    assert_eq!(server.seconds_left(), TTL_SECONDS - 20);
}

#[tokio::test]
async fn the_heartbeat_writes_nothing_without_a_lease() {
    let store = FaultyStore::in_memory().unwrap();
    let server = Server::start_on(Arc::<FaultyStore>::clone(&store), SteppedClock::default()).await;
    let before = store.revision();
    server.pass_seconds_with_heartbeat(10).await;
    assert_eq!(store.revision(), before);
}

#[tokio::test]
async fn only_a_lease_of_a_pool_without_a_budget_has_outage_seconds() {
    let server = Server::start().await;
    let mut pool = json!({"allowedNamespaces": {"names": ["crawlers"]}});
    add_pool(&server, "eu", 1, pool.clone());
    let spec = json!({"poolRef": {"namespace": "owner", "name": "eu"}});
    for (name, budget, expected) in [
        ("a", json!(null), json!(3600)),
        ("b", json!("5"), json!(null)),
        ("c", json!(null), json!(3600)),
    ] {
        pool["budgetPerDay"] = budget;
        add_pool(&server, "eu", 0, pool.clone());
        let granted = server.create(&CRAWLER, &lease(name, &spec)).await;
        let repeated = server.create(&CRAWLER, &lease("a", &spec)).await;
        let renewed = server.renew(&CRAWLER, "a").await;
        for (code, answer) in [granted, repeated, renewed] {
            assert!(code < 300, "{answer}");
            assert_eq!(answer["status"]["outageSeconds"], expected, "{answer}");
        }
    }
}

#[tokio::test]
async fn the_budget_of_the_fallback_pool_that_serves_a_lease_counts() {
    let server = with_closed_pool().await;
    let moved = server.get("a").await.unwrap();
    assert_eq!(moved["status"]["outageSeconds"], 3600);
    add_pool(&server, "dear", 0, json!({"budgetPerDay": "5"}));
    let (code, renewal) = server.renew(&CRAWLER, "a").await;
    assert_eq!(code, 201);
    assert!(renewal["status"]["binding"].is_object(), "{renewal}");
    assert_eq!(renewal["status"]["outageSeconds"], json!(null));
}

#[tokio::test]
async fn outage_seconds_end_at_the_deadline_of_a_drain() {
    let (server, _) = with_lease().await;
    server.drain("proxy", 2);
    let shows_drain = async || {
        let (_, renewal) = server.renew(&ALICE, "a").await;
        renewal["status"].get("drainDeadline")?;
        Some(renewal)
    };
    let renewal = server.until("the drain", shows_drain).await;
    assert_eq!(renewal["status"]["outageSeconds"], 15 * 60 - TTL_SECONDS);
}

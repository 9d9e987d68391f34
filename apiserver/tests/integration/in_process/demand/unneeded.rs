//! Tests that leases which nobody needs make no pool grow.
//!
//! A *crawl* is a group of leases that one crawler uses for one site. Its active leases beyond
//! `neededLeases` are *extra*. Its waiting leases are *spare* if it has other exits, so that they
//! would only make it faster. `forScaling` is the part of a pool's demand that an autoscaler uses.

use serde_json::{Value, json};

use super::{CRAWLER, Server, generated};

const SITE: &str = "shop.example";

/// Starts a server with a pool of three proxies, each with `slots` slots. A crawl has all three and
/// waits for a fourth, and says that it needs `needed` leases.
async fn crawled_pool(slots: usize, needed: usize) -> Server {
    let server = Server::start().await;
    server.pool("eu");
    for name in ["a", "b", "c"] {
        server.pool_member(name, slots);
    }
    let crawl = json!({"id": "first", "neededLeases": needed});
    let lease = generated(&json!({"target": SITE, "waitSeconds": 600, "crawl": crawl}));
    for _ in 0..4 {
        assert_eq!(server.create(&CRAWLER, &lease).await.0, 201);
    }
    server
}

fn gauge(server: &Server, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    Some(server.metric(name, labels)?.get_gauge().get_value())
}

/// Creates a lease that may wait, and returns the demand.
async fn add_lease(server: &Server, site: &str) -> Value {
    let lease = generated(&json!({"target": site, "waitSeconds": 600}));
    assert_eq!(server.create(&CRAWLER, &lease).await.0, 201);
    server.demand().await
}

#[tokio::test]
async fn leases_beyond_the_need_of_a_crawl_do_not_count_for_scaling() {
    let server = crawled_pool(5, 1).await;
    let demand = server.demand().await;
    for (field, leases) in [
        ("active", 3),
        ("extra", 2),
        ("waiting", 1),
        ("largestTargetWanted", 4),
    ] {
        assert_eq!(demand[field], leases, "{field}");
    }
    assert_eq!(demand["spare"], Value::Null);
    assert_eq!(demand["forScaling"]["waiting"], 0);
    assert_eq!(demand["forScaling"]["largestTargetWanted"], 1);
    let active = |name| gauge(&server, name, &[("state", "active")]);
    assert_eq!(active("lease_apiserver_pool_leases"), Some(3.0));
    assert_eq!(active("lease_apiserver_pool_scaling_leases"), Some(1.0));
}

#[tokio::test]
async fn waiting_leases_count_for_scaling_only_if_no_extra_lease_makes_room_for_them() {
    // Each row has the slots of a proxy, and the site for which four more leases are created.
    // `counted` has the number of waiting leases that count for scaling after each create. The
    // crawl has two extra leases, which make room for two of them.
    for (slots, site, counted) in [
        (5, SITE, [0, 0, 1, 2]),
        (1, "other.example", [0, 0, 1, 2]),
        // The fourth lease lacks an exit for its own site, and not a slot.
        (5, "other.example", [0, 0, 0, 1]),
    ] {
        let server = crawled_pool(slots, 1).await;
        for waiting in counted {
            let demand = add_lease(&server, site).await;
            assert_eq!(demand["forScaling"]["waiting"], waiting, "{site}: {demand}");
        }
    }
}

#[tokio::test]
async fn a_waiting_lease_of_a_crawl_with_exits_is_spare_and_counts_for_scaling() {
    let server = crawled_pool(5, 16).await;
    let newcomer = json!({"target": SITE, "waitSeconds": 600, "crawl": {"id": "second"}});
    assert_eq!(server.create(&CRAWLER, &generated(&newcomer)).await.0, 201);
    let demand = server.demand().await;
    // Both crawls have a waiting lease, but only the first crawl has exits already.
    assert_eq!(demand["spare"], 1);
    assert_eq!(demand["forScaling"]["waiting"], 2);
    assert_eq!(
        gauge(&server, "lease_apiserver_pool_spare_leases", &[]),
        Some(1.0)
    );
}

#[tokio::test]
async fn an_empty_pool_names_a_block_and_does_not_grow_for_it() {
    let server = Server::start().await;
    server.pool("eu");
    assert_eq!(add_lease(&server, SITE).await["forScaling"]["waiting"], 1);
    let block = json!({"blocked": true});
    assert_eq!(server.create_site("crawlers", SITE, &block).await.0, 201);
    // Once the site is blocked by its `ProxySite`, no proxy could serve the waiting lease.
    let is_blocked = async || (server.demand().await["fitNoProxy"] == 1).then_some(());
    server.until("the block", is_blocked).await;

    let (_, error) = server
        .create(&CRAWLER, &generated(&json!({"target": SITE})))
        .await;
    assert_eq!(error["details"]["causes"][0]["reason"], "SiteBlocked");
    assert!(error["message"].as_str().unwrap().contains("SiteBlocked"));
    let demand = server.demand().await;
    assert_eq!(demand["fitNoProxy"], 2);
    for field in ["waiting", "denied", "largestTargetWanted"] {
        assert_eq!(demand["forScaling"][field], 0, "{field}");
    }
}

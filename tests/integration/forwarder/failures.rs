//! Tests that the forwarder keeps serving through drains, dead proxies, outages of the lease API, and the replacement of a whole
//! pool. User names such as `account-7` are sticky sessions.
//!
//! Unless a test changes it, the pool has three proxies with five slots each, and an exit takes only one lease for the same
//! site. The operator needs 100 failed probes to find a proxy unhealthy.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crawl_api::lease::ProxyLease;
use futures::future::join_all;
use http::HeaderValue;
use kube::ResourceExt;
use mock_cloud::faults::Behaviour;
use serde_json::json;

use super::setup::{ANONYMOUS, Fleet, Forwarder, site, web_site};
use crate::support::{
    TIMEOUT, patch, start_cluster, start_lease_apiserver_with, wait_for, zone_and_id,
};

impl Fleet {
    /// Tells the mock cloud how the proxy with this exit behaves from now on.
    async fn set_behaviour(&self, exit: &str, behaviour: Behaviour) {
        let (zone, id) = zone_and_id(&self.proxy_with(exit).await);
        self.env
            .cloud
            .client
            .set_behaviour(&zone, &id, &behaviour)
            .await
            .unwrap();
    }

    async fn proxy_names(&self) -> BTreeSet<String> {
        self.proxies()
            .await
            .iter()
            .map(ResourceExt::name_any)
            .collect()
    }
}

/// When a session's proxy is drained, the forwarder takes a second lease for new tunnels. It keeps the first lease until
/// its last tunnel has closed, and only then can the drain end.
#[tokio::test(flavor = "multi_thread")]
async fn in_a_drain_new_connections_move_and_open_ones_finish() {
    let fleet = Fleet::start("forwarder-drain", |pool| pool.replicas = Some(2)).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let mut open = forwarder.open("account-7", shop).await;
    let first = fleet.proxy_with(&open.exit).await.name_any();
    fleet.px(&["drain", &first]).await;
    let mut moved = forwarder
        .wait_for_other_exit("account-7", shop, &open.exit)
        .await;
    assert!(open.works().await);
    assert_eq!(fleet.leases().await.len(), 2);
    drop(open);
    fleet.px(&["drain", &first, "--wait", "--timeout=1m"]).await;

    // Without another proxy, the draining one serves, while a lease waits.
    fleet
        .px(&["drain", &fleet.proxy_with(&moved.exit).await.name_any()])
        .await;
    wait_for("a lease that waits", async || {
        assert_eq!(forwarder.open("account-7", shop).await.exit, moved.exit);
        (fleet.leases().await.len() == 2).then_some(())
    })
    .await;

    // A lease that is taken away closes its tunnels.
    fleet.kubectl(&["delete", "proxyleases", "--all", "--wait=false"]);
    moved.wait_until_closed().await;
}

/// The proxy of a lease breaks in one of three ways, and still counts as healthy. The forwarder has to notice that by
/// itself, and move ten parallel connections to one other exit without failing any.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_proxy_fails_no_connection_although_the_fleet_does_not_know_of_it() {
    let fleet = Fleet::start("forwarder-dead", |_| {}).await;
    let shop = site(1).await;
    for (user, behaviour) in [
        ("account-7", Behaviour::Dead),
        ("site=shop.example.com", Behaviour::RejectAuth),
        (ANONYMOUS, Behaviour::BlackHole),
    ] {
        let forwarder = fleet.forwarder(&["--leases-per-site=1"]).await;
        let dead = forwarder.open(user, shop).await.exit;
        fleet.set_behaviour(&dead, behaviour).await;
        let tunnels = join_all((0..10).map(|_| forwarder.open(user, shop))).await;
        let exits: BTreeSet<_> = tunnels.iter().map(|tunnel| &tunnel.exit).collect();
        assert_eq!(exits.len(), 1, "{exits:?}");
        assert!(!exits.contains(&dead), "{exits:?}");
        fleet.set_behaviour(&dead, Behaviour::Normal).await;
        forwarder.process.terminate().await.unwrap();
        if user == "account-7" {
            // The detour has not moved the sticky session for good, so a new forwarder gets its repaired exit again.
            let later = fleet.forwarder(&[]).await;
            assert_eq!(
                later.open(user, shop).await.exit,
                dead,
                "the session returns"
            );
            later.process.terminate().await.unwrap();
        }
    }

    // With all proxies dead, the forwarder refuses. It could reach the site directly on loopback, but must never do so.
    for proxy in fleet.proxies().await {
        fleet
            .set_behaviour(proxy.exit_ip().unwrap(), Behaviour::Dead)
            .await;
    }
    fleet
        .forwarder(&[])
        .await
        .assert_refuses(ANONYMOUS, shop, "ProxyUnreachable")
        .await;
}

/// The proxy hangs, and the forwarder would wait an hour for it. So the second tunnel can only succeed because the
/// operator's probes fail, which makes the session move.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_session_leaves_a_proxy_that_its_probes_find_unhealthy() {
    let fleet = Fleet::start("forwarder-unhealthy", |pool| {
        pool.replicas = Some(2);
        pool.template.spec.health_check.failure_threshold = 3;
    })
    .await;
    let forwarder = fleet.forwarder(&["--connect-timeout=1h"]).await;
    let shop = site(1).await;
    let hanging = forwarder.open("account-7", shop).await.exit;
    fleet.set_behaviour(&hanging, Behaviour::Hang).await;
    assert_ne!(forwarder.open("account-7", shop).await.exit, hanging);
}

/// While lease-apiserver is down, no lease can be renewed or created. A forwarder serves through the leases that it has, and
/// gives them up when the server is back without them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn without_the_api_it_serves_through_its_leases_and_then_recovers() {
    let cluster = Box::leak(Box::new(start_cluster().await));
    let server = start_lease_apiserver_with(cluster, "first", "memory").await;
    let fleet = Fleet::on(cluster, "forwarder-outage", |pool| pool.replicas = Some(1)).await;
    // The ttl of `short` passes during the outage, and that of `long` does not.
    let short = fleet.forwarder(&["--ttl=10s", "--wait=0"]).await;
    let long = fleet.forwarder(&["--release-after=3s"]).await;
    let shop = site(1).await;
    let mut open = short.open("account-1", shop).await;
    let kept = long.open("account-2", shop).await;

    server.kill9().unwrap();
    short
        .process
        .wait_for_log("requests go on with the leases", TIMEOUT)
        .await
        .unwrap();
    drop(kept);
    tokio::time::sleep(Duration::from_secs(10)).await; // The ttl of `short`.
    assert!(open.works().await);
    short
        .assert_refuses("account-3", shop, "LeaseAPIUnavailable")
        .await;
    // The lease of `long` has been idle for longer than --release-after, but still serves while the
    // API is down.
    let mut later = long.open("account-2", shop).await;
    assert!(later.works().await);

    let _server = start_lease_apiserver_with(cluster, "second", "memory").await;
    wait_for("a new lease", async || {
        short.try_open("account-1", shop).await.ok()?;
        let leases = fleet.leases().await;
        let is_new = |lease: &ProxyLease| lease.spec.session.as_deref() == Some("account-1");
        leases.iter().any(is_new).then_some(())
    })
    .await;
}

/// Opens one tunnel after the other until `is_done`, and returns their exits. Each must work.
async fn crawl_through_tunnels(
    forwarder: &Forwarder,
    user: &str,
    shop: SocketAddr,
    is_done: &AtomicBool,
) -> BTreeSet<String> {
    let mut exits = BTreeSet::new();
    while !is_done.load(Ordering::Relaxed) {
        let mut tunnel = forwarder.open(user, shop).await;
        // The request takes some time, so that drains meet open tunnels.
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(tunnel.works().await, "{user} through {}", tunnel.exit);
        exits.insert(tunnel.exit);
    }
    exits
}

/// Sends requests of plain HTTP on one connection until `is_done`, and returns their exits. Each must get the whole page.
async fn crawl_with_keep_alive(
    forwarder: &Forwarder,
    is_done: &AtomicBool,
) -> BTreeSet<HeaderValue> {
    let page = "page ".repeat(20_000);
    let url = web_site(page.clone()).await;
    let proxy = reqwest::Proxy::all(format!("http://account-3:x@{}", forwarder.address));
    let client = reqwest::Client::builder()
        .proxy(proxy.unwrap())
        .build()
        .unwrap();
    let mut exits = BTreeSet::new();
    while !is_done.load(Ordering::Relaxed) {
        let response = client
            .get(&url)
            .send()
            .await
            .unwrap()
            .error_for_status()
            .unwrap();
        exits.insert(response.headers()["px-exit-ip"].clone());
        assert!(response.text().await.unwrap() == page);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    exits
}

/// Changes the port in the pool's template, which needs new instances, and waits until none of the `old` proxies is left.
async fn replace_all_proxies(fleet: &Fleet, old: &BTreeSet<String>) {
    let other_port = json!({"spec": {"template": {"spec": {"port": 3131}}}});
    patch(&fleet.env.pools(), "eu", other_port).await;
    // Each replacement has its own time limit.
    for remaining in (0..old.len()).rev() {
        wait_for("the replacement of a proxy", async || {
            let names = fleet.proxy_names().await;
            (names.intersection(old).count() <= remaining).then_some(())
        })
        .await;
    }
}

/// Clients of every kind send requests while the operator replaces all three proxies. Each old proxy is drained before it
/// is deleted, so every request succeeds, and every client ends up on a new exit.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_rolling_replacement_of_the_whole_pool_under_load_fails_no_request() {
    let fleet = Fleet::start("forwarder-rolling", |pool| {
        pool.strategy.min_ready_seconds = 0;
    })
    .await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let old_proxies = fleet.proxy_names().await;
    let is_done = AtomicBool::new(false);
    let users = [
        ANONYMOUS,
        ANONYMOUS,
        ANONYMOUS,
        "account-1",
        "account-1",
        "account-2",
        "site=a.example",
        "session=b,site=a.example",
    ];
    let tunnel_crawls = users.map(|user| crawl_through_tunnels(&forwarder, user, shop, &is_done));
    let plain_crawl = crawl_with_keep_alive(&forwarder, &is_done);
    let replace = async {
        // The clients have six different user names, and each needs a lease.
        wait_for("the load", async || {
            (fleet.leases().await.len() >= 6).then_some(())
        })
        .await;
        replace_all_proxies(&fleet, &old_proxies).await;
        is_done.store(true, Ordering::Relaxed);
    };
    let (exits_by_user, plain_exits, ()) =
        tokio::join!(join_all(tunnel_crawls), plain_crawl, replace);
    // Each client has moved to another exit.
    assert!(plain_exits.len() > 1);
    assert!(
        exits_by_user.iter().all(|exits| exits.len() > 1),
        "{exits_by_user:?}"
    );
}

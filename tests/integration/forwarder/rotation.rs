//! Tests how the forwarder moves a *crawl*, which is the traffic to one site without a sticky session. Its leases change their
//! exits over time, let a waiting crawler have a turn, and leave a *surplus* proxy, which a shrinking pool wants to delete.
//!
//! In a test's pool, an exit takes only one lease for the same site.

use std::collections::BTreeSet;

use futures::future::join_all;
use lease_client::{LeaseClient, ProxyLeaseSpec};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::timeout;

use super::setup::{ANONYMOUS, Fleet, site};
use crate::support::{TIMEOUT, wait_for};

/// A crawl has two leases. An open tunnel holds one of them on its exit, so the other has to keep exchanging its exit for
/// the crawl to reach four. Meanwhile a session, and a forwarder with `--keep-exits`, stay where they are.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: more-crawls"]
async fn a_crawl_visits_the_pool_while_a_tunnel_and_a_session_stay_and_a_late_report_finds_its_exit()
 {
    let fleet = Fleet::start("forwarder-exchange", |pool| pool.replicas = Some(5)).await;
    let shop = site(1).await;
    let other = site(2).await;
    let forwarder = fleet.forwarder(&["--leases-per-site=2"]).await;
    let keeping = fleet
        .forwarder(&["--leases-per-site=2", "--keep-exits"])
        .await;
    let session_exit = forwarder.open("account-7", other).await.exit;
    let mut open = forwarder.open(ANONYMOUS, shop).await;
    let second_exit = forwarder
        .wait_for_other_exit(ANONYMOUS, shop, &open.exit)
        .await
        .exit;
    let mut visited_exits = BTreeSet::from([open.exit.clone(), second_exit.clone()]);
    let mut exits_of_keeping = BTreeSet::new();
    let crawl = async {
        while visited_exits.len() < 4 {
            visited_exits.insert(forwarder.open(ANONYMOUS, shop).await.exit);
            exits_of_keeping.insert(keeping.open(ANONYMOUS, other).await.exit);
            assert_eq!(forwarder.open("account-7", other).await.exit, session_exit);
            // Only the leases that rotate have `spec.crawl`.
            let leases = fleet.leases().await;
            let held_exits: Vec<_> = leases
                .iter()
                .filter(|lease| lease.spec.crawl.is_some())
                .map(|lease| lease.status.as_ref().unwrap().exit_ip.as_ref())
                .collect();
            assert_eq!(held_exits.len(), 2);
            // The open tunnel keeps its exit.
            assert!(held_exits.contains(&Some(&open.exit)));
        }
    };
    timeout(2 * TIMEOUT, crawl).await.unwrap();
    assert_eq!(exits_of_keeping.len(), 2);

    // Report the exit that the crawl has left in the meantime: first a rate limit, and then a ban.
    let report = format!("/report?target={}&exit={second_exit}", shop.ip());
    let rate_limit = format!("{report}&result=RateLimited");
    forwarder.post(ANONYMOUS, &rate_limit).await.unwrap();
    assert_eq!(fleet.cooldowns(), "", "an exit that was left only pauses");
    forwarder.post(ANONYMOUS, &report).await.unwrap();
    assert_eq!(fleet.cooldowns(), format!("{second_exit};"));
    assert!(open.works().await);
}

/// The only exit takes one lease for the shop, and the first forwarder never stops using it. The others still get it within
/// their wait, because a crawl offers its exit to a lease that waits.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: more-crawls"]
async fn two_busy_forwarders_and_another_crawler_share_one_exit() {
    let fleet = Fleet::start("forwarder-gives-way", |pool| pool.replicas = Some(1)).await;
    let shop = site(1).await;
    let flags = ["--wait=55s"];
    let first = fleet.forwarder(&flags).await;
    let second = fleet.forwarder(&flags).await;
    let client = LeaseClient::new(fleet.env.client.clone(), fleet.env.namespace);
    let spec = json!({"target": shop.ip(), "waitSeconds": 55, "crawl": {"id": "other"}});
    let spec: ProxyLeaseSpec = serde_json::from_value(spec).unwrap();
    first.open(ANONYMOUS, shop).await;
    // This keeps the first forwarder busy. It never returns, and fails the test if `others` has not finished in time.
    let crawl = wait_for("the others", async || {
        assert!(first.open(ANONYMOUS, shop).await.works().await);
        None::<()>
    });
    let others = async {
        client.hold(spec).await.unwrap().release().await;
        for forwarder in [&first, &second, &first] {
            assert!(forwarder.open(ANONYMOUS, shop).await.works().await);
        }
    };
    tokio::select! {
        () = crawl => {},
        () = others => {},
    }
}

/// Two crawls are on different proxies when the pool shrinks to one. Neither lease is ever idle for long enough to be
/// released, so the surplus proxy can only be deleted if its crawl moves to the other.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: more-crawls"]
async fn busy_crawls_leave_a_surplus_proxy() {
    let fleet = Fleet::start("forwarder-leaves-surplus", |pool| pool.replicas = Some(2)).await;
    let forwarder = fleet
        .forwarder(&["--leases-per-site=1", "--release-after=1h"])
        .await;
    let shop = site(1).await;
    let other = site(2).await;
    // Opens a tunnel to each site, which keeps both crawls busy, and returns whether they have the same exit.
    let open_both_and_compare = async || {
        forwarder.open(ANONYMOUS, shop).await.exit == forwarder.open(ANONYMOUS, other).await.exit
    };
    // Put the crawls on different proxies, so that one of them is on the surplus proxy, whichever the pool chooses.
    let have_same_exit = open_both_and_compare().await;
    if have_same_exit {
        let rotate = format!("/rotate?target={}", shop.ip());
        forwarder.post(ANONYMOUS, &rotate).await.unwrap();
    }
    let have_same_exit = open_both_and_compare().await;
    assert!(!have_same_exit);
    fleet.kubectl(&["scale", "proxypool", "eu", "--replicas=1"]);
    wait_for("one proxy", async || {
        let have_same_exit = open_both_and_compare().await;
        (have_same_exit && fleet.proxies().await.len() == 1).then_some(())
    })
    .await;
}

/// Each exit may send one request in five seconds, so eight workers always wait for a turn. The forwarder then takes more
/// leases than usual, as long as exits are free.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: more-crawls"]
async fn a_crawl_that_waits_for_a_rate_takes_extra_leases() {
    let fleet = Fleet::start("forwarder-extras", |pool| pool.replicas = Some(20)).await;
    let forwarder = fleet.forwarder(&["--wait=55s"]).await;
    let shop = site(1).await;
    let ceiling = json!({"maxRequestsPerSecondPerExit": 0.2});
    fleet.limit_site(&shop.ip().to_string(), ceiling).await;
    let exits = Mutex::new(BTreeSet::new());
    let work = async || {
        // The crawl must exceed the usual limit of 16 leases for a throttled site, and use all 20 exits.
        while fleet.leases().await.len() <= 16 || exits.lock().len() < 20 {
            let exit = forwarder.open(ANONYMOUS, shop).await.exit;
            exits.lock().insert(exit);
        }
    };
    timeout(2 * TIMEOUT, join_all((0..8).map(|_| work())))
        .await
        .unwrap();
}

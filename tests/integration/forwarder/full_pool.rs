//! Tests two forwarders with more clients than the sample pool has slots, while a proxy is drained and a site bans an exit.
//!
//! An *account* is a client with a sticky session, which may change its exit only if that is lost. A *crawl* has no session.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use futures::future::join_all;
use kube::ResourceExt;
use parking_lot::Mutex;

use super::setup::{ANONYMOUS, Fleet, Forwarder, site};

/// The time limit of a wait. Eleven clients take turns on one exit in the end, and on busy cores each turn takes seconds.
const PATIENCE: Duration = Duration::from_mins(5);
const ACCOUNTS: usize = 8;

/// A request that a client has completed.
struct Visit {
    site: SocketAddr,
    exit: String,
    /// The session's earlier exit, if the forwarder has announced a move.
    moved_from: Option<String>,
}

/// A program that sends one request after the other.
struct Client<'a> {
    forwarder: &'a Forwarder,
    user: String,
    /// The first one is the shop, which all clients visit.
    sites: Vec<SocketAddr>,
    visits: Mutex<Vec<Visit>>,
}

impl<'a> Client<'a> {
    fn new(forwarder: &'a Forwarder, user: &str, sites: &[SocketAddr]) -> Self {
        Self {
            forwarder,
            user: user.to_owned(),
            sites: sites.to_vec(),
            visits: Mutex::default(),
        }
    }

    /// Requests its sites in turn until `is_done`. If the forwarder refuses a connection, the test fails.
    async fn crawl(&self, is_done: &AtomicBool) {
        for site in self.sites.iter().cycle() {
            if is_done.load(Ordering::Relaxed) {
                return;
            }
            let tunnel = match self.forwarder.try_open(&self.user, *site).await {
                Ok(tunnel) => tunnel,
                Err(refusal) if refusal.starts_with("HTTP/") => panic!("{}: {refusal}", self.user),
                // The report of a ban closes the tunnels on that exit, also one that has only just been opened.
                Err(_) => continue,
            };
            // The request takes some time, so that leases are busy when others want them.
            tokio::time::sleep(Duration::from_millis(50)).await;
            self.visits.lock().push(Visit {
                site: *site,
                exit: tunnel.exit,
                moved_from: tunnel.moved_from,
            });
        }
    }

    fn count_shop_visits(&self) -> usize {
        let visits = self.visits.lock();
        visits
            .iter()
            .filter(|visit| visit.site == self.sites[0])
            .count()
    }

    fn last_shop_exit(&self) -> String {
        let visits = self.visits.lock();
        let last = visits.iter().rfind(|visit| visit.site == self.sites[0]);
        last.unwrap().exit.clone()
    }

    /// Whether the client has visited the shop twice more than `earlier_visits`, the last time on none of the `lost` exits.
    fn has_gone_on(&self, earlier_visits: usize, lost: &[&str]) -> bool {
        if self.count_shop_visits() < earlier_visits + 2 {
            return false;
        }
        !lost.contains(&self.last_shop_exit().as_str())
    }

    /// Checks that an account has left only `lost` exits, was told of each move, and has never returned to an exit.
    fn assert_moved_only_from(&self, lost: &[String]) {
        let user = &self.user;
        let visits = self.visits.lock();
        let mut former_exits = Vec::new();
        for (previous, visit) in visits.iter().zip(&visits[1..]) {
            let earlier = &previous.exit;
            let exit = &visit.exit;
            if earlier != exit {
                assert!(lost.contains(earlier), "{user} has left {earlier}");
                assert_eq!(visit.moved_from.as_ref(), Some(earlier), "{user}");
                former_exits.push(earlier);
            }
            assert!(
                !former_exits.contains(&exit),
                "{user} has returned to {exit}"
            );
        }
    }
}

/// Waits until each client has completed two further requests to the shop, the last one on none of the `lost` exits.
async fn wait_for_all(clients: &[Client<'_>], lost: &[&str]) {
    let earlier_visits: Vec<usize> = clients.iter().map(Client::count_shop_visits).collect();
    let waited = devcluster::wait_for("further requests of each client", PATIENCE, async || {
        let all_have_gone_on = clients
            .iter()
            .zip(&earlier_visits)
            .all(|(client, earlier)| client.has_gone_on(*earlier, lost));
        Ok(all_have_gone_on.then_some(()))
    });
    waited.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn accounts_a_crawl_and_a_second_forwarder_share_the_sample_pool_through_a_drain_and_a_ban() {
    let sample = include_str!("../../../config/samples/proxypool.yaml");
    let sample = serde_saphyr::from_str::<ProxyPool>(sample).unwrap().spec;
    let fleet = Fleet::start("forwarder-full-pool", |pool| {
        pool.replicas = sample.replicas;
        pool.max_leases_per_target = sample.max_leases_per_target;
        pool.template.spec.max_leases = sample.template.spec.max_leases;
    })
    .await;
    // All other settings are the defaults. The default wait would make this a test of the machine's speed.
    let flags = ["--wait", "55s"];
    let first = fleet.forwarder(&flags).await;
    let second = fleet.forwarder(&flags).await;
    let sites = join_all((1..=6).map(site)).await;
    let only_shop = &sites[..1];
    let mut clients: Vec<Client<'_>> = Vec::new();
    for number in 0..ACCOUNTS {
        clients.push(Client::new(&first, &format!("account-{number}"), only_shop));
    }
    for forwarder in [&first, &first, &second] {
        clients.push(Client::new(forwarder, ANONYMOUS, &sites));
    }
    let accounts = &clients[..ACCOUNTS];

    let is_done = AtomicBool::new(false);
    let disturb = async {
        wait_for_all(&clients, &[]).await;
        let drained = accounts[0].last_shop_exit();
        let proxy = fleet.proxy_with(&drained).await.name_any();
        fleet.px(&["drain", &proxy]).await;
        wait_for_all(&clients, &[&drained]).await;

        let banned = accounts[0].last_shop_exit();
        first.post(&accounts[0].user, "/report").await.unwrap();
        wait_for_all(&clients, &[&drained, &banned]).await;
        is_done.store(true, Ordering::Relaxed);
        [drained, banned]
    };
    let crawling = join_all(clients.iter().map(|client| client.crawl(&is_done)));
    let (_, lost) = tokio::join!(crawling, disturb);

    for account in accounts {
        account.assert_moved_only_from(&lost);
    }
    for forwarder in [&first, &second] {
        assert!(forwarder.process.terminate().await.unwrap().success());
    }
    assert!(fleet.leases().await.is_empty());
}

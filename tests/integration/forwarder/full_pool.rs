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

/// A program that sends one request after the other.
struct Client<'a> {
    forwarder: &'a Forwarder,
    user: String,
    sites: Vec<SocketAddr>,
    /// The exit of each request, and the earlier exit if the forwarder has announced a move.
    exits: Mutex<Vec<(String, Option<String>)>>,
    /// The exit of each request to its first site.
    shop_exits: Mutex<Vec<String>>,
}

impl<'a> Client<'a> {
    fn new(forwarder: &'a Forwarder, user: &str, sites: &[SocketAddr]) -> Self {
        Self {
            forwarder,
            user: user.to_owned(),
            sites: sites.to_vec(),
            exits: Mutex::default(),
            shop_exits: Mutex::default(),
        }
    }

    /// Requests its sites in turn until `is_done`. If the forwarder refuses a connection, the test fails.
    async fn crawl(&self, is_done: &AtomicBool) {
        for site in self.sites.iter().cycle() {
            if is_done.load(Ordering::Relaxed) {
                return;
            }
            let opened = self.forwarder.try_open(&self.user, *site).await;
            // The report of a ban closes the tunnels on that exit, also one that has only just been opened.
            let was_closed = opened
                .as_ref()
                .is_err_and(|problem| !problem.starts_with("HTTP/"));
            if was_closed {
                continue;
            }
            let tunnel = opened.unwrap_or_else(|head| panic!("{}: {head}", self.user));
            // The request takes some time, so that leases are busy when others want them.
            tokio::time::sleep(Duration::from_millis(50)).await;
            if *site == self.sites[0] {
                self.shop_exits.lock().push(tunnel.exit.clone());
            }
            self.exits.lock().push((tunnel.exit, tunnel.moved_from));
        }
    }

    fn last_exit(&self) -> String {
        self.shop_exits.lock().last().unwrap().clone()
    }
}

/// Waits until each client has completed two further requests to the shop, the last one on none of the `lost` exits.
async fn wait_for_all(clients: &[Client<'_>], lost: &[&str]) {
    let before: Vec<_> = clients
        .iter()
        .map(|client| client.shop_exits.lock().len())
        .collect();
    let waited = devcluster::wait_for("further requests of each client", PATIENCE, async || {
        let has_gone_on = |(client, before): (&Client<'_>, &usize)| {
            let requests = client.shop_exits.lock().len();
            requests >= before + 2 && !lost.contains(&client.last_exit().as_str())
        };
        Ok(clients.iter().zip(&before).all(has_gone_on).then_some(()))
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
    let shop = &sites[..1];
    let accounts = (0..8).map(|number| Client::new(&first, &format!("account-{number}"), shop));
    let crawls =
        [&first, &first, &second].map(|forwarder| Client::new(forwarder, ANONYMOUS, &sites));
    let clients: Vec<_> = accounts.chain(crawls).collect();
    let accounts = &clients[..8];

    let is_done = AtomicBool::new(false);
    let disturb = async {
        wait_for_all(&clients, &[]).await;
        let drained = accounts[0].last_exit();
        let proxy = fleet.proxy_with(&drained).await.name_any();
        fleet.px(&["drain", &proxy]).await;
        wait_for_all(&clients, &[&drained]).await;

        let banned = accounts[0].last_exit();
        first.post(&accounts[0].user, "/report").await.unwrap();
        wait_for_all(&clients, &[&drained, &banned]).await;
        is_done.store(true, Ordering::Relaxed);
        [drained, banned]
    };
    let crawling = join_all(clients.iter().map(|client| client.crawl(&is_done)));
    let (_, lost) = tokio::join!(crawling, disturb);

    // An account may leave only a lost exit, must be told of each move, and must never return to an
    // exit.
    for account in accounts {
        let exits = account.exits.lock();
        let mut former_exits = Vec::new();
        for ((earlier, _), (exit, announced)) in exits.iter().zip(&exits[1..]) {
            if earlier != exit {
                assert!(
                    lost.contains(earlier),
                    "{} has left {earlier}",
                    account.user
                );
                assert_eq!(announced.as_ref(), Some(earlier), "{}", account.user);
                former_exits.push(earlier);
            }
            assert!(
                !former_exits.contains(&exit),
                "{} has returned to {exit}",
                account.user
            );
        }
    }
    for forwarder in [&first, &second] {
        assert!(forwarder.process.terminate().await.unwrap().success());
    }
    assert!(fleet.leases().await.is_empty());
}

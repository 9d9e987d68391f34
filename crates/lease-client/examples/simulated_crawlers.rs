//! The crawlers of `make bench BENCH=control-plane`: `simulated_crawlers POOL_NAMESPACE POOL KUBECONFIG=SITE ...`
//!
//! Each crawler has a client of its own, keeps the pace of its site and rotates, but only pretends to fetch pages. The program
//! prints a line when all have their leases, and a JSON object with their requests after its input has ended.

#![allow(clippy::print_stdout, reason = "the benchmark reads the output")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::rotation::{Crawl, RotationOutcome, RotationRequest};
use futures::future::{join_all, try_join_all};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use lease_client::{Error, HeldLease, LeaseClient, PoolRef, ProxyLeaseSpec, RequestCounts};
use parking_lot::Mutex;
use runtime_kit::{Clock as _, SystemClock, chain};
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tokio_util::sync::CancellationToken;

/// The number of leases that each crawler holds.
const LEASES: u32 = 16;
/// The time that a page pretends to take.
const PAGE_TIME: Duration = Duration::from_millis(500);
/// The size that each page counts with.
const PAGE_BYTES: i64 = 50_000;
/// The interval at which all leases of a crawler offer their exits to the server for an exchange. After an exchange, a lease
/// skips one offer. It then keeps the exit for ten pages, as real crawlers do, because the benchmark allows one page a second.
const OFFER_INTERVAL: Duration = Duration::from_secs(5);

type Failure = Box<dyn std::error::Error>;

struct Crawler {
    client: LeaseClient,
    site: String,
    leases: Vec<Result<HeldLease, Error>>,
    /// When each request began, in milliseconds since 1970.
    starts: Mutex<Vec<i64>>,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    runtime_kit::tls::install_default_provider();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [namespace, name, crawlers @ ..] = arguments.as_slice() else {
        return Err("usage: simulated_crawlers POOL_NAMESPACE POOL KUBECONFIG=SITE ...".into());
    };
    let pool = PoolRef {
        name: name.clone(),
        namespace: Some(namespace.clone()),
    };
    let started = try_join_all(crawlers.iter().map(|it| Crawler::new(it, &pool))).await?;
    let crawlers: Vec<_> = started.into_iter().map(Arc::new).collect();
    println!("ready");

    let stop = CancellationToken::new();
    // The crawlers' offers are spread over the interval, because crawlers in separate processes would not be in step.
    let gap = OFFER_INTERVAL / u32::try_from(crawlers.len())?.max(1);
    let start = |(crawler, number): (Arc<Crawler>, u32)| {
        let first_offer = Instant::now() + OFFER_INTERVAL + gap * number;
        tokio::spawn(crawler.crawl(first_offer, stop.clone()))
    };
    let tasks: Vec<_> = crawlers.iter().cloned().zip(0..).map(start).collect();
    // The crawlers run until the benchmark closes the input.
    tokio::io::copy(&mut tokio::io::stdin(), &mut tokio::io::sink()).await?;
    stop.cancel();
    let lost = try_join_all(tasks).await?.concat();

    let mut starts = BTreeMap::<&str, Vec<i64>>::new();
    for crawler in &crawlers {
        let of_site = starts.entry(&crawler.site).or_default();
        of_site.append(&mut crawler.starts.lock());
    }
    println!("{}", json!({"starts": starts, "lost": lost}));
    Ok(())
}

impl Crawler {
    async fn new(argument: &str, pool: &PoolRef) -> Result<Self, Failure> {
        let (file, site) = argument
            .rsplit_once('=')
            .ok_or("write each crawler as KUBECONFIG=SITE")?;
        let kubeconfig = Kubeconfig::read_from(file)?;
        let options = KubeConfigOptions::default();
        let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await?;
        config.default_retry = false;
        let namespace = config.default_namespace.clone();
        let client = LeaseClient::new(Client::try_from(config)?, &namespace);

        let crawl = Crawl {
            id: LeaseClient::new_name(),
            ..Crawl::default()
        };
        let spec = ProxyLeaseSpec {
            pool_ref: Some(pool.clone()),
            target: Some(site.to_owned()),
            wait_seconds: 60,
            crawl: Some(crawl),
            ..ProxyLeaseSpec::default()
        };
        let mut leases = Vec::new();
        for _ in 0..LEASES {
            leases.push(Box::pin(client.hold(spec.clone())).await);
        }
        Ok(Self {
            client,
            site: site.to_owned(),
            leases,
            starts: Mutex::default(),
        })
    }

    /// Uses all leases until `stop`, and returns the error of each lease that was not granted or was lost.
    async fn crawl(self: Arc<Self>, first_offer: Instant, stop: CancellationToken) -> Vec<String> {
        let leases = self.leases.iter().map(Result::as_ref);
        let uses = leases.map(|lease| self.use_lease(lease, first_offer, &stop));
        let errors = join_all(uses).await;
        self.client.close().await;
        errors.into_iter().flatten().collect()
    }

    /// Fetches pages through one lease while it rotates, and returns its error if it has one.
    async fn use_lease(
        &self,
        lease: Result<&HeldLease, &Error>,
        first_offer: Instant,
        stop: &CancellationToken,
    ) -> Option<String> {
        let lease = match lease {
            Ok(lease) => lease,
            Err(error) => return Some(chain(error).to_string()),
        };
        // No request may run during an exchange.
        let in_use = tokio::sync::Mutex::new(());
        let rotation = rotate(lease, &in_use, first_offer, stop);
        let (fetched, ()) = tokio::join!(self.fetch(lease, &in_use, stop), Box::pin(rotation));
        fetched.err().map(|error| chain(&error).to_string())
    }

    async fn fetch(
        &self,
        lease: &HeldLease,
        in_use: &tokio::sync::Mutex<()>,
        stop: &CancellationToken,
    ) -> Result<(), Error> {
        let clock = SystemClock::new();
        while !stop.is_cancelled() {
            let _request = in_use.lock().await;
            if let Some(turn) = stop.run_until_cancelled(lease.proxy()).await {
                turn?;
                self.starts.lock().push(clock.now().as_millisecond());
                sleep(PAGE_TIME).await;
                lease.count(RequestCounts {
                    ok: 1,
                    bytes: PAGE_BYTES,
                    ..RequestCounts::default()
                });
            }
        }
        Ok(())
    }
}

/// Regularly offers the exit to the server, which may exchange it for another one, as docs/reference/protocol.md describes.
/// After an error, the lease keeps its exit.
async fn rotate(
    lease: &HeldLease,
    in_use: &tokio::sync::Mutex<()>,
    first_offer: Instant,
    stop: &CancellationToken,
) {
    let mut offers = interval_at(first_offer, OFFER_INTERVAL);
    offers.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut has_new_exit = false;
    while stop.run_until_cancelled(offers.tick()).await.is_some() {
        if has_new_exit {
            has_new_exit = false;
            continue;
        }
        let Some(grant) = lease.watch().borrow().grant().cloned() else {
            continue;
        };
        // With `only_if_needed` off, the server may exchange the exit even if no other lease waits.
        let request = RotationRequest::default();
        let preview = lease.preview_offer(&grant, request).await;
        if preview.is_ok_and(|it| it.outcome != RotationOutcome::Kept) {
            let _exchange = in_use.lock().await;
            let answer = lease.offer_exit(&grant, request).await;
            has_new_exit = answer.is_ok_and(|it| it.outcome == RotationOutcome::Exchanged);
        }
    }
}

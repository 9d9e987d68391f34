//! One pool of the benchmark `closed-loop`, with its simulated crawlers. In each round, the crawlers come, lease
//! proxies and go. Meanwhile the pool is observed twice a second, and the figures show how closely its size has
//! followed them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use crawl_api::lease::ProxyLease;
use crawl_api::lease_demand::LeaseDemand;
use crawl_api::lease_report::{AfterReport, LeaseReport, ReportResult};
use crawl_api::names;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::Api;
use kube::api::{DeleteParams, ListParams, PostParams};
use serde_json::json;

use crate::environment::Environment;
use crate::prepare::{NAMESPACE, create};

/// The size of a pool without crawlers.
pub(crate) const MIN_PROXIES: u16 = 2;
/// How many leases a proxy may have.
pub(crate) const MAX_LEASES: u16 = 10;
/// The leases that the autoscalers aim at for each proxy. The remaining slots are for crawlers whose exit was banned.
pub(crate) const TARGET_LEASES: u16 = 8;

/// The name of the only figure that has a goal.
pub(crate) const ALL_SERVED: &str = "all crawlers with a proxy after";

/// The name and the unit of each figure of a round.
pub(crate) const ROWS: [(&str, &str); 5] = [
    ("first crawler with a new proxy after", "s"),
    (ALL_SERVED, "s"),
    ("missing proxies × time", "min"),
    ("machines × time", "min"),
    ("crawlers gone: smallest size after", "s"),
];

/// The figures of one pool in one round, in the order of [`ROWS`].
pub(crate) type RoundFigures = [f64; ROWS.len()];

/// The number of sites over which the crawlers of a round are spread.
const SITES: u16 = 10;
const OBSERVE_INTERVAL: Duration = Duration::from_millis(500);
/// The average number of observations between two bans of one crawler, which makes five minutes. After each
/// observation, a number below this one is drawn, and the crawler with that number, if any, is banned.
const OBSERVATIONS_PER_BAN: usize = 600;
const TIMEOUT: Duration = Duration::from_mins(10);
/// Number of concurrent requests.
const CLIENTS: usize = 16;

/// The state of a pool at one time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub(crate) at: Duration,
    /// Crawlers that have a proxy.
    served: i32,
    /// Crawlers that wait for one.
    waiting: i32,
    /// Proxies that exist, also those that start or drain.
    pub(crate) proxies: u16,
}

impl Observation {
    pub(crate) fn is_served(&self, crawlers: u16) -> bool {
        self.waiting == 0 && self.served >= crawlers.into()
    }
}

pub(crate) struct Pool<'a> {
    env: &'a Environment,
    name: &'static str,
    leases: Api<ProxyLease>,
    demands: Api<LeaseDemand>,
    /// The names of the leases that the crawlers have or wait for.
    crawlers: Vec<String>,
    /// When the crawlers came.
    started: Duration,
    observations: Vec<Observation>,
}

impl<'a> Pool<'a> {
    pub(crate) fn new(env: &'a Environment, name: &'static str) -> Self {
        Self {
            env,
            name,
            leases: Api::namespaced(env.client.clone(), NAMESPACE),
            demands: Api::namespaced(env.client.clone(), NAMESPACE),
            crawlers: Vec::new(),
            started: Duration::ZERO,
            observations: Vec::new(),
        }
    }

    /// Creates a lease for each crawler. The sites of each round are new, so they have banned nobody.
    pub(crate) async fn start_crawlers(&mut self, round: u16, count: u16) -> Result<()> {
        self.started = self.env.clock.elapsed();
        self.observations.clear();
        let leases = &self.leases;
        let pool = self.name;
        let lease = |number: u16| {
            let name = format!("{pool}-{round}-{number}");
            let spec = json!({
                "poolRef": {"name": pool},
                "target": format!("shop-{round}-{}.example", number % SITES),
                "ttlSeconds": 3600,
                "waitSeconds": 3600,
            });
            async move {
                create(leases, json!({"metadata": {"name": name}, "spec": spec})).await?;
                anyhow::Ok(name)
            }
        };
        let created = stream::iter((0..count).map(lease)).buffered(CLIENTS);
        self.crawlers = created.try_collect().await?;
        Ok(())
    }

    pub(crate) async fn stop_crawlers(&mut self) -> Result<()> {
        let crawlers = std::mem::take(&mut self.crawlers);
        let leases = &self.leases;
        let params = &DeleteParams::default();
        let delete = |name: String| async move { leases.delete(&name, params).await.map(drop) };
        stream::iter(crawlers.into_iter().map(delete))
            .buffer_unordered(CLIENTS)
            .try_collect::<()>()
            .await
            .context("cannot delete the leases")
    }

    async fn observe(&mut self) -> Result<Observation> {
        let demand = self
            .demands
            .get(self.name)
            .await?
            .status
            .unwrap_or_default();
        let of_pool = ListParams::default().labels(&format!("{}={}", names::LABEL_POOL, self.name));
        let members = self.env.proxies().list_metadata(&of_pool).await?;
        let seen = Observation {
            at: self.env.clock.elapsed(),
            served: demand.active,
            waiting: demand.waiting + demand.denied,
            proxies: u16::try_from(members.items.len())?,
        };
        self.observations.push(seen);
        Ok(seen)
    }

    /// Reports that a site has banned this crawler's exit, and asks for another exit. It does nothing if
    /// no crawler has this number.
    async fn ban(&self, crawler: usize) -> Result<()> {
        let Some(name) = self.crawlers.get(crawler) else {
            return Ok(());
        };
        let mut report = LeaseReport::new(ReportResult::Banned, Some(403));
        report.spec.then = Some(AfterReport::Replace);
        let params = PostParams::default();
        let sent: Result<LeaseReport, kube::Error> = self
            .leases
            .create_subresource("report", name, &params, &report)
            .await;
        match sent {
            // A lease that waits has no exit to report on.
            Ok(_) | Err(kube::Error::Api(_)) => Ok(()),
            Err(error) => Err(error).context("cannot report a ban"),
        }
    }

    /// Computes the figures of [`ROWS`] for the last round, whose crawlers went at the time `left`. Returns `None` if
    /// the pool did not follow them.
    pub(crate) fn compute_figures(&self, crawlers: u16, left: Duration) -> Option<RoundFigures> {
        let seconds_until = |from: Duration, condition: &dyn Fn(&Observation) -> bool| {
            let mut later = self.observations.iter().filter(|seen| seen.at >= from);
            let found = later.find(|seen| condition(seen))?;
            Some(found.at.saturating_sub(from).as_secs_f64())
        };
        // Adds up a value over the round, weighted with the minutes for which it held.
        let sum_over_minutes = |value: &dyn Fn(&Observation) -> f64| {
            let pairs = self
                .observations
                .iter()
                .zip(self.observations.iter().skip(1));
            let parts = pairs.map(|(seen, next)| {
                value(seen) * next.at.saturating_sub(seen.at).as_secs_f64() / 60.0
            });
            parts.sum::<f64>()
        };
        // The pool begins with this many slots, so a further crawler must have got a new proxy.
        let first_capacity = i32::from(MIN_PROXIES * MAX_LEASES);
        Some([
            seconds_until(self.started, &|seen| seen.served > first_capacity)?,
            seconds_until(self.started, &|seen| seen.is_served(crawlers))?,
            sum_over_minutes(&|seen| f64::from(seen.waiting) / f64::from(TARGET_LEASES)),
            sum_over_minutes(&|seen| f64::from(seen.proxies)),
            seconds_until(left, &|seen| seen.proxies == MIN_PROXIES)?,
        ])
    }
}

/// Observes the pools until `is_done` was true for each of them. Meanwhile, sites ban exits of crawlers.
pub(crate) async fn observe_until(
    env: &Environment,
    pools: &mut [Pool<'_>],
    what: &str,
    is_done: impl Fn(&Observation) -> bool,
) -> Result<()> {
    let end = env.clock.elapsed() + TIMEOUT;
    let mut done = vec![false; pools.len()];
    while done.contains(&false) {
        env.check_running()?;
        ensure!(
            env.clock.elapsed() < end,
            "timeout while waiting for {what}"
        );
        env.clock.sleep(OBSERVE_INTERVAL).await;
        for (pool, done) in pools.iter_mut().zip(&mut done) {
            *done |= is_done(&pool.observe().await?);
        }
        // All pools get the same ban, so that they can be compared.
        let banned = rand::random_range(0..OBSERVATIONS_PER_BAN);
        for pool in &*pools {
            pool.ban(banned).await?;
        }
    }
    Ok(())
}

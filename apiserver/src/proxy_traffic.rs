//! Counts the requests that lease holders have reported in the last hour, by proxy and site, for the resource
//! `proxymetrics`. The counts are kept in two *periods* of half an hour. Each proxy has counts for its busiest sites, and
//! one sum for all *others*.
//!
//! Beside the counts, it remembers how each site has last refused a proxy: the HTTP status, and the name of the block
//! page. `leasereviews` shows these names too.
//!
//! The counts are only in memory, so they begin again when another replica takes over.

mod blocks;
mod totals;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::proxy_metrics::{RequestTotals, SiteMetrics};
use crawl_api::target;
use jiff::Timestamp;
use parking_lot::Mutex;
use runtime_kit::clock::Clock;

use self::blocks::{Blocks, ReportedBlock};
pub(crate) use self::totals::{counted_result, totals_of_report, totals_of_traffic};
use crate::allocator::cooldowns::ALL_TARGETS;

/// The length of a period. The present and the previous one are kept.
const PERIOD: Duration = Duration::from_mins(30);
/// The most sites for each proxy. If there are more, the one with the fewest requests is counted with the others.
const MAX_SITES: usize = 20;
/// The most sites for all proxies together. If there are more, new ones are counted with the others of their proxy.
const MAX_SITES_IN_TOTAL: usize = 100_000;

#[derive(Debug)]
pub struct ProxyTraffic {
    clock: Arc<dyn Clock>,
    periods: Mutex<Periods>,
}

#[derive(Debug)]
struct Periods {
    previous: Period,
    present: Period,
}

/// What was reported about one proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedTraffic {
    pub total: RequestTotals,
    /// The busiest first, and the sum of all others last.
    pub sites: Vec<SiteMetrics>,
}

#[derive(Debug)]
struct Period {
    /// Monotonic time.
    start: Duration,
    /// By uid.
    proxies: HashMap<Arc<str>, Sites>,
    /// Number of sites of all proxies.
    site_count: usize,
    blocks: Blocks,
}

#[derive(Debug, Default)]
struct Sites {
    /// By registrable domain.
    busiest: HashMap<Arc<str>, RequestTotals>,
    others: RequestTotals,
    /// The status of the last refusal, for the sites in `busiest`.
    statuses: HashMap<Arc<str>, u16>,
}

impl ProxyTraffic {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let start = clock.elapsed();
        let periods = Periods {
            previous: Period::new(start),
            present: Period::new(start),
        };
        Arc::new(Self {
            clock,
            periods: Mutex::new(periods),
        })
    }

    /// Adds requests through a proxy. `target` is a registrable domain or [`ALL_TARGETS`].
    pub fn add(&self, proxy_uid: &Arc<str>, target: &Arc<str>, requests: RequestTotals) {
        let now = self.clock.elapsed();
        let mut periods = self.periods.lock();
        periods.advance_to(now);
        let present = &mut periods.present;
        let proxy = present.proxies.entry(Arc::clone(proxy_uid)).or_default();
        let before = proxy.busiest.len();
        let may_grow = present.site_count < MAX_SITES_IN_TOTAL;
        proxy.add(target, requests, may_grow);
        // The number never falls, because a site is merged into the others only to make room for a new one.
        present.site_count += proxy.busiest.len() - before;
    }

    /// Remembers the status with which a site has last refused a proxy.
    pub(crate) fn add_refusal_status(&self, proxy_uid: &Arc<str>, site: &str, status: u16) {
        let site = site.into();
        // Adding no requests gives the site an entry, if there is room. Only sites with an entry keep a status.
        self.add(proxy_uid, &site, RequestTotals::default());
        let mut periods = self.periods.lock();
        let proxy = periods.present.proxies.get_mut(proxy_uid);
        if let Some(proxy) = proxy.filter(|it| it.busiest.contains_key(&site)) {
            proxy.statuses.insert(site, status);
        }
    }

    /// Remembers the block page that a lease of `namespace` has got. `host` may be [`ALL_TARGETS`].
    pub fn add_block(&self, namespace: &Arc<str>, proxy_uid: &Arc<str>, host: &str, name: &str) {
        // The counts may come much later, and the site needs an entry to show the name.
        let domain = target::domain_of(host).into();
        self.add(proxy_uid, &domain, RequestTotals::default());
        let name = name.to_owned();
        let at = self.clock.elapsed();
        let mut periods = self.periods.lock();
        periods.advance_to(at);
        let key = (Arc::clone(proxy_uid), host.into());
        periods
            .present
            .blocks
            .add(namespace, key, ReportedBlock { name, at });
    }

    /// The last block that a namespace has reported for `host` within `max_age`, by the uid of the proxy.
    pub fn blocks(
        &self,
        namespace: &str,
        host: &str,
        max_age: Duration,
    ) -> HashMap<Arc<str>, String> {
        let now = self.clock.elapsed();
        let periods = self.periods.lock();
        periods
            .oldest_first()
            .flat_map(|period| period.blocks.list(Some(namespace)))
            .filter(|((_, blocked_host), block)| {
                now < block.at + max_age && target::may_concern(blocked_host, host)
            })
            .map(|((uid, _), block)| (Arc::clone(uid), block.name.clone()))
            .collect()
    }

    /// All proxies by uid, and the time since when their requests count.
    pub fn all(&self) -> (Timestamp, HashMap<Arc<str>, ReportedTraffic>) {
        let now = self.clock.elapsed();
        let mut periods = self.periods.lock();
        periods.advance_to(now);
        let age = now.saturating_sub(periods.previous.start);
        let since = self.clock.now().checked_sub(age).unwrap_or(Timestamp::MIN);
        let mut periods_by_proxy: HashMap<_, Vec<_>> = HashMap::new();
        for (uid, sites) in periods.oldest_first().flat_map(|period| &period.proxies) {
            periods_by_proxy
                .entry(Arc::clone(uid))
                .or_default()
                .push(sites);
        }
        let mut proxies: HashMap<_, _> = periods_by_proxy
            .into_iter()
            .map(|(uid, sites)| (uid, sum(&sites)))
            .collect();
        for ((uid, host), block) in periods
            .oldest_first()
            .flat_map(|period| period.blocks.list(None))
        {
            if let Some(traffic) = proxies.get_mut(uid) {
                show_block(traffic, host, &block.name);
            }
        }
        (since, proxies)
    }
}

/// Shows the name of a block page in the entry of its site, or else in the entry for all other sites, which comes last.
fn show_block(traffic: &mut ReportedTraffic, host: &str, name: &str) {
    let domain = target::domain_of(host);
    let entry = traffic
        .sites
        .iter_mut()
        .find(|site| site.target.as_deref().is_none_or(|named| named == domain));
    if let Some(entry) = entry {
        entry.block = Some(name.to_owned());
    }
}

impl Periods {
    /// Begins a new period if it is time.
    fn advance_to(&mut self, now: Duration) {
        let age = now.saturating_sub(self.present.start);
        if age >= PERIOD * 2 {
            self.previous = Period::new(now);
            self.present = Period::new(now);
        } else if age >= PERIOD {
            let next = Period::new(self.present.start + PERIOD);
            self.previous = std::mem::replace(&mut self.present, next);
        }
    }

    fn oldest_first(&self) -> impl Iterator<Item = &Period> {
        [&self.previous, &self.present].into_iter()
    }
}

impl Period {
    fn new(start: Duration) -> Self {
        Self {
            start,
            proxies: HashMap::new(),
            site_count: 0,
            blocks: Blocks::default(),
        }
    }
}

impl Sites {
    /// Adds requests to the entry of a site. A new site gets an entry only if `may_grow`, and else counts with the others.
    fn add(&mut self, target: &Arc<str>, requests: RequestTotals, may_grow: bool) {
        if let Some(site) = self.busiest.get_mut(target) {
            return site.add(requests);
        }
        if &**target == ALL_TARGETS || !may_grow {
            return self.others.add(requests);
        }
        if self.busiest.len() >= MAX_SITES {
            self.merge_least_busy();
        }
        self.busiest.insert(Arc::clone(target), requests);
    }

    /// Makes room for a site by adding the one with the fewest requests to the others.
    fn merge_least_busy(&mut self) {
        let least_busy = self
            .busiest
            .iter()
            .min_by_key(|(_, requests)| requests.requests())
            .map(|(target, _)| Arc::clone(target));
        if let Some(least_busy) = least_busy
            && let Some(requests) = self.busiest.remove(&least_busy)
        {
            self.others.add(requests);
            self.statuses.remove(&least_busy);
        }
    }
}

/// Adds the periods of one proxy.
fn sum(periods: &[&Sites]) -> ReportedTraffic {
    let mut others = RequestTotals::default();
    let mut by_site: HashMap<&Arc<str>, RequestTotals> = HashMap::new();
    for period in periods {
        others.add(period.others);
        for (target, requests) in &period.busiest {
            by_site.entry(target).or_default().add(*requests);
        }
    }
    let mut busiest_first: Vec<_> = by_site.into_iter().collect();
    busiest_first.sort_by_key(|(target, totals)| (Reverse(totals.requests()), *target));

    let last_status = |site: &str| periods.iter().rev().find_map(|it| it.statuses.get(site));
    let mut sites = Vec::new();
    for (target, requests) in busiest_first {
        if sites.len() < MAX_SITES {
            sites.push(SiteMetrics {
                target: Some(target.to_string()),
                requests,
                block: None,
                refusal_status: last_status(target).map(|it| i32::from(*it)),
            });
        } else {
            others.add(requests);
        }
    }
    if others != RequestTotals::default() {
        sites.push(SiteMetrics {
            requests: others,
            ..SiteMetrics::default()
        });
    }

    let mut total = RequestTotals::default();
    for site in &mut sites {
        // A ban is reported at once, and the sums that contain it may come later.
        let reported = site
            .requests
            .rate_limited
            .saturating_add(site.requests.banned);
        site.requests.refusals = site.requests.refusals.max(reported);
        total.add(site.requests);
    }
    ReportedTraffic { total, sites }
}

#[cfg(test)]
mod tests {
    use runtime_kit::SteppedClock;

    use super::*;

    fn ok(requests: i64) -> RequestTotals {
        RequestTotals {
            ok: requests,
            ..RequestTotals::default()
        }
    }

    fn site(target: Option<&str>, requests: i64) -> SiteMetrics {
        SiteMetrics {
            target: target.map(Into::into),
            requests: ok(requests),
            ..SiteMetrics::default()
        }
    }

    #[test]
    fn requests_count_for_an_hour_at_most() {
        let clock = SteppedClock::default();
        let traffic = ProxyTraffic::new(Arc::new(clock.clone()));
        let mut ages = Vec::new();
        let mut sums = Vec::new();
        for minutes in [0, 29, 29, 29, 60] {
            clock.advance(Duration::from_mins(minutes));
            let (since, proxies) = traffic.all();
            let age = clock.now().duration_since(since).as_mins();
            ages.push(age);
            sums.push(proxies.values().map(|proxy| proxy.total.ok).sum::<i64>());
            traffic.add(&"a".into(), &"example.com".into(), ok(1));
        }
        // At 0, 29, 58, 87 and 147 minutes. Periods begin at 0, 30, 60 and 147.
        assert_eq!(ages, [0, 29, 58, 57, 0]);
        assert_eq!(sums, [0, 1, 2, 1, 0]);
    }

    #[test]
    fn the_busiest_sites_of_a_proxy_are_kept_and_the_others_are_summed_up() {
        let traffic = ProxyTraffic::new(Arc::new(SteppedClock::default()));
        let uid: Arc<str> = "a".into();
        traffic.add(&uid, &"busy.example".into(), ok(100));
        for number in 0..500 {
            traffic.add(&uid, &format!("{number}.example").into(), ok(1));
        }
        traffic.add(&uid, &ALL_TARGETS.into(), ok(1));
        let (_, proxies) = traffic.all();
        let proxy = &proxies[&uid];
        assert_eq!(proxy.total, ok(601));
        assert_eq!(proxy.sites.len(), MAX_SITES + 1);
        assert_eq!(proxy.sites[0], site(Some("busy.example"), 100));
        // The last entry has all 601 requests, less the 100 of the busy site and one for each of 19 other named sites.
        assert_eq!(proxy.sites[MAX_SITES], site(None, 482));
    }
}

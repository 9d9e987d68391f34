//! Measures how fast each namespace crawls each site through each pool, for display. Times are seconds of the monotonic clock.
//!
//! Holders send their counts in batches, some every second and some only with a renewal. So that a steady crawl gives a steady
//! figure, each batch is spread over the time since the previous one, and the lease is assumed to go on at that speed until
//! its next batch is due.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crawl_api::proxy_metrics::RequestTotals;

use super::host_records::MEMORY_SECONDS;
use crate::allocator::model::constraints::Candidates;

/// The seconds over which a speed is averaged.
const WINDOW: f64 = 60.0;
/// The length in seconds of the slices in which requests are counted.
const SLICE: f64 = 5.0;
/// The shortest length of a batch in seconds, which prevents a division by zero.
const SHORTEST_BATCH: f64 = 0.001;
/// The most records of a namespace. When it is reached, the half that has been silent for longest is forgotten.
const MAX_SITES: usize = 5000;
/// The most statuses or names of block pages that one [`ResponseKinds`] holds.
const MAX_RESPONSE_KINDS: usize = 3;

/// Numbers of requests by their result. `pages` includes `error_pages`, and also `tunnels`, whose responses nobody
/// saw.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Requests {
    pub(crate) pages: f64,
    pub(crate) tunnels: f64,
    pub(crate) error_pages: f64,
    pub(crate) refusals: f64,
    pub(crate) errors: f64,
}

impl Requests {
    pub(crate) fn new(totals: RequestTotals) -> Self {
        let number = |count| u32::try_from(count).unwrap_or(u32::MAX).into();
        Self {
            pages: number(totals.ok),
            refusals: number(totals.refusals),
            errors: number(totals.errors),
            ..Self::default()
        }
    }

    fn add(&mut self, more: Self, factor: f64) {
        self.pages += more.pages * factor;
        self.tunnels += more.tunnels * factor;
        self.error_pages += more.error_pages * factor;
        self.refusals += more.refusals * factor;
        self.errors += more.errors * factor;
    }
}

/// The requests that a lease has sent between two times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch {
    pub(crate) requests: Requests,
    pub(crate) start: f64,
    pub(crate) end: f64,
}

impl Batch {
    /// The part of its length that lies between these times.
    fn part(self, from: f64, to: f64) -> f64 {
        let overlap = self.end.min(to) - self.start.max(from);
        (overlap / (self.end - self.start)).max(0.0)
    }

    /// The batch that its lease would send next if it went on at the same speed.
    fn next(self) -> Self {
        Self {
            start: self.end,
            end: self.end + (self.end - self.start),
            ..self
        }
    }
}

/// A registrable domain, and the pool through which it is crawled.
pub(crate) type SiteAndPool = (Arc<str>, Candidates);

/// What a namespace has recently reported about a site, for one pool.
#[derive(Debug, Default)]
pub(crate) struct SiteRequests {
    pub(crate) last_page: Option<f64>,
    pub(crate) last_report: f64,
    pub(crate) speed: Speed,
    pub(crate) refused_with: ResponseKinds,
    pub(crate) error_statuses: ResponseKinds,
}

impl SiteRequests {
    /// Whether a report has come within the time over which the speed is averaged.
    pub(crate) fn is_running(&self, now: f64) -> bool {
        now < self.last_report + WINDOW
    }

    pub(crate) fn add(&mut self, batch: Batch) -> Batch {
        if batch.requests.pages > 0.0 {
            self.last_page = Some(batch.end);
        }
        self.speed.add(batch)
    }
}

/// Statuses or names of block pages, with the time at which each came last.
#[derive(Debug, Default)]
pub(crate) struct ResponseKinds(BTreeMap<String, f64>);

impl ResponseKinds {
    pub(crate) fn add(&mut self, kind: String, now: f64) {
        self.0.retain(|_, at| now < *at + WINDOW);
        if self.0.len() < MAX_RESPONSE_KINDS || self.0.contains_key(&kind) {
            self.0.insert(kind, now);
        }
    }

    pub(crate) fn recent(&self, now: f64) -> Vec<String> {
        let recent = self.0.iter().filter(|(_, at)| now < **at + WINDOW);
        recent.map(|(kind, _)| kind.clone()).collect()
    }
}

/// The requests of the last minute.
#[derive(Debug, Default)]
pub(crate) struct Speed {
    /// When the present series of batches began, and when its last batch ended. If the series is younger than the
    /// window, its speed is averaged over its own age only.
    series: Option<(f64, f64)>,
    /// The requests of each slice, with the time at which the slice begins.
    slices: VecDeque<(f64, Requests)>,
}

/// The start of the oldest slice that still counts.
fn window_start(now: f64) -> f64 {
    (now / SLICE).floor() * SLICE + SLICE - WINDOW
}

impl Speed {
    /// Spreads the requests of a batch over the slices. Returns the batch, with a length that is not zero.
    pub(crate) fn add(&mut self, mut batch: Batch) -> Batch {
        batch.start = batch.start.min(batch.end - SHORTEST_BATCH);
        let running = self.series.filter(|(_, end)| batch.start < end + WINDOW);
        let since = running.map_or(batch.start, |(since, _)| since.min(batch.start));
        self.series = Some((since, batch.end));
        let oldest = window_start(batch.end);
        self.slices.retain(|(start, _)| *start >= oldest);
        let mut next = self
            .slices
            .back()
            .map_or(oldest, |(start, _)| start + SLICE);
        while next <= batch.end {
            self.slices.push_back((next, Requests::default()));
            next += SLICE;
        }
        for (start, requests) in &mut self.slices {
            requests.add(batch.requests, batch.part(*start, *start + SLICE));
        }
        batch
    }

    /// The requests a second. `last_batches` are those of the leases that still have a proxy.
    pub(crate) fn per_second(
        &self,
        last_batches: impl IntoIterator<Item = Batch>,
        now: f64,
    ) -> Requests {
        let oldest = window_start(now);
        let since = self.series.map_or(oldest, |(since, _)| since.max(oldest));
        let factor = (now - since).max(SLICE).recip();
        let mut sum = Requests::default();
        for (_, requests) in self.slices.iter().filter(|(start, _)| *start >= oldest) {
            sum.add(*requests, factor);
        }
        for next in last_batches.into_iter().map(Batch::next) {
            sum.add(next.requests, next.part(oldest, now) * factor);
        }
        sum
    }
}

#[derive(Debug, Default)]
pub(crate) struct RecentRequests {
    /// By namespace.
    sites: HashMap<Arc<str>, HashMap<SiteAndPool, SiteRequests>>,
    /// The last batch of each lease, by its uid. `None` marks a lease that the server has read from the store, as it does after
    /// a restart, and that has not reported since.
    pub(crate) last_batches: HashMap<Arc<str>, Option<Batch>>,
}

impl RecentRequests {
    /// Finds or creates the record of a site, and notes that a report about it has arrived.
    pub(crate) fn site(
        &mut self,
        namespace: &Arc<str>,
        site: &str,
        pool: Candidates,
        now: f64,
    ) -> &mut SiteRequests {
        if !self.sites.contains_key(namespace) {
            self.forget_old(now);
        }
        let sites = self.sites.entry(Arc::clone(namespace)).or_default();
        if sites.len() >= MAX_SITES {
            let mut newest_first: Vec<_> = sites.drain().collect();
            newest_first.sort_by(|(_, a), (_, b)| b.last_report.total_cmp(&a.last_report));
            sites.extend(newest_first.into_iter().take(MAX_SITES / 2));
        }
        let record = sites.entry((site.into(), pool)).or_default();
        record.last_report = now;
        record
    }

    pub(crate) fn get(&self, namespace: &str, key: &SiteAndPool) -> Option<&SiteRequests> {
        self.sites.get(namespace)?.get(key)
    }

    /// Each record with its namespace, its site and its pool.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &SiteAndPool, &SiteRequests)> {
        self.sites
            .iter()
            .flat_map(|(namespace, sites)| sites.iter().map(move |(key, it)| (namespace, key, it)))
    }

    pub(crate) fn forget_namespace(&mut self, namespace: &str) {
        self.sites.remove(namespace);
    }

    pub(crate) fn forget_old(&mut self, now: f64) {
        self.sites.retain(|_, sites| {
            sites.retain(|_, site| now < site.last_report + MEMORY_SECONDS);
            !sites.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broad_crawl_needs_bounded_memory_and_displaces_no_other_namespace() {
        let mut recent = RecentRequests::default();
        let pool = Candidates::Namespace("a".into());
        recent.site(&"quiet".into(), "shop.example", pool.clone(), 0.0);
        for number in 0..20_000 {
            let now = f64::from(number) / 100.0;
            recent.site(&"broad".into(), &number.to_string(), pool.clone(), now);
        }
        assert!(recent.iter().count() <= MAX_SITES + 1);
        for (namespace, site) in [("broad", "19999"), ("quiet", "shop.example")] {
            let key = (site.into(), pool.clone());
            assert!(recent.get(namespace, &key).is_some());
        }
        recent.forget_old(200.0 + MEMORY_SECONDS);
        assert!(recent.sites.is_empty());
    }
}

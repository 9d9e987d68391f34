//! The metric that counts replaced instances by pool and cause.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, TerminationCause};
use kube::ResourceExt;
use kube::runtime::reflector::Store;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, Opts, Registry};

use super::proxies::pool_labels;

/// All causes after which a Proxy gets another instance.
const CAUSES: [TerminationCause; 6] = [
    TerminationCause::ProvisioningTimedOut,
    TerminationCause::UnhealthyTimedOut,
    TerminationCause::AddressReissued,
    TerminationCause::Preempted,
    TerminationCause::InstanceLost,
    TerminationCause::SpecChanged,
];

/// The cause for a member that its pool replaces because of a ban.
const BANNED: &str = "Banned";

/// The numbers of replacements by namespace and pool, and then by cause.
type Counts = HashMap<(String, String), HashMap<String, u64>>;

/// Counts replacements. Clones share the counts.
#[derive(Clone, Default)]
pub(crate) struct Replacements(Arc<Mutex<Counts>>);

/// Builds the series at each scrape. A pool with a managed member has a series for every cause,
/// starting at 0, so that Prometheus' `increase()` notices the first replacement.
struct Series {
    counts: Replacements,
    proxies: Store<Proxy>,
    counter: IntCounterVec,
}

impl Replacements {
    pub(crate) fn register(
        &self,
        registry: &Registry,
        proxies: Store<Proxy>,
    ) -> Result<(), prometheus::Error> {
        let options = Opts::new(
            "proxy_operator_replacements_total",
            "Instances whose replacement has begun, by the cause in status.termination of their Proxy, or Banned for replaceBanned.",
        );
        registry.register(Box::new(Series {
            counts: self.clone(),
            proxies,
            counter: IntCounterVec::new(options, &["namespace", "pool", "cause"])?,
        }))
    }

    pub(crate) fn count(&self, proxy: &Proxy, cause: TerminationCause) {
        if CAUSES.contains(&cause) {
            self.add(pool_labels(proxy), format!("{cause:?}"));
        }
    }

    pub(crate) fn count_banned(&self, pool: &ProxyPool, members: usize) {
        for _ in 0..members {
            let labels = (pool.namespace().unwrap_or_default(), pool.name_any());
            self.add(labels, BANNED.into());
        }
    }

    fn add(&self, pool: (String, String), cause: String) {
        let mut counts = self.0.lock();
        *counts.entry(pool).or_default().entry(cause).or_default() += 1;
    }
}

impl Collector for Series {
    fn desc(&self) -> Vec<&Desc> {
        self.counter.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let proxies = self.proxies.state();
        let managed = proxies.iter().filter(|proxy| proxy.is_managed());
        let pools: HashSet<_> = managed.map(|proxy| pool_labels(proxy)).collect();
        // The lock also keeps other scrapes from resetting the counter.
        let mut counts = self.counts.0.lock();
        counts.retain(|pool, _| pools.contains(pool));
        self.counter.reset();
        let causes = CAUSES.map(|cause| format!("{cause:?}"));
        for pool in &pools {
            let (namespace, name) = pool;
            for cause in causes.iter().map(String::as_str).chain([BANNED]) {
                let count = counts.get(pool).and_then(|counts| counts.get(cause));
                self.counter
                    .with_label_values(&[namespace.as_str(), name.as_str(), cause])
                    .inc_by(count.copied().unwrap_or(0));
            }
        }
        self.counter.collect()
    }
}

//! The metric that counts ended machines by pool and cause.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crawl_api::history::EndCause;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use kube::runtime::reflector::Store;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, Opts, Registry};

use super::proxies::pool_labels;

/// The numbers of replacements by namespace and pool, and then by cause.
type Counts = HashMap<(String, String), HashMap<EndCause, u64>>;

/// Counts replacements. Clones share the counts.
#[derive(Clone, Default)]
pub(crate) struct Replacements(Arc<Mutex<Counts>>);

/// Builds the series at each scrape. A pool of machines has a series for every cause,
/// starting at 0, so that Prometheus' `increase()` notices the first replacement.
struct Series {
    counts: Replacements,
    proxies: Store<Proxy>,
    pools: Store<ProxyPool>,
    counter: IntCounterVec,
}

impl Replacements {
    pub(crate) fn register(
        &self,
        registry: &Registry,
        proxies: Store<Proxy>,
        pools: Store<ProxyPool>,
    ) -> Result<(), prometheus::Error> {
        let options = Opts::new(
            "proxy_operator_replacements_total",
            "Machines that have ended, by the cause that kubectl px history shows.",
        );
        registry.register(Box::new(Series {
            counts: self.clone(),
            proxies,
            pools,
            counter: IntCounterVec::new(options, &["namespace", "pool", "cause"])?,
        }))
    }

    pub(crate) fn count(&self, proxy: &Proxy, cause: EndCause) {
        let mut counts = self.0.lock();
        let of_pool = counts.entry(pool_labels(proxy)).or_default();
        *of_pool.entry(cause).or_default() += 1;
    }
}

impl Collector for Series {
    fn desc(&self) -> Vec<&Desc> {
        self.counter.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let proxies = self.proxies.state();
        let managed = proxies.iter().filter(|proxy| proxy.is_managed());
        let mut pools: HashSet<_> = managed.map(|proxy| pool_labels(proxy)).collect();
        // A pool that has shrunk to nothing keeps its series, which have counted its last machines.
        for pool in self
            .pools
            .state_filter(|it| it.spec.template.spec.is_managed())
        {
            pools.insert((pool.namespace().unwrap_or_default(), pool.name_any()));
        }
        // The lock also keeps other scrapes from resetting the counter.
        let mut counts = self.counts.0.lock();
        counts.retain(|pool, _| pools.contains(pool));
        self.counter.reset();
        for pool in &pools {
            let (namespace, name) = pool;
            for cause in EndCause::ALL {
                let count = counts.get(pool).and_then(|counts| counts.get(&cause));
                self.counter
                    .with_label_values(&[namespace.as_str(), name.as_str(), cause.as_str()])
                    .inc_by(count.copied().unwrap_or(0));
            }
        }
        self.counter.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alert_counts_failures_and_nothing_that_was_asked_for() {
        let alerts = include_str!("../../charts/proxy-operator/monitoring/alerts.yaml");
        let failures = EndCause::ALL.into_iter().filter(|it| it.is_failure());
        let failures: Vec<_> = failures.map(EndCause::as_str).collect();
        let selector = format!("replacements_total{{cause=~\"{}\"}}", failures.join("|"));
        assert!(alerts.contains(&selector), "{selector}");
    }
}

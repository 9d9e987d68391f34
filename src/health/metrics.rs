//! Metrics of the health engine. Each pool has series for the probes of all its members, and so do the
//! Proxies of a namespace that have no pool. Each proxy also has series of its own, unless they are turned off.
//!
//! The series are built from plain numbers at each scrape. The metric vectors of the `prometheus` crate would keep a copy of the
//! help text and of all labels for every proxy.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions::REASON_PROBE_SUCCEEDED;
use crawl_api::proxy::Proxy;
use kube::runtime::reflector::ObjectRef;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Histogram, HistogramOpts, Registry};
use runtime_kit::Clock;

use super::probe_outcome::{ProbeFailure, ProbeOutcome};
use super::thresholds::ProbeTime;
use crate::metrics::probes::{PoolSeries, ProbeCounts, ProbeFamilies, ProxySeries};

/// After a proxy has refused its login, it counts as refusing for at least this time, even if later probes succeed.
/// So a proxy that refuses only some probes raises the alert too.
const REFUSAL_COUNTS_FOR: Duration = Duration::from_mins(5);
/// The time without the end of a probe after which a proxy counts as unprobed.
const UNPROBED_AFTER: Duration = Duration::from_mins(10);

/// The metrics of all probes.
pub(super) struct Metrics {
    shared: Arc<Shared>,
    /// How late probes start.
    lag: Histogram,
    /// Whether each proxy has series of its own.
    per_proxy: bool,
}

/// What the probe loops write and a scrape reads.
struct Shared {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Only pools that have members.
    pools: HashMap<Arc<PoolKey>, Pool>,
    /// The id of the member that was added last. Each new member gets the next number.
    last_id: u64,
}

#[derive(PartialEq, Eq, Hash)]
struct PoolKey {
    namespace: String,
    /// Empty for Proxies without a pool.
    name: String,
}

#[derive(Default)]
struct Pool {
    /// Includes the probes of former members, because a counter must not fall.
    counts: ProbeCounts,
    members: HashMap<u64, Member>,
}

/// One proxy of a pool. Its times are those of the monotonic clock.
struct Member {
    /// When the last probe ended or was skipped. Before the first one, it is when the proxy was added.
    probed_at: Duration,
    login_refused_at: Option<Duration>,
    /// `None` if single proxies have no series. A scrape shares it, so that it holds the lock only briefly.
    series: Option<Arc<ProxySeries>>,
}

/// Counts the probes of one proxy. Dropping it removes the series of the proxy, and those of its pool if it was
/// the last member.
pub(super) struct ProxyMetrics {
    shared: Arc<Shared>,
    pool: Arc<PoolKey>,
    id: u64,
}

impl Metrics {
    pub(super) fn register(
        registry: &Registry,
        clock: Arc<dyn Clock>,
        per_proxy: bool,
    ) -> Result<Self, prometheus::Error> {
        let lag = Histogram::with_opts(
            HistogramOpts::new(
                "proxy_operator_probe_lag_seconds",
                "The delay between the scheduled and the actual start of probes.",
            )
            .buckets(vec![
                0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0,
                30.0, 60.0,
            ]),
        )?;
        let shared = Arc::new(Shared {
            clock,
            state: Mutex::default(),
        });
        registry.register(Box::new(lag.clone()))?;
        registry.register(Box::new(ProbeCollector {
            shared: Arc::clone(&shared),
            families: ProbeFamilies::new()?,
        }))?;
        Ok(Self {
            shared,
            lag,
            per_proxy,
        })
    }

    pub(super) fn probe_started(&self, lag: Duration) {
        self.lag.observe(lag.as_secs_f64());
    }

    pub(super) fn add(&self, proxy: &ObjectRef<Proxy>, pool: Option<&str>) -> ProxyMetrics {
        let namespace = proxy.namespace.as_deref().unwrap_or_default();
        let member = Member {
            probed_at: self.shared.clock.elapsed(),
            login_refused_at: None,
            series: self
                .per_proxy
                .then(|| Arc::new(ProxySeries::new(namespace, &proxy.name))),
        };
        let mut state = self.shared.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        ProxyMetrics {
            shared: Arc::clone(&self.shared),
            pool: state.insert(namespace, pool.unwrap_or_default(), id, member),
            id,
        }
    }
}

impl ProxyMetrics {
    /// Counts the next probes for this pool. A proxy changes its pool when it is adopted or orphaned.
    pub(super) fn set_pool(&mut self, pool: Option<&str>) {
        let pool = pool.unwrap_or_default();
        if self.pool.name == pool {
            return;
        }
        let mut state = self.shared.state.lock();
        if let Some(member) = state.remove(&self.pool, self.id) {
            self.pool = state.insert(&self.pool.namespace, pool, self.id, member);
        }
    }

    /// Records that a probe was skipped on purpose, so that the proxy does not count as unprobed.
    pub(super) fn probe_skipped(&self, now: Duration) {
        let mut state = self.shared.state.lock();
        let pool = state.pools.get_mut(&self.pool);
        if let Some(member) = pool.and_then(|pool| pool.members.get_mut(&self.id)) {
            member.probed_at = now;
        }
    }

    pub(super) fn probe_ended(&self, outcome: &ProbeOutcome, ended: ProbeTime) {
        let failure = outcome.failure();
        let result = failure.map_or(REASON_PROBE_SUCCEEDED, ProbeFailure::reason);
        let latency = if let ProbeOutcome::Succeeded { latency, .. } = outcome {
            Some(*latency)
        } else {
            None
        };
        let mut state = self.shared.state.lock();
        let Some(pool) = state.pools.get_mut(&self.pool) else {
            return;
        };
        pool.counts.add(result, latency);
        let Some(member) = pool.members.get_mut(&self.id) else {
            return;
        };
        member.probed_at = ended.monotonic;
        if matches!(outcome, ProbeOutcome::Failed(ProbeFailure::ProxyAuth(_))) {
            member.login_refused_at = Some(ended.monotonic);
        }
        if let Some(series) = member.series.as_mut().map(Arc::make_mut) {
            series.counts.add(result, latency);
            series.last_probe = Some(ended.wall);
        }
    }
}

impl Drop for ProxyMetrics {
    fn drop(&mut self) {
        self.shared.state.lock().remove(&self.pool, self.id);
    }
}

impl State {
    /// Adds a member to a pool. Returns the key of the pool, which all its members share.
    fn insert(&mut self, namespace: &str, pool: &str, id: u64, member: Member) -> Arc<PoolKey> {
        let pool = self.pools.entry(Arc::new(PoolKey {
            namespace: namespace.into(),
            name: pool.into(),
        }));
        let key = Arc::clone(pool.key());
        pool.or_default().members.insert(id, member);
        key
    }

    fn remove(&mut self, pool: &PoolKey, id: u64) -> Option<Member> {
        let members = &mut self.pools.get_mut(pool)?.members;
        let member = members.remove(&id);
        if members.is_empty() {
            self.pools.remove(pool);
        }
        member
    }
}

impl Member {
    /// Whether the proxy has refused its login in its latest probe, or within [`REFUSAL_COUNTS_FOR`].
    fn refuses_credentials(&self, now: Duration) -> bool {
        self.login_refused_at.is_some_and(|refused_at| {
            let was_latest_probe = refused_at == self.probed_at;
            was_latest_probe || now.saturating_sub(refused_at) <= REFUSAL_COUNTS_FOR
        })
    }

    fn is_unprobed(&self, now: Duration) -> bool {
        now.saturating_sub(self.probed_at) > UNPROBED_AFTER
    }
}

struct ProbeCollector {
    shared: Arc<Shared>,
    families: ProbeFamilies,
}

impl Collector for ProbeCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.families.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let now = self.shared.clock.elapsed();
        let mut pools = Vec::new();
        let mut proxies = Vec::new();
        for (key, Pool { counts, members }) in &self.shared.state.lock().pools {
            let count = |applies: fn(&Member, Duration) -> bool| {
                members.values().filter(|it| applies(it, now)).count()
            };
            pools.push(PoolSeries {
                namespace: key.namespace.clone(),
                pool: key.name.clone(),
                counts: counts.clone(),
                refusing: count(Member::refuses_credentials),
                unprobed: count(Member::is_unprobed),
            });
            proxies.extend(
                members
                    .iter()
                    .filter_map(|(id, member)| Some((*id, member.series.clone()?))),
            );
        }
        // A Proxy may be added before its deleted namesake is removed. Prometheus accepts each series only once,
        // so the later one wins.
        proxies.sort_unstable_by_key(|(id, _)| *id);
        let mut by_name = BTreeMap::new();
        for (_, series) in &proxies {
            by_name.insert((&series.namespace, &series.name), &**series);
        }
        self.families.build(&pools, by_name.into_values())
    }
}

#[cfg(test)]
#[path = "metrics_tests.rs"]
mod tests;

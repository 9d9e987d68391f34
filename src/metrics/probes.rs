//! The names, labels and format of the series about probes. The health engine has their values.

use std::time::Duration;

use controller_kit::series::{Label, counter, describe, family, gauge, labelled};
use jiff::Timestamp;
use prometheus::core::Desc;
use prometheus::proto::{Bucket, Histogram, Metric, MetricFamily, MetricType};

/// The upper bounds of the buckets for the duration of a probe, in seconds.
const BUCKETS: [f64; 8] = [0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The probes of a proxy or of a pool.
#[derive(Clone, Default)]
pub(crate) struct ProbeCounts {
    /// The number of probes for each result that has occurred.
    by_result: Vec<(&'static str, u64)>,
    /// For each bound in [`BUCKETS`], how many successful probes took at most that long.
    bucket_counts: [u64; BUCKETS.len()],
    successes: u64,
    /// The time that all successful probes took together.
    seconds: f64,
}

/// The values of the series of one proxy.
#[derive(Clone)]
pub(crate) struct ProxySeries {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) counts: ProbeCounts,
    pub(crate) last_probe: Option<Timestamp>,
}

/// The values of the series of one pool.
pub(crate) struct PoolSeries {
    pub(crate) namespace: String,
    pub(crate) pool: String,
    pub(crate) counts: ProbeCounts,
    /// How many of its proxies have recently refused their credentials.
    pub(crate) refusing: usize,
    /// How many of its proxies have not been probed for too long.
    pub(crate) unprobed: usize,
}

impl ProxySeries {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            counts: ProbeCounts::default(),
            last_probe: None,
        }
    }
}

impl ProbeCounts {
    /// Counts a probe. Only a successful one has a latency.
    pub(crate) fn add(&mut self, result: &'static str, latency: Option<Duration>) {
        if let Some((_, count)) = self.by_result.iter_mut().find(|(it, _)| *it == result) {
            *count += 1;
        } else {
            self.by_result.reserve_exact(1);
            self.by_result.push((result, 1));
        }
        if let Some(seconds) = latency.map(|latency| latency.as_secs_f64()) {
            self.successes += 1;
            self.seconds += seconds;
            for (count, bound) in self.bucket_counts.iter_mut().zip(BUCKETS) {
                if seconds <= bound {
                    *count += 1;
                }
            }
        }
    }

    fn counters(&self, [first, second]: [Label<'_>; 2]) -> impl Iterator<Item = Metric> {
        self.by_result
            .iter()
            .map(move |(result, count)| counter(&[first, second, ("result", result)], *count))
    }

    fn histogram(&self, labels: &[Label<'_>]) -> Metric {
        let buckets = self
            .bucket_counts
            .iter()
            .zip(BUCKETS)
            .map(|(count, bound)| {
                let mut bucket = Bucket::default();
                bucket.set_upper_bound(bound);
                bucket.set_cumulative_count(*count);
                bucket
            });
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(self.successes);
        histogram.set_sample_sum(self.seconds);
        let mut metric = labelled(labels);
        metric.set_histogram(histogram);
        metric
    }
}

/// The descriptions of the metrics.
pub(crate) struct ProbeFamilies {
    probes: Desc,
    seconds: Desc,
    last_probe: Desc,
    pool_probes: Desc,
    pool_seconds: Desc,
    refusing: Desc,
    unprobed: Desc,
}

impl ProbeFamilies {
    pub(crate) fn new() -> Result<Self, prometheus::Error> {
        Ok(Self {
            probes: describe(
                "proxy_operator_probes_total",
                "Probes through a proxy, by result: ProbeSucceeded or the reason of the failure.",
                &["name", "namespace", "result"],
            )?,
            seconds: describe(
                "proxy_operator_probe_seconds",
                "How long successful probes through a proxy took.",
                &["name", "namespace"],
            )?,
            last_probe: describe(
                "proxy_operator_proxy_last_probe_timestamp_seconds",
                "When the last probe through a proxy ended, as Unix time.",
                &["name", "namespace"],
            )?,
            pool_probes: describe(
                "proxy_operator_pool_probes_total",
                "Probes through the proxies of a pool, by result: ProbeSucceeded or the reason of the failure.",
                &["namespace", "pool", "result"],
            )?,
            pool_seconds: describe(
                "proxy_operator_pool_probe_seconds",
                "How long successful probes through the proxies of a pool took.",
                &["namespace", "pool"],
            )?,
            refusing: describe(
                "proxy_operator_pool_credentials_refused_proxies",
                "Proxies that refused their credentials in their last probe, or within the last five minutes.",
                &["namespace", "pool"],
            )?,
            unprobed: describe(
                "proxy_operator_pool_unprobed_proxies",
                "Proxies that have not been probed for ten minutes, unless healthyIntervalSeconds is the cause.",
                &["namespace", "pool"],
            )?,
        })
    }

    pub(crate) fn desc(&self) -> Vec<&Desc> {
        vec![
            &self.probes,
            &self.seconds,
            &self.last_probe,
            &self.pool_probes,
            &self.pool_seconds,
            &self.refusing,
            &self.unprobed,
        ]
    }

    /// Builds all series for one scrape. A proxy has series from its first probe on, and a
    /// histogram from its first success on.
    pub(crate) fn build<'a>(
        &self,
        pools: &[PoolSeries],
        proxies: impl Iterator<Item = &'a ProxySeries>,
    ) -> Vec<MetricFamily> {
        let mut probes = Vec::new();
        let mut seconds = Vec::new();
        let mut last_probe = Vec::new();
        for proxy in proxies {
            let labels = [("name", &*proxy.name), ("namespace", &*proxy.namespace)];
            probes.extend(proxy.counts.counters(labels));
            if proxy.counts.successes > 0 {
                seconds.push(proxy.counts.histogram(&labels));
            }
            if let Some(time) = proxy.last_probe {
                last_probe.push(gauge(&labels, time.as_second()));
            }
        }
        let mut pool_probes = Vec::new();
        let mut pool_seconds = Vec::new();
        let mut refusing = Vec::new();
        let mut unprobed = Vec::new();
        let number = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        for pool in pools {
            let labels = [("namespace", &*pool.namespace), ("pool", &*pool.pool)];
            pool_probes.extend(pool.counts.counters(labels));
            pool_seconds.push(pool.counts.histogram(&labels));
            refusing.push(gauge(&labels, number(pool.refusing)));
            unprobed.push(gauge(&labels, number(pool.unprobed)));
        }
        vec![
            family(&self.probes, MetricType::COUNTER, probes),
            family(&self.seconds, MetricType::HISTOGRAM, seconds),
            family(&self.last_probe, MetricType::GAUGE, last_probe),
            family(&self.pool_probes, MetricType::COUNTER, pool_probes),
            family(&self.pool_seconds, MetricType::HISTOGRAM, pool_seconds),
            family(&self.refusing, MetricType::GAUGE, refusing),
            family(&self.unprobed, MetricType::GAUGE, unprobed),
        ]
    }
}

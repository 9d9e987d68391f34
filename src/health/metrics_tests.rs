//! Tests the metrics of probes: the series of each pool, and those of single proxies.

use prometheus::{HistogramVec, IntCounterVec, IntGaugeVec, Opts, TextEncoder};
use runtime_kit::SteppedClock;

use super::*;
use crate::health::geo::ExitLocation;
use crate::health::probe_outcome::ProbeSuccess;

const LOGIN_REFUSED: ProbeOutcome = ProbeOutcome::Failed(ProbeFailure::ProxyAuth(None));
const TIMEOUT: ProbeOutcome = ProbeOutcome::Failed(ProbeFailure::TimedOut);

fn success(milliseconds: u64) -> ProbeOutcome {
    ProbeOutcome::Succeeded {
        success: ProbeSuccess {
            exit_ip: None,
            location: ExitLocation::default(),
            reason: REASON_PROBE_SUCCEEDED,
            message: String::new(),
        },
        latency: Duration::from_millis(milliseconds),
    }
}

fn scrape(registry: &Registry) -> String {
    let families = registry.gather();
    TextEncoder::new().encode_to_string(&families).unwrap()
}

struct Harness {
    clock: SteppedClock,
    registry: Registry,
    metrics: Metrics,
}

/// Values for `per_proxy`, which says whether each proxy has series of its own.
const WITH_PROXY_SERIES: bool = true;
const ONLY_POOL_SERIES: bool = false;
/// The number of series that a proxy has after a successful probe.
const SERIES_PER_PROXY: usize = 13;
/// What [`Harness::values`] returns if no series matches.
const NO_SAMPLES: [u64; 0] = [];

impl Harness {
    fn new(per_proxy: bool) -> Self {
        let clock = SteppedClock::default();
        let registry = Registry::new();
        let metrics = Metrics::register(&registry, Arc::new(clock.clone()), per_proxy).unwrap();
        Self {
            clock,
            registry,
            metrics,
        }
    }

    /// Adds a proxy in the namespace `a`. Dropping the result removes it.
    fn add(&self, name: &str, pool: Option<&str>) -> ProxyMetrics {
        self.metrics.add(&ObjectRef::new(name).within("a"), pool)
    }

    fn probe(&self, proxy: &ProxyMetrics, outcome: &ProbeOutcome) {
        let ended = ProbeTime {
            wall: self.clock.now(),
            monotonic: self.clock.elapsed(),
        };
        proxy.probe_ended(outcome, ended);
    }

    /// The samples that contain this text.
    fn samples(&self, text: &str) -> Vec<String> {
        let all = scrape(&self.registry);
        all.lines()
            .filter(|line| !line.starts_with('#'))
            .filter(|line| line.contains(text))
            .map(str::to_owned)
            .collect()
    }

    /// The values of the samples that contain this text.
    fn values(&self, text: &str) -> Vec<u64> {
        let value = |sample: &String| sample.rsplit(' ').next().unwrap().parse().unwrap();
        self.samples(text).iter().map(value).collect()
    }
}

/// The vectors of the `prometheus` crate give the expected text.
#[test]
fn the_series_of_a_proxy_are_those_that_the_library_would_export() {
    let options = |name: &str| Opts::new(format!("proxy_operator_{name}"), "Any.");
    let labels = ["namespace", "name", "result"];
    let probes = IntCounterVec::new(options("probes_total"), &labels).unwrap();
    let buckets = vec![0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
    let seconds = HistogramOpts::from(options("probe_seconds")).buckets(buckets);
    let seconds = HistogramVec::new(seconds, &labels[..2]).unwrap();
    let last_probe = options("proxy_last_probe_timestamp_seconds");
    let last_probe = IntGaugeVec::new(last_probe, &labels[..2]).unwrap();
    let library = Registry::new();
    library.register(Box::new(probes.clone())).unwrap();
    library.register(Box::new(seconds.clone())).unwrap();
    library.register(Box::new(last_probe.clone())).unwrap();

    let harness = Harness::new(WITH_PROXY_SERIES);
    let durations = [0, 50, 51, 100, 999, 2500, 10_000, 10_001];
    let target_failed = ProbeOutcome::TargetFailed(ProbeFailure::TimedOut);
    let mut proxies = Vec::new();
    for (name, outcomes) in [
        ("good", durations.map(success).to_vec()),
        (
            "mixed",
            vec![TIMEOUT, success(70), LOGIN_REFUSED, target_failed],
        ),
        ("dead", vec![TIMEOUT]),
        ("new", vec![]),
    ] {
        let proxy = harness.add(name, Some("eu"));
        for outcome in outcomes {
            harness.clock.advance(Duration::from_secs(30));
            harness.probe(&proxy, &outcome);
            let now = harness.clock.now().as_second();
            last_probe.with_label_values(&["a", name]).set(now);
            let failure = outcome.failure();
            let result = failure.map_or("ProbeSucceeded", ProbeFailure::reason);
            probes.with_label_values(&["a", name, result]).inc();
            if let ProbeOutcome::Succeeded { latency, .. } = outcome {
                let seconds = seconds.with_label_values(&["a", name]);
                seconds.observe(latency.as_secs_f64());
            }
        }
        proxies.push(proxy);
    }
    let scraped = scrape(&library);
    let expected: Vec<_> = scraped.lines().filter(|it| !it.starts_with('#')).collect();
    assert_eq!(harness.samples("{name="), expected);
}

#[test]
fn only_the_series_of_single_proxies_grow_with_the_fleet() {
    let scrape_fleet = |per_proxy: bool, size: usize| {
        let harness = Harness::new(per_proxy);
        let pools = [Some("eu"), None].into_iter().cycle().take(size);
        let add = |(index, pool)| harness.add(&format!("p-{index}"), pool);
        let proxies: Vec<_> = pools.enumerate().map(add).collect();
        for proxy in &proxies {
            harness.probe(proxy, &success(125));
        }
        let state = harness.metrics.shared.state.lock();
        let mut members = state.pools.values().flat_map(|pool| pool.members.values());
        assert!(members.all(|member| member.series.is_some() == per_proxy));
        drop(state);
        harness.samples("")
    };
    let small = scrape_fleet(ONLY_POOL_SERIES, 2);
    assert_eq!(scrape_fleet(ONLY_POOL_SERIES, 10_000).len(), small.len());

    let mut with_proxies = scrape_fleet(WITH_PROXY_SERIES, 1000);
    assert_eq!(with_proxies.len(), small.len() + SERIES_PER_PROXY * 1000);
    with_proxies.retain(|sample| !sample.contains("{name="));
    assert_eq!(with_proxies, scrape_fleet(ONLY_POOL_SERIES, 1000));
}

#[test]
fn a_pool_keeps_the_probes_of_former_members_until_the_last_one_is_gone() {
    let harness = Harness::new(WITH_PROXY_SERIES);
    let [old, new] = ["old", "new"].map(|name| harness.add(name, Some("eu")));
    harness.probe(&old, &success(1));
    harness.probe(&new, &success(1));
    drop(old);
    assert_eq!(harness.values("pool_probes_total"), [2]);
    assert_eq!(harness.values(r#"name="old""#), NO_SAMPLES);
    drop(new);
    assert_eq!(harness.values("namespace="), NO_SAMPLES);
}

#[test]
fn an_adopted_proxy_counts_for_its_new_pool_and_keeps_its_own_series() {
    let harness = Harness::new(WITH_PROXY_SERIES);
    let mut proxy = harness.add("p", None);
    harness.probe(&proxy, &LOGIN_REFUSED);
    assert_eq!(
        harness.values(r#"refused_proxies{namespace="a",pool=""}"#),
        [1]
    );
    proxy.set_pool(Some("eu"));
    assert_eq!(harness.values(r#"pool="""#), NO_SAMPLES);
    assert_eq!(harness.values("refused_proxies"), [1]);
    harness.probe(&proxy, &LOGIN_REFUSED);
    assert_eq!(harness.values("pool_probes_total"), [1]);
    assert_eq!(harness.values("probes_total{name="), [2]);
}

#[test]
fn a_new_proxy_takes_over_the_series_of_its_deleted_namesake() {
    let harness = Harness::new(WITH_PROXY_SERIES);
    let deleted = harness.add("p", Some("eu"));
    harness.probe(&deleted, &TIMEOUT);
    harness.probe(&deleted, &TIMEOUT);
    let new = harness.add("p", None);
    harness.probe(&new, &TIMEOUT);
    assert_eq!(harness.values("probes_total{name="), [1]);
    drop(deleted);
    assert_eq!(harness.values("probes_total{name="), [1]);
}

#[test]
fn a_refusal_counts_until_the_next_probe_and_for_at_least_five_minutes() {
    let harness = Harness::new(ONLY_POOL_SERIES);
    let [always, once, other] = ["a", "b", "c"].map(|name| harness.add(name, None));
    harness.probe(&always, &LOGIN_REFUSED);
    harness.probe(&once, &LOGIN_REFUSED);
    harness.probe(&other, &TIMEOUT);
    harness.clock.advance(Duration::from_mins(4));
    harness.probe(&once, &success(1));
    assert_eq!(harness.values("refused_proxies"), [2]);
    harness.clock.advance(Duration::from_mins(2));
    assert_eq!(harness.values("refused_proxies"), [1]);
    harness.probe(&always, &success(1));
    assert_eq!(harness.values("refused_proxies"), [0]);
}

#[test]
fn a_proxy_is_unprobed_ten_minutes_after_its_last_probe_or_after_it_was_added() {
    let harness = Harness::new(ONLY_POOL_SERIES);
    harness.clock.advance(Duration::from_hours(1));
    let [never, once, often] = ["a", "b", "c"].map(|name| harness.add(name, None));
    harness.probe(&once, &success(1));
    harness.clock.advance(Duration::from_mins(10));
    harness.probe(&often, &TIMEOUT);
    assert_eq!(harness.values("unprobed_proxies"), [0]);
    harness.clock.advance(Duration::from_secs(1));
    assert_eq!(harness.values("unprobed_proxies"), [2]);
    drop(never);
    assert_eq!(harness.values("unprobed_proxies"), [1]);
    once.probe_skipped(harness.clock.elapsed());
    assert_eq!(harness.values("unprobed_proxies"), [0]);
}

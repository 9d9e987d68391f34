//! Tests the AutoScaler of `config/samples/autoscaler.yaml` against simulated pods that come, go and lack the metric.
//!
//! Time advances in ticks. In each tick the ready pods share the load, and some have their request counter scraped. Each poll
//! computes what the server would answer, and lets the real code decide about the replicas. All times are in seconds.
//!
//! A replica serves a load of 100. Beside the assertions of each test, every poll asserts that a removal leaves enough replicas
//! for the true load.

mod pod;

use std::collections::VecDeque;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use jiff::{SignedDuration, Timestamp};
use proptest::prelude::*;
use scaling::{Memory, Now};

use self::pod::{Pod, Scrape};
use super::forecasts::Forecasters;
use super::profile::Responses;
use super::testing::{PolledMetric, answer, empty_answer};

/// The length of one step of the simulation.
const TICK: u32 = 5;
/// The time between two polls, in each of which the AutoScaler reads the metric and decides.
const POLL: u32 = 15;
/// How far VictoriaMetrics lags behind the present.
const VICTORIA_DELAY: u32 = 30;
/// How long a sample needs to reach a server that gets it by remote write.
const REMOTE_WRITE_DELAY: u32 = 15;
const MINUTE: u32 = 60;

/// The `targetPerReplica` of the sample AutoScaler.
const LOAD_PER_REPLICA: f64 = 100.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Server {
    Prometheus,
    /// A Prometheus that gets its samples late, from another one.
    RemoteWrite,
    VictoriaMetrics,
}

impl Server {
    /// The latest time of a sample that a query for the time `end` can see.
    fn newest_sample(self, end: f64) -> f64 {
        match self {
            Self::Prometheus | Self::VictoriaMetrics => end,
            Self::RemoteWrite => end - f64::from(REMOTE_WRITE_DELAY),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Setup {
    server: Server,
    scrape_interval: u32,
    /// The range of the `rate()` in the queries.
    range: u32,
    /// How long a new pod needs to become ready.
    start_up: u32,
    /// Whether the AutoScaler keeps the preset of the sample, or has the default settings.
    has_preset: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The number of pods that serve their share, and are not in the metric. They are the last to be removed.
    Missing(usize),
    /// One pod is missing for 35 s in every four minutes.
    Flaky,
    /// The server starts again without its data.
    EmptyRestart,
    /// The seconds between two replacements of a pod that is at least ten minutes old.
    Rollout(u32),
}

/// A workload, the server that scrapes it, and its AutoScaler.
struct Simulation {
    setup: Setup,
    metric: PolledMetric,
    forecasters: Forecasters,
    memory: Memory,
    now: u32,
    /// The oldest first. Removed pods stay while the server has their samples.
    pods: Vec<Pod>,
    /// The number of pods that were ever created.
    created: u32,
    replicas: u32,
    /// The true load of each tick.
    loads: Vec<f64>,
    /// When the replicas were changed last.
    changed_at: u32,
    /// The number of polls that could remove no replicas, because the value was incomplete.
    degraded_polls: u32,
}

impl Simulation {
    /// Starts with replicas that have served this load for ten minutes.
    fn new(setup: Setup, replicas: u32, load: f64) -> Self {
        let sample = include_str!("../../../config/samples/autoscaler.yaml");
        let (profile, scaler) = sample.split_once("\n---\n").unwrap();
        assert!(profile.contains("[4m]"));
        let profile = profile.replace("[4m]", &format!("[{}s]", setup.range));
        let profile = serde_saphyr::from_str(&profile).unwrap();
        let mut scaler: AutoScaler = serde_saphyr::from_str(scaler).unwrap();
        if !setup.has_preset {
            scaler.spec.preset = None;
        }
        let mut simulation = Self {
            setup,
            metric: PolledMetric::new(scaler, profile),
            forecasters: Forecasters::default(),
            memory: Memory::default(),
            now: 0,
            pods: Vec::new(),
            created: 0,
            replicas,
            loads: Vec::new(),
            changed_at: 0,
            degraded_polls: 0,
        };
        while simulation.now < 10 * MINUTE {
            simulation.tick(load, Fault::None);
        }
        simulation
    }

    /// Lets `seconds` pass with this load and fault, polling regularly.
    fn run(&mut self, seconds: u32, load: f64, fault: Fault) {
        if fault == Fault::EmptyRestart {
            for pod in &mut self.pods {
                pod.samples.clear();
            }
        }
        for _ in 0..seconds / TICK {
            self.tick(load, fault);
            if self.now.is_multiple_of(POLL) {
                self.poll();
            }
        }
    }

    fn live_pods(&mut self) -> impl DoubleEndedIterator<Item = &mut Pod> {
        self.pods.iter_mut().filter(|pod| !pod.is_removed)
    }

    fn count_ready(&mut self) -> u32 {
        let now = self.now;
        self.live_pods()
            .filter(|pod| pod.ready_at <= now)
            .map(|_| 1)
            .sum()
    }

    /// Advances by one tick: creates and removes pods, shares the load among the ready ones, and scrapes those that are due.
    fn tick(&mut self, load: f64, fault: Fault) {
        self.now += TICK;
        self.loads.push(load);
        let now = self.now;
        let interval = self.setup.scrape_interval;
        if let Fault::Rollout(period) = fault
            && now.is_multiple_of(period)
        {
            self.remove_old_pod();
        }
        self.follow_replicas();
        let missing = match fault {
            Fault::Missing(pods) => pods,
            Fault::Flaky => usize::from(now % (4 * MINUTE) < 35),
            Fault::None | Fault::EmptyRestart | Fault::Rollout(_) => 0,
        };
        let share = load * f64::from(TICK) / f64::from(self.count_ready().max(1));
        let ready = self.live_pods().filter(|pod| pod.ready_at <= now);
        for (index, pod) in ready.enumerate() {
            pod.requests += share;
            if index >= missing && (now + pod.phase).is_multiple_of(interval) {
                pod.samples.push_back(Scrape {
                    time: now.into(),
                    requests: pod.requests,
                });
            }
        }
        // No query reads samples that are six minutes old.
        for pod in &mut self.pods {
            pod.samples
                .retain(|scrape| f64::from(now) - scrape.time < 360.0);
        }
        self.pods
            .retain(|pod| !pod.is_removed || !pod.samples.is_empty());
    }

    /// Takes one step of a rollout: removes a pod that is ten minutes old, if over three quarters of the replicas are ready.
    fn remove_old_pod(&mut self) {
        if self.count_ready() <= (self.replicas * 3 / 4).max(1) {
            return;
        }
        let now = self.now;
        let old = self
            .live_pods()
            .find(|pod| pod.ready_at + 10 * MINUTE <= now);
        if let Some(old) = old {
            old.is_removed = true;
        }
    }

    /// Creates pods, or removes the newest, as a ReplicaSet does.
    fn follow_replicas(&mut self) {
        let wanted = usize::try_from(self.replicas).unwrap();
        for pod in self.live_pods().skip(wanted) {
            pod.is_removed = true;
        }
        for _ in self.live_pods().count()..wanted {
            self.created += 1;
            self.pods.push(Pod {
                ready_at: self.now + self.setup.start_up,
                phase: self.created * 7 * TICK,
                is_removed: false,
                requests: 0.0,
                samples: VecDeque::new(),
            });
        }
    }

    /// What the server would answer now to the queries of the sample's MetricProfile.
    fn query(&self) -> Responses {
        let now = f64::from(self.now);
        let end = match self.setup.server {
            Server::Prometheus | Server::RemoteWrite => now,
            Server::VictoriaMetrics => now - f64::from(VICTORIA_DELAY),
        };
        let rates = self.pods.iter().filter_map(|pod| pod.rate(self.setup, end));
        let times = self
            .pods
            .iter()
            .flat_map(|pod| &pod.samples)
            .map(|scrape| scrape.time)
            .filter(|time| *time <= self.setup.server.newest_sample(end));
        let result = |number: Option<f64>| number.map_or_else(empty_answer, answer);
        let sum = |a, b| a + b;
        Responses {
            asked: 0.0,
            value: result(rates.clone().reduce(sum)),
            arrival: None,
            in_flight: None,
            // `answer` dates each response at second 0, so the time of the last scrape is given relative to now.
            freshness: Some(result(times.reduce(f64::max).map(|time| time - now))),
            coverage: None,
            pods: Some(result(rates.map(|_| 1.0).reduce(sum))),
        }
    }

    /// Lets the AutoScaler decide, and asserts that a removal leaves enough replicas for the true load.
    fn poll(&mut self) {
        let replicas = self.replicas;
        let ready = self.count_ready();
        let responses = self.query();
        let value = self
            .metric
            .poll(self.now.into(), replicas, ready, responses);
        let monotonic = SignedDuration::from_secs(self.now.into());
        let now = Now {
            monotonic,
            clock_id: 1,
            wall: Timestamp::UNIX_EPOCH + monotonic,
        };
        let policy = &self.metric.policy;
        let target = scaling::Target { uid: "t", replicas };
        let measured = [value.measured_sample()];
        let forecasts = self
            .forecasters
            .observe(&self.metric.scaler, &measured, now.wall);
        let decision = scaling::evaluate(
            policy,
            target,
            &[value.sample],
            &forecasts,
            &mut self.memory,
            &now,
        );
        if decision.degraded {
            self.degraded_polls += 1;
        }
        if decision.desired != replicas {
            self.memory.record_write(&now, replicas, decision.desired);
            self.replicas = decision.desired;
            self.changed_at = self.now;
        }
        if self.replicas < replicas {
            let load = self.lasting_load();
            // The load of missing pods is an estimate, which may be a little off while the replicas change.
            assert!(
                f64::from(self.replicas) * LOAD_PER_REPLICA >= load * 0.97,
                "{replicas} replicas became {} at {} s, with a load of {load}: {value:?}",
                self.replicas,
                self.now
            );
        }
    }

    /// The part of the true load that the AutoScaler must know of by now. Even complete data show a rise only after the
    /// query's range, one scrape and the delay of VictoriaMetrics.
    fn lasting_load(&self) -> f64 {
        let seconds = self.setup.range + self.setup.scrape_interval + VICTORIA_DELAY;
        let ticks = usize::try_from(seconds / TICK).unwrap();
        let recent = self.loads.iter().rev().take(ticks).copied();
        recent.fold(f64::INFINITY, f64::min)
    }
}

/// The setups with the default settings, and with the range that the docs prescribe.
fn setups() -> Vec<Setup> {
    let mut setups = Vec::new();
    for server in [Server::Prometheus, Server::VictoriaMetrics] {
        for (scrape_interval, start_up) in [(15, 10), (30, 240), (60, 10), (60, 60)] {
            setups.push(Setup {
                server,
                scrape_interval,
                range: 4 * scrape_interval,
                start_up,
                has_preset: false,
            });
        }
    }
    setups
}

fn setups_with_and_without_preset() -> Vec<Setup> {
    let both = |setup| {
        [false, true].map(|has_preset| Setup {
            has_preset,
            ..setup
        })
    };
    setups().into_iter().flat_map(both).collect()
}

/// benches/README.md states these times for a range of two minutes. One of four minutes shows the fall two minutes later.
#[test]
fn twenty_replicas_become_two_in_the_documented_time() {
    let with_range = |minutes: u32, limits: [u32; 3]| {
        let range = minutes * MINUTE;
        let with_limits = move |setup| (Setup { range, ..setup }, limits);
        setups().into_iter().map(with_limits)
    };
    for (setup, limits) in with_range(2, [19, 25, 25]).chain(with_range(4, [21, 27, 27])) {
        for fault in [Fault::None, Fault::Flaky, Fault::Missing(1)] {
            // The load falls from what 20 replicas serve to `load`. Shrinking to 2 replicas may take `minutes`.
            for (load, minutes) in [50.0, 150.0, 195.0].into_iter().zip(limits) {
                let mut simulation = Simulation::new(setup, 20, 1950.0);
                simulation.run(6 * MINUTE, 1950.0, fault);
                let fell_at = simulation.now;
                simulation.run(45 * MINUTE, load, fault);
                let took = simulation.changed_at - fell_at;
                let case = format!("{setup:?}, {fault:?}, {load}: {took} s");
                assert_eq!(simulation.replicas, 2, "{case}");
                assert!(took <= minutes * MINUTE, "{case}");
                assert!(
                    fault != Fault::None || simulation.degraded_polls == 0,
                    "{case}"
                );
            }
        }
    }
}

/// With one scrape a minute, the newest sample is on its way at every fourth poll.
#[test]
fn late_samples_are_no_gap_and_remove_only_the_replicas_that_are_not_needed() {
    for has_preset in [false, true] {
        let setup = Setup {
            server: Server::RemoteWrite,
            scrape_interval: 60,
            range: 4 * MINUTE,
            start_up: 10,
            has_preset,
        };
        for (replicas, load, needed) in [(3, 150.0, 2), (9, 880.0, 9), (9, 450.0, 5)] {
            let mut simulation = Simulation::new(setup, replicas, load);
            simulation.run(25 * MINUTE, load, Fault::None);
            assert_eq!(simulation.degraded_polls, 0, "{setup:?}, {load}");
            assert_eq!(simulation.replicas, needed, "{setup:?}, {load}");
        }
    }
}

/// The load rises from 150 to 880, which needs 9 replicas. The new pods are missing in the metric at first, and no poll takes
/// that for a gap in the data.
#[test]
fn a_rise_is_no_outage_and_adds_no_replicas_for_pods_that_are_not_scraped_yet() {
    for setup in setups() {
        let mut simulation = Simulation::new(setup, 2, 150.0);
        let mut most = 0;
        for _ in 0..30 * MINUTE / POLL {
            simulation.run(POLL, 880.0, Fault::None);
            most = most.max(simulation.replicas);
        }
        assert_eq!(simulation.replicas, 9, "{setup:?}");
        assert_eq!(simulation.degraded_polls, 0, "{setup:?}");
        // The rates of old and new pods cover different periods, so their sum can be too high for a moment.
        assert!(most <= 14, "{setup:?}: {most}");
    }
}

#[test]
fn the_forecast_of_the_preset_does_not_follow_replicas_that_never_start() {
    for setup in setups() {
        let setup = Setup {
            has_preset: true,
            ..setup
        };
        let mut simulation = Simulation::new(setup, 4, 390.0);
        simulation.run(40 * MINUTE, 390.0, Fault::None);
        // The forecast has learned by now. From here on, new pods need a day to become ready.
        simulation.setup.start_up = 24 * 60 * MINUTE;
        simulation.run(30 * MINUTE, 590.0, Fault::None);
        // The load needs 6, and the forecast expects the rise to go on for a while.
        assert!(
            (6..=10).contains(&simulation.replicas),
            "{setup:?}: {}",
            simulation.replicas
        );
    }
}

/// The load always needs all 9 replicas, so they must never change: neither during a fault of 15 minutes, nor after it.
#[test]
fn nothing_is_removed_when_pods_are_missing_or_the_server_loses_its_data() {
    let faults = (1..=9).map(Fault::Missing).chain([Fault::EmptyRestart]);
    for fault in faults {
        for setup in setups() {
            let mut simulation = Simulation::new(setup, 9, 880.0);
            for (minutes, fault) in [(6, Fault::None), (15, fault), (15, Fault::None)] {
                simulation.run(minutes * MINUTE, 880.0, fault);
            }
            assert_eq!(simulation.changed_at, 0, "{setup:?}, {fault:?}");
        }
    }
}

#[test]
fn a_descent_with_missing_pods_stops_where_the_true_load_needs_it() {
    for setup in setups_with_and_without_preset() {
        // The load falls from 1950 to `load`, and the server loses its data. `before` seconds later, `missing` pods drop out of
        // the metric. In the last case, that is just when the descent begins.
        for (load, missing, before) in [
            (330.0, 2, 0),
            (640.0, 4, 0),
            (1052.0, 6, 0),
            (1052.0, 8, 485),
        ] {
            let mut simulation = Simulation::new(setup, 20, 1950.0);
            simulation.run(before, load, Fault::EmptyRestart);
            simulation.run(20 * MINUTE, load, Fault::Missing(missing));
            let replicas = f64::from(simulation.replicas);
            assert!(replicas * LOAD_PER_REPLICA >= load, "{setup:?}: {replicas}");
            // Up to 4 of 20 pods are a small gap, which still lets the workload shrink.
            if missing <= 4 {
                assert!(replicas < 20.0, "{setup:?}: {replicas}");
            }
        }
    }
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        2 => Just(Fault::None),
        4 => (1..12_usize).prop_map(Fault::Missing),
        1 => Just(Fault::Flaky),
        1 => Just(Fault::EmptyRestart),
        2 => (1..12_u32).prop_map(|ticks| Fault::Rollout(ticks * TICK)),
    ]
}

/// A load, and faults with their lengths.
fn period() -> impl Strategy<Value = (f64, Vec<(Fault, u32)>)> {
    let faults = proptest::collection::vec((fault(), TICK..10 * MINUTE), 1..6);
    (0.0..1900.0, faults)
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(39),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Every poll checks that a decrease leaves enough replicas for the true load.
    #[test]
    #[ignore = "group: slow"]
    fn no_sequence_removes_needed_replicas_or_prevents_shrinking_for_ever(
        setup in proptest::sample::select(setups_with_and_without_preset()),
        periods in proptest::collection::vec(period(), 1..5),
        last_load in 0.0..1900.0,
        last_fault in proptest::sample::select(vec![Fault::None, Fault::Flaky, Fault::Missing(1)]),
    ) {
        let mut simulation = Simulation::new(setup, 20, 1950.0);
        for (load, faults) in periods {
            for (fault, seconds) in faults {
                simulation.run(seconds, load, fault);
            }
        }
        simulation.run(35 * MINUTE, last_load, last_fault);
        // A forecast adds a margin for its recent errors. A new one is off while it learns.
        simulation.forecasters = Forecasters::default();
        simulation.run(15 * MINUTE, last_load, last_fault);
        // The load of a flaky pod may be counted twice, once measured and once estimated, which keeps one more replica.
        let spare = if last_fault == Fault::Flaky { 1.0 } else { 0.0 };
        let tolerance = simulation.metric.policy.metrics[0].behavior.down.tolerance;
        let enough = (last_load / LOAD_PER_REPLICA / (1.0 - tolerance)).ceil().max(2.0) + spare;
        prop_assert!(f64::from(simulation.replicas) <= enough, "{}", simulation.replicas);
    }
}

//! Property tests for what holds for every policy and every load. The checks use only the log of
//! samples and of changes of the replicas, never what the autoscaler remembers.
//!
//! A *poll* takes one sample of each metric, which is a load or a failure, and evaluates them. A
//! replica serves a load of 10 and loads stay below 600, so no load needs more than 60 replicas.

use jiff::{SignedDuration, Timestamp};
use proptest::prelude::*;
use scaling::{
    Amount, Behavior, Measurement, Memory, MetricFailure, MetricPolicy, Now, Policy, Rate, Sample,
    Target, evaluate,
};

/// One evaluation in the log: its time and samples, and the replicas before and after it.
#[derive(Clone, Debug)]
struct Entry {
    second: i64,
    samples: Vec<Sample>,
    before: u32,
    after: u32,
}

const POLL_SECONDS: i64 = 15;

fn amount() -> impl Strategy<Value = Amount> {
    prop_oneof![
        (1..20_u32).prop_map(Amount::replicas),
        (1..200_u32).prop_map(Amount::percent),
    ]
}

fn rate() -> impl Strategy<Value = Option<Rate>> {
    let rate = (1..20_u32, 1..600_i64).prop_map(|(replicas, window)| Rate {
        replicas,
        window: SignedDuration::from_secs(window),
    });
    proptest::option::of(rate)
}

fn behavior() -> impl Strategy<Value = Behavior> {
    let down = (0.0..0.5, 0..600_i64, amount(), rate());
    (amount(), rate(), down, 0..300_i64).prop_map(|(up_step, up_rate, down, interval)| {
        let mut behavior = Behavior::default();
        behavior.up.max_step = up_step;
        behavior.up.max_rate = up_rate;
        let (tolerance, window, step, rate) = down;
        behavior.down.tolerance = tolerance;
        behavior.down.stabilization = SignedDuration::from_secs(window);
        behavior.down.max_step = step;
        behavior.down.max_rate = rate;
        behavior.scale_down_min_interval = SignedDuration::from_secs(interval);
        behavior
    })
}

fn policy() -> impl Strategy<Value = Policy> {
    let metrics = proptest::collection::vec(behavior(), 1..3);
    (1..10_u32, 0..40_u32, metrics).prop_map(|(min, more, behaviors)| {
        let metrics = behaviors.into_iter().map(|behavior| MetricPolicy {
            target_per_replica: 10.0,
            advisory: false,
            behavior,
        });
        Policy {
            revision: 1,
            min_replicas: min,
            max_replicas: min + more,
            poll_interval: SignedDuration::from_secs(POLL_SECONDS),
            metrics: metrics.collect(),
            on_failure: None,
            floor: None,
            converge: false,
            has_unchecked_metric: false,
            paused_direction: None,
            wake_from_zero: false,
        }
    })
}

/// The samples of many polls, one for each metric and poll. Each value lasts for up to 49 polls, and a fifth are failures.
fn samples(metrics: usize) -> impl Strategy<Value = Vec<Sample>> {
    let value = prop_oneof![
        8 => (0.0..600.0).prop_map(|load| Measurement::Total(load).reading()),
        1 => Just(Err(MetricFailure::TimedOut)),
        1 => Just(Measurement::Total(f64::NAN).reading()),
    ];
    let phase = (proptest::collection::vec(value, metrics), 1..50_usize);
    proptest::collection::vec(phase, 1..12).prop_map(|phases| {
        phases
            .into_iter()
            .flat_map(|(samples, polls)| std::iter::repeat_n(samples, polls))
            .flatten()
            .collect()
    })
}

/// A policy, its samples, and the replicas at the start.
fn case() -> impl Strategy<Value = (Policy, Vec<Sample>, u32)> {
    policy().prop_flat_map(|policy| {
        let samples = samples(policy.metrics.len());
        (Just(policy), samples, 1..60_u32)
    })
}

fn now(second: i64) -> Now {
    let monotonic = SignedDuration::from_secs(second);
    Now {
        monotonic,
        clock_id: 1,
        wall: Timestamp::UNIX_EPOCH + monotonic,
    }
}

/// Evaluates, and writes the result as the controller does.
fn decide(
    policy: &Policy,
    memory: &mut Memory,
    samples: &[Sample],
    replicas: u32,
    second: i64,
) -> u32 {
    let target = Target {
        uid: "uid",
        replicas,
    };
    let desired = evaluate(policy, target, samples, &[], memory, &now(second)).desired;
    if desired != replicas {
        memory.record_write(&now(second), replicas, desired);
    }
    desired
}

/// Evaluates once for each poll, beginning with `start` replicas. `samples` has one for each metric
/// and poll.
fn run_polls(policy: &Policy, samples: &[Sample], start: u32) -> Vec<Entry> {
    let mut memory = Memory::default();
    let mut replicas = start;
    let mut log = Vec::new();
    for (samples, poll) in samples.chunks(policy.metrics.len()).zip(0_i64..) {
        let second = poll * POLL_SECONDS;
        let before = replicas;
        replicas = decide(policy, &mut memory, samples, before, second);
        log.push(Entry {
            second,
            samples: samples.to_vec(),
            before,
            after: replicas,
        });
    }
    log
}

/// The replicas that the highest load of an evaluation needs, without tolerance. A replica serves 10.
fn needed(entry: &Entry) -> u32 {
    let valid = entry.samples.iter().flatten();
    let needed = valid
        .map(|reading| (reading.load / 10.0).ceil())
        .fold(0.0, f64::max);
    (0..=60)
        .find(|replicas| f64::from(*replicas) >= needed)
        .unwrap()
}

/// Makes each change that only brought the replicas back within the bounds look like no change. Windows and rates do not apply
/// to those changes.
fn without_returns_to_bounds(mut log: Vec<Entry>, policy: &Policy) -> Vec<Entry> {
    for entry in &mut log {
        if entry.after == entry.before.clamp(policy.min_replicas, policy.max_replicas) {
            entry.before = entry.after;
        }
    }
    log
}

fn has_failure(entry: &Entry) -> bool {
    entry.samples.iter().any(Result::is_err)
}

/// The entries of the window that ends with this one, itself included.
fn window(log: &[Entry], end: &Entry, seconds: i64) -> impl Iterator<Item = Entry> {
    let inside = log
        .iter()
        .filter(move |entry| entry.second <= end.second && end.second - entry.second < seconds);
    inside.cloned().collect::<Vec<_>>().into_iter()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400,
        rng_seed: proptest::test_runner::RngSeed::Fixed(27),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_replicas_are_within_the_bounds_unless_a_metric_fails((policy, samples, start) in case()) {
        for entry in run_polls(&policy, &samples, start) {
            prop_assert!(entry.after >= policy.min_replicas, "{entry:?}");
            prop_assert!(entry.after <= policy.max_replicas || has_failure(&entry), "{entry:?}");
        }
    }

    #[test]
    fn nothing_is_raised_above_the_maximum((policy, samples, start) in case()) {
        for entry in run_polls(&policy, &samples, start) {
            let is_raised = entry.after > entry.before;
            prop_assert!(!is_raised || entry.after <= policy.max_replicas, "{entry:?}");
        }
    }

    #[test]
    fn nothing_shrinks_while_a_metric_fails((policy, samples, start) in case()) {
        for entry in run_polls(&policy, &samples, start) {
            prop_assert!(entry.after >= entry.before || !has_failure(&entry), "{entry:?}");
        }
    }

    #[test]
    fn a_decrease_follows_a_full_window_of_lower_recommendations(
        (policy, samples, start) in case()
    ) {
        let log = without_returns_to_bounds(run_polls(&policy, &samples, start), &policy);
        // The shortest window of the metrics holds for all of them.
        let windows = policy.metrics.iter().map(|metric| metric.behavior.down.stabilization.as_secs());
        let shortest = windows.min().unwrap();
        for entry in log.iter().filter(|entry| entry.after < entry.before) {
            // The log begins at second 0, so an earlier decrease would lack a full window.
            prop_assert!(entry.second >= shortest, "{entry:?}");
            // Within the window, no two polls in a row have failed, and no complete poll has needed more replicas.
            let mut failures = 0;
            for earlier in window(&log, entry, shortest) {
                failures = if has_failure(&earlier) { failures + 1 } else { 0 };
                prop_assert!(failures < 2, "{entry:?} after the failures at {earlier:?}");
                let needed = needed(&earlier).min(policy.max_replicas);
                prop_assert!(has_failure(&earlier) || needed <= entry.after, "{entry:?} {earlier:?}");
            }
        }
    }

    #[test]
    fn changes_keep_their_rates_and_intervals((policy, samples, start) in case()) {
        let log = without_returns_to_bounds(run_polls(&policy, &samples, start), &policy);
        for entry in &log {
            for metric in &policy.metrics {
                if let Some(rate) = metric.behavior.down.max_rate {
                    let window = window(&log, entry, rate.window.as_secs());
                    let removed: u32 = window.map(|e| e.before.saturating_sub(e.after)).sum();
                    prop_assert!(removed <= rate.replicas, "{entry:?}: {removed}");
                }
                if entry.after < entry.before {
                    // The interval before a decrease has no other decrease.
                    let interval = metric.behavior.scale_down_min_interval.as_secs();
                    let decreases = window(&log, entry, interval).filter(|e| e.after < e.before);
                    prop_assert!(decreases.count() <= 1, "{entry:?}");
                }
            }
            // Only the metrics that need an increase limit it. With one metric, we know which that is.
            if let [metric] = &policy.metrics[..]
                && entry.after > entry.before
                && let Some(rate) = metric.behavior.up.max_rate
            {
                let window = window(&log, entry, rate.window.as_secs());
                let added: u32 = window.map(|e| e.after.saturating_sub(e.before)).sum();
                prop_assert!(added <= rate.replicas, "{entry:?}: {added}");
            }
        }
    }

    #[test]
    fn a_second_evaluation_at_the_same_time_changes_nothing((policy, samples, start) in case()) {
        let mut memory = Memory::default();
        let mut replicas = start;
        for (samples, poll) in samples.chunks(policy.metrics.len()).zip(0_i64..) {
            replicas = decide(&policy, &mut memory, samples, replicas, poll * POLL_SECONDS);
            let again = decide(&policy, &mut memory, samples, replicas, poll * POLL_SECONDS);
            prop_assert_eq!(replicas, again, "at {} s", poll * POLL_SECONDS);
        }
    }

    #[test]
    fn lasting_demand_is_reached(policy in policy(), load in 0.0..600.0) {
        let samples = vec![Measurement::Total(load).reading(); policy.metrics.len()];
        let mut memory = Memory::default();
        let mut replicas = 1;
        // A rate limit allows at least one replica in 600 s, so 60 such windows are enough for any load.
        for poll in 0..60 * 600 / POLL_SECONDS {
            replicas = decide(&policy, &mut memory, &samples, replicas, poll * POLL_SECONDS);
        }
        let wanted = (load / 10.0).clamp(policy.min_replicas.into(), policy.max_replicas.into());
        prop_assert!(f64::from(replicas) >= wanted, "{replicas} of {wanted}");
    }
}

//! Tests the autoscaler's main promise for any sequence of faults: they never remove replicas that
//! the true load would have kept. An autoscaler whose metrics fail is compared with a twin that
//! always sees the true load.

use jiff::SignedDuration;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use scaling::{Amount, Measurement, Memory, MetricFailure, Policy, Reading, Sample};

use super::policy;
use crate::simulation::{Autoscaler, Engine};

const POLL_SECONDS: i64 = 15;

#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    /// There is no value.
    Failed(MetricFailure),
    /// The value has only this fraction of the load, and is marked as incomplete.
    Partial(f64),
    /// The process is killed before this poll.
    Crash,
    /// The spec is edited before this poll.
    Edit,
}

fn fault() -> impl Strategy<Value = Fault> {
    let failures = [
        MetricFailure::Empty,
        MetricFailure::Stale,
        MetricFailure::TimedOut,
    ];
    prop_oneof![
        40 => Just(Fault::None),
        6 => proptest::sample::select(failures.to_vec()).prop_map(Fault::Failed),
        4 => (0.0..1.0).prop_map(Fault::Partial),
        1 => Just(Fault::Crash),
        1 => Just(Fault::Edit),
    ]
}

/// The true load of each poll. It lasts for two polls at least: nobody can know of a load that only a failed poll would have seen.
fn loads() -> impl Strategy<Value = Vec<f64>> {
    let phases = proptest::collection::vec((0.0..2000.0, 2..30_usize), 1..15);
    phases.prop_map(|phases| {
        phases
            .into_iter()
            .flat_map(|(load, polls)| std::iter::repeat_n(load, polls))
            .collect()
    })
}

/// A policy in which only the stabilization window of this number of polls delays a decrease.
fn with_window(polls: i64) -> Policy {
    let mut policy = policy();
    let behavior = &mut policy.metrics[0].behavior;
    behavior.down.stabilization = SignedDuration::from_secs(polls * POLL_SECONDS);
    behavior.down.tolerance = 0.0;
    behavior.down.max_step = Amount::percent(100);
    behavior.up.max_step = Amount::replicas(20);
    behavior.scale_down_min_interval = SignedDuration::ZERO;
    policy
}

fn sample(load: f64, fault: Fault) -> Sample {
    match fault {
        Fault::None | Fault::Crash | Fault::Edit => Measurement::Total(load).reading(),
        Fault::Failed(failure) => Err(failure),
        Fault::Partial(part) => Ok(Reading {
            load: load * part,
            may_decrease: false,
        }),
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(27),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// The window has at most 11 polls. A longer one forgets values in groups, which could differ between the two autoscalers.
    #[test]
    #[ignore = "group: slow"]
    fn faults_never_remove_replicas_that_the_true_load_would_have_kept(
        window in 1..12_i64,
        loads in loads(),
        faults in proptest::collection::vec(fault(), 450),
    ) {
        let mut twin = Engine::new(with_window(window));
        let mut faulty = twin.clone();
        let mut twin_replicas = 20;
        let mut replicas = 20;
        for ((load, fault), poll) in loads.into_iter().zip(faults).zip(0..) {
            match fault {
                Fault::Crash => faulty.memory = Memory::default(),
                Fault::Edit => faulty.policy.revision += 1,
                Fault::None | Fault::Failed(_) | Fault::Partial(_) => {},
            }
            let now = SignedDuration::from_secs(poll * POLL_SECONDS);
            twin_replicas = twin.decide(now, &[sample(load, Fault::None)], twin_replicas);
            let before = replicas;
            replicas = faulty.decide(now, &[sample(load, fault)], before);
            prop_assert!(replicas >= twin_replicas.min(before), "poll {poll}: {before} to {replicas}, not {twin_replicas}");
        }
    }

    /// There is no load, and one poll in `every` fails. The replicas must still fall to the minimum of 2 soon after the window.
    /// As in reality, polls are a little late, and a query that times out may delay the next poll.
    #[test]
    fn single_failures_do_not_keep_replicas_for_ever(
        window in 1..240_i64,
        every in 2..30_i64,
        late_milliseconds in 1..1000_i64,
        timeout_polls in 1..=2_i32,
        is_partial: bool,
    ) {
        let mut engine = Engine::new(with_window(window));
        let failure = if is_partial { Fault::Partial(0.5) } else { Fault::Failed(MetricFailure::TimedOut) };
        let interval = SignedDuration::from_millis(POLL_SECONDS * 1000 + late_milliseconds);
        let mut now = SignedDuration::ZERO;
        let mut replicas = 20;
        for poll in 1..=window + 3 {
            let fails = poll % every == 0;
            let fault = if fails { failure } else { Fault::None };
            replicas = engine.decide(now, &[sample(0.0, fault)], replicas);
            now += interval * if fails { timeout_polls } else { 1 };
        }
        prop_assert_eq!(replicas, 2);
    }
}

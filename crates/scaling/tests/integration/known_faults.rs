//! Faults that users of other autoscalers have reported. Each test states what this engine does instead.
//!
//! Unless a test changes the policy, the workload has 2 to 20 replicas that serve a load of 100 each. It may grow by 4 replicas
//! or 100 % in a poll, and shrinks only after a window of five minutes. An *advisory* metric can only add replicas.
//!
//! A decrease removes one replica or 10 % per minute. A value may stay in a window for up to a twelfth longer than the window
//! lasts. Raising `policy.revision` stands for an edit of the AutoScaler, which clears its windows.

use jiff::{SignedDuration, Timestamp};
use scaling::{
    Amount, Behavior, Decision, Direction, FailureFloor, Measurement, Memory, MetricFailure,
    MetricPolicy, Now, Policy, Reading, Reason, Sample, Target, evaluate,
};

const TIMEOUT: Sample = Err(MetricFailure::TimedOut);

/// One metric with the default behavior, 100 per replica, and 2 to 20 replicas.
fn policy() -> Policy {
    Policy {
        revision: 1,
        min_replicas: 2,
        max_replicas: 20,
        poll_interval: SignedDuration::from_secs(15),
        metrics: vec![MetricPolicy {
            target_per_replica: 100.0,
            advisory: false,
            behavior: Behavior::default(),
        }],
        on_failure: None,
        floor: None,
        converge: false,
        has_unchecked_metric: false,
        paused_direction: None,
        wake_from_zero: false,
    }
}

fn load(value: f64) -> Sample {
    Measurement::Total(value).reading()
}

/// A workload with two metrics that is evaluated every 15 s. The tests call it the `target`, as the engine does.
struct Workload {
    policy: Policy,
    memory: Memory,
    replicas: u32,
    second: i64,
}

impl Workload {
    fn new(replicas: u32) -> Self {
        let mut policy = policy();
        policy.metrics.push(policy.metrics[0].clone());
        Self {
            policy,
            memory: Memory::default(),
            replicas,
            second: 0,
        }
    }

    /// Sets the *floor*: the least number of replicas after a metric has failed for five minutes.
    fn with_floor(mut self, replicas: u32) -> Self {
        self.policy.on_failure = Some(FailureFloor {
            replicas,
            after: SignedDuration::from_secs(300),
        });
        self
    }

    /// Makes one decision, applies it to the replicas, and moves on to the next poll.
    fn evaluate(&mut self, samples: [Sample; 2]) -> Decision {
        let monotonic = SignedDuration::from_secs(self.second);
        let now = Now {
            monotonic,
            clock_id: 1,
            wall: Timestamp::UNIX_EPOCH + monotonic,
        };
        let target = Target {
            uid: "uid",
            replicas: self.replicas,
        };
        let decision = evaluate(&self.policy, target, &samples, &[], &mut self.memory, &now);
        if decision.desired != self.replicas {
            self.memory
                .record_write(&now, self.replicas, decision.desired);
            self.replicas = decision.desired;
        }
        self.second += 15;
        decision
    }

    /// Evaluates with the same samples for `seconds`, and returns the replicas afterwards.
    fn run(&mut self, seconds: i64, samples: [Sample; 2]) -> u32 {
        for _ in 0..seconds / 15 {
            self.evaluate(samples);
        }
        self.replicas
    }
}

/// <https://github.com/kubernetes/kubernetes/issues/99394>
#[test]
fn nothing_shrinks_while_one_of_two_metrics_is_missing() {
    let mut target = Workload::new(10);
    assert_eq!(target.run(3600, [TIMEOUT, load(200.0)]), 10);
}

#[test]
fn an_unchecked_metric_adds_replicas_and_removes_none_even_after_a_floor() {
    let mut target = Workload::new(4);
    target.policy.min_replicas = 0;
    target.policy.has_unchecked_metric = true;
    assert_eq!(target.run(60, [load(900.0), load(0.0)]), 9);
    target.policy.floor = Some(12);
    assert_eq!(target.run(60, [load(900.0), load(0.0)]), 12);
    target.policy.floor = None;
    assert_eq!(target.run(3600, [load(0.0), load(0.0)]), 12);
    let decision = target.evaluate([load(0.0), load(0.0)]);
    assert_eq!(decision.reasons().last(), Some(Reason::MetricsUnchecked));
    assert!(!decision.degraded);
}

#[test]
fn a_lower_maximum_applies_at_once_although_a_metric_is_unchecked() {
    let mut target = Workload::new(12);
    target.policy.has_unchecked_metric = true;
    target.policy.max_replicas = 7;
    assert_eq!(target.evaluate([load(0.0), load(0.0)]).desired, 7);
    assert_eq!(target.run(3600, [load(0.0), load(0.0)]), 7);
}

#[test]
fn values_from_before_the_checks_do_not_count_as_an_observed_window() {
    let mut target = Workload::new(10);
    target.policy.has_unchecked_metric = true;
    assert_eq!(target.run(3600, [load(0.0), load(0.0)]), 10);
    target.policy.has_unchecked_metric = false;
    assert_eq!(target.run(300, [load(0.0), load(0.0)]), 10);
    assert_eq!(target.run(15, [load(0.0), load(0.0)]), 9);
}

/// <https://github.com/kubernetes/kubernetes/issues/61007>
///
/// The load needs 19 replicas. The first step doubles the 5, and the next one reaches 19.
#[test]
fn one_metric_can_add_replicas_in_steps_while_the_other_is_missing() {
    let mut target = Workload::new(5);
    let decision = target.evaluate([TIMEOUT, load(1900.0)]);
    assert_eq!(decision.desired, 10);
    assert!(decision.degraded);
    assert_eq!(target.run(60, [TIMEOUT, load(1900.0)]), 19);
}

/// <https://github.com/kedacore/keda/issues/3065>, <https://github.com/kedacore/keda/issues/965>
#[test]
fn a_source_that_is_down_for_an_hour_changes_nothing() {
    for failure in [MetricFailure::Empty, MetricFailure::Unavailable] {
        let mut target = Workload::new(17);
        assert_eq!(target.run(3600, [Err(failure); 2]), 17);
    }
}

/// <https://github.com/kedacore/keda/issues/6053>
///
/// A metric fails twice for just under five minutes, with one good poll between. The floor applies only when the second
/// failure has lasted for five minutes by itself.
#[test]
fn the_floor_needs_a_failure_without_interruption() {
    let mut target = Workload::new(3).with_floor(8);
    assert_eq!(target.run(285, [TIMEOUT, load(300.0)]), 3);
    target.run(15, [load(300.0); 2]);
    assert_eq!(target.run(285, [TIMEOUT, load(300.0)]), 3);
    assert_eq!(target.run(60, [TIMEOUT, load(300.0)]), 8);
}

/// <https://github.com/kedacore/keda/issues/5371>, <https://github.com/kedacore/keda/issues/6450>
///
/// Two failed metrics give a floor of 6, not 12. A target that already has more keeps them.
#[test]
fn the_floor_applies_once_for_all_metrics_and_never_shrinks() {
    for (replicas, result) in [(3, 6), (15, 15)] {
        let mut target = Workload::new(replicas).with_floor(6);
        assert_eq!(target.run(3600, [TIMEOUT; 2]), result);
    }
}

/// <https://github.com/kedacore/keda/issues/7411>
#[test]
fn the_floor_applies_to_a_pool_without_replicas() {
    let mut target = Workload::new(0).with_floor(2);
    target.policy.min_replicas = 0;
    assert_eq!(target.run(330, [TIMEOUT; 2]), 2);
}

/// <https://github.com/kubernetes/kubernetes/issues/126892>
#[test]
fn a_huge_value_gives_the_maximum() {
    let mut target = Workload::new(10);
    assert_eq!(target.run(60, [load(1e300); 2]), 20);
}

/// <https://github.com/kubernetes/kubernetes/issues/110278>
///
/// Somebody has set the replicas to 0, so even load adds none. With `wake_from_zero`, the minimum of 2 applies again.
#[test]
fn a_target_without_replicas_is_switched_off_unless_it_may_wake() {
    let mut target = Workload::new(0);
    let decision = target.evaluate([load(900.0); 2]);
    assert_eq!(
        decision.reasons().collect::<Vec<_>>(),
        [Reason::SwitchedOff]
    );
    assert_eq!(target.run(3600, [load(900.0); 2]), 0);
    target.policy.wake_from_zero = true;
    assert_eq!(target.run(60, [load(0.0); 2]), 2);
}

/// The autoscaler remembers that the change to 0 replicas was its own, so it follows a minimum that is raised later.
#[test]
fn a_pool_that_the_autoscaler_has_emptied_is_not_switched_off() {
    let mut target = Workload::new(3);
    target.policy.min_replicas = 0;
    assert_eq!(target.run(3600, [load(0.0); 2]), 0);
    target.policy.min_replicas = 2;
    assert_eq!(target.run(60, [load(0.0); 2]), 2);
}

/// The hour in which the target had no replicas does not count towards the window for scaling down.
#[test]
fn a_target_that_was_switched_off_is_observed_for_a_full_window() {
    let mut target = Workload::new(0);
    target.run(3600, [load(0.0); 2]);
    target.replicas = 5;
    assert_eq!(target.run(300, [load(0.0); 2]), 5);
    assert_eq!(target.run(300, [load(0.0); 2]), 2);
}

/// <https://github.com/kubernetes/kubernetes/issues/96671>
///
/// An empty window is filled with the present replicas. So after the start, and again after the edit, the increase comes only
/// when those have left the window, shortly after 300 s.
#[test]
fn the_window_for_increases_holds_for_a_new_and_for_an_edited_autoscaler() {
    let mut target = Workload::new(2);
    for metric in &mut target.policy.metrics {
        metric.behavior.up.stabilization = SignedDuration::from_secs(300);
    }
    assert_eq!(target.run(300, [load(600.0); 2]), 2);
    assert_eq!(target.run(45, [load(600.0); 2]), 6);
    target.policy.revision += 1;
    assert_eq!(target.run(300, [load(900.0); 2]), 6);
    assert_eq!(target.run(45, [load(900.0); 2]), 9);
    // A floor is no load, and does not wait.
    target.policy.revision += 1;
    target.policy.floor = Some(12);
    assert_eq!(target.run(15, [load(2000.0); 2]), 12);
}

/// The load needs 6 replicas for the whole window of 60 s. Then one incomplete value asks for only 1. If that counted, the
/// increase would have to wait for another window.
#[test]
fn an_incomplete_value_does_not_delay_an_increase() {
    let mut target = Workload::new(2);
    target.policy.metrics[0].behavior.up.stabilization = SignedDuration::from_secs(60);
    let partial = Ok(Reading {
        load: 100.0,
        may_decrease: false,
    });
    target.run(60, [load(600.0), load(0.0)]);
    target.run(15, [partial, load(0.0)]);
    assert_eq!(target.run(15, [load(600.0), load(0.0)]), 6);
}

/// Each `run` is a single poll. It is enough to go down to the maximum although no window has passed, and up to the minimum
/// although a step is one replica and the metrics fail.
#[test]
fn bounds_apply_at_once_whatever_windows_and_steps_say() {
    let mut target = Workload::new(40);
    assert_eq!(target.run(15, [load(4000.0); 2]), 20);
    target.policy.max_replicas = 10;
    assert_eq!(target.run(15, [load(0.0); 2]), 10);

    let mut target = Workload::new(2);
    target.policy.min_replicas = 15;
    target.policy.metrics[0].behavior.up.max_step = Amount::replicas(1);
    assert_eq!(target.run(15, [TIMEOUT; 2]), 15);
}

/// The target has 40 replicas, and the maximum is 20. It keeps them while a metric fails, and drops to 20 at the first good poll.
#[test]
fn a_lowered_maximum_waits_only_while_metrics_fail() {
    let mut target = Workload::new(40);
    let decision = target.evaluate([TIMEOUT, load(0.0)]);
    assert_eq!(decision.desired, 40);
    let reasons = decision.reasons();
    assert_eq!(reasons.filter(|r| *r == Reason::OutOfBounds).count(), 1);
    assert_eq!(target.run(15, [load(0.0); 2]), 20);
}

/// <https://github.com/kubernetes/kubernetes/issues/110034>
///
/// The target stays above its maximum of 20, because decreases are paused.
#[test]
fn a_paused_direction_also_holds_against_the_bounds() {
    let mut target = Workload::new(30);
    target.policy.paused_direction = Some(Direction::Down);
    assert_eq!(target.run(3600, [load(0.0); 2]), 30);
}

/// The advisory metric needs 18 replicas, and then fails. Its last value keeps them for the window of five minutes. After that
/// its failure prevents nothing, and the 2 replicas of the other metric remain.
#[test]
fn the_values_of_an_advisory_metric_count_until_they_expire() {
    let mut target = Workload::new(18);
    target.policy.metrics[1].advisory = true;
    for metric in &mut target.policy.metrics {
        metric.behavior.down.max_step = Amount::percent(100);
    }
    assert_eq!(target.run(600, [load(200.0), load(1800.0)]), 18);
    assert_eq!(target.run(285, [load(200.0), TIMEOUT]), 18);
    assert_eq!(target.run(75, [load(200.0), TIMEOUT]), 2);
}

#[test]
fn the_window_of_an_advisory_metric_holds_after_an_edit() {
    let mut target = Workload::new(18);
    target.policy.metrics[1].advisory = true;
    target.policy.metrics[1].behavior.down.stabilization = SignedDuration::from_secs(900);
    target.run(600, [load(200.0), load(1800.0)]);
    target.policy.revision += 1;
    // The edit has cleared what was observed, so the advisory metric keeps the present replicas for its 900 s.
    assert_eq!(target.run(900, [load(200.0); 2]), 18);
    assert!(target.run(120, [load(200.0); 2]) < 18);
}

//! The stages that keep the replicas within `minReplicas` and `maxReplicas`, and above the
//! *floors*, which are temporary minimums from a schedule, a boost or a long failure of the
//! metrics.
//!
//! A change of the bounds applies at once, because that is what someone who edits them expects.

use jiff::SignedDuration;

use crate::decision::{Reason, StageResult};
use crate::policy::{Direction, Policy};

/// Raises the replicas to the floor of a schedule or boost, and to the floor for failures if a metric has failed for long enough.
/// `failing_for` is None while no metric fails.
pub fn raise_to_floor(
    replicas: u32,
    policy: &Policy,
    failing_for: Option<SignedDuration>,
) -> StageResult {
    let floor = policy.floor.unwrap_or_default();
    let on_failure = policy
        .on_failure
        .filter(|floor| failing_for >= Some(floor.after))
        .map_or(0, |floor| floor.replicas);
    if replicas >= floor.max(on_failure) {
        StageResult::unchanged(replicas)
    } else if on_failure > floor {
        StageResult::changed(on_failure, Reason::FailureFloor)
    } else {
        StageResult::changed(floor, Reason::Floor)
    }
}

/// Applies `minReplicas` and `maxReplicas`. While metrics are missing (`degraded`), a target above `maxReplicas` is not
/// reduced, unless the policy has `converge`.
pub fn limit_to_bounds(
    replicas: u32,
    policy: &Policy,
    current: u32,
    degraded: bool,
) -> StageResult {
    let maximum = policy.max_replicas;
    let waits_for_metrics = degraded && current > maximum && !policy.converge;
    if replicas < policy.min_replicas {
        StageResult::changed(policy.min_replicas, Reason::TooFewReplicas)
    } else if replicas > maximum && waits_for_metrics {
        StageResult::changed(current, Reason::OutOfBounds)
    } else if replicas > maximum {
        StageResult::changed(maximum, Reason::TooManyReplicas)
    } else {
        StageResult::unchanged(replicas)
    }
}

/// Brings a target that is outside of the bounds back at once: no window, interval or step delays that. `bounded` is the
/// result of [`limit_to_bounds`], which is above `maxReplicas` while a reduction has to wait for the metrics.
pub fn enforce_bounds(replicas: u32, policy: &Policy, bounded: u32) -> StageResult {
    let highest = policy.max_replicas.max(bounded);
    let enforced = replicas.min(highest).max(policy.min_replicas);
    if enforced == replicas {
        StageResult::unchanged(replicas)
    } else {
        StageResult::changed(enforced, Reason::BoundsEnforced)
    }
}

/// Keeps the replicas if the policy pauses the direction in which they would change.
pub fn keep_paused_direction(replicas: u32, policy: &Policy, current: u32) -> StageResult {
    let is_paused = match policy.paused_direction {
        Some(Direction::Up) => replicas > current,
        Some(Direction::Down) => replicas < current,
        None => false,
    };
    if is_paused {
        StageResult::changed(current, Reason::DirectionPaused)
    } else {
        StageResult::unchanged(replicas)
    }
}

/// Never raises above `maxReplicas`, whatever the other stages say.
pub fn never_raise_above_maximum(replicas: u32, policy: &Policy, current: u32) -> StageResult {
    let highest = policy.max_replicas.max(current);
    if replicas > highest {
        StageResult::changed(highest, Reason::TooManyReplicas)
    } else {
        StageResult::unchanged(replicas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::FailureFloor;
    use crate::stages::tests::policy;

    #[test]
    fn the_failure_floor_applies_after_its_time_and_only_raises() {
        let mut policy = policy();
        policy.on_failure = Some(FailureFloor {
            replicas: 6,
            after: SignedDuration::from_secs(300),
        });
        for (replicas, failing_for, result) in [
            (2, None, 2),
            (2, Some(299), 2),
            (2, Some(300), 6),
            (0, Some(300), 6),
            (40, Some(300), 40),
        ] {
            let failing_for = failing_for.map(SignedDuration::from_secs);
            let floor = raise_to_floor(replicas, &policy, failing_for);
            assert_eq!(floor.replicas, result, "{replicas}, {failing_for:?}");
        }
    }

    #[test]
    fn the_present_floor_only_raises_and_the_highest_floor_counts() {
        let mut policy = policy();
        policy.floor = Some(5);
        policy.on_failure = Some(FailureFloor {
            replicas: 8,
            after: SignedDuration::from_secs(300),
        });
        for (replicas, failing_for, result, reason) in [
            (2, None, 5, Some(Reason::Floor)),
            (7, None, 7, None),
            (2, Some(300), 8, Some(Reason::FailureFloor)),
        ] {
            let failing_for = failing_for.map(SignedDuration::from_secs);
            let floor = raise_to_floor(replicas, &policy, failing_for);
            assert_eq!(
                (floor.replicas, floor.reason),
                (result, reason),
                "{replicas}, {failing_for:?}"
            );
        }
    }

    #[test]
    fn a_target_above_the_maximum_is_reduced_without_metrics_only_on_request() {
        let mut policy = policy();
        let degraded = true;
        assert_eq!(limit_to_bounds(30, &policy, 30, degraded).replicas, 30);
        policy.converge = true;
        assert_eq!(limit_to_bounds(30, &policy, 30, degraded).replicas, 20);
    }

    #[test]
    fn results_stay_within_the_bounds_and_missing_metrics_keep_what_is_above() {
        use Reason::{OutOfBounds, TooFewReplicas, TooManyReplicas};
        let policy = policy(); // 2 to 20
        for (replicas, current, degraded, result, reason) in [
            (5, 5, false, 5, None),
            (1, 5, false, 2, Some(TooFewReplicas)),
            (100, 5, false, 20, Some(TooManyReplicas)),
            (30, 30, false, 20, Some(TooManyReplicas)),
            (30, 30, true, 30, Some(OutOfBounds)),
            (40, 30, true, 30, Some(OutOfBounds)),
            (1, 1, true, 2, Some(TooFewReplicas)),
        ] {
            let bounded = limit_to_bounds(replicas, &policy, current, degraded);
            assert_eq!(
                (bounded.replicas, bounded.reason),
                (result, reason),
                "{replicas} at {current}, degraded: {degraded}"
            );
        }
    }

    #[test]
    fn a_paused_direction_rests_while_the_other_works() {
        let mut policy = policy();
        for (paused, up, down) in [
            (None, 8, 3),
            (Some(Direction::Up), 5, 3),
            (Some(Direction::Down), 8, 5),
        ] {
            policy.paused_direction = paused;
            assert_eq!(keep_paused_direction(8, &policy, 5).replicas, up);
            assert_eq!(keep_paused_direction(3, &policy, 5).replicas, down);
        }
    }

    #[test]
    fn nothing_is_raised_above_the_maximum_and_a_target_above_it_is_not_raised_further() {
        let policy = policy();
        for (replicas, current, result) in [(21, 5, 20), (30, 30, 30), (31, 30, 30), (19, 30, 19)] {
            let limited = never_raise_above_maximum(replicas, &policy, current);
            assert_eq!(limited.replicas, result, "{replicas} at {current}");
        }
    }
}

//! The two stages that delay a decrease of the replicas. One waits until a full stabilization
//! window recommends it, and the other keeps a minimum time since the last decrease.

use jiff::SignedDuration;

use crate::decision::{MetricDecision, Reason, StageResult};
use crate::memory::{Memory, Now};
use crate::policy::Policy;

/// Reduces the replicas only to the largest recommendation of the window, and only after a full window has been
/// observed. Each metric has its own window.
pub fn stabilize_decrease(
    replicas: u32,
    policy: &Policy,
    current: u32,
    metrics: &[MetricDecision],
    memory: &Memory,
    now: &Now,
) -> StageResult {
    if replicas >= current {
        return StageResult::unchanged(replicas);
    }
    let mut wait = SignedDuration::ZERO;
    let mut highest = replicas;
    for ((metric, decision), observed) in policy.metrics.iter().zip(metrics).zip(memory.metrics()) {
        // Nothing waits for an advisory metric. If it fails, its earlier values count until they leave its window.
        if !decision.advisory {
            let needed = metric.behavior.observation_before_decrease();
            wait = wait.max(needed - observed.observed_for(now.monotonic));
        }
        highest = highest.max(observed.highest().unwrap_or(0).min(policy.max_replicas));
    }
    if wait.is_positive() {
        StageResult::waiting(current, Reason::WindowIncomplete, wait)
    } else if highest > replicas {
        StageResult::changed(highest.min(current), Reason::Stabilizing)
    } else {
        StageResult::unchanged(replicas)
    }
}

/// Keeps the minimum time between two decreases, the longest one of the metrics.
pub fn limit_decrease_interval(
    replicas: u32,
    policy: &Policy,
    current: u32,
    memory: &Memory,
    now: &Now,
) -> StageResult {
    if replicas >= current {
        return StageResult::unchanged(replicas);
    }
    let interval = policy
        .metrics
        .iter()
        .map(|metric| metric.behavior.scale_down_min_interval)
        .max()
        .unwrap_or_default();
    match memory.since_last_decrease(now) {
        Some(since) if since < interval => {
            let wait = interval - since;
            StageResult::waiting(current, Reason::ScaleDownIntervalLimited, wait)
        },
        Some(_) | None => StageResult::unchanged(replicas),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stages::tests::{at, decision, observed, policy};

    #[test]
    fn a_decrease_waits_for_a_full_window_and_goes_to_its_largest_recommendation() {
        use Reason::{Stabilizing, WindowIncomplete};
        let policy = policy();
        let low = |_| 4;
        let higher_at_first = |second| if second < 100 { 7 } else { 4 };
        let polls = |from: i64, to: i64| (from..=to).step_by(15);
        // The polls of the first 300 s, without those between `from` and `to`.
        let missing = |from: i64, to: i64| polls(0, 300).filter(move |s| *s < from || *s > to);
        // The workload has 10 replicas, the metric recommends 4, and the window lasts for 300 s.
        for (case, memory, seconds, result, reason) in [
            (
                "too short",
                observed(&policy, polls(0, 285), low),
                285,
                10,
                Some(WindowIncomplete),
            ),
            (
                "long enough",
                observed(&policy, polls(0, 300), low),
                300,
                4,
                None,
            ),
            (
                "a higher recommendation",
                observed(&policy, polls(0, 300), higher_at_first),
                300,
                7,
                Some(Stabilizing),
            ),
            (
                "one value missing",
                observed(&policy, missing(150, 150), low),
                300,
                4,
                None,
            ),
            (
                "two values missing",
                observed(&policy, missing(150, 165), low),
                300,
                10,
                Some(WindowIncomplete),
            ),
        ] {
            let now = at(seconds);
            let stable = stabilize_decrease(4, &policy, 10, &[decision(4)], &memory, &now);
            assert_eq!((stable.replicas, stable.reason), (result, reason), "{case}");
        }
    }

    #[test]
    fn frequent_polls_do_not_make_a_short_gap_restart_the_window() {
        let mut policy = policy();
        policy.poll_interval = SignedDuration::from_secs(5);
        // The values pause after second 150. A gap of up to 35 s is tolerated, and a longer one restarts the window.
        for (next_value, result) in [(180, 4), (195, 10)] {
            let polls = (0..=150).step_by(5).chain((next_value..=300).step_by(5));
            let memory = observed(&policy, polls, |_| 4);
            let stable = stabilize_decrease(4, &policy, 10, &[decision(4)], &memory, &at(300));
            assert_eq!(stable.replicas, result, "{next_value}");
        }
    }

    #[test]
    fn an_increase_does_not_wait() {
        let now = at(0);
        let metrics = [decision(12)];
        let memory = Memory::default();
        let stable = stabilize_decrease(12, &policy(), 10, &metrics, &memory, &now);
        assert_eq!(stable, StageResult::unchanged(12));
    }

    #[test]
    fn decreases_keep_their_minimum_interval() {
        let policy = policy();
        let mut memory = Memory::default();
        // The last decrease is at second 100, so the default interval of 60 s allows the next one at second 160.
        memory.record_write(&at(100), 8, 7);
        memory.record_write(&at(115), 7, 9);
        for (replicas, seconds, result) in [(4, 159, 9), (4, 160, 4), (12, 101, 12)] {
            let limited = limit_decrease_interval(replicas, &policy, 9, &memory, &at(seconds));
            assert_eq!(limited.replicas, result, "{replicas} at {seconds} s");
        }
        let limited = limit_decrease_interval(4, &policy, 9, &memory, &at(130));
        assert_eq!(limited.wait, Some(SignedDuration::from_secs(30)));
    }
}

//! The stage that limits how many replicas are added or removed within a poll interval, and within
//! a longer window.

use std::cmp::Ordering;

use crate::decision::{MetricDecision, Reason, StageResult};
use crate::memory::{Memory, Now};
use crate::policy::{Direction, MetricPolicy, Policy};
use crate::stages::needed;

/// Limits the change from `current` to `replicas`. Each metric has its own limits, and the strictest one applies. For an
/// increase, only the metrics that need more replicas count. For a decrease, all do.
///
/// All changes within a poll interval count as one step, because an event may cause an early evaluation.
pub fn limit_step(
    replicas: u32,
    policy: &Policy,
    current: u32,
    metrics: &[MetricDecision],
    memory: &Memory,
    now: &Now,
) -> StageResult {
    let direction = match replicas.cmp(&current) {
        Ordering::Greater => Direction::Up,
        Ordering::Less => Direction::Down,
        Ordering::Equal => return StageResult::unchanged(replicas),
    };
    let already_changed = memory.changed_within(direction, policy.poll_interval, now);
    let step_start = match direction {
        Direction::Up => current.saturating_sub(already_changed),
        Direction::Down => current.saturating_add(already_changed),
    };
    let (step_reason, rate_reason) = match direction {
        Direction::Up => (Reason::ScaleUpStepLimited, Reason::ScaleUpRateLimited),
        Direction::Down => (Reason::ScaleDownStepLimited, Reason::ScaleDownRateLimited),
    };

    let mut change = Change {
        size: replicas.abs_diff(current),
        limited_by: None,
    };
    for metric in limiting_metrics(policy, metrics, direction, step_start) {
        let behavior = match direction {
            Direction::Up => &metric.behavior.up,
            Direction::Down => &metric.behavior.down,
        };
        let whole_step = behavior.max_step.step(step_start);
        change.limit_to(whole_step.saturating_sub(already_changed), step_reason);
        if let Some(rate) = behavior.max_rate {
            let changed_in_window = memory.changed_within(direction, rate.window, now);
            change.limit_to(rate.replicas.saturating_sub(changed_in_window), rate_reason);
        }
    }
    StageResult {
        replicas: match direction {
            Direction::Up => current.saturating_add(change.size),
            Direction::Down => current.saturating_sub(change.size),
        },
        reason: change.limited_by,
        wait: None,
    }
}

/// A number of replicas to add or to remove.
struct Change {
    size: u32,
    /// The strictest limit that has reduced it.
    limited_by: Option<Reason>,
}

impl Change {
    fn limit_to(&mut self, allowed: u32, reason: Reason) {
        if allowed < self.size {
            self.size = allowed;
            self.limited_by = Some(reason);
        }
    }
}

/// The metrics whose limits apply to a step that has begun at `step_start` replicas.
fn limiting_metrics<'a>(
    policy: &'a Policy,
    decisions: &'a [MetricDecision],
    direction: Direction,
    step_start: u32,
) -> impl Iterator<Item = &'a MetricPolicy> {
    let needs_more = move |metric: &MetricPolicy, decision: &MetricDecision| {
        let load = decision.sample.map_or(0.0, |reading| reading.load);
        needed(metric, load) > f64::from(step_start)
    };
    let metrics = policy.metrics.iter().zip(decisions);
    let do_all_limit = match direction {
        Direction::Down => true,
        // An increase that no metric needs comes from a floor, and then all metrics limit it.
        Direction::Up => !metrics
            .clone()
            .any(|(metric, decision)| needs_more(metric, decision)),
    };
    metrics
        .filter(move |&(metric, decision)| do_all_limit || needs_more(metric, decision))
        .map(|(metric, _)| metric)
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;
    use crate::policy::{Amount, Rate};
    use crate::stages::tests::{at, decision, policy};

    #[test]
    fn a_step_is_a_number_or_a_percentage_of_the_replicas() {
        let mut policy = policy();
        for (step, current, wanted, result) in [
            (Amount::replicas(4), 2, 20, 6),
            (Amount::replicas(4), 2, 5, 5),
            (Amount::percent(50), 10, 20, 15),
            (Amount::percent(10), 1, 20, 2),
            (Amount::replicas(3), 20, 2, 17),
            (Amount::percent(10), 15, 2, 13),
        ] {
            policy.metrics[0].behavior.up.max_step = step;
            policy.metrics[0].behavior.down.max_step = step;
            let metrics = [decision(wanted)];
            let limited = limit_step(
                wanted,
                &policy,
                current,
                &metrics,
                &Memory::default(),
                &at(0),
            );
            assert_eq!(limited.replicas, result, "{step:?} from {current}");
        }
    }

    #[test]
    fn an_early_evaluation_does_not_add_a_second_step() {
        let policy = policy(); // At most 4 or 100 %.
        let mut memory = Memory::default();
        memory.record_write(&at(0), 2, 6);
        for (seconds, result) in [(0, 6), (14, 6), (15, 12)] {
            let metrics = [decision(20)];
            let limited = limit_step(20, &policy, 6, &metrics, &memory, &at(seconds));
            assert_eq!(limited.replicas, result, "after {seconds} s");
        }
    }

    #[test]
    fn the_rate_counts_all_changes_within_its_window() {
        let mut policy = policy();
        let rate = Rate {
            replicas: 5,
            window: SignedDuration::from_secs(60),
        };
        policy.metrics[0].behavior.up.max_rate = Some(rate);
        policy.metrics[0].behavior.down.max_rate = Some(rate);
        let mut memory = Memory::default();
        // 3 replicas were added at second 0. So 2 more may be added to the 8 until second 60, and 5 from then on.
        memory.record_write(&at(0), 6, 9);
        memory.record_write(&at(20), 9, 8);
        for (wanted, seconds, result, reason) in [
            (20, 40, 10, Some(Reason::ScaleUpRateLimited)),
            (20, 60, 13, Some(Reason::ScaleUpRateLimited)),
            (9, 40, 9, None),
        ] {
            let metrics = [decision(wanted)];
            let limited = limit_step(wanted, &policy, 8, &metrics, &memory, &at(seconds));
            assert_eq!(
                (limited.replicas, limited.reason),
                (result, reason),
                "{wanted} at {seconds} s"
            );
        }
    }

    #[test]
    fn the_strictest_metric_that_asks_limits_an_increase() {
        let mut policy = policy();
        policy.metrics.push(policy.metrics[0].clone());
        policy.metrics[0].behavior.up.max_step = Amount::replicas(1);
        policy.metrics[1].behavior.up.max_step = Amount::replicas(3);
        for (case, metrics, result) in [
            ("both ask", [decision(20), decision(20)], 9),
            ("the second asks", [decision(2), decision(20)], 11),
            ("a floor asks", [decision(2), decision(2)], 9),
        ] {
            let memory = Memory::default();
            let limited = limit_step(20, &policy, 8, &metrics, &memory, &at(0));
            assert_eq!(limited.replicas, result, "{case}");
        }
    }
}

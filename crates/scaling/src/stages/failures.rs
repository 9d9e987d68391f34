//! The stages that combine the recommendations of all metrics, and keep the replicas from shrinking
//! while a metric has no complete value, or is not checked.

use crate::decision::{MetricDecision, Reason, StageResult};
use crate::policy::Policy;

/// Takes the largest recommendation. Without any, the replicas stay.
pub fn choose_largest(metrics: &[MetricDecision], current: u32) -> StageResult {
    let largest = metrics.iter().filter_map(|metric| metric.recommended).max();
    StageResult::unchanged(largest.unwrap_or(current))
}

/// Prevents a decrease while a metric fails or has a value that may be too low, because that metric
/// may be the one with the load. The others can still raise the replicas. An advisory metric, which
/// can only raise, never prevents anything.
pub fn limit_to_valid_metrics(
    recommended: u32,
    metrics: &[MetricDecision],
    current: u32,
) -> StageResult {
    let is_complete = metrics
        .iter()
        .filter(|metric| !metric.advisory)
        .all(|metric| match metric.sample {
            Ok(reading) => reading.may_decrease,
            Err(_) => false,
        });
    if is_complete {
        return StageResult::unchanged(recommended);
    }
    let all_failed = metrics.iter().all(|metric| metric.sample.is_err());
    let reason = if all_failed {
        Reason::AllMetricsFailed
    } else {
        Reason::MetricsPartiallyUnavailable
    };
    StageResult::changed(recommended.max(current), reason)
}

/// Prevents a decrease if a metric is unchecked, because its low value may come from missing data.
/// Replicas above `maxReplicas` still go: somebody has asked for that, and no recovery is to come.
pub fn keep_while_unchecked(replicas: u32, policy: &Policy, current: u32) -> StageResult {
    let kept = current.min(policy.max_replicas);
    if policy.has_unchecked_metric && replicas < kept {
        StageResult::changed(kept, Reason::MetricsUnchecked)
    } else {
        StageResult::unchanged(replicas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::{MetricFailure, Reading};

    fn valid(recommended: u32) -> MetricDecision {
        MetricDecision {
            sample: Ok(Reading {
                load: f64::from(recommended),
                may_decrease: true,
            }),
            recommended: Some(recommended),
            advisory: false,
        }
    }

    /// A metric whose value is stale, so that it may add replicas but not remove any.
    fn old(recommended: u32) -> MetricDecision {
        MetricDecision {
            sample: Ok(Reading {
                load: f64::from(recommended),
                may_decrease: false,
            }),
            ..valid(recommended)
        }
    }

    fn failed() -> MetricDecision {
        MetricDecision {
            sample: Err(MetricFailure::TimedOut),
            recommended: None,
            advisory: false,
        }
    }

    fn advisory(metric: MetricDecision) -> MetricDecision {
        MetricDecision {
            advisory: true,
            ..metric
        }
    }

    #[test]
    fn with_a_failed_metric_the_others_can_raise_and_not_lower() {
        use Reason::{AllMetricsFailed, MetricsPartiallyUnavailable};
        for (case, metrics, replicas, reason) in [
            ("both valid", vec![valid(3), valid(5)], 5, None),
            (
                "one failed, one up",
                vec![failed(), valid(14)],
                14,
                Some(MetricsPartiallyUnavailable),
            ),
            (
                "one failed, one down",
                vec![failed(), valid(3)],
                10,
                Some(MetricsPartiallyUnavailable),
            ),
            (
                "all failed",
                vec![failed(), failed()],
                10,
                Some(AllMetricsFailed),
            ),
            (
                "an old value says down",
                vec![old(3), valid(4)],
                10,
                Some(MetricsPartiallyUnavailable),
            ),
            (
                "an old value says up",
                vec![old(12), valid(4)],
                12,
                Some(MetricsPartiallyUnavailable),
            ),
            (
                "an advisory metric failed",
                vec![advisory(failed()), valid(3)],
                3,
                None,
            ),
            (
                "an advisory metric raises",
                vec![advisory(valid(12)), valid(3)],
                12,
                None,
            ),
            (
                "only the advisory metric is valid and says down",
                vec![advisory(valid(3)), failed()],
                10,
                Some(MetricsPartiallyUnavailable),
            ),
        ] {
            let current = 10;
            let largest = choose_largest(&metrics, current);
            let result = limit_to_valid_metrics(largest.replicas, &metrics, current);
            assert_eq!(
                (result.replicas, result.reason),
                (replicas, reason),
                "{case}"
            );
        }
    }
}

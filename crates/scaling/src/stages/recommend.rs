//! Computes how many replicas the load of one metric needs, and delays an increase until it has
//! lasted for the window for scaling up.

use crate::decision::{MetricDecision, Reason, StageResult};
use crate::memory::Memory;
use crate::policy::MetricPolicy;

/// The fraction that is subtracted from a result before it is rounded up, because dividing floats can give
/// 3.0000000000000004 in place of 3.
const ROUNDING_ERROR: f64 = 1e-9;

/// The replicas that this load needs, including the headroom of spare replicas. If that is within the tolerance of `current`,
/// it returns `current`.
pub fn recommend(metric: &MetricPolicy, load: f64, current: u32) -> u32 {
    let behavior = &metric.behavior;
    let needed = needed(metric, load);
    let ratio = needed / f64::from(current);
    let is_tolerated =
        ratio >= 1.0 - behavior.down.tolerance && ratio <= 1.0 + behavior.up.tolerance;
    if is_tolerated {
        return current;
    }
    to_replicas((needed * (1.0 - ROUNDING_ERROR)).ceil())
}

/// The exact need, such as 2.4 replicas.
pub(crate) fn needed(metric: &MetricPolicy, load: f64) -> f64 {
    let for_load = load / metric.target_per_replica;
    for_load + metric.behavior.headroom.of(for_load)
}

/// Converts a float to a number of replicas, between 0 and the largest number that Kubernetes accepts. A fraction is cut off.
#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the value is clamped first"
)]
pub fn to_replicas(value: f64) -> u32 {
    value.clamp(0.0, f64::from(i32::MAX)) as u32
}

/// Raises the replicas only as far as one of the metrics has asked for during its whole window for scaling up.
pub fn stabilize_increase(
    replicas: u32,
    current: u32,
    metrics: &[MetricDecision],
    memory: &Memory,
) -> StageResult {
    let lasting = metrics
        .iter()
        .zip(memory.metrics())
        .filter_map(|(metric, observed)| {
            Some(delay_increase(
                metric.recommended?,
                observed.lowest(),
                current,
            ))
        });
    match lasting.max() {
        Some(lasting) if lasting < replicas => {
            StageResult::changed(lasting, Reason::ScaleUpStabilizing)
        },
        Some(_) | None => StageResult::unchanged(replicas),
    }
}

/// Delays an increase until all recommendations of the window for scaling up ask for it. `lowest` is their smallest.
fn delay_increase(recommended: u32, lowest: Option<u32>, current: u32) -> u32 {
    match lowest {
        Some(lowest) if recommended > current => lowest.max(current),
        Some(_) | None => recommended,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{Amount, Behavior};

    fn metric(target_per_replica: f64, change: impl Fn(&mut Behavior)) -> MetricPolicy {
        let mut behavior = Behavior::default();
        change(&mut behavior);
        MetricPolicy {
            target_per_replica,
            advisory: false,
            behavior,
        }
    }

    #[test]
    fn the_load_is_divided_by_the_target_and_rounded_up() {
        for (load, target, current, replicas) in [
            (900.0, 100.0, 2, 9),
            (901.0, 100.0, 2, 10),
            (10_000.0, 100.0, 2, 100),
            (0.0, 100.0, 2, 0),
            (0.0, 100.0, 0, 0),
            (1.0, 100.0, 0, 1),
            (0.3, 0.1, 2, 3),
            (0.1 + 0.2, 0.1, 2, 3),
            (1e300, 0.1, 2, i32::MAX.unsigned_abs()),
        ] {
            let recommended = recommend(&metric(target, |_| ()), load, current);
            assert_eq!(recommended, replicas, "{load} / {target} at {current}");
        }
    }

    #[test]
    fn within_the_tolerance_the_replicas_stay() {
        let metric = metric(100.0, |behavior| {
            behavior.up.tolerance = 0.1;
            behavior.down.tolerance = 0.2;
        });
        for (load, replicas) in [(1100.0, 10), (1101.0, 12), (800.0, 10), (799.0, 8)] {
            assert_eq!(recommend(&metric, load, 10), replicas, "{load}");
        }
    }

    #[test]
    fn headroom_is_added_to_what_the_load_needs() {
        for (headroom, replicas) in [
            (Amount::replicas(2), 12),
            (Amount::percent(15), 12),
            (Amount::percent(20), 12),
            (Amount::percent(21), 13),
        ] {
            let metric = metric(100.0, |behavior| behavior.headroom = headroom);
            assert_eq!(recommend(&metric, 1000.0, 5), replicas, "{headroom:?}");
        }
    }

    #[test]
    fn an_increase_waits_for_the_smallest_recommendation_of_its_window() {
        for (recommended, lowest, current, result) in [
            (10, None, 4, 10),
            (10, Some(10), 4, 10),
            (10, Some(7), 4, 7),
            (10, Some(2), 4, 4),
            (3, Some(1), 4, 3),
        ] {
            assert_eq!(
                delay_increase(recommended, lowest, current),
                result,
                "{recommended}, {lowest:?}"
            );
        }
    }
}

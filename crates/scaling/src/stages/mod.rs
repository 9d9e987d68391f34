//! The stages of a decision. Each is a function that says how many replicas there should be, and
//! [`evaluate`](crate::evaluate()) runs them in a fixed order.
//!
//! In their arguments, `replicas` is the result of the previous stage, and `current` is the number of replicas in the spec of
//! the *target*, the workload that is scaled.

mod bounds;
mod decrease;
mod failures;
mod forecast;
mod recommend;
mod steps;

pub use self::bounds::{
    enforce_bounds, keep_paused_direction, limit_to_bounds, never_raise_above_maximum,
    raise_to_floor,
};
pub use self::decrease::{limit_decrease_interval, stabilize_decrease};
pub use self::failures::{choose_largest, keep_while_unchecked, limit_to_valid_metrics};
pub(crate) use self::forecast::with_forecasts;
pub use self::forecast::{raise_to_forecast, recommend_ahead};
pub(crate) use self::recommend::needed;
pub use self::recommend::{recommend, stabilize_increase, to_replicas};
pub use self::steps::limit_step;

#[cfg(test)]
pub(crate) mod tests {
    use jiff::{SignedDuration, Timestamp};

    use crate::decision::MetricDecision;
    use crate::memory::{Memory, Now};
    use crate::policy::{Behavior, MetricPolicy, Policy};
    use crate::sample::Reading;

    /// One metric with the default behavior, and 2 to 20 replicas.
    pub(crate) fn policy() -> Policy {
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

    /// The time at this second of a test.
    pub(crate) fn at(seconds: i64) -> Now {
        let monotonic = SignedDuration::from_secs(seconds);
        Now {
            monotonic,
            clock_id: 1,
            wall: Timestamp::UNIX_EPOCH + SignedDuration::from_hours(1) + monotonic,
        }
    }

    /// A valid metric that needs `recommended` replicas.
    pub(crate) fn decision(recommended: u32) -> MetricDecision {
        MetricDecision {
            sample: Ok(Reading {
                load: f64::from(recommended) * 100.0,
                may_decrease: true,
            }),
            recommended: Some(recommended),
            advisory: false,
        }
    }

    /// The engine's memory after each metric has recommended `recommended(second)` at each of these seconds. The UID is `uid`.
    pub(crate) fn observed(
        policy: &Policy,
        seconds: impl IntoIterator<Item = i64>,
        recommended: impl Fn(i64) -> u32,
    ) -> Memory {
        let mut memory = Memory::default();
        for second in seconds {
            let now = at(second);
            memory.prepare(policy, "uid", &now);
            let metrics = policy.metrics.iter().zip(memory.metrics_mut());
            for (metric, observed) in metrics {
                observed.record(recommended(second), metric, policy, now.monotonic);
            }
        }
        memory
    }
}

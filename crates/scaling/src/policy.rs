//! The settings of an AutoScaler, with all defaults filled in.
//!
//! The *target* is the workload that is scaled. A *floor* is a temporary minimum of replicas, and a *boost* is a floor that
//! applies once, until a given time.

use jiff::SignedDuration;

/// The settings of one autoscaler.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// Changes whenever another field changes, except `floor`, `converge` and `has_unchecked_metric`. After a change,
    /// nothing shrinks until the new policy has observed a full stabilization window.
    pub revision: u64,
    /// The fewest replicas that the target may have.
    pub min_replicas: u32,
    /// The most replicas to which the target is raised.
    pub max_replicas: u32,
    /// The time between two evaluations.
    pub poll_interval: SignedDuration,
    /// At least one, and at least one that is not advisory.
    pub metrics: Vec<MetricPolicy>,
    /// A floor for long failures of the metrics.
    pub on_failure: Option<FailureFloor>,
    /// A floor that applies now, because of a schedule or a boost.
    pub floor: Option<u32>,
    /// Whether a target above `max_replicas` is reduced although metrics fail.
    pub converge: bool,
    /// Whether a metric that is not advisory could be too low without anybody noticing. Only replicas above `max_replicas` are
    /// removed then.
    pub has_unchecked_metric: bool,
    /// The replicas do not change in this direction.
    pub paused_direction: Option<Direction>,
    /// Whether a target with 0 replicas is raised to `min_replicas`. Otherwise it counts as switched off by hand.
    pub wake_from_zero: bool,
}

/// The settings of one metric.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricPolicy {
    /// The load that one replica can serve. Finite and above 0.
    pub target_per_replica: f64,
    /// Whether the metric can only raise the result. Unlike other metrics, it does not prevent a decrease when it fails.
    pub advisory: bool,
    /// How the replicas follow this metric.
    pub behavior: Behavior,
}

/// How the replicas follow a metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Behavior {
    /// Scaling up.
    pub up: DirectionBehavior,
    /// Scaling down.
    pub down: DirectionBehavior,
    /// The minimum time between two decreases.
    pub scale_down_min_interval: SignedDuration,
    /// Replicas in addition to those that the load needs.
    pub headroom: Amount,
}

/// The limits for one direction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DirectionBehavior {
    /// The replicas stay if they differ from what the load needs by at most this fraction.
    pub tolerance: f64,
    /// How long the recommendations must agree before the replicas change.
    pub stabilization: SignedDuration,
    /// The largest change within a poll interval.
    pub max_step: Amount,
    /// The largest change within a longer window.
    pub max_rate: Option<Rate>,
}

/// A number of replicas, or a percentage of those that exist. The larger one counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// A number of replicas.
    pub replicas: u32,
    /// A percentage.
    pub percent: u32,
}

/// A limit for the sum of the changes within a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// The sum of all changes.
    pub replicas: u32,
    /// The length of the window.
    pub window: SignedDuration,
}

/// A floor for long failures of the metrics. It only raises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureFloor {
    /// The fewest replicas that the target has while the floor applies.
    pub replicas: u32,
    /// How long a metric must fail without interruption.
    pub after: SignedDuration,
}

/// More replicas, or fewer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    /// More replicas.
    Up,
    /// Fewer replicas.
    Down,
}

impl MetricPolicy {
    /// The highest load for which `replicas` are enough, headroom included.
    pub fn capacity(&self, replicas: u32) -> f64 {
        let headroom = self.behavior.headroom;
        let with_number = f64::from(replicas.saturating_sub(headroom.replicas));
        let with_percent = f64::from(replicas) / (1.0 + f64::from(headroom.percent) / 100.0);
        with_number.min(with_percent) * self.target_per_replica
    }
}

impl Amount {
    /// A number of replicas.
    pub const fn replicas(replicas: u32) -> Self {
        Self {
            replicas,
            percent: 0,
        }
    }

    /// A percentage.
    pub const fn percent(percent: u32) -> Self {
        Self {
            replicas: 0,
            percent,
        }
    }

    /// The larger of `replicas` and `percent` of `base`, not rounded.
    pub fn of(self, base: f64) -> f64 {
        f64::from(self.replicas).max(base * f64::from(self.percent) / 100.0)
    }

    /// The larger of `replicas` and `percent` of `base`, rounded up. It is at least 1, so that every step makes progress.
    pub fn step(self, base: u32) -> u32 {
        let share = u64::from(base) * u64::from(self.percent);
        let share = u32::try_from(share.div_ceil(100)).unwrap_or(u32::MAX);
        self.replicas.max(share).max(1)
    }
}

impl Default for Behavior {
    fn default() -> Self {
        Self {
            up: DirectionBehavior {
                tolerance: 0.0,
                stabilization: SignedDuration::ZERO,
                max_step: Self::DEFAULT_UP_STEP,
                max_rate: None,
            },
            down: DirectionBehavior {
                tolerance: 0.05,
                stabilization: SignedDuration::from_mins(5),
                max_step: Self::DEFAULT_DOWN_STEP,
                max_rate: None,
            },
            scale_down_min_interval: SignedDuration::from_mins(1),
            headroom: Amount::default(),
        }
    }
}

impl Behavior {
    /// 4 replicas or 100 %.
    pub const DEFAULT_UP_STEP: Amount = Amount {
        replicas: 4,
        percent: 100,
    };
    /// 1 replica or 10 %.
    pub const DEFAULT_DOWN_STEP: Amount = Amount {
        replicas: 1,
        percent: 10,
    };

    /// How long a metric must be observed before it may lower the replicas.
    pub(crate) fn observation_before_decrease(&self) -> SignedDuration {
        self.down.stabilization.max(self.scale_down_min_interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentage_is_rounded_up_and_a_step_is_at_least_one() {
        let default = Behavior::default();
        for (amount, base, step) in [
            (Amount::percent(10), 0, 1),
            (Amount::percent(10), 10, 1),
            (Amount::percent(10), 11, 2),
            (Amount::percent(1000), 100_000, 1_000_000),
            (Amount::replicas(3), 100, 3),
            (default.up.max_step, 2, 4),
            (default.up.max_step, 50, 50),
            (default.down.max_step, 5, 1),
            (default.down.max_step, 200, 20),
        ] {
            assert_eq!(amount.step(base), step, "{amount:?} of {base}");
        }
    }
}

//! The result of an evaluation: how many replicas the target workload should have. The number
//! passes through several [`Stage`]s, each of which may change it, and the decision records them
//! all.
//!
//! A *floor* is a temporary minimum of replicas, and a *boost* is a floor that applies once. A
//! *window* is the time for which the metrics must agree before the replicas change.

use std::fmt;

use jiff::SignedDuration;

use crate::sample::Sample;

/// How many replicas the target should have, and why.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// What each metric says, in the order of the policy.
    pub metrics: Vec<MetricDecision>,
    /// The results of the stages, in their order.
    pub stages: Vec<(Stage, StageResult)>,
    /// The largest recommendation, before any limit.
    pub recommended: u32,
    /// The result after all limits.
    pub desired: u32,
    /// Whether a metric that is not advisory is missing or incomplete.
    pub degraded: bool,
}

impl Decision {
    /// The reasons of all stages that changed the result.
    pub fn reasons(&self) -> impl Iterator<Item = Reason> {
        self.stages.iter().filter_map(|(_, result)| result.reason)
    }
}

/// What one metric says.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MetricDecision {
    /// The answer of its source.
    pub sample: Sample,
    /// The replicas that its load needs. None if the source failed.
    pub recommended: Option<u32>,
    /// Whether the metric is advisory, which means that it can only raise the result.
    pub advisory: bool,
}

/// A stage of the decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Stage {
    /// Leaves a target alone that somebody has set to 0 replicas. There is no other stage then.
    SwitchedOff,
    /// Takes the largest recommendation.
    Largest,
    /// Delays an increase until a full window recommends it.
    ScaleUpStabilization,
    /// Prevents a decrease while a metric is missing or incomplete.
    Failures,
    /// Raises to the floor of a schedule, of a boost, or for a long failure of the metrics.
    Floors,
    /// Applies `minReplicas` and `maxReplicas`.
    Bounds,
    /// Delays a decrease until a full window recommends it.
    Stabilization,
    /// Keeps the minimum time between two decreases.
    DecreaseInterval,
    /// Limits the change of a poll interval and of a longer window.
    Steps,
    /// Brings the replicas back between `minReplicas` and `maxReplicas` at once.
    EnforceBounds,
    /// Keeps the replicas while their direction is paused.
    PausedDirection,
    /// Never raises above `maxReplicas`.
    Maximum,
    /// Raises to what the forecasts need. It follows `Largest`, if there are forecasts.
    Forecast,
    /// Prevents a decrease within the bounds. It follows `Bounds`, if a metric is unchecked.
    Checks,
}

/// The result of a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StageResult {
    /// The replicas after the stage.
    pub replicas: u32,
    /// Why the stage changed them. None if it did not.
    pub reason: Option<Reason>,
    /// When the reason ends at the earliest, if that is known.
    pub wait: Option<SignedDuration>,
}

impl StageResult {
    pub(crate) const fn unchanged(replicas: u32) -> Self {
        Self {
            replicas,
            reason: None,
            wait: None,
        }
    }

    pub(crate) const fn changed(replicas: u32, reason: Reason) -> Self {
        Self {
            replicas,
            reason: Some(reason),
            wait: None,
        }
    }

    pub(crate) const fn waiting(replicas: u32, reason: Reason, wait: SignedDuration) -> Self {
        Self {
            replicas,
            reason: Some(reason),
            wait: Some(wait),
        }
    }
}

/// Why a stage changed the result. The names appear in conditions, metrics and tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// Somebody has set the replicas to 0, although `minReplicas` is higher.
    SwitchedOff,
    /// Some metrics failed. The others may raise the replicas, not lower them.
    MetricsPartiallyUnavailable,
    /// No metric has a value.
    AllMetricsFailed,
    /// The floor for failures applies, because the metrics have failed for longer than it allows.
    FailureFloor,
    /// A floor applies because of a schedule or a boost.
    Floor,
    /// The load needs fewer replicas than `minReplicas`.
    TooFewReplicas,
    /// The load needs more replicas than `maxReplicas`.
    TooManyReplicas,
    /// The target has more replicas than `maxReplicas`, and keeps them until the metrics recover.
    OutOfBounds,
    /// The metrics have not been observed for a full window yet: since the start, a change of the policy or of the
    /// target, or a longer failure.
    WindowIncomplete,
    /// The load needed more replicas within the window.
    Stabilizing,
    /// The last decrease was too recent.
    ScaleDownIntervalLimited,
    /// The increase is too large for one poll interval.
    ScaleUpStepLimited,
    /// The increases of the window reach their limit.
    ScaleUpRateLimited,
    /// The decrease is too large for one poll interval.
    ScaleDownStepLimited,
    /// The decreases of the window reach their limit.
    ScaleDownRateLimited,
    /// This direction is paused.
    DirectionPaused,
    /// The load has not needed more replicas for a full window yet.
    ScaleUpStabilizing,
    /// The target was outside of `minReplicas` and `maxReplicas`, which apply without delay.
    BoundsEnforced,
    /// A forecast expects more load than there is now.
    Forecast,
    /// A metric could be too low without anybody noticing, so it only adds replicas.
    MetricsUnchecked,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

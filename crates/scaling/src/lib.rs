//! Decides how many replicas a workload should have.
//!
//! [`evaluate()`] takes a policy, the target's replicas, one sample for each metric, what it remembers of earlier
//! evaluations, and the time. It does no I/O and reads no clock. [`stages`] has its steps, one function each.
//!
//! [`forecast`] predicts the load, so that replicas are ready when it comes.

#![warn(missing_docs)]

mod decision;
mod evaluate;
pub mod forecast;
mod memory;
mod metric_memory;
mod policy;
mod sample;
pub mod stages;
mod window;

pub use self::decision::{Decision, MetricDecision, Reason, Stage, StageResult};
pub use self::evaluate::{Target, evaluate};
pub use self::memory::{Memory, Now};
pub use self::policy::{
    Amount, Behavior, Direction, DirectionBehavior, FailureFloor, MetricPolicy, Policy, Rate,
};
pub use self::sample::{Measurement, MetricFailure, Reading, Sample};

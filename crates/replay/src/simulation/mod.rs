//! Replays recorded load: how many replicas there would have been, and how much capacity would have been missing.
//!
//! [`Simulation`] runs an [`Autoscaler`] on a [`Trace`]: this project's engine ([`Engine`]), or the algorithm of the
//! HorizontalPodAutoscaler ([`Hpa`]). A [`Scenario`] starts simulations whose metrics are late, as real ones are.
//! [`Contest`] searches for better settings of both autoscalers.

mod autoscaler;
mod contest;
mod delay;
mod forecasts;
mod hpa;
mod hpa_behavior;
mod scenario;
mod score;
mod search;
mod settings;
mod simulate;
#[cfg(test)]
mod tests;
mod trace;

pub use self::autoscaler::{Autoscaler, Engine, ForecastingEngine};
pub use self::contest::{Contest, Missing, Verdict};
pub use self::delay::MetricDelay;
pub use self::hpa::{Hpa, HpaSettings};
pub use self::hpa_behavior::{HpaBehavior, HpaPolicy, HpaPolicyKind, HpaRules, HpaSelectPolicy};
pub use self::scenario::Scenario;
pub use self::score::Score;
pub use self::simulate::{Interval, Simulation, Workload};
pub use self::trace::{Point, Trace};

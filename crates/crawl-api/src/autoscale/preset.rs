//! The field `preset` of an AutoScaler. It is one line that stands for the `behavior` and the
//! `forecast` that we recommend.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::auto_scaler::MetricType;
use super::behavior::{ScalingBehavior, Tolerance};
use super::forecast::ScalingForecast;

/// The share by which the load may exceed the target before replicas are added. Without this
/// tolerance, every small rise of the load would add replicas.
const UP_TOLERANCE: f64 = 0.05;

/// The share by which the load may fall below the target before replicas are removed.
const DOWN_TOLERANCE: f64 = 0.1;

/// The usual delay of a metric, in seconds: half the range of a `rate()` over four scrapes
/// that are 15 s apart. It also serves for a range of four minutes, where replays of public load
/// gain nothing from looking further ahead.
const METRIC_DELAY_SECONDS: u32 = 30;

/// The recommended settings for a MetricProfile of the kind Total. They stand for `scaleDownMaxStep: 100%`,
/// `scaleDownMinIntervalSeconds: 0` and `tolerance: {up: 0.05, down: 0.1}` in `behavior`, and for a `forecast` that looks 30 seconds
/// further ahead than `readyAfterSeconds`. Fields that you write yourself win.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ScalingPreset {
    /// How long a new replica needs until it is ready, in seconds.
    #[schemars(range(min = 0, max = ScalingPreset::MAX_READY_AFTER_SECONDS))]
    pub ready_after_seconds: u32,
}

impl ScalingPreset {
    /// The highest `ready_after_seconds`, which is also the furthest that a forecast looks ahead.
    pub const MAX_READY_AFTER_SECONDS: u32 = 1800;

    /// The preset for replicas that need `ready_after_seconds` until they are ready.
    pub fn new(ready_after_seconds: u32) -> Self {
        Self {
            ready_after_seconds,
        }
    }

    /// The forecast that the preset stands for.
    pub(super) fn forecast(self) -> ScalingForecast {
        let seconds = self
            .ready_after_seconds
            .saturating_add(METRIC_DELAY_SECONDS);
        ScalingForecast::new(seconds.min(Self::MAX_READY_AFTER_SECONDS))
    }

    /// The behavior of every preset, for a metric of this type.
    pub(super) fn behavior(type_: MetricType) -> ScalingBehavior {
        let up = match type_ {
            MetricType::Prometheus => Some(UP_TOLERANCE),
            // The demand for leases is exact, and a tolerance would leave the last crawlers without a proxy.
            MetricType::LeaseDemand => None,
        };
        ScalingBehavior {
            scale_down_max_step: Some(IntOrString::String("100%".to_owned())),
            scale_down_min_interval_seconds: Some(0),
            tolerance: Some(Tolerance {
                up,
                down: Some(DOWN_TOLERANCE),
            }),
            ..ScalingBehavior::default()
        }
    }
}

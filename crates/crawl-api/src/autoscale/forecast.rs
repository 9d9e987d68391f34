//! The forecast of an AutoScaler, which adds replicas for load that is expected. This file has its
//! settings in the spec, and its results in the status.

use jiff::SignedDuration;
use kube::KubeSchema;
use scaling::forecast::ForecastSettings;
use serde::{Deserialize, Serialize};

/// Adds replicas for the load that is expected when they will be ready. It learns from the trend of each metric and from its
/// last seven days. It never removes replicas, and is off while its recent error is high.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Copy, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ScalingForecast {
    /// How far it looks ahead, in seconds: the time until a new replica is ready, plus the delay of the metrics.
    #[schemars(range(min = 10, max = super::preset::ScalingPreset::MAX_READY_AFTER_SECONDS))]
    pub look_ahead_seconds: u32,
    /// How many times its recent error is added to the expected load.
    #[serde(default = "default_error_margin")]
    #[schemars(range(min = 0, max = 5))]
    pub error_margin: f64,
}

impl ScalingForecast {
    /// A forecast with the default margin for errors.
    pub fn new(look_ahead_seconds: u32) -> Self {
        Self {
            look_ahead_seconds,
            error_margin: default_error_margin(),
        }
    }
}

fn default_error_margin() -> f64 {
    1.0
}

impl From<ScalingForecast> for ForecastSettings {
    fn from(forecast: ScalingForecast) -> Self {
        Self {
            look_ahead: SignedDuration::from_secs(forecast.look_ahead_seconds.into()),
            error_margin: forecast.error_margin,
        }
    }
}

/// What the forecast of a metric said.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ForecastResult {
    /// On, or why it is off: Learning, Inaccurate or NoValue.
    pub state: String,
    /// The expected load with the margin for errors, while it is on. For the type LeaseDemand, it is a number of replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
    /// The result in words.
    pub message: String,
}

//! The field `behavior` of an AutoScaler and of each of its metrics, which limits how fast the
//! replicas follow the load.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// How the replicas follow a metric. A field that the metric leaves out has the value of `spec.behavior`, then that of
/// `spec.preset`, and then the default.
// The schema has no defaults, because the API server would store them in each metric, where they would override
// `spec.behavior`. `policy.rs` fills them in instead.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.scaleUpMaxPerWindow) || !has(self.scaleUpWindowSeconds)")
        .message("scaleUpWindowSeconds needs scaleUpMaxPerWindow: say how many replicas may be added within the window")
        .field_path(".scaleUpWindowSeconds"),
    validation = Rule::new("has(self.scaleDownMaxPerWindow) || !has(self.scaleDownWindowSeconds)")
        .message("scaleDownWindowSeconds needs scaleDownMaxPerWindow: say how many replicas may be removed within the window")
        .field_path(".scaleDownWindowSeconds")
)]
pub struct ScalingBehavior {
    /// How many replicas may be added per poll interval: a number, or a percentage of the present ones, rounded up.
    /// Default: 4 or 100%, whichever is more; 1000 for the type LeaseDemand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxLength" = 5, "pattern" = "^([1-9][0-9]{0,2}|1000)%$"))]
    #[x_kube(
        validation = Rule::new("type(self) != int || (self >= 1 && self <= 1000)")
            .message("scaleUpMaxStep must be a number from 1 to 1000, or a percentage from 1% to 1000%")
    )]
    pub scale_up_max_step: Option<IntOrString>,
    /// How many replicas may be removed per poll interval: a number, or a percentage of the present ones, rounded up.
    /// Default: 1 or 10%, whichever is more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxLength" = 5, "pattern" = "^([1-9][0-9]?|100)%$"))]
    #[x_kube(
        validation = Rule::new("type(self) != int || (self >= 1 && self <= 1000)")
            .message("scaleDownMaxStep must be a number from 1 to 1000, or a percentage from 1% to 100%")
    )]
    pub scale_down_max_step: Option<IntOrString>,
    /// How many replicas may be added within `scaleUpWindowSeconds`. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub scale_up_max_per_window: Option<u32>,
    /// The window of `scaleUpMaxPerWindow`. Default: 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 3600))]
    pub scale_up_window_seconds: Option<u32>,
    /// How many replicas may be removed within `scaleDownWindowSeconds`. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub scale_down_max_per_window: Option<u32>,
    /// The window of `scaleDownMaxPerWindow`. Default: 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 3600))]
    pub scale_down_window_seconds: Option<u32>,
    /// How long the load must need more replicas before they are added. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 3600))]
    pub scale_up_stabilization_seconds: Option<u32>,
    /// How long the load must need fewer replicas before they are removed. Default: 300, or the range of the query if that is
    /// longer and its MetricProfile has freshness and coverage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 3600))]
    pub scale_down_stabilization_seconds: Option<u32>,
    /// The minimum time between two removals. Default: 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 3600))]
    pub scale_down_min_interval_seconds: Option<u32>,
    /// Differences that change nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<Tolerance>,
    /// Replicas in addition to those that the load needs: a number, or a percentage of them. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxLength" = 5, "pattern" = "^([0-9]|[1-9][0-9]{1,2}|1000)%$"))]
    #[x_kube(
        validation = Rule::new("type(self) != int || (self >= 0 && self <= 1000)")
            .message("headroom must be a number from 0 to 1000, or a percentage from 0% to 1000%")
    )]
    pub headroom: Option<IntOrString>,
}

/// How far the load may differ from what the replicas can serve before they change, as a fraction: 0.1 is 10 %.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Copy, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Tolerance {
    /// For more load. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 1))]
    pub up: Option<f64>,
    /// For less load. Default: 0.05.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 1))]
    pub down: Option<f64>,
}

//! Decides whether an AutoScaler that is imported from an HPA gets `spec.preset`, which derives the
//! settings for scaling from the time that a new replica needs until it is ready.

use std::time::Duration;

use crawl_api::autoscale::preset::ScalingPreset;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use serde_json::json;

use super::ImportedMetric;

/// Returns the preset, unless the HPA has a `behavior` of its own, or a metric whose profile is not
/// of the kind `Total` (the load of all replicas together). In each case, a note tells the user
/// what was decided.
pub(super) fn choose_preset(
    hpa: &HorizontalPodAutoscaler,
    metrics: &[ImportedMetric],
    ready_after: Duration,
    notes: &mut Vec<String>,
) -> Option<ScalingPreset> {
    let is_total = |metric: &ImportedMetric| metric.profile["spec"]["kind"] == json!("Total");
    let obstacle = if hpa.spec.behavior.is_some() {
        Some("the HPA has a behavior of its own")
    } else if !metrics.iter().all(is_total) {
        Some("its settings are for metrics of the kind Total")
    } else {
        None
    };
    if let Some(obstacle) = obstacle {
        notes.push(format!(
            "the AutoScaler has no preset, because {obstacle}. So --ready-after matters only for a replay"
        ));
        return None;
    }
    let max_seconds = ScalingPreset::MAX_READY_AFTER_SECONDS;
    let seconds = u32::try_from(ready_after.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
    notes.push(if seconds > max_seconds {
        format!("readyAfterSeconds is {max_seconds} instead of {seconds}, the most that the preset allows")
    } else {
        format!(
            "the preset assumes that a new replica is ready after {seconds} s. If yours need another time, set --ready-after"
        )
    });
    Some(ScalingPreset::new(seconds.min(max_seconds)))
}

//! Says in words why a decision is what it is, for the status, events and the log.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use scaling::Reason;

use super::in_memory_state::Evaluation;

/// The value of each metric, such as `requests is 900 and needs 9`. For the demand of a pool, it is the need that decides.
pub(super) fn describe_values(scaler: &AutoScaler, evaluation: &Evaluation) -> String {
    let metrics = scaler.spec.metrics.iter().zip(&evaluation.decision.metrics);
    let values = metrics
        .zip(&evaluation.values)
        .map(|((metric, decision), value)| {
            let name = &metric.name;
            let needed = decision.recommended.unwrap_or_default();
            match (decision.sample, &value.demand) {
                (Ok(_), Some(demand)) => {
                    let need = demand.explain(needed).message;
                    format!("{name} needs {needed}, because {need}")
                },
                (Ok(reading), None) => {
                    let value = (reading.load * 1000.0).round() / 1000.0;
                    format!("{name} is {value} and needs {needed}")
                },
                (Err(failure), _) => format!("{name} failed ({failure})"),
            }
        });
    values.collect::<Vec<_>>().join(", ")
}

/// Says what a reason means for the replicas.
pub(super) fn explain(reason: Reason) -> &'static str {
    match reason {
        Reason::SwitchedOff => {
            "the workload has 0 replicas and counts as switched off by hand: scale it up, or set wakeFromZero"
        },
        Reason::MetricsPartiallyUnavailable | Reason::AllMetricsFailed => {
            "metrics are missing, so no replicas are removed"
        },
        Reason::MetricsUnchecked => {
            "no replicas are removed until each MetricProfile has freshness and coverage, or unchecked: true"
        },
        Reason::FailureFloor => {
            "metrics have failed for so long that the floor for failures applies"
        },
        Reason::Floor => "a floor applies because of a schedule or a boost",
        Reason::Forecast => "the forecast expects more load by the time new replicas are ready",
        Reason::TooFewReplicas => "the load needs fewer replicas than minReplicas",
        Reason::TooManyReplicas => "the load needs more replicas than maxReplicas",
        Reason::OutOfBounds => "the workload has more than maxReplicas until the metrics recover",
        Reason::WindowIncomplete => {
            "no replicas are removed before the metrics have been observed for a full window"
        },
        Reason::Stabilizing => "the load needed more replicas within the window for removals",
        Reason::ScaleDownIntervalLimited => "the last removal was too recent",
        Reason::ScaleUpStepLimited => "scaleUpMaxStep limits how many replicas are added at once",
        Reason::ScaleUpRateLimited => "scaleUpMaxPerWindow limits how many replicas are added",
        Reason::ScaleDownStepLimited => {
            "scaleDownMaxStep limits how many replicas are removed at once"
        },
        Reason::ScaleDownRateLimited => {
            "scaleDownMaxPerWindow limits how many replicas are removed"
        },
        Reason::ScaleUpStabilizing => {
            "the load has not needed more replicas for all of scaleUpStabilizationSeconds yet"
        },
        Reason::BoundsEnforced => "minReplicas and maxReplicas apply at once",
        Reason::DirectionPaused => "pausedDirection keeps the replicas from changing this way",
    }
}

//! The stage that adds replicas for the load that a forecast expects. In this file, `ahead` has the
//! replicas that each metric's forecast needs.

use std::borrow::Cow;

use crate::decision::{MetricDecision, Reason, StageResult};
use crate::forecast::Forecast;
use crate::policy::Policy;
use crate::sample::Sample;
use crate::stages::recommend;

/// The replicas that each metric's forecast needs. An entry is 0 if the forecast is off or expects no rise of the load, or if
/// the metric has no complete value.
pub fn recommend_ahead(
    policy: &Policy,
    samples: &[Sample],
    forecasts: &[Forecast],
    current: u32,
) -> Vec<u32> {
    policy
        .metrics
        .iter()
        .zip(samples)
        .zip(forecasts)
        .map(|((metric, sample), forecast)| {
            sample
                .ok()
                .filter(|reading| reading.may_decrease)
                .and_then(|reading| forecast.above(reading.load))
                .map_or(0, |load| recommend(metric, load, current))
        })
        .collect()
}

/// Raises to the largest recommendation of a forecast. It never lowers.
pub fn raise_to_forecast(replicas: u32, ahead: &[u32]) -> StageResult {
    match ahead.iter().max() {
        Some(ahead) if *ahead > replicas => StageResult::changed(*ahead, Reason::Forecast),
        Some(_) | None => StageResult::unchanged(replicas),
    }
}

/// The metrics, each with the recommendation of its forecast if that is higher.
pub(crate) fn with_forecasts<'a>(
    metrics: &'a [MetricDecision],
    ahead: &[u32],
) -> Cow<'a, [MetricDecision]> {
    let mut raised = Cow::Borrowed(metrics);
    for (index, (metric, ahead)) in metrics.iter().zip(ahead).enumerate() {
        if metric.recommended.is_some_and(|own| own < *ahead) {
            raised.to_mut()[index].recommended = Some(*ahead);
        }
    }
    raised
}

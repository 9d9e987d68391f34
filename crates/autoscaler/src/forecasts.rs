//! Keeps a forecaster for each metric of an AutoScaler, which learns from past values what the load will soon be. This file also
//! describes the forecasts in the status. The arithmetic is in `scaling::forecast`.
//!
//! What was learned is stored in the status, so that it survives a change of the operator's leader. It is not loaded from
//! Prometheus, whose old values do not say which scrapes had failed.

use std::collections::BTreeMap;
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::{AutoScaler, ScalingMetric};
use crawl_api::autoscale::forecast::{ForecastResult, ScalingForecast};
use jiff::Timestamp;
use kube::ResourceExt;
use scaling::Sample;
use scaling::forecast::{Basis, Forecast, Forecaster};

/// How often the forecasters are stored in the status. A crash loses what they have learned since.
const STORE_INTERVAL: Duration = Duration::from_mins(30);

/// What has been learned about each metric.
#[derive(Debug, Default)]
pub(super) struct Forecasters {
    by_metric: BTreeMap<String, Forecaster>,
    /// When the forecasters were last stored in the status. Until then, it is the time of the first call of `is_due`.
    stored: Option<Duration>,
}

/// The key of a metric's forecaster: the metric's name, type and source. If one of these changes, the forecast learns anew.
fn key(metric: &ScalingMetric) -> String {
    let pool = metric.pool_ref.as_ref().map(|pool| &pool.name);
    let source = metric
        .metric_profile_ref
        .as_ref()
        .or(pool)
        .map_or("", String::as_str);
    format!("{}/{:?}/{source}", metric.name, metric.type_)
}

impl Forecasters {
    /// Continues from the status, which another process may have written.
    pub(super) fn restore(scaler: &AutoScaler) -> Self {
        let stored = scaler
            .status
            .as_ref()
            .and_then(|status| status.forecast_history.as_deref());
        let parsed = stored.map(serde_json::from_str).transpose();
        let by_metric = parsed.unwrap_or_else(|error| {
            let namespace = scaler.namespace();
            let name = scaler.name_any();
            tracing::warn!(namespace, name, %error, "status.forecastHistory is invalid, so the forecast learns again");
            None
        });
        Self {
            by_metric: by_metric.unwrap_or_default(),
            stored: None,
        }
    }

    /// Returns a forecast for each metric, or none if the spec asks for none. Forgets metrics that the spec no longer has.
    pub(super) fn observe(
        &mut self,
        scaler: &AutoScaler,
        samples: &[Sample],
        now: Timestamp,
    ) -> Vec<Forecast> {
        let mut before = std::mem::take(&mut self.by_metric);
        let Some(settings) = scaler.spec.effective_forecast() else {
            return Vec::new();
        };
        let mut forecasts = Vec::new();
        for (metric, sample) in scaler.spec.metrics.iter().zip(samples) {
            let key = key(metric);
            let forecaster = before.remove(&key).unwrap_or_default();
            let forecaster = self.by_metric.entry(key).or_insert(forecaster);
            forecasts.push(forecaster.observe(&settings.into(), *sample, now));
        }
        forecasts
    }

    /// The text for `status.forecastHistory`.
    pub(super) fn serialize(&self) -> Option<String> {
        if self.by_metric.is_empty() {
            return None;
        }
        serde_json::to_string(&self.by_metric).ok()
    }

    /// Whether it is time to store the forecasters in the status. The first call starts the interval.
    pub(super) fn is_due(&mut self, now: Duration) -> bool {
        let stored = *self.stored.get_or_insert(now);
        now.saturating_sub(stored) >= STORE_INTERVAL
    }

    pub(super) fn mark_stored(&mut self, now: Duration) {
        self.stored = Some(now);
    }
}

/// Describes a forecast for the status. Loads are rounded to three digits, so that the status does not change while they stay.
/// With `load_per_replica`, they are given in replicas, because the load of a pool's demand means nothing to its owner.
pub(super) fn describe(
    forecast: &Forecast,
    settings: &ScalingForecast,
    load_per_replica: Option<f64>,
) -> ForecastResult {
    let unit = load_per_replica.map_or("", |_| " replicas");
    let round = |load: f64| {
        let value = load / load_per_replica.unwrap_or(1.0);
        format!("{value:.2e}").parse().unwrap_or(value)
    };
    let off = |state: &str, cause: &str| ForecastResult {
        state: state.to_owned(),
        value: None,
        message: format!("off, because {cause}"),
    };
    match *forecast {
        Forecast::On {
            expected,
            with_margin,
            error,
            basis,
        } => {
            let basis = match basis {
                Basis::Trend => "the trend",
                Basis::Daily => "the same time on earlier days",
                Basis::Weekly => "the same time a week ago",
            };
            let expected: f64 = round(expected);
            let with_margin: f64 = round(with_margin);
            ForecastResult {
                state: "On".to_owned(),
                value: Some(with_margin),
                message: format!(
                    "{expected}{unit} in {} s, mostly from {basis}; {with_margin} with the margin for its recent error of {:.0} %",
                    settings.look_ahead_seconds,
                    error * 100.0
                ),
            }
        },
        Forecast::Learning => off(
            "Learning",
            "it has not checked its predictions for 30 minutes yet",
        ),
        Forecast::Inaccurate { error } if error > 1.0 => {
            off("Inaccurate", "its recent error is larger than the load")
        },
        Forecast::Inaccurate { error } => {
            let cause = format!("its recent error is {:.0} % of the load", error * 100.0);
            off("Inaccurate", &cause)
        },
        Forecast::NoValue => off("NoValue", "the metric has no complete value"),
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;
    use scaling::Measurement;
    use serde_json::json;

    use super::*;
    use crate::testing::scaler;

    #[test]
    fn the_history_survives_edits_and_restarts_but_not_another_source() {
        let mut scaler = scaler(&json!({"forecast": {"lookAheadSeconds": 60}}));
        let observe = |forecasters: &mut Forecasters, scaler: &AutoScaler, minute: i64| {
            let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
            let samples = [Measurement::Total(400.0).reading()];
            let forecast = forecasters.observe(scaler, &samples, now)[0];
            describe(&forecast, &scaler.spec.forecast.unwrap(), None)
        };
        let mut first = Forecasters::default();
        for minute in 0..40 {
            observe(&mut first, &scaler, minute);
        }
        // After 40 minutes of learning, the spec is edited and another process takes over.
        scaler.status.get_or_insert_default().forecast_history = first.serialize();
        scaler.spec.max_replicas += 1;
        let mut second = Forecasters::restore(&scaler);
        assert_eq!(
            observe(&mut second, &scaler, 41).message,
            "400 in 60 s, mostly from the trend; 400 with the margin for its recent error of 0 %"
        );
        // With another MetricProfile, the old history is dropped.
        scaler.spec.metrics[0].metric_profile_ref = Some("another".to_owned());
        assert_eq!(observe(&mut second, &scaler, 42).state, "Learning");
        assert_eq!(second.by_metric.len(), 1);

        // An invalid history is ignored.
        scaler.status.get_or_insert_default().forecast_history = Some("{".to_owned());
        assert_eq!(Forecasters::restore(&scaler).serialize(), None);
    }

    #[test]
    fn the_forecast_of_a_pool_is_told_in_replicas() {
        let forecast = Forecast::On {
            expected: 10.0,
            with_margin: 12.0,
            error: 0.2,
            basis: Basis::Trend,
        };
        let result = describe(&forecast, &ScalingForecast::new(60), Some(4.0));
        let expected = "2.5 replicas in 60 s, mostly from the trend; 3 with the margin";
        assert!(result.message.starts_with(expected), "{result:?}");
    }

    #[test]
    fn it_is_stored_every_half_hour() {
        let mut forecasters = Forecasters::default();
        for (minute, is_due) in [(5, false), (34, false), (35, true)] {
            assert_eq!(forecasters.is_due(Duration::from_mins(minute)), is_due);
        }
        forecasters.mark_stored(Duration::from_mins(35));
        assert!(!forecasters.is_due(Duration::from_mins(64)));
    }
}

//! Prometheus metrics about the autoscaler itself.

use std::time::Duration;

use crawl_api::autoscale::auto_scaler::{AutoScaler, AutoScalerStatus};
use prometheus::{Histogram, HistogramOpts, HistogramVec, Registry};

use super::in_memory_state::Evaluation;
use super::scaler_series::ScalerSeries;

/// The metrics that the operator exports about its autoscaler. Clones share them.
#[derive(Clone)]
pub(super) struct Metrics {
    series: ScalerSeries,
    query_seconds: HistogramVec,
    /// How late evaluations begin.
    lag: Histogram,
    scale_up_seconds: HistogramVec,
}

/// The values of the label `stage`, which says how far an increase of the replicas has come.
pub(super) const WRITTEN: &str = "Written";
pub(super) const FIRST_READY: &str = "FirstReady";
pub(super) const ALL_READY: &str = "AllReady";

/// The values of the label `kind` of a conflict: somebody has changed the replicas after our write, or the workload before it.
pub(super) const OVERWRITTEN: &str = "Overwritten";
pub(super) const WORKLOAD_CHANGED: &str = "WorkloadChanged";

impl Metrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let seconds = vec![0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];
        let metrics = Self {
            series: ScalerSeries::new()?,
            query_seconds: HistogramVec::new(
                HistogramOpts::new(
                    "proxy_operator_metric_query_seconds",
                    "How long queries of a metric source took, including the wait for a free slot.",
                )
                .buckets(seconds.clone()),
                &["source"],
            )?,
            lag: Histogram::with_opts(
                HistogramOpts::new(
                    "proxy_operator_autoscaler_lag_seconds",
                    "The delay between the scheduled and the actual time of evaluations.",
                )
                .buckets(seconds),
            )?,
            scale_up_seconds: HistogramVec::new(
                HistogramOpts::new(
                    "proxy_operator_autoscaler_scale_up_seconds",
                    "The time from the evaluation that raised the replicas until they were written (Written), until one \
                     more was ready (FirstReady), and until all were ready (AllReady).",
                )
                .buckets(vec![
                    0.1, 1.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 180.0, 300.0, 600.0, 1800.0,
                ]),
                &["stage"],
            )?,
        };
        registry.register(Box::new(metrics.series.clone()))?;
        registry.register(Box::new(metrics.query_seconds.clone()))?;
        registry.register(Box::new(metrics.lag.clone()))?;
        registry.register(Box::new(metrics.scale_up_seconds.clone()))?;
        // Creates the series now, so that they are exported before any workload has been scaled up.
        for stage in [WRITTEN, FIRST_READY, ALL_READY] {
            metrics.scale_up_seconds.with_label_values(&[stage]);
        }
        Ok(metrics)
    }

    pub(super) fn set_status(&self, scaler: &AutoScaler, status: &AutoScalerStatus) {
        self.series.update(scaler, |figures| {
            figures.set_status(status);
            // The counters start at 0, so that PromQL's `increase()` notices the first conflict.
            for kind in [OVERWRITTEN, WORKLOAD_CHANGED] {
                figures.conflicts.entry(kind).or_default();
            }
        });
    }

    /// Removes the series of an AutoScaler that was deleted.
    pub(super) fn forget(&self, scaler: &AutoScaler) {
        self.series.remove(scaler);
    }

    pub(super) fn count_conflict(&self, scaler: &AutoScaler, kind: &'static str) {
        self.series.update(scaler, |figures| {
            *figures.conflicts.entry(kind).or_default() += 1;
        });
    }

    /// Records the age of each metric's data, the metrics that had a problem, and the reasons that changed the decision.
    pub(super) fn count_evaluation(&self, scaler: &AutoScaler, evaluation: &Evaluation) {
        let ages = scaler
            .spec
            .metrics
            .iter()
            .zip(&evaluation.values)
            .filter_map(|(metric, value)| Some((metric.name.clone(), value.age?)));
        self.series.update(scaler, |figures| {
            figures.sample_ages = ages.collect();
            for value in &evaluation.values {
                if value.problem.is_some() {
                    figures.failures += 1;
                }
            }
            for reason in evaluation.decision.reasons() {
                *figures.limits.entry(reason).or_default() += 1;
            }
        });
    }

    pub(super) fn observe_query(&self, source: &str, took: Duration) {
        let seconds = self.query_seconds.with_label_values(&[source]);
        seconds.observe(took.as_secs_f64());
    }

    pub(super) fn observe_lag(&self, lag: Duration) {
        self.lag.observe(lag.as_secs_f64());
    }

    pub(super) fn observe_scale_up(&self, stage: &str, took: Duration) {
        let seconds = self.scale_up_seconds.with_label_values(&[stage]);
        seconds.observe(took.as_secs_f64());
    }
}

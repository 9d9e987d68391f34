//! Corrects a load whose *gap* is small, which means that Prometheus has missed only a few replicas or none.
//!
//! The true load is known only to lie within a range. The correction chooses from that range so that the doubt neither adds nor
//! removes replicas. The *capacity* of some replicas is the load that they can serve.

use crawl_api::autoscale::metric_profile::MetricKind;

use super::{Coverage, CoverageHistory, ROUNDING_ERROR};
use crate::metrics::Metric;

impl CoverageHistory {
    /// Returns the load to decide on. The true load may be higher than `load` by `factor`, or lower by the share of removed
    /// replicas. Within that range, this takes the load that is closest to what the present replicas can serve.
    pub(super) fn correct(
        &self,
        load: f64,
        factor: f64,
        coverage: &Coverage,
        metric: Metric<'_>,
    ) -> f64 {
        if coverage.kind == MetricKind::PerReplicaAverage {
            // Missing replicas do not lower an average.
            return load;
        }
        let replicas = metric.subject.target.replicas;
        let capacity = metric.policy.capacity(replicas);
        let highest = if factor <= 1.0 + ROUNDING_ERROR {
            load
        } else if factor.is_infinite() {
            // No pod is in the value, so any load is possible. A load of 0 times this factor would be NaN.
            f64::INFINITY
        } else if metric.subject.policy.min_replicas == 0 {
            // No factor raises a load of 0, which would remove the last replica although the missing ones may have work.
            (load * factor).max(metric.policy.capacity(1))
        } else {
            load * factor
        };
        let lowest = load - capacity * self.share_of_removed(coverage, replicas.into());
        capacity.min(highest).max(lowest)
    }

    /// The share of the load that comes from replicas which were removed, but are still in the value. That load counts twice once
    /// the others have taken it over, and would bring the removed replicas back.
    fn share_of_removed(&self, coverage: &Coverage, replicas: f64) -> f64 {
        let most = self.extremes(|poll| poll.replicas).most;
        match (coverage.kind, coverage.pods) {
            (MetricKind::Total, Some(pods)) if most > replicas => {
                (pods.found.min(most) - replicas).max(0.0) / most
            },
            (MetricKind::Total | MetricKind::PerReplicaAverage | MetricKind::Backlog, _) => 0.0,
        }
    }
}

/// Whether the ready replicas cannot serve the measured load, and the corrected load would remove a replica nevertheless.
pub(super) fn would_shrink_while_overloaded(
    measured: f64,
    corrected: f64,
    ready: u32,
    metric: Metric<'_>,
) -> bool {
    let replicas = metric.subject.target.replicas;
    if ready >= replicas {
        return false;
    }
    let is_overloaded = measured > metric.policy.capacity(ready);
    let would_shrink = corrected <= metric.policy.capacity(replicas - 1);
    is_overloaded && would_shrink
}

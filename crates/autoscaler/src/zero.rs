//! Decides whether the last replica of a workload may be removed.
//!
//! The API server accepts `minReplicas: 0` without knowing the MetricProfiles, so they are checked here.

use std::sync::Arc;

use crawl_api::autoscale::auto_scaler::{AutoScaler, MetricType, ScalingMetric};
use crawl_api::autoscale::conditions as c;
use crawl_api::autoscale::metric_profile::{MetricKind, MetricProfile};
use kube::ResourceExt;

use super::error::Obstacle;
use super::response::QueryError;
use super::safeguards::find_missing_check;

/// Returns why the workload keeps one replica although `minReplicas` is 0.
///
/// The last replica may go only if some metric can show work while no replica runs, and every profile can tell "no work" from
/// "no data". Advisory metrics, which can only add replicas, do not count, because their failure would not prevent the removal.
/// A profile's `unchecked` makes no difference here, because a failed exporter would leave the workload without replicas for good.
pub(super) fn find_obstacle(
    scaler: &AutoScaler,
    find_profile: impl Fn(&ScalingMetric) -> Result<Arc<MetricProfile>, QueryError>,
) -> Option<Obstacle> {
    let spec = &scaler.spec;
    if spec.min_replicas > 0 {
        return None;
    }
    let mut can_wake_workload = false;
    let mut first_missing_check = None;
    for metric in spec.metrics.iter().filter(|metric| !metric.advisory) {
        match metric.type_ {
            MetricType::LeaseDemand => {
                if spec.target_ref.kind == "ProxyPool" {
                    can_wake_workload = true;
                }
            },
            MetricType::Prometheus => {
                let profile = match find_profile(metric) {
                    Ok(profile) => profile,
                    Err(error) => {
                        return Some(keep_one(c::REASON_NO_BACKLOG_METRIC, &error.message));
                    },
                };
                if profile.spec.kind == MetricKind::Backlog {
                    if let Some(obstacle) = check_queue(&profile) {
                        return Some(obstacle);
                    }
                    can_wake_workload = true;
                }
                if first_missing_check.is_none() {
                    first_missing_check = find_missing_check(&profile);
                }
            },
        }
    }
    if !can_wake_workload {
        return Some(keep_one(
            c::REASON_NO_BACKLOG_METRIC,
            "no metric would bring the workload back: use a MetricProfile of the kind Backlog, or set minReplicas to 1",
        ));
    }
    let check = first_missing_check?;
    let cause = format!("{}: {}", check.problem, check.remedy);
    Some(keep_one(check.reason, &cause))
}

/// Returns an obstacle if the profile of a queue lacks `coverage`. `replicaCoverage` is not enough, because it counts workers and
/// cannot notice that the queue's exporter fails.
fn check_queue(profile: &MetricProfile) -> Option<Obstacle> {
    let coverage = profile.spec.coverage.as_ref();
    if coverage.is_some_and(|coverage| coverage.minimum > 0.0) {
        return None;
    }
    let cause = format!(
        "the MetricProfile {} cannot tell an empty queue from a failed exporter: add coverage, with a minimum above 0",
        profile.name_any()
    );
    Some(keep_one(c::REASON_NO_COVERAGE_QUERY, &cause))
}

fn keep_one(reason: &'static str, cause: &str) -> Obstacle {
    Obstacle::new(reason, format!("the last replica stays, because {cause}"))
}

#[cfg(test)]
mod tests {
    use scaling::MetricFailure;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::scaler;

    /// Builds a profile from its name, which is its kind, a space, and the checks that it has. A name without a space is not found.
    fn find_profile(metric: &ScalingMetric) -> Result<Arc<MetricProfile>, QueryError> {
        let name = metric.metric_profile_ref.as_deref().unwrap_or_default();
        let (kind, checks) = name
            .split_once(' ')
            .ok_or_else(|| QueryError::new(MetricFailure::Unavailable, "no such profile"))?;
        let mut spec = json!({"source": "main", "query": "q", "kind": kind});
        if checks.contains("freshness") {
            spec["freshness"] = json!({"query": "f", "maxAgeSeconds": 60});
        }
        if checks.contains("coverage") {
            spec["coverage"] = json!({"query": "c", "minimum": 1});
        }
        spec["unchecked"] = json!(checks.contains("unchecked"));
        let spec = serde_json::from_value(spec).unwrap_or_else(|error| panic!("{name}: {error}"));
        Ok(Arc::new(MetricProfile::new(name, spec)))
    }

    #[test]
    fn the_last_replica_goes_only_if_checked_metrics_would_bring_it_back() {
        let metric = |profile: &str| json!({"name": profile, "type": "Prometheus", "metricProfileRef": profile, "targetPerReplica": 1});
        let advisory = |mut metric: Value| {
            metric["advisory"] = json!(true);
            metric
        };
        let queue = metric("Backlog freshness coverage");
        let requests = metric("Total freshness coverage");
        let leases = json!({"name": "leases", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "targetPerReplica": 1});
        // `reason` says why the last replica stays. With None, it may be removed.
        for (kind, metrics, reason) in [
            ("Deployment", json!([queue]), None),
            ("Deployment", json!([queue, requests]), None),
            (
                "Deployment",
                json!([queue, advisory(metric("Total "))]),
                None,
            ),
            ("ProxyPool", json!([leases]), None),
            ("ProxyPool", json!([leases, requests]), None),
            ("Deployment", json!([requests]), Some("NoBacklogMetric")),
            (
                "Deployment",
                json!([leases, requests]),
                Some("NoBacklogMetric"),
            ),
            (
                "Deployment",
                json!([advisory(queue.clone()), requests]),
                Some("NoBacklogMetric"),
            ),
            (
                "Deployment",
                json!([metric("missing")]),
                Some("NoBacklogMetric"),
            ),
            (
                "Deployment",
                json!([metric("Backlog coverage")]),
                Some("NoFreshnessQuery"),
            ),
            (
                "Deployment",
                json!([metric("Backlog coverage unchecked")]),
                Some("NoFreshnessQuery"),
            ),
            (
                "Deployment",
                json!([metric("Backlog freshness")]),
                Some("NoCoverageQuery"),
            ),
            (
                "Deployment",
                json!([queue, metric("Total freshness")]),
                Some("NoCoverageQuery"),
            ),
        ] {
            let target = json!({"kind": kind, "name": "eu"});
            let mut scaler =
                scaler(&json!({"targetRef": target, "minReplicas": 0, "metrics": metrics}));
            let found = find_obstacle(&scaler, find_profile);
            assert_eq!(found.map(|found| found.reason), reason, "{kind} {metrics}");
            scaler.spec.min_replicas = 1;
            assert_eq!(find_obstacle(&scaler, find_profile), None);
        }
    }
}

//! Improves the Prometheus queries of MetricProfiles that were written before the field `replicaCoverage` existed.
//!
//! It recognises only the forms of queries that the docs and the `import` command had at that time, and leaves others alone.

use crawl_api::autoscale::metric_profile::{
    EmptyMeaning, MetricKind, MetricProfileSpec, ReplicaCoverage,
};
use crawl_api::autoscale::promql::argument_of;

/// Makes `min(timestamp(…))` leave out series that have ended. Prometheus does that anyway, but VictoriaMetrics keeps them for five
/// minutes, so every removed pod would look like stale data.
pub(super) fn leave_out_ended_series(freshness: &str) -> String {
    match argument_of("min", freshness).and_then(|times| argument_of("timestamp", times)) {
        Some(series) => format!("min(timestamp({series}) and ({series}))"),
        None => freshness.to_owned(),
    }
}

/// Builds a `replicaCoverage` query, which counts the pods that contribute to the value, for a profile that has none.
///
/// That works if the profile's query is a `sum()` and its `coverage` reads the `up` series of the workload. The count is needed
/// because `up` shows neither pods that are not scraped nor pods that lack the metric.
pub(super) fn derive_replica_coverage(spec: &MetricProfileSpec) -> Option<ReplicaCoverage> {
    let targets = &spec.coverage.as_ref()?.query;
    let asks_for_workload = targets.contains("up{") && targets.contains("{{name}}");
    // Idle pods may lack a metric whose empty answer means zero.
    let is_in_all_pods =
        spec.kind == MetricKind::Total && spec.empty_means == EmptyMeaning::Failure;
    // A further query could exceed a `maxQueriesPerMinute` that was chosen for the existing ones.
    let may_add_query = spec.replica_coverage.is_none() && spec.max_queries_per_minute.is_none();
    if !(asks_for_workload && is_in_all_pods && may_add_query) {
        return None;
    }
    let series = argument_of("sum", &spec.query)?;
    let query = format!("count(sum by (instance) ({series}))");
    Some(ReplicaCoverage::new(&query))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_oldest_timestamp_of_some_series_is_rewritten() {
        assert_eq!(
            leave_out_ended_series(r#"min(timestamp(a{b="c"}))"#),
            r#"min(timestamp(a{b="c"}) and (a{b="c"}))"#
        );
        for query in [
            "max(timestamp(a))",
            "min(timestamp(a) and a)",
            "min(timestamp(a)) - min(timestamp(b))",
            "min(last_run_seconds)",
        ] {
            assert_eq!(leave_out_ended_series(query), query);
        }
    }

    #[test]
    fn pods_are_counted_only_for_a_sum_whose_coverage_asks_for_the_workload() {
        let derive = |field: &str, value| {
            let mut spec = json!({
                "source": "main",
                "kind": "Total",
                "query": r#"sum(rate(a{app="{{name}}"}[1m]))"#,
                "coverage": {"query": r#"avg(up{app="{{name}}"})"#, "minimum": 1},
            });
            spec[field] = value;
            derive_replica_coverage(&serde_json::from_value(spec).unwrap())
        };
        assert_eq!(
            derive("unit", json!("requests/s")).unwrap().query,
            r#"count(sum by (instance) (rate(a{app="{{name}}"}[1m])))"#
        );
        // Each of these changes alone prevents the derived query.
        let ingress = json!({"query": r#"avg(up{job="ingress"})"#, "minimum": 1});
        for (field, value) in [
            ("coverage", ingress),
            ("query", json!("sum(a) / sum(b)")),
            ("kind", json!("PerReplicaAverage")),
            ("emptyMeans", json!("Zero")),
            ("maxQueriesPerMinute", json!(12)),
            ("replicaCoverage", json!({"query": "count(a)"})),
        ] {
            assert_eq!(derive(field, value), None, "{field}");
        }
    }
}

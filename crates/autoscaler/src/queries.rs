//! Builds the Prometheus queries of a MetricProfile for one workload. `profile` interprets their responses.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::autoscale::promql::seconds_read;
use kube::ResourceExt;
use scaling::MetricFailure;

use super::older_profiles::{derive_replica_coverage, leave_out_ended_series};
use super::response::QueryError;

/// The queries of a profile for one workload.
pub(super) struct Queries {
    pub(super) value: String,
    pub(super) arrival: Option<String>,
    pub(super) in_flight: Option<String>,
    pub(super) freshness: Option<String>,
    pub(super) coverage: Option<String>,
    /// The query of `replicaCoverage`, which counts the pods that are in the value.
    pub(super) pods: Option<String>,
}

impl Queries {
    /// Fills in the workload's name and namespace. Fails if a query reads further back than the profile allows.
    pub(super) fn build(profile: &MetricProfile, scaler: &AutoScaler) -> Result<Self, QueryError> {
        let namespace = scaler.namespace().unwrap_or_default();
        let name = &scaler.spec.target_ref.name;
        let fill = |query: &String| {
            query
                .replace("{{namespace}}", &escape(&namespace))
                .replace("{{name}}", &escape(name))
        };
        let spec = &profile.spec;
        let derived = derive_replica_coverage(spec);
        let pods = spec.replica_coverage.as_ref().or(derived.as_ref());
        let queries = Self {
            value: fill(&spec.query),
            arrival: spec.arrival_query.as_ref().map(fill),
            in_flight: spec.in_flight_query.as_ref().map(fill),
            freshness: spec
                .freshness
                .as_ref()
                .map(|freshness| fill(&leave_out_ended_series(&freshness.query))),
            coverage: spec.coverage.as_ref().map(|coverage| fill(&coverage.query)),
            pods: pods.map(|pods| fill(&pods.query)),
        };
        if let Some(limit) = spec.max_range_seconds {
            for query in queries.all() {
                check_range(query, limit).map_err(|problem| {
                    let message = format!(
                        "a query of the MetricProfile {} {problem}",
                        profile.name_any()
                    );
                    QueryError::new(MetricFailure::Unavailable, message)
                })?;
            }
        }
        Ok(queries)
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        let optional = [
            &self.arrival,
            &self.in_flight,
            &self.freshness,
            &self.coverage,
            &self.pods,
        ];
        std::iter::once(&self.value).chain(optional.into_iter().flatten())
    }

    pub(super) fn len(&self) -> u32 {
        self.all().map(|_| 1).sum()
    }
}

/// Returns what is wrong with a query that may read further back than `limit` seconds.
fn check_range(query: &str, limit: u32) -> Result<(), String> {
    match seconds_read(query) {
        Some(seconds) if seconds <= f64::from(limit) => Ok(()),
        Some(seconds) => Err(format!(
            "reads {seconds} s into the past, and maxRangeSeconds is {limit}: shorten its ranges, or raise the limit"
        )),
        None => Err(
            "has a time that maxRangeSeconds cannot limit: write ranges and offsets as durations such as 5m, and use no @"
                .to_owned(),
        ),
    }
}

/// Escapes a value for a label in double quotes.
fn escape(value: &str) -> String {
    value
        .replace('\\', r"\\")
        .replace('"', r#"\""#)
        .replace('\n', r"\n")
}

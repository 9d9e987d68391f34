//! Tells from the settings alone how well a MetricProfile guards against missing data, which would make the load look too low.
//!
//! A profile can have checks for that. `freshness` asks for the time of the last scrape, and `coverage` and `replicaCoverage` ask
//! whether all replicas are in the value. This file names those that it lacks, and computes the time limits of those that it has.
//! The *range* of a query is how far it reads into the past.

use std::time::Duration;

use crawl_api::autoscale::conditions as c;
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::autoscale::promql::{load_queries, seconds_read, shortest_safe_window};
use kube::ResourceExt;

use super::metrics::Metric;

/// The longest time for which missing data keep replicas from being removed. In a query with a longer range, a gap has little
/// effect, and a query with an offset of days must not keep replicas for days.
const LONGEST_CHECKED_RANGE: Duration = Duration::from_mins(10);

/// A safeguard against wrong values that a metric lacks, as the reason and the message of the condition `MetricsChecked`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MissingCheck {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// Says which check the profile lacks, unless it has both freshness and coverage.
pub(super) fn find_missing_check(profile: &MetricProfile) -> Option<MissingCheck> {
    let spec = &profile.spec;
    let has_coverage = spec
        .coverage
        .as_ref()
        .is_some_and(|coverage| coverage.minimum > 0.0)
        || spec.replica_coverage.is_some();
    let (reason, problem) = match (spec.freshness.is_some(), has_coverage) {
        (true, true) => return None,
        (false, false) => (
            c::REASON_NO_FRESHNESS_QUERY,
            "cannot notice stale data or failed scrapes, so these can remove replicas whatever maxAgeSeconds says: add freshness, and replicaCoverage or coverage",
        ),
        (false, true) => (
            c::REASON_NO_FRESHNESS_QUERY,
            "cannot notice stale data, so these can remove replicas whatever maxAgeSeconds says: add freshness",
        ),
        (true, false) => (
            c::REASON_NO_COVERAGE_QUERY,
            "cannot notice failed scrapes, so these can remove replicas: add replicaCoverage, or coverage with a minimum above 0",
        ),
    };
    let message = format!("the MetricProfile {} {problem}", profile.name_any());
    Some(MissingCheck { reason, message })
}

/// Warns if the stabilization window for removals is shorter than the range of the queries.
///
/// When data stop arriving, `rate()` falls before any check notices it. Only a window that is at least as long as the range still has
/// the real load by then.
pub(super) fn check_window(profile: &MetricProfile, metric: Metric<'_>) -> Option<MissingCheck> {
    let window = metric.policy.behavior.down.stabilization.unsigned_abs();
    let range = shortest_safe_window(&profile.spec);
    (window < range && !metric.policy.advisory).then(|| MissingCheck {
        reason: c::REASON_WINDOW_TOO_SHORT,
        message: format!(
            "the queries of the metric {} have a range of {range} s, so a gap in the data can remove replicas: raise \
             scaleDownStabilizationSeconds from {} to {range} or more",
            metric.spec.name,
            window.as_secs(),
            range = range.as_secs()
        ),
    })
}

/// For how long a gap in the data lowers the load. Zero for a profile that cannot tell when data are missing.
pub(super) fn checked_range(profile: &MetricProfile) -> Duration {
    let spec = &profile.spec;
    if spec.freshness.is_none() && spec.coverage.is_none() && spec.replica_coverage.is_none() {
        return Duration::ZERO;
    }
    let seconds = load_queries(spec)
        .filter_map(|query| seconds_read(query))
        .fold(0.0, f64::max);
    Duration::try_from_secs_f64(seconds)
        .unwrap_or(Duration::MAX)
        .min(LONGEST_CHECKED_RANGE)
}

/// How old a value may be, in seconds. The lower limit of the profile and the metric counts.
pub(super) fn max_age(profile: &MetricProfile, metric: Metric<'_>) -> u32 {
    let freshness = profile.spec.freshness.as_ref();
    let of_profile = freshness.map_or(u32::MAX, |freshness| freshness.max_age_seconds);
    of_profile.min(metric.spec.max_age_seconds)
}

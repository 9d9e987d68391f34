//! Tells from the settings alone how well a MetricProfile guards against missing data, which would make the load look too low.
//!
//! A profile can have checks for that. `freshness` asks for the time of the last scrape, and `coverage` and `replicaCoverage` ask
//! whether all replicas are in the value. This file names those that it lacks, and computes the time limits of those that it has.
//! The *range* of a query is how far it reads into the past.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::{AutoScaler, MetricType, ScalingMetric};
use crawl_api::autoscale::conditions as c;
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::autoscale::promql::{load_queries, seconds_read, shortest_safe_window};
use jiff::SignedDuration;
use kube::ResourceExt;
use scaling::Policy;

use super::metrics::Metric;

/// The longest time for which missing data keep replicas from being removed. In a query with a longer range, a gap has little
/// effect, and a query with an offset of days must not keep replicas for days.
const LONGEST_CHECKED_RANGE: Duration = Duration::from_mins(10);

/// How well a metric is guarded against missing data. The gravest finding sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Checks {
    /// The profile lacks a check, so no replicas are removed.
    Missing {
        reason: &'static str,
        message: String,
    },
    /// The profile has its checks, but the AutoScaler asks for a window that ends before they notice a gap.
    WindowTooShort(String),
    /// The profile lacks a check, and may remove replicas because it has `unchecked`.
    Waived(String),
    Complete,
}

impl Checks {
    /// The text for the condition `MetricsChecked`.
    pub(super) fn message(&self) -> Option<&str> {
        match self {
            Self::Missing { message, .. }
            | Self::WindowTooShort(message)
            | Self::Waived(message) => Some(message),
            Self::Complete => None,
        }
    }

    /// Judges the settings of a metric. Returns None for an advisory one, which needs no checks because it only adds replicas.
    pub(super) fn of(profile: &MetricProfile, metric: Metric<'_>) -> Option<Self> {
        if metric.policy.advisory {
            return None;
        }
        let Some(missing) = find_missing_check(profile) else {
            return Some(check_window(profile, metric));
        };
        let MissingCheck {
            reason,
            problem,
            remedy,
        } = missing;
        if profile.spec.unchecked {
            return Some(Self::Waived(format!(
                "{problem}, and may remove replicas because it has unchecked: true"
            )));
        }
        let message = format!(
            "{problem}, so no replicas are removed: {remedy}, or set unchecked: true in the profile to accept that such data \
             remove replicas"
        );
        Some(Self::Missing { reason, message })
    }
}

/// A check that a profile lacks.
pub(super) struct MissingCheck {
    /// The reason for a condition.
    pub(super) reason: &'static str,
    /// Names the profile, and what it cannot notice.
    pub(super) problem: String,
    /// Names the fields to add.
    pub(super) remedy: &'static str,
}

/// Says which check the profile lacks, unless it has both freshness and coverage.
pub(super) fn find_missing_check(profile: &MetricProfile) -> Option<MissingCheck> {
    let spec = &profile.spec;
    let has_coverage = spec
        .coverage
        .as_ref()
        .is_some_and(|coverage| coverage.minimum > 0.0)
        || spec.replica_coverage.is_some();
    let (reason, unnoticed, remedy) = match (spec.freshness.is_some(), has_coverage) {
        (true, true) => return None,
        (false, false) => (
            c::REASON_NO_FRESHNESS_QUERY,
            "stale data or failed scrapes",
            "add freshness and either replicaCoverage or coverage",
        ),
        (false, true) => (c::REASON_NO_FRESHNESS_QUERY, "stale data", "add freshness"),
        (true, false) => (
            c::REASON_NO_COVERAGE_QUERY,
            "failed scrapes",
            "add either replicaCoverage or coverage with a minimum above 0",
        ),
    };
    let name = profile.name_any();
    Some(MissingCheck {
        reason,
        problem: format!("the MetricProfile {name} cannot notice {unnoticed}"),
        remedy,
    })
}

/// Warns if the stabilization window for removals is shorter than the range of the queries.
///
/// When data stop arriving, `rate()` falls before any check notices it. Only a window that is at least as long as the range still has
/// the real load by then.
fn check_window(profile: &MetricProfile, metric: Metric<'_>) -> Checks {
    let window = metric.policy.behavior.down.stabilization.unsigned_abs();
    let range = shortest_safe_window(&profile.spec);
    if window >= range {
        return Checks::Complete;
    }
    Checks::WindowTooShort(format!(
        "the queries of the metric {} have a range of {range} s, so a gap in the data can remove replicas: raise \
         scaleDownStabilizationSeconds from {} to {range} or more",
        metric.spec.name,
        window.as_secs(),
        range = range.as_secs()
    ))
}

/// Lengthens the default window for removals to the range of a checked metric's queries, as [`check_window`] demands. A window
/// that the AutoScaler sets itself stays as it is.
pub(super) fn lengthen_default_windows(
    policy: &mut Policy,
    scaler: &AutoScaler,
    find_profile: impl Fn(&ScalingMetric) -> Option<Arc<MetricProfile>>,
) {
    for (metric, metric_policy) in scaler.spec.metrics.iter().zip(&mut policy.metrics) {
        let is_written = [&metric.behavior, &scaler.spec.behavior]
            .into_iter()
            .flatten()
            .any(|behavior| behavior.scale_down_stabilization_seconds.is_some());
        if is_written || metric.advisory || metric.type_ != MetricType::Prometheus {
            continue;
        }
        if let Some(profile) = find_profile(metric)
            && find_missing_check(&profile).is_none()
            && let Ok(range) = SignedDuration::try_from(shortest_safe_window(&profile.spec))
        {
            let window = &mut metric_policy.behavior.down.stabilization;
            *window = range.max(*window);
        }
    }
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

#[cfg(test)]
mod tests {
    use crawl_api::autoscale::policy::build_policy;
    use serde_json::{Value, json};

    use super::*;
    use crate::metrics::Subject;
    use crate::readiness::Readiness;
    use crate::testing::{scaler, target};

    /// A profile with a range of ten minutes. `fields` names its other fields, and `zero` is a coverage with the minimum 0.
    fn profile(fields: &str) -> MetricProfile {
        let mut spec = json!({"source": "main", "kind": "Total", "query": "sum(rate(a[10m]))"});
        for field in fields.split_whitespace() {
            let (name, value) = match field {
                "freshness" => (field, json!({"query": "f", "maxAgeSeconds": 120})),
                "coverage" | "replicaCoverage" => (field, json!({"query": "c", "minimum": 1})),
                "zero" => ("coverage", json!({"query": "c", "minimum": 0})),
                _ => (field, json!(true)),
            };
            spec[name] = value;
        }
        MetricProfile::new("p", serde_json::from_value(spec).unwrap())
    }

    /// The checks of the only metric of an AutoScaler with these changes of its spec, and its window for removals in seconds.
    fn judge(fields: &str, changes: &Value) -> (Option<Checks>, i64) {
        let profile = Arc::new(profile(fields));
        let scaler = scaler(changes);
        let mut policy = build_policy(&scaler.spec, 1).unwrap();
        lengthen_default_windows(&mut policy, &scaler, |_| Some(Arc::clone(&profile)));
        let subject = Subject {
            scaler: &scaler,
            policy: &policy,
            target: &target(2, 2),
            readiness: Readiness::Reported(2),
        };
        let checks = Checks::of(&profile, subject.metrics().next().unwrap());
        let window = policy.metrics[0].behavior.down.stabilization;
        (checks, window.as_secs())
    }

    #[test]
    fn a_profile_that_lacks_a_check_is_told_both_remedies_unless_it_has_unchecked() {
        for (fields, expected, field_to_add) in [
            ("", "NoFreshnessQuery", "add freshness and either"),
            ("coverage", "NoFreshnessQuery", "add freshness"),
            ("replicaCoverage", "NoFreshnessQuery", "add freshness"),
            ("freshness", "NoCoverageQuery", "replicaCoverage or"),
            ("freshness zero", "NoCoverageQuery", "a minimum above 0"),
        ] {
            let (Some(Checks::Missing { reason, message }), _) = judge(fields, &json!({})) else {
                panic!("{fields:?} counts as checked");
            };
            assert_eq!(reason, expected, "{fields}");
            assert!(message.contains(field_to_add), "{message}");
            assert!(message.contains("or set unchecked: true"), "{message}");
            let waived = judge(&format!("{fields} unchecked"), &json!({}));
            assert!(matches!(waived, (Some(Checks::Waived(_)), 300)), "{fields}");
        }
    }

    #[test]
    fn an_advisory_metric_needs_no_checks() {
        let metric =
            json!({"name": "a", "type": "Prometheus", "targetPerReplica": 1, "advisory": true});
        assert_eq!(judge("", &json!({"metrics": [metric]})), (None, 300));
    }

    #[test]
    fn the_default_window_covers_the_range_and_a_written_one_stays() {
        for fields in ["freshness coverage", "freshness replicaCoverage unchecked"] {
            assert_eq!(judge(fields, &json!({})), (Some(Checks::Complete), 600));
        }
        let written = |seconds: u32| {
            let changes = json!({"behavior": {"scaleDownStabilizationSeconds": seconds}});
            judge("freshness coverage", &changes)
        };
        assert_eq!(written(600), (Some(Checks::Complete), 600));
        assert!(matches!(
            written(599),
            (Some(Checks::WindowTooShort(_)), 599)
        ));
    }
}

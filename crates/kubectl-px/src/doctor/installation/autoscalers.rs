//! Finds the AutoScalers that remove no replicas because a MetricProfile lacks its checks. Nothing
//! fails then, so the only other sign is a workload that stays large.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions as c;
use crawl_api::conditions::find;
use kube::ResourceExt;

use crate::existing::enumerate;
use crate::finding::{Finding, Level, Remedy};

/// Returns one warning for all such AutoScalers, because many of them can share a profile.
pub(super) fn check_profiles(scalers: &[AutoScaler]) -> Option<Finding> {
    let unchecked: Vec<_> = scalers
        .iter()
        .filter(|scaler| lacks_checks(scaler))
        .collect();
    let first = unchecked.first()?;
    let names: Vec<_> = unchecked
        .iter()
        .map(|scaler| {
            let namespace = scaler.namespace().unwrap_or_default();
            format!("{namespace}/{}", scaler.name_any())
        })
        .collect();
    let message = format!(
        "these only add replicas, because a MetricProfile cannot notice stale or incomplete data: {}",
        enumerate(&names)
    );
    let remedy = Remedy::run(
        "give the profile freshness and either replicaCoverage or coverage, or set unchecked: true in it. This names the profile",
        format!(
            "kubectl px autoscaler why {} -n {}",
            first.name_any(),
            first.namespace().unwrap_or_default()
        ),
    );
    Some(Finding::new(Level::Warn, "autoscalers", message).remedy(remedy))
}

fn lacks_checks(scaler: &AutoScaler) -> bool {
    let reasons = [c::REASON_NO_FRESHNESS_QUERY, c::REASON_NO_COVERAGE_QUERY];
    scaler
        .status
        .as_ref()
        .and_then(|status| find(&status.conditions, c::METRICS_CHECKED))
        .is_some_and(|checked| reasons.contains(&checked.reason.as_str()))
}

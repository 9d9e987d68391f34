//! The doctor's checks of pools: their conditions, and the budgets of their fallback pools.

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use kube::ResourceExt;

use super::grouping::{SharedProblem, Symptom, group_by_reason};
use crate::finding::remedies::{
    FALLBACK_REMEDY, ROLLOUT_REMEDY, ROTATION_REMEDY, ban_remedy, list_remedy, placements_remedy,
    requests_remedy,
};
use crate::finding::{Finding, Level, Remedy, Scope, Topic};

/// Warns of each fallback pool that has no budget, if `is_wanted` accepts its name.
pub(in crate::doctor) fn check_fallback_budgets(
    pools: &[ProxyPool],
    is_wanted: impl Fn(&str) -> bool,
) -> Vec<Finding> {
    let unlimited = pools
        .iter()
        .filter(|pool| pool.spec.budget_per_day.is_none() && is_wanted(&pool.name_any()));
    let findings = unlimited.filter_map(|fallback| {
        let name = fallback.name_any();
        let scope = Scope::of_pool(fallback);
        let cheaper = pools.iter().find(|pool| {
            pool.spec.fallback_pools.contains(&name) && pool.namespace() == fallback.namespace()
        })?;
        let message = format!(
            "{scope} is a fallback of pool {} and has no budget, so nothing limits what a site's refusals can cost",
            cheaper.name_any()
        );
        let remedy = Remedy::run("set its pricePerGB and budgetPerDay", scope.kubectl_command("edit"));
        let finding = Finding::new(Level::Warn, "pools", message).remedy(remedy);
        Some(finding.about(Topic::UnlimitedFallback, [scope]))
    });
    findings.collect()
}

/// Returns a problem for each pool whose condition is false. No two pools share one, so that its
/// commands can name the pool.
fn failing_pools<'a>(pools: &'a [ProxyPool], type_: &str) -> Vec<SharedProblem<'a>> {
    // The other conditions do not matter while a pool is scaled to zero.
    let matters_at_any_size = matches!(type_, c::FALLBACK_POOLS_FOUND | c::PLACEMENTS_MET);
    let mut symptoms = Vec::new();
    for pool in pools {
        if (matters_at_any_size || pool.replicas() > 0)
            && let Some(condition) = pool.condition(type_)
            && condition.status == "False"
        {
            symptoms.push(Symptom {
                object: Scope::of_pool(pool),
                condition,
                key: Scope::of_pool(pool),
            });
        }
    }
    group_by_reason(symptoms)
}

/// Turns the conditions of pools into findings. Ready is checked first, because the level for Progressing depends on it.
pub(super) fn check_pools(pools: &[ProxyPool]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut short_pools = Vec::new();
    for problem in failing_pools(pools, c::READY) {
        short_pools.push(problem.first.clone());
        let finding = problem.finding(Level::Warn, "pools", Topic::MissingMembers);
        let doctor = problem.first.doctor_command();
        let remedy = Remedy::run("see which members are not ready, and why", doctor);
        findings.push(finding.remedy(remedy));
    }
    for problem in failing_pools(pools, c::PROGRESSING) {
        // While its update is halted, a pool cannot make up for the members that it has lost.
        let level = if short_pools.contains(&problem.first) {
            Level::Fail
        } else {
            Level::Warn
        };
        let finding = problem.finding(level, "pools", Topic::Rollout);
        findings.push(finding.remedy(ROLLOUT_REMEDY));
    }
    for problem in failing_pools(pools, c::BAN_REPLACEMENT) {
        let finding = problem.finding(Level::Warn, "pools", Topic::BanReplacement);
        findings.push(finding.remedy(ban_remedy(problem.reason, &problem.first)));
    }
    for problem in failing_pools(pools, c::PLACEMENTS_MET) {
        let level = match problem.reason {
            c::REASON_LATER_PLACEMENT => Level::Note,
            _ => Level::Warn,
        };
        let finding = problem.finding(level, "pools", Topic::Other);
        findings.push(finding.remedy(placements_remedy(&problem.first)));
    }
    for problem in failing_pools(pools, c::REQUESTS_VALID) {
        let finding = problem.finding(Level::Warn, "pools", Topic::Other);
        findings.push(finding.remedy(requests_remedy(&problem.first)));
    }
    for problem in failing_pools(pools, c::PASSWORDS_ROTATED) {
        let finding = problem.finding(Level::Warn, "pools", Topic::Other);
        findings.push(finding.remedy(ROTATION_REMEDY));
    }
    for pool in pools {
        if let Some(shrinking) = pool.condition(c::SHRINKING) {
            let message = format!(
                "{} shrinks, and its {}",
                Scope::of_pool(pool),
                shrinking.message
            );
            findings.push(Finding::new(Level::Note, "pools", message));
        }
    }
    for problem in failing_pools(pools, c::ALLOWED_NAMESPACES_VALID) {
        let finding = problem.finding(Level::Warn, "pools", Topic::AllowedNamespaces);
        findings.push(finding.remedy("correct spec.allowedNamespaces of the pool"));
    }
    for problem in failing_pools(pools, c::FALLBACK_POOLS_FOUND) {
        let finding = problem.finding(Level::Warn, "pools", Topic::MissingFallback);
        findings.push(finding.remedy(FALLBACK_REMEDY));
    }
    for problem in failing_pools(pools, c::SIZE_SUPPORTED) {
        let finding = problem.finding(Level::Warn, "pools", Topic::Other);
        findings.push(finding.remedy(
            "raise operator.resources and leaseApiserver.resources in the chart, and add further proxies to another pool. \
             Shrinking this one deletes members",
        ));
    }
    for problem in failing_pools(pools, c::LIST_VALID) {
        let finding = problem.finding(Level::Warn, "lists", Topic::List);
        findings.push(finding.remedy(list_remedy(problem.reason)));
    }
    findings
}

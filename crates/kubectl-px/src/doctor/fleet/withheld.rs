//! Finds what is held back on purpose: the actions that the operator *withholds*, and the proxies and placements that
//! somebody has paused, cordoned or drained.

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;

use super::grouping::{SharedProblem, name_objects, objects_with_condition};
use crate::doctor::deletion::is_deleting;
use crate::finding::remedies::{UNPAUSE, unpause_remedy, withheld_remedy};
use crate::finding::{Finding, Level, Remedy, Scope, Topic};

/// Finds the actions that the operator holds back, because of a limit, other failures, or a pause
/// that somebody has set. It also reports the condition Correlated, which says that many proxies
/// fail for the same reason.
pub(super) fn check_withheld(proxies: &[Proxy], pools: &[ProxyPool]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for problem in objects_with_condition(proxies, pools, c::WITHHELD, withheld_key) {
        findings.push(withheld_finding(&problem, proxies));
    }
    for problem in objects_with_condition(proxies, pools, c::CORRELATED, |_, _| ()) {
        let finding = problem.finding(Level::Warn, "correlated", Topic::Correlated);
        findings.push(finding.remedy(
            "check the vendor, the network or the health check that the message names. These proxies are not replaced until this ends",
        ));
    }
    findings.extend(check_manual_stops(proxies));
    for pool in pools {
        let placements = &pool.spec.placements;
        if !placements.is_empty() && placements.iter().all(|placement| placement.paused) {
            let pool = Scope::of_pool(pool);
            let message =
                format!("pool {pool} gets no new members, because all placements are paused");
            let finding = Finding::new(Level::Warn, "paused", message)
                .remedy("unset paused for a placement")
                .about(Topic::PausedPool, [pool]);
            findings.push(finding);
        }
    }
    if findings.is_empty() {
        findings.push(Finding::new(Level::Ok, "withheld", "nothing"));
    }
    findings
}

/// Objects with the condition Withheld share a finding if they share its remedy, which may name
/// their pool. Paused proxies always share one.
fn withheld_key(object: &Scope, withheld: &Condition) -> Option<Remedy> {
    if withheld.reason == c::REASON_PAUSED {
        return None;
    }
    Some(withheld_remedy(&withheld.reason, object))
}

/// The finding for objects with the condition Withheld. If a pool waits for a paused member, the
/// remedy names that member.
fn withheld_finding(problem: &SharedProblem<'_>, proxies: &[Proxy]) -> Finding {
    let topic = match problem.reason {
        c::REASON_DISRUPTION_BUDGET
        | c::REASON_REMEDIATION_PAUSED
        | c::REASON_REMEDIATION_BACKOFF
        | c::REASON_AWAITING_SPARE
        | c::REASON_CREATES_FAILING => Topic::Postponed,
        _ => Topic::Withheld,
    };
    let paused_member = match problem.reason {
        c::REASON_MEMBERS_PAUSED => awaited_member(&problem.first, problem.message, proxies),
        _ => None,
    };
    let scope = paused_member.as_ref().unwrap_or(&problem.first);
    problem
        .finding(Level::Warn, "withheld", topic)
        .remedy(withheld_remedy(problem.reason, scope))
}

/// Returns the paused member that a pool waits for. `message` is that of the pool's condition
/// Withheld, which names such members.
pub(in crate::doctor) fn awaited_member(
    pool: &Scope,
    message: &str,
    proxies: &[Proxy],
) -> Option<Scope> {
    let is_named = |proxy: &Proxy| {
        message
            .split([' ', ','])
            .any(|word| word == proxy.name_any())
    };
    let named = proxies
        .iter()
        .filter(|proxy| proxy.spec.paused && is_named(proxy));
    named
        .map(Scope::of_proxy)
        .find(|proxy| proxy.group() == *pool)
}

/// Notes the proxies that somebody has paused, cordoned or drained.
fn check_manual_stops(proxies: &[Proxy]) -> Vec<Finding> {
    let mut paused = Vec::new();
    let mut cordoned = Vec::new();
    let mut drained = Vec::new();
    for proxy in proxies {
        if proxy.spec.paused {
            paused.push(Scope::of_proxy(proxy));
        }
        if proxy.spec.cordoned && !is_deleting(proxy) {
            cordoned.push(Scope::of_proxy(proxy));
        }
        if proxy.spec.drain && !proxy.is_unlisted() && !is_deleting(proxy) {
            drained.push(Scope::of_proxy(proxy));
        }
    }

    let mut findings = Vec::new();
    if let Some(first) = paused.first() {
        let message = format!("{}: spec.paused", name_objects(first, paused.len()));
        let remedy = unpause_remedy(UNPAUSE, first);
        findings.push(Finding::new(Level::Note, "paused", message).remedy(remedy));
    }
    for (subject, field, stopped) in [
        ("cordoned", "spec.cordoned", cordoned),
        ("drained", "spec.drain", drained),
    ] {
        if let Some(first) = stopped.first() {
            let message = format!("{}: {field}", name_objects(first, stopped.len()));
            let uncordon = first.command("uncordon").unwrap_or_default();
            let remedy = Remedy::run("to lease it again", uncordon);
            findings.push(Finding::new(Level::Note, subject, message).remedy(remedy));
        }
    }
    findings
}

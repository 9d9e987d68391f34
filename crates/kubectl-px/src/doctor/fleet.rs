//! Turns the conditions of proxies and pools into the doctor's findings, each with a remedy. This
//! module sends no requests.
//!
//! This file has the checks of the proxies themselves: whether they are ready, whether their
//! settings are valid, and who can use them. [`accounts`], [`pools`], [`templates`] and [`withheld`]
//! have the other checks. Objects that have the same problem share one finding, see [`grouping`].

mod accounts;
mod grouping;
mod pools;
mod templates;
mod withheld;

use std::collections::BTreeMap;

use crawl_api::conditions as c;
use crawl_api::logins::LoginKind;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
// The tests get this trait through `use super::*`.
#[cfg(test)]
use kube::ResourceExt;

use self::accounts::check_providers;
pub(super) use self::accounts::is_account_reason;
use self::grouping::{SharedProblem, Symptom, group_by_reason, proxies_with_condition};
pub(super) use self::pools::check_fallback_budgets;
use self::pools::check_pools;
pub(super) use self::templates::check_templates;
pub(super) use self::withheld::awaited_member;
use self::withheld::check_withheld;
use super::deletion::{check_pool_deletion, is_deleting, present_phase};
use super::next_step::{next_proxy_step, refuses_proven_login};
use super::surge::check_surges;
use crate::finding::remedies::{instance_remedy, logins_remedy, open_remedy};
use crate::finding::{Finding, Level, Remedy, Scope, Topic};

/// Runs all checks of this module and its children.
pub(crate) fn check_fleet(proxies: &[Proxy], pools: &[ProxyPool]) -> Vec<Finding> {
    // The conditions of a pool are no longer updated once it is being deleted.
    let (deleted, pools): (Vec<_>, Vec<_>) = pools.iter().cloned().partition(is_deleting);
    let mut findings = check_providers(proxies);
    findings.extend(check_proxies(proxies));
    findings.extend(check_placeholders(proxies));
    findings.extend(check_access(proxies));
    findings.extend(check_templates(proxies));
    findings.extend(
        deleted
            .iter()
            .map(|pool| check_pool_deletion(pool, proxies)),
    );
    findings.extend(check_pools(&pools));
    findings.extend(check_surges(&pools));
    findings.extend(check_fallback_budgets(&pools, |_| true));
    findings.extend(check_withheld(proxies, &pools));
    findings
}

/// Like [`check_fleet`], for objects that a dead operator has left behind.
pub(super) fn check_last_known(proxies: &[Proxy], pools: &[ProxyPool]) -> Vec<Finding> {
    let mut findings = check_fleet(proxies, pools);
    let readiness = check_readiness(proxies);
    findings.retain(|finding| *finding != readiness);
    mark_last_known(&mut findings);
    let ready = proxies
        .iter()
        .filter(|it| present_phase(it) == Phase::Ready);
    let message = format!(
        "their health is unknown while the operator is down. Before that, {} of {} were ready",
        ready.count(),
        proxies.len()
    );
    let unknown = Finding::new(Level::Note, "proxies", message);
    findings.insert(0, unknown.about(Topic::Unchecked, []));
    findings
}

/// Says in each finding that it comes from a status that nobody updates.
pub(super) fn mark_last_known(findings: &mut [Finding]) {
    for finding in findings {
        finding.message.insert_str(0, "last known: ");
    }
}

/// Counts the ready proxies. Those that somebody has cordoned or drained are worth only a note, as
/// long as another one is ready.
fn check_readiness(proxies: &[Proxy]) -> Finding {
    // Nobody expects a surplus member to be ready.
    let proxies: Vec<_> = proxies.iter().filter(|proxy| !proxy.is_surplus()).collect();
    let not_ready = || {
        let all = proxies.iter().copied();
        all.filter(|proxy| present_phase(proxy) != Phase::Ready)
    };
    let ready = proxies.len() - not_ready().count();
    let should_be_ready = |proxy: &&Proxy| !proxy.spec.cordoned && !proxy.is_marked_for_drain();
    let failing: Vec<_> = not_ready()
        .filter(should_be_ready)
        .map(Scope::of_proxy)
        .collect();
    let level = if ready == proxies.len() {
        Level::Ok
    } else if ready == 0 {
        Level::Fail
    } else if failing.is_empty() {
        Level::Note
    } else {
        Level::Warn
    };
    let message = format!("{ready} of {} are ready", proxies.len());
    let finding = Finding::new(level, "proxies", message);
    let affected = if failing.is_empty() {
        not_ready().map(Scope::of_proxy).collect()
    } else {
        failing
    };
    let Some(first) = affected.first() else {
        return finding;
    };
    let remedy = Remedy::run(format!("see why {first} is not"), first.doctor_command());
    finding.remedy(remedy).about(Topic::Readiness, affected)
}

/// Finds the proxies that are not ready, not provisioned or unhealthy. It leaves out what
/// [`check_providers`] reports.
fn check_proxies(proxies: &[Proxy]) -> Vec<Finding> {
    let mut findings = vec![check_readiness(proxies)];
    let temporary = [
        c::REASON_PROVISIONING,
        c::REASON_PENDING,
        c::REASON_DELETING,
    ];
    for problem in failing_proxies(proxies, c::PROVISIONED, &temporary) {
        let level = match problem.reason {
            c::REASON_SECRET_FORBIDDEN => Level::Fail,
            _ => Level::Warn,
        };
        let finding = problem.finding_with_prefix(
            "not provisioned, ",
            level,
            "proxies",
            Topic::NotProvisioned,
        );
        findings.push(finding.remedy(instance_remedy(problem.cause, &problem.first)));
    }
    for problem in failing_proxies(proxies, c::HEALTHY, &[c::REASON_NO_ENDPOINT]) {
        let next = problem
            .first_proxy(proxies)
            .map(|proxy| next_proxy_step(proxy).action)
            .unwrap_or_default();
        let remedy = if next.command.is_some() {
            next
        } else {
            Remedy::run(
                format!("{next}. See the details"),
                problem.first.doctor_command(),
            )
        };
        let finding =
            problem.finding_with_prefix("unhealthy, ", Level::Warn, "proxies", Topic::Unhealthy);
        findings.push(finding.remedy(remedy));
    }
    findings
}

/// Groups the proxies whose condition is false, unless the reason is `ignored` or concerns the
/// account.
fn failing_proxies<'a>(
    proxies: &'a [Proxy],
    type_: &str,
    ignored: &[&str],
) -> Vec<SharedProblem<'a>> {
    let mut symptoms = Vec::new();
    for proxy in proxies {
        let Some(condition) = proxy.condition(type_) else {
            continue;
        };
        let reason = condition.reason.as_str();
        if condition.status != "False" || is_account_reason(reason) || ignored.contains(&reason) {
            continue;
        }
        symptoms.push(Symptom {
            object: Scope::of_proxy(proxy),
            condition,
            // A login that has worked before has another remedy than one that never has.
            key: (&proxy.spec.provider, refuses_proven_login(proxy)),
        });
    }
    group_by_reason(symptoms)
}

/// Finds the gateways whose template for sessions has an invalid placeholder.
fn check_placeholders(proxies: &[Proxy]) -> Vec<Finding> {
    let by_message = |_: &Proxy, condition: &Condition| condition.message.clone();
    let mut findings = Vec::new();
    for problem in proxies_with_condition(proxies, c::PLACEHOLDERS_VALID, by_message) {
        let finding = problem.finding(Level::Warn, "gateways", Topic::Other);
        let remedy = "correct exit.session in the Proxy, or in the template of its pool";
        findings.push(finding.remedy(remedy));
    }
    findings
}

/// Finds the proxies that let in clients without a lease.
pub(super) fn check_access(proxies: &[Proxy]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for problem in proxies_with_condition(proxies, c::OPEN, |proxy, _| open_remedy(proxy)) {
        let finding = problem.finding_with_prefix("open, ", Level::Warn, "proxies", Topic::Open);
        let remedy = problem.first_proxy(proxies).map(open_remedy);
        findings.push(finding.remedy(remedy.unwrap_or_default()));
    }
    for problem in proxies_with_condition(proxies, c::LOGINS_OUTDATED, |_, _| ()) {
        let finding = problem.finding(Level::Warn, "logins", Topic::OutdatedLogins);
        findings.push(finding.remedy(logins_remedy(problem.reason)));
    }
    findings.extend(check_machines_of_two_proxies(proxies));
    findings
}

/// Finds two Proxies with logins per lease that name the same endpoint. A machine accepts the
/// logins of one Proxy at a time, so they would keep locking each other's leases out.
fn check_machines_of_two_proxies(proxies: &[Proxy]) -> Vec<Finding> {
    let mut by_endpoint: BTreeMap<String, Vec<Scope>> = BTreeMap::new();
    for proxy in proxies {
        if proxy.present_login_kind() == LoginKind::PerLease
            && let Some(endpoint) = &proxy.spec.endpoint
        {
            let scopes = by_endpoint.entry(endpoint.to_string()).or_default();
            scopes.push(Scope::of_proxy(proxy));
        }
    }
    let findings = by_endpoint.into_iter().filter_map(|(endpoint, scopes)| {
        let [first, second, ..] = scopes.as_slice() else {
            return None;
        };
        let message = format!(
            "{first} and {second} both have the endpoint {endpoint}, which accepts the logins of only one Proxy at a time"
        );
        let finding = Finding::new(Level::Fail, "logins", message).remedy("delete all but one of them");
        Some(finding.about(Topic::OutdatedLogins, scopes))
    });
    findings.collect()
}

#[cfg(test)]
#[path = "fleet_tests.rs"]
mod tests;

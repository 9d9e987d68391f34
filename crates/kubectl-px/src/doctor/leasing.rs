//! Tells the doctor whether each pool can grant leases. This module sends no requests.
//!
//! It has two sources: the outcome of a dry run of a lease in each *group*, which is a pool or the
//! proxies of a namespace outside pools, and the ProxyEndpoints, in which the server says why a
//! proxy accepts no leases.

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::lease::denial::{EndedBy, LeaseDenial, Reason, Shortage};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use runtime_kit::plural::count;

use super::dry_run::DryRunOutcome;
use crate::existing::enumerate;
use crate::finding::remedies::denial_remedy;
use crate::finding::{Finding, Level, Remedy, Scope, Topic};

pub(super) const SUBJECT: &str = "leases";
/// The explanation for a proxy without an address. lease-apiserver calls it Unhealthy too, although
/// no probe can have failed.
const NO_ADDRESS: &str = "Unhealthy (there is no machine or address to probe yet)";

/// A proxy that accepts no leases.
struct RefusedProxy {
    scope: Scope,
    reason: Reason,
    has_address: bool,
}

impl RefusedProxy {
    /// Returns `None` if the proxy accepts leases.
    fn of(endpoint: &ProxyEndpoint) -> Option<Self> {
        let status = endpoint.status.as_ref()?;
        Some(Self {
            scope: Scope::of_endpoint(endpoint),
            reason: Reason::named(status.reason.as_deref()?)?,
            has_address: status.endpoint.is_some(),
        })
    }

    fn waits_for_address(&self) -> bool {
        self.reason == Reason::Unhealthy && !self.has_address
    }
}

/// Returns the groups in which to try a lease. It looks at all three lists, because a user may be
/// allowed to read only some of them.
pub(crate) fn groups(
    pools: &[ProxyPool],
    proxies: &[Proxy],
    endpoints: &[ProxyEndpoint],
) -> BTreeSet<Scope> {
    let outside_pools = proxies
        .iter()
        .map(Scope::of_proxy)
        .filter(|proxy| proxy.pool.is_none());
    // A ProxyEndpoint adds its pool only if the user sees no pools and proxies, because the members
    // of a deleted pool stay for a while.
    let sees_only_endpoints = pools.is_empty() && proxies.is_empty();
    let members = endpoints
        .iter()
        .map(Scope::of_endpoint)
        .filter(|proxy| sees_only_endpoints || proxy.pool.is_none());
    let staying_pools = pools
        .iter()
        .filter(|pool| pool.metadata.deletion_timestamp.is_none())
        .map(Scope::of_pool);
    outside_pools
        .chain(members)
        .map(|proxy| proxy.group())
        .chain(staying_pools)
        .collect()
}

pub(super) fn nothing_to_lease() -> Finding {
    Finding::new(Level::Note, SUBJECT, "there is no pool and no proxy here")
        .remedy("to check a pool of another namespace, name it with --pool, as NAMESPACE/NAME")
}

/// Returns a finding for each dry run, and one for each group in which only some proxies need a
/// repair.
pub(crate) fn check(
    outcomes: &[(Scope, DryRunOutcome)],
    endpoints: &[ProxyEndpoint],
) -> Vec<Finding> {
    let mut refused_by_group: BTreeMap<Scope, Vec<RefusedProxy>> = BTreeMap::new();
    for proxy in endpoints.iter().filter_map(RefusedProxy::of) {
        refused_by_group
            .entry(proxy.scope.group())
            .or_default()
            .push(proxy);
    }
    let mut findings = Vec::new();
    let mut forbidden = BTreeSet::new();
    for (group, outcome) in outcomes {
        let scope_name = group.describe();
        let finding = match outcome {
            DryRunOutcome::Granted => leasable(group, format!("{scope_name} grants leases")),
            DryRunOutcome::Denied {
                denial,
                message,
                bind_command,
            } => {
                let refused = refused_by_group.get(group).map_or(&[][..], Vec::as_slice);
                let finding = check_denial(group, denial, message, refused);
                match bind_command {
                    Some(command) if finding.topic == Topic::Unleasable => {
                        finding.remedy(Remedy::run("Allow it", command))
                    },
                    Some(_) | None => finding,
                }
            },
            DryRunOutcome::Forbidden { namespace } => {
                forbidden.insert(namespace.clone());
                continue;
            },
            DryRunOutcome::Inconclusive(why) => {
                let message = format!("not checked for {scope_name}, because {why}");
                Finding::new(Level::Note, SUBJECT, message).about(Topic::Unchecked, [])
            },
            DryRunOutcome::Failed(why) => {
                let message = format!("{scope_name} grants no lease: {why}");
                Finding::new(Level::Fail, SUBJECT, message)
                    .remedy("if the message names no remedy, look at the log of lease-apiserver")
                    .about(Topic::Unleasable, [group.clone()])
            },
        };
        findings.push(finding);
    }
    // A group that already has a finding about broken proxies needs no second one.
    for finding in &findings {
        if finding.topic == Topic::Unleasable {
            refused_by_group.retain(|group, _| !finding.affected.contains(group));
        }
    }
    for refused in refused_by_group.values() {
        findings.extend(check_repairs(refused));
    }
    if !forbidden.is_empty() {
        let namespaces = enumerate(&Vec::from_iter(forbidden));
        let message = format!("not checked, because you may not create leases in {namespaces}");
        findings.push(Finding::new(Level::Note, SUBJECT, message).about(Topic::Unchecked, []));
    }
    findings
}

fn leasable(group: &Scope, message: String) -> Finding {
    Finding::new(Level::Ok, SUBJECT, message).about(Topic::Leasable, [group.clone()])
}

/// Whether a group grants leases, if one of the `findings` of [`check`] says so.
pub(crate) fn grants_leases(findings: &[Finding], group: &Scope) -> Option<bool> {
    let of_group = findings
        .iter()
        .find(|finding| finding.subject == SUBJECT && finding.affected.first() == Some(group))?;
    Some(of_group.topic == Topic::Leasable)
}

/// Says whether one proxy accepts leases. It needs only the ProxyEndpoint, which even a crawler may
/// read.
pub(super) fn check_endpoint(endpoint: &ProxyEndpoint) -> Finding {
    let proxy = Scope::of_endpoint(endpoint);
    let scope_name = proxy.describe();
    let Some(refused) = RefusedProxy::of(endpoint) else {
        return Finding::new(Level::Ok, SUBJECT, format!("{scope_name} accepts leases"));
    };
    let (cause, remedy) = if refused.waits_for_address() {
        (NO_ADDRESS.to_owned(), address_remedy(&proxy))
    } else {
        (
            explain(refused.reason),
            denial_remedy(refused.reason, &proxy, None),
        )
    };
    let message = format!("{scope_name} accepts no leases: {cause}");
    Finding::new(Level::Warn, SUBJECT, message).remedy(remedy)
}

fn address_remedy(proxy: &Scope) -> Remedy {
    Remedy::run(
        "see what the operator waits for, such as a limit of the pool",
        proxy.doctor_command(),
    )
}

fn explain(reason: Reason) -> String {
    format!("{} ({})", reason.name(), reason.meaning())
}

fn needs_repair(reason: Reason) -> bool {
    reason.ended_by() == EndedBy::Repair
}

/// Judges a dry run that was denied. A full pool is fine, whereas one with only broken proxies is a
/// failure. `refused` are the proxies of the group that accept no leases.
fn check_denial(
    group: &Scope,
    denial: &LeaseDenial,
    server_message: &str,
    refused: &[RefusedProxy],
) -> Finding {
    let scope_name = group.describe();
    let reasons = || denial.reasons.iter().copied();
    let has = |shortage| reasons().any(|reason| reason.shortage() == shortage);
    if has(Shortage::InUse) {
        let mut message = format!("{scope_name} works, but has no free slot now");
        if denial.has(Reason::AboveFairShare) {
            message.push_str(", except those that allowedNamespaces keeps for other namespaces");
        }
        return leasable(group, message);
    }
    if denial.has(Reason::BudgetSpent) {
        let message = format!(
            "{scope_name} grants no lease: {}",
            explain(Reason::BudgetSpent)
        );
        let finding =
            Finding::new(Level::Warn, SUBJECT, message).about(Topic::BudgetSpent, [group.clone()]);
        return finding.remedy(denial_remedy(Reason::BudgetSpent, group, None));
    }
    // The proxies do not allow the site of the dry run. They work otherwise, because the server
    // checks the site only for proxies that accept leases.
    if has(Shortage::Mismatch) {
        let message = format!("{scope_name} grants leases, but not for all sites");
        return leasable(group, message);
    }
    // The remedy is for one reason, and one that needs a repair comes first.
    let Some(main_reason) = reasons().max_by_key(|reason| (needs_repair(*reason), *reason)) else {
        let message = format!("{scope_name} grants no lease now: {server_message}");
        return Finding::new(Level::Note, SUBJECT, message).about(Topic::NoLease, [group.clone()]);
    };
    let mut message = format!(
        "{scope_name} grants no lease: {}",
        explain_all(denial, refused)
    );
    // Only the server knows what is wrong with the Secret.
    if denial.has(Reason::CredentialsUnavailable) {
        message.extend([". The server says: ", server_message]);
    }
    let (level, topic) = classify(main_reason);
    Finding::new(level, SUBJECT, message)
        .remedy(group_remedy(main_reason, group, refused))
        .about(topic, [group.clone()])
}

/// The level and the topic of the finding that a group grants no lease for this reason.
fn classify(reason: Reason) -> (Level, Topic) {
    if needs_repair(reason) {
        (Level::Fail, Topic::Unleasable)
    } else if reason == Reason::Unhealthy {
        (Level::Fail, Topic::NoLease)
    } else if reason.shortage() == Shortage::Cooldown {
        (Level::Warn, Topic::Cooldown)
    } else if reason == Reason::Surplus {
        // The pool was scaled to zero, like one without members.
        (Level::Note, Topic::NoLease)
    } else {
        // Somebody has cordoned or drained the proxies.
        (Level::Warn, Topic::NoLease)
    }
}

/// Lists all reasons of a denial, each with its meaning.
fn explain_all(denial: &LeaseDenial, refused: &[RefusedProxy]) -> String {
    let mut explanations = Vec::new();
    for &reason in &denial.reasons {
        if reason == Reason::Unhealthy && unhealthy_only_lack_addresses(refused) {
            explanations.push(NO_ADDRESS.to_owned());
        } else {
            explanations.push(explain(reason));
        }
    }
    explanations.join(", ")
}

/// The remedy for a group that grants no lease for this reason. It names one proxy as an example if
/// there is no pool to name, or if that proxy is unhealthy.
fn group_remedy(reason: Reason, group: &Scope, refused: &[RefusedProxy]) -> Remedy {
    let needs_example = group.pool.is_none() || reason == Reason::Unhealthy;
    let scope = match refused.iter().find(|proxy| proxy.reason == reason) {
        Some(example) if needs_example => &example.scope,
        Some(_) | None => group,
    };
    if reason == Reason::Unhealthy && unhealthy_only_lack_addresses(refused) {
        return address_remedy(scope);
    }
    denial_remedy(reason, scope, None)
}

/// Whether some proxies count as unhealthy, and all of those are only waiting for an address.
fn unhealthy_only_lack_addresses(refused: &[RefusedProxy]) -> bool {
    let unhealthy = || {
        refused
            .iter()
            .filter(|proxy| proxy.reason == Reason::Unhealthy)
    };
    unhealthy().next().is_some() && unhealthy().all(RefusedProxy::waits_for_address)
}

/// Warns of the proxies of a group that need a repair. A dry run does not show them, because it
/// succeeds as long as one proxy works, and not every user may try one.
fn check_repairs(refused: &[RefusedProxy]) -> Option<Finding> {
    let broken = || refused.iter().filter(|proxy| needs_repair(proxy.reason));
    let first = broken().next()?;
    let message = format!(
        "{} has {} that cannot be leased, such as {}: {}",
        first.scope.group().describe(),
        count(broken().count(), "proxy"),
        first.scope,
        explain(first.reason)
    );
    let finding = Finding::new(Level::Warn, SUBJECT, message)
        .remedy(denial_remedy(first.reason, &first.scope, None))
        .about(Topic::Unleasable, broken().map(|proxy| proxy.scope.clone()));
    Some(finding)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pool() -> Scope {
        Scope::group_of("fleet", Some("eu"))
    }

    fn denied(reasons: &[Reason], message: &str) -> DryRunOutcome {
        DryRunOutcome::Denied {
            denial: LeaseDenial::new(reasons.iter().copied(), None),
            message: message.to_owned(),
            bind_command: None,
        }
    }

    fn endpoint(reason: Reason) -> ProxyEndpoint {
        let metadata = json!({"namespace": "fleet", "name": "eu-1", "labels": {"crawl.example.com/pool": "eu"}});
        let status = json!({"healthy": true, "accepting": false, "reason": reason.name(), "active": 0, "max": 1,
            "latencyBucketMilliseconds": 0, "observedProxyResourceVersion": "1"});
        let endpoint = json!({"metadata": metadata, "spec": {"proxyUID": "u"}, "status": status});
        serde_json::from_value(endpoint).unwrap()
    }

    fn levels(outcome: DryRunOutcome, endpoints: &[ProxyEndpoint]) -> Vec<Level> {
        let findings = check(&[(pool(), outcome)], endpoints);
        findings.iter().map(|finding| finding.level).collect()
    }

    #[test]
    fn a_pool_fails_only_if_no_proxy_could_serve_a_lease() {
        for (reasons, level) in [
            (&[Reason::AtCapacity, Reason::Unhealthy][..], Level::Ok),
            (&[Reason::AboveFairShare], Level::Ok),
            (&[Reason::TargetNotAllowed], Level::Ok),
            (&[], Level::Note),
            (&[Reason::Surplus], Level::Note),
            (&[Reason::Cordoned], Level::Warn),
            (&[Reason::BudgetSpent], Level::Warn),
            (&[Reason::InCooldown], Level::Warn),
            (&[Reason::Cordoned, Reason::Unhealthy], Level::Fail),
            (&[Reason::Unleasable], Level::Fail),
        ] {
            assert_eq!(levels(denied(reasons, ""), &[]), [level], "{reasons:?}");
        }
    }

    #[test]
    fn probes_are_not_blamed_while_no_member_has_an_address() {
        let waiting = endpoint(Reason::Unhealthy);
        let mut failing = waiting.clone();
        let address = json!({"scheme": "http", "host": "203.0.113.7", "port": 3128});
        failing.status.as_mut().unwrap().endpoint = serde_json::from_value(address).unwrap();
        let of_pool = |endpoints: &[ProxyEndpoint]| {
            check(&[(pool(), denied(&[Reason::Unhealthy], ""))], endpoints).remove(0)
        };

        for finding in [
            of_pool(std::slice::from_ref(&waiting)),
            check_endpoint(&waiting),
        ] {
            assert!(
                finding.message.contains("no machine or address"),
                "{finding:?}"
            );
            let remedy = finding.remedy.unwrap();
            assert!(remedy.advice.contains("a limit of the pool"), "{remedy}");
            assert_eq!(remedy.command.unwrap(), "kubectl px doctor eu-1 -n fleet");
        }
        for finding in [
            check_endpoint(&failing),
            of_pool(&[waiting, failing]),
            of_pool(&[]),
        ] {
            assert!(finding.message.contains("probes failed"), "{finding:?}");
        }
    }

    #[test]
    fn the_command_for_a_missing_binding_becomes_the_remedy() {
        let reason = Reason::CredentialsUnavailable;
        let outcome = DryRunOutcome::Denied {
            denial: LeaseDenial::new([reason], None),
            message: "Secret s is forbidden".to_owned(),
            bind_command: Some("kubectl create x".to_owned()),
        };
        let findings = check(&[(pool(), outcome)], &[endpoint(reason)]);
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert!(
            findings[0]
                .message
                .ends_with("used). The server says: Secret s is forbidden")
        );
        let remedy = findings[0].remedy.clone();
        assert_eq!(remedy, Some(Remedy::run("Allow it", "kubectl create x")));
    }

    #[test]
    fn a_broken_proxy_shows_although_the_dry_run_does_not_fail() {
        let broken = [endpoint(Reason::CredentialsUnavailable)];
        assert_eq!(
            levels(DryRunOutcome::Granted, &broken),
            [Level::Ok, Level::Warn]
        );
        let cordoned = [endpoint(Reason::Cordoned)];
        assert_eq!(levels(DryRunOutcome::Granted, &cordoned), [Level::Ok]);
        let namespace = "fleet".to_owned();
        let forbidden = DryRunOutcome::Forbidden { namespace };
        assert_eq!(levels(forbidden.clone(), &[]), [Level::Note]);
        assert_eq!(levels(forbidden, &broken), [Level::Warn, Level::Note]);
    }
}

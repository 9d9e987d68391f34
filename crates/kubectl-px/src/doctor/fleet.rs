//! Turns the conditions of proxies and pools into the doctor's findings, each with a remedy.
//! Objects that have the same problem share one finding. This module sends no requests.

use std::collections::BTreeMap;

use crawl_api::conditions as c;
use crawl_api::logins::LoginKind;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use runtime_kit::plural::count;

use super::deletion::{check_pool_deletion, is_deleting, present_phase};
use super::next_step::{next_proxy_step, refuses_proven_login};
use super::surge::check_surges;
use crate::finding::remedies::{
    FALLBACK_REMEDY, ROLLOUT_REMEDY, ROTATION_REMEDY, UNPAUSE, ban_remedy, instance_remedy,
    list_remedy, logins_remedy, open_remedy, paid_time_remedy, placements_remedy,
    provisioning_cause, requests_remedy, unpause_remedy, withheld_remedy,
};
use crate::finding::{Finding, Level, Remedy, Scope, Topic};

/// Runs all checks of this module.
pub(crate) fn check_fleet(proxies: &[Proxy], pools: &[ProxyPool]) -> Vec<Finding> {
    // The conditions of a pool are no longer updated once it is being deleted.
    let (deleted, pools): (Vec<_>, Vec<_>) = pools.iter().cloned().partition(is_deleting);
    let mut findings = check_providers(proxies);
    findings.extend(check_proxies(proxies));
    findings.extend(check_placeholders(proxies));
    findings.extend(check_access(proxies));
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

/// Objects that have the same problem. The first one is the example.
struct SharedProblem<'a> {
    first: Scope,
    reason: &'a str,
    /// The reason, or a more exact cause from the message. It selects the remedy for the condition
    /// Provisioned.
    cause: &'a str,
    message: &'a str,
    all: Vec<Scope>,
}

impl SharedProblem<'_> {
    /// Names the objects before the message, as in `3 objects, crawlers/eu-1 among them: MESSAGE`.
    fn summary(&self) -> String {
        let Self { first, message, .. } = self;
        match self.all.len() {
            1 => format!("{first}: {message}"),
            number => format!("{number} objects, {first} among them: {message}"),
        }
    }

    /// The finding for these objects. Its message begins with `prefix` and the reason.
    fn finding(&self, level: Level, subject: &str, prefix: &str, topic: Topic) -> Finding {
        let message = format!("{prefix}{}: {}", self.reason, self.summary());
        Finding::new(level, subject, message).about(topic, self.all.clone())
    }
}

/// Groups objects by the reason of their condition, and by a further key. Each item has that key,
/// the object and its condition.
fn group_by_reason<'a, K: Ord>(
    items: impl Iterator<Item = (K, Scope, &'a Condition)>,
) -> Vec<SharedProblem<'a>> {
    let mut groups = BTreeMap::new();
    for (key, scope, condition) in items {
        let problem = groups
            .entry((condition.reason.as_str(), key))
            .or_insert_with(|| SharedProblem {
                first: scope.clone(),
                reason: &condition.reason,
                cause: provisioning_cause(condition),
                message: &condition.message,
                all: Vec::new(),
            });
        problem.all.push(scope);
    }
    groups.into_values().collect()
}

/// Reasons that concern the account, not a single proxy.
const ACCOUNT_REASONS: [(&str, Level); 6] = [
    (c::REASON_CREDENTIALS_REJECTED, Level::Fail),
    (c::REASON_FORBIDDEN, Level::Fail),
    (c::REASON_UNKNOWN_PROVIDER, Level::Fail),
    (c::REASON_QUOTA_EXCEEDED, Level::Warn),
    (c::REASON_RATE_LIMITED, Level::Warn),
    (c::REASON_PROVIDER_ERROR, Level::Warn),
];

fn account_level(reason: &str) -> Option<Level> {
    let mut reasons = ACCOUNT_REASONS.into_iter();
    reasons.find_map(|(known, level)| (known == reason).then_some(level))
}

pub(super) fn is_account_reason(reason: &str) -> bool {
    account_level(reason).is_some()
}

/// The reason with which the provider of a proxy refuses all calls until somebody acts.
pub(crate) fn account_failure(proxy: &Proxy) -> Option<&str> {
    let reason = proxy.condition(c::PROVISIONED)?.reason.as_str();
    (account_level(reason) == Some(Level::Fail)).then_some(reason)
}

/// Returns a finding for each problem of a provider's account, or one that says that it has none.
fn check_providers(proxies: &[Proxy]) -> Vec<Finding> {
    let mut by_provider: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for proxy in proxies {
        if let Some(provider) = &proxy.spec.provider {
            by_provider.entry(provider).or_default().push(proxy);
        }
    }
    let mut findings = Vec::new();
    for (provider, members) in by_provider {
        let subject = format!("provider {provider}");
        // The status of the condition does not matter: a running instance also gets such a reason
        // while its provider refuses calls.
        let problems = group_by_reason(members.iter().filter_map(|proxy| {
            let provisioned = proxy.condition(c::PROVISIONED)?;
            account_level(&provisioned.reason)?;
            Some((
                provisioning_cause(provisioned),
                Scope::of_proxy(proxy),
                provisioned,
            ))
        }));
        if problems.is_empty() {
            let message = format!(
                "{} and no error of the account",
                count(members.len(), "proxy")
            );
            findings.push(Finding::new(Level::Ok, subject.clone(), message));
        }
        for problem in problems {
            let level = account_level(problem.reason).unwrap_or(Level::Warn);
            let topic = match problem.reason {
                c::REASON_CREDENTIALS_REJECTED => Topic::RejectedCredentials,
                _ => Topic::Provider,
            };
            let mut finding = problem.finding(level, &subject, "", topic);
            // If the cloud is down, all its proxies are affected, even those for which the operator
            // has not noticed that yet.
            if problem.cause == c::REASON_PROVIDER_ERROR {
                finding.affected = members.iter().copied().map(Scope::of_proxy).collect();
            }
            findings.push(finding.remedy(instance_remedy(problem.cause, &problem.first)));
        }
    }
    findings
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
    // Groups the proxies whose condition is false for a reason that is not a `usual` one.
    let failing = |type_, usual: &[&str]| {
        group_by_reason(proxies.iter().filter_map(|proxy| {
            let condition = proxy.condition(type_)?;
            let reason = condition.reason.as_str();
            let needs_finding = account_level(reason).is_none() && !usual.contains(&reason);
            let key = (&proxy.spec.provider, refuses_proven_login(proxy));
            (condition.status == "False" && needs_finding)
                .then(|| (key, Scope::of_proxy(proxy), condition))
        }))
    };
    let temporary = [
        c::REASON_PROVISIONING,
        c::REASON_PENDING,
        c::REASON_DELETING,
    ];
    for problem in failing(c::PROVISIONED, &temporary) {
        let level = match problem.reason {
            c::REASON_SECRET_FORBIDDEN => Level::Fail,
            _ => Level::Warn,
        };
        let finding = problem.finding(level, "proxies", "not provisioned, ", Topic::NotProvisioned);
        findings.push(finding.remedy(instance_remedy(problem.cause, &problem.first)));
    }
    for problem in failing(c::HEALTHY, &[c::REASON_NO_ENDPOINT]) {
        let first = proxies
            .iter()
            .find(|proxy| Scope::of_proxy(proxy) == problem.first);
        let next = first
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
        let finding = problem.finding(Level::Warn, "proxies", "unhealthy, ", Topic::Unhealthy);
        findings.push(finding.remedy(remedy));
    }
    findings
}

/// Finds the gateways whose template for sessions has an invalid placeholder.
fn check_placeholders(proxies: &[Proxy]) -> Vec<Finding> {
    let invalid = group_by_reason(proxies.iter().filter_map(|proxy| {
        let condition = proxy.condition(c::PLACEHOLDERS_VALID)?;
        Some((&condition.message, Scope::of_proxy(proxy), condition))
    }));
    let finding = |problem: SharedProblem<'_>| {
        let finding = problem.finding(Level::Warn, "gateways", "", Topic::Other);
        finding.remedy("correct exit.session in the Proxy, or in the template of its pool")
    };
    invalid.into_iter().map(finding).collect()
}

/// Finds the proxies that let in clients without a lease.
pub(super) fn check_access(proxies: &[Proxy]) -> Vec<Finding> {
    let open = group_by_reason(proxies.iter().filter_map(|proxy| {
        let condition = proxy.condition(c::OPEN)?;
        Some((open_remedy(proxy), Scope::of_proxy(proxy), condition))
    }));
    let finding = |problem: SharedProblem<'_>| {
        let finding = problem.finding(Level::Warn, "proxies", "open, ", Topic::Open);
        let first = proxies
            .iter()
            .find(|proxy| Scope::of_proxy(proxy) == problem.first);
        finding.remedy(first.map(open_remedy).unwrap_or_default())
    };
    let mut findings: Vec<_> = open.into_iter().map(finding).collect();
    let outdated = group_by_reason(proxies.iter().filter_map(|proxy| {
        let condition = proxy.condition(c::LOGINS_OUTDATED)?;
        Some(((), Scope::of_proxy(proxy), condition))
    }));
    for problem in outdated {
        let finding = problem.finding(Level::Warn, "logins", "", Topic::OutdatedLogins);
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

/// Warns of each fallback pool that has no budget, if `is_wanted` accepts its name.
pub(super) fn check_fallback_budgets(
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

/// Turns the false conditions of pools into findings. Each pool has findings of its own, so that
/// their commands can name it.
fn check_pools(pools: &[ProxyPool]) -> Vec<Finding> {
    let failing = |type_: &str| {
        // The other conditions do not matter while a pool is scaled to zero.
        let at_any_size = matches!(
            type_,
            c::FALLBACK_POOLS_FOUND | c::PAID_TIME_USED | c::PLACEMENTS_MET
        );
        let scaled_up = pools
            .iter()
            .filter(|pool| at_any_size || pool.spec.replicas > 0);
        group_by_reason(scaled_up.filter_map(|pool| {
            let scope = Scope::of_pool(pool);
            let condition = pool.condition(type_)?;
            (condition.status == "False").then(|| (scope.clone(), scope, condition))
        }))
    };
    let mut findings = Vec::new();
    let mut short_pools = Vec::new();
    for problem in failing(c::READY) {
        short_pools.push(problem.first.clone());
        let finding = problem.finding(Level::Warn, "pools", "", Topic::MissingMembers);
        let doctor = problem.first.doctor_command();
        findings.push(finding.remedy(Remedy::run(
            "see which members are not ready, and why",
            doctor,
        )));
    }
    for problem in failing(c::PROGRESSING) {
        // While its update is halted, a pool cannot make up for the members that it has lost.
        let level = if short_pools.contains(&problem.first) {
            Level::Fail
        } else {
            Level::Warn
        };
        let finding = problem.finding(level, "pools", "", Topic::Rollout);
        findings.push(finding.remedy(ROLLOUT_REMEDY));
    }
    for problem in failing(c::BAN_REPLACEMENT) {
        let finding = problem.finding(Level::Warn, "pools", "", Topic::BanReplacement);
        findings.push(finding.remedy(ban_remedy(problem.reason, &problem.first)));
    }
    for problem in failing(c::PLACEMENTS_MET) {
        let level = match problem.reason {
            c::REASON_LATER_PLACEMENT => Level::Note,
            _ => Level::Warn,
        };
        let finding = problem.finding(level, "pools", "", Topic::Other);
        findings.push(finding.remedy(placements_remedy(&problem.first)));
    }
    for problem in failing(c::PAID_TIME_USED) {
        let finding = problem.finding(Level::Warn, "pools", "", Topic::Other);
        findings.push(finding.remedy(paid_time_remedy(&problem.first)));
    }
    for problem in failing(c::REQUESTS_VALID) {
        let finding = problem.finding(Level::Warn, "pools", "", Topic::Other);
        findings.push(finding.remedy(requests_remedy(&problem.first)));
    }
    for problem in failing(c::PASSWORDS_ROTATED) {
        let finding = problem.finding(Level::Warn, "pools", "", Topic::Other);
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
    for problem in failing(c::ALLOWED_NAMESPACES_VALID) {
        let finding = problem.finding(Level::Warn, "pools", "", Topic::AllowedNamespaces);
        findings.push(finding.remedy("correct spec.allowedNamespaces of the pool"));
    }
    for problem in failing(c::FALLBACK_POOLS_FOUND) {
        let finding = problem.finding(Level::Warn, "pools", "", Topic::MissingFallback);
        findings.push(finding.remedy(FALLBACK_REMEDY));
    }
    for problem in failing(c::SIZE_SUPPORTED) {
        let finding = problem.finding(Level::Warn, "pools", "", Topic::Other);
        findings.push(finding.remedy(
            "split the pool, and raise operator.resources and leaseApiserver.resources in the chart",
        ));
    }
    for problem in failing(c::LIST_VALID) {
        let finding = problem.finding(Level::Warn, "lists", "", Topic::List);
        findings.push(finding.remedy(list_remedy(problem.reason)));
    }
    findings
}

/// Finds the actions that the operator holds back, because of a limit, other failures, or a pause
/// that somebody has set. It also reports the condition Correlated, which says that many proxies
/// fail for the same reason.
fn check_withheld(proxies: &[Proxy], pools: &[ProxyPool]) -> Vec<Finding> {
    let with_condition = |type_| {
        let of_proxies = proxies
            .iter()
            .filter_map(move |proxy| Some((Scope::of_proxy(proxy), proxy.condition(type_)?)));
        let of_pools = pools
            .iter()
            .filter_map(move |pool| Some((Scope::of_pool(pool), pool.condition(type_)?)));
        of_proxies.chain(of_pools)
    };
    let mut findings = Vec::new();
    // Objects share a finding if they share its remedy, which may name their pool. Paused proxies always share one.
    let withheld = with_condition(c::WITHHELD).map(|(scope, condition)| {
        let is_paused = condition.reason == c::REASON_PAUSED;
        let key = (!is_paused).then(|| withheld_remedy(&condition.reason, &scope));
        (key, scope, condition)
    });
    for problem in group_by_reason(withheld) {
        let topic = match problem.reason {
            c::REASON_DISRUPTION_BUDGET
            | c::REASON_REMEDIATION_PAUSED
            | c::REASON_REMEDIATION_BACKOFF
            | c::REASON_CREATES_FAILING => Topic::Postponed,
            _ => Topic::Withheld,
        };
        let finding = problem.finding(Level::Warn, "withheld", "", topic);
        let paused = awaited_member(&problem.first, problem.message, proxies)
            .filter(|_| problem.reason == c::REASON_MEMBERS_PAUSED);
        let scope = paused.as_ref().unwrap_or(&problem.first);
        findings.push(finding.remedy(withheld_remedy(problem.reason, scope)));
    }
    for problem in group_by_reason(
        with_condition(c::CORRELATED).map(|(scope, condition)| ((), scope, condition)),
    ) {
        let finding = problem.finding(Level::Warn, "correlated", "", Topic::Correlated);
        findings.push(finding.remedy(
            "check the vendor or the network that the message names. These proxies are not replaced until this ends",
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

/// Returns the paused member that a pool waits for. `message` is that of the pool's condition
/// Withheld, which names such members.
pub(super) fn awaited_member(pool: &Scope, message: &str, proxies: &[Proxy]) -> Option<Scope> {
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
fn check_manual_stops(proxies: &[Proxy]) -> impl Iterator<Item = Finding> {
    let note = |is_set: fn(&Proxy) -> bool, subject, field, remedy: fn(&Scope) -> Remedy| {
        let all: Vec<_> = proxies
            .iter()
            .filter(|proxy| is_set(proxy))
            .map(Scope::of_proxy)
            .collect();
        let problem = SharedProblem {
            first: all.first()?.clone(),
            reason: "",
            cause: "",
            message: field,
            all,
        };
        Some(Finding::new(Level::Note, subject, problem.summary()).remedy(remedy(&problem.first)))
    };
    let resume = |proxy: &Scope| unpause_remedy(UNPAUSE, proxy);
    let uncordon = |proxy: &Scope| {
        let command = proxy.command("uncordon").unwrap_or_default();
        Remedy::run("to lease it again", command)
    };
    let is_drained =
        |proxy: &Proxy| proxy.spec.drain && !proxy.is_unlisted() && !is_deleting(proxy);
    let notes = [
        note(|proxy| proxy.spec.paused, "paused", "spec.paused", resume),
        note(
            |proxy| proxy.spec.cordoned && !is_deleting(proxy),
            "cordoned",
            "spec.cordoned",
            uncordon,
        ),
        note(is_drained, "drained", "spec.drain", uncordon),
    ];
    notes.into_iter().flatten()
}

#[cfg(test)]
#[path = "fleet_tests.rs"]
mod tests;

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
    /// The finding for these objects. Its message begins with the reason.
    fn finding(&self, level: Level, subject: &str, topic: Topic) -> Finding {
        self.finding_with_prefix("", level, subject, topic)
    }

    /// Like [`Self::finding`], with a `prefix` before the reason.
    fn finding_with_prefix(
        &self,
        prefix: &str,
        level: Level,
        subject: &str,
        topic: Topic,
    ) -> Finding {
        let objects = name_objects(&self.first, self.all.len());
        let message = format!("{prefix}{}: {objects}: {}", self.reason, self.message);
        Finding::new(level, subject, message).about(topic, self.all.clone())
    }

    /// The Proxy that is the example.
    fn first_proxy<'p>(&self, proxies: &'p [Proxy]) -> Option<&'p Proxy> {
        proxies
            .iter()
            .find(|proxy| Scope::of_proxy(proxy) == self.first)
    }
}

/// Names a `number` of objects by the `first`, as in `3 objects, crawlers/eu-1 among them`.
fn name_objects(first: &Scope, number: usize) -> String {
    if number == 1 {
        return first.to_string();
    }
    format!("{number} objects, {first} among them")
}

/// A condition that shows a problem of one object.
struct Symptom<'a, K> {
    object: Scope,
    condition: &'a Condition,
    /// Objects with the same reason share a finding only if this is equal too.
    key: K,
}

/// Groups objects by the reason of their condition, and by their key.
fn group_by_reason<K: Ord>(symptoms: Vec<Symptom<'_, K>>) -> Vec<SharedProblem<'_>> {
    let mut groups = BTreeMap::new();
    for Symptom {
        object,
        condition,
        key,
    } in symptoms
    {
        let problem = groups
            .entry((condition.reason.as_str(), key))
            .or_insert_with(|| SharedProblem {
                first: object.clone(),
                reason: &condition.reason,
                cause: provisioning_cause(condition),
                message: &condition.message,
                all: Vec::new(),
            });
        problem.all.push(object);
    }
    groups.into_values().collect()
}

/// Groups the proxies that have a condition, whatever its status. `key_of` gives the key of each
/// [`Symptom`], or `()` to group by the reason alone.
fn proxies_with_condition<'a, K: Ord>(
    proxies: &'a [Proxy],
    type_: &str,
    key_of: impl Fn(&Proxy, &Condition) -> K,
) -> Vec<SharedProblem<'a>> {
    let mut symptoms = Vec::new();
    for proxy in proxies {
        if let Some(condition) = proxy.condition(type_) {
            symptoms.push(Symptom {
                object: Scope::of_proxy(proxy),
                condition,
                key: key_of(proxy, condition),
            });
        }
    }
    group_by_reason(symptoms)
}

/// Like [`proxies_with_condition`], for proxies and pools together.
fn objects_with_condition<'a, K: Ord>(
    proxies: &'a [Proxy],
    pools: &'a [ProxyPool],
    type_: &str,
    key_of: impl Fn(&Scope, &Condition) -> K,
) -> Vec<SharedProblem<'a>> {
    let of_proxies = proxies
        .iter()
        .map(|proxy| (Scope::of_proxy(proxy), proxy.condition(type_)));
    let of_pools = pools
        .iter()
        .map(|pool| (Scope::of_pool(pool), pool.condition(type_)));
    let mut symptoms = Vec::new();
    for (object, condition) in of_proxies.chain(of_pools) {
        if let Some(condition) = condition {
            let key = key_of(&object, condition);
            symptoms.push(Symptom {
                object,
                condition,
                key,
            });
        }
    }
    group_by_reason(symptoms)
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

/// Groups the proxies of one provider by the problem that they have with its account.
fn account_problems<'a>(members: &[&'a Proxy]) -> Vec<SharedProblem<'a>> {
    let mut symptoms = Vec::new();
    for &proxy in members {
        // The status of the condition does not matter: a running instance also gets such a reason
        // while its provider refuses calls.
        if let Some(condition) = proxy.condition(c::PROVISIONED)
            && is_account_reason(&condition.reason)
        {
            symptoms.push(Symptom {
                object: Scope::of_proxy(proxy),
                condition,
                key: provisioning_cause(condition),
            });
        }
    }
    group_by_reason(symptoms)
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
        let problems = account_problems(&members);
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
            let mut finding = problem.finding(level, &subject, topic);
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

/// Returns a problem for each pool whose condition is false. No two pools share one, so that its
/// commands can name the pool.
fn failing_pools<'a>(pools: &'a [ProxyPool], type_: &str) -> Vec<SharedProblem<'a>> {
    // The other conditions do not matter while a pool is scaled to zero.
    let matters_at_any_size = matches!(
        type_,
        c::FALLBACK_POOLS_FOUND | c::PAID_TIME_USED | c::PLACEMENTS_MET
    );
    let mut symptoms = Vec::new();
    for pool in pools {
        if (matters_at_any_size || pool.spec.replicas > 0)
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

/// Turns the conditions of pools into findings.
fn check_pools(pools: &[ProxyPool]) -> Vec<Finding> {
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
    for problem in failing_pools(pools, c::PAID_TIME_USED) {
        let finding = problem.finding(Level::Warn, "pools", Topic::Other);
        findings.push(finding.remedy(paid_time_remedy(&problem.first)));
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
            "split the pool, and raise operator.resources and leaseApiserver.resources in the chart",
        ));
    }
    for problem in failing_pools(pools, c::LIST_VALID) {
        let finding = problem.finding(Level::Warn, "lists", Topic::List);
        findings.push(finding.remedy(list_remedy(problem.reason)));
    }
    findings
}

/// Finds the actions that the operator holds back, because of a limit, other failures, or a pause
/// that somebody has set. It also reports the condition Correlated, which says that many proxies
/// fail for the same reason.
fn check_withheld(proxies: &[Proxy], pools: &[ProxyPool]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for problem in objects_with_condition(proxies, pools, c::WITHHELD, withheld_key) {
        findings.push(withheld_finding(&problem, proxies));
    }
    for problem in objects_with_condition(proxies, pools, c::CORRELATED, |_, _| ()) {
        let finding = problem.finding(Level::Warn, "correlated", Topic::Correlated);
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

#[cfg(test)]
#[path = "fleet_tests.rs"]
mod tests;

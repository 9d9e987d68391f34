//! Derives from the conditions of a Proxy what happens next, and what the user can do. The doctor
//! prints that under NEXT, and the dashboard shows it too. A proxy is *unlisted* if its line was
//! removed from its pool's list.

use crawl_api::conditions::{self as c, find};
use crawl_api::lease::denial::Reason;
use crawl_api::logins::LoginKind;
use crawl_api::proxy::{Proxy, generated_secret_name};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use super::deletion::{is_deleting, proxy_deletion_remedy};
use crate::finding::remedies::{
    denial_remedy, instance_remedy, provisioning_cause, unpause_remedy, withheld_remedy,
};
use crate::finding::{Finding, Level, Remedy, Scope};

/// The advice for a healthy proxy. Only a step with this very text gives way to another remedy, in
/// the `or_remedy_*` methods of [`NextStep`].
const PROXY_WORKS: &str = "nothing: the proxy works";
/// The advice for a proxy or a pool that the operator has not seen yet.
pub(super) const NO_STATUS: &str =
    "the operator examines it. If nothing happens, check that proxy-operator runs";

/// What the operator or the user does next about a proxy or a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NextStep {
    pub(crate) action: Remedy,
    /// When the step happens, if that is known. A time in the past means that it is due now.
    pub(crate) at: Option<Timestamp>,
}

impl NextStep {
    /// The remedy for a dead server among these findings. It comes before any other step.
    pub(super) fn for_dead_server(servers: &[Finding]) -> Option<Self> {
        let mut failures = servers
            .iter()
            .filter(|finding| finding.level == Level::Fail);
        let remedy = failures.find_map(|finding| finding.remedy.clone())?;
        Some(next(remedy, None))
    }
}

/// Builds a step. `at` is the time at which it happens, if that is known.
fn next(action: impl Into<Remedy>, at: Option<Timestamp>) -> NextStep {
    NextStep {
        action: action.into(),
        at,
    }
}

/// The time at which a condition will have had its status for `seconds`.
fn after(condition: &Condition, seconds: u32) -> Option<Timestamp> {
    let since = condition.last_transition_time.0;
    since
        .checked_add(SignedDuration::from_secs(seconds.into()))
        .ok()
}

/// Returns the next step for a proxy. The first case that applies wins, in the order in which the
/// operator decides: a pause, a drain, a deletion, a withheld action, provisioning, and health.
pub(crate) fn next_proxy_step(proxy: &Proxy) -> NextStep {
    let spec = &proxy.spec;
    let scope = Scope::of_proxy(proxy);
    let empty = Vec::new();
    let conditions = proxy
        .status
        .as_ref()
        .map_or(&empty, |status| &status.conditions);
    let deleting = is_deleting(proxy);
    // A pause stops all work on a managed proxy. For an external one, it matters only if its pool
    // would delete it.
    if spec.paused && proxy.is_managed() {
        return next(
            unpause_remedy(
                "nothing, until you unset spec.paused. The operator may then replace the machine",
                &scope,
            ),
            None,
        );
    }
    if spec.paused && proxy.is_unlisted() && !deleting {
        let advice = "its line was removed from the list, but its pool deletes it only after you unset spec.paused";
        return next(unpause_remedy(advice, &scope), None);
    }
    if let Some(step) = next_drain_step(proxy, conditions, &scope) {
        return step;
    }
    if deleting {
        return next(proxy_deletion_remedy(proxy), None);
    }
    if proxy.is_surplus() {
        let action = "its pool deletes it when its leases have ended, or uses it again if the pool grows first. Unless usePaidTime is false, it also stays for its paid hour";
        return next(action, proxy.surplus_deadline());
    }
    if !proxy.has_status() {
        return next(NO_STATUS, None);
    }
    if let Some(withheld) = find(conditions, c::WITHHELD) {
        return next(withheld_remedy(&withheld.reason, &scope), None);
    }
    match find(conditions, c::PROVISIONED) {
        Some(provisioned) if provisioned.status != "True" => {
            let at = (provisioned.reason == c::REASON_PROVISIONING)
                .then(|| after(provisioned, spec.provisioning_timeout_seconds))
                .flatten();
            next(instance_remedy(provisioning_cause(provisioned), &scope), at)
        },
        Some(_) => next_health_step(proxy, conditions),
        None => next("the operator creates the instance", None),
    }
}

/// The next step for a proxy whose drain runs or has ended. It is `None` if there is no drain, or
/// if the drain has ended and the step depends on something else, such as a deletion.
fn next_drain_step(proxy: &Proxy, conditions: &[Condition], scope: &Scope) -> Option<NextStep> {
    let drained = find(conditions, c::DRAINED)?;
    let deleting = is_deleting(proxy);
    // A drain that the user has asked for keeps the instance. Any other one ends with its deletion.
    let keeps_instance = proxy.spec.drain && !deleting;
    if drained.status != "True" {
        let action = if keeps_instance {
            "remaining leases end"
        } else {
            "remaining leases end, and the operator deletes the instance"
        };
        return Some(next(
            action,
            after(drained, proxy.spec.drain_timeout_seconds),
        ));
    }
    if proxy.is_unlisted() && !deleting {
        let action = "its pool deletes it, because its line was removed from the list";
        return Some(next(action, None));
    }
    if keeps_instance {
        let uncordon = scope.command("uncordon").unwrap_or_default();
        let action = Remedy::run(
            "nothing, because the proxy is drained. To lease it again",
            uncordon,
        );
        return Some(next(action, None));
    }
    None
}

impl NextStep {
    /// Keeps this step, unless there is nothing to do and lease-apiserver has `refused` the proxy.
    /// Then it returns the remedy for that reason.
    pub(crate) fn or_remedy_for_denial(self, refused: Option<Reason>, scope: &Scope) -> Self {
        match refused {
            Some(reason) if self.has_nothing_to_do() => {
                let meaning = reason.meaning();
                let remedy = denial_remedy(reason, scope, None);
                let advice = format!(
                    "the proxy works, but gets no new leases ({meaning}); {}",
                    remedy.advice
                );
                next(Remedy { advice, ..remedy }, None)
            },
            Some(_) | None => self,
        }
    }

    /// If the operator has nothing to do, the next step is the remedy of the first problem.
    pub(crate) fn or_remedy_of_findings(self, findings: &[Finding]) -> Self {
        let mut problems = findings.iter().filter(|found| found.level >= Level::Warn);
        match problems.find_map(|problem| problem.remedy.clone()) {
            Some(remedy) if self.has_nothing_to_do() => next(remedy, None),
            Some(_) | None => self,
        }
    }

    /// A user who cannot check the operator must not be told that the proxy works now.
    pub(super) fn for_unchecked_operator(self) -> Self {
        if !self.has_nothing_to_do() {
            return self;
        }
        let advice = "nothing, if the operator runs: the proxy has passed its last probe. If it fails now, run the doctor \
                      with the role view in the operator's namespace";
        next(advice, None)
    }

    fn has_nothing_to_do(&self) -> bool {
        self.action.advice == PROXY_WORKS
    }
}

/// Whether a vendor refuses a login that has worked before. A latency in the status shows that it
/// has, because only a successful probe leaves one.
pub(super) fn refuses_proven_login(proxy: &Proxy) -> bool {
    let latency = proxy
        .status
        .as_ref()
        .and_then(|status| status.latency_milliseconds);
    let healthy = proxy.condition(c::HEALTHY);
    let is_refused = healthy.is_some_and(|healthy| healthy.reason == c::REASON_PROXY_AUTH_FAILED);
    is_refused && latency.is_some() && !proxy.is_managed()
}

/// The next step for a provisioned proxy, which depends on its condition Healthy.
fn next_health_step(proxy: &Proxy, conditions: &[Condition]) -> NextStep {
    let Some(healthy) = find(conditions, c::HEALTHY).filter(|healthy| healthy.status != "True")
    else {
        return next(PROXY_WORKS, None);
    };
    if healthy.status == "Unknown" && proxy.is_managed() {
        let action = "the first probes run while the instance boots. If this takes more than a few minutes, check the firewall";
        return next(action, None);
    }
    if healthy.status == "Unknown" {
        return next("the first probes run", None);
    }
    // The probes fail. Causes that another instance would not remove come first.
    if healthy.reason == c::REASON_PROXY_AUTH_FAILED {
        return next(advise_on_refused_login(proxy), None);
    }
    if healthy.reason == c::REASON_INVALID_HEALTH_CHECK {
        return next(
            "add what the condition Healthy misses, or correct spec.healthCheck",
            None,
        );
    }
    if healthy.reason == c::REASON_ADDRESS_NOT_ALLOWED {
        return next(
            "correct spec.endpoint, or add its network to the operator's flag --allow-proxy-cidrs",
            None,
        );
    }
    if healthy.reason == c::REASON_TLS_INTERCEPTED && !proxy.is_managed() {
        return next(
            "if the vendor ends TLS with its own CA, trust that as the condition Healthy says. Otherwise do not use this proxy",
            None,
        );
    }
    if !proxy.is_managed() {
        let address = proxy.endpoint().map(ToString::to_string);
        let address = address.as_deref().unwrap_or("the endpoint");
        let action =
            format!("probes continue. Ask the vendor, or whoever runs {address}, to repair it");
        return next(action, None);
    }
    if let Some(correlated) = find(conditions, c::CORRELATED) {
        return next(
            format!(
                "the instance is not replaced, because of {}",
                correlated.reason
            ),
            None,
        );
    }
    let at = after(healthy, proxy.spec.unhealthy_timeout_seconds);
    next(
        "the operator replaces the instance if the proxy stays unhealthy, unless many fail together. It decides that, at \
         the earliest",
        at,
    )
}

/// The advice for a proxy that refuses the login of the probes, by where that login comes from.
fn advise_on_refused_login(proxy: &Proxy) -> &'static str {
    if proxy.is_managed() {
        return "the machine refuses the credentials of spec.auth, and another instance would refuse them, too. Correct the \
                Secret of spec.auth or the cloudInit, which replaces the machines that use it and changes their addresses";
    }
    if proxy.present_login_kind() == LoginKind::PerLease {
        return "the machine and the Secret of spec.auth have different keys, so give both the same file. On an existing VM, \
                `lease-logins.py install` does that";
    }
    if refuses_proven_login(proxy) {
        return "this login has worked before, so check the account at the vendor: its traffic may be used up, it may have \
                too many connections, or its password may have changed. Probes continue, and notice when it works again";
    }
    // The operator generates the Secret of a member whose login comes from its pool's list.
    let has_login_from_list = proxy.pool().is_some()
        && proxy.credentials_secret() == Some(generated_secret_name(&proxy.name_any()));
    if has_login_from_list {
        return "the login in its pool's list has never worked. Correct the list, wait for its next download, or check the \
                account at the vendor";
    }
    "correct the Secret of spec.auth: the proxy refuses its credentials"
}

#[cfg(test)]
mod tests {
    use crawl_api::conditions::ConditionUpdate;
    use crawl_api::proxy::{ProxySpec, ProxyStatus};

    use super::*;

    fn proxy(updates: &[(&'static str, bool, &str)]) -> Proxy {
        let mut proxy = Proxy::new("eu-1", ProxySpec::managed("local"));
        let mut status = ProxyStatus::default();
        for (type_, value, reason) in updates {
            let update = ConditionUpdate::new(type_, *value, reason, "m");
            c::set(&mut status.conditions, update, None, at(1_000));
        }
        proxy.status = Some(status);
        proxy
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a time")
    }

    const CREATED: (&str, bool, &str) = (c::PROVISIONED, true, c::REASON_CREATED);

    #[test]
    fn timeouts_in_the_spec_give_the_time_of_the_next_step() {
        // All conditions begin at second 1,000. The default timeouts are 600, 300 and 900 seconds.
        let starting = proxy(&[(c::PROVISIONED, false, c::REASON_PROVISIONING)]);
        assert_eq!(next_proxy_step(&starting).at, Some(at(1_600)));
        let unhealthy = proxy(&[CREATED, (c::HEALTHY, false, c::REASON_CONNECT_TIMEOUT)]);
        assert_eq!(next_proxy_step(&unhealthy).at, Some(at(1_300)));
        let mut draining = proxy(&[CREATED, (c::DRAINED, false, c::REASON_DRAINING)]);
        assert_eq!(next_proxy_step(&draining).at, Some(at(1_900)));
        assert!(
            next_proxy_step(&draining)
                .action
                .to_string()
                .contains("deletes the instance")
        );
        draining.spec.drain = true;
        assert_eq!(
            next_proxy_step(&draining).action.to_string(),
            "remaining leases end"
        );
    }

    #[test]
    fn withheld_actions_and_pauses_come_before_health() {
        let unhealthy = (c::HEALTHY, false, c::REASON_CONNECT_TIMEOUT);
        let withheld = (c::WITHHELD, true, c::REASON_MASS_EXTERNAL_DELETION);
        assert!(
            next_proxy_step(&proxy(&[CREATED, unhealthy, withheld]))
                .action
                .to_string()
                .contains("px resume")
        );
        let correlated = (c::CORRELATED, true, c::REASON_VENDOR_FAILING);
        let step = next_proxy_step(&proxy(&[CREATED, unhealthy, correlated]));
        assert_eq!(step.at, None);
        assert!(
            step.action.to_string().contains("VendorFailing"),
            "{step:?}"
        );
        let mut paused = proxy(&[CREATED, unhealthy]);
        paused.spec.paused = true;
        assert!(
            next_proxy_step(&paused)
                .action
                .to_string()
                .contains("paused")
        );
    }

    #[test]
    fn a_working_proxy_that_gets_no_leases_has_the_remedy_of_the_reason() {
        let scope = Scope::of_proxy(&proxy(&[]));
        let action = |healthy, reason| {
            let step = next_proxy_step(&proxy(&[CREATED, (c::HEALTHY, healthy, reason)]));
            step.or_remedy_for_denial(Some(Reason::Cordoned), &scope)
                .action
                .to_string()
        };
        assert!(action(true, c::REASON_PROBE_SUCCEEDED).contains("kubectl px uncordon eu-1"));
        assert!(action(false, c::REASON_CONNECT_TIMEOUT).contains("replaces the instance"));
    }

    #[test]
    fn refused_credentials_replace_nothing() {
        let refused = proxy(&[CREATED, (c::HEALTHY, false, c::REASON_PROXY_AUTH_FAILED)]);
        let next = next_proxy_step(&refused);
        let action = next.action.to_string();
        assert!(action.contains("Correct the Secret"), "{action}");
        assert!(action.contains("changes their addresses"), "{action}");
        assert_eq!(next.at, None);
    }

    #[test]
    fn a_refused_login_that_has_worked_points_to_the_account() {
        let mut refused = proxy(&[CREATED, (c::HEALTHY, false, c::REASON_PROXY_AUTH_FAILED)]);
        refused.spec.mode = crawl_api::proxy::Mode::External;
        let advice = |proxy: &Proxy| next_proxy_step(proxy).action.to_string();
        assert!(advice(&refused).contains("correct the Secret"));
        refused.status.as_mut().unwrap().latency_milliseconds = Some(800);
        assert!(advice(&refused).starts_with("this login has worked before"));
        refused.status.as_mut().unwrap().login = Some(LoginKind::PerLease);
        assert!(advice(&refused).contains("different keys"));
    }

    #[test]
    fn a_healthy_proxy_needs_nothing_and_one_without_status_needs_the_operator() {
        let healthy = proxy(&[CREATED, (c::HEALTHY, true, c::REASON_PROBE_SUCCEEDED)]);
        assert_eq!(
            next_proxy_step(&healthy).action.to_string(),
            "nothing: the proxy works"
        );
        let mut new = healthy;
        new.status = None;
        assert!(
            next_proxy_step(&new)
                .action
                .to_string()
                .contains("check that proxy-operator runs")
        );
    }
}

//! Derives from the conditions of a Proxy or ProxyPool what happens next, and what the user can do.

use crawl_api::conditions::{self as c, find};
use crawl_api::lease::denial::Reason;
use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NextStep {
    pub(crate) action: String,
    /// If this time has passed, the step is due now.
    pub(crate) at: Option<Timestamp>,
}

fn next(action: impl Into<String>, at: Option<Timestamp>) -> NextStep {
    NextStep {
        action: action.into(),
        at,
    }
}

fn after(condition: &Condition, seconds: u32) -> Option<Timestamp> {
    let since = condition.last_transition_time.0;
    since
        .checked_add(SignedDuration::from_secs(seconds.into()))
        .ok()
}

/// Checks in the order in which the operator decides.
pub(crate) fn next_proxy_step(proxy: &Proxy) -> NextStep {
    let spec = &proxy.spec;
    let empty = Vec::new();
    let conditions = proxy
        .status
        .as_ref()
        .map_or(&empty, |status| &status.conditions);
    let deleting = proxy.metadata.deletion_timestamp.is_some();
    if spec.paused && proxy.is_managed() {
        return next("nothing, until you unset spec.paused", None);
    }
    if let Some(drained) = find(conditions, c::DRAINED) {
        if drained.status != "True" {
            let then = if spec.drain && !deleting {
                "remaining leases end"
            } else {
                "remaining leases end, and the operator deletes the instance"
            };
            return next(then, after(drained, spec.drain_timeout_seconds));
        }
        if is_unlisted(proxy) {
            return next(
                "its pool deletes it, because its line was removed from the list",
                None,
            );
        }
        if spec.drain && !deleting {
            return next(
                "nothing: the proxy is drained. To lease it again, run kubectl px uncordon",
                None,
            );
        }
    }
    if deleting {
        return next("the operator deletes the instance, then the object", None);
    }
    if !proxy.has_status() {
        return next(NO_STATUS, None);
    }
    if let Some(withheld) = find(conditions, c::WITHHELD) {
        return next(withheld_remedy(&withheld.reason), None);
    }
    match find(conditions, c::PROVISIONED) {
        Some(provisioned) if provisioned.status != "True" => {
            let at = (provisioned.reason == c::REASON_PROVISIONING)
                .then(|| after(provisioned, spec.provisioning_timeout_seconds))
                .flatten();
            next(provisioning_remedy(&provisioned.reason), at)
        },
        Some(_) => next_health_step(proxy, conditions),
        None => next("the operator creates the instance", None),
    }
}

impl NextStep {
    /// If the operator has nothing to do, but lease-apiserver refuses the proxy for a reason, the next step is its remedy.
    pub(crate) fn or_remedy_for(self, refused: Option<Reason>) -> Self {
        match refused {
            Some(reason) if self == next(PROXY_WORKS, None) => {
                let (meaning, remedy) = (reason.meaning(), reason.remedy());
                next(
                    format!("the proxy works, but gets no new leases: {meaning}. {remedy}"),
                    None,
                )
            },
            Some(_) | None => self,
        }
    }
}

fn next_health_step(proxy: &Proxy, conditions: &[Condition]) -> NextStep {
    let Some(healthy) = find(conditions, c::HEALTHY).filter(|healthy| healthy.status != "True")
    else {
        return next(PROXY_WORKS, None);
    };
    if healthy.status == "Unknown" {
        return next("the first probes run", None);
    }
    let is_listed = proxy.pool().is_some()
        && !proxy.is_managed()
        && proxy.credentials_secret() == Some(format!("{}-proxy-auth", proxy.name_any()));
    if healthy.reason == c::REASON_PROXY_AUTH_FAILED && is_listed {
        return next(
            "the proxy refuses the login in its pool's list. Correct the list, or wait for its next download",
            None,
        );
    }
    if healthy.reason == c::REASON_PROXY_AUTH_FAILED {
        return next(
            "correct the Secret of spec.auth: the proxy refuses its credentials. Another instance \
             would refuse them, too",
            None,
        );
    }
    if !proxy.is_managed() {
        return next(
            "probes continue; whoever runs the endpoint must repair it",
            None,
        );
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
        "the operator replaces the instance if the proxy is still unhealthy",
        at,
    )
}

pub(crate) fn next_pool_step(pool: &ProxyPool) -> NextStep {
    if pool.metadata.deletion_timestamp.is_some() {
        return next("its members are deleted", None);
    }
    if !pool.has_status() {
        return next(NO_STATUS, None);
    }
    if let Some(withheld) = pool.condition(c::WITHHELD) {
        return next(withheld_remedy(&withheld.reason), None);
    }
    let is_false = |type_| {
        let condition = pool.condition(type_);
        condition.is_some_and(|condition| condition.status == "False")
    };
    if is_false(c::PROGRESSING) {
        return next(ROLLOUT_REMEDY, None);
    }
    if let Some(list) = pool
        .condition(c::LIST_VALID)
        .filter(|_| is_false(c::LIST_VALID))
    {
        return next(list_remedy(&list.reason), None);
    }
    if is_false(c::READY) && pool.spec.replicas > 0 {
        return next(
            "the operator continues until all members are ready. kubectl px doctor PROXY shows what \
             happens to each",
            None,
        );
    }
    next("nothing", None)
}

const PROXY_WORKS: &str = "nothing: the proxy works";
const NO_STATUS: &str =
    "the operator examines it. If nothing happens, check that proxy-operator runs";

/// The remedy for `Progressing=False`.
pub(crate) const ROLLOUT_REMEDY: &str = "correct the template, or restore the old one";

/// The remedy for a reason of `ListValid=False`.
pub(crate) fn list_remedy(reason: &str) -> &'static str {
    match reason {
        c::REASON_DOWNLOAD_FAILED | c::REASON_LIST_UNCONFIRMED => {
            "the members stay, and the list is downloaded again. If this lasts, check what the vendor's URL returns"
        },
        c::REASON_SECRET_NOT_FOUND
        | c::REASON_SECRET_FORBIDDEN
        | c::REASON_SECRET_UNREADABLE
        | c::REASON_SECRET_REF_NOT_PERMITTED
        | c::REASON_INVALID_REFERENCE => provisioning_remedy(reason),
        _ => "correct the list of endpoints, as ListValid says",
    }
}

/// Whether the pool drains a member because its line was removed from the list.
pub(crate) fn is_unlisted(proxy: &Proxy) -> bool {
    proxy.annotations().contains_key(names::ANNOTATION_UNLISTED)
}

/// The remedy for a reason of Withheld.
pub(crate) fn withheld_remedy(reason: &str) -> &'static str {
    match reason {
        c::REASON_DISRUPTION_BUDGET => {
            "the instance is replaced when enough other proxies are available"
        },
        c::REASON_REMEDIATION_PAUSED => {
            "find out why so many proxies fail. When fewer do, replacing continues"
        },
        c::REASON_REMEDIATION_BACKOFF => "the instance is replaced later, as the message says",
        c::REASON_BOOTSTRAP_FAILING => {
            "correct spec.cloudInit; the condition Healthy has its error. To try the same again, run \
             kubectl px resume"
        },
        c::REASON_MASS_EXTERNAL_DELETION => {
            "find out who deleted the instances, then run kubectl px resume POOL"
        },
        c::REASON_CREATE_LIMIT => "wait up to an hour, or raise limits.createsPerHour",
        c::REASON_CREATES_FAILING => "find out why other creates failed. The operator tries again",
        c::REASON_MEMBER_UNREADABLE => "correct the field of the member that the message names",
        c::REASON_REPLICA_LIMIT => "raise limits.replicas, or lower replicas",
        c::REASON_PRICE_LIMIT => "raise limits.pricePerHour, or add cheaper placements",
        c::REASON_LEASE_API_UNAVAILABLE => "check that lease-apiserver runs",
        c::REASON_DRY_RUN => "restart the operator without --dry-run",
        _ => "read the message of the condition Withheld",
    }
}

/// The remedy for a reason of Provisioned.
pub(crate) fn provisioning_remedy(reason: &str) -> &'static str {
    match reason {
        c::REASON_PROVISIONING => "the instance is replaced if it does not run by then",
        c::REASON_QUOTA_EXCEEDED => {
            "raise the quota or use another zone. The operator tries again every few minutes"
        },
        c::REASON_RATE_LIMITED => "wait until the cloud allows more requests",
        c::REASON_CREDENTIALS_REJECTED => {
            "renew the token or key that the operator's providers file names. With the chart, it is in the Secret of \
             providerCredentialsSecret"
        },
        c::REASON_FORBIDDEN => "grant the operator's cloud account the permission in the message",
        c::REASON_INVALID_SPEC | c::REASON_INVALID_REFERENCE => {
            "change the spec as the message says"
        },
        c::REASON_NAME_TAKEN => "delete or rename the other instance with this name",
        c::REASON_UNKNOWN_PROVIDER => {
            "add the provider to the operator's providers file, or use another one"
        },
        c::REASON_SECRET_NOT_FOUND => "create the Secret in the message",
        c::REASON_SECRET_REF_NOT_PERMITTED => {
            "ask the owner of the Secret to do what the message says"
        },
        c::REASON_SECRET_FORBIDDEN => "run the command in the message",
        c::REASON_CLOUD_INIT_INVALID => "correct cloudInit as the message says",
        c::REASON_REPLACING
        | c::REASON_UNHEALTHY_TIMED_OUT
        | c::REASON_PROVISIONING_TIMED_OUT
        | c::REASON_PREEMPTED
        | c::REASON_INSTANCE_LOST => "the operator creates another instance",
        c::REASON_PAUSED => "unset spec.paused",
        _ => "the operator tries again",
    }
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
        let starting = proxy(&[(c::PROVISIONED, false, c::REASON_PROVISIONING)]);
        assert_eq!(next_proxy_step(&starting).at, Some(at(1_600)));
        let unhealthy = proxy(&[CREATED, (c::HEALTHY, false, c::REASON_CONNECT_TIMEOUT)]);
        assert_eq!(next_proxy_step(&unhealthy).at, Some(at(1_300)));
        let mut draining = proxy(&[CREATED, (c::DRAINED, false, c::REASON_DRAINING)]);
        assert_eq!(next_proxy_step(&draining).at, Some(at(1_900)));
        assert!(
            next_proxy_step(&draining)
                .action
                .contains("deletes the instance")
        );
        draining.spec.drain = true;
        assert_eq!(next_proxy_step(&draining).action, "remaining leases end");
    }

    #[test]
    fn withheld_actions_and_pauses_come_before_health() {
        let unhealthy = (c::HEALTHY, false, c::REASON_CONNECT_TIMEOUT);
        let withheld = (c::WITHHELD, true, c::REASON_MASS_EXTERNAL_DELETION);
        assert!(
            next_proxy_step(&proxy(&[CREATED, unhealthy, withheld]))
                .action
                .contains("px resume")
        );
        let correlated = (c::CORRELATED, true, c::REASON_VENDOR_FAILING);
        let step = next_proxy_step(&proxy(&[CREATED, unhealthy, correlated]));
        assert_eq!(step.at, None);
        assert!(step.action.contains("VendorFailing"), "{step:?}");
        let mut paused = proxy(&[CREATED, unhealthy]);
        paused.spec.paused = true;
        assert!(next_proxy_step(&paused).action.contains("paused"));
    }

    #[test]
    fn a_working_proxy_that_gets_no_leases_has_the_remedy_of_the_reason() {
        let action = |healthy, reason| {
            let step = next_proxy_step(&proxy(&[CREATED, (c::HEALTHY, healthy, reason)]));
            step.or_remedy_for(Some(Reason::Cordoned)).action
        };
        assert!(action(true, c::REASON_PROBE_SUCCEEDED).contains("kubectl px uncordon"));
        assert!(action(false, c::REASON_CONNECT_TIMEOUT).contains("replaces the instance"));
    }

    #[test]
    fn refused_credentials_replace_nothing() {
        let refused = proxy(&[CREATED, (c::HEALTHY, false, c::REASON_PROXY_AUTH_FAILED)]);
        let next = next_proxy_step(&refused);
        assert!(next.action.contains("correct the Secret"), "{next:?}");
        assert_eq!(next.at, None);
    }

    #[test]
    fn a_healthy_proxy_needs_nothing_and_one_without_status_needs_the_operator() {
        let healthy = proxy(&[CREATED, (c::HEALTHY, true, c::REASON_PROBE_SUCCEEDED)]);
        assert_eq!(next_proxy_step(&healthy).action, "nothing: the proxy works");
        let mut new = healthy;
        new.status = None;
        assert!(
            next_proxy_step(&new)
                .action
                .contains("check that proxy-operator runs")
        );
    }
}

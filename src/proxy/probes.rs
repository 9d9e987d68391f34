//! Tells the health engine, which probes all proxies in the background, what to probe for a Proxy
//! and with which credentials. The engine's *verdict* is the result of its probes.

use std::time::Duration;

use crawl_api::logins::SigningKey;
use crawl_api::proxy::{Auth, DeletionPolicy, Proxy, ProxyStatus};
use crawl_api::proxy_secret::ProxySecret;
use crawl_api::{conditions, target};
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;

use super::context::Context;
use super::observed::Observed;
use super::{cloud_init_errors, object};
use crate::health::{
    CorrelatedFailure, ExitLocation, HealthVerdict, LoginSettings, MonitoredProxy, OutdatedLogins,
};

/// Starts, updates or stops the probes of a proxy. Call it with the new status, because a
/// new health engine starts from the verdict in it.
pub(super) fn update_probes(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    status: &ProxyStatus,
) {
    if status.endpoint.is_none() {
        ctx.health.remove(&proxy.uid().unwrap_or_default());
        return;
    }
    let credentials = known_credentials(observed, status);
    // If the credentials are unknown, the probes continue unchanged. That is also the case while the
    // Proxy is being deleted, because its password is not read then.
    let needs_credentials =
        proxy.credentials_secret().is_some() || status.credentials_secret.is_some();
    if credentials.is_none() && (needs_credentials || object::is_deleting(proxy)) {
        return;
    }
    monitor(ctx, proxy, status, credentials);
}

/// Gives the health engine the address in `status`, with these credentials.
pub(super) fn monitor(
    ctx: &Context,
    proxy: &Proxy,
    status: &ProxyStatus,
    credentials: Option<&ProxySecret>,
) {
    if let Some(monitored) = describe(proxy, status, credentials) {
        let pool = proxy.pool().map(|pool| pool.name.as_str());
        ctx.health.upsert_in_pool(monitored, pool);
    }
}

/// What the health engine needs to probe the address in `status`, if there is one.
pub(super) fn describe(
    proxy: &Proxy,
    status: &ProxyStatus,
    credentials: Option<&ProxySecret>,
) -> Option<MonitoredProxy> {
    let endpoint = status.endpoint.clone()?;
    let key = credentials.and_then(ProxySecret::key);
    let limits_networks = proxy.spec.auth.as_ref().is_some_and(Auth::limits_networks);
    Some(MonitoredProxy {
        uid: proxy.uid().unwrap_or_default(),
        proxy: ObjectRef::from_obj(proxy),
        endpoint,
        managed: proxy.is_managed(),
        credentials: credentials.and_then(ProxySecret::password).cloned(),
        logins: key.map(|key| login_settings(proxy, key)),
        must_need_password: key.is_some() || !limits_networks,
        exit: proxy.spec.exit.clone(),
        credentials_secret: proxy.credentials_secret(),
        first_success_timeout: first_success_timeout(proxy),
        start_period: start_period(proxy),
        report_override_limit: Duration::from_secs(u64::from(proxy.spec.unhealthy_timeout_seconds)),
        health_check: proxy.spec.health_check.clone(),
        initial_verdict: verdict_in(status),
    })
}

/// The credentials that the proxy accepts, if it has any and they are known.
fn known_credentials<'a>(observed: &'a Observed, status: &ProxyStatus) -> Option<&'a ProxySecret> {
    if let Some(kept) = &observed.instance_credentials {
        return Some(&kept.credentials);
    }
    // The Secret's content is used only if the status names this version of the Secret.
    if observed.auth.secret() != status.credentials_secret.as_ref() {
        return None;
    }
    observed.auth.credentials()
}

fn login_settings(proxy: &Proxy, key: &SigningKey) -> LoginSettings {
    let is_abandoned = proxy.spec.deletion_policy == DeletionPolicy::Abandon;
    LoginSettings {
        key: key.clone(),
        allowed_targets: target::hosts(&proxy.spec.allowed_targets),
        denied_targets: target::hosts(&proxy.spec.denied_targets),
        outlives_proxy: is_abandoned || !proxy.is_managed(),
    }
}

/// The time without a successful probe after which the reason becomes `ProbeNeverSucceeded`. That
/// points to a problem with the first boot, which an External proxy does not have.
fn first_success_timeout(proxy: &Proxy) -> Duration {
    if proxy.is_managed() {
        proxy.spec.provisioning_timeout().unsigned_abs()
    } else {
        Duration::MAX
    }
}

/// The time that a new instance has to start, during which it is probed frequently. Even with a
/// short timeout, it lasts as long as `failureThreshold` ordinary probes, so that the instance does
/// not count as unhealthy sooner.
fn start_period(proxy: &Proxy) -> Duration {
    if !proxy.is_managed() {
        return Duration::ZERO;
    }
    let check = &proxy.spec.health_check;
    first_success_timeout(proxy).max(check.interval() * check.failure_threshold)
}

/// The verdict that an earlier process wrote into the status.
fn verdict_in(status: &ProxyStatus) -> Option<HealthVerdict> {
    let healthy = conditions::find(&status.conditions, conditions::HEALTHY)?;
    let mut since = healthy.last_transition_time.0;
    // Healthy is already Unknown while there is no instance. That time must not shorten the start period.
    if healthy.status == "Unknown"
        && let Some(provisioned) = conditions::find(&status.conditions, conditions::PROVISIONED)
    {
        since = since.max(provisioned.last_transition_time.0);
    }
    let outdated = conditions::find(&status.conditions, conditions::LOGINS_OUTDATED);
    let correlated = conditions::find(&status.conditions, conditions::CORRELATED);
    Some(HealthVerdict {
        healthy: match healthy.status.as_str() {
            "True" => Some(true),
            "False" => Some(false),
            _ => None,
        },
        // This reason, and the line in its message, come from the console and not from a probe.
        reason: if healthy.reason == conditions::REASON_BOOTSTRAP_FAILED {
            conditions::REASON_PROBE_NEVER_SUCCEEDED.into()
        } else {
            healthy.reason.clone()
        },
        message: cloud_init_errors::strip(&healthy.message).into(),
        exit_ip: status.exit_ip.clone(),
        location: ExitLocation {
            country: status.country.clone(),
            asn: status.asn,
        },
        flapping: conditions::is_true(&status.conditions, conditions::FLAPPING),
        is_open: conditions::is_true(&status.conditions, conditions::OPEN),
        outdated_logins: outdated.map(|outdated| OutdatedLogins {
            reason: outdated.reason.clone(),
            message: outdated.message.clone(),
        }),
        correlated_failure: correlated.map(|correlated| CorrelatedFailure {
            reason: correlated.reason.clone(),
            message: correlated.message.clone(),
        }),
        latency: status
            .latency_milliseconds
            .and_then(|latency| u64::try_from(latency).ok())
            .map(Duration::from_millis),
        probe_bytes: status.probe_bytes.and_then(|bytes| bytes.try_into().ok()),
        since,
        last_probe: status.last_health_check_time.as_ref().map(|time| time.0),
    })
}

#[cfg(test)]
mod tests {
    use crawl_api::conditions::{ConditionUpdate, HEALTHY, PROVISIONED};
    use crawl_api::proxy::ProxySpec;
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn the_start_period_begins_with_the_address_however_long_the_create_has_waited() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut status = ProxyStatus::default();
        for (type_, value, second) in [(HEALTHY, None, 0), (PROVISIONED, Some(true), 7_200)] {
            let update = ConditionUpdate::new(type_, value, "", "");
            conditions::set(&mut status.conditions, update, None, at(second));
        }
        assert_eq!(verdict_in(&status).unwrap().since, at(7_200));
    }

    #[test]
    fn a_short_timeout_leaves_the_time_of_three_ordinary_probes() {
        let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
        // By default, the provisioning timeout is ten minutes, and three probes take 3 × 30 seconds.
        assert_eq!(start_period(&proxy), Duration::from_mins(10));
        proxy.spec.provisioning_timeout_seconds = 5;
        assert_eq!(start_period(&proxy), Duration::from_secs(90));
    }
}

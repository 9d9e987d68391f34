//! Small questions about a Proxy object that several parts of its controller ask.

use std::time::Duration;

use crawl_api::proxy::Proxy;
use crawl_api::{conditions, names};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use super::attempt;
use crate::instance_facts::{has_finalizer, is_stopped, termination_cause};

pub(super) fn is_deleting(proxy: &Proxy) -> bool {
    proxy.metadata.deletion_timestamp.is_some()
}

pub(super) fn provider_id(proxy: &Proxy) -> Option<&str> {
    proxy.status.as_ref()?.provider_id.as_deref()
}

/// Whether the instance is being created, replaced or deleted, according to the object.
pub(super) fn is_in_transition(proxy: &Proxy) -> bool {
    is_deleting(proxy) || !proxy.has_instance() || termination_cause(proxy).is_some()
}

/// Whether the instance runs or is stopped, so that no change is expected soon.
pub(super) fn is_polled_rarely(proxy: &Proxy) -> bool {
    proxy.endpoint().is_some() || is_stopped(proxy)
}

pub(super) fn is_spot(proxy: &Proxy) -> bool {
    proxy.spec.placement.as_ref().is_some_and(|it| it.spot)
}

/// Whether an instance may exist although the provider does not show it: the provider has just
/// accepted its create, or the response to a create is unknown.
///
/// `has_unique_names` says whether the provider refuses a second instance of the same name.
/// `consistency_delay` is the longest time until it shows a new instance.
pub(super) fn may_become_visible(
    proxy: &Proxy,
    has_unique_names: bool,
    consistency_delay: Duration,
    now: Timestamp,
) -> bool {
    let status = proxy.status.as_ref();
    if proxy.has_instance() {
        // The status keeps the provider's create operation until the instance runs.
        status.is_some_and(|status| status.operation.is_some())
            || attempt::is_recent(proxy, consistency_delay, now)
    } else if has_unique_names {
        // Only a Proxy that is being deleted has to wait. Any other repeats its create, which finds
        // the instance by its name.
        is_deleting(proxy) && has_finalizer(proxy)
    } else {
        attempt::is_pending(proxy)
    }
}

/// Whether probes have failed for longer than `unhealthyTimeoutSeconds`, for a reason that a new
/// instance may remove.
pub(super) fn is_unhealthy_too_long(proxy: &Proxy, now: Timestamp) -> bool {
    unhealthy_time_left(proxy, now) == Some(Duration::ZERO)
}

/// How much of `unhealthyTimeoutSeconds` is left. It is `None` unless the instance is stopped, or
/// probes fail for a reason that a new instance may remove.
pub(super) fn unhealthy_time_left(proxy: &Proxy, now: Timestamp) -> Option<Duration> {
    let timeout = SignedDuration::from_secs(i64::from(proxy.spec.unhealthy_timeout_seconds));
    let failing = if is_stopped(proxy) {
        proxy.condition(conditions::PROVISIONED)?
    } else {
        let healthy = proxy.condition(conditions::HEALTHY);
        healthy.filter(|it| it.status == "False" && !is_misconfigured(proxy))?
    };
    let left = timeout - now.duration_since(failing.last_transition_time.0);
    Some(Duration::try_from(left).unwrap_or(Duration::ZERO))
}

/// Whether probes fail because of the login or an invalid health check.
pub(super) fn is_misconfigured(proxy: &Proxy) -> bool {
    proxy.condition(conditions::HEALTHY).is_some_and(|it| {
        it.reason == conditions::REASON_PROXY_AUTH_FAILED
            || it.reason == conditions::REASON_INVALID_HEALTH_CHECK
    })
}

/// Whether this Proxy was just restored from a backup, or copied. It then has no status, but has
/// the annotations that the operator wrote for a Proxy with another UID.
pub(super) fn is_just_restored(proxy: &Proxy) -> bool {
    let annotations = proxy.annotations();
    !proxy.has_status()
        && annotations.contains_key(names::ANNOTATION_SPEC_HASH)
        && annotations.get(names::ANNOTATION_ORIGINAL_UID) != proxy.metadata.uid.as_ref()
}

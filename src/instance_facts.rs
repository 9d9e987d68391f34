//! What a Proxy object says about its instance. Its controller and the brakes both ask this.

use crawl_api::proxy::{Proxy, TerminationCause};
use crawl_api::{conditions, names};
use jiff::Timestamp;
use kube::ResourceExt;

pub(crate) fn has_finalizer(proxy: &Proxy) -> bool {
    proxy
        .finalizers()
        .iter()
        .any(|finalizer| finalizer == names::FINALIZER_INSTANCE)
}

/// Why the instance is being drained or deleted, if it is.
pub(crate) fn termination_cause(proxy: &Proxy) -> Option<TerminationCause> {
    let termination = proxy.status.as_ref()?.termination.as_ref()?;
    Some(termination.cause)
}

/// Whether an instance that was created at `created` has used up `provisioningTimeoutSeconds`.
pub(crate) fn is_time_up(proxy: &Proxy, created: Timestamp, now: Timestamp) -> bool {
    now.duration_since(created) >= proxy.spec.provisioning_timeout()
}

/// Whether the instance has never passed a probe, and `provisioningTimeoutSeconds` had run out by `time`.
pub(crate) fn had_timed_out_by(proxy: &Proxy, time: Timestamp) -> bool {
    let unproven = proxy.boot().filter(|_| proxy.is_unproven());
    unproven.is_some_and(|boot| is_time_up(proxy, boot.since.0, time))
}

/// Whether the latest instance has passed a probe. One of 0.7.0 or earlier has no `status.boot`, and may have.
pub(crate) fn may_have_served(proxy: &Proxy) -> bool {
    has_had_instance(proxy) && !proxy.is_unproven()
}

pub(crate) fn has_had_instance(proxy: &Proxy) -> bool {
    proxy.has_instance() || proxy.boot().is_some() || termination_cause(proxy).is_some()
}

/// Whether the Proxy has an instance that has served, and has not begun to remove it.
pub(crate) fn keeps_served_machine(proxy: &Proxy) -> bool {
    proxy.has_instance() && may_have_served(proxy) && termination_cause(proxy).is_none()
}

/// Whether the status shows that the instance is stopping or stopped, and may be started again.
pub(crate) fn is_stopped(proxy: &Proxy) -> bool {
    let provisioned = proxy.condition(conditions::PROVISIONED);
    let reasons = [conditions::REASON_STOPPING, conditions::REASON_STOPPED];
    provisioned.is_some_and(|it| reasons.contains(&it.reason.as_str()))
}

/// Whether an instance that the Proxy keeps has been stopped, and does not run again yet.
pub(crate) fn is_down(proxy: &Proxy) -> bool {
    let is_restarting =
        keeps_served_machine(proxy) && proxy.boot().is_some() && proxy.endpoint().is_none();
    is_stopped(proxy) || is_restarting
}

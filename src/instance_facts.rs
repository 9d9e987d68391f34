//! What a Proxy object says about its instance. Its controller and the brakes both ask this.

use crawl_api::names;
use crawl_api::proxy::{Proxy, TerminationCause};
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

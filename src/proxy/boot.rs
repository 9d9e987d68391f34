//! Follows an instance from its create to its first passed probe, for `status.boot`. It does no I/O.

use crawl_api::conditions::api_time;
use crawl_api::proxy::{Boot, BootState, Proxy, TerminationCause};
use jiff::Timestamp;
use providers::{GoneCause, Instance, InstanceState};

use super::instance::{ObservedInstance, has_other_cause, observe_instance};
use super::object::{is_spot, unhealthy_time_left};
use super::observed::Observed;
use crate::instance_facts::is_time_up;
use crate::instance_facts::termination_cause;

/// The boot of an instance that was just created, or found by its tags. One that has been running for long may have
/// been in use before its Proxy lost track of it.
pub(super) fn begin(proxy: &Proxy, instance: &Instance, now: Timestamp) -> Boot {
    if instance.state == InstanceState::Running && is_time_up(proxy, instance.created, now) {
        Boot::new(api_time(instance.created), BootState::Passed)
    } else {
        Boot::new(api_time(now), BootState::Pending)
    }
}

/// The state of a boot that has passed no probe. It stays as it is once the instance is being removed.
pub(super) fn next_state(
    boot: &Boot,
    proxy: &Proxy,
    observed: &Observed,
    now: Timestamp,
) -> BootState {
    if termination_cause(proxy).is_some() {
        return boot.state;
    }
    let has_failed = match observe_instance(proxy, observed, now) {
        ObservedInstance::Starting { overdue } => overdue,
        ObservedInstance::Running { failing } => {
            let is_at_fault =
                unhealthy_time_left(proxy, now).is_some() && !has_other_cause(proxy, observed);
            failing || (is_at_fault && is_time_up(proxy, boot.since.0, now))
        },
        ObservedInstance::Missing
        | ObservedInstance::NotVisibleYet
        | ObservedInstance::PerhapsCreated
        | ObservedInstance::NotFoundButAnswers
        | ObservedInstance::ReissuedAddress
        | ObservedInstance::Halted { .. }
        | ObservedInstance::Stopping
        | ObservedInstance::Stopped => return boot.state,
    };
    if has_failed {
        BootState::Failed
    } else {
        BootState::Pending
    }
}

/// Whether the instance of a deleted Proxy counts as a failed create. It counts only if it had ended before the Proxy was
/// deleted, because a cloud may also show an instance as stopped while it deletes that instance for us.
pub(super) fn had_ended_early_when_deleted(proxy: &Proxy, observed: &Observed) -> bool {
    let termination = proxy.status.as_ref().and_then(|it| it.termination.as_ref());
    let deleted = proxy.metadata.deletion_timestamp.as_ref();
    termination.is_some_and(|it| Some(&it.since) <= deleted) && has_ended_early(proxy, observed)
}

/// Whether the instance that is gone counts as a failed create. It does not if it has passed a probe, if the owner has
/// asked for another, or if the cloud has taken it back as a spot instance.
pub(super) fn has_ended_early(proxy: &Proxy, observed: &Observed) -> bool {
    use TerminationCause::{
        AddressReissued, InstanceLost, ObjectDeleted, Preempted, ProvisioningTimedOut, SpecChanged,
        UnhealthyTimedOut,
    };
    let is_spot = is_spot(proxy);
    let is_reclaimed = observed.gone == Some(GoneCause::Reclaimed);
    let is_failure = match termination_cause(proxy) {
        Some(ProvisioningTimedOut | UnhealthyTimedOut) => true,
        Some(Preempted) => !is_spot,
        Some(InstanceLost) | None => !(is_spot && is_reclaimed),
        Some(AddressReissued | SpecChanged | ObjectDeleted) => false,
    };
    is_failure && proxy.is_unproven()
}

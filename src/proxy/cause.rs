//! Decides the one cause for which a machine is given up. It does no I/O.
//!
//! The cause is stored in `status.machine` before the machine is deleted, so it outlasts a restart
//! of the operator. If a pool has given the machine up, it has left its cause on the member.

use crawl_api::history::{EndCause, Machine};
use crawl_api::proxy::{Proxy, TerminationCause};
use crawl_api::{conditions as c, names};
use kube::ResourceExt;
use providers::GoneCause;

use super::observed::Observed;
use super::plan::Action;
use super::secrets::ProxyAuth;
use super::{instance, object};
use crate::instance_facts;

/// Why the machine is given up after this action, or `None` if it stays.
///
/// The first cause counts, so a machine that is preempted while it drains keeps the cause of the
/// drain. Only `InstanceLost` and `Deleted` give way, because they say that no cause is known yet.
pub(super) fn decide(proxy: &Proxy, observed: &Observed, action: Action) -> Option<EndCause> {
    let is_deleting = object::is_deleting(proxy);
    if action == Action::PublishEndpoint && !is_deleting {
        return None;
    }
    let stored = proxy.machine().and_then(Machine::end_cause);
    let shown = instance_facts::termination_cause(proxy);
    match stored {
        Some(EndCause::Deleted) => return Some(of_deletion(proxy, observed)),
        None if is_deleting && shown.is_none() => return Some(of_deletion(proxy, observed)),
        None | Some(EndCause::InstanceLost) => {},
        Some(cause) => return Some(cause),
    }
    let termination = match action {
        Action::Drain(cause) | Action::Delete(cause) => shown
            .filter(|_| cause == TerminationCause::ObjectDeleted)
            .or(Some(cause)),
        Action::AwaitDeletion | Action::ClearId => shown.or(Some(TerminationCause::InstanceLost)),
        Action::Wait
        | Action::PublishEndpoint
        | Action::AddFinalizer
        | Action::GenerateCredentials
        | Action::Create
        | Action::AwaitAllowance
        | Action::AwaitInstance
        | Action::StoreId
        | Action::StoreHash
        | Action::AwaitRunning
        | Action::AwaitRestart
        | Action::RemoveFinalizer => shown,
    };
    termination
        .map(|cause| of_termination(proxy, observed, cause))
        .or(stored)
}

/// Like [`decide`], but also for a machine that has ended, and that the cloud is still deleting.
pub(super) fn of_latest_machine(
    proxy: &Proxy,
    observed: &Observed,
    action: Action,
) -> Option<EndCause> {
    match (proxy.machine(), proxy.ended_machines().last()) {
        (None, Some(ended)) => ended.end_cause(),
        (Some(_) | None, _) => decide(proxy, observed, action),
    }
}

fn of_termination(proxy: &Proxy, observed: &Observed, cause: TerminationCause) -> EndCause {
    let is_only_rotation = || {
        matches!(observed.auth, ProxyAuth::RotationDue(_))
            && instance::has_hash_of_request(proxy, observed)
    };
    match cause {
        TerminationCause::ProvisioningTimedOut => EndCause::ProvisioningTimedOut,
        TerminationCause::UnhealthyTimedOut if instance_facts::is_stopped(proxy) => {
            EndCause::Stopped
        },
        TerminationCause::UnhealthyTimedOut => EndCause::UnhealthyTimedOut,
        TerminationCause::AddressReissued => EndCause::AddressReissued,
        TerminationCause::InstanceLost if observed.gone != Some(GoneCause::Reclaimed) => {
            EndCause::InstanceLost
        },
        TerminationCause::InstanceLost | TerminationCause::Preempted => EndCause::Preempted,
        TerminationCause::SpecChanged if is_only_rotation() => EndCause::PasswordRotated,
        TerminationCause::SpecChanged => EndCause::SpecChanged,
        TerminationCause::ObjectDeleted => of_deletion(proxy, observed),
    }
}

/// Why a Proxy is being deleted.
pub(super) fn of_deletion(proxy: &Proxy, observed: &Observed) -> EndCause {
    let annotation = proxy.annotations().get(names::ANNOTATION_END_CAUSE);
    if let Some(cause) = annotation.and_then(|name| EndCause::parse(name)) {
        cause
    } else if proxy.is_surplus() {
        EndCause::ScaledDown
    } else if observed.is_pool_deleted {
        EndCause::PoolDeleted
    } else {
        EndCause::Deleted
    }
}

/// The most characters of a detail. A pool's status has room for a hundred of them.
const MAX_DETAIL: usize = 200;

/// What was wrong with a machine that is given up because its probes have not succeeded.
pub(super) fn detail(proxy: &Proxy, observed: &Observed, cause: EndCause) -> Option<String> {
    if !matches!(cause, EndCause::UnhealthyTimedOut | EndCause::FailedBoot) {
        return None;
    }
    let failing = proxy.condition(c::HEALTHY).filter(|it| it.status != "True");
    let of_probes = failing.map(|it| format!("{}: {}", it.reason, it.message));
    let text = observed.cloud_init_error.clone().or(of_probes)?;
    Some(text.chars().take(MAX_DETAIL).collect())
}

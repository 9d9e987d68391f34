//! Chooses the one action of a *pass*, which is one reconciliation of a Proxy. It does no I/O.
//!
//! The arms of the `match` in [`plan`] are the rows of the action table in
//! `docs/contributing/architecture.md`, in the same order. The first that matches applies.
//!
//! Creating or replacing an instance needs an *allowance*, a limit that the Proxy shares with others.
//! While that is used up, the action is *withheld*. The *hash* is that of the request with which
//! the instance was created, and `drift` says whether it still matches the spec.

use crawl_api::proxy::TerminationCause;

use super::instance::{InstanceDrift, ObservedInstance};
use super::observed::ReconcileMode;
use super::state::{Lifecycle, Prerequisite, ProviderId, ProxyState};
use crate::brakes::allowance::Allowance;

/// What one pass does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Action {
    /// Nothing.
    Wait,
    /// Write the address into the status. Probes and leases use it from then on.
    PublishEndpoint,
    AddFinalizer,
    GenerateCredentials,
    /// Create the instance; store its id and the hash of the request.
    Create,
    /// Wait until an allowance allows the create.
    AwaitAllowance,
    /// Wait for the instance of a create that had no response.
    AwaitInstance,
    /// Store the id of an instance that was found by its tags.
    StoreId,
    /// Store the hash of the request that the spec asks for, because no comparable hash is stored.
    /// The instance stays.
    StoreHash,
    AwaitRunning,
    /// Show that the instance is stopped, which ends its leases, and wait until it is started again.
    AwaitRestart,
    /// Grant no new leases, and wait until the present ones have ended.
    Drain(TerminationCause),
    /// Delete the instance.
    Delete(TerminationCause),
    /// Wait until the provider does not find the instance any more.
    AwaitDeletion,
    /// Remove the id and the address of an instance that does not exist any more.
    ClearId,
    RemoveFinalizer,
}

/// Chooses the action for a state, regardless of allowances.
#[expect(
    clippy::match_same_arms,
    reason = "each arm is a row of the action table"
)]
pub(super) fn plan(state: ProxyState) -> Action {
    use Action::{
        AwaitDeletion, AwaitInstance, AwaitRestart, AwaitRunning, ClearId, Delete, Drain,
        PublishEndpoint, RemoveFinalizer, StoreHash, StoreId, Wait,
    };
    use InstanceDrift::{Changed, LeftToPool, Same, Unknown};
    use Lifecycle::{Abandoning, Deleting, Live};
    use ObservedInstance::{
        Halted, Missing, NotFoundButAnswers, NotVisibleYet, PerhapsCreated, ReissuedAddress,
        Running, Starting, Stopped, Stopping,
    };
    use ProviderId::{HasId, NoId};
    use ReconcileMode::{BackingOff, External, Managed, Paused, UnknownProvider};
    use TerminationCause::{
        AddressReissued, ObjectDeleted, Preempted, ProvisioningTimedOut, SpecChanged,
        UnhealthyTimedOut,
    };

    let ProxyState {
        mode,
        lifecycle,
        id,
        drift,
        instance,
        missing_prerequisite,
        drained,
    } = state;
    let create = || match missing_prerequisite {
        Some(Prerequisite::NeededByPool) => Wait,
        Some(Prerequisite::Finalizer) => Action::AddFinalizer,
        Some(Prerequisite::GeneratedCredentials) => Action::GenerateCredentials,
        None => Action::Create,
    };
    // An action that ends the use of the instance has to wait until its leases have ended.
    let drain_then = |action, cause| if drained { action } else { Drain(cause) };
    let remove = |cause| drain_then(Delete(cause), cause);

    match (mode, lifecycle, id, drift, instance) {
        // row: External
        (External, _, _, _, _) => PublishEndpoint,
        // row: paused
        (Paused, _, _, _, _) => Wait,
        // row: deleting, abandon
        (_, Abandoning, _, _, _) => drain_then(RemoveFinalizer, ObjectDeleted),
        // row: no calls possible
        (BackingOff | UnknownProvider, _, _, _, _) => Wait,

        // row: perhaps created
        (Managed, Live, _, _, PerhapsCreated) => AwaitInstance,
        // row: no instance
        (Managed, Live, NoId, _, Missing | NotVisibleYet) => create(),
        // row: deleting, no instance
        (Managed, Deleting, _, _, Missing) => RemoveFinalizer,
        // row: deleting, perhaps created
        (Managed, Deleting, NoId, _, NotVisibleYet | PerhapsCreated) => AwaitDeletion,
        // row: found by tags
        (Managed, _, NoId, _, _) => StoreId,

        // row: hash unknown
        (Managed, Live, HasId, Unknown, _) => StoreHash,
        // row: stopping
        (Managed, _, HasId, _, Stopping) => AwaitDeletion,
        // row: stopped
        (Managed, _, HasId, _, Stopped) => Delete(Preempted),
        // row: deleting
        (Managed, Deleting, HasId, _, _) => remove(ObjectDeleted),
        // row: not found, but answers
        (Managed, Live, HasId, _, NotFoundButAnswers) => PublishEndpoint,
        // row: instance gone
        (Managed, Live, HasId, _, Missing) => ClearId,

        // row: starting
        (Managed, Live, HasId, Same | LeftToPool, NotVisibleYet | Starting { overdue: false }) => {
            AwaitRunning
        },
        // row: starting for too long
        (Managed, Live, HasId, Same | LeftToPool, Starting { overdue: true }) => {
            remove(ProvisioningTimedOut)
        },
        // row: running
        (Managed, Live, HasId, Same | LeftToPool, Running { failing: false }) => PublishEndpoint,
        // row: unhealthy for too long
        (Managed, Live, HasId, Same | LeftToPool, Running { failing: true }) => {
            remove(UnhealthyTimedOut)
        },
        // row: halted
        (Managed, Live, HasId, Same | LeftToPool, Halted { overdue: false }) => AwaitRestart,
        // row: halted for too long
        (Managed, Live, HasId, Same | LeftToPool, Halted { overdue: true }) => {
            remove(UnhealthyTimedOut)
        },
        // row: reissued address
        (Managed, Live, HasId, Same | LeftToPool, ReissuedAddress) => Delete(AddressReissued),
        // row: spec changed
        (Managed, Live, HasId, Changed, _) => remove(SpecChanged),
    }
}

/// The allowance that an action needs. A replacement that has begun (`replacing`) has its allowance
/// already. `healthy` says whether probes succeed.
pub(super) fn required_allowance(
    state: ProxyState,
    action: Action,
    replacing: bool,
    healthy: bool,
) -> Option<Allowance> {
    if action == Action::Create {
        return Some(Allowance::Create);
    }
    if replacing {
        return None;
    }
    let cause = termination_cause(action)?;
    let works = healthy && matches!(state.instance, ObservedInstance::Running { .. });
    match cause {
        TerminationCause::ProvisioningTimedOut | TerminationCause::UnhealthyTimedOut => {
            Some(Allowance::Remediate)
        },
        TerminationCause::SpecChanged if works => Some(Allowance::Replace),
        TerminationCause::SpecChanged
        | TerminationCause::AddressReissued
        | TerminationCause::Preempted
        | TerminationCause::InstanceLost
        | TerminationCause::ObjectDeleted => None,
    }
}

/// What a pass does instead of a withheld action. Actions that need no allowance are their own
/// fallback.
pub(super) fn fallback(state: ProxyState, action: Action) -> Action {
    if action == Action::Create {
        return Action::AwaitAllowance;
    }
    match termination_cause(action) {
        Some(_) if matches!(state.instance, ObservedInstance::Halted { .. }) => {
            Action::AwaitRestart
        },
        Some(TerminationCause::ProvisioningTimedOut) => Action::AwaitRunning,
        Some(TerminationCause::UnhealthyTimedOut | TerminationCause::SpecChanged) => {
            Action::PublishEndpoint
        },
        Some(
            TerminationCause::AddressReissued
            | TerminationCause::Preempted
            | TerminationCause::InstanceLost
            | TerminationCause::ObjectDeleted,
        )
        | None => action,
    }
}

fn termination_cause(action: Action) -> Option<TerminationCause> {
    if let Action::Drain(cause) | Action::Delete(cause) = action {
        Some(cause)
    } else {
        None
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;

//! Computes `status.phase`, which sums up the conditions of a Proxy in one word.
//!
//! `self.pass` has what the present reconciliation has read and done. `self.status` is the new status, which has its new
//! conditions already, but still the previous phase.

use crawl_api::conditions as c;
use crawl_api::proxy::{Phase, TerminationCause};
use runtime_kit::ErrorClass;

use super::Builder;
use crate::proxy::object;
use crate::proxy::observed::ReconcileMode;
use crate::proxy::plan::Action;

impl Builder<'_> {
    /// The phase after this reconciliation. A failure can decide it, and otherwise the action does.
    pub(super) fn phase(&self) -> Phase {
        if let Some(failure) = self.pass.failure {
            if let Some(phase) = self.phase_after_refusal(failure.class) {
                return phase;
            }
            if self.pass.action != Action::Wait {
                // The action has failed, so the previous phase stays.
                return self.status.phase;
            }
        }
        self.phase_after_action()
    }

    /// The phase for a failure that means that the proxy cannot be provided as its spec asks. `None` for other failures.
    fn phase_after_refusal(&self, class: ErrorClass) -> Option<Phase> {
        let proxy = self.pass.proxy;
        let deleting = object::is_deleting(proxy);
        match class {
            ErrorClass::Quota if !deleting => Some(Phase::Pending),
            ErrorClass::Invalid | ErrorClass::Conflict if !deleting => Some(Phase::Failed),
            ErrorClass::Forbidden if !proxy.is_managed() => Some(Phase::Pending),
            ErrorClass::Quota
            | ErrorClass::Invalid
            | ErrorClass::Conflict
            | ErrorClass::NotFound
            | ErrorClass::AlreadyExists
            | ErrorClass::RateLimited
            | ErrorClass::Unauthenticated
            | ErrorClass::Forbidden
            | ErrorClass::Transient => None,
        }
    }

    /// The phase that follows from the action alone.
    fn phase_after_action(&self) -> Phase {
        let deleting = object::is_deleting(self.pass.proxy);
        match self.pass.action {
            Action::PublishEndpoint | Action::Drain(_) if deleting => Phase::Draining,
            Action::PublishEndpoint => self.phase_in_use(),
            Action::AwaitRestart if self.pass.proxy.spec.drain => self.phase_in_use(),
            Action::AwaitRestart => Phase::Unhealthy,
            Action::AddFinalizer
            | Action::GenerateCredentials
            | Action::ClearId
            | Action::AwaitAllowance => match &self.status.termination {
                Some(termination) if termination.cause == TerminationCause::SpecChanged => {
                    Phase::Replacing
                },
                Some(_) | None => Phase::Pending,
            },
            Action::Create | Action::StoreId if deleting => Phase::Deleting,
            Action::Create | Action::AwaitInstance | Action::StoreId | Action::AwaitRunning => {
                Phase::Provisioning
            },
            Action::Delete(_) | Action::AwaitDeletion | Action::RemoveFinalizer if deleting => {
                Phase::Deleting
            },
            Action::Drain(_)
            | Action::Delete(_)
            | Action::AwaitDeletion
            | Action::RemoveFinalizer => Phase::Replacing,
            Action::StoreHash => self.status.phase,
            Action::Wait => self.waiting_phase(),
        }
    }

    /// The phase of a proxy that has an address, and is being neither deleted nor replaced.
    fn phase_in_use(&self) -> Phase {
        if !self.pass.proxy.spec.drain {
            self.phase_by_health()
        } else if self.is_true(c::DRAINED) {
            Phase::Drained
        } else {
            Phase::Draining
        }
    }

    fn phase_by_health(&self) -> Phase {
        let healthy = c::find(&self.status.conditions, c::HEALTHY);
        let gets_no_leases = self.pass.proxy.spec.cordoned || self.pass.proxy.is_surplus();
        match healthy.map(|healthy| healthy.status.as_str()) {
            Some("True" | "False") if gets_no_leases => Phase::Cordoned,
            Some("True") => Phase::Ready,
            Some("False") => Phase::Unhealthy,
            Some(_) | None if self.pass.proxy.is_managed() => Phase::Provisioning,
            Some(_) | None => Phase::Pending,
        }
    }

    /// The phase after a reconciliation that could do nothing.
    fn waiting_phase(&self) -> Phase {
        let has_endpoint = self.status.endpoint.is_some();
        let keeps_instance =
            !object::is_deleting(self.pass.proxy) && self.status.termination.is_none();
        if has_endpoint && keeps_instance {
            self.phase_in_use()
        } else if !has_endpoint && self.pass.observed.mode == ReconcileMode::UnknownProvider {
            Phase::Pending
        } else {
            self.status.phase
        }
    }
}

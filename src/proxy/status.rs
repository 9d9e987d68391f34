//! Computes the status of a Proxy after a *pass*, which is one reconciliation. It does no I/O.
//!
//! This file has the order of the steps and most conditions. The submodules have the phase, the
//! results of the probes, and the condition `Provisioned`.

mod health;
mod origin;
mod phase;
mod provisioned;

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::proxy::{
    Billing, BootState, CreateAttempt, InstanceFailure, Proxy, ProxyStatus, TerminationCause,
};
use crawl_api::proxy_secret::ProxySecret;
use jiff::Timestamp;
use providers::Instance;

use super::act::Effect;
use super::drain::{self, Drain};
use super::failure::ProvisioningFailure;
use super::instance::InstanceDrift;
use super::observed::{Observed, ReconcileMode};
use super::plan::Action;
use super::progress::compute_progress;
use super::{attempt, boot, instance, object};
use crate::brakes::allowance::{self, Withheld};
use crate::instance_facts;
use crate::references;

/// The largest number of entries in `status.instanceFailures`. Entries are kept for an hour, and the pauses between
/// replacements normally allow fewer failures than this in that time.
const MAX_INSTANCE_FAILURES: usize = 8;

/// What a pass has read and done.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pass<'a> {
    pub proxy: &'a Proxy,
    pub observed: &'a Observed,
    pub action: Action,
    /// Why the planned action had to wait, for example for a limit on replacements.
    pub withheld: Option<&'a Withheld>,
    pub effect: &'a Effect,
    /// The attempt of a create that this pass has sent.
    pub attempt: Option<&'a CreateAttempt>,
    pub failure: Option<&'a ProvisioningFailure>,
    /// The names of the known providers, for a message.
    pub providers: &'a str,
    pub now: Timestamp,
}

/// Computes the status. `pass.proxy` keeps the old one. The order of the steps matters:
/// - `set_instance` sets the instance's ID, which `set_machine_type`, `set_origin` and `set_drifted` read.
/// - `set_provisioned` sets the address and the termination, and `set_failure` may then overwrite
///   its condition and clear the address. The instance failures, the drain and the health follow
///   from the result.
/// - `set_missing_key` reads the login from `set_credentials_secret`, and sets a condition that
///   `set_findings_of_probes` would remove.
/// - `set_boot` reads the health.
/// - Ready, the phase and the progress sum up the other conditions, so they come last.
pub(super) fn compute_status(pass: &Pass<'_>) -> ProxyStatus {
    let mut builder = Builder {
        pass,
        status: pass.proxy.status.clone().unwrap_or_default(),
    };
    builder.status.observed_generation = pass.proxy.metadata.generation;
    builder.set_instance();
    builder.set_machine_type();
    builder.set_origin();
    builder.set_provisioned();
    builder.set_credentials_secret();
    if let Some(failure) = pass.failure {
        builder.set_failure(failure);
    }
    builder.add_instance_failure();
    builder.set_withheld();
    builder.set_drifted();
    builder.set_drained();
    builder.set_placeholders_valid();
    builder.set_findings_of_probes();
    builder.set_missing_key();
    builder.set_healthy();
    builder.set_boot();
    builder.set_ready();
    builder.status.phase = builder.phase();
    let conditions = &mut builder.status.conditions;
    let progress = compute_progress(conditions, pass.proxy.spec.drain);
    progress.set(conditions, pass.proxy.metadata.generation, pass.now);
    builder.status
}

/// The status while it is being computed.
struct Builder<'a> {
    pass: &'a Pass<'a>,
    status: ProxyStatus,
}

impl Builder<'_> {
    fn set(&mut self, update: ConditionUpdate) {
        let generation = self.pass.proxy.metadata.generation;
        c::set(
            &mut self.status.conditions,
            update,
            generation,
            self.pass.now,
        );
    }

    fn remove(&mut self, type_: &str) {
        c::remove(&mut self.status.conditions, type_);
    }

    fn is_true(&self, type_: &str) -> bool {
        c::is_true(&self.status.conditions, type_)
    }

    fn has(&self, type_: &str) -> bool {
        c::find(&self.status.conditions, type_).is_some()
    }

    /// Sets createAttempt, providerID, zone, billing and operation.
    fn set_instance(&mut self) {
        let stored = &mut self.status.create_attempt;
        if let Some(sent) = self.pass.attempt {
            *stored = Some(sent.clone());
        } else if let (Some(stored), Some(instance)) = (stored, &self.pass.observed.instance) {
            attempt::confirm(stored, instance);
        }
        match self.pass.effect {
            Effect::Nothing
            | Effect::DeleteAccepted
            | Effect::AwaitsPool
            | Effect::FinalizerRemoved => {},
            Effect::InstanceFound {
                instance,
                operation,
            } => {
                self.status.provider_id = Some(instance.id.clone());
                self.status.zone = Some(instance.zone.clone());
                self.status.operation.clone_from(operation);
                self.set_billing(instance);
            },
            Effect::InstanceGone => {
                self.status.provider_id = None;
                self.status.zone = None;
                self.status.billing = None;
                self.status.operation = None;
            },
        }
    }

    /// Sets the machine type when the instance changes. It is recorded only for a new instance,
    /// because the provider's default may have changed since an older one was created.
    fn set_machine_type(&mut self) {
        let Pass {
            proxy, observed, ..
        } = *self.pass;
        let instance_id = self.status.provider_id.as_deref();
        if instance_id == object::provider_id(proxy) {
            return;
        }
        if instance_id.is_none() {
            self.status.machine_type = None;
            return;
        }
        let placement = proxy.spec.placement.as_ref();
        let requested = placement.and_then(|it| it.machine_type.as_deref());
        let ordered = requested.or(observed.default_machine_type.as_deref());
        self.status.machine_type = ordered.map(str::to_owned);
    }

    fn set_billing(&mut self, instance: &Instance) {
        let since = c::api_time(instance.created);
        let whole_hours = self.pass.observed.whole_hours;
        self.status.billing = whole_hours.map(|hours| Billing::new(since, hours));
    }

    /// Records whether the latest instance has ever passed a probe.
    fn set_boot(&mut self) {
        let Pass {
            proxy,
            observed,
            now,
            ..
        } = *self.pass;
        if let Effect::InstanceFound { instance, .. } = self.pass.effect {
            self.status.boot = Some(boot::begin(proxy, instance, now));
            return;
        }
        let is_healthy = self.is_true(c::HEALTHY);
        if let Some(boot) = &mut self.status.boot
            && boot.state != BootState::Passed
        {
            boot.state = if is_healthy {
                BootState::Passed
            } else {
                boot::next_state(boot, proxy, observed, now)
            };
        }
    }

    /// Records which credentials the proxy accepts: those that the instance was created with.
    fn set_credentials_secret(&mut self) {
        let Pass {
            proxy, observed, ..
        } = *self.pass;
        if let Some(kept) = &observed.instance_credentials {
            self.status.credentials_secret = Some(kept.secret.clone());
            self.status.login = Some(kept.credentials.kind());
            return;
        }
        // The status keeps its values if the Secret was not read, or may have changed since the create.
        let secret_version = observed.auth.secret();
        let is_unread = secret_version.is_none() && proxy.credentials_secret().is_some();
        let is_known = self.status.credentials_secret.is_some();
        if is_unread || (is_known && instance::may_be_outdated(proxy, observed)) {
            return;
        }
        self.status.credentials_secret = secret_version.cloned();
        self.status.login = observed.auth.credentials().map(ProxySecret::kind);
    }

    /// Adds a failed instance to `instanceFailures`, in the pass in which its termination begins.
    fn add_instance_failure(&mut self) {
        let Pass {
            proxy,
            observed,
            now,
            ..
        } = *self.pass;
        let termination = self.status.termination.as_ref();
        let Some(cause) = termination.map(|termination| termination.cause) else {
            return;
        };
        if instance_facts::termination_cause(proxy) == Some(cause) {
            return;
        }
        let reason = match cause {
            TerminationCause::UnhealthyTimedOut if observed.cloud_init_error.is_some() => {
                c::REASON_BOOTSTRAP_FAILED
            },
            TerminationCause::ProvisioningTimedOut
            | TerminationCause::UnhealthyTimedOut
            | TerminationCause::AddressReissued
            | TerminationCause::Preempted => cause.reason(),
            TerminationCause::InstanceLost
            | TerminationCause::SpecChanged
            | TerminationCause::ObjectDeleted => return,
        };
        let recent = allowance::recent_failures(&self.status.instance_failures, now);
        let mut failures: Vec<_> = recent.cloned().collect();
        // The oldest entries make room for the new one.
        let too_many = failures.len().saturating_sub(MAX_INSTANCE_FAILURES - 1);
        failures.drain(..too_many);
        // A stop says nothing against the address.
        let failed = observed
            .instance
            .as_ref()
            .filter(|_| !instance_facts::is_stopped(proxy));
        failures.push(InstanceFailure {
            time: c::api_time(now),
            reason: reason.into(),
            address: failed.and_then(|it| it.ip.clone()),
            generation: proxy.metadata.generation,
        });
        self.status.instance_failures = failures;
    }

    /// Sets the condition Withheld, which says what keeps the operator from acting on the instance.
    fn set_withheld(&mut self) {
        let Pass {
            proxy,
            observed,
            withheld,
            ..
        } = *self.pass;
        let (reason, message) = match (observed.mode, withheld) {
            (ReconcileMode::Paused, _) if object::is_deleting(proxy) => (
                c::REASON_PAUSED,
                "spec.paused is set: the Proxy and its instance are deleted when it is unset",
            ),
            (ReconcileMode::Paused, _) => (
                c::REASON_PAUSED,
                "spec.paused is set: the instance is left alone until it is unset",
            ),
            (_, Some(withheld)) => (withheld.reason, withheld.message.as_str()),
            // This pass has not checked the allowances.
            (ReconcileMode::BackingOff, None) => return,
            (ReconcileMode::Managed, None) if self.is_kept_by_drain() => (
                c::REASON_DRAINED,
                "spec.drain is set: the instance does not work, and is not replaced until that is unset",
            ),
            (_, None) => {
                self.remove(c::WITHHELD);
                return;
            },
        };
        self.set(ConditionUpdate::new(c::WITHHELD, true, reason, message));
    }

    /// Whether `spec.drain` keeps an instance that does not work from being replaced.
    fn is_kept_by_drain(&self) -> bool {
        let Pass {
            proxy,
            observed,
            action,
            ..
        } = *self.pass;
        let is_unhealthy = observed
            .verdict
            .as_ref()
            .map(|it| it.healthy == Some(false));
        // After a restart, the health engine has no verdict yet.
        let was_unhealthy = proxy
            .condition(c::HEALTHY)
            .is_some_and(|it| it.status == "False");
        let is_failing = action == Action::PublishEndpoint && is_unhealthy.unwrap_or(was_unhealthy);
        proxy.spec.drain && (is_failing || action == Action::AwaitRestart)
    }

    /// Sets the condition Drifted, by which a member asks its pool to replace it.
    fn set_drifted(&mut self) {
        let Pass {
            proxy, observed, ..
        } = *self.pass;
        let keeps_instance = proxy.has_instance() && self.status.provider_id.is_some();
        if !keeps_instance || proxy.pool().is_none() {
            self.remove(c::DRIFTED);
            return;
        }
        if observed.request.is_none() {
            // This pass has nothing to compare.
            return;
        }
        if instance::compute_drift(proxy, observed) != InstanceDrift::LeftToPool {
            self.remove(c::DRIFTED);
            return;
        }
        let (reason, cause) = if instance::has_hash_of_request(proxy, observed) {
            let cause = "the generated credentials are older than auth.rotateSeconds";
            (c::REASON_ROTATION_DUE, cause)
        } else {
            let cause = "a Secret of cloudInit or auth has changed since the instance was created";
            (c::REASON_SECRET_CHANGED, cause)
        };
        let message = format!("{cause}; the proxy stays in use until its pool replaces it");
        self.set(ConditionUpdate::new(c::DRIFTED, true, reason, message));
    }

    /// Whether the leases of the instance have to end because it is being replaced.
    fn drains_for_replacement(&self) -> bool {
        match self.pass.action {
            Action::Drain(_) | Action::Delete(TerminationCause::SpecChanged) => true,
            // The condition stays if a drain came first. A preempted instance is deleted without one.
            Action::Delete(_) | Action::AwaitDeletion => self.has(c::DRAINED),
            // A replacement that has begun continues later.
            Action::Wait => self.status.termination.is_some() && self.has(c::DRAINED),
            Action::PublishEndpoint
            | Action::AddFinalizer
            | Action::GenerateCredentials
            | Action::Create
            | Action::AwaitAllowance
            | Action::AwaitInstance
            | Action::StoreId
            | Action::StoreHash
            | Action::AwaitRunning
            | Action::AwaitRestart
            | Action::ClearId
            | Action::RemoveFinalizer => false,
        }
    }

    /// Sets the condition Drained and `drainVersion`.
    fn set_drained(&mut self) {
        let Pass {
            proxy, observed, ..
        } = *self.pass;
        let needs_drain =
            object::is_deleting(proxy) || proxy.spec.drain || self.drains_for_replacement();
        if !needs_drain {
            self.remove(c::DRAINED);
            self.status.drain_version = None;
            return;
        }
        self.status.drain_version = drain::drain_version(proxy).map(str::to_owned);
        let (drained, reason, message) = match &observed.drain {
            Drain::NotRequested => (
                false,
                c::REASON_DRAINING,
                "no new leases; the lease API has not seen the request to drain yet",
            ),
            Drain::Waiting(message) => (false, c::REASON_DRAINING, message.as_str()),
            Drain::LeaseApiUnavailable(message) => {
                (false, c::REASON_LEASE_API_UNAVAILABLE, message.as_str())
            },
            Drain::Done(reason, message) => (true, *reason, message.as_str()),
        };
        self.set(ConditionUpdate::new(c::DRAINED, drained, reason, message));
    }

    fn set_placeholders_valid(&mut self) {
        match references::unknown_placeholder(&self.pass.proxy.spec) {
            Some(invalid) => self.set(invalid),
            None => self.remove(c::PLACEHOLDERS_VALID),
        }
    }

    /// Sets the condition Ready. It has the reason of the condition that prevents leases, because
    /// `kubectl get` shows only Ready.
    fn set_ready(&mut self) {
        let not_true = |type_| {
            let condition = c::find(&self.status.conditions, type_);
            condition.filter(|condition| condition.status != "True")
        };
        let cause = not_true(c::PROVISIONED)
            .or_else(|| c::find(&self.status.conditions, c::DRAINED))
            .or_else(|| not_true(c::HEALTHY));
        let update = if let Some(cause) = cause {
            ConditionUpdate::new(c::READY, false, &cause.reason, cause.message.as_str())
        } else if self.pass.proxy.is_surplus() {
            let message = "the proxy works; its pool has shrunk, so it gets no new leases";
            ConditionUpdate::new(c::READY, true, c::REASON_SURPLUS, message)
        } else if self.pass.proxy.spec.cordoned {
            let message = "the proxy works; it gets no new leases until spec.cordoned is unset";
            ConditionUpdate::new(c::READY, true, c::REASON_CORDONED, message)
        } else {
            ConditionUpdate::new(c::READY, true, c::REASON_READY, "the proxy can be leased")
        };
        self.set(update);
    }
}

#[cfg(test)]
#[path = "status_tests.rs"]
pub(super) mod tests;

#[cfg(test)]
#[path = "replacement_status_tests.rs"]
mod replacement_tests;

#[cfg(test)]
#[path = "drift_status_tests.rs"]
mod drift_tests;

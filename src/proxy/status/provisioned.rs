//! The part of a Proxy's status that says whether it has an instance: its address, the condition
//! `Provisioned`, and `termination`, which says why the instance is being removed. `self.pass` is
//! the present reconciliation.
//!
//! The reasons `Preempted`, `Stopping` and `Stopped` stay while calls to the provider fail, because
//! lease-apiserver revokes leases by them.

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::endpoint::Endpoint;
use crawl_api::history::EndCause;
use crawl_api::proxy::{Termination, TerminationCause};
use providers::{GoneCause, Instance, InstanceState};
use runtime_kit::ErrorClass;

use super::{Builder, Pass};
use crate::instance_facts;
use crate::proxy::failure::ProvisioningFailure;
use crate::proxy::observed::ReconcileMode;
use crate::proxy::plan::Action;
use crate::proxy::{cause, cloud_init_errors, instance, object};

impl Builder<'_> {
    /// Sets the address, the termination, and the condition Provisioned.
    pub(super) fn set_provisioned(&mut self) {
        let Pass {
            proxy,
            observed,
            action,
            ..
        } = *self.pass;
        let deleting = object::is_deleting(proxy);
        match action {
            Action::PublishEndpoint => {
                self.status.termination = None;
                match (&observed.instance, &proxy.spec.endpoint) {
                    (Some(instance), _) => self.publish_instance(instance),
                    (None, Some(endpoint)) => self.publish_external(endpoint.clone()),
                    (None, None) => self.set_not_found(),
                }
            },
            Action::AddFinalizer | Action::GenerateCredentials => {
                self.set_requested(c::REASON_PENDING, "the instance is about to be requested");
            },
            Action::Create | Action::StoreId | Action::AwaitRunning => {
                if self.status.termination.is_some() {
                    self.reset_transition_time();
                }
                let message = "the instance does not run yet, or has no address";
                self.set_requested(c::REASON_PROVISIONING, message);
            },
            Action::AwaitRestart => self.set_stopped(),
            Action::AwaitInstance => {
                // If the condition shows the error of the create, keep it, because it says more.
                let provisioned = proxy.condition(c::PROVISIONED);
                if provisioned.is_none_or(|shown| shown.reason != c::REASON_PROVIDER_ERROR) {
                    let message = "the request for the instance had no response; it is repeated if \
                                   the instance does not appear";
                    self.set_requested(c::REASON_PROVISIONING, message);
                }
            },
            // The address stays, because leases still use the instance.
            Action::Drain(_) if deleting => {},
            Action::Drain(cause) => self.set_terminating(cause),
            Action::Delete(cause) => {
                self.clear_address();
                self.set_terminating(cause);
            },
            Action::AwaitDeletion | Action::ClearId => {
                self.clear_address();
                // If the operator had deleted the instance, Provisioned would be False already.
                if self.is_true(c::PROVISIONED) || instance_facts::is_down(proxy) {
                    self.set_terminating(if deleting {
                        TerminationCause::ObjectDeleted
                    } else if observed.gone == Some(GoneCause::Reclaimed) {
                        TerminationCause::Preempted
                    } else {
                        TerminationCause::InstanceLost
                    });
                }
            },
            Action::AwaitAllowance => {
                if !self.has(c::PROVISIONED) {
                    let message = "the instance is requested when the condition Withheld is gone";
                    self.set_requested(c::REASON_PENDING, message);
                }
            },
            Action::Wait => self.set_waiting(),
            Action::StoreHash | Action::RemoveFinalizer => {},
        }
    }

    /// Sets the `lastTransitionTime` of Provisioned to now. The condition has been False since the old instance stopped
    /// or began to drain, and a pool would count all that time as a failure of the provider to create the new one.
    fn reset_transition_time(&mut self) {
        let mut conditions = self.status.conditions.iter_mut();
        if let Some(provisioned) = conditions.find(|it| it.type_ == c::PROVISIONED) {
            provisioned.last_transition_time = c::api_time(self.pass.now);
        }
    }

    /// Shows that the provider does not find an instance whose proxy still answers.
    fn set_not_found(&mut self) {
        if !self.pass.observed.still_answers {
            return;
        }
        let message = "the provider does not find the instance, but its proxy still answers, so it is kept. If \
                       the provider's credentials now belong to another account, put the old ones back, or \
                       delete the instance in the old account";
        let reason = c::REASON_INSTANCE_NOT_FOUND;
        self.set(ConditionUpdate::new(c::PROVISIONED, true, reason, message));
    }

    /// Shows that the operator waits for a stopped instance to be started again.
    fn set_stopped(&mut self) {
        let Pass {
            proxy, observed, ..
        } = *self.pass;
        let state = observed.instance.as_ref().map(|instance| instance.state);
        let (reason, event) = if state == Some(InstanceState::Stopping) {
            (c::REASON_STOPPING, "is being stopped or deleted")
        } else {
            (c::REASON_STOPPED, "is stopped")
        };
        let message = if proxy.spec.drain {
            format!("the instance {event}, and not by the operator")
        } else {
            format!(
                "the instance {event}, and not by the operator; if many proxies are down together, they are \
                 kept; otherwise it is replaced unless it is started within unhealthyTimeoutSeconds ({} s)",
                proxy.spec.unhealthy_timeout_seconds
            )
        };
        self.set_requested(reason, &message);
    }

    /// Shows why the operator can do nothing, if the provider is unknown or the Proxy is paused.
    fn set_waiting(&mut self) {
        let Pass {
            proxy, observed, ..
        } = *self.pass;
        // An External proxy has an address even if its Secret cannot be read.
        if self.status.endpoint.is_none() {
            self.status.endpoint.clone_from(&proxy.spec.endpoint);
        }
        if observed.mode == ReconcileMode::UnknownProvider {
            let message = format!(
                "provider {:?} is not in the operator's providers file; known: {}",
                proxy.spec.provider.as_deref().unwrap_or_default(),
                self.pass.providers
            );
            let reason = c::REASON_UNKNOWN_PROVIDER;
            // An instance that runs can still be used.
            let provisioned = self.is_true(c::PROVISIONED);
            self.set(ConditionUpdate::new(
                c::PROVISIONED,
                provisioned,
                reason,
                message,
            ));
        }
        if observed.mode == ReconcileMode::Paused && !self.has(c::PROVISIONED) {
            let message = "spec.paused is set: no instance is requested until it is unset";
            let reason = c::REASON_PAUSED;
            self.set(ConditionUpdate::new(c::PROVISIONED, false, reason, message));
        }
    }

    /// Writes the address of a running instance into the status, so that it can be probed and
    /// leased.
    fn publish_instance(&mut self, instance: &Instance) {
        let Pass {
            proxy,
            observed,
            now,
            ..
        } = *self.pass;
        let Some(ip) = &instance.ip else { return };
        let published = self.status.endpoint.as_ref();
        let has_same_ip = published.is_some_and(|endpoint| endpoint.host == *ip);
        // An outdated instance still has its old scheme and port.
        let keeps_endpoint = has_same_ip && instance::may_be_outdated(proxy, observed);
        if !keeps_endpoint {
            self.set_endpoint(Endpoint {
                scheme: proxy.spec.instance_scheme(),
                host: ip.clone(),
                port: instance.port.unwrap_or(proxy.spec.port),
            });
        }
        self.status.ip = Some(ip.clone());
        self.status.zone = Some(instance.zone.clone());
        self.status.operation = None;
        self.set_billing(instance);
        let id = &instance.id;
        let (reason, message) = if instance::is_bad_address(proxy, ip, instance.created, now) {
            let message = format!(
                "instance {id} runs; the provider gave it {ip}, the address of an instance that failed \
                 shortly before: it is used when probes succeed"
            );
            (c::REASON_ADDRESS_REISSUED, message)
        } else {
            (c::REASON_CREATED, format!("instance {id} runs"))
        };
        self.set(ConditionUpdate::new(c::PROVISIONED, true, reason, message));
    }

    fn publish_external(&mut self, endpoint: Endpoint) {
        let message = format!("{endpoint} is not managed by the operator");
        self.set_endpoint(endpoint);
        let reason = c::REASON_EXTERNAL_ENDPOINT;
        self.set(ConditionUpdate::new(c::PROVISIONED, true, reason, message));
    }

    fn set_endpoint(&mut self, endpoint: Endpoint) {
        if self.status.endpoint.as_ref() != Some(&endpoint) {
            self.clear_address();
            self.status.endpoint = Some(endpoint);
        }
    }

    fn clear_address(&mut self) {
        self.status.endpoint = None;
        self.status.ip = None;
    }

    /// Shows that there is no instance yet, or that it does not run yet.
    fn set_requested(&mut self, reason: &str, message: &str) {
        self.clear_address();
        self.status.termination = None;
        self.set(ConditionUpdate::new(c::PROVISIONED, false, reason, message));
    }

    /// Shows that the instance is being drained or deleted.
    fn set_terminating(&mut self, cause: TerminationCause) {
        let since = match &self.status.termination {
            Some(termination) if termination.cause == cause => termination.since.clone(),
            Some(_) | None => c::api_time(self.pass.now),
        };
        self.status.termination = Some(Termination { cause, since });
        let message = self.describe_termination(cause);
        self.set(ConditionUpdate::new(
            c::PROVISIONED,
            false,
            cause.reason(),
            message,
        ));
    }

    fn describe_termination(&self, cause: TerminationCause) -> String {
        // These causes share their reason with another one, so the message has to name them.
        let Pass {
            proxy,
            observed,
            action,
            ..
        } = *self.pass;
        if let Some(exact @ (EndCause::Stopped | EndCause::PasswordRotated)) =
            cause::of_latest_machine(proxy, observed, action)
        {
            return format!(
                "the instance is replaced ({exact}): {}",
                exact.explanation()
            );
        }
        let message = match cause {
            TerminationCause::ProvisioningTimedOut => {
                "the instance did not run within provisioningTimeoutSeconds and is replaced"
            },
            TerminationCause::UnhealthyTimedOut => {
                let message = "the instance was unhealthy for longer than unhealthyTimeoutSeconds and is replaced";
                if let Some(line) = &observed.cloud_init_error {
                    return cloud_init_errors::append(message, line);
                }
                message
            },
            TerminationCause::AddressReissued => {
                "the provider gave the instance the address of one that failed shortly before; it is \
                 replaced, once"
            },
            TerminationCause::Preempted => "the provider stopped the instance; it is replaced",
            TerminationCause::InstanceLost => {
                "the instance was deleted, and not by the operator, or the provider's credentials now belong to \
                 another account, and it still runs in the old one; another instance is created"
            },
            TerminationCause::SpecChanged => {
                "the spec was changed in a way that needs another instance, with another address"
            },
            TerminationCause::ObjectDeleted => {
                let cause = cause::of_deletion(proxy, observed);
                let why = cause.explanation();
                return format!("the instance is deleted with its Proxy ({cause}): {why}");
            },
        };
        message.into()
    }

    /// Shows a failure in the condition Provisioned. The condition becomes False only if the
    /// provider refuses to create the instance. Other failures do not affect an instance that runs.
    pub(super) fn set_failure(&mut self, failure: &ProvisioningFailure) {
        let proxy = self.pass.proxy;
        let refused = match failure.class {
            ErrorClass::Quota | ErrorClass::Invalid | ErrorClass::Conflict => true,
            // The Secret of an External proxy does not allow this endpoint to receive its
            // credentials. Without an address the proxy is neither probed nor leased.
            ErrorClass::Forbidden if !proxy.is_managed() => {
                self.clear_address();
                true
            },
            ErrorClass::NotFound
            | ErrorClass::AlreadyExists
            | ErrorClass::RateLimited
            | ErrorClass::Unauthenticated
            | ErrorClass::Forbidden
            | ErrorClass::Transient => false,
        };
        let message = &failure.message;
        let termination = self.status.termination.as_ref();
        if let Some(cause) = termination.map(|termination| termination.cause)
            && !refused
        {
            // The reason stays, because the lease API revokes leases by it.
            let message = format!(
                "{}; the last call to the provider failed: {message}",
                self.describe_termination(cause)
            );
            self.set(ConditionUpdate::new(
                c::PROVISIONED,
                false,
                cause.reason(),
                message,
            ));
            return;
        }
        let provisioned = !refused && self.is_true(c::PROVISIONED);
        if instance_facts::is_stopped(proxy) && self.pass.action == Action::Wait {
            let message = format!(
                "the instance was stopped; the last call to the provider failed: {message}"
            );
            let reason = c::REASON_STOPPED;
            self.set(ConditionUpdate::new(c::PROVISIONED, false, reason, message));
            return;
        }
        let reason = failure.reason;
        self.set(ConditionUpdate::new(
            c::PROVISIONED,
            provisioned,
            reason,
            message.as_str(),
        ));
    }
}

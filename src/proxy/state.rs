//! Reduces a Proxy and what was read about it to a [`ProxyState`], which has only the few facts by
//! which `plan` chooses the next action. They are the columns of the action table in
//! `docs/contributing/architecture.md`.

use crawl_api::proxy::{DeletionPolicy, Proxy};
use jiff::Timestamp;

use super::drain::Drain;
use super::instance::{InstanceDrift, ObservedInstance, compute_drift, observe_instance};
use super::object::{is_deleting, provider_id};
use super::observed::{Observed, ReconcileMode};
use crate::instance_facts::has_finalizer;

/// Whether the Proxy object is being deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Lifecycle {
    Live,
    Deleting,
    /// It is being deleted, and `spec.deletionPolicy` is Abandon.
    Abandoning,
}

/// Whether `status.providerID` is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ProviderId {
    NoId,
    HasId,
}

/// What has to exist before an instance is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Prerequisite {
    /// Its pool must need it. If a pool has shrunk, a member that it no longer needs gets no new
    /// instance.
    NeededByPool,
    Finalizer,
    GeneratedCredentials,
}

/// A Proxy as the action table sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ProxyState {
    pub mode: ReconcileMode,
    pub lifecycle: Lifecycle,
    pub id: ProviderId,
    /// How the create request of the instance compares with the spec.
    pub drift: InstanceDrift,
    pub instance: ObservedInstance,
    pub missing_prerequisite: Option<Prerequisite>,
    /// Whether the drain has ended, so that no lease keeps the instance from being deleted.
    pub drained: bool,
}

impl ProxyState {
    pub(super) fn new(proxy: &Proxy, observed: &Observed, now: Timestamp) -> Self {
        Self {
            mode: observed.mode,
            lifecycle: if !is_deleting(proxy) {
                Lifecycle::Live
            } else if proxy.spec.deletion_policy == DeletionPolicy::Abandon {
                Lifecycle::Abandoning
            } else {
                Lifecycle::Deleting
            },
            id: match provider_id(proxy) {
                Some(_) => ProviderId::HasId,
                None => ProviderId::NoId,
            },
            drift: compute_drift(proxy, observed),
            instance: observe_instance(proxy, observed, now),
            missing_prerequisite: if proxy.is_surplus() {
                Some(Prerequisite::NeededByPool)
            } else if observed.auth.must_be_generated() {
                // The credentials come before the finalizer. The write that adds the finalizer also
                // stores the hash of the create request, and that request contains the credentials.
                Some(Prerequisite::GeneratedCredentials)
            } else if !has_finalizer(proxy) {
                Some(Prerequisite::Finalizer)
            } else {
                None
            },
            drained: matches!(observed.drain, Drain::Done(..)),
        }
    }
}

#[cfg(test)]
#[path = "state_tests.rs"]
mod tests;

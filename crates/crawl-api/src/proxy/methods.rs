//! Methods of `Proxy` that both the operator and lease-apiserver use.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::{Phase, Proxy};
use crate::conditions;
use crate::endpoint::Endpoint;
use crate::lease::denial;
use crate::logins::LoginKind;
use crate::names::{ANNOTATION_SURPLUS_DEADLINE, ANNOTATION_SURPLUS_SINCE, ANNOTATION_UNLISTED};
use crate::progress::NOT_OBSERVED;

/// Why a proxy gets no new leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum NotAccepting {
    /// It is being drained.
    Draining,
    /// `spec.cordoned` is set.
    Cordoned,
    /// `spec.maxLeases` is 0.
    Unleasable,
    /// It has no address, or the last probes did not succeed.
    Unhealthy,
    /// lease-apiserver cannot read the credentials of the proxy.
    CredentialsUnavailable,
    /// Its pool has shrunk, and deletes it when its leases have ended, or with `usePaidTime` when its paid hour ends.
    Surplus,
}

impl NotAccepting {
    /// The name of the matching [`denial::Reason`], as a denied lease shows it.
    pub fn reason(self) -> &'static str {
        denial::Reason::from(self).name()
    }
}

/// The name of the Secret in which the operator keeps the credentials that it has generated for a proxy, or has taken from
/// the list of its pool.
pub fn generated_secret_name(proxy: &str) -> String {
    format!("{proxy}-proxy-auth")
}

impl Proxy {
    /// Checks whether the proxy gets new leases.
    ///
    /// A safe drain relies on this method. lease-apiserver grants no lease while this returns [`NotAccepting::Draining`]. The
    /// operator deletes an instance only after lease-apiserver has reported that it has seen the Proxy marked for
    /// the drain, which means at the resourceVersion `status.drainVersion` or later.
    pub fn accepts_leases(&self) -> Result<(), NotAccepting> {
        if self.is_marked_for_drain() {
            Err(NotAccepting::Draining)
        } else if self.is_surplus() {
            Err(NotAccepting::Surplus)
        } else if self.spec.cordoned {
            Err(NotAccepting::Cordoned)
        } else if self.spec.max_leases <= 0 {
            Err(NotAccepting::Unleasable)
        } else if self.endpoint().is_none() || !self.is_healthy() {
            Err(NotAccepting::Unhealthy)
        } else {
            Ok(())
        }
    }

    /// Whether the proxy must be drained: it has a deletionTimestamp, `spec.drain`, or the condition Drained,
    /// which the operator sets before it replaces an instance.
    pub fn is_marked_for_drain(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
            || self.spec.drain
            || self.condition(conditions::DRAINED).is_some()
    }

    /// Whether its pool drains the proxy because its line was removed from the pool's list.
    pub fn is_unlisted(&self) -> bool {
        let annotations = self.metadata.annotations.as_ref();
        annotations.is_some_and(|annotations| annotations.contains_key(ANNOTATION_UNLISTED))
    }

    /// Whether its pool has shrunk, and deletes the proxy when its leases have ended.
    pub fn is_surplus(&self) -> bool {
        self.surplus_since().is_some()
    }

    /// Since when the proxy is surplus. A proxy that was taken out of its pool is not surplus any more.
    pub fn surplus_since(&self) -> Option<Timestamp> {
        if self.is_pool_member() {
            self.annotated_time(ANNOTATION_SURPLUS_SINCE)
        } else {
            None
        }
    }

    /// When the leases of a surplus proxy end, once its pool has announced that.
    pub fn surplus_deadline(&self) -> Option<Timestamp> {
        if self.is_surplus() {
            self.annotated_time(ANNOTATION_SURPLUS_DEADLINE)
        } else {
            None
        }
    }

    /// Since when this member of a pool has an outdated instance, and waits for its pool to replace it.
    pub fn drifted_since(&self) -> Option<Timestamp> {
        let drifted = self.condition(conditions::DRIFTED)?;
        if self.is_pool_member() && drifted.status == "True" {
            Some(drifted.last_transition_time.0)
        } else {
            None
        }
    }

    fn is_pool_member(&self) -> bool {
        self.pool().is_some()
    }

    fn annotated_time(&self, key: &str) -> Option<Timestamp> {
        self.metadata.annotations.as_ref()?.get(key)?.parse().ok()
    }

    /// Whether a provider has created an instance for it.
    pub fn has_instance(&self) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| status.provider_id.is_some())
    }

    /// Whether the latest instance has ever passed a probe, if the status says so.
    pub fn boot(&self) -> Option<&super::Boot> {
        self.status.as_ref()?.boot.as_ref()
    }

    /// Whether the status shows that the latest instance has never passed a probe.
    pub fn is_unproven(&self) -> bool {
        self.boot()
            .is_some_and(|it| it.state != super::BootState::Passed)
    }

    /// The address of the proxy, once it has one. Probes and leases use this address only.
    pub fn endpoint(&self) -> Option<&Endpoint> {
        self.status.as_ref()?.endpoint.as_ref()
    }

    /// The address that targets see, if it is known.
    pub fn exit_ip(&self) -> Option<&str> {
        self.status.as_ref()?.exit_ip.as_deref()
    }

    /// Whether the condition Healthy is True.
    pub fn is_healthy(&self) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| conditions::is_true(&status.conditions, conditions::HEALTHY))
    }

    /// Whether the operator has written a status. Before that, `status` has only the defaults of the CRD.
    pub fn has_status(&self) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| status.observed_generation != Some(NOT_OBSERVED))
    }

    /// A condition of the status.
    pub fn condition(&self, type_: &str) -> Option<&Condition> {
        conditions::find(&self.status.as_ref()?.conditions, type_)
    }

    /// The phase; Pending if there is no status yet.
    pub fn phase(&self) -> Phase {
        self.status
            .as_ref()
            .map(|status| status.phase)
            .unwrap_or_default()
    }

    /// Whether the operator creates the proxy's instance.
    pub fn is_managed(&self) -> bool {
        self.spec.is_managed()
    }

    /// How long leases may use the proxy after a drain has begun.
    pub fn drain_timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.spec.drain_timeout_seconds))
    }

    /// How clients log in at the present machine. During a replacement, that may differ from the spec.
    pub fn present_login_kind(&self) -> LoginKind {
        let in_status = self.status.as_ref().and_then(|status| status.login);
        in_status.unwrap_or_default()
    }

    /// The Secret in the proxy's namespace that holds its `username` and `password`, if its spec asks
    /// for credentials. `status.credentialsSecret` also names those that the operator has chosen by default.
    pub fn credentials_secret(&self) -> Option<String> {
        let auth = self.spec.auth.as_ref()?;
        match &auth.secret_ref {
            Some(secret) => Some(secret.name.clone()),
            None if auth.generate => Some(generated_secret_name(
                self.metadata.name.as_deref().unwrap_or_default(),
            )),
            None => None,
        }
    }
}

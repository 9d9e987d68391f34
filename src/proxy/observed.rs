//! What the controller has read about a Proxy at the start of a *pass*, which is one
//! reconciliation. It is plain data, and the input of every later step.

use std::time::Duration;

use crawl_api::proxy::{Proxy, WholeHours};
use providers::{GoneCause, Instance, InstanceRequest};

use super::drain::Drain;
use super::equivalent_hash::EquivalentHash;
use super::failure::ProvisioningFailure;
use super::instance_credentials::InstanceCredentials;
use super::secrets::ProxyAuth;
use crate::health::HealthVerdict;

/// Whether the operator may act on the instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ReconcileMode {
    Managed,
    /// `spec.mode` is External: there is no instance.
    External,
    /// `spec.paused` is set.
    Paused,
    /// A call failed, and the time of the next attempt has not come.
    BackingOff,
    /// `spec.provider` is not in the providers file.
    UnknownProvider,
}

/// What a pass has read.
#[derive(Clone, Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent results of reads"
)]
pub(super) struct Observed {
    /// Whether the operator may act on the instance.
    pub mode: ReconcileMode,
    /// The credentials that the spec asks for.
    pub auth: ProxyAuth,
    /// The credentials that the instance accepts, if there is one and they are known.
    pub instance_credentials: Option<InstanceCredentials>,
    /// Why the Secrets cannot be used. Set only if the Proxy has an instance, which stays as it is.
    pub secrets_failure: Option<ProvisioningFailure>,
    /// Why this pass could not read the provider, or a Secret that it needs. The mode is then `BackingOff`.
    pub read_failure: Option<ProvisioningFailure>,
    /// The create request that the spec asks for. `None` while the Proxy is being deleted, and when
    /// its Secrets cannot be used.
    pub request: Option<InstanceRequest>,
    /// Set if the stored hash is not that of `request`, but describes the same instance.
    pub equivalent_hash: Option<EquivalentHash>,
    pub instance: Option<Instance>,
    /// The machine type that the provider orders unless the spec names one.
    pub default_machine_type: Option<String>,
    /// Which hours the provider bills in full for an instance of this Proxy.
    pub whole_hours: Option<WholeHours>,
    /// Whether this pass has asked the provider for an instance with this Proxy's tags, instead of
    /// relying on the cached list of all instances.
    pub has_searched: bool,
    /// The provider did not find the instance, but may not show a new instance yet.
    pub not_visible_yet: bool,
    /// The provider did not find the instance, but its proxy still answers.
    pub still_answers: bool,
    /// Why the instance has ended, if the provider reports that it has. `instance` is `None` then.
    pub gone: Option<GoneCause>,
    /// The line on the instance's console in which cloud-init reports a failure.
    pub cloud_init_error: Option<String>,
    pub drain: Drain,
    /// It is a member of a pool that is gone, or is being deleted.
    pub is_pool_deleted: bool,
    /// The result of the probes (whether the proxy is healthy, and why), if the health engine has one.
    pub verdict: Option<HealthVerdict>,
    /// Whether the health engine knows the proxy. After a restart it does not, until the credentials could be read.
    pub is_monitored: bool,
    /// Host and port that the probes connect to through the proxy.
    pub probe_target: Option<String>,
    /// For how long this process has seen the instance in its present state, with nothing that
    /// excuses a failure. No timeout of an instance that has served ends before this reaches it.
    pub watched_for: Duration,
}

impl Observed {
    /// The state before anything was read.
    pub(super) fn empty(mode: ReconcileMode) -> Self {
        Self {
            mode,
            auth: ProxyAuth::NoCredentials,
            instance_credentials: None,
            secrets_failure: None,
            read_failure: None,
            request: None,
            equivalent_hash: None,
            instance: None,
            default_machine_type: None,
            whole_hours: None,
            has_searched: false,
            not_visible_yet: false,
            still_answers: false,
            gone: None,
            cloud_init_error: None,
            drain: Drain::NotRequested,
            is_pool_deleted: false,
            verdict: None,
            is_monitored: false,
            probe_target: None,
            watched_for: Duration::ZERO,
        }
    }
}

/// Decides whether the operator may act on the instance.
pub(super) fn choose_mode(proxy: &Proxy, provider_known: bool, backing_off: bool) -> ReconcileMode {
    if !proxy.is_managed() {
        ReconcileMode::External
    } else if proxy.spec.paused {
        ReconcileMode::Paused
    } else if !provider_known {
        ReconcileMode::UnknownProvider
    } else if backing_off {
        ReconcileMode::BackingOff
    } else {
        ReconcileMode::Managed
    }
}

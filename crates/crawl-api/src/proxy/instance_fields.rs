//! The fields of a Proxy's spec that need another instance when they change.

use serde::Serialize;

use super::{Auth, CloudInit, Mode, Placement, ProxySpec, SecretRef};
use crate::logins::LoginKind;

/// The fields that cannot be changed in an existing instance. Controllers hash them to find out whether an instance
/// must be replaced.
///
/// Serialized fields have the same names as in the API.
#[derive(Serialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct InstanceFields {
    /// `spec.mode`.
    pub mode: Mode,
    /// `spec.provider`.
    pub provider: Option<String>,
    /// `None` for an External proxy, which has no instance.
    #[serde(flatten)]
    pub managed: Option<ManagedFields>,
}

/// The fields of a Managed proxy.
#[derive(Serialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ManagedFields {
    /// `spec.placement`.
    pub placement: Placement,
    /// `spec.cloudInit`.
    pub cloud_init: CloudInit,
    /// `spec.port`.
    pub port: u16,
    /// Some fields of `spec.auth`.
    pub auth: AuthFields,
}

/// The fields of `spec.auth` that cloud-init puts into the instance.
#[derive(Serialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct AuthFields {
    /// `spec.auth.secretRef`.
    pub secret_ref: Option<SecretRef>,
    /// `spec.auth.generate`.
    pub generate: bool,
    /// `spec.auth.allowedCIDRs`.
    #[serde(rename = "allowedCIDRs")]
    pub allowed_cidrs: Vec<String>,
    /// `spec.auth.perLease`. It is left out when false, as in the hashes of running machines.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub per_lease: bool,
}

impl ProxySpec {
    /// The fields that need another instance when they change.
    pub fn instance_fields(&self) -> InstanceFields {
        // Without `..`, so that a new field does not compile before somebody decides whether it belongs here.
        let Self {
            mode,
            provider,
            placement,
            cloud_init,
            port,
            auth,
            scheme: _, // It changes only how the instance is probed and used.
            endpoint: _,
            exit: _,
            max_leases: _,
            health_check: _,
            cordoned: _,
            drain: _,
            paused: _,
            drain_timeout_seconds: _,
            provisioning_timeout_seconds: _,
            unhealthy_timeout_seconds: _,
            deletion_policy: _,
            allowed_targets: _,
            denied_targets: _,
        } = self;
        let Auth {
            secret_ref,
            generate,
            rotate_seconds: _,
            per_lease,
            allowed_cidrs,
        } = auth.clone().unwrap_or_default();
        let managed = ManagedFields {
            placement: placement.clone().unwrap_or_default(),
            cloud_init: cloud_init.clone().unwrap_or_default(),
            port: *port,
            auth: AuthFields {
                secret_ref,
                generate,
                allowed_cidrs,
                per_lease,
            },
        };
        InstanceFields {
            mode: *mode,
            provider: provider.clone(),
            managed: self.is_managed().then_some(managed),
        }
    }

    /// How clients are to log in, if the proxy has credentials.
    pub fn login_kind(&self) -> LoginKind {
        if self.auth.as_ref().is_some_and(|auth| auth.per_lease) {
            LoginKind::PerLease
        } else {
            LoginKind::Shared
        }
    }

    /// Whether the operator creates the instance.
    pub fn is_managed(&self) -> bool {
        match self.mode {
            Mode::Managed => true,
            Mode::External => false,
        }
    }
}

//! `Proxy`: an instance that the operator creates at a provider (Managed), or the endpoint of a vendor (External).
//!
//! This file has the spec, except for the objects in it, which are in [`parts`] and [`health_check`].

pub mod billing;
mod boot;
pub mod health_check;
pub mod instance_fields;
mod methods;
mod networks;
pub mod parts;
pub mod status;
#[cfg(test)]
mod tests;

use jiff::SignedDuration;
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema};
use serde::{Deserialize, Serialize};

pub use self::billing::{Billing, WholeHours};
pub use self::boot::{Boot, BootState};
pub use self::health_check::{Expectations, HealthCheck};
pub use self::instance_fields::{InstanceFields, ManagedFields};
pub use self::methods::{NotAccepting, generated_secret_name};
pub use self::parts::{
    Auth, CloudInit, Exit, ExitMode, ExitSession, Placement, SecretKeyRef, SecretRef,
};
pub use self::status::{
    BuiltInTemplate, CreateAttempt, InstanceFailure, Phase, ProxyStatus, SecretVersion,
    Termination, TerminationCause,
};
use crate::endpoint::{Endpoint, Scheme};

/// Who runs the proxy.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// The operator creates an instance at a provider and deletes it with the object.
    #[default]
    Managed,
    /// The proxy exists already, and the operator only probes it.
    External,
}

/// What happens to a managed proxy's instance when the object is deleted.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DeletionPolicy {
    /// The instance is deleted.
    #[default]
    Delete,
    /// The instance is left running at the provider.
    Abandon,
}

/// The desired state of a proxy.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[kube(
    group = "crawl.example.com",
    version = "v1alpha1",
    kind = "Proxy",
    plural = "proxies",
    namespaced,
    status = "ProxyStatus",
    shortname = "px",
    category = "crawl",
    derive = "PartialEq",
    cel,
    doc = "A proxy for crawlers: an instance that the operator creates at a provider, or the endpoint of a vendor.",
    printcolumn(name = "Mode", type_ = "string", json_path = ".spec.mode", description = "Managed or External"),
    printcolumn(name = "Provider", type_ = "string", json_path = ".spec.provider", description = "The provider of a managed proxy"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase", description = "Phase of the proxy"),
    printcolumn(name = "Address", type_ = "string", json_path = ".status.endpoint.host", description = "IP address or host name of the proxy"),
    printcolumn(name = "Healthy", type_ = "string", json_path = ".status.conditions[?(@.type==\"Healthy\")].status", description = "Whether probes through the proxy succeed"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp", description = "Time since the object was created"),
    printcolumn(name = "Exit", type_ = "string", json_path = ".status.exitIP", description = "The address that targets see", priority = 1),
    printcolumn(name = "Zone", type_ = "string", json_path = ".status.zone", description = "The provider's zone", priority = 1),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason", description = "Why the proxy is ready or not", priority = 1),
    printcolumn(name = "Type", type_ = "string", json_path = ".spec.placement.machineType", description = "The machine type, unless it is the provider's default", priority = 1),
    printcolumn(name = "Spot", type_ = "boolean", json_path = ".spec.placement.spot", description = "Whether the provider may take the instance back at any time", priority = 1),
    printcolumn(name = "Login", type_ = "string", json_path = ".status.login", description = "Whether each lease has its own login, or all holders share a password", priority = 1),
    selectable = ".spec.mode",
    selectable = ".spec.provider",
    selectable = ".status.phase",
    validation = Rule::new("self.spec.mode == oldSelf.spec.mode")
        .message("mode is immutable: create another Proxy and delete this one")
        .field_path(".spec.mode"),
    validation = Rule::new("has(self.spec.provider) == has(oldSelf.spec.provider) && (!has(self.spec.provider) || self.spec.provider == oldSelf.spec.provider)")
        .message("provider is immutable: create another Proxy and delete this one")
        .field_path(".spec.provider"),
    validation = Rule::new("self.spec.mode != 'External' || has(self.spec.endpoint)")
        .message("endpoint is required when mode is External: say where the proxy listens")
        .reason(Reason::FieldValueRequired)
        .field_path(".spec.endpoint"),
    validation = Rule::new("self.spec.exit.mode != 'Session' || (has(self.spec.auth) && has(self.spec.auth.secretRef))")
        .message("auth.secretRef is required when exit.mode is Session: it has the password that belongs to the user name with the session")
        .reason(Reason::FieldValueRequired)
        .field_path(".spec.auth")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.mode != 'Managed' || has(self.provider)")
        .message("provider is required when mode is Managed: name one from the operator's providers file")
        .reason(Reason::FieldValueRequired)
        .field_path(".provider"),
    validation = Rule::new("self.mode != 'External' || !has(self.provider)")
        .message("provider is forbidden when mode is External: nothing is created")
        .reason(Reason::FieldValueForbidden)
        .field_path(".provider"),
    validation = Rule::new("self.mode != 'Managed' || !has(self.endpoint)")
        .message("endpoint is forbidden when mode is Managed: the instance's address is in status.endpoint")
        .reason(Reason::FieldValueForbidden)
        .field_path(".endpoint"),
    validation = Rule::new("self.mode != 'External' || !has(self.scheme)")
        .message("scheme is forbidden when mode is External: set endpoint.scheme")
        .reason(Reason::FieldValueForbidden)
        .field_path(".scheme"),
    validation = Rule::new("self.mode != 'External' || !has(self.auth) || !self.auth.generate")
        .message("auth.generate is forbidden when mode is External: put the vendor's credentials into a Secret and name it in auth.secretRef")
        .reason(Reason::FieldValueForbidden)
        .field_path(".auth"),
    validation = Rule::new("self.mode == 'External' || self.exit.mode == 'Static'")
        .message("exit.mode must be Static when mode is Managed: an instance has one exit")
        .field_path(".exit"),
    validation = Rule::new("self.exit.mode == 'Static' || has(self.maxLeases)")
        .message("maxLeases is required when exit.mode is Session or Rotating: say how many leases may use the gateway at once, as the contract with its vendor allows")
        .reason(Reason::FieldValueRequired)
        .field_path(".maxLeases"),
    validation = Rule::new("self.exit.mode == 'Static' || !has(self.healthCheck.expect) || !has(self.healthCheck.expect.exitIP)")
        .message("healthCheck.expect.exitIP is forbidden when exit.mode is Session or Rotating: each probe has another exit. expect.country works")
        .reason(Reason::FieldValueForbidden)
        .field_path(".healthCheck"),
    validation = Rule::new("!has(self.auth) || !has(self.auth.perLease) || !self.auth.perLease || self.exit.mode == 'Static'")
        .message("auth.perLease is forbidden when exit.mode is Session or Rotating: a vendor's gateway cannot check such logins")
        .reason(Reason::FieldValueForbidden)
        .field_path(".auth"),
    validation = Rule::new("!has(self.auth) || !has(self.auth.perLease) || !self.auth.perLease || !((has(self.scheme) && self.scheme == 'socks5') || (has(self.endpoint) && self.endpoint.scheme == 'socks5'))")
        .message("auth.perLease is forbidden with the scheme socks5: use an HTTP proxy with squid-per-lease.yaml, or one password")
        .reason(Reason::FieldValueForbidden)
        .field_path(".auth"),
    validation = Rule::new("!has(self.auth) || !has(self.auth.perLease) || !self.auth.perLease || !has(self.maxLeases) || self.maxLeases <= 1000")
        .message("maxLeases must be at most 1000 with auth.perLease, so that the list of live logins stays small")
        .field_path(".maxLeases")
)]
pub struct ProxySpec {
    /// Managed (the operator creates an instance at a provider) or External (the proxy exists already).
    /// Immutable.
    #[serde(default)]
    pub mode: Mode,
    /// The name of a provider in the operator's providers file. Required for Managed, forbidden for
    /// External. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub provider: Option<String>,
    /// The address of an External proxy. Forbidden for Managed, whose address is in status.endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Endpoint>,
    /// Whether the proxy has one exit IP or many, and what chooses among them.
    #[serde(default)]
    pub exit: Exit,
    /// Zone, machine type, image and network of a managed instance. Defaults depend on the provider. A
    /// change replaces the instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    /// First-boot configuration of a managed instance. Without it, an instance with its cloud's default image gets the
    /// operator's template for squid. Another text replaces the instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_init: Option<CloudInit>,
    /// The scheme of the proxy that cloudInit installs on a managed instance: http, https or socks5.
    /// Default: http. A change does not replace the instance. Forbidden for External, which has
    /// endpoint.scheme.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheme: Option<Scheme>,
    /// The TCP port of the proxy on a managed instance. A change replaces the instance.
    #[serde(default = "default_port")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: u16,
    /// How many leases the proxy may have at once. With 0 it gets none. The default is 5. Required when
    /// exit.mode is Session or Rotating.
    #[serde(default = "default_max_leases")]
    #[schemars(range(min = 0, max = 100_000), transform = remove_default)]
    pub max_leases: i32,
    /// Credentials for the proxy, and the networks that may use it. Without them, an instance with the operator's
    /// template checks a login for each lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<Auth>,
    /// The requests that are sent through the proxy to test it.
    #[serde(default)]
    pub health_check: HealthCheck,
    /// Whether the proxy gets no new leases. Existing leases stay.
    #[serde(default)]
    pub cordoned: bool,
    /// Whether the proxy gets no new leases and its existing leases end within drainTimeoutSeconds. Its instance is not
    /// replaced for being unhealthy or stopped meanwhile.
    #[serde(default)]
    pub drain: bool,
    /// Whether the operator changes neither the object nor its instance. Probes continue. A deletion waits
    /// until this is false.
    #[serde(default)]
    pub paused: bool,
    /// How long existing leases may last after a drain has begun, in seconds.
    #[serde(default = "default_drain_timeout")]
    #[schemars(range(min = 0, max = 604_800))]
    pub drain_timeout_seconds: u32,
    /// How long an instance may take until it runs and has an address, in seconds. After that it is
    /// replaced. Once it has an address, it has the same time again to pass its first probe before it counts as unhealthy.
    #[serde(default = "default_provisioning_timeout")]
    #[schemars(range(min = 1, max = 86_400))]
    pub provisioning_timeout_seconds: u32,
    /// How long an instance may be unhealthy, or stopped without `spot`, in seconds. After that it is replaced.
    #[serde(default = "default_unhealthy_timeout")]
    #[schemars(range(min = 1, max = 604_800))]
    pub unhealthy_timeout_seconds: u32,
    /// What happens to the instance when the object is deleted.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
    /// Domains that the proxy may be leased for, with their subdomains. Default: all. With auth.perLease, the
    /// machine refuses all others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub allowed_targets: Vec<String>,
    /// Domains that the proxy is never leased for, with their subdomains. With auth.perLease, the machine refuses
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub denied_targets: Vec<String>,
}

/// Removes a field's default from the schema, so that a CEL rule can require the field. With a default in the schema, the
/// field would never be missing.
fn remove_default(schema: &mut Schema) {
    schema.remove("default");
}

fn default_port() -> u16 {
    3128
}
fn default_max_leases() -> i32 {
    5
}
fn default_drain_timeout() -> u32 {
    900
}
fn default_provisioning_timeout() -> u32 {
    600
}
fn default_unhealthy_timeout() -> u32 {
    300
}

impl ProxySpec {
    /// A managed proxy with the defaults of all other fields.
    pub fn managed(provider: &str) -> Self {
        Self {
            provider: Some(provider.into()),
            ..Self::with_defaults(Mode::Managed)
        }
    }

    /// An external proxy with the defaults of all other fields.
    pub fn external(endpoint: Endpoint) -> Self {
        Self {
            endpoint: Some(endpoint),
            ..Self::with_defaults(Mode::External)
        }
    }

    /// The protocol of a managed proxy.
    ///
    /// The schema has no default for `spec.scheme`, because External proxies would get it too.
    pub fn instance_scheme(&self) -> Scheme {
        self.scheme.unwrap_or_default()
    }

    /// The time that a new instance has to start and to pass its first probe.
    pub fn provisioning_timeout(&self) -> SignedDuration {
        SignedDuration::from_secs(self.provisioning_timeout_seconds.into())
    }

    fn with_defaults(mode: Mode) -> Self {
        Self {
            mode,
            provider: None,
            endpoint: None,
            exit: Exit::default(),
            placement: None,
            cloud_init: None,
            scheme: None,
            port: default_port(),
            max_leases: default_max_leases(),
            auth: None,
            health_check: HealthCheck::default(),
            cordoned: false,
            drain: false,
            paused: false,
            drain_timeout_seconds: default_drain_timeout(),
            provisioning_timeout_seconds: default_provisioning_timeout(),
            unhealthy_timeout_seconds: default_unhealthy_timeout(),
            deletion_policy: DeletionPolicy::default(),
            allowed_targets: Vec::new(),
            denied_targets: Vec::new(),
        }
    }
}

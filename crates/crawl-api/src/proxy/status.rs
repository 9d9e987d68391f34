//! `Proxy.status`. Only the operator writes it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Billing, Boot};
use crate::conditions;
use crate::endpoint::Endpoint;
use crate::history::{History, Machine};
use crate::logins::LoginKind;

/// Phase of a proxy, for people. Programs should read the conditions.
#[derive(
    Serialize,
    Deserialize,
    JsonSchema,
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
)]
pub enum Phase {
    /// No instance was requested yet, or the operator is looking for an existing one.
    #[default]
    Pending,
    /// The instance was requested, but does not run yet, has no address, or has not passed a probe yet.
    Provisioning,
    /// It can be leased.
    Ready,
    /// Its probes fail, or its instance is stopped.
    Unhealthy,
    /// It has an address, but gets no new leases because `spec.cordoned` is set or it is surplus in its pool.
    Cordoned,
    /// It waits for its leases to end.
    Draining,
    /// `spec.drain` is set, and all leases have ended.
    Drained,
    /// Its instance is being replaced.
    Replacing,
    /// The object and its instance are being deleted.
    Deleting,
    /// The spec must be changed, or a problem be solved at the provider.
    Failed,
}

impl Phase {
    /// All phases.
    pub const ALL: [Self; 10] = [
        Self::Pending,
        Self::Provisioning,
        Self::Ready,
        Self::Unhealthy,
        Self::Cordoned,
        Self::Draining,
        Self::Drained,
        Self::Replacing,
        Self::Deleting,
        Self::Failed,
    ];

    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Provisioning => "Provisioning",
            Self::Ready => "Ready",
            Self::Unhealthy => "Unhealthy",
            Self::Cordoned => "Cordoned",
            Self::Draining => "Draining",
            Self::Drained => "Drained",
            Self::Replacing => "Replacing",
            Self::Deleting => "Deleting",
            Self::Failed => "Failed",
        }
    }
}

/// Why an instance is drained or deleted.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TerminationCause {
    /// It did not run within `spec.provisioningTimeoutSeconds`.
    ProvisioningTimedOut,
    /// It was unhealthy or stopped for longer than `spec.unhealthyTimeoutSeconds`.
    UnhealthyTimedOut,
    /// The provider gave it the address of an instance that had failed shortly before.
    AddressReissued,
    /// The provider stopped or reclaimed it.
    Preempted,
    /// Somebody other than the operator deleted it.
    InstanceLost,
    /// The spec has changed.
    SpecChanged,
    /// The Proxy is being deleted.
    ObjectDeleted,
}

impl TerminationCause {
    /// The reason of the condition Provisioned.
    pub fn reason(self) -> &'static str {
        match self {
            Self::ProvisioningTimedOut => conditions::REASON_PROVISIONING_TIMED_OUT,
            Self::UnhealthyTimedOut => conditions::REASON_UNHEALTHY_TIMED_OUT,
            Self::AddressReissued => conditions::REASON_ADDRESS_REISSUED,
            Self::Preempted => conditions::REASON_PREEMPTED,
            Self::InstanceLost => conditions::REASON_INSTANCE_LOST,
            Self::SpecChanged => conditions::REASON_REPLACING,
            Self::ObjectDeleted => conditions::REASON_DELETING,
        }
    }
}

/// Why and since when an instance is drained or deleted.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Termination {
    /// Why the instance is drained or deleted.
    pub cause: TerminationCause,
    /// When the operator decided it, or noticed that the instance does not exist.
    pub since: Time,
}

/// An instance that failed, or that the provider reclaimed.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct InstanceFailure {
    /// When the operator decided to replace it.
    pub time: Time,
    /// ProvisioningTimedOut, UnhealthyTimedOut, BootstrapFailed, AddressReissued or Preempted.
    pub reason: String,
    /// The address of the instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The metadata.generation of the Proxy at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<i64>,
}

/// A request for an instance. The operator stores it before it calls the provider.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct CreateAttempt {
    /// Counts the requests of this Proxy, from 1. A request that is repeated because it had no response keeps
    /// its number.
    pub number: u32,
    /// When the request was last sent.
    pub time: Time,
    /// True until the provider has answered the request or shown its instance.
    #[serde(default)]
    pub pending: bool,
}

impl CreateAttempt {
    /// An attempt that is pending.
    pub fn new(number: u32, time: Time) -> Self {
        Self {
            number,
            time,
            pending: true,
        }
    }
}

/// One version of a Secret in the namespace of the Proxy.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct SecretVersion {
    /// The name of the Secret.
    pub name: String,
    /// Its metadata.resourceVersion.
    pub resource_version: String,
}

/// The template of the operator from which an instance was created.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct BuiltInTemplate {
    /// squid-per-lease, squid or squid-allowlist.
    pub name: String,
    /// A hash of the template's text. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Whether a new instance would get another version. The operator replaces no instance for that reason.
    #[serde(default)]
    pub outdated: bool,
}

/// The observed state of a Proxy.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ProxyStatus {
    /// Phase of the proxy, for people. Programs should read the conditions.
    #[serde(default)]
    pub phase: Phase,
    /// The address of the proxy. Probes and leases use only this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Endpoint>,
    /// The Secret with the password or the signing key that the proxy has now. Absent if it needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret: Option<SecretVersion>,
    /// How clients log in now: PerLease if each lease has its own login, or Shared if all holders get the same password.
    /// Absent if the proxy has no credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<LoginKind>,
    /// The address of the instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip: Option<String>,
    /// The address that targets see, as probes report it.
    #[serde(rename = "exitIP", default, skip_serializing_if = "Option::is_none")]
    pub exit_ip: Option<String>,
    /// The provider's zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The machine type of the instance: that of the spec, or else the provider's default when the instance was
    /// created. It is missing if it was not recorded then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_type: Option<String>,
    /// The country of the exit, as an ISO 3166 code, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub country: Option<String>,
    /// The autonomous system number of the exit, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asn: Option<i64>,
    /// The provider's ID of the instance, with its zone.
    #[serde(
        rename = "providerID",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub provider_id: Option<String>,
    /// The template of the operator that the instance has. Absent with another cloud-init, or with none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub built_in_template: Option<BuiltInTemplate>,
    /// A copy of the annotation `crawl.example.com/spec-hash`, from which the operator restores it. Present only if the
    /// instance's tag has an earlier hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec_hash: Option<String>,
    /// How the instance is billed. Present only if its cloud charges for whole hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub billing: Option<Billing>,
    /// Whether the latest instance has ever passed a probe. An instance without this field counts as having passed one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot: Option<Boot>,
    /// The provider's operation that creates the instance. If the instance does not appear, the operator reads
    /// the error of this operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
    /// The last request for an instance. Present only at providers that allow two instances with the same name,
    /// where it prevents a second instance after a lost response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub create_attempt: Option<CreateAttempt>,
    /// The resourceVersion at which the drain began. Present only while the proxy is drained. The instance is
    /// not deleted before the lease API has seen this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_version: Option<String>,
    /// Why and since when the instance is drained or deleted. Absent after another one was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub termination: Option<Termination>,
    /// Recent instances that failed or were reclaimed, the newest last. Entries older than an hour are ignored,
    /// and removed when another one is added.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instance_failures: Vec<InstanceFailure>,
    /// The present machine, as `history` will show it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<Box<Machine>>,
    /// The last ten machines that have ended. `kubectl px history` shows them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
    /// Provisioned, Healthy and Ready. Drained, Withheld, Flapping, Open, LoginsOutdated, FailureCorrelated and PlaceholdersValid are present
    /// only while they apply.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
    /// When a probe last changed this status. The metrics have the time of the last probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_health_check_time: Option<Time>,
    /// How long a probe takes, in milliseconds. Updated only when it changes a lot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency_milliseconds: Option<i64>,
    /// The bytes that an average probe sends and receives through the proxy. Updated only when it changes a lot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_bytes: Option<i64>,
    /// Host and port that probes connect to through the proxy. Leases show it in `status.probeTarget`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_target: Option<String>,
    /// The metadata.generation that this status describes. It is -1 until the operator has seen the object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
}

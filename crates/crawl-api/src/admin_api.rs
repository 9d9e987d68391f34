//! Responses of proxy-operator's admin endpoint to `/providers`, `/orphans` and `/proxies/NAMESPACE/NAME`. The operator
//! asks the cloud provider anew for each request. The responses contain no secrets.
//!
//! An *orphan* is a cloud instance that no Proxy owns. The *providers file* is the operator's list of cloud accounts.

use std::collections::BTreeMap;

use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The response to `/providers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProvidersView {
    /// The providers of the providers file, sorted by name.
    pub providers: Vec<ProviderView>,
}

/// The state of a provider's account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProviderView {
    /// The name in the providers file, which `Proxy.spec.provider` refers to.
    pub name: String,
    /// The type of the cloud and the account in it, such as `gcp PROJECT`.
    pub account: String,
    /// When the operator checked the account.
    pub checked_at: Timestamp,
    /// Why the account cannot be used, or that its default machine type is out of stock.
    pub error: Option<ProviderError>,
    /// A warning with its remedy, if a provider of another cloud names the same credentials file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_credentials: Option<String>,
    /// Requests that the rate limit allows now; `None` if no limit is known.
    pub calls_left: Option<u32>,
    /// Seconds for which the operator sends no requests, because the provider asked it to wait.
    pub retry_after_seconds: u64,
    /// Errors about quota or capacity since the operator started.
    pub quota_errors: u64,
    /// The last error about quota or capacity.
    pub last_quota_error: Option<QuotaError>,
}

/// A request that the provider refused or that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProviderError {
    /// The reason that a condition would have, such as `CredentialsRejected`.
    pub reason: String,
    /// The error message.
    pub message: String,
}

/// An error about quota or capacity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QuotaError {
    /// When it happened.
    pub at: Timestamp,
    /// The provider's message.
    pub message: String,
}

/// The response to `/orphans`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OrphansView {
    /// The instances that no Proxy owns, whatever their age, by the name of their provider.
    pub orphans: BTreeMap<String, Vec<InstanceView>>,
    /// Why the operator will not delete them; `None` if it will.
    pub kept_because: Option<String>,
    /// How old an orphan must be before it is deleted, in seconds.
    pub min_age_seconds: u64,
    /// The time between two searches that delete orphans, in seconds.
    pub interval_seconds: u64,
    /// What could not be searched. Unless this is empty, there may be more orphans.
    pub errors: Vec<String>,
}

/// The response to `/proxies/NAMESPACE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyView {
    /// UID of the Proxy.
    pub uid: String,
    /// When the provider was asked.
    pub at: Timestamp,
    /// The instance of the Proxy, if there is one.
    pub instance: Option<InstanceView>,
    /// Why the instance could not be read.
    pub error: Option<ProviderError>,
    /// The result of the last probes; `None` if this replica does not probe the proxy.
    pub probe: Option<ProbeView>,
}

/// An instance, as its provider describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InstanceView {
    /// The provider's ID of the instance.
    pub id: String,
    /// Name of the instance.
    pub name: String,
    /// Provisioning, Running, Stopping or Stopped.
    pub state: String,
    /// IP address, if it has one.
    pub ip: Option<String>,
    /// The provider's zone.
    pub zone: String,
    /// When the instance was created.
    pub created: Timestamp,
}

/// The result of the last probes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProbeView {
    /// Whether the proxy is healthy; `None` if too few probes have finished.
    pub healthy: Option<bool>,
    /// The reason of the condition Healthy.
    pub reason: String,
    /// The message of the condition Healthy.
    pub message: String,
    /// When `healthy` last changed.
    pub since: Timestamp,
    /// The time of the last probe that changed this result.
    pub last_probe: Option<Timestamp>,
    /// How long a successful probe takes, in milliseconds.
    pub latency_milliseconds: Option<u64>,
    /// The address that sites see.
    pub exit_ip: Option<String>,
}

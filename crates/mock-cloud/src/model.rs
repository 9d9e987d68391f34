//! The types of the mock cloud's HTTP API, which its server and its client share.

use std::{collections::BTreeMap, fmt, net::Ipv4Addr};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub type Labels = BTreeMap<String, String>;

/// The body of `POST /v1/zones/{zone}/instances`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CreateInstance {
    /// Unique within the zone: lower-case letters, digits and dashes, at most 63 characters.
    pub name: String,
    #[serde(default)]
    pub labels: Labels,
    /// Stored, but not used.
    #[serde(default)]
    pub metadata: Labels,
    /// Stored, but not used: a mock instance always is a proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud_init: Option<String>,
    /// Port of the proxy; not 0.
    pub port: u16,
    /// Credentials that the proxy requires. Without them and without a `lease_key`, everybody can use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<ProxyAuth>,
    /// Makes the proxy check a login for each lease. It takes the place of `auth`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_key: Option<LeaseKey>,
}

/// The key that signs the logins of leases. It has at least 32 characters, and `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseKey(pub String);

impl fmt::Debug for LeaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaseKey(..)")
    }
}

/// The user name and the password of a proxy. `Debug` shows neither.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxyAuth {
    /// Has no colon, because Basic authentication does not allow one.
    pub username: String,
    pub password: String,
}

impl fmt::Debug for ProxyAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProxyAuth(..)")
    }
}

/// The state of an instance. After `Stopping`, a deleted instance no longer exists, and a preempted one
/// is `Terminated` until it is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum InstanceState {
    /// Has no address yet.
    Provisioning,
    /// The proxy listens.
    Running,
    /// Being deleted or preempted. Refuses connections.
    Stopping,
    /// Preempted. Keeps its name until it is deleted.
    Terminated,
}

/// A machine of the mock cloud, as the API shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Instance {
    /// Its ID, which is never used for another instance.
    pub id: String,
    pub name: String,
    pub zone: String,
    pub labels: Labels,
    pub metadata: Labels,
    pub state: InstanceState,
    /// The proxy listens on this address, and it is its exit IP. Only while `RUNNING`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip: Option<Ipv4Addr>,
    pub port: u16,
    pub created_at: Timestamp,
}

/// The answer to a create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Created {
    pub instance: Instance,
    /// ID of the operation that starts the instance.
    pub operation: String,
}

/// The answer to a delete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleting {
    /// ID of the operation that deletes the instance.
    pub operation: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum OperationKind {
    Insert,
    Delete,
}

/// Work that continues after the answer to a create or delete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    pub id: String,
    pub kind: OperationKind,
    pub zone: String,
    /// Name of the instance.
    pub target: String,
    pub done: bool,
    /// Why the operation has failed. After a failed create, there is no instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorBody>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Console {
    pub contents: String,
}

/// The query of `GET /v1/instances`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListInstances {
    pub zone: Option<String>,
    /// Selects instances that have all of these labels.
    pub labels: Labels,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceList {
    /// The instances, the oldest first.
    pub items: Vec<Instance>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ErrorCode {
    NotFound,
    /// Another instance in the zone has this name.
    AlreadyExists,
    QuotaExceeded,
    /// The zone has no capacity.
    ZoneResourcesExhausted,
    Invalid,
    Forbidden,
    Unauthorized,
    RateLimited,
    BackendError,
    #[serde(other)]
    Unknown,
}

impl ErrorCode {
    /// The HTTP status of the answer.
    pub fn status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::Unauthorized => 401,
            Self::QuotaExceeded | Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::AlreadyExists => 409,
            Self::RateLimited => 429,
            Self::Unknown => 500,
            Self::ZoneResourcesExhausted | Self::BackendError => 503,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErrorBody {
    pub code: ErrorCode,
    pub message: String,
}

/// The body of an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorAnswer {
    pub error: ErrorBody,
}

//! `LeaseCredentials`: the subresource `credentials` of a `ProxyLease`. Reading a lease never shows the password of its
//! proxy, so a holder that needs it again asks here.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::lease::{LEASE_GROUP, LEASE_VERSION};

/// Request and response of `POST …/proxyleases/<name>/credentials`, with which the holder of a lease gets the URL
/// of its proxy with user name and password. The request needs no fields.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseCredentials {
    /// `leases.crawl.example.com/v1alpha1`.
    #[serde(default)]
    pub api_version: String,
    /// `LeaseCredentials`.
    #[serde(default)]
    pub kind: String,
    /// Name, namespace and uid of the lease.
    #[serde(default)]
    pub metadata: ObjectMeta,
    /// Set in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<LeaseCredentialsStatus>,
}

/// How to use the proxy of a lease.
#[derive(Clone, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseCredentialsStatus {
    /// URL of the proxy. If it needs a user name and a password, they are in it.
    #[serde(rename = "proxyURL")]
    pub proxy_url: String,
    /// User name, if the proxy needs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// Password, if the proxy needs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// `status.lastToken` of the lease to which these credentials belong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_token: Option<i64>,
}

impl std::fmt::Debug for LeaseCredentialsStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LeaseCredentialsStatus(redacted)")
    }
}

impl Default for LeaseCredentials {
    /// Builds the body of a request.
    fn default() -> Self {
        Self {
            api_version: format!("{LEASE_GROUP}/{LEASE_VERSION}"),
            kind: "LeaseCredentials".to_owned(),
            metadata: ObjectMeta::default(),
            status: None,
        }
    }
}

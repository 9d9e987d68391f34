//! Requests to give members of a pool new machines: `spec.replaceRequests`.
//!
//! Each request has a unique text, its *token*. A member records the tokens that its pool had when
//! it was created. So the objects alone say which members a request still applies to, and no
//! restart of the operator can lose or repeat a request.
//!
//! Why it is designed this way:
//!
//! - A request has a token and not a time, because a time would depend on the clocks of several machines.
//! - Requests form a list, so that a request for one zone cannot cancel the request for another zone.
//! - Annotations such as `restartedAt` replace no member, because tools set them freely.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{KubeSchema, ResourceExt};
use serde::{Deserialize, Serialize};

use crate::names::ANNOTATION_REPLACE_TOKENS;
use crate::proxy::Proxy;

/// How many requests a pool can have.
pub const MAX_REQUESTS: usize = 32;
/// How many members one request can name.
pub const MAX_NAMES: usize = 256;

/// A request to replace the members that exist now. With `provider`, `zone` or `proxies`, it applies only to the members
/// that match all of these.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self == oldSelf")
        .message("a request cannot be changed: give it a new token")
)]
pub struct ReplaceRequest {
    /// Any text that this pool has not had as a token before, such as a date in quotes or the name of a ticket.
    #[schemars(length(min = 1, max = 63))]
    pub token: String,
    /// Selects the members at this provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub provider: Option<String>,
    /// Selects the members in this zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub zone: Option<String>,
    /// Selects the members with these names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = MAX_NAMES), inner(length(min = 1, max = 63)))]
    pub proxies: Vec<String>,
    /// Fields that requests do not have. If Kubernetes dropped a mistyped selector, the request would apply to all members.
    #[serde(flatten)]
    pub unknown_fields: BTreeMap<String, serde_json::Value>,
}

/// How far a pool has come with a request.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct RequestProgress {
    /// The token of the request.
    pub token: String,
    /// When the operator first saw the request. A finished request may lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// How many members the request has selected.
    #[serde(default)]
    pub selected: i32,
    /// How many of these members still exist, including those that are paused or being deleted.
    #[serde(default)]
    pub remaining: i32,
}

impl ReplaceRequest {
    /// Whether the request selects this member, and the member is older than the request. A request with an unknown field
    /// selects no member.
    pub fn applies_to(&self, member: &Proxy) -> bool {
        let Self {
            token: _,
            provider,
            zone,
            proxies,
            unknown_fields,
        } = self;
        let is_at_provider = provider.is_none() || *provider == member.spec.provider;
        let is_in_zone = zone.is_none() || zone.as_deref() == member.zone();
        let is_named = proxies.is_empty() || proxies.contains(&member.name_any());
        let is_selected = is_at_provider && is_in_zone && is_named;
        unknown_fields.is_empty() && is_selected && !self.precedes(member)
    }

    /// Whether the pool had this request when it created the member.
    pub fn precedes(&self, member: &Proxy) -> bool {
        recorded_tokens(member).contains(&self.token)
    }
}

/// The annotation by which a new member records the requests of its pool, if there are any.
pub fn tokens_annotation(requests: &[ReplaceRequest]) -> Option<(String, String)> {
    let tokens: serde_json::Value = requests
        .iter()
        .map(|request| request.token.as_str())
        .collect();
    (!requests.is_empty()).then(|| (ANNOTATION_REPLACE_TOKENS.to_owned(), tokens.to_string()))
}

fn recorded_tokens(member: &Proxy) -> Vec<String> {
    let text = member.annotations().get(ANNOTATION_REPLACE_TOKENS);
    text.and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

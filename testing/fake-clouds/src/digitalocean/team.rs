//! The account of the fake DigitalOcean, which is called a *team*: its tokens with their *scopes*
//! (permissions), its firewalls and its limits. A test replaces it with `PUT /fake/team`.

use std::collections::BTreeMap;

use http::Method as Verb;
use serde::Deserialize;
use serde_json::{Value, json};

use super::answers::ApiError;
use super::items;
use crate::serve::Request;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(super) struct Team {
    /// The scopes of each token. `None`: every token has all scopes.
    tokens: Option<BTreeMap<String, Vec<String>>>,
    /// The firewalls, as the API shows them. By default, one opens port 3128 for the tag `crawl-proxy`.
    pub(super) firewalls: Vec<Value>,
    pub(super) droplet_limit: Option<usize>,
    /// The time from a create until the droplet has its tags.
    pub(super) tags_lag_milliseconds: u64,
    /// Whether requests are limited as by the real API. Fast tests would exceed these limits.
    pub(super) rate_limited: bool,
}

impl Default for Team {
    fn default() -> Self {
        let anywhere = json!({"addresses": ["0.0.0.0/0"]});
        let firewall = json!({
            "name": "crawl-proxies",
            "status": "succeeded",
            "tags": ["crawl-proxy"],
            "inbound_rules": [{"protocol": "tcp", "ports": "3128", "sources": {"addresses": ["203.0.113.10"]}}],
            "outbound_rules": [
                {"protocol": "tcp", "ports": "0", "destinations": anywhere},
                {"protocol": "udp", "ports": "0", "destinations": anywhere},
            ],
        });
        Self {
            tokens: None,
            firewalls: vec![firewall],
            droplet_limit: None,
            tags_lag_milliseconds: 0,
            rate_limited: false,
        }
    }
}

impl Team {
    pub(super) fn authorize(&self, request: &Request) -> Result<(), ApiError> {
        let unknown = || ApiError::new(401, "unauthorized", "Unable to authenticate you.");
        let header = request.headers.get(http::header::AUTHORIZATION);
        let token = header
            .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "))
            .ok_or_else(unknown)?;
        let Some(tokens) = &self.tokens else {
            return Ok(());
        };
        let granted = tokens.get(token).ok_or_else(unknown)?;
        if required_scopes(request)
            .iter()
            .all(|scope| granted.contains(scope))
        {
            return Ok(());
        }
        let message = "You are not authorized to perform this operation";
        Err(ApiError::new(403, "forbidden", message))
    }
}

/// The scopes that a request needs: the one of its operation, such as `droplet:create`, and those
/// that the API requires for certain parameters and fields.
fn required_scopes(request: &Request) -> Vec<String> {
    // A path has the form `/v2/RESOURCE/…`. Most scopes name the resource in the singular.
    let resource = match request.path.split('/').nth(2).unwrap_or_default() {
        "account" => "ssh_key",
        plural @ ("actions" | "sizes") => plural,
        plural => plural.trim_end_matches('s'),
    };
    let action = match request.verb {
        Verb::POST => "create",
        Verb::DELETE => "delete",
        _ => "read",
    };
    let body = request.body.as_ref().unwrap_or(&Value::Null);
    let by_tag = request.query.iter().any(|(key, _)| key == "tag_name");
    let others = [
        ("tag:read", by_tag),
        ("tag:create", !items(body, "tags").is_empty()),
        ("ssh_key:read", !items(body, "ssh_keys").is_empty()),
        ("image:read", body.get("image").is_some()),
        ("vpc:read", body.get("vpc_uuid").is_some()),
    ];
    others
        .into_iter()
        .filter(|(_, is_required)| *is_required)
        .map(|(scope, _)| scope.to_owned())
        .chain([format!("{resource}:{action}")])
        .collect()
}

//! Issues and checks the access tokens of the fake Compute Engine.
//!
//! A client with the key of a service account signs its own tokens. One with a user's login asks
//! the token endpoint for them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use serde_json::{Value, json};

use super::Gce;
use crate::serve::{FakeResponse, Request};

/// The scopes that `gcloud auth application-default login` grants.
const LOGIN_SCOPES: [&str; 4] = [
    "openid",
    "https://www.googleapis.com/auth/userinfo.email",
    "https://www.googleapis.com/auth/cloud-platform",
    "https://www.googleapis.com/auth/sqlservice.login",
];

impl Gce {
    /// Checks for a bearer token that an accepted key has signed. While a test has named no keys,
    /// any token is accepted.
    pub(super) fn is_authentic(&self, headers: &HeaderMap) -> bool {
        let token = headers
            .get(http::header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.strip_prefix("Bearer "));
        let Some(token) = token else {
            return false;
        };
        // A token is a JWT, whose header names the signing key in the field `kid`.
        let key = || {
            let (head, _) = token.split_once('.')?;
            let head: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(head).ok()?).ok()?;
            head.get("kid")?.as_str().map(str::to_owned)
        };
        match &self.state.lock().keys {
            None => !token.is_empty(),
            Some(keys) => key().is_some_and(|key| keys.contains(&key)),
        }
    }

    /// Answers a request for an OAuth token (RFC 6749, sections 5.1 and 5.2). By section 6, a refresh cannot
    /// add a scope to those of the login.
    pub(super) fn token(&self, request: &Request) -> FakeResponse {
        self.journal.record_call("token");
        let scopes = request
            .body
            .as_ref()
            .and_then(|body| body["scope"].as_str());
        let adds_scope = scopes
            .unwrap_or_default()
            .split_whitespace()
            .any(|scope| !LOGIN_SCOPES.contains(&scope));
        if adds_scope {
            return FakeResponse::json(400, &json!({"error": "invalid_scope"}));
        }
        let status = self.state.lock().token_status;
        let body = match status {
            200 => json!({"access_token": "token", "token_type": "Bearer", "expires_in": 3600}),
            _ => json!({"error": "invalid_grant"}),
        };
        FakeResponse::json(status, &body)
    }
}

//! Issues and checks the credentials of the fake EC2.
//!
//! A client signs its requests with the permanent [`ACCESS_KEY`], or with temporary credentials. It
//! gets those for its pod's token, from STS or from the Pod Identity agent, once a test has called
//! [`Ec2::trust_token`]. Each set of temporary credentials is a *session*, and has a number.

use serde_json::json;

use super::wire::{self, text};
use super::{ACCESS_KEY, Ec2, xml};
use crate::serve::{FakeResponse, Request};

impl Ec2 {
    /// Answers a request to STS or to the Pod Identity agent. Returns `None` for other requests.
    pub(super) fn issue_credentials(&self, request: &Request) -> Option<FakeResponse> {
        let form = wire::parse_form(&request.text).ok()?;
        let is_sts = form["Action"] == "AssumeRoleWithWebIdentity";
        // The two services have different names for the field with the session's security token.
        let (token, token_field) = match request.path.as_str() {
            "/" if is_sts => (text(&form["WebIdentityToken"]), "SessionToken"),
            "/v1/credentials" => (header(request, "authorization"), "Token"),
            _ => return None,
        };
        let session = self.state.lock().open_session(token, self.now());
        let Some((number, expires)) = session else {
            let error = json!({"Error": {"Code": "AccessDenied", "Message": "Not authorized"}});
            return Some(xml(403, "ErrorResponse", "", &error));
        };
        let issued = json!({
            "AccessKeyId": format!("temporary-{number}"), "SecretAccessKey": "secret",
            token_field: number.to_string(), "Expiration": expires,
        });
        if !is_sts {
            return Some(FakeResponse::json(200, &issued));
        }
        let result = json!({"AssumeRoleWithWebIdentityResult": {"Credentials": issued}});
        Some(xml(200, "AssumeRoleWithWebIdentityResponse", "", &result))
    }

    /// Returns the region for which the request is signed, or `None` if its credentials are
    /// missing, unknown or expired.
    pub(super) fn authenticate(&self, request: &Request) -> Option<String> {
        let scope =
            header(request, "authorization").strip_prefix("AWS4-HMAC-SHA256 Credential=")?;
        let parts: Vec<_> = scope.split('/').collect();
        let [key, _date, region, "ec2", _] = parts[..] else {
            return None;
        };
        // The security token of temporary credentials is their number. The permanent key has none.
        let is_valid = match header(request, "x-amz-security-token").parse::<usize>() {
            Ok(number) => {
                let expires = *self.state.lock().sessions.get(number)?;
                key == format!("temporary-{number}") && self.clock.now() < expires
            },
            Err(_) => key == ACCESS_KEY,
        };
        is_valid.then(|| region.into())
    }
}

fn header<'a>(request: &'a Request, name: &str) -> &'a str {
    let value = request.headers.get(name);
    value
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

//! Logins for each lease (`auth.perLease`): how they are signed, and the list that tells a machine
//! which of them are live.
//!
//! Each grant of a proxy to a lease is a *binding*, and has a *fencing token* that is higher than
//! those before it. lease-apiserver signs a login for each binding, and the operator signs those of
//! its probes and the lists. The machine has the same key, and checks them.
//! docs/reference/logins.md describes the protocol.
//!
//! The lists are numbered with a rising *serial*, so that a machine can tell which one is the latest.

use std::fmt;

use data_encoding::HEXLOWER;
use hmac::{Hmac, KeyInit, Mac};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use crate::proxy_credentials::Credentials;

/// The operator sends lists to this URL, through the proxy. No name server knows its host (RFC 2606).
pub const LIST_URL: &str = "http://logins.invalid/list";
/// The fewest characters that a key may have. Each lease holder has a signature, with which it could test
/// guesses of a short key.
pub const MIN_KEY_LENGTH: usize = 32;

/// The number of hexadecimal digits of the signature that go into the user name. squid caches the result of a login by its
/// user name, so that name must not be guessable.
const USERNAME_DIGITS: usize = 12;
/// The number of the signature's next digits, which are the password.
const PASSWORD_DIGITS: usize = 32;

/// How the clients of a proxy log in.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LoginKind {
    /// All holders get the same password, which outlives their leases.
    #[default]
    Shared,
    /// Each binding of a lease has its own login, which the machine refuses once the binding has ended.
    PerLease,
}

/// The key with which the logins of a proxy are signed. The debug format does not show it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct SigningKey(String);

/// The bindings of a proxy that have not ended. Each is known by its fencing token.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Bindings {
    /// All later bindings have higher tokens than this.
    pub last_token: i64,
    /// The tokens of the bindings that have not ended, in ascending order.
    #[serde(default)]
    pub live_tokens: Vec<i64>,
    /// The tokens of the latest bindings whose leases were revoked. The machine closes their tunnels at once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked_tokens: Vec<i64>,
}

/// What a machine must know to check logins.
#[derive(Serialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct LoginList {
    /// The uid of the Proxy whose logins the machine accepts.
    #[serde(rename = "proxyUID")]
    pub proxy_uid: String,
    /// `spec.allowedTargets`, as host names.
    pub allowed_targets: Vec<String>,
    /// `spec.deniedTargets`, as host names.
    pub denied_targets: Vec<String>,
    /// The bindings whose logins are valid, or `None` if they are unknown. The machine then keeps the bindings that it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bindings: Option<Bindings>,
    /// Whether the Proxy was deleted, which revokes all its bindings.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub proxy_deleted: bool,
}

impl Bindings {
    /// The bindings with these tokens, in any order.
    pub fn new(last_token: i64, mut live_tokens: Vec<i64>) -> Self {
        live_tokens.sort_unstable();
        live_tokens.dedup();
        Self {
            last_token,
            live_tokens,
            revoked_tokens: Vec::new(),
        }
    }

    /// The bindings of a proxy that will never be leased again.
    pub fn all_ended() -> Self {
        Self::new(i64::MAX, Vec::new())
    }

    /// Whether a machine with this list accepts the login of a binding. It also accepts bindings that are newer than the list.
    pub fn admits(&self, token: i64) -> bool {
        token > self.last_token || self.live_tokens.contains(&token)
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(redacted)")
    }
}

impl SigningKey {
    /// Creates a key from its text. Ignores white space at the ends, such as the line break of a file. Returns `None` if
    /// fewer than [`MIN_KEY_LENGTH`] characters remain.
    pub fn new(text: &str) -> Option<Self> {
        let text = text.trim();
        (text.chars().count() >= MIN_KEY_LENGTH).then(|| Self(text.to_owned()))
    }

    /// The key itself. Only the machine and Secrets may get it.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// The login of the binding with this fencing token.
    pub fn binding_login(&self, proxy_uid: &str, token: i64) -> Credentials {
        let token = token.to_string();
        let signature = self.sign(&["binding", proxy_uid, &token]);
        login(&token, proxy_uid, &signature)
    }

    /// A login that reaches only this host, whatever the machine's list says. `host` is as [`crate::target::host`] returns it.
    pub fn probe_login(&self, proxy_uid: &str, host: &str) -> Credentials {
        let signature = self.sign(&["probe", proxy_uid, host]);
        login("probe", proxy_uid, &signature)
    }

    /// The body of the request that sends a list. A machine keeps the list with the highest serial.
    pub fn signed_list(&self, list: &LoginList, serial: i64) -> String {
        let mut fields = serde_json::json!(list);
        fields["serial"] = serial.into();
        let text = fields.to_string();
        let signature = self.sign(&["list", &text]);
        format!("{signature}\n{text}")
    }

    /// The serial in a machine's answer to a list. Returns `None` unless the machine has signed it with this key.
    pub fn confirmed_serial(&self, answer: &str) -> Option<i64> {
        let (serial, signature) = answer.trim().split_once(' ')?;
        let signature = HEXLOWER.decode(signature.as_bytes()).ok()?;
        let expected = self.mac(&["serial", serial]);
        expected.verify_slice(&signature).ok()?;
        serial.parse().ok()
    }

    fn sign(&self, parts: &[&str]) -> String {
        HEXLOWER.encode(&self.mac(parts).finalize().into_bytes())
    }

    #[expect(clippy::expect_used, reason = "HMAC takes keys of any length")]
    fn mac(&self, parts: &[&str]) -> Hmac<Sha256> {
        let mut mac = Hmac::new_from_slice(self.0.as_bytes()).expect("any key fits");
        Mac::update(&mut mac, parts.join("\n").as_bytes());
        mac
    }
}

/// Builds a login. The first digits of the signature end the user name, and the next ones are the
/// password.
fn login(name: &str, proxy_uid: &str, signature: &str) -> Credentials {
    let (digits, rest) = signature.split_at(USERNAME_DIGITS);
    Credentials {
        username: format!("{name}.{proxy_uid}.{digits}"),
        password: rest[..PASSWORD_DIGITS].to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The signatures are from `printf 'binding\nuid-1\n7' | openssl dgst -sha256 -hmac KEY` and its like.
    fn key() -> SigningKey {
        SigningKey::new("0123456789abcdef0123456789abcdef\n").unwrap()
    }

    #[test]
    fn logins_have_the_digits_that_openssl_computes() {
        let text = |login: Credentials| format!("{}:{}", login.username, login.password);
        assert_eq!(
            text(key().binding_login("uid-1", 7)),
            "7.uid-1.3daddcc204c1:437b56fd7a954e20cd99a87c5c925420"
        );
        assert_eq!(
            text(key().probe_login("uid-1", "example.com")),
            "probe.uid-1.bb57d63f9b95:fc1b735ddf69c1d8583c4ce2260fe666"
        );
    }

    #[test]
    fn a_list_is_signed_as_it_is_sent() {
        let list = LoginList {
            proxy_uid: "u".into(),
            bindings: Some(Bindings::new(9, vec![7, 3])),
            ..LoginList::default()
        };
        let body = key().signed_list(&list, 5);
        let (signature, rest) = body.split_once('\n').unwrap();
        assert_eq!(
            rest,
            r#"{"proxyUID":"u","allowedTargets":[],"deniedTargets":[],"bindings":{"lastToken":9,"liveTokens":[3,7]},"serial":5}"#
        );
        assert_eq!(
            signature,
            "1547840709861195b1d348becc1cc2e42dd863f9363282377cc0da004ef3d839"
        );
    }

    #[test]
    fn only_a_signed_serial_counts_as_an_answer() {
        let signature = "930f63afbf4d61c5c59c155d78d670c5f09591463576736b44f64814e5ab341c";
        let read = |answer: &str| key().confirmed_serial(answer);
        assert_eq!(read(&format!("5 {signature}\n")), Some(5));
        assert_eq!(read(&format!("6 {signature}")), None);
        assert_eq!(read("5 "), None);
        assert_eq!(read("<html>It works</html>"), None);
    }

    #[test]
    fn a_short_key_is_refused_however_much_white_space_it_has() {
        assert_eq!(SigningKey::new(&format!("{:<40}", "short")), None);
    }
}

//! The rules of a proxy that checks a login for each lease, as `docs/reference/logins.md` describes them. This
//! module does no I/O.
//!
//! A *binding* is one assignment of a proxy to a lease, and has a rising number, its *token*. Its login is signed
//! with the machine's key. The operator has logins of its own for its probes, and sends the machine signed
//! *lists* that say which bindings are still live.
//!
//! This shares no code with the operator, so that tests notice if the operator departs from that page.

use std::{
    collections::BTreeSet,
    fmt::Write,
    net::{IpAddr, Ipv6Addr},
};

use aws_lc_rs::{constant_time::verify_slices_are_equal, hmac};
use serde::{Deserialize, Serialize};

use crate::model::{LeaseKey, ProxyAuth};

/// The number of a signature's digits that end the user name.
const USER_DIGITS: usize = 12;
/// The number of a signature's digits that form the password.
const PASSWORD_DIGITS: usize = 32;
/// The first part of a probe's user name, where that of a binding has its token.
const PROBE: &str = "probe";

/// The key that signs a machine's logins and lists.
#[derive(Debug)]
pub(crate) struct Key(hmac::Key);

/// The owner of a login that has the right signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Probe,
    Binding(Binding),
}

/// One assignment of a proxy to a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Binding {
    pub(crate) proxy_uid: String,
    pub(crate) token: u64,
}

/// What the operator tells a machine about its bindings and targets.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct List {
    #[serde(rename = "proxyUID")]
    proxy_uid: String,
    /// A newer list has a higher serial.
    pub(crate) serial: u64,
    #[serde(default)]
    allowed_targets: Vec<String>,
    #[serde(default)]
    denied_targets: Vec<String>,
    /// Which bindings have ended. `None` has the same effect as a last token of 0: none has ended.
    bindings: Option<Bindings>,
    #[serde(default)]
    proxy_deleted: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Bindings {
    /// The highest token that the operator knew of.
    last_token: u64,
    /// The tokens up to that one whose bindings have not ended.
    live_tokens: BTreeSet<u64>,
    /// The ended bindings whose tunnels are closed at once.
    #[serde(default)]
    revoked_tokens: BTreeSet<u64>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ListError {
    #[error("the list is not signed with the key of this machine")]
    Signature,
    #[error("the list is not valid: {0}")]
    Format(#[from] serde_json::Error),
}

impl Key {
    pub(crate) fn new(key: &LeaseKey) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key.0.trim().as_bytes()))
    }

    /// Returns the owner of a login, or `None` unless it is signed with this key. The user name is
    /// `TOKEN.PROXY_UID.DIGITS`, and the password continues those digits of the signature. A probe's login has
    /// [`PROBE`] for the token, and works only for one host.
    pub(crate) fn identify(&self, login: &ProxyAuth, host: &str) -> Option<Caller> {
        let (token, rest) = login.username.split_once('.')?;
        let (uid, digits) = rest.rsplit_once('.')?;
        let signature = if token == PROBE {
            self.sign(&[PROBE, uid, &normal_host(host)])
        } else {
            self.sign(&["binding", uid, token])
        };
        let expected = signature.get(..USER_DIGITS + PASSWORD_DIGITS)?;
        let given = format!("{digits}{}", login.password);
        if digits.len() != USER_DIGITS || !is_equal(given.as_bytes(), expected) {
            return None;
        }
        if token == PROBE {
            return Some(Caller::Probe);
        }
        Some(Caller::Binding(Binding {
            proxy_uid: uid.to_owned(),
            token: token.parse().ok()?,
        }))
    }

    /// Reads a list from the body of a request, whose first line is the signature of the rest.
    pub(crate) fn read_list(&self, body: &[u8]) -> Result<List, ListError> {
        let mut parts = body.splitn(2, |byte| *byte == b'\n');
        let signature = parts.next().unwrap_or_default();
        let rest = parts.next().unwrap_or_default();
        if !is_equal(signature, &self.sign(&[b"list".as_slice(), rest])) {
            return Err(ListError::Signature);
        }
        Ok(serde_json::from_slice(rest)?)
    }

    /// Returns the answer to a list, which says what serial the machine has now.
    pub(crate) fn receipt(&self, serial: u64) -> String {
        let serial = serial.to_string();
        format!("{serial} {}", self.sign(&["serial", &serial]))
    }

    /// Returns the HMAC of the parts, joined by line breaks, in hexadecimal digits.
    fn sign(&self, parts: &[impl AsRef<[u8]>]) -> String {
        let parts: Vec<&[u8]> = parts.iter().map(AsRef::as_ref).collect();
        let tag = hmac::sign(&self.0, &parts.join(&b'\n'));
        tag.as_ref().iter().fold(String::new(), |mut text, byte| {
            let _infallible = write!(text, "{byte:02x}");
            text
        })
    }
}

impl List {
    /// Returns the list to store when this one arrives at a machine that has `old`, or `None` if
    /// this one is not newer. A list that says nothing about bindings inherits those of `old`, if
    /// both are for the same proxy.
    pub(crate) fn replacing(mut self, old: Option<&Self>) -> Option<Self> {
        let Some(old) = old else { return Some(self) };
        if self.serial <= old.serial {
            return None;
        }
        if self.bindings.is_none() && self.proxy_uid == old.proxy_uid {
            self.bindings.clone_from(&old.bindings);
        }
        Some(self)
    }

    /// Whether a binding has ended, or belongs to another proxy. A binding whose token is above
    /// `last_token` is newer than this list, and so counts as live.
    pub(crate) fn has_ended(&self, binding: &Binding) -> bool {
        let is_live = match &self.bindings {
            Some(bindings) => {
                binding.token > bindings.last_token || bindings.live_tokens.contains(&binding.token)
            },
            None => binding.token > 0,
        };
        binding.proxy_uid != self.proxy_uid || !is_live
    }

    /// Whether a binding has ended, and its tunnels get no more time.
    pub(crate) fn is_revoked(&self, binding: &Binding) -> bool {
        let bindings = self.bindings.as_ref();
        let is_listed = bindings.is_some_and(|it| it.revoked_tokens.contains(&binding.token));
        let is_proxy_gone = self.proxy_deleted || binding.proxy_uid != self.proxy_uid;
        self.has_ended(binding) && (is_listed || is_proxy_gone)
    }

    /// Whether the lists of targets forbid this host.
    pub(crate) fn forbids(&self, host: &str) -> bool {
        let host = normal_host(host);
        let is_in = |entries: &[String]| entries.iter().any(|entry| includes(entry, &host));
        let is_allowed = self.allowed_targets.is_empty() || is_in(&self.allowed_targets);
        is_in(&self.denied_targets) || !is_allowed
    }
}

/// Says whether a login claims to be that of a probe. It cannot be checked before the host is known.
pub(crate) fn names_a_probe(login: &ProxyAuth) -> bool {
    login.username.split('.').next() == Some(PROBE)
}

/// Returns the form of a host that is signed and compared.
pub(crate) fn normal_host(host: &str) -> String {
    let bare = host.trim_matches(['[', ']']).trim_end_matches('.');
    match bare.parse::<Ipv6Addr>() {
        Ok(address) => address.to_string(),
        Err(_) => bare.to_ascii_lowercase(),
    }
}

/// Whether `host` is the entry of a target list, or a subdomain of the entry. An IP address has to
/// match exactly.
fn includes(entry: &str, host: &str) -> bool {
    match host.strip_suffix(&normal_host(entry)) {
        Some("") => true,
        Some(subdomain) => subdomain.ends_with('.') && host.parse::<IpAddr>().is_err(),
        None => false,
    }
}

/// Compares in constant time.
fn is_equal(given: &[u8], expected: &str) -> bool {
    verify_slices_are_equal(given, expected.as_bytes()).is_ok()
}

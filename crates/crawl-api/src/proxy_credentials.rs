//! Decides which proxies may use the credentials in a Secret, and writes credentials into a proxy's
//! URL.

use std::fmt;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::endpoint::Endpoint;
use crate::names;
use crate::proxy::SecretVersion;

/// Matches every host.
const WILDCARD: &str = "*";
/// All characters but the unreserved ones of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The user name and password that a proxy needs from its clients. The debug format does not show them.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Credentials {
    /// The user name.
    pub username: String,
    /// The password.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(redacted)")
    }
}

impl Credentials {
    /// The URL of a proxy with user name and password.
    pub fn url(&self, endpoint: &Endpoint) -> String {
        let url = endpoint.to_string();
        let address = url.split_once("://").map_or("", |(_, address)| address);
        let username = utf8_percent_encode(&self.username, RESERVED);
        let password = utf8_percent_encode(&self.password, RESERVED);
        format!("{}://{username}:{password}@{address}", endpoint.scheme)
    }
}

/// The hosts that may receive the credentials of a Secret, by its annotation
/// [`ANNOTATION_ALLOWED_HOSTS`](names::ANNOTATION_ALLOWED_HOSTS). Invalid ones are ignored.
pub fn allowed_hosts(secret: &Secret) -> Vec<&str> {
    secret
        .annotations()
        .get(names::ANNOTATION_ALLOWED_HOSTS)
        .into_iter()
        .flat_map(|hosts| hosts.split(','))
        .map(str::trim)
        .filter(|host| is_pattern(host))
        .collect()
}

/// The only endpoint that may receive the credentials of a Secret, if a pool has created the Secret from a line of a
/// vendor's list of proxies.
pub fn issued_for(secret: &Secret) -> Option<&str> {
    let endpoint = secret.annotations().get(names::ANNOTATION_ISSUED_FOR);
    endpoint.map(String::as_str)
}

/// Whether the Secret allows its credentials to be used for a proxy. `endpoint` is `None` for a Managed proxy.
///
/// The credentials from a line of a list go only to the scheme, host and port of that line. For all other Secrets,
/// [`allows_proxy`] decides.
pub fn allows_endpoint(secret: &Secret, proxy_uid: &str, endpoint: Option<&Endpoint>) -> bool {
    match issued_for(secret) {
        Some(issued_for) => endpoint.is_some_and(|endpoint| endpoint.to_string() == issued_for),
        None => allows_proxy(secret, proxy_uid, endpoint.map(|endpoint| &*endpoint.host)),
    }
}

/// Whether the Secret allows its credentials to be sent to a host. This is only a part of the check, so most callers need
/// [`allows_endpoint`].
///
/// Whoever creates a Proxy can refer to any Secret of the namespace, so the Secret has to name the host that may
/// receive them. `host` is `None` for a Managed proxy: its instance could send them anywhere, so every host has to
/// be allowed, unless the operator generated the credentials for this Proxy. An External proxy gets no such
/// exception, because its endpoint can be changed.
pub fn allows_proxy(secret: &Secret, proxy_uid: &str, host: Option<&str>) -> bool {
    let allowed = allowed_hosts(secret);
    if allowed.contains(&WILDCARD) {
        return true;
    }
    match host {
        Some(host) => allowed.iter().any(|pattern| matches(pattern, host)),
        None => is_controlled_by(secret, proxy_uid),
    }
}

/// Whether the operator created the Secret for this Proxy.
pub fn is_controlled_by(secret: &Secret, proxy_uid: &str) -> bool {
    secret
        .owner_references()
        .iter()
        .any(|owner| owner.controller == Some(true) && owner.uid == proxy_uid)
}

/// The name of the Secret in which the operator keeps a copy of the credentials that the instance of a Managed proxy accepts.
pub fn copy_name(proxy: &str) -> String {
    format!("{proxy}-instance-auth")
}

/// The value of [`ANNOTATION_COPY_OF`](names::ANNOTATION_COPY_OF) for credentials from this version of a Secret.
pub fn copy_annotation(original: &SecretVersion) -> String {
    format!("{}/{}", original.name, original.resource_version)
}

/// Where the credentials in a Secret come from, if it is the copy that the operator has made for this Proxy.
pub fn original_of(copy: &Secret, proxy_uid: &str) -> Option<SecretVersion> {
    let original = copy.annotations().get(names::ANNOTATION_COPY_OF)?;
    let (name, resource_version) = original.split_once('/')?;
    is_controlled_by(copy, proxy_uid).then(|| SecretVersion {
        name: name.into(),
        resource_version: resource_version.into(),
    })
}

/// Whether an entry of the allowed hosts has only characters of host names and `*`. Other
/// characters are unsafe, because error messages put the entry into a shell command.
fn is_pattern(host: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "*.-_:".contains(c);
    !host.is_empty() && host.chars().all(is_allowed)
}

/// Whether a host matches an allowed one. `*.example.com` stands for every name below example.com.
fn matches(pattern: &str, host: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    let host = host.to_ascii_lowercase();
    match pattern.strip_prefix(WILDCARD) {
        Some(domain) => domain.starts_with('.') && host.ends_with(domain),
        None => pattern == host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::Scheme;

    fn credentials(username: &str, password: &str) -> Credentials {
        Credentials {
            username: username.into(),
            password: password.into(),
        }
    }

    #[test]
    fn user_name_and_password_are_encoded() {
        let mut endpoint = Endpoint {
            scheme: Scheme::Http,
            host: "203.0.113.7".into(),
            port: 3128,
        };
        assert_eq!(
            credentials("customer-x", "p@ss:w/rd%é").url(&endpoint),
            "http://customer-x:p%40ss%3Aw%2Frd%25%C3%A9@203.0.113.7:3128"
        );
        endpoint.scheme = Scheme::Socks5;
        endpoint.host = "2001:db8::7".into();
        assert_eq!(
            credentials("u", "").url(&endpoint),
            "socks5://u:@[2001:db8::7]:3128"
        );
    }
}

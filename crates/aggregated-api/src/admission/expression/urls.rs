//! The URL functions of CEL expressions, such as `url(text).getHost()`, which read URLs as Go does.
//!
//! Those of the crate kube-cel read them as a browser does: they drop the port 443, and give `/path` a host.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use kube_cel::cel::Value;
use kube_cel::cel::objects::{Key, Opaque};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use regex::{Captures, Regex};

use super::value::{self, EvalResult, downcast, failed, no_overload};

const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// Splits a URL reference, as in appendix B of RFC 3986. Its groups are the scheme, the authority, the path and the query.
const PARTS: &str = r"^(?:([a-zA-Z][a-zA-Z0-9+.-]*):)?(?://([^/?#]*))?([^?#]*)(?:\?([^#]*))?";
/// The part between `//` and the path. Its groups are the host with its port, an IPv6 address, a host name, and the port.
const AUTHORITY: &str = r"^(?:[0-9A-Za-z._:~!$&'()*+,;=%@-]*@)?((?:\[([0-9A-Fa-f:.]+)\]|([0-9A-Za-z._~!$&'()*+,;=[^\x00-\x7f]-]*))(?::([0-9]*))?)$";

static PATTERNS: LazyLock<Option<(Regex, Regex)>> =
    LazyLock::new(|| Regex::new(PARTS).ok().zip(Regex::new(AUTHORITY).ok()));

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Url {
    scheme: String,
    /// The host with its port, whereas `hostname` has neither a port nor the brackets of an IPv6 address.
    host: String,
    hostname: String,
    port: String,
    path: String,
    query: String,
}

impl Opaque for Url {
    fn runtime_type_name(&self) -> &'static str {
        "kubernetes.URL"
    }
}

impl Url {
    /// Parses an absolute URL or an absolute path. Returns `None` for anything else.
    fn parse(text: &str) -> Option<Self> {
        let (parts, authority) = PATTERNS.as_ref()?;
        let parts = parts.captures(text)?;
        let scheme = group(&parts, 1);
        let path = group(&parts, 3);
        let query = group(&parts, 4);
        let authority = authority.captures(group(&parts, 2))?;
        let host = group(&authority, 1);
        let ip = group(&authority, 2);
        let name = group(&authority, 3);
        let port = group(&authority, 4);
        // In `mailto:a`, what follows the scheme is no path.
        let path = if path.starts_with('/') { path } else { "" };
        let is_escape = |rest: &str| {
            rest.get(..2)
                .is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()))
        };
        let is_absolute = !scheme.is_empty() || text.starts_with('/');
        let is_valid = is_absolute
            && !text.contains(|c: char| c.is_ascii_control())
            && path.split('%').skip(1).all(is_escape);
        is_valid.then(|| Self {
            scheme: scheme.to_ascii_lowercase(),
            host: host.to_owned(),
            hostname: [ip, name].concat(),
            port: port.to_owned(),
            path: utf8_percent_encode(path, ESCAPED_IN_PATH).to_string(),
            query: query.to_owned(),
        })
    }

    /// The approximate size of the URL, for the cost of an expression.
    pub(super) fn bytes(&self) -> usize {
        // `hostname` and `port` repeat the text of `host`.
        2 * self.host.len() + self.scheme.len() + self.path.len() + self.query.len()
    }

    /// The values of each query parameter. Like Go, it skips pairs that contain a semicolon.
    fn query(&self) -> Value {
        let mut values: HashMap<Key, Vec<Value>> = HashMap::new();
        let pairs = self.query.split('&').filter(|pair| !pair.contains(';'));
        for (name, value) in pairs.flat_map(|pair| url::form_urlencoded::parse(pair.as_bytes())) {
            values
                .entry((*name).into())
                .or_default()
                .push((*value).into());
        }
        value::map(
            values
                .into_iter()
                .map(|(name, all)| (name, value::list(all)))
                .collect(),
        )
    }
}

/// The text of a capture group. It is empty if the group did not match.
fn group<'a>(captures: &Captures<'a>, index: usize) -> &'a str {
    captures.get(index).map_or("", |found| found.as_str())
}

/// Calls a function of URLs. Returns `None` if there is none of this name.
pub(super) fn call(name: &str, operands: &[Value]) -> Option<EvalResult> {
    let get = |part: fn(&Url) -> Value| {
        operands
            .first()
            .and_then(downcast)
            .map(part)
            .ok_or_else(no_overload)
    };
    Some(match (name, operands) {
        ("isURL", [Value::String(text)]) => Ok(Url::parse(text).is_some().into()),
        ("url", [Value::String(text)]) => Url::parse(text)
            .map(|url| Value::Opaque(Arc::new(url)))
            .ok_or_else(|| failed("URL parse error during conversion from string")),
        ("isURL" | "url", _) => Err(no_overload()),
        ("getScheme", _) => get(|url| url.scheme.as_str().into()),
        ("getHost", _) => get(|url| url.host.as_str().into()),
        ("getHostname", _) => get(|url| url.hostname.as_str().into()),
        ("getPort", _) => get(|url| url.port.as_str().into()),
        ("getEscapedPath", _) => get(|url| url.path.as_str().into()),
        ("getQuery", _) => get(Url::query),
        _ => return None,
    })
}

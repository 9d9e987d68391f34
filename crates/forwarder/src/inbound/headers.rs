//! Chooses the headers of plain HTTP that the forwarder passes on, in requests and in responses.
//!
//! They keep their order and case, and no `Via` is added, because it would reveal the proxy to the site.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::blocks::BLOCK_HEADER;
use crate::fleet::{EXIT_HEADER, EXIT_IP_HEADER, MOVED_HEADER};

/// The headers that are dropped, because they concern one connection (RFC 9110, section 7.6.1) or only the forwarder may
/// set them. `Transfer-Encoding` stays, because hyper frames the body by it.
const NOT_PASSED_ON: [&str; 13] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authentication-info",
    "proxy-authorization",
    "proxy-connection",
    "proxy-status",
    "te",
    "upgrade",
    BLOCK_HEADER,
    EXIT_HEADER,
    EXIT_IP_HEADER,
    MOVED_HEADER,
];

/// Returns the names that are listed in the header `Connection`.
fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
}

pub(super) fn wants_upgrade(headers: &HeaderMap) -> bool {
    headers.contains_key(header::UPGRADE)
        && connection_options(headers).any(|option| option.eq_ignore_ascii_case("upgrade"))
}

/// Returns the headers to pass on. They are copied, because `HeaderMap::remove` would change the order, by which sites
/// recognize browsers.
pub(super) fn passed_on(headers: &HeaderMap, is_upgrade: bool) -> HeaderMap {
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    let mut kept = HeaderMap::with_capacity(headers.len() + 2);
    for (name, value) in headers {
        let mut dropped = NOT_PASSED_ON.into_iter().chain(connection_options(headers));
        let is_kept = match *name {
            header::TRANSFER_ENCODING => true,
            header::CONTENT_LENGTH => !is_chunked,
            header::UPGRADE => is_upgrade,
            _ => !dropped.any(|other| name.as_str().eq_ignore_ascii_case(other)),
        };
        if is_kept {
            kept.append(name, value.clone());
        } else if is_upgrade && name == header::CONNECTION {
            kept.insert(name, HeaderValue::from_static("Upgrade"));
        }
    }
    kept
}

/// Adds the forwarder's own headers. An invalid name or value would be left out.
pub(super) fn add(
    headers: &mut HeaderMap,
    own: impl IntoIterator<Item = (&'static str, impl AsRef<str>)>,
) {
    for (name, value) in own {
        let value = HeaderValue::from_bytes(value.as_ref().as_bytes());
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), value) {
            headers.insert(name, value);
        }
    }
}

/// The size of the names and values.
pub(super) fn count_bytes(headers: &HeaderMap) -> usize {
    headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum()
}

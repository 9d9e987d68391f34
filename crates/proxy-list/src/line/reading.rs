//! Splits a proxy without its scheme into host, port and login, in each order that vendors use. Each way to split it is a
//! *reading*. The caller checks the hosts and ports, chooses a reading, and then has its login checked here.

use crawl_api::proxy_credentials::Credentials;
use percent_encoding::percent_decode_str;

use super::{is_separator, mentions_proxy};
use crate::{Unused, fields};

/// One way to split a proxy into its parts.
pub(super) struct Reading<'a> {
    pub(super) host: &'a str,
    pub(super) port: &'a str,
    pub(super) login: Login<'a>,
}

/// The `user:password` of a reading.
#[derive(Clone, Copy)]
pub(super) enum Login<'a> {
    None,
    /// It comes before an `@`, as in a URL, and so may be percent-encoded.
    BeforeAt(&'a str),
    /// It stands elsewhere, and is taken as it is.
    Literal(&'a str),
}

/// The ways to split a proxy without its scheme. That of a URL is the first.
pub(super) fn readings(text: &str) -> Vec<Reading<'_>> {
    [
        read_as_url(text),
        read_host_first(text),
        read_host_last(text),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Splits `user:password@host:port`. The password may contain any character, also an unescaped `@`.
fn read_as_url(text: &str) -> Option<Reading<'_>> {
    let url = text.strip_suffix('/').unwrap_or(text);
    let (login, address) = url.rsplit_once('@')?;
    let (host, port) = address.rsplit_once(':')?;
    Some(Reading {
        host,
        port,
        login: Login::BeforeAt(login),
    })
}

/// Splits `host:port`, `host:port:user:password` or `host:port@user:password`.
fn read_host_first(text: &str) -> Option<Reading<'_>> {
    // The search for the host's end begins after the brackets of an IPv6 address, which has colons of its own.
    let search_from = if text.starts_with('[') {
        text.find(']').unwrap_or(0)
    } else {
        0
    };
    let colon = search_from + text[search_from..].find(':')?;
    let host = &text[..colon];
    let after_host = &text[colon + 1..];
    let (port, login) = match after_host.split_once([':', '@']) {
        None => (
            after_host.strip_suffix('/').unwrap_or(after_host),
            Login::None,
        ),
        // Both the user name and the password are empty.
        Some((port, ":")) => (port, Login::None),
        Some((port, login)) if login.contains(':') => (port, Login::Literal(login)),
        Some(_) => return None,
    };
    Some(Reading { host, port, login })
}

/// Splits `user:password:host:port`.
fn read_host_last(text: &str) -> Option<Reading<'_>> {
    let (before_port, port) = text.rsplit_once(':')?;
    let has_ipv6_host = before_port.ends_with(']');
    let colon = before_port.rfind(if has_ipv6_host { ":[" } else { ":" })?;
    let login = &before_port[..colon];
    if !login.contains(':') {
        return None;
    }
    Some(Reading {
        host: &before_port[colon + 1..],
        port,
        login: Login::Literal(login),
    })
}

impl Login<'_> {
    /// Splits the login into user name and password, and refuses it if it could be meant in another way.
    pub(super) fn credentials(self, has_scheme: bool) -> Result<Option<Credentials>, Unused> {
        let (Self::BeforeAt(login) | Self::Literal(login)) = self else {
            return Ok(None);
        };
        let (username, password) = login.split_once(':').unwrap_or((login, ""));
        let (username, password) = fields::trim_login(username, password);
        if mentions_proxy(password) {
            return Err(Unused::Several);
        }
        let decode = |text| {
            let decoded = percent_decode_str(text).decode_utf8();
            decoded.map_err(|_| Unused::Characters)
        };
        // With a scheme this is a URL, whose login is percent-encoded. Without one, we cannot know whether it is.
        if matches!(self, Self::BeforeAt(_)) {
            if has_scheme {
                return fields::credentials(&decode(username)?, &decode(password)?).map(Some);
            } else if decode(login).as_deref() != Ok(login) {
                return Err(Unused::AmbiguousPercent);
            }
        }
        // Outside a URL, nothing marks where the login begins and ends, so it may include a note or another column by mistake.
        if username.contains([' ', '\t', ',', '|']) || fields::is_protocol(username) {
            return Err(Unused::NoHeader);
        }
        let mut columns = password.split(|c| c == ':' || is_separator(c)).skip(1);
        if password.contains(char::is_whitespace) || columns.any(fields::is_protocol) {
            return Err(Unused::AmbiguousPassword);
        }
        fields::credentials(username, password).map(Some)
    }
}

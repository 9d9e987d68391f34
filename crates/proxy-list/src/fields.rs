//! Checks the scheme, host, port and login of a proxy in a vendor's list, for all formats of lists. An error is an [`Unused`],
//! which says why the line cannot be used.

use std::net::{IpAddr, Ipv6Addr};

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy_credentials::Credentials;

use super::Unused;

/// Removes whitespace from both ends, and the invisible characters that joined files and text from web pages have.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\u{200b}\u{1a}".contains(c))
}

/// Trims the user name and the password if the user name has spaces around it. Otherwise the file does not pad its values, so
/// spaces around the password are kept as a part of it.
pub(super) fn trim_login<'a>(username: &'a str, password: &'a str) -> (&'a str, &'a str) {
    if trim(username) == username {
        (username, password)
    } else {
        (trim(username), trim(password))
    }
}

/// Refuses a value in which the file had bytes that are not UTF-8.
fn check_encoding(value: &str) -> Result<(), Unused> {
    if value.contains(char::REPLACEMENT_CHARACTER) {
        return Err(Unused::Encoding);
    }
    Ok(())
}

/// Parses the name of a proxy protocol, in upper or lower case.
pub fn parse_scheme(scheme: &str) -> Result<Scheme, Unused> {
    check_encoding(scheme)?;
    match scheme.to_ascii_lowercase().as_str() {
        "http" => Ok(Scheme::Http),
        "https" => Ok(Scheme::Https),
        "socks5" | "socks5h" => Ok(Scheme::Socks5),
        _ => Err(Unused::Scheme),
    }
}

/// Whether the word names a proxy protocol, supported or not.
pub(super) fn is_protocol(word: &str) -> bool {
    let others = ["socks", "socks4", "socks4a"];
    parse_scheme(word).is_ok() || others.iter().any(|other| word.eq_ignore_ascii_case(other))
}

pub(super) fn endpoint(scheme: Scheme, host: &str, port: &str) -> Result<Endpoint, Unused> {
    Ok(Endpoint {
        scheme,
        host: parse_host(host)?,
        port: parse_port(port)?,
    })
}

/// Checks a host, and returns it in lower case and without brackets.
fn parse_host(host: &str) -> Result<String, Unused> {
    check_encoding(host)?;
    let address = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let is_valid = if let Some(address) = address {
        address.parse::<Ipv6Addr>().is_ok()
    } else {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        (1..=253).contains(&host.len()) && host.chars().all(is_allowed)
    };
    is_valid
        .then(|| address.unwrap_or(host).to_ascii_lowercase())
        .ok_or(Unused::Host)
}

pub(super) fn parse_port(port: &str) -> Result<u16, Unused> {
    check_encoding(port)?;
    let is_number = port.bytes().all(|byte| byte.is_ascii_digit());
    port.parse()
        .ok()
        .filter(|port| is_number && *port > 0)
        .ok_or(Unused::Port)
}

pub(super) fn credentials(username: &str, password: &str) -> Result<Credentials, Unused> {
    check_encoding(username)?;
    check_encoding(password)?;
    if username.contains(char::is_control) || password.contains(char::is_control) {
        return Err(Unused::Characters);
    }
    // A colon ends the user name in HTTP.
    if username.is_empty() || username.contains(':') {
        return Err(Unused::Username);
    }
    Ok(Credentials {
        username: username.to_owned(),
        password: password.to_owned(),
    })
}

/// How certain it is that a text is a host and not a user name, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostKind {
    /// Anything else, such as `squid`.
    Word,
    /// A name with a domain, or `localhost`.
    Domain,
    /// An IP address.
    Address,
}

impl HostKind {
    pub(super) fn of(host: &str) -> Self {
        let labels = host.trim_end_matches('.').rsplit_once('.');
        let has_domain = labels.is_some_and(|(_, last)| last.starts_with(char::is_alphabetic));
        if host.parse::<IpAddr>().is_ok() {
            Self::Address
        } else if has_domain || host == "localhost" {
            Self::Domain
        } else {
            Self::Word
        }
    }
}

//! Parses a list of endpoints. Pure.
//!
//! An error names the line by its number and never quotes it, because lines contain passwords.

use std::collections::HashMap;
use std::fmt;

use crawl_api::endpoint::{Endpoint, Scheme};
use percent_encoding::percent_decode_str;

use crawl_api::proxy_credentials::Credentials;

/// A line of the list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ListedEndpoint {
    pub endpoint: Endpoint,
    pub credentials: Option<Credentials>,
}

/// A line that is not used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UnusedLine {
    /// Counts from 1.
    pub number: usize,
    pub reason: Unused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unused {
    #[error("it is not scheme://user:password@host:port")]
    Format,
    #[error("its scheme is not http, https or socks5")]
    Scheme,
    #[error("its host is not a DNS name or an IP address")]
    Host,
    #[error("its port is not a number from 1 to 65535")]
    Port,
    #[error("its user name is empty, or contains a colon")]
    Username,
    #[error("its user name or password contains control characters, or is not UTF-8")]
    Characters,
    #[error("it repeats line {0}")]
    Repeats(usize),
}

impl fmt::Display for UnusedLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.number, self.reason)
    }
}

/// Parses a list. Empty lines, and lines that begin with `#`, are comments.
pub(super) fn parse(text: &str) -> (Vec<ListedEndpoint>, Vec<UnusedLine>) {
    let mut endpoints = Vec::new();
    let mut unused = Vec::new();
    let mut numbers = HashMap::new();
    // Windows' Notepad writes a byte order mark.
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    for (line, number) in lines.zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let parsed = parse_line(line).and_then(|listed| match numbers.get(&listed) {
            Some(first) => Err(Unused::Repeats(*first)),
            None => Ok(listed),
        });
        match parsed {
            Ok(listed) => {
                numbers.insert(listed.clone(), number);
                endpoints.push(listed);
            },
            Err(reason) => unused.push(UnusedLine { number, reason }),
        }
    }
    (endpoints, unused)
}

fn parse_line(line: &str) -> Result<ListedEndpoint, Unused> {
    let (scheme, rest) = line.split_once("://").ok_or(Unused::Format)?;
    let scheme = match scheme.to_ascii_lowercase().as_str() {
        "http" => Scheme::Http,
        "https" => Scheme::Https,
        "socks5" => Scheme::Socks5,
        _ => return Err(Unused::Scheme),
    };
    // Passwords may contain any character, also an unescaped @.
    let (login, address) = match rest.rsplit_once('@') {
        Some((login, address)) => (Some(login), address),
        None => (None, rest),
    };
    let address = address.strip_suffix('/').unwrap_or(address);
    let (host, port) = address.rsplit_once(':').ok_or(Unused::Format)?;
    Ok(ListedEndpoint {
        endpoint: Endpoint {
            scheme,
            host: parse_host(host)?,
            port: parse_port(port)?,
        },
        credentials: login.map(parse_login).transpose()?,
    })
}

fn parse_host(host: &str) -> Result<String, Unused> {
    let address = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let is_valid = if let Some(address) = address {
        address.parse::<std::net::Ipv6Addr>().is_ok()
    } else {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        (1..=253).contains(&host.len()) && host.chars().all(is_allowed)
    };
    is_valid
        .then(|| address.unwrap_or(host).to_ascii_lowercase())
        .ok_or(Unused::Host)
}

fn parse_port(port: &str) -> Result<u16, Unused> {
    let is_number = port.bytes().all(|byte| byte.is_ascii_digit());
    let port = port.parse().ok().filter(|port| is_number && *port > 0);
    port.ok_or(Unused::Port)
}

fn parse_login(login: &str) -> Result<Credentials, Unused> {
    let (username, password) = login.split_once(':').unwrap_or((login, ""));
    let credentials = Credentials {
        username: decode(username)?,
        password: decode(password)?,
    };
    // A colon ends the user name in HTTP.
    if credentials.username.is_empty() || credentials.username.contains(':') {
        return Err(Unused::Username);
    }
    Ok(credentials)
}

/// Decodes `%40` and the like.
fn decode(text: &str) -> Result<String, Unused> {
    let decoded = percent_decode_str(text).decode_utf8();
    let decoded = decoded.map_err(|_| Unused::Characters)?;
    if decoded.chars().any(char::is_control) {
        return Err(Unused::Characters);
    }
    Ok(decoded.into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn listed(
        scheme: Scheme,
        host: &str,
        port: u16,
        login: Option<(&str, &str)>,
    ) -> ListedEndpoint {
        ListedEndpoint {
            endpoint: Endpoint {
                scheme,
                host: host.into(),
                port,
            },
            credentials: login.map(|(username, password)| Credentials {
                username: username.into(),
                password: password.into(),
            }),
        }
    }

    #[test]
    fn each_line_is_an_endpoint_and_comments_are_skipped() {
        let text = "\u{feff}# bought in May\r\n\
                    http://me:secret@203.0.113.7:3128\r\n\
                    \n  socks5://me:p%40ss@Gate.vendor.example:1080/  \n\
                    https://key:@[2001:DB8::7]:443\n\
                    http://a:b:c@/d@h:1\n\
                    http://203.0.113.9:80\n";
        let (endpoints, unused) = parse(text);
        assert_eq!(unused, []);
        assert_eq!(
            endpoints,
            [
                listed(Scheme::Http, "203.0.113.7", 3128, Some(("me", "secret"))),
                listed(
                    Scheme::Socks5,
                    "gate.vendor.example",
                    1080,
                    Some(("me", "p@ss"))
                ),
                listed(Scheme::Https, "2001:db8::7", 443, Some(("key", ""))),
                listed(Scheme::Http, "h", 1, Some(("a", "b:c@/d"))),
                listed(Scheme::Http, "203.0.113.9", 80, None),
            ]
        );
    }

    #[test]
    fn errors_name_the_line_and_the_others_are_used() {
        let text = "# all wrong but two\n\
                    203.0.113.7:3128:me:hunter2\n\
                    ftp://me:hunter2@h:1\n\
                    http://me:hunter2@h\n\
                    http://me:hunter2@h:0\n\
                    http://me:hunter2@h:+1\n\
                    http://me:hunter2@h/x:1\n\
                    http://:hunter2@h:1\n\
                    http://m%3Ae:hunter2@h:1\n\
                    http://me:hunter2%0A@h:1\n\
                    http://me:hunter2@h:1\n\
                    HTTP://me:hunter2@H:1\n\
                    http://me:hunter3@h:1\n";
        let (endpoints, unused) = parse(text);
        assert_eq!(endpoints.len(), 2, "{endpoints:?}");
        let reasons: Vec<_> = unused
            .iter()
            .map(|line| (line.number, line.reason))
            .collect();
        assert_eq!(
            reasons,
            [
                (2, Unused::Format),
                (3, Unused::Scheme),
                (4, Unused::Format),
                (5, Unused::Port),
                (6, Unused::Port),
                (7, Unused::Host),
                (8, Unused::Username),
                (9, Unused::Username),
                (10, Unused::Characters),
                (12, Unused::Repeats(11)),
            ]
        );
        assert_eq!(unused[9].to_string(), "line 12: it repeats line 11");
    }

    proptest! {
        /// Whatever is in a line, neither an error nor the debug format shows it.
        #[test]
        fn no_message_quotes_a_line(text in "(http://)?[a-z:/@.%]{0,12}hunter2[a-z0-9:/@.%]{0,12}") {
            let (endpoints, unused) = parse(&text);
            let unused: String = unused.iter().map(ToString::to_string).collect();
            prop_assert!(!unused.contains("hunter2"), "{unused}");
            let logins: Vec<_> = endpoints.iter().map(|listed| &listed.credentials).collect();
            prop_assert!(!format!("{logins:?}").contains("hunter2"), "{logins:?}");
        }
    }
}

//! Parses a line of a proxy list that no header describes.
//!
//! Vendors write the parts in different orders, such as `host:port:user:password` and `user:password@host:port`. Each way
//! to split a text is a *reading*. All are tried, and the one whose host looks most like a host wins: an IP address before
//! a name with a domain, and that before a mere word.

use std::net::Ipv6Addr;
use std::sync::LazyLock;

use crawl_api::endpoint::Scheme;
use crawl_api::proxy_credentials::Credentials;
use percent_encoding::percent_decode_str;
use regex::Regex;

use super::fields::{self, HostKind};
use super::{ListedEndpoint, Parsed, Unused, table};

/// Parses a line, which may have several proxies and may end with a comment. `scheme` is for proxies that name none.
pub(super) fn parse(line: &str, scheme: Scheme) -> Vec<Parsed> {
    let line = without_comment(line, scheme);
    let parts: Vec<_> = line
        .split(is_separator)
        .filter(|part| !part.is_empty())
        .map(|part| parse_proxy(part, scheme))
        .collect();
    let proxies = parts.iter().filter(|part| is_certain(part)).count();
    let has_only_proxies = proxies > 0 && proxies == parts.len();
    if has_only_proxies && !ends_in_password(line, &parts) {
        return parts;
    }
    if proxies > 1 {
        return vec![Err(Unused::Several)];
    }
    // The separators are part of a single proxy, or else they divide it into columns.
    let as_columns = |error| table::read_without_header(line, scheme).unwrap_or(Err(error));
    vec![parse_proxy(line, scheme).or_else(as_columns)]
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || table::DELIMITERS.contains(&c)
}

/// Whether separators after the only proxy of a line belong to its password.
fn ends_in_password(line: &str, parts: &[Parsed]) -> bool {
    parts.len() == 1 && line.ends_with(is_separator) && parse_proxy(line, Scheme::Http).is_ok()
}

/// Whether this is certainly a proxy, because its host is more than a mere word.
fn is_certain(parsed: &Parsed) -> bool {
    matches!(parsed, Ok(listed) if host_kind(listed) > HostKind::Word)
}

fn host_kind(listed: &ListedEndpoint) -> HostKind {
    HostKind::of(&listed.endpoint.host)
}

/// Removes a comment from the end of a line, unless its `#` or `//` seems to be part of a password.
fn without_comment(line: &str, scheme: Scheme) -> &str {
    let mut splits = line.match_indices(char::is_whitespace);
    let start = splits.find(|(index, space)| {
        let rest = &line[index + space.len()..];
        rest.starts_with('#') || rest.starts_with("//")
    });
    let Some((start, _)) = start else { return line };
    let before = line[..start].trim_end();
    let is_in_password =
        parse_proxy(line, scheme).is_ok() && !is_certain(&parse_proxy(before, scheme));
    if is_in_password { line } else { before }
}

/// Whether the text contains the start of a proxy's URL, or a host with a port.
pub(super) fn mentions_proxy(text: &str) -> bool {
    #[expect(clippy::expect_used, reason = "the pattern is constant")]
    static PROXY: LazyLock<Regex> = LazyLock::new(|| {
        // A scheme, or else an IPv4 address, a domain or the end of an IPv6 address that two digits of a port follow.
        let pattern = r"(?i-u)(https?|socks5h?)://|(\d(\.\d+){3}|\w\.[a-z]{2,}|:[\da-f]+\]):\d\d";
        Regex::new(pattern).expect("a valid pattern")
    });
    PROXY.is_match(text)
}

/// Parses one proxy in any notation.
pub(super) fn parse_proxy(text: &str, default: Scheme) -> Parsed {
    let text = without_link(unquote(text)?)?;
    let prefix = text.split_once("://");
    let (scheme, rest) = match prefix.filter(|(scheme, _)| !scheme.contains(':')) {
        Some((scheme, rest)) => (Some(fields::parse_scheme(scheme)?), rest),
        None => (None, text),
    };
    // `fitting` collects the readings with a valid host and port, each as the kind of its host, its endpoint and its login.
    let mut fitting = Vec::new();
    let mut error = None;
    for Reading { host, port, login } in readings(rest) {
        match fields::endpoint(scheme.unwrap_or(default), host, port) {
            Ok(endpoint) => fitting.push((HostKind::of(&endpoint.host), endpoint, login)),
            // An IP address with an invalid port is an error. Otherwise a later reading could take the login for
            // the address, which is not kept secret.
            Err(reason) if HostKind::of(host) == HostKind::Address && fitting.is_empty() => {
                error = Some(reason);
                break;
            },
            Err(reason) => error = error.or(Some(reason)),
        }
    }
    let best = fitting.iter().map(|(kind, ..)| *kind).max();
    // With a scheme, the reading as a URL wins, unless it has an IP address as its user name and a mere word as its host.
    let is_url = match fitting.first() {
        Some((kind, _, Login::BeforeAt(_))) => {
            let seems_reversed = *kind == HostKind::Word && best == Some(HostKind::Address);
            scheme.is_some() && !seems_reversed
        },
        Some(_) | None => false,
    };
    if is_url {
        fitting.truncate(1);
    } else {
        fitting.retain(|(kind, ..)| Some(*kind) == best);
    }
    // Exactly one reading must be left. Otherwise the error names the most likely cause.
    match &fitting[..] {
        [] | [(HostKind::Word, ..), ..] if !is_url && has_bare_ipv6(rest) => Err(Unused::Brackets),
        [] if scheme.is_some() && is_page(rest) => Err(Unused::PageUrl),
        [] => Err(error.unwrap_or(Unused::Format)),
        [(HostKind::Word, ..), ..] if scheme.is_none() => Err(Unused::ShortHost),
        [(_, endpoint, login)] => Ok(ListedEndpoint {
            endpoint: endpoint.clone(),
            credentials: login.credentials(scheme.is_some())?,
        }),
        _ => Err(Unused::AmbiguousHost),
    }
}

/// Removes the quotes around a whole proxy, if it has any.
fn unquote(text: &str) -> Result<&str, Unused> {
    for (open, close) in [('"', '"'), ('\'', '\''), ('“', '”')] {
        if let Some(rest) = text.strip_prefix(open) {
            let inner = rest.strip_suffix(close).ok_or(Unused::Quotes)?;
            // A quote inside is refused, because CSV and programming languages escape it in different ways.
            let is_plain = !inner.contains(close);
            return is_plain.then_some(inner).ok_or(Unused::AmbiguousPassword);
        }
    }
    Ok(text)
}

/// Removes a link in brackets after a proxy, and refuses a link without them. Vendors of mobile proxies append the link
/// that changes the exit. Only brackets show where the password ends.
fn without_link(text: &str) -> Result<&str, Unused> {
    let is_link = |text: &str| {
        text.split_once("://")
            .is_some_and(|(_, rest)| is_page(rest))
    };
    let proxy = match text
        .strip_suffix(']')
        .and_then(|text| text.rsplit_once("[http"))
    {
        Some((proxy, link)) if is_link(link) => proxy.trim_end(),
        Some(_) | None => text,
    };
    let mut urls = proxy
        .match_indices("http://")
        .chain(proxy.match_indices("https://"));
    if urls.any(|(start, _)| start > 0 && is_link(&proxy[start..])) {
        return Err(Unused::Link);
    }
    Ok(proxy)
}

fn after_login(text: &str) -> &str {
    text.rsplit('@').next().unwrap_or(text)
}

/// Whether a URL without its scheme has a path or a query, and so leads to a web page instead of a proxy.
fn is_page(text: &str) -> bool {
    let parts = after_login(text).split_once(['/', '?']);
    parts.is_some_and(|(host, path)| host.contains('.') && !path.is_empty())
}

/// Whether the address is an IPv6 address without brackets.
fn has_bare_ipv6(text: &str) -> bool {
    let address = after_login(text);
    let mut colons = address.match_indices(':').take(8);
    colons.any(|(end, _)| address[..end].parse::<Ipv6Addr>().is_ok())
}

/// One way to split a proxy into its parts.
struct Reading<'a> {
    host: &'a str,
    port: &'a str,
    login: Login<'a>,
}

/// The `user:password` of a reading.
#[derive(Clone, Copy)]
enum Login<'a> {
    None,
    /// It comes before an `@`, as in a URL, and so may be percent-encoded.
    BeforeAt(&'a str),
    /// It stands elsewhere, and is taken as it is.
    Literal(&'a str),
}

/// The ways to split a proxy without its scheme. That of a URL is the first.
fn readings(text: &str) -> Vec<Reading<'_>> {
    let mut readings = Vec::new();
    let mut add = |host, port, login| readings.push(Reading { host, port, login });
    let url = text.strip_suffix('/').unwrap_or(text);
    // user:password@host:port. Passwords may contain any character, also an unescaped @.
    if let Some((login, address)) = url.rsplit_once('@')
        && let Some((host, port)) = address.rsplit_once(':')
    {
        add(host, port, Login::BeforeAt(login));
    }
    // host:port, host:port:user:password and host:port@user:password
    // The search for the host's end begins after the brackets of an IPv6 address, which has colons of its own.
    let bracket = text
        .find(']')
        .filter(|_| text.starts_with('['))
        .unwrap_or(0);
    if let Some(colon) = text[bracket..].find(':') {
        let host = &text[..bracket + colon];
        let rest = &text[bracket + colon + 1..];
        match rest.split_once([':', '@']) {
            None => add(host, rest.strip_suffix('/').unwrap_or(rest), Login::None),
            Some((port, ":")) => add(host, port, Login::None),
            Some((port, login)) if login.contains(':') => add(host, port, Login::Literal(login)),
            Some(_) => {},
        }
    }
    // user:password:host:port
    if let Some((rest, port)) = text.rsplit_once(':')
        && let Some(colon) = rest.rfind(if rest.ends_with(']') { ":[" } else { ":" })
        && rest[..colon].contains(':')
    {
        add(&rest[colon + 1..], port, Login::Literal(&rest[..colon]));
    }
    readings
}

impl Login<'_> {
    /// Splits the login into user name and password, and refuses it if it could be meant in another way.
    fn credentials(self, has_scheme: bool) -> Result<Option<Credentials>, Unused> {
        let (Self::BeforeAt(login) | Self::Literal(login)) = self else {
            return Ok(None);
        };
        let (username, password) = login.split_once(':').unwrap_or((login, ""));
        let (username, password) = fields::trim_login(username, password);
        if mentions_proxy(password) {
            return Err(Unused::Several);
        }
        let decode = |text| percent_decode_str(text).decode_utf8_lossy();
        if matches!(self, Self::BeforeAt(_)) {
            if has_scheme {
                return fields::credentials(&decode(username), &decode(password)).map(Some);
            } else if decode(login) != login {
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

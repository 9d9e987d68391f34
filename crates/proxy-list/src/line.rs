//! Parses a line of a proxy list that no header describes.
//!
//! Vendors write the parts in different orders, such as `host:port:user:password` and `user:password@host:port`. Each way
//! to split a text is a *reading*. All are tried, and the one whose host looks most like a host wins: an IP address before
//! a name with a domain, and that before a mere word.
//!
//! [`parse`] divides a line into proxies, [`reading`] splits each in all ways, and [`parse_proxy`] chooses among those.

mod reading;

use std::net::Ipv6Addr;
use std::sync::LazyLock;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy_credentials::Credentials;
use regex::Regex;

use self::reading::{Login, Reading, readings};
use super::fields::{self, HostKind};
use super::{ListedEndpoint, Parsed, Unused, table};

/// Parses a line, which may have several proxies and may end with a comment. `scheme` is for proxies that name none.
pub(super) fn parse(line: &str, scheme: Scheme) -> Vec<Parsed> {
    let line = without_comment(line, scheme);
    // First we try whether the separators divide several proxies.
    let parts: Vec<_> = line
        .split(is_separator)
        .filter(|part| !part.is_empty())
        .map(|part| parse_unquoted(part, scheme))
        .collect();
    let proxies = parts.iter().filter(|part| is_certain(part)).count();
    let has_only_proxies = proxies > 0 && proxies == parts.len();
    if has_only_proxies && !may_end_in_password(line, &parts) {
        return parts;
    }
    if proxies > 1 {
        return vec![Err(Unused::Several)];
    }
    // The separators are part of a single proxy, or else they divide it into columns.
    let as_one_proxy = parse_unquoted(line, scheme);
    if as_one_proxy.is_err()
        && let Some(as_columns) = table::read_without_header(line, scheme)
    {
        return vec![as_columns];
    }
    vec![as_one_proxy]
}

/// Parses a text that the file does not mark as one value, so that it may include other cells.
pub(super) fn parse_unquoted(text: &str, scheme: Scheme) -> Parsed {
    let listed = parse_proxy(text, scheme)?;
    if let Some(Credentials { username, password }) = &listed.credentials {
        // `US;me:secret@host:port` may begin with a cell, and so may `10:30;me:secret@host:port`.
        let login = format!("{username}:{password}");
        let before_last_colon = login.rsplit_once(':').map_or("", |(before, _)| before);
        if text.starts_with(&login) && before_last_colon.contains(table::DELIMITERS) {
            return Err(Unused::NoHeader);
        }
    }
    check_password_end(without_link(text).unwrap_or(text), listed)
}

/// Refuses a proxy whose password ends the text, if a part of that password may be another cell or
/// the quote around one. Real passwords such as `wifi;us;;` look the same, so nothing is cut off.
pub(super) fn check_password_end(text: &str, listed: ListedEndpoint) -> Parsed {
    if let Some(Credentials { password, .. }) = &listed.credentials
        && fields::trim(text).ends_with(password)
        && (password.contains(is_separator) || password.ends_with(['"', '\'', '”']))
    {
        return Err(Unused::AmbiguousPassword);
    }
    Ok(listed)
}

pub(super) fn is_separator(c: char) -> bool {
    c.is_whitespace() || table::DELIMITERS.contains(&c)
}

/// Whether separators after the only proxy of a line may belong to its password.
fn may_end_in_password(line: &str, parts: &[Parsed]) -> bool {
    let text = line.trim_start_matches(is_separator);
    parts.len() == 1 && text.ends_with(is_separator) && parse_proxy(text, Scheme::Http).is_ok()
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
    let proxy = parse_proxy(before, scheme);
    if parse_proxy(line, scheme).is_ok() && !is_certain(&proxy) {
        return line;
    }
    // After a password, only a mark that stands alone begins a comment, unlike that in `my #1 pass`.
    let mark = line[start..].split_whitespace().next().unwrap_or_default();
    let stands_alone = mark.trim_matches(['#', '/']).is_empty();
    let has_clear_end = proxy.is_ok_and(|listed| {
        let login = listed.credentials;
        login.is_none_or(|login| !before.ends_with(&login.password))
    });
    if stands_alone || has_clear_end {
        before
    } else {
        line
    }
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
    let (scheme, rest) = split_scheme(text)?;
    let has_scheme = scheme.is_some();
    let CheckedReadings { mut valid, error } = check_readings(rest, scheme.unwrap_or(default));

    // With a scheme, the text is most likely a URL.
    if has_scheme && let Some(url) = reading_as_url(&valid) {
        return url.to_listed(has_scheme);
    }

    let Some(best_kind) = valid.iter().map(|reading| reading.host_kind).max() else {
        // No reading is valid, so the error names the most likely cause.
        if has_bare_ipv6(rest) {
            return Err(Unused::Brackets);
        }
        if has_scheme && is_page(rest) {
            return Err(Unused::PageUrl);
        }
        return Err(error.unwrap_or(Unused::Format));
    };
    // Any text with a colon and a number has such a reading, as `Error:403` has. So it counts only after a scheme.
    if best_kind == HostKind::Word {
        if has_bare_ipv6(rest) {
            return Err(Unused::Brackets);
        }
        if !has_scheme {
            return Err(Unused::ShortHost);
        }
    }
    valid.retain(|reading| reading.host_kind == best_kind);
    match valid.as_slice() {
        [winner] => winner.to_listed(has_scheme),
        _ => Err(Unused::AmbiguousHost),
    }
}

/// Returns the scheme with which a proxy begins, if it has one, and the rest of the text.
fn split_scheme(text: &str) -> Result<(Option<Scheme>, &str), Unused> {
    // After another colon, `://` is not the end of a scheme. It may be part of a password.
    if let Some((name, rest)) = text.split_once("://")
        && !name.contains(':')
    {
        return Ok((Some(fields::parse_scheme(name)?), rest));
    }
    Ok((None, text))
}

/// A reading whose host and port are valid.
struct ValidReading<'a> {
    endpoint: Endpoint,
    host_kind: HostKind,
    login: Login<'a>,
}

impl ValidReading<'_> {
    /// Checks the login too, and returns the proxy.
    fn to_listed(&self, has_scheme: bool) -> Parsed {
        Ok(ListedEndpoint {
            endpoint: self.endpoint.clone(),
            credentials: self.login.credentials(has_scheme)?,
        })
    }
}

struct CheckedReadings<'a> {
    valid: Vec<ValidReading<'a>>,
    /// The error to report if no reading is valid.
    error: Option<Unused>,
}

/// Checks the host and the port of each reading of a proxy without its scheme.
fn check_readings(text: &str, scheme: Scheme) -> CheckedReadings<'_> {
    let mut valid = Vec::new();
    let mut error = None;
    for Reading { host, port, login } in readings(text) {
        match fields::endpoint(scheme, host, port) {
            Ok(endpoint) => valid.push(ValidReading {
                host_kind: HostKind::of(&endpoint.host),
                endpoint,
                login,
            }),
            // An IP address with an invalid port is an error. Otherwise a later reading could take the login for
            // the address, which is not kept secret.
            Err(reason) if HostKind::of(host) == HostKind::Address && valid.is_empty() => {
                error = Some(reason);
                break;
            },
            Err(reason) => error = error.or(Some(reason)),
        }
    }
    CheckedReadings { valid, error }
}

/// Returns the reading as `user:password@host:port`, unless it has a mere word as its host while another reading has an IP
/// address. The line is then probably `host:port@user:password`.
fn reading_as_url<'a, 'text>(valid: &'a [ValidReading<'text>]) -> Option<&'a ValidReading<'text>> {
    let first = valid.first()?;
    if !matches!(first.login, Login::BeforeAt(_)) {
        return None;
    }
    let any_has_ip = valid
        .iter()
        .any(|reading| reading.host_kind == HostKind::Address);
    if first.host_kind == HostKind::Word && any_has_ip {
        return None;
    }
    Some(first)
}

/// Removes the quotes around a whole proxy, if it has any.
fn unquote(text: &str) -> Result<&str, Unused> {
    for (open, close) in [('"', '"'), ('\'', '\''), ('“', '”')] {
        if let Some(rest) = text.strip_prefix(open) {
            let inner = rest.strip_suffix(close).ok_or(Unused::Quotes)?;
            // A quote inside is refused, because CSV and programming languages escape it in different ways.
            if inner.contains(close) {
                return Err(Unused::AmbiguousPassword);
            }
            return Ok(inner);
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
        // A colon before the link may or may not belong to the password.
        Some((proxy, link)) if is_link(link) && !proxy.ends_with(':') => proxy.trim_end(),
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

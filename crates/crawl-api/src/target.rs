//! Reads the *target* of a lease, which is its site as people type it: a host name, an address or a
//! URL.
//!
//! A proxy's `allowedTargets` and `deniedTargets` match the target's host. All other limits apply
//! to its *registrable domain*, such as `example.co.uk` for `shop.example.co.uk`.

use std::net::{IpAddr, Ipv6Addr};

use url::{Host, Url};

/// Why a text is not a valid target. The message does not repeat the text, which may have a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It names no host.
    #[error("must be a host name or an http(s) URL, for example shop.example.com")]
    NoHost,
    /// It has a user name or a password.
    #[error("must not contain credentials")]
    Credentials,
}

/// The hosts at which the SDKs of clouds ask for the credentials of a machine or a pod. They belong into `NO_PROXY`,
/// because these requests carry tokens and are not encrypted.
pub const METADATA_HOSTS: &[&str] = &[
    "169.254.169.254",
    // Tasks of ECS, and EKS Pod Identity.
    "169.254.170.2",
    "169.254.170.23",
    "fd00:ec2::254",
    "fd00:ec2::23",
    "metadata.google.internal",
];

/// Whether a [`host`] is link-local or the metadata service of a cloud, so that no proxy may see requests for it.
pub fn is_metadata_service(host: &str) -> bool {
    // Google Cloud has further names and an IPv6 address. The last two addresses belong to Alibaba Cloud and Azure.
    const OTHER_METADATA_HOSTS: [&str; 5] = [
        "metadata",
        "metadata.goog",
        "fd20:ce::254",
        "100.100.100.200",
        "168.63.129.16",
    ];
    let is_link_local = host.parse().is_ok_and(|address| match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    });
    is_link_local || METADATA_HOSTS.contains(&host) || OTHER_METADATA_HOSTS.contains(&host)
}

/// The registrable domain of a host name or URL.
pub fn registrable(text: &str) -> Result<String, Error> {
    host(text).map(|host| domain_of(&host).to_owned())
}

/// Finds the registrable domain of a [`host`] with the public suffix list, such as `example.co.uk`. IP addresses, single
/// labels (`intranet`) and public suffixes are returned as they are.
pub fn domain_of(host: &str) -> &str {
    if host.parse::<IpAddr>().is_ok() {
        return host;
    }
    psl::domain_str(host).unwrap_or(host)
}

/// Whether `host` is `parent` or one of its subdomains.
pub fn is_within(host: &str, parent: &str) -> bool {
    host.strip_suffix(parent)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether the requests of a lease for `target` may have gone to `host` or to one of its subdomains. A lease for a whole
/// domain serves all of its hosts.
pub fn may_concern(target: &str, host: &str) -> bool {
    is_within(target, host) || target == domain_of(host)
}

/// Whether the target lists of a proxy permit a [`host`]. An entry includes its subdomains. If there are allowed targets, a
/// lease without a target is refused.
pub fn is_allowed(host: Option<&str>, allowed: &[String], denied: &[String]) -> bool {
    let Some(host) = host else {
        return allowed.is_empty();
    };
    let matches = |entry: &String| is_within(host, entry);
    (allowed.is_empty() || allowed.iter().any(matches)) && !denied.iter().any(matches)
}

/// The [`host`] of each entry of a target list. Invalid entries stay, because an empty `allowedTargets` would allow everything.
pub fn hosts(entries: &[String]) -> Vec<String> {
    let host_of = |entry: &String| host(entry).unwrap_or_else(|_| entry.clone());
    entries.iter().map(host_of).collect()
}

/// The host of a URL with or without a scheme, in lower case and ASCII. `*.example.com` and `.example.com` mean
/// `example.com`.
pub fn host(text: &str) -> Result<String, Error> {
    let text = text.trim();
    if is_canonical_host_name(text) {
        return Ok(text.to_owned());
    }
    if let Ok(ip) = text.parse::<Ipv6Addr>() {
        return Ok(ip.to_canonical().to_string());
    }
    let url = parse_url(text)?;
    if !matches!(url.scheme(), "http" | "https" | "ws" | "wss") {
        return Err(Error::NoHost);
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(Error::Credentials);
    }
    match url.host() {
        None => Err(Error::NoHost),
        Some(Host::Ipv4(ip)) => Ok(ip.to_string()),
        Some(Host::Ipv6(ip)) => Ok(ip.to_canonical().to_string()),
        Some(Host::Domain(domain)) => plain_host_name(domain).map(str::to_owned),
    }
}

/// Reads a text as a URL, and adds the scheme `http` if it has none.
fn parse_url(text: &str) -> Result<Url, Error> {
    let parsed = match text.split_once('/') {
        // https://example.com
        Some((scheme, rest)) if scheme.ends_with(':') && rest.starts_with('/') => Url::parse(text),
        // //example.com
        Some(("", rest)) if rest.starts_with('/') => Url::parse(&format!("http:{text}")),
        Some((first, rest)) if !is_host_and_path(first, rest) => return Err(Error::NoHost),
        // The parser would take a backslash for a slash.
        _ if text.contains('\\') => return Err(Error::NoHost),
        // example.com or example.com/path
        Some(_) | None => Url::parse(&format!("http://{text}")),
    };
    parsed.map_err(|_| Error::NoHost)
}

/// Removes a final dot and a leading `*.` or `.` from the host of a URL, and checks that a host name remains.
fn plain_host_name(written: &str) -> Result<&str, Error> {
    let without_final_dot = written.strip_suffix('.').unwrap_or(written);
    let name = without_final_dot
        .strip_prefix("*.")
        .or_else(|| without_final_dot.strip_prefix('.'))
        .unwrap_or(without_final_dot);
    if is_host_name(name) {
        Ok(name)
    } else {
        Err(Error::NoHost)
    }
}

/// Whether the parser of URLs would return this host name unchanged. That is true for most targets, and faster to check.
fn is_canonical_host_name(name: &str) -> bool {
    let last_label = name.rsplit('.').next().unwrap_or_default();
    // If the last label is a number, the name is an IP address.
    let is_no_address = last_label.starts_with(|c: char| c.is_ascii_lowercase());
    let needs_conversion = name.contains(|c: char| c.is_ascii_uppercase()) || name.contains("xn--");
    is_no_address && !needs_conversion && is_host_name(name)
}

fn is_host_name(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let has_hyphen_at_edge = label.starts_with('-') || label.ends_with('-');
    (1..=63).contains(&label.len()) && label.chars().all(allowed) && !has_hyphen_at_edge
}

/// Whether the text around a first slash is a host and its path. A path alone, a mistyped scheme, a network such as
/// `10.0.0.0/8` and a list of URLs are not.
fn is_host_and_path(first: &str, rest: &str) -> bool {
    let is_network = first.parse::<IpAddr>().is_ok() && rest.parse::<u8>().is_ok();
    let is_scheme = first.ends_with(':') || (rest.starts_with('/') && !first.contains('.'));
    let is_list = rest.contains(char::is_whitespace);
    let is_host = !first.is_empty() && !is_network && !is_scheme;
    is_host && !is_list
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_host_name_has_the_same_domain_as_its_url(name in "(xn--|0x|[aB1_.-]|[.]com){1,8}") {
            assert_eq!(registrable(&name), registrable(&format!("http://{name}")));
        }
    }

    #[test]
    fn hosts_and_urls_are_reduced_to_their_registrable_domain() {
        for (given, domain) in [
            ("shop.example.com", "example.com"),
            ("EXAMPLE.com.", "example.com"),
            ("https://www.shop.example.co.uk/a?b=c", "example.co.uk"),
            ("shop.example.com:8443", "example.com"),
            ("bücher.example", "xn--bcher-kva.example"),
            ("user.github.io", "user.github.io"),
            ("co.uk", "co.uk"),
            ("//cdn.example.com/a.js", "example.com"),
            ("example.com:8443/?next=https://b.example", "example.com"),
            ("example.com?q=1", "example.com"),
            ("https://*.example.com/*", "example.com"),
            ("203.0.113.7/a", "203.0.113.7"),
            ("2001:DB8:0::7", "2001:db8::7"),
            ("intranet", "intranet"),
            ("http://203.0.113.7:80/", "203.0.113.7"),
            ("[2001:db8::7]", "2001:db8::7"),
        ] {
            assert_eq!(registrable(given).as_deref(), Ok(domain), "{given}");
        }
    }

    #[test]
    fn a_target_without_host_or_with_credentials_is_refused() {
        for given in [
            "",
            " ",
            "https://",
            "a b",
            "/path",
            "https:/example.com",
            "https//example.com",
            "10.0.0.0/8",
            "a.example/, b.example/",
            "*",
            "a.*.example",
            "ftp://example.com",
            "-a.example",
            "a..example",
            "javascript://x",
            "a:b:c",
        ] {
            assert_eq!(registrable(given), Err(Error::NoHost), "{given:?}");
        }
        assert_eq!(
            registrable("https://u:p@example.com"),
            Err(Error::Credentials)
        );
        assert_eq!(registrable("u@example.com"), Err(Error::Credentials));
    }
}

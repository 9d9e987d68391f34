//! The registrable domain of a target. Limits of leases per target apply to it.

use crawl_api::lease::ProxyLeaseSpec;
use url::{Host, Url};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("must be a host name or an http(s) URL, for example shop.example.com")]
    NoHost,
    #[error("must not contain credentials")]
    Credentials,
}

/// The registrable domain of `spec.target`.
pub(super) fn of(spec: &ProxyLeaseSpec) -> Option<String> {
    let target = spec.target.as_ref()?;
    Some(registrable(target).unwrap_or_else(|_| target.clone()))
}

/// Finds the registrable domain of a host name or URL with the public suffix list, such as `example.co.uk`. IP
/// addresses, single labels (`intranet`) and public suffixes are returned as they are. The result is lower case and
/// ASCII.
pub(super) fn registrable(text: &str) -> Result<String, Error> {
    let text = text.trim();
    if is_canonical_host_name(text) {
        return Ok(psl::domain_str(text).unwrap_or(text).to_owned());
    }
    let url = if text.contains("://") {
        Url::parse(text)
    } else if text.contains(['/', '?', '#', '\\']) {
        return Err(Error::NoHost);
    } else {
        Url::parse(&format!("http://{text}"))
    };
    let url = url.map_err(|_| Error::NoHost)?;
    if !matches!(url.scheme(), "http" | "https" | "ws" | "wss") {
        return Err(Error::NoHost);
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(Error::Credentials);
    }
    match url.host() {
        None => Err(Error::NoHost),
        Some(Host::Ipv4(ip)) => Ok(ip.to_string()),
        Some(Host::Ipv6(ip)) => Ok(ip.to_string()),
        Some(Host::Domain(domain)) => {
            let domain = domain.strip_suffix('.').unwrap_or(domain);
            if !is_host_name(domain) {
                return Err(Error::NoHost);
            }
            Ok(psl::domain_str(domain).unwrap_or(domain).to_owned())
        },
    }
}

/// Whether the parser of URLs would return this host name unchanged. That is true for most targets, and faster to check.
fn is_canonical_host_name(name: &str) -> bool {
    let last_label = name.rsplit('.').next().unwrap_or_default();
    // If the last label is a number, the name is an IP address.
    last_label.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.contains(|c: char| c.is_ascii_uppercase())
        && !name.contains("xn--")
        && is_host_name(name)
}

fn is_host_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    name.len() <= 253
        && name.split('.').all(|label| {
            (1..=63).contains(&label.len())
                && label.chars().all(allowed)
                && !label.starts_with('-')
                && !label.ends_with('-')
        })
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
            "shop.example.com/path",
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

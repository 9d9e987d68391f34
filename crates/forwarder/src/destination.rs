//! The host and port to which a client wants to connect.

use std::net::Ipv6Addr;

use crawl_api::target;
use proxy_dial::Target;

use crate::refusal::{ForwarderRefusal, RefusalKind};

/// Requests to this host are for the forwarder itself. No DNS server resolves it (RFC 6761).
pub(crate) const CONTROL_HOST: &str = "px.invalid";

/// A host and a port that have been checked and normalised.
///
/// The proxy is asked for the host in the same form in which target lists and cooldowns see it. So no other spelling, such
/// as `0x7f.1` or `Example.com.`, gets past them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) host: String,
    /// Registrable domain of the host.
    pub(crate) domain: String,
    /// The host and the port, in the form in which the proxy is asked for them.
    pub(crate) target: Target,
    /// Whether a turn is for plain HTTP.
    pub(crate) is_plain: bool,
}

impl Destination {
    /// Checks and normalises a destination. `host` is a name or an address without brackets.
    pub(crate) fn new(host: &str, port: u16) -> Result<Self, ForwarderRefusal> {
        let is_name = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_host = (host.chars().all(is_name) && !host.starts_with('.'))
            || host.parse::<Ipv6Addr>().is_ok();
        if !is_host || port == 0 {
            return Err(invalid());
        }
        let host = target::host(host).map_err(|_| invalid())?;
        if target::is_metadata_service(&host) {
            return Err(RefusalKind::InvalidRequest.because(format!(
                "{host} is link-local or the metadata service of a cloud, and a proxy could steal the tokens in \
                 requests for it: add it to NO_PROXY"
            )));
        }
        Ok(Self {
            target: Target::new(&host, port).map_err(|_| invalid())?,
            domain: target::domain_of(&host).to_owned(),
            host,
            is_plain: false,
        })
    }

    /// Parses `host:port`. The port may be missing only if there is a `default_port`, as there is for a URL.
    pub(crate) fn parse(
        authority: &str,
        default_port: Option<u16>,
    ) -> Result<Self, ForwarderRefusal> {
        let (host, after_host) = match authority.strip_prefix('[') {
            Some(rest) => rest.split_once(']').filter(|(host, _)| host.contains(':')),
            None => Some(authority.split_at(authority.find(':').unwrap_or(authority.len()))),
        }
        .ok_or_else(invalid)?;
        let port = match after_host.strip_prefix(':') {
            _ if matches!(after_host, "" | ":") => default_port,
            Some(digits) if digits.bytes().all(|byte| byte.is_ascii_digit()) => digits.parse().ok(),
            Some(_) | None => None,
        };
        Self::new(host, port.ok_or_else(invalid)?)
    }

    /// The scheme, the host and the port, as a URL has them.
    pub(crate) fn origin(&self) -> String {
        let (scheme, usual_port) = if self.is_plain {
            ("http", ":80")
        } else {
            ("https", ":443")
        };
        let target = self.target.to_string();
        let authority = target.strip_suffix(usual_port).unwrap_or(&target);
        format!("{scheme}://{authority}")
    }

    /// Whether the destination is the forwarder itself. It fails if the client wants TLS there.
    pub(crate) fn is_control(&self) -> Result<bool, ForwarderRefusal> {
        match (self.host == CONTROL_HOST, self.target.port()) {
            (true, 443) => Err(RefusalKind::InvalidRequest
                .because(format!("use http://{CONTROL_HOST}, not https"))),
            (is_control, _) => Ok(is_control),
        }
    }
}

/// Returns the refusal of an invalid destination. It does not repeat the client's text, which may have a password.
fn invalid() -> ForwarderRefusal {
    RefusalKind::InvalidRequest.because(
        "the destination must be a host name or an IP address, and a port from 1 to 65535, without user or password",
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_spelling_of_a_host_becomes_the_one_that_target_lists_have() {
        for (authority, expected) in [
            ("Shop.Example.COM.:443", "shop.example.com:443"),
            ("0x7f.1:80", "127.0.0.1:80"),
            ("[::ffff:203.0.113.7]:80", "203.0.113.7:80"),
            ("[2001:DB8:0::7]:8443", "[2001:db8::7]:8443"),
            ("bücher.example:80", "xn--bcher-kva.example:80"),
        ] {
            let parsed = Destination::parse(authority, None).unwrap();
            assert_eq!(parsed.target.to_string(), expected);
        }
    }

    #[test]
    fn what_is_no_host_and_port_is_refused() {
        for authority in [
            "",
            "a",
            "a:",
            ":80",
            "a:0",
            "a:65536",
            "a:+80",
            "a:80:80",
            "u:secret@a:80",
            "a/b:80",
            "*.a:80",
            ".a:80",
            "::1:80",
            "[a]:80",
            "[::1]80",
            "a b:80",
            "a%2e:80",
        ] {
            assert_eq!(
                Destination::parse(authority, None),
                Err(invalid()),
                "{authority}"
            );
        }
    }

    #[test]
    fn the_metadata_services_of_clouds_are_refused_in_each_spelling() {
        for authority in [
            "169.254.169.254:80",
            "169.254.170.23:80",
            "0xa9fea9fe:80",
            "[::ffff:169.254.170.2]:80",
            "[fd00:ec2::23]:80",
            "[FD00:EC2:0::254]:80",
            "[fe80::1]:80",
            "Metadata.Google.Internal.:80",
            "metadata:80",
            "100.100.100.200:80",
        ] {
            let refusal = Destination::parse(authority, None).unwrap_err();
            assert!(refusal.to_string().contains("NO_PROXY"), "{authority}");
        }
        for authority in ["metadata.example.com:80", "169.255.0.1:80", "10.0.0.1:80"] {
            assert!(Destination::parse(authority, None).is_ok(), "{authority}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn an_accepted_destination_is_the_same_for_a_parser_of_urls(
            authority in "([aB1.-]|0x|::|[@/#%\\[\\] ]){1,5}(:[0-9]{0,5})?",
        ) {
            if let Ok(parsed) = Destination::parse(&authority, Some(80)) {
                let url = url::Url::parse(&format!("http://{authority}/")).unwrap();
                prop_assert_eq!(url.port_or_known_default(), Some(parsed.target.port()));
                prop_assert_eq!(url.host_str().unwrap().trim_matches(['[', ']', '.']), &parsed.host);
                prop_assert_eq!(Destination::parse(&parsed.target.to_string(), None), Ok(parsed));
            }
        }
    }
}

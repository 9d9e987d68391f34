//! Host and port at the far end of a tunnel.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Where a tunnel leads. It is displayed as `host:port`, which is safe to put into a request line.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    host: Host,
    port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Host {
    /// In lower case.
    Name(Box<str>),
    Address(IpAddr),
}

/// The error for an invalid host. It does not repeat the host, because a mistaken one may contain a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the target's host must be an IP address, or an ASCII name of 1 to 255 bytes")]
pub struct InvalidHost;

impl Target {
    /// `host` is a name, or an address. The brackets of an IPv6 address are optional.
    pub fn new(host: &str, port: u16) -> Result<Self, InvalidHost> {
        let in_brackets = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
        let host = if let Some(address) = in_brackets {
            let address: Ipv6Addr = address.parse().map_err(|_| InvalidHost)?;
            Host::Address(address.into())
        } else if let Ok(address) = host.parse() {
            Host::Address(address)
        } else if (1..=255).contains(&host.len()) && host.bytes().all(is_allowed_in_name) {
            Host::Name(host.to_ascii_lowercase().into())
        } else {
            return Err(InvalidHost);
        };
        Ok(Self { host, port })
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}

/// Whether `reg-name` of RFC 3986 allows this byte. `%` is left out, because a proxy might decode it.
fn is_allowed_in_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=".contains(&byte)
}

impl From<SocketAddr> for Target {
    fn from(address: SocketAddr) -> Self {
        Self {
            host: Host::Address(address.ip()),
            port: address.port(),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Name(name) => write!(f, "{name}:{}", self.port),
            Host::Address(address) => SocketAddr::new(*address, self.port).fmt(f),
        }
    }
}

//! Which addresses the operator connects to when a user chose the host.
//!
//! Without this check, everybody who may create a Proxy could use the operator to read from metadata
//! services, the cluster network, or its loopback ports. The addresses are checked after name resolution,
//! which prevents DNS rebinding.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The addresses that the operator may connect to: all public ones, and the networks of `--allow-proxy-cidrs`.
#[derive(Clone, Debug, Default)]
pub(super) struct AllowedAddresses {
    exceptions: Arc<[IpNet]>,
}

/// The network `a.b.c.d/prefix`.
const fn v4(a: u8, b: u8, c: u8, d: u8, prefix: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), prefix)
}

/// The network `first:second::/prefix`.
const fn v6(first: u16, second: u16, prefix: u8) -> Ipv6Net {
    Ipv6Net::new_assert(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0), prefix)
}

/// The networks that the IANA IPv4 Special-Purpose Address Registry does not list as globally reachable,
/// multicast, and a metadata service that has a public address.
const NOT_PUBLIC_V4: [Ipv4Net; 16] = [
    v4(0, 0, 0, 0, 8),
    v4(10, 0, 0, 0, 8),
    v4(100, 64, 0, 0, 10),
    v4(127, 0, 0, 0, 8),
    v4(168, 63, 129, 16, 32), // Azure
    v4(169, 254, 0, 0, 16),
    v4(172, 16, 0, 0, 12),
    v4(192, 0, 0, 0, 24),
    v4(192, 0, 2, 0, 24),
    v4(192, 88, 99, 0, 24),
    v4(192, 168, 0, 0, 16),
    v4(198, 18, 0, 0, 15),
    v4(198, 51, 100, 0, 24),
    v4(203, 0, 113, 0, 24),
    v4(224, 0, 0, 0, 4),
    v4(240, 0, 0, 0, 4),
];

/// Contains all public IPv6 addresses, and no loopback, link-local or private ones.
const GLOBAL_UNICAST: Ipv6Net = v6(0x2000, 0, 3);

/// The parts of [`GLOBAL_UNICAST`] that IANA reserves for protocols such as Teredo, and for documentation.
const NOT_PUBLIC_V6: [Ipv6Net; 3] = [v6(0x2001, 0, 23), v6(0x2001, 0x0db8, 32), v6(0x3fff, 0, 20)];

impl AllowedAddresses {
    /// Allows all public addresses, and also those in the networks `exceptions`.
    pub(super) fn public_and(exceptions: Vec<IpNet>) -> Self {
        Self {
            exceptions: exceptions.into(),
        }
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        let address = embedded_ipv4(address);
        self.exceptions.iter().any(|net| net.contains(&address)) || is_public(address)
    }
}

fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !NOT_PUBLIC_V4.iter().any(|net| net.contains(&address)),
        IpAddr::V6(address) => {
            GLOBAL_UNICAST.contains(&address)
                && !NOT_PUBLIC_V6.iter().any(|net| net.contains(&address))
        },
    }
}

/// The IPv4 address that an IPv6 address leads to, if it is IPv4-mapped, NAT64 (RFC 6052) or 6to4
/// (RFC 3056). Otherwise the address itself.
fn embedded_ipv4(address: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = address else {
        return address;
    };
    let ([0, 0, 0, 0, 0, 0xffff, high, low]
    | [0x64, 0xff9b, 0, 0, 0, 0, high, low]
    | [0x2002, high, low, ..]) = v6.segments()
    else {
        return address;
    };
    Ipv4Addr::from_bits((u32::from(high) << 16) | u32::from(low)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(address: &str, exceptions: &[&str]) -> bool {
        let exceptions = exceptions.iter().map(|net| net.parse().unwrap()).collect();
        AllowedAddresses::public_and(exceptions).contains(address.parse().unwrap())
    }

    #[test]
    fn only_public_addresses_are_allowed() {
        for address in [
            "0.0.0.0",
            "10.1.2.3",
            "100.64.0.1",
            "100.100.100.200", // metadata of Alibaba Cloud
            "127.0.0.1",
            "127.8.9.10",
            "168.63.129.16",
            "169.254.169.254",
            "172.31.255.255",
            "192.0.0.192", // metadata of Oracle Cloud
            "192.168.1.1",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "::10.0.0.1",
            "::ffff:127.0.0.1",
            "::ffff:169.254.169.254",
            "64:ff9b::a00:1",
            "64:ff9b:1::808:808",
            "2001::1",
            "2001:db8::1",
            "2002:a00:1::1",
            "fd00:ec2::254", // metadata of AWS
            "fe80::1",
            "fec0::1",
            "ff02::1",
        ] {
            assert!(!allowed(address, &[]), "{address}");
        }
        for address in [
            "1.1.1.1",
            "100.128.0.1",
            "172.32.0.1",
            "168.63.129.17",
            "::ffff:8.8.8.8",
            "64:ff9b::808:808",
            "2002:808:808::1",
            "2001:4860:4860::8888",
            "2a01:4f8::1",
        ] {
            assert!(allowed(address, &[]), "{address}");
        }
    }

    #[test]
    fn an_exception_also_allows_the_ipv6_forms_of_its_addresses() {
        let exceptions = ["10.0.0.0/8", "fd00::/64"];
        for address in ["10.1.2.3", "::ffff:10.1.2.3", "64:ff9b::a01:203", "fd00::1"] {
            assert!(allowed(address, &exceptions), "{address}");
        }
        for address in ["192.168.1.1", "fd00:0:0:1::1"] {
            assert!(!allowed(address, &exceptions), "{address}");
        }
    }
}

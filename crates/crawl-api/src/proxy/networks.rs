//! Finds out whether a list of networks admits the whole Internet, also if it does so in pieces.

use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The public addresses of IPv4 and of IPv6 are in these networks.
const INTERNETS: [&str; 2] = ["0.0.0.0/0", "2000::/3"];

/// The large networks from which no client on the Internet connects, so that it makes no difference
/// whether a list has them.
const NOT_PUBLIC: [&str; 8] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "224.0.0.0/3",
];

/// Whether these networks together have all public addresses of IPv4, or all of IPv6.
pub(super) fn cover_internet(networks: &[String]) -> bool {
    let all = networks.iter().map(String::as_str).chain(NOT_PUBLIC);
    let mut ranges: Vec<_> = all.filter_map(addresses).collect();
    ranges.sort_by_key(|range| *range.start());
    INTERNETS
        .into_iter()
        .filter_map(addresses)
        .any(|internet| covers(&ranges, &internet))
}

/// Whether `ranges`, which are sorted by their start, leave no gap in `wanted`.
fn covers(ranges: &[RangeInclusive<u128>], wanted: &RangeInclusive<u128>) -> bool {
    let mut first_missing = *wanted.start();
    for range in ranges {
        if range.contains(&first_missing) {
            if range.end() >= wanted.end() {
                return true;
            }
            first_missing = range.end() + 1;
        }
    }
    false
}

/// The addresses of a network in CIDR notation. Those of IPv4 are mapped into IPv6, as squid does it.
fn addresses(network: &str) -> Option<RangeInclusive<u128>> {
    let (address, prefix) = network.split_once('/')?;
    let (address, length) = match address.parse().ok()? {
        IpAddr::V4(address) => (address.to_ipv6_mapped(), 32_u32),
        IpAddr::V6(address) => (address, 128),
    };
    let host_bits = length.checked_sub(prefix.parse().ok()?)?;
    let host_mask = u128::MAX.checked_shr(128 - host_bits).unwrap_or(0);
    let address = address.to_bits();
    Some((address & !host_mask)..=(address | host_mask))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_internet_is_recognised_however_it_is_written() {
        for (networks, is_whole) in [
            ("0.0.0.0/0", true),
            ("198.51.100.0/24 ::/0", true),
            ("128.0.0.0/1 0.0.0.0/1", true),
            ("0.0.0.0/1 128.0.0.0/2 192.0.0.0/3", true),
            ("2000::/3", true),
            ("::/8", true),
            ("0.0.0.0/1 128.0.0.0/2", false),
            ("198.51.100.7/32 2001:db8::1/128", false),
            ("10.0.0.0/8 2001:db8::/32", false),
        ] {
            let list: Vec<_> = networks.split(' ').map(str::to_owned).collect();
            assert_eq!(cover_internet(&list), is_whole, "{networks}");
        }
    }
}

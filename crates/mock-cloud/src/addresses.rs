//! Assigns loopback addresses to the mock cloud's instances. It goes through them in order, so that
//! a free address is not reused soon.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The start of the range for instances, 127.16.0.0. Other programs on this computer may use the
/// addresses below it.
const FIRST: u32 = 0x7f10_0000;
/// The end of that range, 127.254.255.255. The addresses above it are the exit IPs of proxies with
/// [`Behaviour::WrongExit`](crate::faults::Behaviour::WrongExit).
const LAST: u32 = 0x7fff_0000 - 1;

/// Hands out the addresses from [`FIRST`] to [`LAST`], and then starts again at the beginning.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Addresses {
    /// The address at which the next search begins.
    next: Ipv4Addr,
}

impl Addresses {
    pub(crate) fn starting_at(first: Ipv4Addr) -> Self {
        Self { next: first }
    }

    /// Returns the next address that `acceptable` accepts, or `None` if there is none. It skips
    /// those that end in 0 or 255.
    pub(crate) fn next(&mut self, acceptable: impl Fn(Ipv4Addr) -> bool) -> Option<Ipv4Addr> {
        let start = self.next.to_bits().clamp(FIRST, LAST);
        let found = (start..=LAST)
            .chain(FIRST..start)
            .filter(|bits| !matches!(bits & 0xff, 0 | 0xff))
            .map(Ipv4Addr::from_bits)
            .find(|ip| acceptable(*ip))?;
        let following = if found.to_bits() < LAST {
            found.to_bits() + 1
        } else {
            FIRST
        };
        self.next = Ipv4Addr::from_bits(following);
        Some(found)
    }
}

/// Derives the first address from a seed, so that several clouds on one computer use different
/// ones.
pub(crate) fn first_address(seed: &[u8]) -> Ipv4Addr {
    let digest = Sha256::digest(seed);
    // The second byte is between 16 and 239, which is within the range for instances.
    Ipv4Addr::new(127, 16 + digest[0] % 224, digest[1], 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_come_in_order_and_skip_what_is_taken_and_the_ends_of_networks() {
        let mut addresses = Addresses::starting_at(Ipv4Addr::new(127, 20, 0, 253));
        let taken = Ipv4Addr::new(127, 20, 0, 254);
        let got: Vec<_> = (0..3)
            .filter_map(|_| addresses.next(|ip| ip != taken))
            .collect();
        assert_eq!(
            got,
            [
                Ipv4Addr::new(127, 20, 0, 253),
                Ipv4Addr::new(127, 20, 1, 1),
                Ipv4Addr::new(127, 20, 1, 2)
            ]
        );
    }

    #[test]
    fn the_last_address_is_followed_by_the_first() {
        let mut addresses = Addresses::starting_at(Ipv4Addr::new(127, 254, 255, 254));
        assert_eq!(
            addresses.next(|_| true),
            Some(Ipv4Addr::new(127, 254, 255, 254))
        );
        assert_eq!(addresses.next(|_| true), Some(Ipv4Addr::new(127, 16, 0, 1)));
    }

    #[test]
    fn a_start_outside_of_the_range_is_moved_into_it() {
        let mut addresses = Addresses::starting_at(Ipv4Addr::new(10, 0, 0, 1));
        assert_eq!(addresses.next(|_| true), Some(Ipv4Addr::new(127, 16, 0, 1)));
    }
}

//! IP networks in CIDR notation.

use std::cmp::Reverse;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::addr::{Addr, serde_as_text};

/// The prefix length of IPv4-mapped addresses.
const MAPPED_BITS: u8 = 96;

/// An IP network, written as `10.0.0.0/8` or `2001:db8::/32`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    first: Addr,
    /// The prefix length in the 16-byte form. For IPv4, this is the usual length plus 96.
    bits: u8,
}

impl Network {
    /// Creates the network that contains `addr`. The prefix length must be at most 32 for IPv4 and 128 for IPv6.
    #[must_use]
    pub fn new(addr: Addr, prefix: u8) -> Option<Network> {
        let offset = if addr.is_ipv4() { MAPPED_BITS } else { 0 };
        let bits = offset.checked_add(prefix).filter(|&bits| bits <= 128)?;
        Some(Network { first: addr, bits })
    }

    #[must_use]
    pub fn contains(&self, addr: Addr) -> bool {
        let differing = number(self.first) ^ number(addr);
        differing.leading_zeros() >= self.bits.into() && self.first.is_same_version(&addr)
    }

    fn range(&self) -> RangeInclusive<u128> {
        let host_mask = u128::MAX.checked_shr(self.bits.into()).unwrap_or(0);
        number(self.first) & !host_mask..=number(self.first) | host_mask
    }
}

fn number(addr: Addr) -> u128 {
    u128::from_be_bytes(addr.octets())
}

/// A union of networks, as sorted and disjoint ranges. The IP versions are kept apart, because
/// `::/0` spans the IPv4-mapped addresses but must not match them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NetworkSet {
    ipv4: Box<[RangeInclusive<u128>]>,
    ipv6: Box<[RangeInclusive<u128>]>,
}

impl NetworkSet {
    pub fn new(networks: &[Network]) -> NetworkSet {
        let ranges = |is_ipv4: bool| {
            let networks = networks.iter().filter(|network| network.first.is_ipv4() == is_ipv4);
            let mut ranges: Vec<_> = networks.map(Network::range).collect();
            // Two networks overlap only if one contains the other.
            ranges.sort_unstable_by_key(|range| (*range.start(), Reverse(*range.end())));
            ranges.dedup_by(|later, earlier| later.end() <= earlier.end());
            ranges.into_boxed_slice()
        };
        NetworkSet { ipv4: ranges(true), ipv6: ranges(false) }
    }

    #[inline]
    pub fn contains(&self, addr: Addr) -> bool {
        let ranges = if addr.is_ipv4() { &self.ipv4 } else { &self.ipv6 };
        let addr = number(addr);
        let candidate = ranges.partition_point(|range| *range.end() < addr);
        ranges.get(candidate).is_some_and(|range| range.contains(&addr))
    }
}

impl FromStr for Network {
    type Err = ();

    /// Parses CIDR notation. An address without a prefix length is a single-host network.
    fn from_str(text: &str) -> Result<Network, ()> {
        let (addr, prefix) = text.split_once('/').unwrap_or((text, ""));
        let addr: Addr = addr.parse().map_err(|_| ())?;
        let prefix = match prefix {
            "" if !text.contains('/') => 128 - if addr.is_ipv4() { MAPPED_BITS } else { 0 },
            digits if digits.bytes().all(|byte| byte.is_ascii_digit()) => {
                digits.parse().map_err(|_| ())?
            }
            _ => return Err(()),
        };
        Network::new(addr, prefix).ok_or(())
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offset = if self.first.is_ipv4() { MAPPED_BITS } else { 0 };
        write!(f, "{}/{}", self.first, self.bits - offset)
    }
}

serde_as_text!(Network, "expected a network such as 10.0.0.0/8 or 2001:db8::/32");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_contains_only_its_own_addresses() {
        for (network, inside, outside) in [
            ("10.0.0.0/8", "10.255.0.1", "11.0.0.1"),
            ("192.0.2.7", "192.0.2.7", "192.0.2.6"),
            ("192.0.2.7/31", "192.0.2.6", "192.0.2.5"),
            ("0.0.0.0/0", "203.0.113.1", "::1"),
            ("2001:db8::/32", "2001:db8:1::1", "2001:db9::1"),
            ("::/0", "2001:db8::1", "10.0.0.1"),
        ] {
            let parsed: Network = network.parse().unwrap();
            assert!(parsed.contains(inside.parse().unwrap()), "{network} should contain {inside}");
            assert!(
                !parsed.contains(outside.parse().unwrap()),
                "{network} should not contain {outside}"
            );
            assert_eq!(parsed.to_string().parse(), Ok(parsed));
        }
    }

    #[test]
    fn invalid_networks_are_rejected() {
        for text in ["", "10.0.0.0/", "10.0.0.0/33", "::/129", "10.0.0.0/+8", "/8", "10.0.0/8"] {
            assert_eq!(text.parse::<Network>(), Err(()), "{text}");
        }
    }
}

//! In host mode, the host routes a node's packets by their IP destination. For a packet that needs another
//! next hop or other rules, the node puts one of these tags into the frame's source MAC address.

use std::net::IpAddr;

/// Marks a packet that has arrived after a switchover, and is passed on to the new primary.
pub const LATE: [u8; 6] = *b"\x06late\0";

/// Marks a probe in the name of a transparent backend, for a connection that the host should route itself.
pub const UNMATCHED: [u8; 6] = *b"\x06route";

/// Returns the tag of the packets for a backend with direct server return.
#[must_use]
pub fn direct(backend: IpAddr) -> [u8; 6] {
    let bits = match backend {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => {
            // Addresses that differ only in their last 40 bits never share a tag.
            let prefix = address.to_bits() >> 40;
            let hash = prefix.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) >> 88;
            address.to_bits() ^ hash
        }
    };
    let [.., a, b, c, d, e] = u128::to_be_bytes(bits);
    [0x0a, a, b, c, d, e]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn backends_in_similar_networks_have_different_tags() {
        let mut tags = BTreeSet::from([LATE, UNMATCHED]);
        for (network, host) in (0..4096).map(|number| (number / 64, number % 64)) {
            for address in [format!("10.0.{network}.{host}"), format!("fd00:0:0:{network}::{host}")]
            {
                assert!(tags.insert(direct(address.parse().unwrap())), "{address}");
            }
        }
    }
}

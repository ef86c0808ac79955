//! The addresses that stand in for new clients. No real host has them, so the probes neither use up a client's rate
//! limit, nor fail because of its ban, route or path MTU.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use controlplane::fitness::clients::network_of;

use crate::Topology;

/// The networks for documentation (RFC 5737, RFC 9637). A test site may use some of them for its own subnets.
const DISTANT: [(IpAddr, u32); 5] = [
    (IpAddr::V4(Ipv4Addr::new(203, 0, 113, 0)), 24),
    (IpAddr::V4(Ipv4Addr::new(198, 51, 100, 0)), 24),
    (IpAddr::V4(Ipv4Addr::new(192, 0, 2, 0)), 24),
    (IpAddr::V6(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 0)), 64),
    (IpAddr::V6(Ipv6Addr::new(0x3fff, 0xfff, 0, 0, 0, 0, 0, 0)), 64),
];

/// Returns the stand-in for the clients in a VIP's subnet.
pub fn near(vip: IpAddr, topology: &Topology) -> Option<IpAddr> {
    let (_, prefix) = topology.facing(vip)?.subnet_of(vip)?;
    let address = reserved(vip, prefix)?;

    // Before Linux 5.14, a subnet's first address is a broadcast address.
    let is_broadcast = address.is_ipv4()
        && super::mtu::connect(address)
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    (!is_broadcast).then_some(address)
}

/// Returns the stand-in for the clients behind the default gateway.
pub fn distant(vip: IpAddr, topology: &Topology) -> Option<IpAddr> {
    let mut all = DISTANT.into_iter().filter_map(|(network, prefix)| reserved(network, prefix));
    all.find(|address| address.is_ipv4() == vip.is_ipv4() && topology.facing(*address).is_none())
}

/// Returns the address of an IPv4 subnet itself (RFC 1122 3.2.1.3), or the first reserved anycast address of an IPv6
/// subnet (RFC 2526 2). The smallest subnets have neither.
fn reserved(member: IpAddr, prefix: u32) -> Option<IpAddr> {
    match network_of(member, prefix) {
        IpAddr::V4(network) => (prefix <= 30).then_some(network.into()),
        IpAddr::V6(network) => {
            let host = match prefix {
                ..=64 => 0xfdff_ffff_ffff_ff80,
                65..=120 => u128::MAX >> prefix & !0x7f,
                _ => return None,
            };
            Some(IpAddr::V6((network.to_bits() | host).into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stand_ins_are_addresses_that_no_host_may_have() {
        for (vip, prefix, expected) in [
            ("10.1.3.100", 23, "10.1.2.0"),
            ("10.1.3.100", 31, "none"),
            ("fd77::100", 64, "fd77::fdff:ffff:ffff:ff80"),
            ("fd77::100", 112, "fd77::ff80"),
            ("fd77::100", 127, "none"),
        ] {
            assert_eq!(reserved(vip.parse().unwrap(), prefix), expected.parse().ok());
        }
    }
}

//! Whether a way leads to the servers of the pools.

use std::net::{IpAddr, SocketAddr};

use super::{Cidr, Lan, addresses::is_host_address, checker::Checker, schema::PoolSection};

/// Notes each server in another network to which no router leads. Nodes may run with one, so they go on
/// to start.
pub fn backends(pools: &[PoolSection], lan: &Lan, vips: &[Cidr], check: &mut Checker) {
    for (pool, section) in pools.iter().enumerate() {
        for (index, backend) in section.backends.iter().enumerate() {
            let Some(ip) = literal_ip(&backend.address).filter(|ip| !is_reachable(*ip, lan, vips))
            else {
                continue;
            };
            let key = format!("cluster.pool[{pool}].backend[{index}].address");
            let message = format!("{ip} is in another network, and no gateway leads there");
            let version = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
            let hint = format!("add node.lan.gateway, the {version} address of the LAN's router");
            check.fail_nonfatal(&key, message, hint);
        }
    }
}

/// The address of a server that does not go by a name.
fn literal_ip(text: &str) -> Option<IpAddr> {
    text.parse().or_else(|_| text.parse().map(|address: SocketAddr| address.ip())).ok()
}

/// Whether a server can be reached, judging by the file. An on-link server answers in any network
/// that the node or the service has there. Other checks report non-host addresses, and IP versions that
/// the node lacks.
fn is_reachable(ip: IpAddr, lan: &Lan, vips: &[Cidr]) -> bool {
    let is_same = |other: &IpAddr| other.is_ipv4() == ip.is_ipv4();
    lan.addresses.iter().chain(vips).any(|network| network.contains(ip))
        || lan.gateways.iter().any(is_same)
        || !lan.addresses.iter().any(|own| is_same(&own.address))
        || !is_host_address(ip)
}

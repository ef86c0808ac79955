//! Checks that there is a route to each backend.

use std::net::{IpAddr, SocketAddr};

use super::{
    Cidr, Cluster, Lan, addresses::is_host_address, checker::Checker, schema::PoolSection,
};

/// Reports each off-link backend that has no gateway. This is nonfatal, because existing deployments may have such
/// backends and must still start.
pub fn backends(pools: &[PoolSection], lan: &Lan, vips: &[Cidr], check: &mut Checker) {
    for (pool, section) in pools.iter().enumerate() {
        for (index, backend) in section.backends.iter().enumerate() {
            let Some(ip) = literal_ip(&backend.address).filter(|ip| !is_reachable(*ip, lan, vips))
            else {
                continue;
            };
            let key = format!("cluster.pool[{pool}].backend[{index}].address");
            let message =
                format!("{ip} is in another network, and there is no gateway to reach it");
            let version = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
            let hint = format!("set node.lan.gateway to the {version} address of the LAN's router");
            check.fail_nonfatal(&key, message, hint);
        }
    }
}

/// Checks that in every group, each pool with `source_only` has a source address for each of its backends.
pub fn sources(cluster: &Cluster, check: &mut Checker) {
    for (index, (pool, vips)) in
        cluster.pools_with_vips().enumerate().filter(|(_, it)| it.0.sources_only)
    {
        let is_served = |group: &u8| {
            let sources = cluster.pool_of(*group, pool, &vips).sources;
            let mut known =
                pool.backends.iter().map(|it| it.endpoint.addr).filter(|addr| addr.is_host());
            known.all(|addr| sources.iter().any(|source| source.is_same_version(&addr)))
        };
        let is_complete = cluster.groups_at(|vip| vips.contains(&vip)).iter().all(is_served);
        let hint =
            "expected a VIP for each IP version of the backends, in each group that uses the pool";
        check.require(
            is_complete,
            &format!("cluster.pool[{index}].source"),
            "cannot reach all backends",
            hint,
        );
    }
}

/// Returns a backend's IP address, or `None` if it is specified by host name.
fn literal_ip(text: &str) -> Option<IpAddr> {
    text.parse().or_else(|_| text.parse().map(|address: SocketAddr| address.ip())).ok()
}

/// Returns whether the configuration provides a route to `ip`. A backend is on-link if it is in the network of a node
/// address or a VIP. Non-host addresses and IP versions that the node lacks are left to other checks.
fn is_reachable(ip: IpAddr, lan: &Lan, vips: &[Cidr]) -> bool {
    let is_same = |other: &IpAddr| other.is_ipv4() == ip.is_ipv4();
    lan.addresses.iter().chain(vips).any(|network| network.contains(ip))
        || lan.gateways.iter().any(is_same)
        || !lan.addresses.iter().any(|own| is_same(&own.address))
        || !is_host_address(ip)
}

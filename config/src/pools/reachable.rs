//! Checks that there is a route to each backend.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use engine::addr::Addr;
use engine::settings::PoolSettings;
use worker_config::Topology;

use crate::addresses::is_host_address;
use crate::checker::Checker;
use crate::schema::PoolSection;
use crate::{Cluster, Node};

/// Reports each off-link backend that has no gateway. This is nonfatal, because existing deployments may have such
/// backends and must still start.
pub fn backends(pools: &[PoolSection], node: &Node, check: &mut Checker) {
    for (pool, section) in pools.iter().enumerate() {
        for (index, backend) in section.backends.iter().enumerate() {
            let Some(ip) = literal_ip(&backend.address).filter(|ip| !is_reachable(*ip, node))
            else {
                continue;
            };
            let key = format!("cluster.pool[{pool}].backend[{index}].address");
            let message =
                format!("{ip} is in another network, and there is no gateway to reach it");
            let version = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
            let hint = format!(
                "set node.lan.gateway to the {version} address of the LAN's router, or add a [[node.network]] or a [[node.route]]"
            );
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

/// Checks that each pool connects from its backends' network. A VIP accepts no replies from another.
pub fn source_networks(cluster: &Cluster, node: &Node, check: &mut Checker) {
    let topology = node.topology(&cluster.vips);
    for (index, (pool, vips)) in cluster.pools_with_vips().enumerate() {
        let sources = sources_of(pool, vips);
        let mut backends = pool.backends.iter().map(|backend| backend.endpoint.addr);
        let conflict = backends.find_map(|ip| Some((ip, foreign_source(&topology, &sources, ip)?)));
        let Some((backend, vip)) = conflict else { continue };

        let [theirs, ours] = [backend, vip].map(|ip| node.network_name(topology.locate(ip)));
        let message = format!(
            "backend {backend} is in network {theirs}, but the pool uses VIP {vip} of network {ours}"
        );
        let hint = if pool.is_direct() {
            "direct server return needs the services' VIPs and the backends in one network; set forward = true".to_owned()
        } else {
            format!(
                "set source to a VIP in network {theirs}, and source_only = true; a pool's backends must share one network"
            )
        };
        check.fail(&format!("cluster.pool[{index}]"), message, hint);
    }
}

/// Returns the VIPs that appear in the packets to a pool's backends, given those of its services.
fn sources_of(pool: &PoolSettings, mut vips: BTreeSet<Addr>) -> BTreeSet<Addr> {
    if pool.is_transparent {
        return BTreeSet::new();
    }
    if pool.sources_only && !pool.is_direct() {
        vips.clear();
    }
    vips.extend(&pool.sources);
    vips
}

fn foreign_source(topology: &Topology, sources: &BTreeSet<Addr>, backend: Addr) -> Option<Addr> {
    let mut usable =
        sources.iter().filter(|vip| backend.is_host() && vip.is_same_version(&backend));
    usable.find(|vip| topology.locate(**vip) != topology.locate(backend)).copied()
}

/// Returns whether a pool with the host name `host` would connect to `ip` from another network.
pub fn crosses_networks(cluster: &Cluster, node: &Node, host: &str, ip: IpAddr) -> bool {
    if node.networks.is_empty() {
        return false;
    }

    let topology = node.topology(&cluster.vips);
    let is_named = |name: &str| name.trim_end_matches('.') == host.trim_end_matches('.');
    cluster
        .pools_with_vips()
        .filter(|(pool, _)| pool.backends.iter().any(|backend| is_named(&backend.host)))
        .any(|(pool, vips)| foreign_source(&topology, &sources_of(pool, vips), ip.into()).is_some())
}

/// Returns a backend's IP address, or `None` if it is specified by host name.
fn literal_ip(text: &str) -> Option<IpAddr> {
    text.parse().or_else(|_| text.parse().map(|address: SocketAddr| address.ip())).ok()
}

/// Returns whether the configuration provides a route to `ip`. Non-host addresses and IP versions that the node lacks
/// are left to other checks.
fn is_reachable(ip: IpAddr, node: &Node) -> bool {
    node.own_addresses().any(|own| own.contains(ip))
        || node.routes.iter().any(|route| route.to.contains(ip))
        || node.lan.gateway_for(ip).is_some()
        || node.own_addresses().all(|own| own.address.is_ipv4() != ip.is_ipv4())
        || !is_host_address(ip)
}

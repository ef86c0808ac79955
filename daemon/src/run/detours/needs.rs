//! Derives the detours from a configuration, and checks that this host can provide them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use config::{Cluster, NodeConfig};
use host::{Detour, Topology};

/// The addresses of the backends' host names.
pub type Names = BTreeMap<String, BTreeSet<IpAddr>>;

pub fn of_cluster(cluster: &Cluster, names: &Names) -> BTreeSet<Detour> {
    let mut detours = BTreeSet::new();
    for pool in cluster.pools.iter().filter(|pool| pool.is_direct()) {
        detours.extend(
            pool.backends.iter().map(|backend| Detour::Direct(backend.endpoint.addr.to_ip())),
        );
    }

    for service in &cluster.services {
        let pools = service.pools();
        let pools = pools.filter_map(|pool| cluster.pools.get(usize::from(pool)));
        for backend in pools.filter(|pool| pool.is_transparent).flat_map(|pool| &pool.backends) {
            let ports = match backend.endpoint.port {
                0 => service.port_ranges().map(|range| (range.first(), range.last())).collect(),
                port => vec![(port, port)],
            };
            let fixed = backend.host.is_empty().then(|| backend.endpoint.addr.to_ip());
            for &address in names.get(&backend.host).into_iter().flatten().chain(&fixed) {
                for &(first_port, last_port) in &ports {
                    detours.insert(Detour::Transparent { address, first_port, last_port });
                }
            }
        }
    }
    detours
}

/// Returns a detour whose ports include that of a connection's transparent `backend`.
pub(super) fn covering(all: &BTreeSet<Detour>, backend: &Detour) -> Option<Detour> {
    let Detour::Transparent { address, first_port: port, .. } = *backend else { return None };
    let bound = |first_port, last_port| Detour::Transparent { address, first_port, last_port };
    let mut candidates = all.range(bound(0, 0)..=bound(port, u16::MAX)).copied();
    candidates.rfind(
        |detour| matches!(detour, Detour::Transparent { last_port, .. } if *last_port >= port),
    )
}

/// A backend that cannot work on this host.
#[derive(Debug)]
pub struct Unusable {
    pub message: String,
    pub remedy: &'static str,
}

/// Returns the first backend that does not suit this host's networks. The file of another machine has none.
pub fn unusable(config: &NodeConfig) -> Option<Unusable> {
    let host = config.node.host.as_ref()?;
    let topology = Topology::read().ok()?;
    topology.owner_of(host.address)?;

    for pool in config.cluster.pools.iter().filter(|pool| pool.is_direct() || pool.is_transparent) {
        for backend in pool.backends.iter().filter(|backend| backend.host.is_empty()) {
            let address = backend.endpoint.addr.to_ip();
            let is_neighbor = topology.facing(address).is_some_and(|on| on.mac().is_some());
            let (problem, remedy) = if topology.owner_of(address).is_some() {
                (
                    "is on this node's machine, so it cannot see the clients' addresses",
                    "move it to another machine, or use proxy_header instead",
                )
            } else if pool.is_direct() && !is_neighbor {
                (
                    "is not on a directly connected Ethernet network, which direct server return needs",
                    "give this host an address in the backend's subnet, or set forward = true",
                )
            } else {
                continue;
            };
            let message = format!("backend {}/{} at {address} {problem}", pool.name, backend.name);
            return Some(Unusable { message, remedy });
        }
    }
    None
}

/// Fails if a backend is [unusable].
pub fn verify(config: &NodeConfig) -> anyhow::Result<()> {
    match unusable(config) {
        Some(Unusable { message, remedy }) => anyhow::bail!("{message}; {remedy}"),
        None => Ok(()),
    }
}

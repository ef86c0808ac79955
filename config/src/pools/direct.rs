//! Validates pools with `forward = "direct"` (direct server return). The backends also have the VIP and reply directly
//! to clients. The nodes only choose a backend and set each packet's destination MAC address.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
};

use engine::{
    addr::Addr,
    settings::{PoolSettings, PortRange, ServiceKind, ServiceSettings},
};
use serde::{Deserialize, Deserializer, de};

use crate::checker::Checker;
use crate::schema::ServiceSection;
use crate::{Cidr, Cluster, Node};

/// Each direct backend adds a routing rule to the host, which the kernel searches linearly.
const MAX_HOST_BACKENDS: usize = 1024;

/// The value of a pool's `forward` key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Forward {
    /// The key is absent, so the other keys [select the mode](super::mode).
    #[default]
    Unset,
    /// Connections are terminated at the node and relayed (`false`).
    No,
    /// Packets are forwarded with rewritten addresses and ports (`true`).
    Yes,
    /// Packets are forwarded with their original addresses and ports (`"direct"`).
    Direct,
}

impl<'de> Deserialize<'de> for Forward {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ForwardVisitor;
        impl de::Visitor<'_> for ForwardVisitor {
            type Value = Forward;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("true, false or \"direct\"")
            }

            fn visit_bool<E: de::Error>(self, forwards: bool) -> Result<Forward, E> {
                Ok(if forwards { Forward::Yes } else { Forward::No })
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Forward, E> {
                match text {
                    "direct" => Ok(Forward::Direct),
                    _ => Err(E::invalid_value(de::Unexpected::Str(text), &self)),
                }
            }
        }
        deserializer.deserialize_any(ForwardVisitor)
    }
}

fn direct_pool<'p>(
    service: &ServiceSettings,
    pools: &'p [PoolSettings],
) -> Option<&'p PoolSettings> {
    let ServiceKind::Relay { pool } = service.kind else { return None };
    pools.get(usize::from(pool)).filter(|pool| pool.is_direct())
}

/// Disables SYN cookies for services that cannot relay, since a connection opened by a cookie can only be relayed.
pub fn without_cookies(
    mut services: Vec<ServiceSettings>,
    sections: &[ServiceSection],
    pools: &[PoolSettings],
    check: &mut Checker,
) -> Vec<ServiceSettings> {
    let indices: HashMap<&str, usize> =
        sections.iter().map(|section| &*section.name).zip(0..).collect();
    for service in &mut services {
        let Some(pool) = direct_pool(service, pools).filter(|pool| !pool.can_relay()) else {
            continue;
        };
        let index = indices.get(&*service.name).copied();
        let configured = index.filter(|&index| sections[index].syn_cookies_above.is_some());
        if let Some(index) = configured.filter(|_| service.uses_cookies()) {
            let key = format!("cluster.service[{index}].syn_cookies_above");
            let message =
                format!("the backends of pool \"{}\" reply directly to clients", pool.name);
            let hint = "remove it, since the backends generate their own SYN cookies, or set the \
                pool's source to an address \
                 in cluster.vip that the backends do not have";
            check.fail(&key, message, hint);
        }
        service.cookies_above = service.backlog;
    }
    services
}

/// Rejects settings that cannot work with direct pools.
pub fn pools(cluster: &Cluster, node: &Node, check: &mut Checker) {
    let mut services_by_pool: HashMap<usize, Vec<&ServiceSettings>> = HashMap::new();
    for service in &cluster.services {
        if let ServiceKind::Relay { pool } = service.kind {
            services_by_pool.entry(pool.into()).or_default().push(service);
        }
    }
    for (index, pool) in cluster.pools.iter().enumerate().filter(|(_, pool)| pool.is_direct()) {
        let key = format!("cluster.pool[{index}]");
        backends(pool, &key, (node, &cluster.vips), check);
        let services = services_by_pool.remove(&index).unwrap_or_default();
        ports(&services, pool, &key, check);
        addresses(&services, pool, &key, &cluster.vips, check);
    }
    host_mode(cluster, node, check);
    shared_backends(cluster, check);
}

/// Checks the other pools of direct backends. A backend never replies to a source address that it has itself.
fn shared_backends(cluster: &Cluster, check: &mut Checker) {
    let mut owned: BTreeMap<Addr, BTreeMap<Addr, &str>> = BTreeMap::new();
    for (pool, vips) in cluster.pools_with_vips().filter(|(pool, _)| pool.is_direct()) {
        for backend in &pool.backends {
            owned
                .entry(backend.endpoint.addr)
                .or_default()
                .extend(vips.iter().map(|vip| (*vip, &*pool.name)));
        }
    }

    for (index, (pool, vips)) in cluster.pools_with_vips().enumerate() {
        if pool.is_direct() || pool.is_transparent || vips.is_empty() {
            continue;
        }

        let conflict = pool.backends.iter().find_map(|backend| {
            let addr = backend.endpoint.addr;
            let owned = owned.get(&addr)?;

            // Where the client's VIP is the source, the pool's own sources are only a reserve.
            let uses_vips = !pool.sources_only && vips.iter().any(|vip| vip.is_same_version(&addr));
            let sources =
                if uses_vips { Vec::from_iter(&vips) } else { Vec::from_iter(&pool.sources) };
            Some((backend, sources.into_iter().find_map(|source| owned.get_key_value(source))?))
        });
        if let Some((backend, (source, direct_pool))) = conflict {
            let message = format!(
                "\"{}\" cannot reply to the source address {source}, which it has itself as a backend of the direct \
                 pool \"{direct_pool}\"",
                backend.name
            );
            let hint = "set forward = \"direct\" here too, or set source to a further address in cluster.vip that no \
                        direct service uses, and source_only = true";
            // A stored file may have such a pool, and its other pools work.
            check.fail_nonfatal(&format!("cluster.pool[{index}].source"), message, hint);
        }
    }
}

fn host_mode(cluster: &Cluster, node: &Node, check: &mut Checker) {
    let Some(host) = &node.host else { return };
    let mut addresses = BTreeSet::new();
    for (index, pool) in cluster.pools.iter().enumerate().filter(|(_, pool)| pool.is_direct()) {
        let key = format!("cluster.pool[{index}].backend");
        for ip in pool.backends.iter().map(|backend| backend.endpoint.addr.to_ip()) {
            let message = format!(
                "{ip} is a node's machine, which cannot have the VIP that a direct backend needs"
            );
            let hint = "move the backend to another machine, or set forward = true";
            check.require(ip != host.address && !host.peers.contains(&ip), &key, message, hint);
            addresses.insert(ip);
        }

        let message =
            format!("host mode supports at most {MAX_HOST_BACKENDS} addresses of direct backends");
        let hint = "remove some, or set forward = true and transparent = true";
        check.require(addresses.len() <= MAX_HOST_BACKENDS, &key, message, hint);
    }
}

/// Checks that the backends are on the service LAN, since packets reach them only by MAC address.
fn backends(pool: &PoolSettings, key: &str, (node, vips): (&Node, &[Cidr]), check: &mut Checker) {
    for backend in &pool.backends {
        let (ip, key) = (backend.endpoint.addr, format!("{key}.backend"));
        let contains_backend = |subnet: &Cidr| subnet.contains(ip.to_ip());
        // In host mode, only the machine knows its networks.
        if !backend.host.is_empty()
            || node.host.is_some()
            || node.own_addresses().any(contains_backend)
        {
            continue;
        }

        let message =
            format!("{ip} is in another network, so packets addressed to the VIP cannot reach it");
        let hint = "use a backend on the service LAN, or set forward = true";
        if vips.iter().any(contains_backend) {
            // A stored file may have such a backend, and its other backends work.
            check.fail_nonfatal(&key, message, "add a [[node.network]] for the backend's subnet");
        } else {
            check.fail(&key, message, hint);
        }
    }
}

/// Checks that each backend's port matches that of its services, since forwarded packets keep their port.
fn ports(services: &[&ServiceSettings], pool: &PoolSettings, key: &str, check: &mut Checker) {
    let single_port = |service: &ServiceSettings| {
        let is_single =
            |range: PortRange| (range.first(), range.last()) == (service.port, service.port);
        service.port_ranges().all(is_single).then_some(service.port)
    };
    // Port 0 marks an invalid service. If the others use different ports, two samples reveal every mismatch.
    let valid = services.iter().filter(|service| service.port != 0);
    let mut samples: Vec<_> = valid.map(|service| (&service.name, single_port(service))).collect();
    samples.dedup_by_key(|(_, port)| *port);
    samples.truncate(2);
    for backend in pool.backends.iter().filter(|backend| backend.endpoint.port != 0) {
        let port = backend.endpoint.port;
        if let Some((service, _)) = samples.iter().find(|(_, single)| *single != Some(port)) {
            let message = format!(
                "\"{}\" has port {port}, but directly forwarded packets keep the service's port",
                backend.name
            );
            let hint = format!(
                "write its address without a port, so that it uses the ports of service {service}"
            );
            check.fail(&format!("{key}.backend"), message, hint);
        }
    }
}

/// Checks IP versions and source addresses. Packets keep their destination, so backends must own their services' VIPs.
fn addresses(
    services: &[&ServiceSettings],
    pool: &PoolSettings,
    key: &str,
    vips: &[Cidr],
    check: &mut Checker,
) {
    let with_service =
        |vip: Addr| Some((vip, services.iter().find(|service| service.has_vip(vip))?));
    let used: Vec<_> = vips.iter().filter_map(|vip| with_service(vip.address.into())).collect();
    for backend in pool.backends.iter().filter(|backend| backend.host.is_empty()) {
        let addr = backend.endpoint.addr;
        if let Some((vip, _)) = used.iter().find(|(vip, _)| !vip.is_same_version(&addr)) {
            let message =
                format!("clients of {vip} cannot reach {addr}, which has a different IP version");
            let hint = "use a separate service, with its own vip and pool, for each IP version";
            check.fail(&format!("{key}.backend"), message, hint);
        }
    }
    for (source, service) in used.iter().filter(|(vip, _)| pool.sources.contains(vip)) {
        let message = format!(
            "service \"{}\" uses direct return on {source}, so that address is also configured on its backends",
            service.name
        );
        let hint = "use an address in cluster.vip that the backends do not have, or restrict the service's vip";
        check.fail(&format!("{key}.source"), message, hint);
    }
}

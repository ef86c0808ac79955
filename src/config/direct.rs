//! `forward = "direct"` of a pool: its servers have the service's address, too, and answer clients themselves. The
//! nodes only choose a server, and give each packet its MAC address.

use std::{collections::HashMap, fmt, net::IpAddr};

use engine::{
    addr::Addr,
    config::{PoolConfig, PortRange, ProxyHeader, ServiceConfig, ServiceKind},
};
use serde::{Deserialize, Deserializer, de};

use super::{Cidr, Cluster, Lan, checker::Checker, schema::ServiceSection};

/// Whether a pool's connections are forwarded, as it is written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Forward {
    /// `false`: they end here.
    #[default]
    No,
    /// `true`: packets get other addresses and ports.
    Yes,
    /// `"direct"`: they keep these.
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

/// The pool of a service whose servers answer clients themselves.
fn direct_pool<'p>(service: &ServiceConfig, pools: &'p [PoolConfig]) -> Option<&'p PoolConfig> {
    let ServiceKind::Relay { pool } = service.kind else { return None };
    pools.get(usize::from(pool)).filter(|pool| pool.direct)
}

/// A client with a SYN cookie can only be relayed. Services that can't do that make no cookies.
pub fn without_cookies(
    mut services: Vec<ServiceConfig>,
    sections: &[ServiceSection],
    pools: &[PoolConfig],
    check: &mut Checker,
) -> Vec<ServiceConfig> {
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
                format!("the servers of pool \"{}\" answer clients themselves", pool.name);
            let hint = "remove it: their kernels make cookies; or add source to the pool, an address of \
                        cluster.vip that the servers do not have";
            check.fail(&key, message, hint);
        }
        service.cookies_above = service.backlog;
    }
    services
}

/// Refuses what can't work with pools whose servers answer clients themselves.
pub fn pools(cluster: &Cluster, lan: &Lan, check: &mut Checker) {
    let mut services_by_pool: HashMap<usize, Vec<&ServiceConfig>> = HashMap::new();
    for service in &cluster.services {
        if let ServiceKind::Relay { pool } = service.kind {
            services_by_pool.entry(pool.into()).or_default().push(service);
        }
    }
    for (index, pool) in cluster.pools.iter().enumerate().filter(|(_, pool)| pool.direct) {
        let key = format!("cluster.pool[{index}]");
        let message = "servers that answer clients themselves get the clients' own packets";
        let hint = "remove proxy_header: they see the clients' addresses";
        let has_header = pool.proxy_header != ProxyHeader::None;
        check.require(!has_header, &format!("{key}.proxy_header"), message, hint);
        backends(pool, &key, (lan, &cluster.vips), check);
        let services = services_by_pool.remove(&index).unwrap_or_default();
        ports(&services, pool, &key, check);
        addresses(&services, pool, &key, &cluster.vips, check);
    }
}

/// Packets reach a server by its MAC address alone.
fn backends(pool: &PoolConfig, key: &str, (lan, vips): (&Lan, &[Cidr]), check: &mut Checker) {
    for backend in &pool.backends {
        let (ip, key) = (backend.endpoint.addr, format!("{key}.backend"));
        let message =
            format!("\"{}\" goes by a name, which may lead to another network", backend.name);
        let hint = "write the server's address on the service LAN";
        check.require(backend.host.is_empty(), &key, message, hint);
        let address = ip.as_ipv4().map(IpAddr::from).or(ip.as_ipv6().map(IpAddr::from));
        let mut networks = lan.addresses.iter().chain(vips);
        let is_on_link = networks.any(|own| address.is_some_and(|address| own.contains(address)));
        let message =
            format!("{ip} is in another network: packets for the service would not get there");
        let hint = "name a server on the service LAN, or write forward = true";
        check.require(is_on_link || !backend.host.is_empty(), &key, message, hint);
    }
}

/// Forwarded packets keep their port, so a backend cannot have another port than its services.
fn ports(services: &[&ServiceConfig], pool: &PoolConfig, key: &str, check: &mut Checker) {
    let single_port = |service: &ServiceConfig| {
        let is_single =
            |range: PortRange| (range.first(), range.last()) == (service.port, service.port);
        service.port_ranges().all(is_single).then_some(service.port)
    };
    // Port 0 marks a service with an error. If the others disagree, two of them cover every backend.
    let valid = services.iter().filter(|service| service.port != 0);
    let mut samples: Vec<_> = valid.map(|service| (&service.name, single_port(service))).collect();
    samples.dedup_by_key(|(_, port)| *port);
    samples.truncate(2);
    for backend in pool.backends.iter().filter(|backend| backend.endpoint.port != 0) {
        let port = backend.endpoint.port;
        if let Some((service, _)) = samples.iter().find(|(_, single)| *single != Some(port)) {
            let message = format!(
                "\"{}\" has port {port}, and packets keep that of their service",
                backend.name
            );
            let hint =
                format!("write its address without a port; {service} then gets the same ones");
            check.fail(&format!("{key}.backend"), message, hint);
        }
    }
}

/// Forwarded packets keep their destination address, so the backends own the VIPs of their services.
fn addresses(
    services: &[&ServiceConfig],
    pool: &PoolConfig,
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
            let message = format!("clients of {vip} can't get to {addr}, of the other IP version");
            let hint = "give the addresses of each IP version a service with vip, and a pool, of their own";
            check.fail(&format!("{key}.backend"), message, hint);
        }
    }
    for (source, service) in used.iter().filter(|(vip, _)| pool.sources.contains(vip)) {
        let message =
            format!("service \"{}\" is at {source}: its servers have that address", service.name);
        let hint =
            "name an address of cluster.vip that they do not have, or set vip of the service";
        check.fail(&format!("{key}.source"), message, hint);
    }
}

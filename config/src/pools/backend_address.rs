//! Parses a backend's address: an IP address or a host name, with an optional port. Addresses resolved from a host name
//! are validated by the same rules as addresses in the file.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use engine::addr::Addr;

use crate::addresses::is_host_address;
use crate::services::clients::is_host_name;
use crate::{Cidr, Node, NodeConfig, Peer};

const EXPECTED: &str = "expected an address or host name, and a port, e.g. \"10.0.5.11:5432\", \
    \"[2001:db8::11]:5432\" or \
     \"db.example.org:5432\"; without a port, the port that the client connected to is used";

#[derive(Debug, PartialEq, Eq)]
pub struct BackendAddress {
    /// The host name without a trailing dot, or empty for a literal IP address.
    pub host: String,
    /// The IP address, or `0.0.0.0` for a host name.
    pub ip: IpAddr,
    /// The port, or 0 to use the port that the client connected to.
    pub port: u16,
}

impl BackendAddress {
    /// # Errors
    /// Returns a hint with the expected format if `text` is invalid.
    pub fn read(text: &str) -> Result<BackendAddress, String> {
        let fixed = |ip, port| Ok(BackendAddress { host: String::new(), ip, port });
        if let Some((scheme, rest)) = text.split_once("://") {
            return Err(url_hint(scheme, rest));
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            return if address.port() > 0 {
                fixed(address.ip(), address.port())
            } else {
                Err(EXPECTED.into())
            };
        }
        if let Ok(ip) = text.parse::<Ipv4Addr>() {
            return fixed(ip.into(), 0);
        }
        let bracketed = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
        if let Some(ip) = bracketed.and_then(|text| text.parse::<Ipv6Addr>().ok()) {
            return fixed(ip.into(), 0);
        }
        if let Some(hint) = brackets_hint(text) {
            return Err(hint);
        }
        parse_host_name(text).ok_or_else(|| EXPECTED.into())
    }

    /// Returns the reason why this address cannot be a backend, if that is known without resolving it.
    pub fn validate(&self, vips: Option<&[Cidr]>) -> Option<InvalidBackend> {
        match &*self.host {
            "" => InvalidBackend::of(self.ip, vips, &[]),
            // These names always resolve to the loopback address (RFC 6761 section 6.3).
            host => (host == "localhost" || host.ends_with(".localhost"))
                .then_some(InvalidBackend::Loopback),
        }
    }
}

/// Returns whether a backend's address and port come from SRV records (RFC 2782).
pub fn is_srv_name(host: &str, port: u16) -> bool {
    port == 0 && host.starts_with('_') && host.split('.').nth(1) == Some("_tcp")
}

fn parse_host_name(text: &str) -> Option<BackendAddress> {
    let (host, port) = match text.split_once(':') {
        None => (text, 0),
        Some((host, port)) => {
            let digits = port.bytes().all(|byte| byte.is_ascii_digit());
            (host, port.parse().ok().filter(|port| digits && *port > 0)?)
        }
    };
    // The nodes compare names without a trailing dot. See `Cluster::absolute_names`.
    let host = host.strip_suffix('.').unwrap_or(host);
    // A name whose last label is numeric is a malformed IP address.
    let last = host.rsplit('.').next()?;
    let is_name = is_host_name(host) && !last.bytes().all(|byte| byte.is_ascii_digit());
    let host = host.to_ascii_lowercase();
    is_name.then(|| BackendAddress { host, ip: Ipv4Addr::UNSPECIFIED.into(), port })
}

/// Returns a hint if `text` is an IPv6 address without brackets. The last group may or may not be a port, so the hint
/// offers both forms where both are valid.
fn brackets_hint(text: &str) -> Option<String> {
    let is_ipv6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    let with_port = text
        .rsplit_once(':')
        .filter(|(address, port)| is_ipv6(address) && port.parse().is_ok_and(|port: u16| port > 0));
    let with_port = with_port.map(|(address, port)| format!("\"[{address}]:{port}\""));
    let without_port = is_ipv6(text).then(|| format!("\"[{text}]:5432\""));
    let forms: Vec<String> = with_port.into_iter().chain(without_port).collect();
    (!forms.is_empty())
        .then(|| format!("write an IPv6 address in brackets: {}", forms.join(" or ")))
}

/// Returns a hint that shows the host and port to use instead of a URL.
fn url_hint(scheme: &str, rest: &str) -> String {
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let host = rest[..end].rsplit('@').next().unwrap_or_default();
    let port = match scheme {
        "http" => ":80",
        "https" => ":443",
        _ => "",
    };
    let host = match BackendAddress::read(host) {
        Ok(BackendAddress { port: 0, .. }) => format!("{host}{port}"),
        Ok(_) => host.to_owned(),
        Err(_) => "10.0.5.11:80".to_owned(),
    };
    format!("a relay is protocol-agnostic, so write only the host and port: \"{host}\"")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidBackend {
    /// The address is not a unicast host address, such as a multicast address.
    Unreachable,
    Loopback,
    Vip,
    /// The cluster has no VIP of the same IP version to use as the source address.
    OtherVersion,
    /// The address belongs to a node of the cluster.
    Node,
    OtherNetwork,
    /// A transparent pool has clients of another IP version.
    UnlikeClients,
    /// The backend of a transparent pool is on a node's machine.
    OnNodeHost,
}

impl InvalidBackend {
    /// Validates `ip` against the VIPs, which are `None` if invalid, and the nodes' own addresses.
    pub fn of(ip: IpAddr, vips: Option<&[Cidr]>, nodes: &[IpAddr]) -> Option<InvalidBackend> {
        if ip.is_loopback() {
            return Some(InvalidBackend::Loopback);
        }
        if !is_host_address(ip) || !Addr::from(ip).is_host() {
            return Some(InvalidBackend::Unreachable);
        }
        let vips = vips.map(|vips| vips.iter().map(|vip| vip.address));
        if vips.clone().is_some_and(|mut vips| vips.any(|vip| vip == ip)) {
            Some(InvalidBackend::Vip)
        } else if vips.is_some_and(|mut vips| vips.all(|vip| vip.is_ipv4() != ip.is_ipv4())) {
            Some(InvalidBackend::OtherVersion)
        } else {
            nodes.contains(&ip).then_some(InvalidBackend::Node)
        }
    }

    pub fn message(self, address: &str) -> String {
        match self {
            InvalidBackend::Unreachable | InvalidBackend::Loopback => {
                format!("{address} is not the address of a remote host")
            }
            InvalidBackend::Vip => format!("{address} is a VIP of this cluster"),
            InvalidBackend::OtherVersion => {
                format!("no VIP has the same IP version as {address}")
            }
            InvalidBackend::OtherNetwork => {
                format!("{address} is in another network than the pool's source VIP")
            }
            InvalidBackend::UnlikeClients => {
                format!(
                    "{address} has another IP version than some clients of its transparent pool"
                )
            }
            InvalidBackend::OnNodeHost => {
                format!(
                    "{address} is a node's machine, which cannot route its replies through a VIP"
                )
            }
            InvalidBackend::Node => {
                format!("{address} is a node's own address, on which no backend can listen")
            }
        }
    }

    pub fn hint(self) -> &'static str {
        match self {
            InvalidBackend::Unreachable => {
                "expected the backend's address on the service LAN or behind its gateway"
            }
            InvalidBackend::Loopback => {
                "a loopback connection cannot fail over, because the other node would reach its own machine; make the \
                 backend listen on its machine's address on the service LAN, and use that"
            }
            InvalidBackend::Vip => "use the backend's own address",
            InvalidBackend::OtherVersion => {
                "add one to cluster.vip, since backend connections originate from a VIP"
            }
            InvalidBackend::UnlikeClients => {
                "use a separate service, with its own vip and pool, for each IP version"
            }
            InvalidBackend::OnNodeHost => {
                "move the backend to another machine, or remove transparent"
            }
            InvalidBackend::Node => "use the address of the backend's machine",
            InvalidBackend::OtherNetwork => {
                "set the pool's source to a VIP in that network, and source_only = true"
            }
        }
    }
}

/// Returns the nodes' own addresses, as far as this node knows them.
pub fn node_addresses(node: &Node, peers: &[Peer]) -> Vec<IpAddr> {
    let own = node.own_addresses().map(|own| own.address);
    own.chain(peers.iter().map(|peer| peer.lan)).collect()
}

impl NodeConfig {
    /// Returns the reason why an address of the name `host` cannot belong to a backend, if any.
    pub fn validate_backend(&self, host: &str, ip: IpAddr) -> Option<InvalidBackend> {
        if super::reachable::crosses_networks(&self.cluster, &self.node, host, ip) {
            return Some(InvalidBackend::OtherNetwork);
        }
        InvalidBackend::of(ip, Some(&self.cluster.vips), &node_addresses(&self.node, &self.peers))
            .or_else(|| super::transparent::validate_resolved(self, host, ip))
    }
}

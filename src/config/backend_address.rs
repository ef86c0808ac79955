//! Where a server of a pool is: an address or a name, with a port or without one. What a name resolves to is
//! judged by the same rules as an address in the file.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use engine::addr::Addr;

use super::{Cidr, Node, NodeConfig, Peer, addresses::is_host_address, clients::is_host_name};

const EXPECTED: &str = "expected address or name, and port, e.g. \"10.0.5.11:5432\", \
                        \"[2001:db8::11]:5432\" or \"db.example.org:5432\"; without a port it is the one to \
                        which the client has come";

/// The `address` of a server.
#[derive(Debug, PartialEq, Eq)]
pub struct BackendAddress {
    /// Its name, without a dot at the end; empty if the address is fixed.
    pub host: String,
    /// `0.0.0.0` if it goes by a name.
    pub ip: IpAddr,
    /// 0: the port to which the client has come.
    pub port: u16,
}

impl BackendAddress {
    /// # Errors
    /// What to write instead.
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

    /// Why no server can be there, if that is known.
    pub fn validate(&self, vips: Option<&[Cidr]>) -> Option<InvalidBackend> {
        match &*self.host {
            "" => InvalidBackend::of(self.ip, vips, &[]),
            // RFC 6761 6.3: these are the loopback address, on any resolver.
            host => (host == "localhost" || host.ends_with(".localhost"))
                .then_some(InvalidBackend::Unreachable),
        }
    }
}

fn parse_host_name(text: &str) -> Option<BackendAddress> {
    let (host, port) = match text.split_once(':') {
        None => (text, 0),
        Some((host, port)) => {
            let digits = port.bytes().all(|byte| byte.is_ascii_digit());
            (host, port.parse().ok().filter(|port| digits && *port > 0)?)
        }
    };
    // With a dot at the end, a name is whole. They all are here.
    let host = host.strip_suffix('.').unwrap_or(host);
    // What ends in a number is an address that is written wrong.
    let last = host.rsplit('.').next()?;
    let is_name = is_host_name(host) && !last.bytes().all(|byte| byte.is_ascii_digit());
    let host = host.to_ascii_lowercase();
    is_name.then(|| BackendAddress { host, ip: Ipv4Addr::UNSPECIFIED.into(), port })
}

/// What to write in place of an IPv6 address without brackets, if `text` is one. Whether its last part is a port
/// only the reader knows.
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

/// What to write in place of a URL.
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
    format!("a relay passes on any protocol: write host and port alone, \"{host}\"")
}

/// Why no server can be at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidBackend {
    /// It is loopback, multicast or the like.
    Unreachable,
    /// The service itself is there.
    Vip,
    /// Connections come from the service's addresses, and it has none of that IP version.
    OtherVersion,
    /// A node of the cluster is there.
    Node,
}

impl InvalidBackend {
    /// `vips` are the service's addresses, if these are right, and `nodes` those of the nodes.
    pub fn of(ip: IpAddr, vips: Option<&[Cidr]>, nodes: &[IpAddr]) -> Option<InvalidBackend> {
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

    /// What is wrong with `address`.
    pub fn message(self, address: &str) -> String {
        match self {
            InvalidBackend::Unreachable => {
                format!("{address} is no address by which another host is reached")
            }
            InvalidBackend::Vip => format!("{address} is the service's own address"),
            InvalidBackend::OtherVersion => {
                format!("the service has no address of the IP version of {address}")
            }
            InvalidBackend::Node => {
                format!("{address} is a node's own address, where no server can listen")
            }
        }
    }

    /// What to do about it.
    pub fn hint(self) -> &'static str {
        match self {
            InvalidBackend::Unreachable => {
                "expected the server's own, on the service LAN or behind its gateway"
            }
            InvalidBackend::Vip => "name the server that stands behind it",
            InvalidBackend::OtherVersion => "add one to cluster.vip: connections come from there",
            InvalidBackend::Node => "name the address of the server's machine",
        }
    }
}

/// The nodes' own addresses on the service LAN.
pub fn node_addresses(node: &Node, peers: &[Peer]) -> Vec<IpAddr> {
    let own = node.lan.addresses.iter().map(|lan| lan.address);
    own.chain(peers.iter().map(|peer| peer.lan)).collect()
}

impl NodeConfig {
    /// Why no server can be at an address that a name resolves to.
    pub fn validate_backend(&self, ip: IpAddr) -> Option<InvalidBackend> {
        InvalidBackend::of(ip, Some(&self.cluster.vips), &node_addresses(&self.node, &self.peers))
    }
}

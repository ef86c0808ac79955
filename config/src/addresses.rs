//! Validates the addresses in a configuration, individually and in combination.

use std::net::IpAddr;

use super::checker::Checker;
use super::types::Cidr;
use super::{Cluster, Node, Peer};
use crate::pools::backend_address::{InvalidBackend, node_addresses};

/// Describes the expected address format in error messages.
pub const ADDRESS: &str = "an IP address, e.g. \"10.77.0.2\" or \"fd77::2\"";
const ADDRESS_AND_PREFIX: &str =
    "an IP address with prefix length, e.g. \"10.77.0.1/24\" or \"fd77::1/64\"";

/// Parses and validates `cluster.vip`.
pub fn vips(texts: &[String], check: &mut Checker) -> Option<Vec<Cidr>> {
    if texts.is_empty() {
        let hint = "expected at least one service address, e.g. vip = [\"10.77.0.100/24\"]";
        check.fail("cluster.vip", "is empty", hint);
        return None;
    }
    let mut vips: Vec<Cidr> = Vec::new();
    for (index, text) in texts.iter().enumerate() {
        let key = format!("cluster.vip[{index}]");
        let vip: Cidr = check.parse(&key, text, ADDRESS_AND_PREFIX)?;
        let is_unique = vips.iter().all(|earlier| earlier.address != vip.address);
        check.require(is_unique, &key, format!("{} is listed twice", vip.address), "remove one");
        check_host_address(&key, vip.address, check);
        vips.push(vip);
    }
    Some(vips)
}

/// Parses the node's own addresses in `table`, at most one per IP version.
pub fn own_addresses(table: &str, texts: &[String], check: &mut Checker) -> Option<Vec<Cidr>> {
    let key = &format!("{table}.address");
    let hint = "expected one address for each IP version in cluster.vip";
    check.require(!texts.is_empty(), key, "is empty", hint);
    let parsed = texts.iter().map(|text| check.parse::<Cidr>(key, text, ADDRESS_AND_PREFIX));
    let addresses: Vec<Cidr> = parsed.collect::<Option<_>>()?;
    let versions: Vec<IpAddr> = addresses.iter().map(|address| address.address).collect();
    (check_one_per_version(key, &versions, check) && !addresses.is_empty()).then_some(addresses)
}

/// Parses the gateways in `table`, at most one per IP version.
pub fn gateways(table: &str, texts: &[String], check: &mut Checker) -> Option<Vec<IpAddr>> {
    let key = &format!("{table}.gateway");
    let parsed = texts.iter().map(|text| check.parse(key, text, ADDRESS));
    let gateways: Vec<IpAddr> = parsed.collect::<Option<_>>()?;
    check_one_per_version(key, &gateways, check).then_some(gateways)
}

/// Returns the key path of link `index`, given the total number of links.
pub fn link_key(index: usize, links: usize) -> String {
    if links == 1 { "node.link".into() } else { format!("node.link[{index}]") }
}

/// Returns the key path of peer `index`, given the total number of peers.
pub fn peer_key(index: usize, peers: usize) -> String {
    if peers == 1 { "peer".into() } else { format!("peer[{index}]") }
}

/// Parses the node's address on a link. `key` is the path of the link's table.
pub fn link_address(key: &str, text: &str, check: &mut Checker) -> Option<Cidr> {
    check.parse(&format!("{key}.address"), text, ADDRESS_AND_PREFIX)
}

fn check_one_per_version(key: &str, addresses: &[IpAddr], check: &mut Checker) -> bool {
    let ipv4 = addresses.iter().filter(|address| address.is_ipv4()).count();
    let good = ipv4 <= 1 && addresses.len() - ipv4 <= 1;
    let message = format!("{} addresses of the same IP version", ipv4.max(addresses.len() - ipv4));
    check.require(good, key, message, "expected at most one per IP version");
    good
}

pub fn check_host_address(key: &str, address: IpAddr, check: &mut Checker) {
    let hint = "expected a unicast address on the network";
    check.require(
        is_host_address(address),
        key,
        format!("{address} is not a valid host address"),
        hint,
    );
}

/// Returns whether `address` can be used to reach another host.
pub fn is_host_address(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            !(v4.is_multicast() || v4.is_broadcast() || v4.is_unspecified() || v4.is_loopback())
        }
        // Nodes assign their own link-local addresses, and an IPv4-mapped address is really an IPv4 address.
        IpAddr::V6(v6) => {
            !(v6.is_multicast()
                || v6.is_unspecified()
                || v6.is_loopback()
                || v6.is_unicast_link_local()
                || v6.to_ipv4_mapped().is_some())
        }
    }
}

/// Checks the address rules that span several sections.
pub fn cross_check(cluster: &Cluster, node: &Node, peers: &[Peer], check: &mut Checker) {
    let lan = &node.lan.addresses;
    for (index, peer) in peers.iter().enumerate() {
        let key = peer_key(index, peers.len());
        let hint = "expected the other node's node.name; all node names must differ";
        let message = format!("\"{}\" is this node's own name", peer.name);
        check.require(peer.name != node.name, &format!("{key}.name"), message, hint);
        check_port_addresses((&format!("{key}.lan"), "node.lan"), lan, peer.lan, check);
        check_peer_links(node, peer, &format!("{key}.link"), check);
    }
    check_distinct_peers(peers, check);
    check_link_networks(node, check);
    for gateway in &node.lan.gateways {
        let message = format!("{gateway} is not in the network of node.lan.address {}", list(lan));
        let hint = "expected a router on the service LAN";
        let found = is_on_link(lan, *gateway);
        check.require(found, "node.lan.gateway", message, hint);
    }

    let topology = node.topology(&cluster.vips);
    for (index, vip) in cluster.vips.iter().enumerate() {
        let key = format!("cluster.vip[{index}]");
        let theirs = peers.iter().flat_map(|peer| peer.links.iter().copied().chain([peer.lan]));
        let links = node.links.iter().map(|link| link.address.address);
        let own = node.own_addresses().map(|own| own.address).chain(links);
        let taken = own.chain(theirs).any(|own| own == vip.address);
        let message = format!("{} is also a node's own address", vip.address);
        let hint = "the VIP moves between nodes, so it needs a dedicated address";
        check.require(!taken, &key, message, hint);
        let version = if vip.address.is_ipv4() { "IPv4" } else { "IPv6" };
        let has_version = topology.own_address_for(vip.address.into()).is_some();
        let message = format!(
            "{} is {version}, but node.lan.address has no address of that version",
            vip.address
        );
        let hint = "add one to node.lan.address: the node uses its own address for ARP and neighbor discovery";
        check.require(has_version, &key, message, hint);
    }
    check_backends(cluster, node, peers, check);
}

/// Checks that no backend has a node's own address.
fn check_backends(cluster: &Cluster, node: &Node, peers: &[Peer], check: &mut Checker) {
    let nodes = node_addresses(node, peers);
    for (pool_index, pool) in cluster.pools.iter().enumerate() {
        // Skip the extra backends that `servers` generates, since they have no entry in the file.
        let written = pool.backends.iter().filter(|backend| backend.place == 0);
        for (index, backend) in written.enumerate() {
            let ip = backend.endpoint.addr.to_ip();
            let key = format!("cluster.pool[{pool_index}].backend[{index}].address");
            let message = InvalidBackend::Node.message(&ip.to_string());
            check.require(!nodes.contains(&ip), &key, message, InvalidBackend::Node.hint());
        }
    }
}

/// Checks a peer's link addresses, which are configured at `key`.
fn check_peer_links(node: &Node, peer: &Peer, key: &str, check: &mut Checker) {
    let (links, theirs) = (node.links.len(), peer.links.len());
    let message = format!("\"{}\" has {theirs} addresses for {links} links", peer.name);
    let hint = "expected one address for each node.link, in the same order";
    check.require(links == theirs, key, message, hint);
    for (index, (link, theirs)) in node.links.iter().zip(&peer.links).enumerate() {
        let keys = match links {
            1 => key.to_owned(),
            _ => format!("{key}[{index}]"),
        };
        check_port_addresses((&keys, &link_key(index, links)), &[link.address], *theirs, check);
    }
}

/// Checks that each port is on a separate network. Otherwise datagrams could leave through the wrong port.
fn check_link_networks(node: &Node, check: &mut Checker) {
    let links = node.links.len();
    for (index, link) in node.links.iter().enumerate() {
        let (key, link) = (format!("{}.address", link_key(index, links)), link.address);
        let hint = "give the link its own network, e.g. \"10.78.0.1/24\" or \"fd78::1/64\"";
        for lan in &node.lan.addresses {
            let message = format!("{link} overlaps the LAN's network {lan}");
            check.require(!lan.overlaps(&link), &key, message, hint);
        }
        for other in &node.links[..index] {
            let message = format!("{link} overlaps the first link's network {}", other.address);
            check.require(!other.address.overlaps(&link), &key, message, hint);
        }
    }
}

/// Checks that all peers have distinct names and addresses.
fn check_distinct_peers(peers: &[Peer], check: &mut Checker) {
    for (index, peer) in peers.iter().enumerate() {
        for other in &peers[..index] {
            let message = format!("\"{}\" is listed twice", peer.name);
            let key = peer_key(index, peers.len());
            let is_new = peer.name != other.name;
            check.require(is_new, &format!("{key}.name"), message, "list each node once");
            let same = peer.lan == other.lan
                || peer.links.iter().zip(&other.links).any(|(one, other)| one == other);
            let message = format!("shares an address with \"{}\"", other.name);
            check.require(!same, &key, message, "each node needs its own addresses");
        }
    }
}

/// Checks both nodes' addresses on one port. `key` is the peer's key, and `port` is this node's table.
fn check_port_addresses(
    (key, port): (&str, &str),
    ours: &[Cidr],
    theirs: IpAddr,
    check: &mut Checker,
) {
    let our_key = format!("{port}.address");
    let message = format!("{theirs} is not in the network of {our_key} {}", list(ours));
    let shared = ours.iter().any(|ours| ours.contains(theirs));
    check.require(shared, key, message, "both nodes must be on the same network");
    let message = format!("{theirs} is this node's own address");
    let other = ours.iter().all(|ours| ours.address != theirs);
    check.require(other, key, message, "expected the other node's address");
    check_host_address(key, theirs, check);
    ours.iter().for_each(|ours| check_host_address(&our_key, ours.address, check));
}

/// Returns whether `gateway` is on-link. IPv6 routers are usually identified by their link-local address.
pub fn is_on_link(lan: &[Cidr], gateway: IpAddr) -> bool {
    let link_local = match gateway {
        IpAddr::V4(_) => false,
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    lan.iter().any(|lan| lan.contains(gateway) || link_local && lan.address.is_ipv6())
}

fn list(addresses: &[Cidr]) -> String {
    let texts: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    texts.join(", ")
}

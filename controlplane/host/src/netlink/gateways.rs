//! Finds a route's gateways, tests them through the kernel's neighbor cache, and makes the host leave a dead IPv6 router.

use std::io;
use std::net::IpAddr;

use controlplane::fitness::rounds::GatewayEntry;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteNextHopFlags, RouteProtocol,
    RouteVia,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};

use super::{HEADER_LEN, Route, dump, family_and_length, request, route_to};

/// The unit of the times in a neighbor entry, which is 1 / `USER_HZ`.
const TICK_US: u64 = 10_000;

/// An entry of a routing table. Unlike a packet's [`Route`], it depends on neither a flow hash nor ICMP redirects.
#[derive(Debug)]
pub struct MatchedRoute {
    pub prefix: u8,
    /// A routing daemon, DHCP or a router advertisement has added the route.
    pub is_learned: bool,
    pub hops: Vec<NextHop>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHop {
    pub interface: u32,
    pub gateway: Option<IpAddr>,
}

impl MatchedRoute {
    pub fn gateways(&self) -> impl Iterator<Item = IpAddr> {
        self.hops.iter().filter_map(|hop| hop.gateway)
    }
}

/// Returns the entry for a packet from `source` that arrives on the interface `ingress`.
pub fn matched_route(address: IpAddr, source: IpAddr, ingress: u32) -> Option<MatchedRoute> {
    let mut query = route_to(address);
    query.header.flags = RouteFlags::FibMatch;
    query.header.source_prefix_length = family_and_length(source).1;
    query.attributes.extend([RouteAttribute::Source(source.into()), RouteAttribute::Iif(ingress)]);
    let Message::NewRoute(found) = request(Message::GetRoute(query), 0).ok()?? else { return None };

    let mut hops = Vec::new();
    for attribute in &found.attributes {
        match attribute {
            RouteAttribute::Oif(interface) => hops.push(next_hop(*interface, &found.attributes)),
            RouteAttribute::MultiPath(all) => {
                let usable = all.iter().filter(|hop| !hop.flags.contains(RouteNextHopFlags::Dead));
                hops.extend(usable.map(|hop| next_hop(hop.interface_index, &hop.attributes)));
            }
            _ => {}
        }
    }
    // Without `nexthop_compat_mode`, the entry only names a nexthop object.
    if hops.is_empty() {
        let Route { interface, gateway, .. } = super::look_up_forwarded(address, source, ingress)?;
        hops.push(NextHop { interface, gateway });
    }

    let is_learned = u8::from(found.header.protocol) > libc::RTPROT_STATIC;
    Some(MatchedRoute { prefix: found.header.destination_prefix_length, is_learned, hops })
}

fn next_hop(interface: u32, attributes: &[RouteAttribute]) -> NextHop {
    let gateway = attributes.iter().find_map(|attribute| match *attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(gateway)) => Some(gateway.into()),
        RouteAttribute::Gateway(RouteAddress::Inet6(gateway))
        | RouteAttribute::Via(RouteVia::Inet6(gateway)) => Some(gateway.into()),
        _ => None,
    });
    NextHop { interface, gateway }
}

/// An entry of the neighbor cache.
#[derive(Clone, Copy, Debug)]
pub struct Cached {
    pub entry: GatewayEntry,
    pub mac: Option<[u8; 6]>,
}

/// Returns whether the kernel can send to a neighbor, or `None` if that is not known yet.
pub fn responds(interface: u32, address: IpAddr) -> Option<bool> {
    look_up(interface, address).map(|cached| !cached.entry.has_failed)
}

/// Returns a neighbor's entry, if it has one yet. The kernel then verifies the entry at its own pace, as if a packet
/// had been sent.
pub fn look_up(interface: u32, address: IpAddr) -> Option<Cached> {
    let mut message = NeighbourMessage::default();
    (message.header.family, message.header.ifindex) = (family_and_length(address).0, interface);
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    let (state, attributes) = match request(Message::GetNeighbour(message.clone()), 0) {
        Ok(Some(Message::NewNeighbour(entry))) => (entry.header.state, entry.attributes),
        _ => (NeighbourState::None, Vec::new()),
    };

    // Using a permanent entry would make it dynamic.
    let is_dynamic = !matches!(state, NeighbourState::Permanent | NeighbourState::Noarp);
    if is_dynamic {
        message.header.flags = NeighbourFlags::Use;
        let _retried = request(Message::NewNeighbour(message), NLM_F_ACK | NLM_F_CREATE);
    }

    let has_failed = matches!(state, NeighbourState::Failed | NeighbourState::Incomplete);
    let mut cached = Cached { entry: GatewayEntry { has_failed, silent_us: 0 }, mac: None };
    for attribute in attributes.iter().filter(|_| is_dynamic) {
        match attribute {
            NeighbourAttribute::CacheInfo(info) => {
                cached.entry.silent_us = u64::from(info.confirmed) * TICK_US;
            }
            NeighbourAttribute::LinkLayerAddress(mac) => cached.mac = mac[..].try_into().ok(),
            _ => {}
        }
    }
    (state != NeighbourState::None).then_some(cached)
}

/// Returns whether a route message is about a default route from an IPv6 router advertisement.
pub(super) fn is_advertised_default(message: &[u8]) -> bool {
    // A router has hundreds of thousands of other routes, so this reads only the header.
    let header = message.get(HEADER_LEN..).and_then(<[u8]>::first_chunk);
    header.is_some_and(|&[family, prefix_length, _, _, _, protocol]| {
        AddressFamily::from(family) == AddressFamily::Inet6
            && prefix_length == 0
            && RouteProtocol::from(protocol) == RouteProtocol::Ra
    })
}

/// Lists the default routes from IPv6 router advertisements. The kernel walks all of its IPv6 routes for that.
pub fn advertised_routes() -> io::Result<Vec<RouteMessage>> {
    let mut all = RouteMessage::default();
    all.header.address_family = AddressFamily::Inet6;
    let parse = |bytes: &Vec<u8>| match NetlinkMessage::deserialize(bytes).ok()?.payload {
        NetlinkPayload::InnerMessage(Message::NewRoute(route)) => Some(route),
        _ => None,
    };
    let all = dump(Message::GetRoute(all))?;
    Ok(all.iter().filter(|bytes| is_advertised_default(bytes)).filter_map(parse).collect())
}

/// Deletes those of the [advertised routes](advertised_routes) whose routers do not respond, provided that another
/// router does. The next advertisement restores a route.
///
/// A host selects a reachable router by itself (RFC 4861 6.3.6), but Linux stops doing so while it forwards.
pub fn leave_dead_routers(routes: &[RouteMessage]) {
    if routes.len() < 2 {
        return;
    }
    let state = |message: &RouteMessage| {
        let route = Route::from(message);
        responds(route.interface, route.gateway?)
    };
    let states = Vec::from_iter(routes.iter().map(state));
    for (route, state) in routes.iter().zip(&states) {
        if *state == Some(false) && states.contains(&Some(true)) {
            let _retried = request(Message::DelRoute(route.clone()), NLM_F_ACK);
        }
    }
}

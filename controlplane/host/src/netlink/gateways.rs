//! Tests gateways through the kernel's neighbor cache, and makes the host leave a dead IPv6 router.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteMessage, RouteProtocol};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};

use super::{Route, dump, family_and_length, request};

/// Returns whether a neighbor responds, or `None` if that is not known yet. The kernel then verifies the entry at its
/// own pace, as if a packet had been sent.
pub fn responds(interface: u32, address: IpAddr) -> Option<bool> {
    let mut message = NeighbourMessage::default();
    (message.header.family, message.header.ifindex) = (family_and_length(address).0, interface);
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    let state = match request(Message::GetNeighbour(message.clone()), 0) {
        Ok(Some(Message::NewNeighbour(entry))) => entry.header.state,
        _ => NeighbourState::None,
    };
    // Using a permanent entry would make it dynamic.
    if !matches!(state, NeighbourState::Permanent | NeighbourState::Noarp) {
        message.header.flags = NeighbourFlags::Use;
        let _retried = request(Message::NewNeighbour(message), NLM_F_ACK | NLM_F_CREATE);
    }
    match state {
        NeighbourState::None => None,
        NeighbourState::Failed | NeighbourState::Incomplete => Some(false),
        _ => Some(true),
    }
}

/// Deletes the advertised default routes through routers that do not respond, provided that another router does. The
/// next advertisement restores a route.
///
/// A host selects a reachable router by itself (RFC 4861 6.3.6), but Linux stops doing so while it forwards.
pub fn leave_dead_routers() {
    let mut all = RouteMessage::default();
    all.header.address_family = AddressFamily::Inet6;
    let advertised = |bytes: &Vec<u8>| match NetlinkMessage::deserialize(bytes).ok()?.payload {
        NetlinkPayload::InnerMessage(Message::NewRoute(route))
            if route.header.destination_prefix_length == 0
                && route.header.protocol == RouteProtocol::Ra =>
        {
            Some(route)
        }
        _ => None,
    };
    let routes = Vec::from_iter(
        dump(Message::GetRoute(all)).unwrap_or_default().iter().filter_map(advertised),
    );
    if routes.len() < 2 {
        return;
    }
    let state = |message: &RouteMessage| {
        let route = Route::from(message);
        responds(route.interface, route.gateway?)
    };
    let states = Vec::from_iter(routes.iter().map(state));
    for (route, state) in routes.into_iter().zip(&states) {
        if *state == Some(false) && states.contains(&Some(true)) {
            let _retried = request(Message::DelRoute(route), NLM_F_ACK);
        }
    }
}

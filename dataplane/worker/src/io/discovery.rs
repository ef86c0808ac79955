//! A node's part in neighbour discovery (RFC 4861), and the reports that make switches forward
//! solicitations to it (RFC 3810). As ARP, none of it is logged or gated.
//!
//! The service address is claimed without asking whether it is free: RFC 4862 5.4 would make
//! clients wait for a second. By configuration no other host has it, and the claim belongs to the
//! node that won the epoch. A host that asks before it takes one of our addresses gets the answer that it is taken.

use std::net::Ipv6Addr;

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::wire::ethernet::{ETHERTYPE_IPV6, Mac};
use engine::wire::ndp::{Advertisement, Message, Solicitation};
use engine::wire::{ipv6, mld};
use replication::Path;

use super::rings::Handoff;
use super::{Io, Ownership};
use crate::nic::Nic;

impl<N: Nic> Io<N> {
    /// Learns from what a neighbour says, and answers it if it asks for an address that we own at
    /// the moment. `service`: it is about a service address.
    pub(crate) fn handle_neighbor_message(
        &mut self,
        ownership: &mut Ownership,
        now_us: u64,
        path: Path,
        from: Mac,
        service: bool,
        message: &Message,
    ) {
        match message {
            Message::Solicitation(solicitation) => {
                self.handle_solicitation(ownership, now_us, path, from, service, solicitation);
            }
            Message::Advertisement(advert) if service => {
                if let (Path::Lan, Some(mac)) = (path, advert.target_mac) {
                    self.handle_claim(ownership, now_us, advert.target.into(), mac);
                }
            }
            Message::Advertisement(advert) => {
                self.handle_advertisement(now_us, path, advert);
                if path == Path::Lan && advert.solicited {
                    self.handle_probe_reply(advert.target.into());
                }
            }
        }
    }

    fn handle_solicitation(
        &mut self,
        ownership: &Ownership,
        now_us: u64,
        path: Path,
        from: Mac,
        service: bool,
        solicitation: &Solicitation,
    ) {
        let serving = ownership.serves();
        let silent = path == Path::Lan && self.silent;
        let source = Addr::from(solicitation.source);
        let probe = solicitation.source.is_unspecified();
        let port = self.ports.at(path);
        // As with ARP, a backup learns from solicitations for the service, so it knows the clients at a takeover.
        if let Some(mac) = solicitation.source_mac
            && port.net.on_link(source)
        {
            port.learn(now_us, source, mac, &mut self.counters);
            self.rings.broadcast(|| Handoff::Learned(path, source, mac));
        }
        let (sender, mac) = if service && serving {
            (ownership.source, ownership.vmac)
        } else if !service && (!silent || port.net.is_peer(source)) {
            // Silence is for the service's sake; the peers must be able to tell us our epoch.
            (port.local.mac, port.local.mac)
        } else {
            return;
        };
        let response = Advertisement {
            target: solicitation.target,
            target_mac: Some(mac),
            solicited: !probe,
            replaces: true,
        };
        // RFC 4861 7.2.4: the answer to a sender without an address goes to all nodes.
        let (destination, link) = match probe {
            true => (ipv6::ALL_NODES, Mac::of_group(ipv6::ALL_NODES)),
            false => (solicitation.source, solicitation.source_mac.unwrap_or(from)),
        };
        let packet = response.to_bytes(destination);
        if port.send_packet(sender, link, ETHERTYPE_IPV6, &packet, &mut self.counters) {
            self.counters.neighbour_advertisements += 1;
        }
    }

    /// RFC 4861 7.2.5. Any worker may have asked, so an answer counts for all of them.
    fn handle_advertisement(&mut self, now_us: u64, path: Path, advert: &Advertisement) {
        let (Some(mac), address) = (advert.target_mac, Addr::from(advert.target)) else { return };
        let port = self.ports.at(path);
        let accepted = match port.neighbors.known_mac(address) {
            Some(known) => advert.replaces || known == mac,
            None => advert.solicited,
        };
        if accepted && port.net.on_link(address) {
            port.learn(now_us, address, mac, &mut self.counters);
            self.rings.broadcast(|| Handoff::Learned(path, address, mac));
        }
    }

    /// Tells all nodes of the LAN that a service address is at our VMAC (RFC 4861 7.2.6).
    pub(crate) fn advertise(&mut self, ownership: &Ownership, vip: Addr, from: Mac) {
        let vmac = ownership.vmac;
        let advert = Advertisement {
            target: vip.octets().into(),
            target_mac: Some(vmac),
            solicited: false,
            replaces: true,
        };
        let packet = advert.to_bytes(ipv6::ALL_NODES);
        let group = Mac::of_group(ipv6::ALL_NODES);
        if self.ports.lan.send_packet(from, group, ETHERTYPE_IPV6, &packet, &mut self.counters) {
            self.counters.unsolicited_advertisements += 1;
        }
    }

    /// Reports the groups in which solicitations for our addresses come, to switches that forward
    /// by listener: those of the service addresses while this node serves.
    pub(crate) fn report_groups(&mut self, ownership: &Ownership, path: Path) {
        if path == Path::Lan && self.silent {
            return;
        }
        // Only the first group gets queries, and answers for all.
        let serving = ownership.serves() || self.ports.lan.local.layout.groups > 1;
        let port = self.ports.at(path);
        let local = &port.local;
        let Some(source) = local.link_local else { return };
        let vips = local.vips.iter().filter(|_| serving);
        let mut groups: ArrayVec<Ipv6Addr, { mld::MAX_GROUPS }> = ArrayVec::new();
        for address in local.own.iter().chain(vips).filter(|address| !address.is_ipv4()) {
            let group = ipv6::solicited_node(*address);
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        let mut packet = [0; mld::MAX_PACKET_LEN];
        let len = mld::report(source, &groups, &mut packet);
        let to = Mac::of_group(mld::ALL_ROUTERS);
        if port.send_packet(port.local.mac, to, ETHERTYPE_IPV6, &packet[..len], &mut self.counters)
        {
            self.counters.listener_reports += 1;
        }
    }
}

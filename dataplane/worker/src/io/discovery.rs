//! IPv6 neighbor discovery (RFC 4861), and the multicast listener reports that make switches forward solicitations to
//! this node (RFC 3810). Like ARP, this traffic is neither logged nor gated.
//!
//! A VIP is claimed without duplicate address detection (RFC 4862 5.4), which would delay clients by a second. The
//! configuration reserves the address, and only the node that won the epoch claims it. The node does respond to other
//! hosts' duplicate address probes for its addresses.

use std::net::Ipv6Addr;

use arrayvec::ArrayVec;
use contract::Path;
use engine::addr::Addr;
use engine::wire::ethernet::{ETHERTYPE_IPV6, Mac};
use engine::wire::ndp::{Advertisement, Message, Solicitation};
use engine::wire::{ipv6, mld};

use super::rings::Handoff;
use super::{Io, Ownership};
use crate::nic::Nic;

impl<N: Nic> Io<N> {
    /// Learns from a neighbor discovery message, and replies if it solicits an address that this node currently owns.
    /// `service` is set if the target is a VIP.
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
                if let (Path::Lan, Some(mac)) = (path, advert.target_mac)
                    && !(advert.solicited
                        && self.is_inconclusive(ownership, advert.target.into(), mac))
                {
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
        let silent = path == Path::Lan && self.silent;
        let source = Addr::from(solicitation.source);
        let serving = self.resolves_vips_for(ownership, source, from);
        let is_duplicate_probe = solicitation.source.is_unspecified();
        let port = self.ports.at(path);

        // As with ARP, a backup learns from solicitations for a VIP, so the clients are resolved at
        // a takeover. Link-local addresses are ambiguous, so only those of the service LAN are learned.
        if let Some(mac) = solicitation.source_mac
            && port.net.locate(source) == port.net.locate(solicitation.target.into())
            && port.net.on_link(source)
        {
            port.learn(now_us, source, mac, &mut self.counters);
            self.rings.broadcast(|| Handoff::Learned(path, source, mac));
        }

        let (reply_from, target_mac) = if service && serving {
            (ownership.source, ownership.vmac)
        } else if !service && (!silent || port.net.is_peer(source)) {
            // A silenced node still replies to its peers, so that they can send it the current epoch.
            (port.local.mac, port.local.mac)
        } else {
            return;
        };

        let response = Advertisement {
            target: solicitation.target,
            target_mac: Some(target_mac),
            solicited: !is_duplicate_probe,
            replaces: true,
        };
        // If the source is unspecified, the reply goes to the all-nodes group (RFC 4861 7.2.4).
        let (destination, reply_to) = match is_duplicate_probe {
            true => (ipv6::ALL_NODES, Mac::of_group(ipv6::ALL_NODES)),
            false => (solicitation.source, solicitation.source_mac.unwrap_or(from)),
        };

        let packet = response.to_bytes(destination);
        if port.send_packet(reply_from, reply_to, ETHERTYPE_IPV6, &packet, &mut self.counters) {
            self.counters.neighbour_advertisements += 1;
        }
    }

    /// Handles an advertisement (RFC 4861 7.2.5). Any worker may have solicited it, so all workers are updated.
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

    /// Sends an unsolicited advertisement that maps `vip` to the VMAC to all nodes on the LAN (RFC 4861 7.2.6).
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

    /// Reports the solicited-node multicast groups of our addresses, for switches that use MLD snooping. The groups of
    /// the VIPs are included while this node is active.
    pub(crate) fn report_groups(&mut self, ownership: &Ownership, path: Path) {
        if path == Path::Lan && self.silent && !ownership.only_forwards() {
            return;
        }
        // Only the first failover group receives queries, so it responds for all groups.
        let serving = ownership.forwards() || self.ports.lan.local.layout.groups > 1;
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

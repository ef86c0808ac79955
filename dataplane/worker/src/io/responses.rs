//! Stateless responses of a node: ARP replies, ICMP echo replies, and resets for closed ports. Neighbor discovery is in
//! `discovery`. These responses depend on no shard, so they are neither logged nor gated.
//!
//! A response is sent to the MAC address resolved by ARP or neighbor discovery, or else to the source MAC address of
//! the request. Such source addresses are never added to the neighbor table.

use std::ops::Range;

use contract::Path;
use engine::settings::PoolSettings;
use engine::wire::arp::{Operation, Packet};
use engine::wire::ethernet::{self, Mac};
use engine::wire::segment::{self, Segment};
use engine::wire::{Checksums, icmpv4, icmpv6};

use crate::counters::Counters;

use super::port::{Port, is_addressed_to};
use super::rings::Handoff;
use super::steer::destination_of;
use super::{Io, Ownership, Ports};
use crate::nic::{Frame, Nic};

impl<N: Nic> Io<N> {
    /// Learns from an ARP packet, and replies if it is a request for an address that this node currently owns.
    pub(crate) fn handle_arp(
        &mut self,
        ownership: &mut Ownership,
        now_us: u64,
        path: Path,
        packet: &Packet,
    ) {
        let sender = packet.sender_ip.into();
        let target = packet.target_ip.into();
        let for_service = path == Path::Lan && ownership.vips.contains(&target);
        let from_vip = path == Path::Lan && self.ports.lan.local.vips.contains(&sender);
        let is_reply = packet.operation != Operation::Request;
        if from_vip && !(is_reply && self.is_inconclusive(ownership, sender, packet.sender_mac)) {
            self.handle_claim(ownership, now_us, sender, packet.sender_mac);
        }

        let serving = self.resolves_vips_for(ownership, sender, packet.sender_mac);
        let silent = path == Path::Lan && self.silent;
        let port = self.ports.at(path);
        let for_node = port.local.own.contains(&target);

        // As in RFC 826, learn from packets for us and refresh known entries from all others, since
        // a gateway may move. A backup also learns from requests for a VIP, so that the clients are
        // already resolved at a takeover.
        let is_neighbor =
            port.net.on_link(sender) && !from_vip && !port.local.own.contains(&sender);
        let is_known = port.neighbors.known_mac(sender).is_some();
        if (for_node || for_service || is_known) && is_neighbor {
            let mac = packet.sender_mac;
            port.learn(now_us, sender, mac, &mut self.counters);
            self.rings.broadcast(|| Handoff::Learned(path, sender, mac));
        }

        if is_reply {
            if path == Path::Lan && for_node {
                self.handle_probe_reply(sender);
            }
            return;
        }

        let (reply_from, target_mac) = if for_service && serving {
            (ownership.source, ownership.vmac)
        } else if for_node && (!silent || port.net.is_peer(sender)) {
            // Silencing only protects the service. Peers must still be able to send us the current
            // epoch.
            (port.local.mac, port.local.mac)
        } else {
            return;
        };
        let reply = packet.reply(target_mac);
        if port.send_arp(reply_from, packet.sender_mac, &reply, &mut self.counters) {
            self.counters.arp_replies += 1;
        }
    }

    /// Announces the VIPs to the LAN and to the relay backends, if an announcement is due.
    pub(crate) fn announce(
        &mut self,
        ownership: &mut Ownership,
        now_us: u64,
        pools: &[PoolSettings],
    ) {
        if !ownership.claim.as_mut().is_some_and(|claim| claim.announcer.due(now_us)) {
            return;
        }
        let vmac = ownership.vmac;
        let from = ownership.announcement_source(now_us);
        for &vip in &ownership.vips {
            match vip.as_ipv4() {
                Some(ipv4) => {
                    let packet = Packet::announcement(vmac, ipv4);
                    if self.ports.lan.send_arp(from, Mac::BROADCAST, &packet, &mut self.counters) {
                        self.counters.gratuitous_arps += 1;
                    }
                }
                None => self.advertise(ownership, vip, from),
            }
        }
        let Io { ports: Ports { lan, .. }, counters, .. } = self;
        for backend in pools.iter().flat_map(|pool| &pool.backends) {
            if backend.endpoint.addr.is_host() {
                lan.introduce(ownership.group, ownership.source, backend.endpoint.addr, counters);
            }
        }
        self.report_groups(ownership, Path::Lan);
    }

    /// Replies to an ICMP echo request, reusing the request's frame.
    pub(crate) fn handle_icmp(
        &mut self,
        ownership: &Ownership,
        now_us: u64,
        path: Path,
        mut frame: N::Frame,
        service: bool,
    ) {
        if service && !ownership.serves() || path == Path::Lan && self.silent {
            self.counters.drop_not_serving += 1;
            return;
        }
        if !self.limits.echo.allows(now_us) {
            self.counters.drop_rate_limited += 1;
            return;
        }
        let bytes = frame.bytes_mut();
        let (link, packet) = bytes.split_at_mut(ethernet::HEADER_LEN);
        let reply = match packet.first() {
            Some(first) if first >> 4 == 6 => icmpv6::reply_in_place(packet),
            _ => icmpv4::reply_in_place(packet),
        };
        let Ok(len) = reply else {
            self.counters.drop_protocol += 1;
            return;
        };
        let port = self.ports.at(path);
        let source = if service { ownership.source } else { port.local.mac };
        if let Some(mac) = port.next_hop_mac(&packet[..len]) {
            link[6..12].copy_from_slice(&mac.0);
        }
        make_reply_header(link, source);
        frame.reuse();
        frame.truncate(ethernet::HEADER_LEN + len);
        port.push(frame, &mut self.counters);
        self.counters.echo_replies += 1;
    }

    /// Sends a RST in response to a segment for a closed port (RFC 9293 3.10.7.1).
    pub(crate) fn refuse_segment(
        &mut self,
        ownership: &Ownership,
        now_us: u64,
        frame: &N::Frame,
        packet: Range<usize>,
    ) {
        if !self.limits.resets.allows(now_us) {
            self.counters.drop_rate_limited += 1;
            return;
        }
        let bytes = frame.bytes();
        let Ok(segment) = Segment::parse(&bytes[packet], Checksums::Trusted) else { return };
        let mut reset = [0; segment::RESET_LEN];
        let len = segment::reset_for(&segment, &mut reset);
        if len == 0 {
            return;
        }
        let Io { ports: Ports { lan, .. }, counters, .. } = self;
        if return_to_sender(now_us, lan, ownership, frame, &reset[..len], counters) {
            counters.resets += 1;
        }
    }
}

/// Sends `packet` in reply to `frame`, to the known next hop or else to the frame's source MAC, unless a peer passed
/// the frame on. The reply never waits for address resolution, because the sender may be forged.
pub(crate) fn return_to_sender<N: Nic>(
    now_us: u64,
    lan: &mut Port<N>,
    ownership: &Ownership,
    frame: &N::Frame,
    packet: &[u8],
    counters: &mut Counters,
) -> bool {
    let mut link = [0; ethernet::HEADER_LEN];
    link.copy_from_slice(&frame.bytes()[..ethernet::HEADER_LEN]);
    match lan.next_hop_mac(packet) {
        Some(mac) => link[6..12].copy_from_slice(&mac.0),
        None if is_addressed_to(frame, lan.local.mac) => {
            // All of the sender's frames may arrive through a peer, so resolve it for its next attempt.
            if let Some(to) = destination_of(packet) {
                lan.solicit_once(now_us, to, counters);
            }
            counters.drop_neighbour_silent += 1;
            return false;
        }
        None => {}
    }
    make_reply_header(&mut link, ownership.source);
    send(lan, &[&link, packet], counters)
}

/// Turns a received Ethernet header into the header of a reply from `source`.
fn make_reply_header(header: &mut [u8], source: Mac) {
    header.copy_within(6..12, 0);
    header[6..12].copy_from_slice(&source.0);
}

fn send<N: Nic>(port: &mut Port<N>, parts: &[&[u8]], counters: &mut Counters) -> bool {
    let Some(mut frame) = port.nic.allocate() else {
        counters.drop_no_frame += 1;
        return false;
    };
    let fits = parts.iter().all(|part| frame.append(part));
    if fits {
        port.push(frame, counters);
    } else {
        counters.drop_too_long += 1;
    }
    fits
}

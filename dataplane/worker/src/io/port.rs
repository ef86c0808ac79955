//! One worker's share of one port: its queue of finished frames, its neighbours, and the small
//! packets that a node sends about itself.
//!
//! A frame of the service is recognised by its IP address. Its source MAC may be the node's own.

mod received;
mod resolution;

use std::collections::VecDeque;

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::egress::Outgoing;
use engine::wire::ethernet::{self, Mac};
use engine::wire::segment::ip_header_len;
use engine::wire::{arp, ipv4, ipv6, udp};
use replication::{MAX_PEERS, OutgoingFrame, PeerIndex};

use crate::capture::{Direction, Tap};
use crate::config::NetworkConfig;
use crate::counters::{Counter, Counters};

use super::classify::Local;
use super::frames::segment_frame;
use super::limit::RateLimit;
use super::neighbors::{Lookup, MAX_WAITING, Neighbors, Waiting};
use super::rings::{Handoff, Rings};
use crate::nic::{BURST, Frame, Nic};

/// Ethernet, IP and UDP header of a datagram, the longest we send.
const MAX_DATAGRAM_HEADER_LEN: usize = ethernet::HEADER_LEN + ipv6::HEADER_LEN + udp::HEADER_LEN;

/// Where a datagram to another node goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination {
    pub peer: PeerIndex,
    /// UDP port at both ends.
    pub port: u16,
}

#[derive(Debug)]
pub(crate) struct Port<N: Nic> {
    pub nic: N,
    /// What this node answers to here.
    pub local: Local,
    pub net: NetworkConfig,
    /// The worker that transmits for this one when the card has no queue for it.
    tx_worker: u16,
    queue: VecDeque<N::Frame>,
    capacity: usize,
    burst: ArrayVec<N::Frame, BURST>,
    /// Of these, the first ones that the card had no room for. The others have not been offered to
    /// it yet, and count as queued.
    refused: usize,
    /// Who the last packet went to.
    last: Option<Recipient>,
    /// Who was learned last, and when.
    last_seen: Option<(u64, Addr, Mac)>,
    single_requests: RateLimit,
    pub neighbors: Neighbors<N::Frame>,
    /// Empty. Packets that waited for a neighbour are in here on their way to the queue.
    ready: Vec<N::Frame>,
    /// Neighbours that were heard last, other nodes apart; the latest first.
    recent: ArrayVec<Addr, RECENT>,
    /// While somebody captures.
    pub tap: Option<Box<Tap>>,
}

/// A packet's destination, the neighbour that it goes through, and when that was looked up.
#[derive(Clone, Copy, Debug)]
struct Recipient {
    at_us: u64,
    destination: Addr,
    hop: Addr,
    mac: Mac,
}

/// Frames of the wire that make a port congested: about 3 ms at 1 Gbit/s.
const BACKLOG_FRAMES: usize = 256;
/// Neighbours that are remembered for having been heard last.
const RECENT: usize = 4;
/// Requests for senders that may be forged. Each one is a broadcast.
const SINGLE_REQUESTS_PER_SECOND: u32 = 200;
/// Those that are worth asking at once: gateways, other nodes, and the above.
pub(crate) const MAX_PROBE_TARGETS: usize = 2 + MAX_PEERS + RECENT;

impl<N: Nic> Port<N> {
    /// `capacity` frames wait for the card at most.
    pub fn new(
        nic: N,
        local: Local,
        net: NetworkConfig,
        tx_worker: u16,
        capacity: usize,
    ) -> Port<N> {
        Port {
            nic,
            local,
            net,
            tx_worker,
            queue: VecDeque::with_capacity(capacity),
            capacity,
            burst: ArrayVec::new(),
            refused: 0,
            last: None,
            last_seen: None,
            single_requests: RateLimit::per_second(SINGLE_REQUESTS_PER_SECOND),
            neighbors: Neighbors::default(),
            ready: Vec::with_capacity(MAX_WAITING),
            recent: ArrayVec::new(),
            tap: None,
        }
    }

    /// Frames that the queue still takes.
    pub fn free_space(&self) -> usize {
        self.capacity - self.backlog()
    }

    /// Frames in the queue.
    pub fn backlog(&self) -> usize {
        self.waiting() - self.refused
    }

    /// Whether shards have to wait for the card: a longer queue would only be delay, for bulk and interactive
    /// connections alike.
    #[inline]
    pub fn is_congested(&self) -> bool {
        let bytes =
            || self.burst.iter().chain(&self.queue).map(|frame| frame.bytes().len()).sum::<usize>();
        self.backlog() >= BACKLOG_FRAMES
            || self.refused > 0
                && self.nic.offloads().tso
                && bytes() >= BACKLOG_FRAMES * usize::from(self.nic.mtu())
    }

    /// Frames in the queue and in the burst that the card did not take as a whole.
    pub fn waiting(&self) -> usize {
        self.queue.len() + self.burst.len()
    }

    /// Whether frames wait for the card.
    pub fn has_backlog(&self) -> bool {
        self.waiting() > 0
    }

    /// Queues a finished frame.
    #[inline(always)]
    pub fn push(&mut self, frame: N::Frame, counters: &mut Counters) {
        if self.backlog() == self.capacity {
            counters.drop_tx_full += 1;
            self.note_dropped(frame.bytes(), Counter::drop_tx_full);
            return;
        }
        counters.sent_on(self.local.path, frame.bytes().len());
        if self.queue.is_empty() && !self.burst.is_full() {
            self.burst.push(frame);
        } else {
            self.queue.push_back(frame);
        }
    }

    /// Queues a frame whose destination MAC is missing. It waits when the neighbour is unknown.
    #[inline(always)]
    pub fn send_ip(
        &mut self,
        now_us: u64,
        mut frame: N::Frame,
        destination: Addr,
        counters: &mut Counters,
    ) {
        match self.last {
            Some(last) if last.at_us == now_us && last.destination == destination => {
                set_destination(&mut frame, last.mac);
                self.push(frame, counters);
            }
            _ => self.send_to(now_us, frame, destination, counters),
        }
    }

    /// The same for another destination than the last.
    fn send_to(
        &mut self,
        now_us: u64,
        mut frame: N::Frame,
        destination: Addr,
        counters: &mut Counters,
    ) {
        let hop = self.net.next_hop(destination);
        if let Some(last) = self.last.filter(|last| last.at_us == now_us && last.hop == hop) {
            self.last = Some(Recipient { destination, ..last });
            set_destination(&mut frame, last.mac);
            return self.push(frame, counters);
        }
        let mac = match self.neighbors.lookup(now_us, hop) {
            Lookup::Known(mac) => mac,
            Lookup::Stale(mac) => {
                // An IPv4 neighbour that has moved receives only broadcasts.
                self.send_request(hop, Some(mac).filter(|_| !hop.is_ipv4()), counters);
                mac
            }
            Lookup::Unknown => {
                let service = is_from_vip(&self.local.vips, frame.bytes());
                match self.neighbors.wait(now_us, hop, service, frame) {
                    Waiting::SendRequest => self.send_request(hop, None, counters),
                    Waiting::Pending => {}
                    Waiting::Dropped(frame) => {
                        counters.drop_neighbour_waiting += 1;
                        self.note_dropped(frame.bytes(), Counter::drop_neighbour_waiting);
                    }
                }
                return;
            }
        };
        self.last = Some(Recipient { at_us: now_us, destination, hop, mac });
        set_destination(&mut frame, mac);
        self.push(frame, counters);
    }

    /// Sends a segment from the MAC address `source`.
    pub fn send_segment(
        &mut self,
        now_us: u64,
        segment: &Outgoing<'_>,
        source: Mac,
        counters: &mut Counters,
    ) {
        match segment_frame(&mut self.nic, segment, (source, Mac::default())) {
            Some(frame) => self.send_ip(now_us, frame, segment.remote, counters),
            None => counters.drop_no_frame += 1,
        }
    }

    /// Sends an ARP packet; false when the pool is exhausted.
    pub fn send_arp(
        &mut self,
        source: Mac,
        destination: Mac,
        packet: &arp::Packet,
        counters: &mut Counters,
    ) -> bool {
        let ethertype = ethernet::ETHERTYPE_ARP;
        self.send_packet(source, destination, ethertype, &packet.to_bytes(), counters)
    }

    /// Sends a packet of the node's own; false when the pool is exhausted.
    pub fn send_packet(
        &mut self,
        source: Mac,
        destination: Mac,
        ethertype: u16,
        packet: &[u8],
        counters: &mut Counters,
    ) -> bool {
        let Some(mut frame) = self.nic.allocate() else {
            counters.drop_no_frame += 1;
            return false;
        };
        let header = ethernet::Header { destination, source, ethertype };
        if frame.append(&header.to_bytes()) && frame.append(packet) {
            self.push(frame, counters);
        } else {
            counters.drop_too_long += 1;
        }
        true
    }

    /// Sends a datagram of `bytes`.
    pub fn send_datagram(
        &mut self,
        now_us: u64,
        to: Destination,
        bytes: &[u8],
        counters: &mut Counters,
    ) -> bool {
        let fill = |frame: &mut N::Frame| frame.append(bytes);
        self.build_datagram(now_us, to, UdpChecksum::Filled, bytes.len(), fill, counters)
    }

    /// Sends a datagram of the log; it is put together and sealed in the card's memory.
    pub fn send_sealed(
        &mut self,
        now_us: u64,
        to: Destination,
        sending: OutgoingFrame<'_>,
        counters: &mut Counters,
    ) -> bool {
        // Its seal covers more than UDP's checksum would.
        let (sum, max_len) = (UdpChecksum::Zero, sending.max_bytes());
        let fill = |frame: &mut N::Frame| {
            let start = frame.bytes().len();
            sending.parts().into_iter().all(|part| frame.append(part)) && {
                let trailer = sending.seal(&mut frame.bytes_mut()[start..]);
                frame.append(&trailer)
            }
        };
        self.build_datagram(now_us, to, sum, max_len, fill, counters)
    }

    /// Sends a datagram that `fill` appends, `max_len` bytes long at most. False, and nothing sent,
    /// when there is no frame for it, it does not fit into one, or there is no address to send it from or to.
    fn build_datagram(
        &mut self,
        now_us: u64,
        to: Destination,
        sum: UdpChecksum,
        max_len: usize,
        fill: impl FnOnce(&mut N::Frame) -> bool,
        counters: &mut Counters,
    ) -> bool {
        let Some(&destination) = self.net.peers.get(to.peer.as_usize()) else { return false };
        let Some(own) = self.net.own_address_for(destination) else { return false };
        let source = own.address;
        if max_len > self.max_datagram(to.peer) {
            counters.drop_too_long += 1;
            return false;
        }
        let Some(mut frame) = self.nic.allocate() else {
            counters.drop_no_frame += 1;
            return false;
        };
        let mut header = [0; MAX_DATAGRAM_HEADER_LEN];
        let header = &mut header[..ethernet::HEADER_LEN + ip_header_len(source) + udp::HEADER_LEN];
        if !frame.append(header) || !fill(&mut frame) {
            counters.drop_too_long += 1;
            return false;
        }
        let payload = &frame.bytes()[header.len()..];
        self.write_header((source, destination), to.port, sum, payload, header);
        frame.bytes_mut()[..header.len()].copy_from_slice(header);
        self.send_ip(now_us, frame, destination, counters);
        true
    }

    /// Payload of the longest datagram to another node, in bytes. Both ends come to the same, as
    /// they speak the same IP version with each other.
    pub fn max_datagram(&self, peer: PeerIndex) -> usize {
        let address = self.net.peers.get(peer.as_usize());
        let headers =
            address.map_or(ipv6::HEADER_LEN, |peer| ip_header_len(*peer)) + udp::HEADER_LEN;
        usize::from(self.nic.mtu()).saturating_sub(headers)
    }

    fn write_header(
        &self,
        (source, destination): (Addr, Addr),
        port: u16,
        sum: UdpChecksum,
        payload: &[u8],
        header: &mut [u8],
    ) {
        let ethertype = match source.is_ipv4() {
            true => ethernet::ETHERTYPE_IPV4,
            false => ethernet::ETHERTYPE_IPV6,
        };
        let (link, rest) = header.split_at_mut(ethernet::HEADER_LEN);
        let unknown = Mac::default();
        let frame = ethernet::Header { destination: unknown, source: self.local.mac, ethertype };
        link.copy_from_slice(&frame.to_bytes());
        let ports = (port, port);
        match (source.as_ipv4(), destination.as_ipv4()) {
            (Some(source), Some(destination)) => {
                let (protocol, ttl) = (ipv4::PROTOCOL_UDP, ipv4::DEFAULT_TTL);
                let ip = ipv4::Header { source, destination, protocol, ttl };
                match sum {
                    UdpChecksum::Filled => {
                        udp::emit(&ip, ports, &[payload], rest);
                    }
                    UdpChecksum::Zero => emit_without_checksum(&ip, ports, payload.len(), rest),
                }
            }
            // RFC 8200 8.1: here there is no datagram without a checksum.
            _ => {
                let ip = ipv6::Header {
                    source: source.octets().into(),
                    destination: destination.octets().into(),
                    protocol: ipv6::PROTOCOL_UDP,
                    hop_limit: ipv6::DEFAULT_HOP_LIMIT,
                    traffic_class: 0,
                    flow_label: 0,
                };
                udp::emit_ipv6(&ip, ports, &[payload], rest);
            }
        }
    }

    /// Whether a packet of the service waits for the card; announcements are none.
    pub fn holds_service_packet(&self, group: u8) -> bool {
        self.queue.iter().chain(&self.burst).any(|frame| {
            ethernet::Header::parse(frame.bytes()).is_ok_and(|(header, packet)| {
                is_from_group(&self.local, group, frame.bytes())
                    && match header.ethertype {
                        ethernet::ETHERTYPE_IPV4 => true,
                        ethernet::ETHERTYPE_IPV6 => ipv6::Packet::parse(packet)
                            .is_ok_and(|ip| ip.header.protocol != ipv6::PROTOCOL_ICMPV6),
                        _ => false,
                    }
            })
        })
    }

    /// Drops the waiting frames of a group, which this node may not send for any more. `None`, or the only group: those
    /// of all groups and of checks.
    pub fn drop_service_frames(&mut self, group: Option<u8>, counters: &mut Counters) {
        let (local, before) = (&self.local, self.waiting());
        let is_other = |frame: &N::Frame| match group.filter(|_| local.layout.groups > 1) {
            // Dispatched and directly forwarded frames carry a client's address, and would draw the VMAC back here.
            Some(group) if frame.bytes()[6..12] == local.layout.vmac(local.vmac, group).0 => false,
            Some(group) => !is_from_group(local, group, frame.bytes()),
            None => !is_from_vip(&local.vips, frame.bytes()) && !is_tcp(frame.bytes()),
        };
        self.queue.retain(is_other);
        self.refused = self.burst[..self.refused].iter().filter(|frame| is_other(frame)).count();
        self.burst.retain(|frame| is_other(frame));
        let unresolved = self.neighbors.retain_waiting(is_other);
        counters.drop_role_ended += (before - self.waiting() + unresolved) as u64;
    }

    /// Whether frames of this group wait for the card. The only group counts all frames as its own.
    pub fn has_backlog_of(&self, group: u8) -> bool {
        self.has_backlog() && (self.local.layout.groups == 1 || self.holds_service_packet(group))
    }

    /// Records in the capture that a frame was dropped.
    #[cold]
    pub fn note_dropped(&mut self, frame: &[u8], reason: Counter) {
        if let Some(tap) = &mut self.tap {
            tap.dropped(Direction::Sent, frame, reason);
        }
    }

    /// Hands queued frames to the card, as far as it takes them.
    pub fn flush(&mut self, rings: &mut Rings<N::Frame>) {
        self.offer(rings);
        self.refused = self.burst.len();
    }

    fn offer(&mut self, rings: &mut Rings<N::Frame>) {
        loop {
            while !self.burst.is_full() {
                let Some(frame) = self.queue.pop_front() else { break };
                self.burst.push(frame);
            }
            if self.burst.is_empty() {
                return;
            }
            if self.nic.has_queues() {
                if let Some(tap) = &mut self.tap {
                    // Those that the card refused before are in the capture.
                    tap.sent(&self.burst[self.refused..]);
                    self.refused = 0;
                }
                self.nic.transmit(&mut self.burst);
            } else {
                self.hand_off(rings);
            }
            if !self.burst.is_empty() {
                return;
            }
        }
    }

    fn hand_off(&mut self, rings: &mut Rings<N::Frame>) {
        let mut kept: ArrayVec<N::Frame, BURST> = ArrayVec::new();
        for frame in self.burst.drain(..) {
            if !kept.is_empty() {
                kept.push(frame);
                continue;
            }
            match rings.send(self.tx_worker, Handoff::Transmit(self.local.path, frame)) {
                Ok(()) => {}
                Err(Handoff::Transmit(_, frame)) => kept.push(frame),
                Err(_) => unreachable!("the ring gives back what it was given"),
            }
        }
        self.burst = kept;
    }
}

/// Whether a datagram carries a UDP checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UdpChecksum {
    /// It does.
    Filled,
    /// RFC 768: zero, none. For payload with a checksum of its own; over IPv4 only.
    Zero,
}

/// Writes IPv4 and UDP header for `len` bytes of payload.
fn emit_without_checksum(ip: &ipv4::Header, ports: (u16, u16), len: usize, out: &mut [u8]) {
    let udp_len =
        u16::try_from(udp::HEADER_LEN + len).expect("the caller compared the length with the MTU");
    out[..ipv4::HEADER_LEN].copy_from_slice(&ip.to_bytes(udp_len));
    let udp = &mut out[ipv4::HEADER_LEN..];
    udp[0..2].copy_from_slice(&ports.0.to_be_bytes());
    udp[2..4].copy_from_slice(&ports.1.to_be_bytes());
    udp[4..6].copy_from_slice(&udp_len.to_be_bytes());
    udp[6..8].fill(0);
}

/// Whether a frame speaks in the name of one of `vips`: a packet from there, or an announcement.
fn is_from_vip(vips: &[Addr], frame: &[u8]) -> bool {
    sender(frame).is_some_and(|from| vips.contains(&from))
}

fn is_from_group(local: &Local, group: u8, frame: &[u8]) -> bool {
    sender(frame).and_then(|from| local.sending_group(frame, from)) == Some(group)
}

/// The IP address in whose name a frame is sent.
fn sender(frame: &[u8]) -> Option<Addr> {
    let (header, packet) = ethernet::Header::parse(frame).ok()?;
    let v4 = |at: usize| packet.get(at..)?.first_chunk().map(|v4| Addr::from_ipv4_octets(*v4));
    match header.ethertype {
        ethernet::ETHERTYPE_IPV4 => v4(IPV4_SOURCE),
        ethernet::ETHERTYPE_ARP => v4(ARP_SENDER),
        ethernet::ETHERTYPE_IPV6 => {
            packet.get(IPV6_SOURCE..).and_then(|rest| Some(Addr::from_octets(*rest.first_chunk()?)))
        }
        _ => None,
    }
}

/// Whether a frame has a segment, of the service or of a check.
fn is_tcp(frame: &[u8]) -> bool {
    let Ok((header, packet)) = ethernet::Header::parse(frame) else { return false };
    let protocol = match header.ethertype {
        ethernet::ETHERTYPE_IPV4 => packet.get(9),
        ethernet::ETHERTYPE_IPV6 => packet.get(6),
        _ => None,
    };
    protocol == Some(&ipv4::PROTOCOL_TCP)
}

/// Offsets of the source address: RFC 791 3.1, RFC 826, RFC 8200 3.
const IPV4_SOURCE: usize = 12;
const ARP_SENDER: usize = 14;
const IPV6_SOURCE: usize = 8;

/// Whether a frame was sent to `mac`. Segments for the service that were not sent to its own have
/// been passed on by the peer: their source says nothing of who sent them.
pub(crate) fn is_addressed_to(frame: &impl Frame, mac: Mac) -> bool {
    frame.bytes().get(..6) == Some(&mac.0[..])
}

fn set_destination(frame: &mut impl Frame, mac: Mac) {
    frame.bytes_mut()[..6].copy_from_slice(&mac.0);
}

#[cfg(test)]
mod tests;

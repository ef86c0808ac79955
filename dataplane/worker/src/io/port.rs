//! One worker's share of a port: its transmit queue, its neighbor table, and the small packets that the node originates
//! itself.
//!
//! Service frames are identified by their source IP address, because their source MAC may be the node's own.

mod datagrams;
mod gathered;
mod networks;
mod received;
mod resolution;
mod tags;

use std::collections::VecDeque;

use arrayvec::ArrayVec;
use contract::MAX_PEERS;
use engine::addr::Addr;
use engine::egress::Outgoing;
use engine::wire::ethernet::{self, Mac};
use engine::wire::{arp, ipv4, ipv6};

use crate::NetworkConfig;
use crate::capture::{Direction, Tap};
use crate::counters::{Counter, Counters};

use super::classify::Local;
use super::frames::segment_frame;
use super::limit::RateLimit;
use super::neighbors::{Lookup, MAX_WAITING, Neighbors, Waiting};
use super::rings::{Handoff, Rings};
use crate::networks::{GatewayProbes, Multiplexer, NetworkProbes};
use crate::nic::{BURST, Frame, Nic};
use crate::query::PeersSeen;

pub(crate) use self::datagrams::Destination;
pub use self::datagrams::LINK_HASH_MODULUS;

#[derive(Debug)]
pub(crate) struct Port<N: Nic> {
    pub nic: N,
    /// Present if the port has further networks.
    multiplexer: Option<Box<Multiplexer<N>>>,
    /// Present on the main worker if the port has further networks.
    pub network_probes: Option<NetworkProbes>,
    /// Empty except on the LAN port of an appliance's main worker.
    pub gateway_probes: GatewayProbes,
    /// The addresses on which this node accepts traffic on this port.
    pub local: Local,
    pub net: NetworkConfig,
    pub peers_seen_us: PeersSeen,
    /// The worker that transmits on behalf of this one if this one has no NIC queue.
    tx_worker: u16,
    queue: VecDeque<N::Frame>,
    capacity: usize,
    burst: ArrayVec<N::Frame, BURST>,
    /// Number of frames at the start of `burst` that the NIC did not accept. The remaining frames have not been offered
    /// yet and count as queued.
    refused: usize,
    /// Number of consecutive flushes in which the NIC accepted none of the waiting frames.
    failed_flushes: u32,
    /// Control messages that are sent before all other queued frames.
    urgent: ArrayVec<N::Frame, BURST>,
    /// Number of bundles sent so far.
    bundles: u32,
    /// The cached next hop of the most recently sent packet.
    last: Option<Recipient>,
    /// The time, IP address and MAC address of the most recently observed sender.
    last_seen: Option<(u64, Addr, Mac)>,
    single_requests: RateLimit,
    pub neighbors: Neighbors<N::Frame>,
    /// Scratch buffer for moving packets to the transmit queue once their neighbor is resolved. Otherwise empty.
    ready: Vec<N::Frame>,
    /// The most recently seen neighbors other than peers, newest first.
    recent: ArrayVec<Addr, RECENT>,
    /// The capture tap, present while a capture is running.
    pub tap: Option<Box<Tap>>,
}

/// A cached route lookup: the destination, its next hop, and the time of the lookup.
#[derive(Clone, Copy, Debug)]
struct Recipient {
    at_us: u64,
    destination: Addr,
    hop: Addr,
    mac: Mac,
}

/// Backlog, in wire-sized frames, at which a port counts as congested. This is about 3 ms at 1 Gbit/s.
const BACKLOG_FRAMES: usize = 256;
/// Number of failed flushes after which a port counts as stuck. They take longer than a working NIC needs for a frame.
const STUCK_FLUSHES: u32 = 2_000;
const RECENT: usize = 4;
/// Rate limit on requests for possibly forged senders, since each request is a broadcast.
const SINGLE_REQUESTS_PER_SECOND: u32 = 200;
/// Maximum number of targets of a LAN probe: the gateways, the peers and the recently seen neighbors.
pub(crate) const MAX_PROBE_TARGETS: usize = 2 + MAX_PEERS + RECENT;

impl<N: Nic> Port<N> {
    /// Creates a port whose transmit queue holds at most `capacity` frames.
    pub fn new(
        nic: N,
        local: Local,
        net: NetworkConfig,
        tx_worker: u16,
        capacity: usize,
    ) -> Port<N> {
        Port {
            nic,
            multiplexer: None,
            network_probes: None,
            gateway_probes: GatewayProbes::default(),
            local,
            net,
            peers_seen_us: PeersSeen::default(),
            tx_worker,
            queue: VecDeque::with_capacity(capacity),
            capacity,
            burst: ArrayVec::new(),
            refused: 0,
            failed_flushes: 0,
            urgent: ArrayVec::new(),
            bundles: 0,
            last: None,
            last_seen: None,
            single_requests: RateLimit::per_second(SINGLE_REQUESTS_PER_SECOND),
            neighbors: Neighbors::default(),
            ready: Vec::with_capacity(MAX_WAITING),
            recent: ArrayVec::new(),
            tap: None,
        }
    }

    /// Returns the free space in the transmit queue, in frames.
    pub fn free_space(&self) -> usize {
        self.capacity - self.backlog()
    }

    pub fn backlog(&self) -> usize {
        self.waiting() - self.refused
    }

    /// Returns whether a few packets that can wait would neither delay nor displace the clients'.
    pub fn has_spare_room(&self) -> bool {
        self.backlog() < (4 * BURST).min(self.capacity / 2)
    }

    /// Returns whether shards must wait for the NIC. A longer queue would only add latency, for bulk and interactive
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

    /// Returns the number of unsent frames, including those that the NIC did not accept in the last burst.
    pub fn waiting(&self) -> usize {
        self.queue.len() + self.burst.len()
    }

    pub fn has_backlog(&self) -> bool {
        self.waiting() > 0 || !self.urgent.is_empty()
    }

    /// Moves the frame that was queued last ahead of the others.
    fn expedite_newest(&mut self) {
        if !self.urgent.is_full() {
            self.urgent.extend(self.queue.pop_back().or_else(|| self.burst.pop()));
        }
    }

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

    /// Fills in the destination MAC address and queues the frame. The frame waits if the next hop is unresolved.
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

    /// The slow path of `send_ip`, for a destination that is not cached.
    fn send_to(
        &mut self,
        now_us: u64,
        mut frame: N::Frame,
        destination: Addr,
        counters: &mut Counters,
    ) {
        let hop = self.next_hop_of(&frame.bytes()[ethernet::HEADER_LEN..], destination);
        // With further networks, the next hop also depends on the source, so only the hop is cached.
        let destination =
            if self.multiplexer.is_some() { Addr::UNSPECIFIED_IPV4 } else { destination };

        if let Some(last) = self.last.filter(|last| last.at_us == now_us && last.hop == hop) {
            self.last = Some(Recipient { destination, ..last });
            set_destination(&mut frame, last.mac);
            return self.push(frame, counters);
        }
        let Some(mac) = self.mac_of(now_us, hop, counters) else {
            // Transparent and direct connections have their clients' addresses.
            let service = sender(frame.bytes()).is_some_and(|from| !self.local.own.contains(&from));
            match self.neighbors.wait(now_us, hop, service, frame) {
                Waiting::SendRequest => self.send_request(hop, None, counters),
                Waiting::Pending => {}
                Waiting::Dropped(frame) => {
                    counters.drop_neighbour_waiting += 1;
                    self.note_dropped(frame.bytes(), Counter::drop_neighbour_waiting);
                }
            }
            return;
        };
        self.last = Some(Recipient { at_us: now_us, destination, hop, mac });
        set_destination(&mut frame, mac);
        self.push(frame, counters);
    }

    /// Returns a neighbor's MAC address, and refreshes it if it is stale.
    #[inline]
    fn mac_of(&mut self, now_us: u64, hop: Addr, counters: &mut Counters) -> Option<Mac> {
        if self.net.router.is_some() {
            return self.net.router;
        }
        match self.neighbors.lookup(now_us, hop) {
            Lookup::Known(mac) => Some(mac),
            Lookup::Stale(mac) => {
                // Use a broadcast for IPv4, since a neighbor whose MAC address changed would miss a unicast.
                self.send_request(hop, Some(mac).filter(|_| !hop.is_ipv4()), counters);
                Some(mac)
            }
            Lookup::Unknown => None,
        }
    }

    /// Sends a segment with the source MAC address `source`.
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

    /// Sends an ARP packet. Returns `false` if the frame pool is exhausted.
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

    /// Sends a packet that the node originates itself. Returns `false` if the frame pool is exhausted.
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

    /// Returns whether a service packet of `group` is waiting for the NIC. VIP announcements do not count.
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

    /// Drops the queued frames of a group for which this node may no longer send. If `group` is `None`,
    /// drops the frames of all groups and of health checks.
    pub fn drop_service_frames(&mut self, group: Option<u8>, counters: &mut Counters) {
        let (local, before) = (&self.local, self.waiting());
        let is_other = |frame: &N::Frame| match group.filter(|_| local.layout.groups > 1) {
            // Dispatched and directly forwarded frames have a client's IP address, but would pull the VMAC back here.
            Some(group) if frame.bytes()[6..12] == local.layout.vmac(local.vmac, group).0 => false,
            Some(group) => !is_from_group(local, group, frame.bytes()),
            // Health checks continue in every role, and a lost SYN could mark a healthy backend as down.
            None if group.is_some()
                && sender(frame.bytes()).is_some_and(|from| local.own.contains(&from)) =>
            {
                true
            }
            None => !is_from_vip(&local.vips, frame.bytes()) && !is_tcp(frame.bytes()),
        };
        self.queue.retain(is_other);
        self.refused = self.burst[..self.refused].iter().filter(|frame| is_other(frame)).count();
        self.burst.retain(|frame| is_other(frame));
        let unresolved = self.neighbors.retain_waiting(is_other);
        counters.drop_role_ended += (before - self.waiting() + unresolved) as u64;
    }

    /// Returns whether frames of `group` are waiting for the NIC. With a single group, every frame counts.
    pub fn has_backlog_of(&self, group: u8) -> bool {
        self.has_backlog() && (self.local.layout.groups == 1 || self.holds_service_packet(group))
    }

    /// Returns the frames that have not been offered to the NIC yet.
    pub fn queued(&self) -> impl Iterator<Item = &N::Frame> {
        self.burst.iter().skip(self.refused).chain(&self.queue)
    }

    /// Records a dropped frame in the capture, if one is running.
    #[cold]
    pub fn note_dropped(&mut self, frame: &[u8], reason: Counter) {
        if let Some(tap) = &mut self.tap {
            tap.dropped(Direction::Sent, frame, reason);
        }
    }

    /// Passes as many queued frames to the NIC as it accepts.
    pub fn flush(&mut self, rings: &mut Rings<N::Frame>) {
        let unsent = self.urgent.len() + self.waiting();
        if !self.urgent.is_empty() {
            networks::transmit(&mut self.nic, self.multiplexer.as_deref_mut(), &mut self.urgent);
        }
        if self.urgent.is_empty() {
            self.offer(rings);
            self.refused = self.burst.len();
        }
        let has_failed = unsent > 0 && unsent == self.urgent.len() + self.waiting();
        self.failed_flushes = if has_failed { self.failed_flushes.saturating_add(1) } else { 0 };
    }

    /// Returns whether the NIC has stopped accepting frames, as some do while their interface is down.
    pub fn is_stuck(&self) -> bool {
        self.failed_flushes >= STUCK_FLUSHES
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
                    // Frames that the NIC did not accept earlier have already been captured.
                    tap.sent(&self.burst[self.refused..]);
                    self.refused = 0;
                }
                networks::transmit(&mut self.nic, self.multiplexer.as_deref_mut(), &mut self.burst);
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
                Err(_) => unreachable!("a full ring returns the handoff unchanged"),
            }
        }
        self.burst = kept;
    }
}

/// Returns whether a frame is a packet from one of `vips` or an announcement for one of them.
fn is_from_vip(vips: &[Addr], frame: &[u8]) -> bool {
    sender(frame).is_some_and(|from| vips.contains(&from))
}

fn is_from_group(local: &Local, group: u8, frame: &[u8]) -> bool {
    sender(frame).and_then(|from| local.sending_group(frame, from)) == Some(group)
}

/// Returns the source IP address of a frame, or the sender address of an ARP packet.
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

fn is_tcp(frame: &[u8]) -> bool {
    let Ok((header, packet)) = ethernet::Header::parse(frame) else { return false };
    let protocol = match header.ethertype {
        ethernet::ETHERTYPE_IPV4 => packet.get(9),
        ethernet::ETHERTYPE_IPV6 => packet.get(6),
        _ => None,
    };
    protocol == Some(&ipv4::PROTOCOL_TCP)
}

/// Offsets of the source address in IPv4 (RFC 791 3.1), ARP (RFC 826) and IPv6 (RFC 8200 3) packets.
const IPV4_SOURCE: usize = 12;
const ARP_SENDER: usize = 14;
const IPV6_SOURCE: usize = 8;

/// Returns whether a frame is addressed to `mac`. A service segment that is not addressed to the VMAC was passed on by
/// a peer, so its source MAC address does not identify the original sender.
pub(crate) fn is_addressed_to(frame: &impl Frame, mac: Mac) -> bool {
    frame.bytes().get(..6) == Some(&mac.0[..])
}

fn set_destination(frame: &mut impl Frame, mac: Mac) {
    frame.bytes_mut()[..6].copy_from_slice(&mac.0);
}

#[cfg(test)]
mod tests;

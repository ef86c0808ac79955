//! The poll loop and its `Transport` implementation.

use std::fmt;
use std::time::{Duration, Instant as StdInstant};

use arrayvec::ArrayVec;
use engine::addr::{Endpoint, Flow};
use engine::service::ByteStream;
use engine::service::external::Events as ShardEvents;
use engine::shard::{Client, ConnectError, End, Ready};
use engine::time::Instant;
use engine::wire::ethernet::{self, Mac};
use engine::wire::segment::Segment;
use engine::wire::{Checksums, Malformed, arp, ipv6, ndp};
use worker::nic::BURST;
use worker::{Frame, Nic, RxChecksum};

use super::backoff::IdleBackoff;
use super::connection_map::{ConnectionMap, Entry};
use super::local_endpoints::LocalEndpoints;
use super::neighbor::{Neighbor, NeighborMessage};
use super::sharing::Sharing;
use super::wire::Wire;
use crate::load::transport::{Events, Failure, Index, Notice, Stream, Transport};

/// Maximum number of local endpoints to try per connection. Endpoints in TIME-WAIT and those of other threads are skipped.
const MAX_ENDPOINT_ATTEMPTS: usize = 4096;
/// Retry interval for ARP requests and neighbor solicitations.
const RESOLVE_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum free space in the send buffer, in bytes, that justifies a partial pattern write.
const MIN_PATTERN_WRITE: u64 = 64 * 1024;
/// Initial shard time. It is nonzero so that timestamps in the past can be represented.
const ORIGIN_US: u64 = 1_000_000;
const WARNINGS: [&str; 6] = [
    "packets not sent: no free mbuf (increase `mempool.mbufs`)",
    "received frames were malformed or had a bad checksum",
    "received frames were not addressed to the generator",
    "segments retransmitted",
    "segments dropped: buffer pool exhausted",
    "scoreboard allocations failed: no space to track a sent segment",
];

/// Drives connections to one target through one NIC.
pub struct Generator<N: Nic> {
    wire: Wire<N>,
    shard: Client,
    connections: ConnectionMap,
    neighbor: Neighbor,
    target: Endpoint,
    backoff: IdleBackoff,
    started: StdInstant,
    now_ns: u64,
    idle_ns: u64,
    name: String,
    dropped: Dropped,
    /// The counts of [`WARNINGS`] that have been reported.
    reported: [u64; WARNINGS.len()],
}

/// Counts of received frames that were dropped.
#[derive(Debug, Default)]
struct Dropped {
    malformed: u64,
    foreign: u64,
}

impl<N: Nic> Generator<N> {
    pub(super) fn new(
        wire: Wire<N>,
        shard: Client,
        endpoints: LocalEndpoints,
        neighbor: Neighbor,
        target: Endpoint,
        backoff: IdleBackoff,
        name: String,
    ) -> Generator<N> {
        Generator {
            wire,
            shard,
            connections: ConnectionMap::new(endpoints),
            neighbor,
            target,
            backoff,
            started: StdInstant::now(),
            now_ns: 0,
            idle_ns: 0,
            name,
            dropped: Dropped::default(),
            reported: [0; WARNINGS.len()],
        }
    }

    /// Prepares for a run against another port of the target.
    pub fn begin_run(&mut self, port: u16) {
        self.target.port = port;
        self.read_clock();
    }

    pub(super) fn nic(&mut self) -> &mut N {
        &mut self.wire.nic
    }

    /// Resolves the MAC address of the next hop. Returns false on timeout.
    pub(super) fn resolve_next_hop(&mut self, timeout: Duration) -> bool {
        let start = StdInstant::now();
        let mut last_request = None;
        while self.neighbor.mac.is_none() {
            if start.elapsed() >= timeout {
                return false;
            }
            // While the link is down, the previous request is still queued, so do not add another.
            let due = last_request.is_none_or(|at: StdInstant| at.elapsed() >= RESOLVE_INTERVAL);
            if due && self.wire.is_empty() {
                let mac = self.wire.nic.mac();
                let query = self.neighbor.query(mac);
                self.wire.send_neighbor_message(&query);
                last_request = Some(StdInstant::now());
            }
            self.wire.transmit();
            self.receive(&mut Vec::new());
            std::thread::sleep(Duration::from_micros(200));
        }
        true
    }

    #[inline]
    fn shard_time(&self) -> Instant {
        Instant::from_micros(ORIGIN_US + self.now_ns / 1000)
    }

    fn read_clock(&mut self) {
        self.now_ns = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
    }

    /// Flushes packets from the shard to the NIC.
    #[inline]
    fn send(&mut self) {
        // While the NIC is busy, leave the data in the shard so that nothing is dropped.
        if self.wire.is_empty() {
            self.shard.flush(&mut self.wire);
        }
        self.wire.transmit();
    }

    /// Receives and processes one burst. Returns true if a frame arrived or a timer expired.
    #[inline]
    fn receive(&mut self, notices: &mut Vec<Notice>) -> bool {
        let mut frames: ArrayVec<N::Frame, BURST> = ArrayVec::new();
        let has_moved = if let Some(sharing) = &mut self.wire.sharing {
            sharing.receive(&mut self.wire.nic, &mut frames)
        } else {
            self.wire.nic.receive(&mut frames);
            !frames.is_empty()
        };
        self.read_clock();

        let now = self.shard_time();
        let mut segments: ArrayVec<Segment<'_>, BURST> = ArrayVec::new();
        for frame in &frames {
            match self.parse_segment(frame) {
                Some(segment) => segments.push(segment),
                None => self.handle_other_frame(frame.bytes()),
            }
        }
        if segments.is_empty() && self.shard.next_deadline().is_none_or(|at| at > now) {
            return has_moved;
        }
        self.shard.take_in(now, &segments, &mut self.wire);
        while let Some(ready) = self.shard.next_ready() {
            self.notify(ready, notices);
        }
        true
    }

    /// Returns the frame's TCP segment if it was sent by the target to one of our addresses.
    #[inline]
    fn parse_segment<'f>(&self, frame: &'f N::Frame) -> Option<Segment<'f>> {
        let (header, packet) = ethernet::Header::parse(frame.bytes()).ok()?;
        let checks = match frame.rx_checksum() {
            RxChecksum::Good => Checksums::Trusted,
            RxChecksum::Unknown => Checksums::Verify,
            RxChecksum::Bad => return None,
        };
        if !is_ip(header.ethertype) {
            return None;
        }
        let segment = Segment::parse(packet, checks).ok()?;
        // Segments left over from an earlier run also go to the shard, which resets their connections.
        let ours = self.neighbor.is_ours(segment.flow.local.addr);
        (ours && segment.flow.remote.addr == self.target.addr).then_some(segment)
    }

    /// Handles a frame that `parse_segment` rejected: ARP, NDP, malformed or unrelated traffic.
    #[cold]
    fn handle_other_frame(&mut self, frame: &[u8]) {
        let Ok((header, packet)) = ethernet::Header::parse(frame) else {
            self.dropped.malformed += 1;
            return;
        };
        let response = match header.ethertype {
            ethernet::ETHERTYPE_ARP => arp::Packet::parse(packet)
                .map(|packet| self.neighbor.receive_arp(&packet, self.wire.nic.mac())),
            ethernet::ETHERTYPE_IPV6 if is_icmpv6(packet) => {
                self.receive_icmpv6(header.source, packet)
            }
            ethertype if is_ip(ethertype) => {
                Segment::parse(packet, Checksums::Verify).and(Err(Malformed::Protocol))
            }
            _ => Err(Malformed::Protocol),
        };
        let replies = self.wire.sharing.as_ref().is_none_or(Sharing::is_first);
        match response {
            Ok(Some(message)) if replies => self.wire.send_neighbor_message(&message),
            Ok(_) => {}
            // The packet is valid but not addressed to us.
            Err(Malformed::Protocol) => self.dropped.foreign += 1,
            Err(_) => self.dropped.malformed += 1,
        }
        if let Some(mac) = self.neighbor.mac {
            self.wire.set_destination(mac);
        }
    }

    fn receive_icmpv6(
        &mut self,
        from: Mac,
        packet: &[u8],
    ) -> Result<Option<NeighborMessage>, Malformed> {
        let message = ndp::Message::parse(&ipv6::Packet::parse(packet)?, Checksums::Verify)?;
        Ok(self.neighbor.receive_ndp(from, &message, self.wire.nic.mac()))
    }

    /// Reports a connection's events to the workload.
    #[inline]
    fn notify(&mut self, ready: Ready, notices: &mut Vec<Notice>) {
        // The workload receives no events for connections that it has aborted.
        let Some(index) = self.connections.index(ready.id) else { return };
        let Some((_, entry)) = self.connections.entry(index) else { return };
        let mut events = Events::empty();
        for (shard_event, event) in [
            (ShardEvents::OPENED, Events::OPENED),
            (ShardEvents::READABLE, Events::READABLE),
            (ShardEvents::PEER_CLOSED, Events::PEER_CLOSED),
        ] {
            if ready.events.has(shard_event) {
                events |= event;
            }
        }
        if entry.blocked && ready.events.has(ShardEvents::WRITABLE) {
            entry.blocked = false;
            events |= Events::WRITABLE;
        }
        let mut failure = None;
        match ready.end {
            Some(End::Closed) if ready.events.has(ShardEvents::READABLE) => {
                self.connections.closed.push(index)
            }
            Some(end) => {
                events |= Events::CLOSED;
                failure = failure_of(end);
                self.connections.remove(index);
            }
            None => {}
        }
        if !events.is_empty() {
            notices.push(Notice { index, events, failure });
        }
    }

    /// Reports the close of connections whose final data was reported by the previous poll.
    fn notify_closed(&mut self, notices: &mut Vec<Notice>) {
        while let Some(index) = self.connections.closed.pop() {
            self.connections.remove(index);
            notices.push(Notice { index, events: Events::CLOSED, failure: None });
        }
    }
}

fn is_ip(ethertype: u16) -> bool {
    [ethernet::ETHERTYPE_IPV4, ethernet::ETHERTYPE_IPV6].contains(&ethertype)
}

pub(super) fn is_icmpv6(packet: &[u8]) -> bool {
    let has_icmpv6 = |ip: ipv6::Packet<'_>| ip.header.protocol == ipv6::PROTOCOL_ICMPV6;
    ipv6::Packet::parse(packet).is_ok_and(has_icmpv6)
}

fn failure_of(end: End) -> Option<Failure> {
    match end {
        End::Closed => None,
        End::Refused => Some(Failure::Refused),
        End::Reset => Some(Failure::Reset),
        End::TimedOut | End::Aborted => Some(Failure::TimedOut),
    }
}

impl<N: Nic> Transport for Generator<N> {
    type Stream<'a>
        = EngineStream<'a>
    where
        N: 'a;

    #[inline]
    fn now_ns(&self) -> u64 {
        self.now_ns
    }

    #[inline]
    fn idle_ns(&self) -> u64 {
        self.idle_ns
    }

    #[inline]
    fn can_send(&self) -> bool {
        self.wire.is_empty()
    }

    fn open(&mut self, index: Index) -> Result<(), Failure> {
        for _ in 0..MAX_ENDPOINT_ATTEMPTS {
            let (number, local) = self.connections.endpoints.allocate().ok_or(Failure::NoPorts)?;
            let flow = Flow { local, remote: self.target };
            if self.wire.sharing.as_ref().is_some_and(|sharing| !sharing.owns(&flow)) {
                self.connections.endpoints.release(number);
                continue;
            }

            match self.shard.open(self.shard_time(), local, self.target, 0) {
                Ok(id) => {
                    self.connections.insert(index, id, number);
                    return Ok(());
                }
                Err(error) => {
                    self.connections.endpoints.release(number);
                    if error == ConnectError::Full {
                        return Err(Failure::NoCapacity);
                    }
                }
            }
        }
        Err(Failure::NoPorts)
    }

    #[inline]
    fn stream(&mut self, index: Index) -> Option<EngineStream<'_>> {
        let (id, _) = self.connections.entry(index)?;
        let stream = self.shard.stream(id)?;
        Some(EngineStream { stream, connections: &mut self.connections, index })
    }

    fn poll(&mut self, until_ns: u64, notices: &mut Vec<Notice>) -> anyhow::Result<()> {
        let before = notices.len();
        self.notify_closed(notices);
        let mut idle_since_ns = None;
        loop {
            self.send();
            let busy = self.receive(notices);
            self.idle_ns += idle_since_ns.map_or(0, |since_ns| self.now_ns - since_ns);
            idle_since_ns = (!busy).then_some(self.now_ns);

            if busy {
                self.backoff.reset();
            }
            if notices.len() > before || self.now_ns >= until_ns {
                return Ok(());
            }
            if !busy {
                let due_us = self.shard.next_deadline().map_or(u64::MAX, Instant::as_micros);
                let due_ns = due_us.saturating_sub(ORIGIN_US).saturating_mul(1000);
                self.backoff.wait(until_ns.min(due_ns).saturating_sub(self.now_ns));
            }
        }
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn local_endpoints(&self) -> String {
        self.connections.endpoints.to_string()
    }

    fn take_warnings(&mut self) -> Vec<String> {
        let counters = self.shard.stats();
        let counts = [
            self.wire.lost,
            self.dropped.malformed,
            self.dropped.foreign,
            counters.retransmissions,
            counters.pool_exhausted,
            counters.scoreboard_exhausted,
        ];
        super::new_warnings(WARNINGS, counts, &mut self.reported)
    }
}

impl<N: Nic> fmt::Debug for Generator<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Generator").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A handle to one of the generator's connections.
#[derive(Debug)]
pub struct EngineStream<'a> {
    stream: engine::shard::Stream<'a>,
    connections: &'a mut ConnectionMap,
    index: Index,
}

impl EngineStream<'_> {
    fn block(&mut self) {
        if let Some((_, Entry { blocked, .. })) = self.connections.entry(self.index) {
            *blocked = true;
        }
    }
}

impl Stream for EngineStream<'_> {
    #[inline]
    fn read(&mut self, mut sink: impl FnMut(&[u8])) -> usize {
        let mut total = 0;
        loop {
            let bytes = self.stream.read_slice();
            let len = bytes.len();
            if len == 0 {
                return total;
            }
            sink(bytes);
            self.stream.consume(len);
            total += len;
        }
    }

    #[inline]
    fn write(&mut self, bytes: &[u8]) -> usize {
        let written = self.stream.write(bytes);
        if written < bytes.len() {
            self.block();
        }
        written
    }

    fn write_pattern(&mut self, offset: u64, len: u64) -> u64 {
        let space = self.stream.writable() as u64;
        let chunk_len = len.min(space);
        let has_space = space >= len.min(MIN_PATTERN_WRITE);
        if has_space && self.stream.write_pattern(offset, chunk_len) {
            if chunk_len < len {
                self.block();
            }
            return chunk_len;
        }
        self.block();
        0
    }

    fn unacknowledged(&self) -> u64 {
        self.stream.queued()
    }

    fn shut_down(&mut self) {
        self.stream.close();
    }

    fn abort(&mut self) {
        self.stream.abort();
        self.connections.closed.retain(|index| *index != self.index);
        self.connections.remove(self.index);
    }
}

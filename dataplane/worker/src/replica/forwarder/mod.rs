//! Forwards the packets of connections that this node does not terminate (`engine/src/forwarded`). They are
//! sent immediately, bypassing the log, the shard and the gate. Only a client's SYN is processed in a step.
//! That is safe, because the endpoints retransmit any data that a failover loses.
//!
//! `burst` forwards the common case.
//! `tracker` interprets each packet and decides when a connection has ended. `notices` handles the tracker's timers and
//! logs its changes, and `packets` builds the outgoing packets. `late_bound` handles connections that began as relays.
//! In routed mode, `mirror` lets every node forward.

mod burst;
mod ending;
mod header;
mod late_bound;
mod mirror;
mod notices;
mod packets;
mod reports;
mod silent;
mod tracker;

use std::ops::Range;

use engine::addr::Flow;
use engine::shard::{Forwarded, NO_SLOT, Origin};
use engine::wire::ethernet::Mac;
use engine::wire::icmp_error::IcmpError;
use engine::wire::plain::Plain;
use engine::wire::readdress::limit_segments;
use engine::wire::segment::Segment;
use engine::wire::{Checksums, ethernet, ipv6};
use replication::Lsn;

use crate::flow_cache::Partition;
use crate::io::Io;
use crate::nic::{Frame, Nic, RxChecksum};

use super::Stepper;
use super::shards::{Slot, Waiting};
use late_bound::{client_side, quoted_seq};
pub(crate) use mirror::Mirror;
pub(super) use packets::send_generated;
use packets::{
    Sender, acknowledge_header, forward, forward_error, forward_error_unchanged, forward_held,
    forward_translated, forward_unchanged, forward_with_header,
};
use tracker::Disposition;
pub(crate) use tracker::Tracker;

impl<N: Nic> Stepper<N> {
    #[inline]
    pub fn has_forwarded(&self) -> bool {
        self.shards.slots.iter().any(|slot| !slot.shard.forwarded().is_empty())
    }

    /// Forwards the verified segment of `flow` in `frame`. Returns the frame if it was not forwarded or needs a step.
    pub fn forward_any(
        &mut self,
        now_us: u64,
        (hash, flow): (u32, &Flow),
        frame: N::Frame,
        io: &mut Io<N>,
    ) -> Option<N::Frame> {
        let slot = self.shards.slot_mut(self.shards.of_hash(hash));
        let Some(slot) = slot.filter(|slot| !slot.shard.forwarded().is_empty()) else {
            return Some(frame);
        };
        let Some(origin) = slot.shard.forwarded().find_flow(flow) else { return Some(frame) };
        slot.forward_tracked(now_us, self.ownership.source, origin, true, frame, io)
    }

    /// Starts forwarding when this node becomes active, beginning with the packets that are already queued. If `is_sampled`
    /// is set, the [mirrors](Mirror) fill the kernel's table.
    pub(super) fn start_forwarding(&mut self, now_us: u64, is_sampled: bool, io: &mut Io<N>) {
        let now = self.now(now_us);
        for index in 0..self.shards.slots.len() {
            let slot = &mut self.shards.slots[index];
            let (cache, shards) = (io.node.flow_cache.as_ref(), self.config.shard.shards);
            let records = cache
                .filter(|_| !is_sampled)
                .map(|cache| Partition::new(cache, slot.index, shards));
            slot.tracker.begin(now, &slot.shard, shards, self.log.lsn, records, is_sampled);
            if slot.shard.forwarded().is_empty() {
                continue;
            }
            slot.screened = 0;
            for Waiting { frame, .. } in std::mem::take(&mut slot.waiting) {
                let segment =
                    Segment::parse(&frame.bytes()[ethernet::HEADER_LEN..], Checksums::Trusted);
                let unforwarded = match segment.map(|segment| (segment.hash, segment.flow)) {
                    Ok((hash, flow)) => self.forward_any(now_us, (hash, &flow), frame, io),
                    Err(_) => Some(frame),
                };
                if let Some(frame) = unforwarded {
                    self.shards.slots[index].waiting.push(Waiting { frame, slot: NO_SLOT });
                }
            }
        }
    }
}

impl<F: Frame> Slot<F> {
    /// Verifies and forwards a segment that [`Tracker::advance`] rejected. A corrupted segment must
    /// not affect the tracker.
    #[inline(never)]
    fn forward_unverified<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        from: Mac,
        origin: Origin,
        frame: F,
        io: &mut Io<N>,
    ) -> Option<F> {
        let segment = Plain::read(&frame.bytes()[ethernet::HEADER_LEN..]);
        if frame.rx_checksum() != RxChecksum::Good
            && !segment.is_some_and(|segment| segment.is_sound())
        {
            io.counters.drop_checksum += 1;
            return None;
        }
        self.forward_tracked(now_us, from, origin, true, frame, io)
    }

    /// Handles a verified segment as the tracker decides. Returns the frame if it is a SYN that needs a step.
    fn forward_tracked<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        from: Mac,
        origin: Origin,
        may_reset: bool,
        mut frame: F,
        io: &mut Io<N>,
    ) -> Option<F> {
        let bytes = &frame.bytes()[ethernet::HEADER_LEN..];
        let mut segment = match Plain::read(bytes) {
            Some(plain) => plain.segment(),
            None if let Ok(segment) = Segment::parse(bytes, Checksums::Trusted) => segment,
            None => return Some(frame),
        };
        let Some(connection) = &self.shard.forwarded().connection(origin.id) else {
            return Some(frame);
        };
        (segment.seq, segment.ack) = client_side(connection, origin, (segment.seq, segment.ack));

        let verdict = self.tracker.observe(now_us, origin, &segment, &self.shard);
        for (side, reset) in verdict.resets.into_iter().enumerate() {
            if may_reset && let Some(seq) = reset {
                Sender::new(now_us, from, connection, io).reset(side, seq);
            }
        }
        match verdict.disposition {
            Disposition::Step => return Some(frame),
            Disposition::Drop => {
                io.counters.drop_forwarded_answer += 1;
                return None;
            }
            Disposition::AcknowledgeHeader => {
                io.counters.drop_forwarded_answer += 1;
                acknowledge_header(now_us, from, &segment, connection, io);
                return None;
            }
            _ => {}
        }

        // The backend has a socket now, or the client's RST would overtake its data.
        let ends_wait =
            if origin.from_backend { !segment.flags.syn() } else { segment.flags.rst() };
        let has_waited = connection.introduced_at().is_some()
            && !connection.is_closed()
            && verdict.disposition != Disposition::AwaitConfirmation;
        if ends_wait && has_waited {
            forward_held(now_us, from, connection, io);
        }

        let ip_version = bytes[0] >> 4;
        let ip_len = match ip_version {
            4 => usize::from(bytes[0] & 0x0f) * 4,
            _ => ipv6::Packet::parse(bytes).map_or(0, |ip| ip.bytes.len() - ip.payload.len()),
        };

        // Clamp the MSS, so that the endpoints send only segments that this node can forward.
        if segment.flags.syn() && !connection.is_direct() {
            let packet_len = segment.packet.len();
            let max_mss = self.shard.forwarded().max_segment(&segment.flow.remote.addr);
            if segment.options.mss > Some(max_mss) {
                let tcp = &mut frame.bytes_mut()[ethernet::HEADER_LEN..][ip_len..packet_len];
                limit_segments(tcp, max_mss);
            }
        }

        match verdict.disposition {
            Disposition::AwaitConfirmation => io.held.hold(now_us, frame, ip_len, connection),
            Disposition::Forward if connection.is_late_bound() => {
                let side = origin.from_backend.into();
                forward_translated(now_us, from, frame, ip_len, side, connection, io)
            }
            Disposition::Forward => {
                forward_packet(now_us, from, frame, ip_len, origin, connection, io)
            }
            disposition => {
                forward_with_header(now_us, from, frame, ip_len, connection, disposition, io)
            }
        }
        None
    }

    /// Handles an ICMP error for a forwarded connection. Returns the frame if the error belongs to no such connection.
    #[cold]
    pub(super) fn forward_icmp_error<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        from: Mac,
        error: &IcmpError,
        (frame, packet): (F, Range<usize>),
        io: &mut Io<N>,
    ) -> Option<F> {
        let Some(origin) = self.shard.forwarded().find_flow(&error.flow) else {
            return Some(frame);
        };
        let Some(connection) = self.shard.forwarded().connection(origin.id) else {
            return Some(frame);
        };
        if connection.is_direct() {
            forward_error_unchanged(now_us, from, frame, connection.backend.remote.addr, io);
        } else if connection.is_unproven()
            || origin.from_backend
                && self.tracker.observe_error(now_us, origin.id, error, &self.shard)
        {
            io.counters.drop_forwarded_answer += 1;
        } else {
            let flow = if origin.from_backend { &connection.client } else { &connection.backend };
            let seq = quoted_seq(&connection, origin, error);
            forward_error(now_us, from, frame, packet, (flow, seq), io);
        }
        None
    }

    /// Starts tracking the connections that a step has opened for the first `count` queued frames, except refused ones.
    /// The step was logged at `lsn`.
    pub(super) fn track_forwarded(&mut self, now_us: u64, count: usize, refused: u64, lsn: Lsn) {
        let Self { tracker, shard, waiting, .. } = self;
        tracker.track_bound(shard, lsn);

        let unmatched = waiting[..count]
            .iter()
            .enumerate()
            .filter(|(number, waiting)| waiting.slot == NO_SLOT && refused >> number & 1 == 0);
        let packets =
            unmatched.filter_map(|(_, waiting)| waiting.frame.bytes().get(ethernet::HEADER_LEN..));
        tracker.track_opened(now_us, shard, packets);
    }
}

/// Sends a packet to the other endpoint of its connection.
#[inline(always)]
fn forward_packet<N: Nic>(
    now_us: u64,
    from: Mac,
    frame: N::Frame,
    ip_len: usize,
    origin: Origin,
    connection: &Forwarded,
    io: &mut Io<N>,
) {
    if connection.is_direct() {
        forward_unchanged(now_us, from, frame, connection.backend.remote.addr, io);
    } else {
        let flow = if origin.from_backend { &connection.client } else { &connection.backend };
        forward(now_us, from, frame, ip_len, flow, io);
    }
}

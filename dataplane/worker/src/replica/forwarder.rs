//! Forwards the packets of connections that do not end here (`engine/src/shard/forwarding.rs`): at once, without
//! log, step or gate. Only a client's SYN takes the step, until its server has answered.
//!
//! After a takeover both ends have sent what nobody forwarded, and wait for their own timers. This node does not
//! know what it was. It probes both: the answer says what an end has got, and goes on to the other one, which may
//! send again, or more, if that is news.
//!
//! The ends of a silent connection are probed, too. An end that does not answer is gone.

mod direct;
mod packets;
mod reports;
mod tracker;

use std::ops::Range;

use arrayvec::ArrayVec;
use engine::shard::{ForwardChange, Forwarded, NO_SLOT, ServerOrder};
use engine::wire::ethernet::Mac;
use engine::wire::plain::Plain;
use engine::wire::readdress::limit_segments;
use engine::wire::segment::Segment;
use engine::wire::{Checksums, ethernet, ipv4, ipv6};

use crate::io::Io;
use crate::nic::{BURST, Frame, Nic};

use super::Replica;
use super::input::Input;
use super::shards::{Slot, Waiting};
use super::step::Now;
pub(super) use direct::forward_error_unchanged;
use direct::forward_unchanged;
pub(super) use packets::forward_error;
use packets::{forward, introduce, probe, reset};
pub(crate) use tracker::Tracker;
use tracker::{Fate, NOTICES_PER_LOOP, Notice, Observed};

/// Loops between two looks for silent connections.
const LOOK_LOOPS: u64 = 64;

impl<N: Nic> Replica<N> {
    /// Whether any connection is forwarded here.
    #[inline]
    pub fn has_forwarded(&self) -> bool {
        self.shards.slots.iter().any(|slot| slot.shard.has_forwarded())
    }

    /// Has the cache fetch the forwarded connections of a burst side by side, if there are many.
    #[inline]
    pub fn fetch_forwarded(&self, frames: &[N::Frame]) {
        if !self.shards.slots.iter().any(|slot| slot.shard.has_many_forwarded()) {
            return;
        }
        let mut places: ArrayVec<(&Slot<N::Frame>, u32), BURST> = ArrayVec::new();
        for frame in frames {
            let packet = frame.bytes().get(ethernet::HEADER_LEN..).unwrap_or_default();
            if let Some(segment) = Plain::read(packet)
                && let Some(slot) = self.shards.slot(self.shards.of_hash(segment.hash()))
                && slot.shard.has_forwarded()
            {
                places.push((slot, slot.shard.seek_forwarded(&segment, N::Frame::prefetch)));
            }
        }
        for (slot, place) in places {
            if let Some(id) = slot.shard.fetch_forwarded(place, N::Frame::prefetch) {
                slot.tracker.fetch(id, N::Frame::prefetch);
            }
        }
    }

    /// Forwards a plain segment whose checksums nobody has looked at. Any other frame comes back.
    #[inline(always)]
    pub fn forward_plain(
        &mut self,
        now_us: u64,
        frame: N::Frame,
        io: &mut Io<N>,
    ) -> Option<N::Frame> {
        // Compiled once for each IP version, so that all offsets are constants.
        match frame.bytes().get(ethernet::HEADER_LEN) {
            Some(0x45) => self.forward_behind(ipv4::HEADER_LEN, now_us, frame, io),
            _ => self.forward_behind(ipv6::HEADER_LEN, now_us, frame, io),
        }
    }

    #[inline(always)]
    fn forward_behind(
        &mut self,
        ip_len: usize,
        now_us: u64,
        frame: N::Frame,
        io: &mut Io<N>,
    ) -> Option<N::Frame> {
        let packet = &frame.bytes()[ethernet::HEADER_LEN..];
        let Some(segment) = Plain::read(packet) else { return Some(frame) };
        let slot = self.shards.slot_mut(self.shards.of_hash(segment.hash()));
        let Some(Slot { shard, tracker, .. }) = slot else { return Some(frame) };
        let Some((origin, connection)) = shard.forwarded_of_plain(&segment) else {
            return Some(frame);
        };
        let fate = match tracker.note_plain(now_us, origin, connection, &segment, shard) {
            true => Fate::Passes,
            false => tracker.note_unverified(now_us, origin, packet, frame.rx_checksum(), shard),
        };
        let from = self.presence.source;
        if fate == Fate::Ends {
            io.counters.drop_forwarded_answer += 1;
        } else if fate != Fate::Passes {
            introduce(now_us, from, frame, ip_len, connection, fate, io);
        } else if connection.is_direct() {
            forward_unchanged(now_us, from, frame, connection.server.remote.addr, io);
        } else {
            let ends = if origin.from_server { &connection.client } else { &connection.server };
            forward(now_us, from, frame, ip_len, ends, io);
        }
        None
    }

    /// Forwards any other segment; `packet` is where it stands in the frame. A SYN that needs a step comes back, too.
    pub fn forward_any(
        &mut self,
        now_us: u64,
        hash: u32,
        mut frame: N::Frame,
        packet: Range<usize>,
        io: &mut Io<N>,
    ) -> Option<N::Frame> {
        let shard = self.shards.of_hash(hash);
        let slot = self.shards.slot_mut(shard).filter(|slot| slot.shard.has_forwarded());
        let Some(Slot { shard, tracker, .. }) = slot else { return Some(frame) };
        let bytes = &frame.bytes()[packet.clone()];
        let Ok(segment) = Segment::parse(bytes, Checksums::Trusted) else { return Some(frame) };
        let Some(origin) = shard.forwarded_of(&segment) else { return Some(frame) };
        let opens = segment.flags.syn() && !segment.flags.ack() && !origin.from_server;
        let is_direct = shard.forwarded(origin.id).is_some_and(Forwarded::is_direct);
        if opens && tracker.leaves_to_step(origin.id) {
            return Some(frame);
        }
        // The first SYN may still wait in the gate, and no reply of the backend shows that it has left.
        if opens && is_direct {
            tracker.note_repeated_syn(now_us, origin.id, shard);
            return Some(frame);
        }
        let Segment { seq, ack, flags, .. } = segment;
        let observed = Observed { origin, seq, end: seq + segment.len_seq(), ack, flags };
        let fate = tracker.note(now_us, observed, shard);
        if fate == Fate::Ends {
            io.counters.drop_forwarded_answer += 1;
            return None;
        }
        let (connection, from) = (shard.forwarded(origin.id)?, self.presence.source);
        if is_direct {
            forward_unchanged(now_us, from, frame, connection.server.remote.addr, io);
            return None;
        }
        let ends = if origin.from_server { connection.client } else { connection.server };
        let ip_len = match bytes[0] >> 4 {
            4 => usize::from(bytes[0] & 0x0f) * 4,
            _ => ipv6::Packet::parse(bytes).map_or(0, |ip| ip.bytes.len() - ip.payload.len()),
        };
        if flags.syn() {
            let most = shard.largest_forwarded(&ends.remote.addr);
            limit_segments(&mut frame.bytes_mut()[packet.start + ip_len..packet.end], most);
        }
        if fate == Fate::Passes {
            forward(now_us, from, frame, ip_len, &ends, io);
        } else {
            introduce(now_us, from, frame, ip_len, connection, fate, io);
        }
        None
    }

    /// Probes or resets the ends of some connections. Returns whether more are due.
    pub(super) fn notify_forwarded(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let (mut budget, from) = (0..NOTICES_PER_LOOP, self.presence.source);
        for slot in &mut self.shards.slots {
            // Probes for many connections must not crowd the clients' packets out of the port.
            while slot.tracker.has_notices() {
                if budget.next().is_none() || io.ports.lan.backlog() >= 4 * BURST {
                    return true;
                }
                let Some((id, what)) = slot.tracker.next_notice() else { break };
                let Some(connection) = slot.shard.forwarded(id) else { continue };
                if connection.is_direct() {
                    slot.notify_direct(now_us, from, id, what, io);
                    continue;
                }
                if what == Notice::Reset {
                    io.counters.forwarded_silent += 1;
                    slot.reset_ends(id, now_us, from, io);
                    slot.tracker.blame_silence(now_us, id, &slot.shard);
                    slot.tracker.report(id, ForwardChange::Ended);
                    continue;
                }
                let [client, server] = slot.tracker.probe(now_us, id, &slot.shard);
                probe(now_us, from, &connection.client, client, io);
                probe(now_us, from, &connection.server, server, io);
            }
        }
        false
    }

    /// This node serves from now on. What waits of forwarded connections goes on. `missed`: see [`Tracker::begin`].
    pub(super) fn begin_to_forward(&mut self, now_us: u64, missed: bool, io: &mut Io<N>) {
        for place in 0..self.shards.slots.len() {
            let slot = &mut self.shards.slots[place];
            slot.tracker.begin(now_us, &slot.shard, missed);
            if !slot.shard.has_forwarded() {
                continue;
            }
            slot.screened = 0;
            for Waiting { frame, .. } in std::mem::take(&mut slot.waiting) {
                let packet = ethernet::HEADER_LEN..frame.bytes().len();
                let segment = Segment::parse(&frame.bytes()[packet.clone()], Checksums::Trusted);
                let left = match segment.map(|segment| segment.hash) {
                    Ok(hash) => self.forward_any(now_us, hash, frame, packet, io),
                    Err(_) => Some(frame),
                };
                if let Some(frame) = left {
                    self.shards.slots[place].waiting.push(Waiting { frame, slot: NO_SLOT });
                }
            }
        }
    }

    /// Logs what has changed about forwarded connections. Says whether something has to wait on.
    pub(super) fn log_forward_changes(&mut self, now: Now, io: &mut Io<N>) -> bool {
        let all = io.counters.loops.is_multiple_of(LOOK_LOOPS);
        let mut blocked = false;
        for place in 0..self.shards.slots.len() {
            let slot = &mut self.shards.slots[place];
            if !slot.shard.has_forwarded() {
                continue;
            }
            slot.tracker.look(now.local_us, &slot.shard, all);
            let reported = self.log_reports(place, now, io);
            blocked |= !reported;
            if reported && !self.shards.slots[place].tracker.changes.is_empty() {
                blocked |= !self.log_some_changes(place, now, io);
            }
        }
        blocked
    }

    fn log_some_changes(&mut self, place: usize, now: Now, io: &mut Io<N>) -> bool {
        let changes = self.shards.slots[place].tracker.changes.clone();
        if !self.log_and_step(place, now, Input::ForwardChanges(&changes), io) {
            return false;
        }
        let (slot, now_us) = (&mut self.shards.slots[place], now.local_us);
        slot.tracker.changes.clear();
        for (id, change) in changes {
            if !change.is_retry() {
                continue;
            }
            if slot.shard.forwarded(id).is_none() {
                slot.tracker.drop_connection(id);
                continue;
            }
            let copy = slot.tracker.repeat(now_us, id);
            // Without a copy, or without room, the client's own next SYN does it.
            let frame = copy.and_then(|packet| {
                let mut frame = io.ports.lan.nic.allocate()?;
                // Nobody learns from it where the client is.
                let link = [0; ethernet::HEADER_LEN];
                (frame.append(&link) && frame.append(&packet)).then_some(frame)
            });
            if let Some(frame) = frame {
                slot.wait(Waiting { frame, slot: NO_SLOT }, now_us * 1000);
            }
        }
        true
    }
}

impl<F: Frame> Slot<F> {
    /// Notes the connections that a step has forwarded of the first `count` waiting frames, but for the refused ones.
    pub(super) fn note_forwarded(&mut self, now_us: u64, count: usize, refused: u64) {
        let Self { tracker, shard, waiting, .. } = self;
        let strangers = waiting[..count]
            .iter()
            .enumerate()
            .filter(|(number, waiting)| waiting.slot == NO_SLOT && refused >> number & 1 == 0);
        let packets =
            strangers.filter_map(|(_, waiting)| waiting.frame.bytes().get(ethernet::HEADER_LEN..));
        tracker.note_step(now_us, shard, packets);
    }

    /// Resets the forwarded connections that an order is about to end.
    #[cold]
    pub(super) fn reset_forwarded<N: Nic>(
        &mut self,
        order: &ServerOrder,
        now_us: u64,
        from: Mac,
        io: &mut Io<N>,
    ) {
        for id in 0..self.shard.forwarded_places().0 as u32 {
            if self.shard.is_forwarded_to(id, order) {
                self.reset_ends(id, now_us, from, io);
                self.tracker.drop_connection(id);
            }
        }
    }

    /// Resets both ends of a connection, as far as it is known what they expect.
    fn reset_ends<N: Nic>(&self, id: u32, now_us: u64, from: Mac, io: &mut Io<N>) {
        let Some(connection) = self.shard.forwarded(id) else { return };
        let expected = self.tracker.expected(id);
        if connection.is_direct() {
            return direct::reset_ends(now_us, from, connection, expected, io);
        }
        for (flow, number) in [&connection.client, &connection.server].into_iter().zip(expected) {
            if let Some(number) = number {
                reset(now_us, from, flow, number, io);
            }
        }
    }
}

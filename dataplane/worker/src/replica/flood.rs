//! Replay, with `ingress = "flood"`: keeps clients' frames while another node serves, and takes
//! them in when this node does.
//!
//! At a takeover each shard knows the time of its last record, translated to the local clock.
//! Frames that came more than 10 ms before that are in the log and are dropped, and so is every
//! packet among the last that the log had (`logged_packets`). The rest takes the usual way, through
//! classification, guard, log and step. Until nothing is left, new frames queue behind the kept
//! ones, so no connection sees its segments out of order. Kicks leave meanwhile.

use engine::wire::Checksums;
use engine::wire::ethernet;
use engine::wire::segment::Segment;

use super::flood_buffer::{LONG_GAP_US, Reinjection, SLACK_US};
use super::input::MAX_SEGMENTS;
use super::{Replica, State};
use crate::events::Event;
use crate::io::Io;
use crate::io::classify::{Class, classify};
use crate::io::rings::Handoff;
use crate::nic::{Frame, Nic, RxChecksum};

/// Frames that one loop replays: more than arrive meanwhile.
pub(crate) const FRAMES_PER_ITERATION: usize = MAX_SEGMENTS;

/// What becomes of the next frame that was kept.
pub(crate) enum NextBuffered<F> {
    /// There is none, or its shard has no room yet.
    None,
    /// The log had it, or another worker has it now.
    Done,
    /// It is to be taken in as if it had just come.
    Frame(F, RxChecksum),
}

impl<N: Nic> Replica<N> {
    /// Whether what comes for the service waits: for this node to serve, or behind what waits already.
    pub fn is_buffering(&self) -> bool {
        self.flood_buffer.is_enabled()
            && match self.state {
                State::Spare => false,
                State::Serving => !self.flood_buffer.is_empty(),
                _ => true,
            }
    }

    /// Keeps a frame that came at `at_us`.
    pub fn buffer_frame(&mut self, at_us: u64, frame: N::Frame, io: &mut Io<N>) {
        io.counters.kept += 1;
        if frame.rx_mss().is_some() {
            io.counters.drop_kept_full += self.flood_buffer.reserve_gso(at_us);
        }
        io.counters.drop_kept_full += u64::from(self.flood_buffer.push(at_us, frame));
    }

    /// Before this node serves: drops what is too old.
    pub fn expire_buffered(&mut self, now_us: u64) {
        if self.state != State::Serving {
            self.flood_buffer.expire(now_us);
        }
    }

    /// So much time passed since the last loop.
    pub fn record_gap(&mut self, now_us: u64, gap_us: u64) {
        if gap_us > LONG_GAP_US {
            self.flood_buffer.record_gap(now_us, gap_us);
            self.shards.slots.iter_mut().for_each(|slot| slot.clock_offset.allow_jump(gap_us));
        }
    }

    /// This node begins to serve: what the log has is known now.
    pub(super) fn begin_reinjection(&mut self, now_us: u64) {
        if !self.flood_buffer.is_enabled() {
            return;
        }
        self.flood_buffer.expire(now_us);
        self.flood_buffer.reinjection =
            Reinjection { since_us: Some(now_us), ..Reinjection::default() };
        for slot in &mut self.shards.slots {
            slot.log_end_us = slot.clock_offset.log_end_us(slot.shard.now());
            let logged_until_us = slot.log_end_us.saturating_sub(SLACK_US);
            slot.logged_until_us = slot.logged_until_us.max(logged_until_us);
        }
    }

    /// The replay is complete.
    pub fn end_reinjection(&mut self, now_us: u64, io: &mut Io<N>) {
        let Reinjection { frames, logged, since_us } =
            std::mem::take(&mut self.flood_buffer.reinjection);
        if let Some(since_us) = since_us.filter(|_| frames + logged > 0) {
            let took_us = now_us.saturating_sub(since_us);
            io.events.emit_for_group(
                self.ownership.group,
                now_us,
                Event::FloodBufferDrained { frames, logged, took_us },
            );
        }
    }

    /// Finds out what becomes of the next frame that was kept. It stays when its shard has no room yet, or
    /// the way to it has none.
    pub fn next_buffered(&mut self, io: &mut Io<N>) -> NextBuffered<N::Frame> {
        let Some((at_us, frame)) = self.flood_buffer.take() else { return NextBuffered::None };
        let checksum = frame.rx_checksum();
        let Class::Segment { hash, .. } = classify(frame.bytes(), checksum, &io.ports.lan.local)
        else {
            return self.reinject(frame, checksum, io);
        };
        let shard = self.shards.of_hash(hash);
        let owner = self.shards.owner_of(shard);
        if owner != io.index {
            return match io.rings.send(owner, Handoff::Buffered(at_us, frame)) {
                Err(Handoff::Buffered(_, frame)) => {
                    self.flood_buffer.put_back(at_us, frame);
                    NextBuffered::None
                }
                _ => {
                    io.counters.handed_over += 1;
                    NextBuffered::Done
                }
            };
        }
        if let Some(slot) = self.shards.slot(shard) {
            let (logged_until_us, end_us) = (slot.logged_until_us, slot.log_end_us);
            let full = slot.waiting.is_full();
            if at_us < logged_until_us || self.is_obsolete(frame.bytes(), shard, at_us < end_us) {
                self.flood_buffer.reinjection.logged += 1;
                io.counters.drop_kept_logged += 1;
                return NextBuffered::Done;
            }
            if full {
                self.flood_buffer.put_back(at_us, frame);
                return NextBuffered::None;
            }
        }
        self.reinject(frame, RxChecksum::Good, io)
    }

    fn reinject(
        &mut self,
        frame: N::Frame,
        checksum: RxChecksum,
        io: &mut Io<N>,
    ) -> NextBuffered<N::Frame> {
        self.flood_buffer.reinjection.frames += 1;
        io.counters.replayed += 1;
        NextBuffered::Frame(frame, checksum)
    }

    /// Whether the log has this frame's segment, or may have the end of its connection. A segment from before the end of
    /// the log must not open that connection again. Its fingerprint cannot always prevent this: a SYN that a cookie
    /// answered is not logged, and each node's NIC merges data segments differently. The client retransmits both.
    fn is_obsolete(&mut self, frame: &[u8], shard: u16, before_end: bool) -> bool {
        let packet = &frame[ethernet::HEADER_LEN..];
        let Ok(mut segment) = Segment::parse(packet, Checksums::Trusted) else { return false };
        let is_unmatched = self.shards.slot(shard).is_some_and(|slot| {
            slot.shard.forwarded_of(&segment).is_none()
                && slot.shard.look_up(std::slice::from_mut(&mut segment))
        });
        let is_syn = segment.flags.syn() && !segment.flags.ack();
        before_end && (is_syn || is_unmatched && !segment.payload.is_empty())
            || self.shards.logged_packets.contains(segment.packet)
    }
}

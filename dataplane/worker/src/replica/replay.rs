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

use super::input::MAX_SEGMENTS;
use super::replay_buffer::{LONG_GAP_US, Replay, SLACK_US};
use super::{Replica, State};
use crate::events::Event;
use crate::io::Io;
use crate::io::classify::{Class, classify};
use crate::io::rings::Handoff;
use crate::nic::{Frame, Nic, RxChecksum};

/// Frames that one loop replays: more than arrive meanwhile.
pub(crate) const FRAMES_PER_LOOP: usize = MAX_SEGMENTS;

/// What becomes of the next frame that was kept.
pub(crate) enum Replayed<F> {
    /// There is none, or its shard has no room yet.
    None,
    /// The log had it, or another worker has it now.
    Done,
    /// It is to be taken in as if it had just come.
    Frame(F, RxChecksum),
}

impl<N: Nic> Replica<N> {
    /// Whether what comes for the service waits: for this node to serve, or behind what waits already.
    pub fn keeps(&self) -> bool {
        self.replay_buffer.is_on()
            && match self.state {
                State::Spare => false,
                State::Serving => !self.replay_buffer.is_empty(),
                _ => true,
            }
    }

    /// Keeps a frame that came at `at_us`.
    pub fn keep(&mut self, at_us: u64, frame: N::Frame, io: &mut Io<N>) {
        io.counters.kept += 1;
        if frame.rx_mss().is_some() {
            io.counters.drop_kept_full += self.replay_buffer.make_room_for_long(at_us);
        }
        io.counters.drop_kept_full += u64::from(self.replay_buffer.put(at_us, frame));
    }

    /// Before this node serves: drops what is too old.
    pub fn expire_kept(&mut self, now_us: u64) {
        if self.state != State::Serving {
            self.replay_buffer.expire(now_us);
        }
    }

    /// So much time passed since the last loop.
    pub fn note_gap(&mut self, now_us: u64, gap_us: u64) {
        if gap_us > LONG_GAP_US {
            self.replay_buffer.note_gap(now_us, gap_us);
            self.shards.slots.iter_mut().for_each(|slot| slot.clock_offset.doubt(gap_us));
        }
    }

    /// This node begins to serve: what the log has is known now.
    pub(super) fn begin_replay(&mut self, now_us: u64) {
        if !self.replay_buffer.is_on() {
            return;
        }
        self.replay_buffer.expire(now_us);
        self.replay_buffer.replay = Replay { since_us: Some(now_us), ..Replay::default() };
        for slot in &mut self.shards.slots {
            slot.log_end_us = slot.clock_offset.log_end_us(slot.shard.now());
            let sure_us = slot.log_end_us.saturating_sub(SLACK_US);
            slot.logged_until_us = slot.logged_until_us.max(sure_us);
        }
    }

    /// The replay is complete.
    pub fn end_replay(&mut self, now_us: u64, io: &mut Io<N>) {
        let Replay { frames, logged, since_us } = std::mem::take(&mut self.replay_buffer.replay);
        if let Some(since_us) = since_us.filter(|_| frames + logged > 0) {
            let took_us = now_us.saturating_sub(since_us);
            io.events.emit_of(
                self.presence.group,
                now_us,
                Event::Replayed { frames, logged, took_us },
            );
        }
    }

    /// Finds out what becomes of the next frame that was kept. It stays when its shard has no room yet, or
    /// the way to it has none.
    pub fn next_kept(&mut self, io: &mut Io<N>) -> Replayed<N::Frame> {
        let Some((at_us, frame)) = self.replay_buffer.take() else { return Replayed::None };
        let checksum = frame.rx_checksum();
        let Class::Segment { hash, .. } = classify(frame.bytes(), checksum, &io.ports.lan.local)
        else {
            return self.replayed(frame, checksum, io);
        };
        let shard = self.shards.of_hash(hash);
        let owner = self.shards.owner_of(shard);
        if owner != io.index {
            return match io.rings.hand(owner, Handoff::Kept(at_us, frame)) {
                Err(Handoff::Kept(_, frame)) => {
                    self.replay_buffer.put_back(at_us, frame);
                    Replayed::None
                }
                _ => {
                    io.counters.handed_over += 1;
                    Replayed::Done
                }
            };
        }
        if let Some(slot) = self.shards.slot(shard) {
            let (sure_us, end_us) = (slot.logged_until_us, slot.log_end_us);
            let full = slot.waiting.is_full();
            if at_us < sure_us || self.is_over(frame.bytes(), shard, at_us < end_us) {
                self.replay_buffer.replay.logged += 1;
                io.counters.drop_kept_logged += 1;
                return Replayed::Done;
            }
            if full {
                self.replay_buffer.put_back(at_us, frame);
                return Replayed::None;
            }
        }
        self.replayed(frame, RxChecksum::Good, io)
    }

    fn replayed(
        &mut self,
        frame: N::Frame,
        checksum: RxChecksum,
        io: &mut Io<N>,
    ) -> Replayed<N::Frame> {
        self.replay_buffer.replay.frames += 1;
        io.counters.replayed += 1;
        Replayed::Frame(frame, checksum)
    }

    /// Whether the log has this frame's segment, or may have the end of its connection. A segment from before the end of
    /// the log must not open that connection again. Its fingerprint cannot always prevent this: a SYN that a cookie
    /// answered is not logged, and each node's NIC merges data segments differently. The client retransmits both.
    fn is_over(&mut self, frame: &[u8], shard: u16, before_end: bool) -> bool {
        let packet = &frame[ethernet::HEADER_LEN..];
        let Ok(mut segment) = Segment::parse(packet, Checksums::Trusted) else { return false };
        let is_unmatched = self.shards.slot(shard).is_some_and(|slot| {
            slot.shard.forwarded_of(&segment).is_none()
                && slot.shard.look_up(std::slice::from_mut(&mut segment))
        });
        let is_syn = segment.flags.syn() && !segment.flags.ack();
        before_end && (is_syn || is_unmatched && !segment.payload.is_empty())
            || self.shards.logged_packets.has(segment.packet)
    }
}

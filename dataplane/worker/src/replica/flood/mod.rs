//! Flood ingress (`ingress = "flood"`): buffers client frames while another node is active, and reinjects them when
//! this node takes over.
//!
//! At a takeover, each shard has the time of its last record, converted to the local clock. Frames that arrived more
//! than 10 ms before that time are already in the log and are dropped, as are packets that match a recently logged one
//! (`logged_packets`). The remaining frames take the normal path through classification, guard, log and step. Until the
//! buffer is empty, new frames are queued after the buffered ones, so no connection sees reordered segments. Kicks are
//! sent in the meantime.

pub(super) mod buffer;
pub(super) mod logged_packets;
pub(super) mod tap;

use engine::wire::Checksums;
use engine::wire::ethernet;
use engine::wire::segment::Segment;

use self::buffer::{FloodBuffer, FloodDetector, LONG_GAP_US, Reinjection, SLACK_US};
use super::encoding::MAX_SEGMENTS;
use super::shards::Shards;
use super::{Replica, State};
use crate::FloodLimits;
use crate::events::Event;
use crate::io::Io;
use crate::io::classify::{Class, classify};
use crate::io::rings::Handoff;
use crate::nic::{Frame, Nic, RxChecksum};

/// Maximum number of frames reinjected per iteration. This exceeds the number that can arrive in the same time.
pub(crate) const FRAMES_PER_ITERATION: usize = MAX_SEGMENTS;

/// The result of taking the next frame from the flood buffer.
pub(crate) enum NextBuffered<F> {
    /// The buffer is empty, or the frame's shard cannot accept it yet.
    None,
    /// The frame was already in the log, or was handed off to another worker.
    Done,
    /// The caller must process the frame as if it had just been received.
    Frame(F, RxChecksum),
}

pub(crate) struct Flood<F> {
    /// Client frames that the switch floods to this node while it is inactive.
    pub buffer: FloodBuffer<F>,
    pub(super) detector: FloodDetector,
}

impl<N: Nic> Replica<N> {
    /// Returns whether service frames must be buffered, because this node is inactive or the buffer is not yet empty.
    pub fn is_buffering(&self) -> bool {
        self.flood.buffer.is_enabled()
            && match self.state {
                State::Spare => false,
                State::Serving => {
                    !self.flood.buffer.is_empty() && !self.stepper.ownership.only_forwards()
                }
                _ => true,
            }
    }
}

impl<F: Frame> Flood<F> {
    pub fn new(limits: Option<FloodLimits>) -> Flood<F> {
        Flood { buffer: FloodBuffer::new(limits), detector: FloodDetector::default() }
    }

    pub(super) fn clear(&mut self) {
        self.buffer.clear();
        self.detector = FloodDetector::default();
    }

    pub fn buffer_frame<N: Nic<Frame = F>>(&mut self, at_us: u64, frame: F, io: &mut Io<N>) {
        io.counters.kept += 1;
        if frame.rx_mss().is_some() {
            io.counters.drop_kept_full += self.buffer.reserve_gso(at_us);
        }
        io.counters.drop_kept_full += u64::from(self.buffer.push(at_us, frame));
    }

    /// Records the time since the last iteration, of which the worker had planned to wait for `planned_us`.
    pub fn record_gap(
        &mut self,
        now_us: u64,
        gap_us: u64,
        planned_us: u64,
        shards: &mut Shards<F>,
    ) {
        if gap_us > LONG_GAP_US + planned_us {
            self.buffer.record_gap(now_us, gap_us);
            shards.slots.iter_mut().for_each(|slot| slot.clock_offset.allow_jump(gap_us));
        }
    }

    /// Starts reinjection when this node becomes active, at which point the end of the log is known.
    pub(super) fn begin_reinjection(&mut self, now_us: u64, shards: &mut Shards<F>) {
        if !self.buffer.is_enabled() {
            return;
        }
        self.buffer.expire(now_us);
        self.buffer.reinjection = Reinjection { since_us: Some(now_us), ..Reinjection::default() };
        for slot in &mut shards.slots {
            slot.log_end_us = slot.clock_offset.log_end_us(slot.shard.now());
            let logged_until_us = slot.log_end_us.saturating_sub(SLACK_US);
            slot.logged_until_us = slot.logged_until_us.max(logged_until_us);
        }
    }

    /// Finishes reinjection, and emits an event if there were any buffered frames.
    pub fn end_reinjection<N: Nic<Frame = F>>(&mut self, group: u8, now_us: u64, io: &mut Io<N>) {
        let Reinjection { frames, logged, since_us } = std::mem::take(&mut self.buffer.reinjection);
        if let Some(since_us) = since_us.filter(|_| frames + logged > 0) {
            let took_us = now_us.saturating_sub(since_us);
            io.events.emit_for_group(
                group,
                now_us,
                Event::FloodBufferDrained { frames, logged, took_us },
            );
        }
    }

    /// Takes the next frame from the flood buffer and decides how to handle it. The frame remains buffered if its
    /// shard's queue or the ring to its worker is full.
    pub fn next_buffered<N: Nic<Frame = F>>(
        &mut self,
        shards: &mut Shards<F>,
        io: &mut Io<N>,
    ) -> NextBuffered<F> {
        let Some((at_us, frame)) = self.buffer.take() else { return NextBuffered::None };
        let checksum = frame.rx_checksum();
        let Class::Segment { hash, .. } = classify(frame.bytes(), checksum, &io.ports.lan.local)
        else {
            return self.reinject(frame, checksum, io);
        };
        let shard = shards.of_hash(hash);
        let owner = shards.owner_of(shard);
        if owner != io.index {
            return match io.rings.send(owner, Handoff::Buffered(at_us, frame)) {
                Err(Handoff::Buffered(_, frame)) => {
                    self.buffer.put_back(at_us, frame);
                    NextBuffered::None
                }
                _ => {
                    io.counters.handed_over += 1;
                    NextBuffered::Done
                }
            };
        }
        if let Some(slot) = shards.slot(shard) {
            let (logged_until_us, end_us) = (slot.logged_until_us, slot.log_end_us);
            let full = slot.waiting.is_full();
            if at_us < logged_until_us || is_obsolete(shards, frame.bytes(), shard, at_us < end_us)
            {
                self.buffer.reinjection.logged += 1;
                io.counters.drop_kept_logged += 1;
                return NextBuffered::Done;
            }
            if full {
                self.buffer.put_back(at_us, frame);
                return NextBuffered::None;
            }
        }
        self.reinject(frame, RxChecksum::Good, io)
    }

    fn reinject<N: Nic<Frame = F>>(
        &mut self,
        frame: F,
        checksum: RxChecksum,
        io: &mut Io<N>,
    ) -> NextBuffered<F> {
        self.buffer.reinjection.frames += 1;
        io.counters.replayed += 1;
        NextBuffered::Frame(frame, checksum)
    }
}

/// Returns whether the frame's segment is in the log, or its connection may have ended in the log. A segment from
/// before the end of the log must not reopen that connection. Fingerprints cannot always prevent this: a SYN that
/// gets a cookie is not logged, and each node's NIC coalesces data segments differently. Clients retransmit both.
fn is_obsolete<F>(shards: &mut Shards<F>, frame: &[u8], shard: u16, before_end: bool) -> bool {
    let packet = &frame[ethernet::HEADER_LEN..];
    let Ok(mut segment) = Segment::parse(packet, Checksums::Trusted) else { return false };
    let is_unmatched = shards.slot(shard).is_some_and(|slot| {
        slot.shard.forwarded().find(&segment).is_none()
            && slot.shard.connections().look_up(std::slice::from_mut(&mut segment))
    });
    let is_syn = segment.flags.syn() && !segment.flags.ack();
    before_end && (is_syn || is_unmatched && !segment.payload.is_empty())
        || shards.logged_packets.contains(segment.packet)
}

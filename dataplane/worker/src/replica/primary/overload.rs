//! Diverts a worker's input to the shards' [backlogs](super::backlog), and selects what each iteration takes from them.

use contract::{Directive, Path};
use engine::shard::NO_SLOT;
use engine::wire::ethernet;
use engine::wire::plain::Plain;

use super::backlog::{Dequeued, PRIORITIES, Priority};
use crate::io::Io;
use crate::nic::{BURST, Frame, Nic};
use crate::replica::Stepper;
use crate::replica::encoding::MAX_SEGMENTS;
use crate::replica::shards::{Shards, Slot, Waiting};

/// The segments with high priority that one iteration takes.
const HIGH_PER_ITERATION: usize = 4 * BURST;
/// How many of them may open a connection while the NIC is not drained. A forwarded connection's later packets bypass
/// the backlog, so only fewer new connections can keep them from overflowing the ring.
const OPENING_PER_ITERATION: usize = 8;
/// The bulk data that one iteration takes, and what it takes while other segments still wait.
const BULK_BYTES: usize = 120 << 10;
const MIN_BULK_BYTES: usize = 16 << 10;
/// Segments with high priority leave this much of a shard's queue to bulk data.
const BULK_RESERVE: usize = MAX_SEGMENTS / 4;
/// No bulk data is taken while this many long frames wait for a step, because they come from a small pool.
const MAX_LONG_WAITING: usize = 3 * BURST;
const LONG_FRAME_BYTES: usize = 1024;

/// A worker's use of its shards' backlogs.
#[derive(Debug, Default)]
pub(crate) struct Overload {
    /// Whether new segments go to the backlogs, so that they do not overtake those that wait there.
    pub is_diverting: bool,
    /// Whether the last attempt to drain the NIC left frames in it.
    pub is_behind: bool,
    /// The longest wait since the last report, or `u64::MAX` if a segment was dropped.
    pub longest_wait_ns: u64,
    /// For each priority, the index of the shard that was served last.
    served: [usize; PRIORITIES],
}

impl<N: Nic> Stepper<N> {
    /// Routes a segment to the worker that owns its shard.
    pub fn route(&mut self, hash: u32, frame: N::Frame, directive: &Directive, io: &mut Io<N>) {
        let shard = self.shards.of_hash(hash);
        match self.shards.owner_of(shard) {
            own if own == io.index => self.queue_segment(shard, frame, directive, io),
            owner => io.hand_off(owner, Path::Lan, frame),
        }
    }

    /// Queues a frame for its shard's next step. The frame must contain a segment and no trailing bytes.
    fn queue_segment(
        &mut self,
        shard: u16,
        frame: N::Frame,
        directive: &Directive,
        io: &mut Io<N>,
    ) {
        match self.shards.index_of(shard) {
            Some(index) => self.accept(index, Waiting { frame, slot: NO_SLOT }, directive, io),
            None => io.counters.drop_back_pressure += 1,
        }
    }

    /// Queues a segment for the next step of the shard at `index`, or else in its backlog.
    #[inline(always)]
    pub fn accept(
        &mut self,
        index: usize,
        waiting: Waiting<N::Frame>,
        directive: &Directive,
        io: &mut Io<N>,
    ) {
        let slot = &mut self.shards.slots[index];
        if self.shards.overload.is_diverting || slot.waiting.is_full() {
            return self.divert(index, waiting, directive, io);
        }
        slot.enqueue(waiting, io.recorder.began_ns());
    }

    #[inline(never)]
    fn divert(
        &mut self,
        index: usize,
        waiting: Waiting<N::Frame>,
        directive: &Directive,
        io: &mut Io<N>,
    ) {
        let has_backlogs = self.has_backlogs(directive);
        let (slot, now_ns) = (&mut self.shards.slots[index], io.recorder.began_ns());
        if !has_backlogs {
            io.counters.drop_back_pressure += u64::from(!slot.enqueue(waiting, now_ns));
            return;
        }

        self.shards.overload.is_diverting = true;
        if slot.backlog.push(&waiting.frame, &slot.shard, now_ns) {
            io.counters.backlogged_segments += 1;
        } else {
            io.counters.drop_back_pressure += 1;
            self.shards.overload.longest_wait_ns = u64::MAX;
        }
    }

    /// Returns whether input may wait in the backlogs. While the role changes, it waits in the NIC instead, from where
    /// it can be passed on to the next primary.
    #[inline]
    pub fn has_backlogs(&self, directive: &Directive) -> bool {
        self.ownership.serves() && directive.quiesce == 0
    }
}

impl<F: Frame> Shards<F> {
    /// Moves the segments for this iteration's steps from the backlogs to the shards' queues. Returns whether there
    /// were any.
    #[inline(never)]
    pub(super) fn take_backlog<N: Nic<Frame = F>>(&mut self, io: &mut Io<N>) -> bool {
        let is_behind = self.overload.is_behind;
        let max_opening = if is_behind { OPENING_PER_ITERATION } else { HIGH_PER_ITERATION };
        let mut high = self.take_up_to(max_opening, Priority::High, io);
        high += self.take_up_to(HIGH_PER_ITERATION - high, Priority::Established, io);

        let bulk_bytes = if high < HIGH_PER_ITERATION { BULK_BYTES } else { MIN_BULK_BYTES };
        let has_bulk = self.take_bulk(bulk_bytes, io);

        self.overload.is_diverting = self.slots.iter().any(|slot| !slot.backlog.is_empty());
        high > 0 || has_bulk
    }

    /// Returns the number of segments taken. Each shard gets as many as it can, because every step costs a log record.
    fn take_up_to<N: Nic<Frame = F>>(
        &mut self,
        max: usize,
        priority: Priority,
        io: &mut Io<N>,
    ) -> usize {
        let mut taken = 0;
        while taken < max
            && let Some(index) = self.next_backlog(priority)
        {
            while taken < max && self.take_segment(index, priority, io).is_some() {
                taken += 1;
            }
        }
        taken
    }

    fn take_bulk<N: Nic<Frame = F>>(&mut self, max_bytes: usize, io: &mut Io<N>) -> bool {
        if self.slots.iter().map(long_frames).sum::<usize>() >= MAX_LONG_WAITING {
            return false;
        }
        let Some(index) = self.next_backlog(Priority::Low) else { return false };

        let mut bytes = 0;
        for _ in 0..BURST {
            let Some(len) = self.take_segment(index, Priority::Low, io) else { break };
            bytes += len;
            if bytes >= max_bytes {
                break;
            }
        }
        true
    }

    /// Returns the index of the next shard that can take a segment with this priority.
    fn next_backlog(&mut self, priority: Priority) -> Option<usize> {
        let slots = &self.slots;
        let served = &mut self.overload.served[priority as usize];
        let mut turns = (*served + 1..slots.len()).chain(0..slots.len());
        // A step takes only a few GSO frames. If they were replaced at once, no other segment would ever find room.
        let has_enough = |slot| priority == Priority::Low && long_frames(slot) >= BULK_RESERVE;
        *served = turns.find(|&at| can_take(&slots[at], priority) && !has_enough(&slots[at]))?;
        Some(*served)
    }

    /// Moves one segment to a shard's queue. Returns its length, or 0 if it had to be dropped.
    fn take_segment<N: Nic<Frame = F>>(
        &mut self,
        index: usize,
        priority: Priority,
        io: &mut Io<N>,
    ) -> Option<usize> {
        let slot = Some(&mut self.slots[index]).filter(|slot| can_take(slot, priority))?;
        let now_ns = io.recorder.began_ns();
        let Dequeued { frame, arrived_ns } =
            slot.backlog.pop(priority, now_ns, &mut io.ports.lan.nic)?;

        let longest_ns = &mut self.overload.longest_wait_ns;
        *longest_ns = now_ns.saturating_sub(arrived_ns).max(*longest_ns);
        let Some(frame) = frame else {
            io.counters.drop_back_pressure += 1;
            return Some(0);
        };

        // The connection may have opened or ended meanwhile.
        let len = frame.bytes().len();
        let segment = Plain::read(&frame.bytes()[ethernet::HEADER_LEN..]);
        let connection = segment.and_then(|segment| slot.shard.connections().find_plain(&segment));
        slot.enqueue(Waiting { frame, slot: connection.unwrap_or(NO_SLOT) }, arrived_ns);
        Some(len)
    }

    /// Drops the backlogs, because this node no longer serves. The senders retransmit to the next primary.
    pub(in crate::replica) fn drop_backlogs<N: Nic<Frame = F>>(&mut self, io: &mut Io<N>) {
        for slot in &mut self.slots {
            io.counters.drop_role_ended += slot.backlog.clear() as u64;
        }
        self.overload = Overload::default();
    }
}

fn can_take<F>(slot: &Slot<F>, priority: Priority) -> bool {
    let reserve = if priority == Priority::Low { 0 } else { BULK_RESERVE };
    slot.waiting.remaining_capacity() > reserve && slot.backlog.has(priority)
}

fn long_frames<F: Frame>(slot: &Slot<F>) -> usize {
    slot.waiting.iter().filter(|waiting| waiting.frame.bytes().len() > LONG_FRAME_BYTES).count()
}

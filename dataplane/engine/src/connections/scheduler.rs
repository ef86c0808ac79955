//! Connection scheduling: the run queue, the timers, and the queues of connections that wait for memory or time.

use std::collections::VecDeque;

use super::slots::Slots;
use crate::snapshot::{Reader, SnapshotError, Writer, ensure};
use crate::tcp::stream::{Event, dispatch, reserved_blocks};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, State};
use crate::time::Instant;
use crate::timer::TimerWheel;

/// Maximum number of starved connections that are woken at a time.
const MAX_WAKEUPS_PER_STEP: usize = 64;

/// Removes a connection from a queue. Connections usually end in the order of the queue, which keeps the search short.
fn remove(queue: &mut VecDeque<u32>, id: u32) {
    if let Some(index) = queue.iter().position(|&queued| queued == id) {
        queue.remove(index);
    }
}

#[derive(Debug)]
pub(crate) struct Scheduler {
    /// Connections that have something to send or were processed in this step.
    run_queue: VecDeque<u32>,
    /// Number of run queue entries that [`poll`](Self::poll) has returned.
    polled: usize,
    /// Connections that are waiting for buffers or scoreboard entries.
    starved: VecDeque<u32>,
    /// Connections that are waiting for a step without other work.
    slow_readers: VecDeque<u32>,
    wheel: TimerWheel,
}

impl Scheduler {
    pub fn new(connections: usize) -> Scheduler {
        let queue = || VecDeque::with_capacity(connections);
        let wheel = TimerWheel::with_capacity(connections);
        Scheduler { run_queue: queue(), polled: 0, starved: queue(), slow_readers: queue(), wheel }
    }

    pub fn wheel(&self) -> &TimerWheel {
        &self.wheel
    }

    #[inline]
    pub fn next_deadline(&self, now: Instant) -> Option<Instant> {
        if self.run_queue.is_empty() { self.wheel.next_deadline() } else { Some(now) }
    }

    #[inline]
    pub fn is_idle(&self) -> bool {
        self.run_queue.is_empty()
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.run_queue.len()
    }

    pub fn queued(&self) -> impl Iterator<Item = u32> {
        self.run_queue.iter().copied()
    }

    /// Adds a connection to the run queue unless it is already queued.
    #[inline(always)]
    pub fn push(&mut self, id: u32, tcb: &mut Tcb) {
        if !tcb.has(TcbFlags::QUEUED) {
            tcb.set(TcbFlags::QUEUED);
            self.run_queue.push_back(id);
        }
    }

    /// Removes and returns the head of the run queue. The caller must clear the connection's `QUEUED` flag.
    #[inline(always)]
    pub fn pop(&mut self) -> Option<u32> {
        self.run_queue.pop_front()
    }

    /// Undoes a call to [`pop`](Self::pop).
    pub fn put_back(&mut self, id: u32) {
        self.run_queue.push_front(id);
    }

    /// Returns the next entry of the run queue without removing it.
    #[inline]
    pub fn poll(&mut self) -> Option<u32> {
        self.run_queue.get(self.polled).copied().inspect(|_| self.polled += 1)
    }

    pub fn rewind(&mut self) {
        self.polled = 0;
    }

    pub fn dequeue(&mut self, id: u32) {
        remove(&mut self.run_queue, id);
    }

    /// Ensures that the connection's timer fires no later than `deadline`.
    #[inline(always)]
    pub fn arm(&mut self, id: u32, tcb: &mut Tcb, deadline: Instant) {
        if deadline < tcb.deadlines.armed {
            tcb.deadlines.armed = deadline;
            self.wheel.schedule(id, deadline);
        }
    }

    #[inline(always)]
    pub fn pop_expired(&mut self, now: Instant) -> Option<u32> {
        self.wheel.pop_expired(now)
    }

    /// Returns the work of [`cancel`](Self::cancel) in the worst case.
    pub fn cancel_cost(&self, slots: &Slots, id: u32) -> u64 {
        let is_waiting = slots.has(id, TcbFlags::WAITING | TcbFlags::SLOW_READER);
        if is_waiting { (self.starved.len() + self.slow_readers.len()) as u64 } else { 0 }
    }

    /// Cancels the timer and any wait of a connection that is about to be removed.
    #[inline]
    pub fn cancel(&mut self, id: u32, tcb: &Tcb) {
        self.wheel.cancel(id);
        if tcb.has(TcbFlags::WAITING) {
            remove(&mut self.starved, id);
        }
        if tcb.has(TcbFlags::SLOW_READER) {
            remove(&mut self.slow_readers, id);
        }
    }

    #[inline(always)]
    pub fn has_slow_readers(&self) -> bool {
        !self.slow_readers.is_empty()
    }

    pub fn push_slow_reader(&mut self, id: u32, tcb: &mut Tcb) {
        tcb.set(TcbFlags::SLOW_READER);
        self.slow_readers.push_back(id);
    }

    /// The caller must clear the connection's `SLOW_READER` flag.
    pub fn pop_slow_reader(&mut self) -> Option<u32> {
        self.slow_readers.pop_front()
    }

    #[inline(always)]
    pub fn park_if_starved(&mut self, id: u32, tcb: &mut Tcb) {
        if tcb.has(TcbFlags::SHORT_WRITE) {
            tcb.clear(TcbFlags::SHORT_WRITE);
            tcb.set(TcbFlags::STARVED);
        }
        if tcb.has(TcbFlags::STARVED) && !tcb.has(TcbFlags::WAITING) {
            tcb.set(TcbFlags::WAITING);
            self.starved.push_back(id);
        }
    }

    #[inline(always)]
    pub fn has_starved(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Moves starved connections to the front of the run queue once memory is available.
    pub fn wake_starved(&mut self, slots: &mut Slots, context: &mut Context<'_>) {
        let buffers = &context.shared.buffers;
        // With fewer free resources, a write would fail and the connection would starve again.
        // The free blocks do not matter here, because each service has a share of its own.
        let enough = buffers.free_references() > 0 && context.shared.sent.has_space(false);
        if !enough {
            return;
        }
        let before = self.run_queue.len();
        for _ in 0..MAX_WAKEUPS_PER_STEP.min(self.starved.len()) {
            let Some(id) = self.starved.pop_front() else { break };
            let Some(slot) = slots.get_mut(id) else { continue };
            // The slot may have been reused by a connection that is not waiting.
            if !slot.tcb.has(TcbFlags::WAITING) {
                continue;
            }
            context.charge_to(&slot.tcb);
            let blocks = &context.shared.buffers.blocks;
            if blocks.free() as usize <= reserved_blocks(blocks.allowance()) {
                // This connection's service is at its memory limit, so try the other connections.
                self.starved.push_back(id);
                continue;
            }
            slot.tcb.clear(TcbFlags::WAITING | TcbFlags::STARVED);
            if slot.tcb.state.is_synchronized() && slot.tcb.state != State::TimeWait {
                dispatch(Event::Writable, &mut slot.tcb, &mut slot.service, context, &[]);
            }
            self.push(id, &mut slot.tcb);
        }
        self.run_queue.rotate_left(before);
    }

    pub fn save_queues(&self, out: &mut Writer<'_>) {
        out.ids(&self.run_queue);
        out.ids(&self.starved);
    }

    pub fn restore_queues(
        &mut self,
        slots: &Slots,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        self.run_queue.extend(input.ids(slots.all().len())?);
        self.starved.extend(input.ids(slots.all().len())?);
        Ok(())
    }

    pub fn save_slow_readers(&self, out: &mut Writer<'_>) {
        self.slow_readers.iter().for_each(|&id| out.u32(id));
    }

    pub fn restore_slow_readers(
        &mut self,
        slots: &mut Slots,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        while input.remaining() > 0 {
            let id = input.u32("slow reader")?;
            let tcb = slots.tcb_mut(id).filter(|tcb| !tcb.has(TcbFlags::SLOW_READER));
            self.push_slow_reader(id, tcb.ok_or_else(|| input.invalid("slow reader", id.into()))?);
        }
        Ok(())
    }

    pub fn restore_wheel(
        &mut self,
        capacity: usize,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        TimerWheel::restore(capacity, input).map(|wheel| self.wheel = wheel)
    }

    pub fn check(&self, slots: &Slots, now: Instant) -> Result<(), &'static str> {
        ensure(slots.is_list_of(TcbFlags::QUEUED, &self.run_queue), "run queue")?;
        ensure(slots.is_list_of(TcbFlags::WAITING, &self.starved), "starved connection queue")?;
        ensure(slots.is_list_of(TcbFlags::SLOW_READER, &self.slow_readers), "slow reader queue")?;
        let armed = || slots.live().filter(|(_, tcb)| tcb.deadlines.armed != NEVER);
        let scheduled = armed().all(|(id, _)| self.wheel.deadline(id).is_some());
        ensure(scheduled && self.wheel.len() == armed().count(), "set of armed timers")?;
        ensure(self.wheel.has_reached_at_most(now), "timer wheel time")
    }
}

//! Logs the inputs that a shard needs because of other shards: the wake-ups of its queues, and new writers. See
//! `engine/src/group`.

use engine::ledger::Ledger;
use engine::shard::{Input, PoolUpdate};
use replication::GateQueue;

use super::decisions::Decisions;
use crate::io::Io;
use crate::nic::Nic;

use crate::replica::stepper::{Now, Stepper};

/// How often the queues are searched for clients that may overtake others.
const OVERTAKING_INTERVAL_US: u64 = 10_000;
const OVERTAKERS_PER_SHARD: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct PoolUpdates {
    next_overtaking_us: u64,
}

impl PoolUpdates {
    /// Logs and applies the updates that are due. Returns whether there were any. The shards must have the current
    /// settings, because pool indices may differ in others.
    #[inline(never)]
    pub(super) fn log<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        decisions: &mut Decisions,
        ledger: &Ledger,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        let mut busy = false;
        for index in 0..stepper.shards.slots.len() {
            while let Some(update) = stepper.next_pool_update(index) {
                if update.writer.is_some() {
                    decisions.note_change();
                }
                if !stepper.update_pool(index, now, update, io) {
                    ledger.notify();
                    return busy;
                }
                busy = true;
            }
        }

        self.wake_overtakers(stepper, now, io);
        busy
    }

    /// Wakes the clients that are queued only because those of other backends are ahead of them.
    fn wake_overtakers<N: Nic>(&mut self, stepper: &mut Stepper<N>, now: Now, io: &mut Io<N>) {
        if now.local_us < self.next_overtaking_us {
            return;
        }
        self.next_overtaking_us = now.local_us + OVERTAKING_INTERVAL_US;

        for index in 0..stepper.shards.slots.len() {
            let mut last = None;
            for _ in 0..OVERTAKERS_PER_SHARD {
                let next = stepper.shards.slots[index].shard.membership().next_overtaker();
                let Some(update) = next.filter(|_| next != last) else { break };
                stepper.log_and_step(index, now, Input::PoolUpdate(update), io);
                last = next;
            }
        }
    }
}

impl<N: Nic> Stepper<N> {
    fn next_pool_update(&mut self, index: usize) -> Option<PoolUpdate> {
        let is_healthy = |pool, backend| self.config.checks.is_healthy(pool, backend);
        self.shards.slots[index].shard.membership().next_pool_update(is_healthy)
    }

    /// Logs and applies one update. Returns false if the log or the gate is full.
    pub(super) fn update_pool(
        &mut self,
        index: usize,
        now: Now,
        update: PoolUpdate,
        io: &mut Io<N>,
    ) -> bool {
        let input = Input::PoolUpdate(update);
        if update.writer.is_none() {
            return self.log_and_step(index, now, input, io);
        }

        self.log_and_end(index, now, input, io, |shard, id| {
            shard.forwarded().get(id).is_some_and(|entry| entry.is_displaced_by(&update))
        })
    }

    /// Reports to the shards which of their packets have been sent. Must be called while no batch is open, and
    /// no SYN is held.
    #[inline(never)]
    pub(super) fn confirm_writers(&mut self) -> bool {
        let (gate, (logged, confirmed)) = (&self.log.gate, self.log.logged_and_committed());
        let waiting = GateQueue::ALL.into_iter().filter(|queue| gate.len_of(*queue) > 0);
        let sent = waiting.map(|queue| gate.last_released(queue)).fold(confirmed, Ord::min);

        // The new writer gets no client before the old writer has been sent all of its RSTs.
        let slots = self.shards.slots.iter_mut().filter(|slot| !slot.tracker.owes_resets());
        slots.fold(false, |busy, slot| {
            slot.shard.membership().confirm_writers(logged.0, sent.0) | busy
        })
    }
}

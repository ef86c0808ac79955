//! Logs the inputs that a shard needs because of other shards: the wake-ups of its queues, and new writers. See
//! `engine/src/group`.

use engine::shard::{Input, PoolUpdate};
use replication::GateQueue;

use crate::io::Io;
use crate::nic::Nic;

use super::step::Now;
use crate::replica::Replica;

impl<N: Nic> Replica<N> {
    /// Returns whether this is the first worker to notice the ledger's latest notification.
    pub fn take_ledger_change(&self) -> bool {
        self.mailbox.announce_ledger(self.ledger.version())
    }

    /// Logs and applies the pool updates that are due. Returns whether there were any.
    #[inline(never)]
    pub(super) fn update_pools(&mut self, now: Now, io: &mut Io<N>) -> bool {
        let mut busy = false;
        for index in 0..self.shards.slots.len() {
            while let Some(update) = self.next_pool_update(index) {
                if !self.update_pool(index, now, update, io) {
                    self.ledger.notify();
                    return busy;
                }
                busy = true;
            }
        }

        self.wake_overtakers(now, io);
        busy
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

        self.decisions.note_change();
        self.log_and_end(index, now, input, io, |shard, id| {
            shard.forwarded().get(id).is_some_and(|entry| entry.is_displaced_by(&update))
        })
    }

    fn next_pool_update(&mut self, index: usize) -> Option<PoolUpdate> {
        // Pool indices may differ in settings that the shards have not applied yet.
        let is_healthy =
            |pool, backend| !self.settings_due && self.config.checks.is_healthy(pool, backend);
        self.shards.slots[index].shard.membership().next_pool_update(is_healthy)
    }

    /// Reports to the shards which of their packets have been sent. Must be called while no batch is open.
    #[inline(never)]
    pub(super) fn confirm_writers(&mut self) -> bool {
        if self.holds_syns() {
            return false;
        }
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

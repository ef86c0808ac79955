//! Copies the marks of stale backends between all shards of a node.
//!
//! Every worker publishes its shards' marks in the node's [`Findings`](crate::checks::Findings), in any role. A primary
//! logs a command for each shard that lacks one. Marks therefore also reach other groups, through the copies of this
//! group's shards on their primaries.

use engine::shard::Staleness;

use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;

use super::Replica;
use super::input::Input;
use super::step::Now;

/// Interval at which a worker compares its shards' marks with those of the node.
const SYNC_INTERVAL_US: u64 = 1_000;

impl<N: Nic> Replica<N> {
    /// Publishes the shards' marks if that is due. Returns whether it was.
    #[inline]
    pub(super) fn publish_staleness(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let is_due = now_us >= self.next_staleness_us;
        if is_due {
            self.next_staleness_us = now_us + SYNC_INTERVAL_US;
            self.publish_marks(now_us, io);
        }
        is_due
    }

    fn publish_marks(&self, now_us: u64, io: &mut Io<N>) {
        // A shard that has not applied the current settings yet may have different pool indices.
        let slots =
            self.shards.slots.iter().filter(|slot| slot.settings == self.shards.known.current);
        for (slot, pool) in
            slots.flat_map(|slot| self.config.stateful_pools().map(move |pool| (slot, pool)))
        {
            for (backend, own) in (0..).zip(slot.shard.staleness(pool)) {
                let known = self.config.checks.raise_staleness(pool, backend, own);
                if let Some(cause) = own.cause().filter(|_| own > known && !known.is_stale()) {
                    io.events.emit(now_us, Event::BackendStale { pool, backend, cause });
                }
            }
        }
    }

    /// Logs the marks that the shards lack. After back-pressure, the next interval continues.
    pub(super) fn adopt_staleness(&mut self, now: Now, io: &mut Io<N>) {
        for index in 0..self.shards.slots.len() {
            while let Some((backend, staleness)) = self.missing_mark(index) {
                if !self.log_and_step(index, now, Input::Staleness(backend, staleness), io) {
                    return;
                }
            }
        }
    }

    /// Returns a backend, by pool and index, for which the node has a later value than the shard at `index`.
    fn missing_mark(&self, index: usize) -> Option<((u16, u16), Staleness)> {
        let shard = &self.shards.slots[index].shard;
        self.config.stateful_pools().find_map(|pool| {
            (0..).zip(shard.staleness(pool)).find_map(|(backend, own)| {
                let latest = self.config.checks.staleness(pool, backend);
                (latest > own).then_some(((pool, backend), latest))
            })
        })
    }

    /// Removes a backend's mark at an operator's request. Returns the value that all shards will reach, or `None` if
    /// this node is not active.
    pub fn clear_staleness(
        &self,
        now_us: u64,
        (pool, backend): (u16, u16),
        io: &mut Io<N>,
    ) -> Option<Staleness> {
        if !self.ownership.serves() || self.settings_due {
            return None;
        }
        self.publish_marks(now_us, io);
        let cleared = self.config.checks.staleness(pool, backend).cleared();
        self.config.checks.raise_staleness(pool, backend, cleared);
        Some(cleared)
    }
}

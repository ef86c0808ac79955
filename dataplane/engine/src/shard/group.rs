//! A shard's part in the limits and balancing of its [group](crate::group).

use std::sync::Arc;

use super::Shard;
use crate::egress::Egress;
use crate::group::{PoolUpdate, view};
use crate::ledger::Ledger;
use crate::time::Instant;

impl Shard {
    /// Makes connection limits, rates and least connections apply to the whole group instead of this shard.
    ///
    /// All replicas must agree. Call this on a new or restored shard. From then on, the
    /// shard must either have [joined a ledger](Self::join_ledger) or [be given](Self::follow_decisions) the decisions
    /// of one that has.
    pub fn share_limits(&mut self) {
        self.group.enable();
        self.group.share_pools(&self.config, &mut self.pools);
    }

    /// Adds the shard's connections to the ledger of a node that is becoming the primary. All shards of the group must
    /// join before any of them is stepped. From then on, call [`take_decisions`](Self::take_decisions) after each
    /// input, and poll [`next_pool_update`](Self::next_pool_update) and [`confirm_writers`](Self::confirm_writers).
    pub fn join_ledger(&mut self, ledger: &Arc<Ledger>) {
        self.group.join_ledger(&view!(self, self.relays.queues()), ledger);
    }

    /// Removes the shard's connections from its ledger, if it has one.
    pub fn leave_ledger(&mut self) {
        self.group.leave_ledger(&self.usage);
    }

    /// Relates the shard's time to a clock that all workers of the node share, given simultaneous readings of both.
    pub fn set_ledger_clock(&mut self, shard: Instant, node: Instant) {
        self.group.set_clock(
            &view!(self, self.relays.queues()),
            node.as_micros().wrapping_sub(shard.as_micros()),
        );
    }

    /// Updates the ledger after an input, and passes the input's decisions to `log` if there were any. They take at
    /// most [`super::MAX_DECISION_BYTES`].
    #[inline]
    pub fn take_decisions(&mut self, log: impl FnOnce(&[u8])) {
        if self.group.is_touched() {
            self.group.publish_pools(&view!(self, self.relays.queues()));
        }
        self.group.take_decisions(log);
    }

    /// Supplies the decisions that the primary made for the next input.
    pub fn follow_decisions(&mut self, decisions: &[u8]) {
        self.group.follow_decisions(decisions);
    }

    /// Returns whether the shard has queued clients or a single writer, and therefore depends on other shards.
    #[inline]
    #[must_use]
    pub fn watches_ledger(&self) -> bool {
        self.group.watches_ledger()
    }

    /// Returns an input that has become due because of other shards. Repeat the call until it returns
    /// `None`. If an update cannot be [applied](Self::update_pool), [notify](crate::ledger::Ledger::notify) the ledger
    /// to get it again.
    pub fn next_pool_update(&mut self) -> Option<PoolUpdate> {
        self.group.next_pool_update(&view!(self, self.relays.queues()))
    }

    /// Lets new writers have clients once the old connections are gone. `logged` is a log position that covers all
    /// inputs so far, and the packets of all inputs up to position `sent` have been confirmed and sent. Returns whether
    /// this made progress.
    pub fn confirm_writers(&mut self, logged: u64, sent: u64) -> bool {
        self.group.confirm_writers(&view!(self, self.relays.queues()), logged, sent)
    }

    /// Applies a pool update. Replicated like a [`step`](Self::step).
    pub fn update_pool<E: Egress>(&mut self, now: Instant, update: &PoolUpdate, egress: &mut E) {
        self.now = self.now.max(now);
        if usize::from(update.pool) >= self.pools.len() {
            return;
        }
        if update.writer.is_some() {
            let pool = &mut self.pools[usize::from(update.pool)];
            (pool.writer, pool.has_used_writer) = (update.writer, false);
            self.group.restart_election(&view!(self, self.relays.queues()), update.pool.into());
            self.relays().end_legs(|slots, _, id| update.displaces_leg(slots, id));
            self.end_forwarded(|shard, id| shard.is_forwarded_displaced(id, update));
        }
        self.relays().wake_first(update.pool.into());
        let mut budget = self.config.max_packets_per_step;
        self.send_all(egress, &mut budget);
    }

    /// Returns the index of a pool's single writer, if it has one that may receive clients.
    #[must_use]
    pub fn writer_of(&self, pool: u16) -> Option<u16> {
        self.pools.get(usize::from(pool))?.usable_writer(&self.config.pools[usize::from(pool)])
    }

    /// Returns whether `update` terminates this forwarded connection.
    #[must_use]
    pub fn is_forwarded_displaced(&self, id: u32, update: &PoolUpdate) -> bool {
        let open = self.forwarded(id).filter(|entry| entry.may_be_open());
        open.is_some_and(|entry| update.displaces(entry.pool.into(), entry.server.remote))
    }
}

//! The interface through which a worker connects a shard to its group's ledger and to the log.

use std::sync::Arc;

use super::{Group, Member, PoolUpdate, View};
use crate::ledger::Ledger;
use crate::time::Instant;

/// A shard's access to its group.
#[derive(Debug)]
pub struct Membership<'a> {
    pub(crate) group: &'a mut Group,
    pub(crate) shard: View<'a>,
}

impl Membership<'_> {
    /// Publishes the shard's sticky clients in its node's ledger, and keeps them up to date in any role. The cost is
    /// linear in their number. [`join_ledger`](Self::join_ledger) does this too, but would then delay a takeover.
    pub fn share_clients(&mut self, ledger: &Arc<Ledger>) {
        self.group.share_clients(self.shard.config, self.shard.index, ledger);
    }

    /// Adds the shard's connections to the ledger of a node that is becoming the primary. All shards of the group must
    /// join before any of them is stepped. From then on, call [`take_decisions`](Self::take_decisions) after each
    /// input, and poll [`next_pool_update`](Self::next_pool_update) and [`confirm_writers`](Self::confirm_writers).
    pub fn join_ledger(&mut self, ledger: &Arc<Ledger>) {
        self.leave_ledger();
        self.share_clients(ledger);
        if let Some(table) = &self.group.sticky {
            table.take_over();
        }

        self.group.member =
            Some(Box::new(Member::new(&self.shard, &self.group.shared_pools, Arc::clone(ledger))));
        self.group.publish_sources(self.shard.usage, true);
        self.group.publish_services(&self.shard);
        self.group.publish_pools(&self.shard);
        // No other node can undo a new primary's state, so it votes without delay.
        if self.confirm_writers(0, 0) {
            self.confirm_writers(0, 0);
        }
    }

    /// Removes the shard's connections from its ledger, if it has one.
    pub fn leave_ledger(&mut self) {
        self.group.publish_sources(self.shard.usage, false);
        self.group.member = None;
        self.group.decisions.clear();
    }

    /// Relates the shard's time to a clock that all workers of the node share, given simultaneous readings of both.
    pub fn set_ledger_clock(&mut self, shard: Instant, node: Instant) {
        if let Some(member) = &mut self.group.member {
            member.clock_offset_us = node.as_micros().wrapping_sub(shard.as_micros());
        }
        (0..self.shard.pools.len()).for_each(|pool| self.group.touch(pool));
        self.group.publish_pools(&self.shard);
    }

    /// Updates the ledger after an input, and passes the input's decisions to `log` if there were any. They take at
    /// most [`super::MAX_DECISION_BYTES`].
    #[inline]
    pub fn take_decisions(&mut self, log: impl FnOnce(&[u8])) {
        if self.group.is_touched() {
            self.group.publish_pools(&self.shard);
        }
        if !self.group.decisions.bytes().is_empty() {
            log(self.group.decisions.bytes());
            self.group.decisions.clear();
        }
    }

    /// Returns an input that has become due because of other shards. Repeat the call until it returns
    /// `None`. If an update cannot be applied, [notify](crate::ledger::Ledger::notify) the ledger
    /// to get it again.
    ///
    /// `is_healthy` takes the indices of a pool and a backend, and returns whether health checks have confirmed that
    /// the backend is up. A failback waits for that.
    pub fn next_pool_update(
        &mut self,
        is_healthy: impl Fn(u16, u16) -> bool,
    ) -> Option<PoolUpdate> {
        self.group.next_pool_update(&self.shard, is_healthy)
    }

    /// Returns an input for a sticky client that is queued behind the clients of other backends. Poll this only every
    /// few milliseconds, so that the client whose turn it is gets a free backend first.
    #[must_use]
    pub fn next_overtaker(&self) -> Option<PoolUpdate> {
        self.group.next_overtaker(&self.shard)
    }

    /// Lets new writers have clients once the old connections are gone. `logged` is a log position that covers all
    /// inputs so far, and the packets of all inputs up to position `sent` have been confirmed and sent. Returns whether
    /// this made progress.
    pub fn confirm_writers(&mut self, logged: u64, sent: u64) -> bool {
        self.group.confirm_writers(&self.shard, logged, sent)
    }
}

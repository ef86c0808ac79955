//! Limits and balancing across the shards of a group.
//!
//! On the primary, each shard publishes its counts in the group's [`Ledger`]. A step consults the ledger when it admits
//! a client under a limit (`admission`) or selects a backend of a *shared* pool (`selection`), which is one with a
//! connection limit, least connections or a single `writer`.
//!
//! Other workers change the ledger concurrently, so its responses cannot be recomputed. The step records them as
//! `decisions`, which are logged ahead of the step's input, and a backup's step reads them instead of a ledger. Nothing
//! else that is derived from the ledger may affect replicated state.

mod admission;
mod decisions;
mod member;
mod selection;
mod writer;

use std::sync::Arc;

use super::Shard;
use crate::ledger::Ledger;
use crate::settings::Balance;
use crate::time::Instant;
use decisions::Decisions;
pub use decisions::MAX_DECISION_BYTES;
use member::Member;
pub use selection::PoolUpdate;
pub(super) use selection::Priority;

#[derive(Debug, Default)]
pub(super) struct Group {
    /// Whether limits apply to the group. All replicas agree on this and on `shared_pools`.
    is_enabled: bool,
    /// For each pool, whether it is shared.
    shared_pools: Vec<bool>,
    decisions: Decisions,
    /// Present only on the primary.
    member: Option<Box<Member>>,
}

impl Group {
    #[inline]
    pub fn is_shared(&self, pool: usize) -> bool {
        self.shared_pools.get(pool).is_some_and(|is_shared| *is_shared)
    }

    /// Records that the connections, the queue or the backends of a pool may have changed.
    #[inline]
    pub fn touch(&mut self, pool: usize) {
        if self.is_shared(pool)
            && let Some(member) = &mut self.member
        {
            member.touch(pool);
        }
    }
}

impl Shard {
    /// Makes connection limits, rates and least connections apply to the whole group instead of this shard.
    ///
    /// All replicas must agree. Call this on a new or restored shard. From then on, the
    /// shard must either have [joined a ledger](Self::join_ledger) or [be given](Self::follow_decisions) the decisions
    /// of one that has.
    pub fn share_limits(&mut self) {
        (self.group.is_enabled, self.group.decisions) = (true, Decisions::new());
        self.share_pools();
    }

    fn share_pools(&mut self) {
        self.group.shared_pools.clear();
        for (index, config) in self.config.pools.iter().enumerate() {
            let single_writer = config.has_single_writer();
            let has_limit = config.backends.iter().any(|backend| backend.max_connections.is_some());
            self.group
                .shared_pools
                .push(single_writer || has_limit || config.balance == Balance::Least);
            self.pools[index].undivide_limits(config);
            self.pools[index].writer.take_if(|_| !single_writer);
        }
    }

    /// Adds the shard's connections to the ledger of a node that is becoming the primary. All shards of the group must
    /// join before any of them is stepped. From then on, call [`take_decisions`](Self::take_decisions) after each
    /// input, and poll [`next_pool_update`](Self::next_pool_update) and [`confirm_writers`](Self::confirm_writers).
    pub fn join_ledger(&mut self, ledger: &Arc<Ledger>) {
        self.leave_ledger();
        self.group.member = Some(Box::new(Member::new(self, Arc::clone(ledger))));
        self.publish_sources(true);
        self.publish_services();
        self.publish_pools();
        self.vote_for_replicated_writers();
    }

    /// Removes the shard's connections from its ledger, if it has one.
    pub fn leave_ledger(&mut self) {
        self.publish_sources(false);
        self.group.member = None;
        self.group.decisions.clear();
    }

    /// Relates the shard's time to a clock that all workers of the node share, given simultaneous readings of both.
    pub fn set_ledger_clock(&mut self, shard: Instant, node: Instant) {
        if let Some(member) = &mut self.group.member {
            member.clock_offset_us = node.as_micros().wrapping_sub(shard.as_micros());
        }
        (0..self.pools.len()).for_each(|pool| self.group.touch(pool));
        self.publish_pools();
    }

    pub(crate) fn ledger(&self) -> Option<&Ledger> {
        Some(&self.group.member.as_ref()?.ledger)
    }

    pub(crate) fn ledger_time(&self, time: Instant) -> Instant {
        let offset_us = self.group.member.as_ref().map_or(0, |member| member.clock_offset_us);
        Instant::from_micros(time.as_micros().wrapping_add(offset_us))
    }

    /// Updates the ledger after an input, and passes the input's decisions to `log` if there were any. They take at
    /// most [`MAX_DECISION_BYTES`].
    #[inline]
    pub fn take_decisions(&mut self, log: impl FnOnce(&[u8])) {
        self.publish_pools();
        if !self.group.decisions.bytes().is_empty() {
            log(self.group.decisions.bytes());
            self.group.decisions.clear();
        }
    }

    /// Supplies the decisions that the primary made for the next input.
    pub fn follow_decisions(&mut self, decisions: &[u8]) {
        self.group.decisions.load(decisions);
    }

    /// Runs `decide` on the primary, and returns the logged result on a backup. Returns `None` if the input has
    /// exhausted its decisions.
    fn decide(&mut self, decide: impl FnOnce(&Shard, &mut Member) -> u16) -> Option<u16> {
        let decision = match self.group.member.take() {
            Some(mut member) => {
                let has_space = self.group.decisions.has_space();
                let decision = has_space.then(|| decide(self, &mut member));
                match decision {
                    Some(decision) => self.group.decisions.record(decision),
                    // A client that is queued for this reason must be woken again.
                    None => member.ledger.notify(),
                }
                self.group.member = Some(member);
                decision
            }
            None => self.group.decisions.read(),
        };
        self.shared.digest.fold(decision.map_or(u64::MAX, u64::from));
        decision
    }

    /// Moves the shard's contributions to the services and pools of a new configuration.
    pub(super) fn reload_group(&mut self) {
        if !self.group.is_enabled {
            return;
        }
        self.share_pools();
        let Some(old) = self.group.member.take() else { return };
        let mut new = Member::new(self, Arc::clone(&old.ledger));
        new.inherit(*old);
        self.group.member = Some(Box::new(new));
        self.publish_services();
        self.publish_pools();
    }
}

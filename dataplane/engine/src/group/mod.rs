//! Limits and balancing across the shards of a group.
//!
//! On the primary, each shard publishes its counts in the group's [`Ledger`]. A step consults the ledger when it admits
//! a client under a limit (`admission`) or selects a backend of a *shared* pool (`selection`), which is one with a
//! connection limit, least connections, `sticky` clients or a single `writer`.
//!
//! Other workers change the ledger concurrently, so its responses cannot be recomputed. The step records them as
//! `decisions`, which are logged ahead of the step's input, and a backup's step reads them instead of a ledger. Nothing
//! else that is derived from the ledger may affect replicated state.

mod admission;
mod decisions;
mod member;
mod membership;
mod selection;
mod sticky;
mod writer;

use std::sync::Arc;

use crate::addr::Addr;
use crate::connections::{List, Slots, Usage};
use crate::digest::Digest;
use crate::ledger::{Binding, Ledger};
use crate::pool::Pool;
use crate::retired::Files;
use crate::settings::{Balance, Settings};
use crate::sticky::StickyTable;
use crate::time::Instant;
use decisions::Decisions;
pub use decisions::MAX_DECISION_BYTES;
use member::Member;
pub use membership::Membership;
pub use selection::PoolUpdate;
pub(crate) use selection::Priority;
pub(crate) use sticky::StickyRequest;
pub(crate) use writer::{restore_writers, save_writers};

/// The parts of a shard from which its contributions to the ledger are computed.
#[derive(Debug)]
pub(crate) struct View<'a> {
    pub index: u16,
    pub config: &'a Settings,
    pub files: &'a Files,
    pub pools: &'a [Pool],
    pub slots: &'a Slots,
    pub usage: &'a Usage,
    /// The clients that are waiting for each pool.
    pub queues: &'a [List],
}

/// Borrows a [`View`] from fields with the same names.
macro_rules! view {
    ($owner:ident, $queues:expr) => {
        $crate::group::View {
            index: $owner.index,
            config: &$owner.config,
            files: &$owner.files,
            pools: &$owner.pools,
            slots: &$owner.slots,
            usage: &$owner.usage,
            queues: $queues,
        }
    };
}
pub(crate) use view;

#[derive(Debug, Default)]
pub(crate) struct Group {
    /// Whether limits apply to the group. All replicas agree on this and on `shared_pools`.
    is_enabled: bool,
    /// For each pool, whether it is shared.
    shared_pools: Vec<bool>,
    decisions: Decisions,
    /// Present only on the primary.
    member: Option<Box<Member>>,
    /// Present while any pool is sticky.
    pub sticky: Option<Box<StickyTable>>,
    /// The ledger that has the sticky clients, in any role.
    node_ledger: Option<Arc<Ledger>>,
}

impl Group {
    pub fn new(config: &Settings) -> Group {
        Group { sticky: StickyTable::new(config), ..Group::default() }
    }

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

    /// Returns whether the shard belongs to a node, which records its decisions.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub fn enable(&mut self) {
        (self.is_enabled, self.decisions) = (true, Decisions::new());
    }

    /// Supplies the decisions that the primary made for the next input.
    pub fn follow_decisions(&mut self, decisions: &[u8]) {
        self.decisions.load(decisions);
    }

    /// Determines which pools are shared, after they have been created or reloaded.
    pub fn share_pools(&mut self, config: &Settings, pools: &mut [Pool]) {
        if !self.is_enabled {
            return;
        }
        self.shared_pools.clear();
        for (pool, config) in pools.iter_mut().zip(&config.pools) {
            let single_writer = config.has_single_writer();
            let has_limit = config.backends.iter().any(|backend| backend.max_connections.is_some());
            let compares_loads = config.balance == Balance::Least;
            self.shared_pools
                .push(single_writer || has_limit || compares_loads || config.is_sticky());
            pool.undivide_limits(config);
            pool.writer.take_if(|_| !single_writer);
        }
    }

    pub(crate) fn ledger(&self) -> Option<&Ledger> {
        Some(&self.member.as_ref()?.ledger)
    }

    pub(crate) fn ledger_time(&self, time: Instant) -> Instant {
        let offset_us = self.member.as_ref().map_or(0, |member| member.clock_offset_us);
        Instant::from_micros(time.as_micros().wrapping_add(offset_us))
    }

    /// Makes a [decision](Decisions::make) that consists of one number.
    fn decide(
        &mut self,
        digest: &mut Digest,
        decide: impl FnOnce(&mut Member) -> u16,
    ) -> Option<u16> {
        let member = self.member.as_deref_mut();
        self.decisions.make(member, digest, |member| [decide(member)]).map(|[decision]| decision)
    }

    /// Returns whether an address belongs to a node's machine, which only the ledger knows.
    pub fn is_node_address(&mut self, digest: &mut Digest, address: Addr) -> bool {
        let look_up = |member: &mut Member| member.ledger.node_addresses.contains(address).into();
        self.is_enabled && self.decide(digest, look_up) == Some(1)
    }

    /// Lets renamed services and pools keep their counters. The result must outlive the call to
    /// [`reload`](Self::reload).
    pub fn bind_successors(&self, old: &Settings, new: &Settings) -> Option<Vec<Binding>> {
        Some(self.member.as_ref()?.bind_successors(old, new))
    }

    /// Moves the shard's contributions to the services and pools of a new configuration.
    pub fn reload(&mut self, shard: &View<'_>) {
        let Some(old) = self.member.take() else { return };
        let mut new = Member::new(shard, &self.shared_pools, Arc::clone(&old.ledger));
        new.inherit(*old);
        self.member = Some(Box::new(new));
        self.publish_services(shard);
        self.publish_pools(shard);
    }
}

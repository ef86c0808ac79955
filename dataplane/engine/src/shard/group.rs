//! A shard's part in the limits and balancing of its [group](crate::group).

use super::Shard;
use crate::egress::Egress;
use crate::group::{Membership, PoolUpdate, view};

impl Shard {
    #[inline(always)]
    pub fn membership(&mut self) -> Membership<'_> {
        Membership { group: &mut self.group, shard: view!(self, self.relays.queues()) }
    }

    /// Returns whether the shard has queued clients or a single writer, and therefore depends on other shards.
    #[inline]
    #[must_use]
    pub fn watches_ledger(&self) -> bool {
        self.group.watches_ledger()
    }

    pub(super) fn update_pool<E: Egress>(&mut self, update: &PoolUpdate, egress: &mut E) {
        if usize::from(update.pool) >= self.pools.len() {
            return;
        }
        if update.writer.is_some() {
            let pool = &mut self.pools[usize::from(update.pool)];
            (pool.writer, pool.has_used_writer) = (update.writer, false);
            pool.is_unrecorded |= self.config.pools[usize::from(update.pool)].needs_record();
            self.group.restart_election(&view!(self, self.relays.queues()), update.pool.into());
            self.relays().end_legs(|slots, _, id| update.displaces_leg(slots, id));
            self.forwarding().end_matching(|entry, _| entry.is_displaced_by(update));
        }

        self.relays().wake_first(update.pool.into());
        self.relays().set_overtaker(update.overtaker);
        self.send_all(egress, self.config.max_packets_per_step);
        self.relays().set_overtaker(None);
    }

    /// Returns whether a connection's backend has been replaced as the single writer. Only a closed one outlasts that.
    #[must_use]
    pub fn outlasts_its_writer(&self, connection: &super::Forwarded) -> bool {
        let writer = || self.pools.get(usize::from(connection.pool))?.writer;
        !connection.may_be_open()
            && writer().is_some_and(|writer| writer != connection.backend.remote)
    }

    /// Returns the index of a pool's single writer, if it has one that may receive clients.
    #[must_use]
    pub fn writer_of(&self, pool: u16) -> Option<u16> {
        let own = self.pools.get(usize::from(pool)).filter(|own| !own.is_unrecorded)?;
        own.usable_writer(&self.config.pools[usize::from(pool)])
    }
}

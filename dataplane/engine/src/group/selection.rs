//! Backend selection and queueing for shared pools.
//!
//! Each shard queues its own clients, and publishes the *rank* of the first, which is its deadline. Only a shard whose
//! rank is lowest may select a backend, so the queues act as one. A shard cannot observe another within a step, so the
//! primary polls for queues whose turn has come, and logs a [`PoolUpdate`] to wake them.

use super::member::{Member, SharedPool};
use crate::addr::Endpoint;
use crate::digest::Digest;
use crate::group::{Group, View};
use crate::ledger::{Counts, key};
use crate::pool::{Choice, Pool};
use crate::settings::Balance;

/// The decisions that are not the index of a backend.
const FULL: u16 = u16::MAX;
const UNAVAILABLE: u16 = u16::MAX - 1;
/// The number of times that a selection is made while other workers keep taking the selected backend.
const ATTEMPTS: u32 = 8;
/// Ranks are milliseconds modulo this number, which is more than twice the longest `queue_ms`.
const RANKS: u32 = 1 << 27;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// The client must not overtake those that are queued in other shards.
    InTurn,
    /// The client has already had its turn.
    Immediate,
}

/// An input that sets the writer of a pool and wakes its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolUpdate {
    pub pool: u16,
    /// The new writer, if it changes. The connections to all other backends are reset.
    pub writer: Option<Endpoint>,
    /// The slot of a queued sticky client that need not wait for the clients ahead of it.
    pub overtaker: Option<u32>,
}

impl PoolUpdate {
    #[must_use]
    pub fn new(pool: u16, writer: Option<Endpoint>) -> PoolUpdate {
        PoolUpdate { pool, writer, overtaker: None }
    }

    #[must_use]
    pub fn overtaking(pool: u16, client: u32) -> PoolUpdate {
        PoolUpdate { pool, writer: None, overtaker: Some(client) }
    }
}

pub(super) fn encode(choice: Choice) -> u16 {
    match choice {
        Choice::Backend(backend) => backend,
        Choice::Full => FULL,
        Choice::Unavailable => UNAVAILABLE,
    }
}

pub(super) fn decode(decision: u16, pool: &Pool) -> Choice {
    match decision {
        FULL => Choice::Full,
        backend if pool.usage(backend).is_some() => Choice::Backend(backend),
        _ => Choice::Unavailable,
    }
}

impl SharedPool {
    /// Returns whether no other shard has a client that has waited longer than this shard's next one.
    fn has_turn(&self, shard: &View<'_>, counts: &Counts) -> bool {
        let is_ahead = |other: u16| {
            let rank = counts.get(key(shard.config, (self.waiting.key, other)));
            rank > 0 && (1..RANKS / 2).contains(&(self.head.count.wrapping_sub(rank) % RANKS))
        };
        counts.get(self.waiting.key) == self.waiting.count
            || self.waiting.count > 0 && !(0..shard.config.shards).any(is_ahead)
    }

    /// Hides the backends that some shards do not have available yet, unless that would leave none.
    /// Those shards would move a sticky client away again. A client's `assigned` backend remains.
    fn hide_disputed(&mut self, counts: &Counts, shards: u16, assigned: Option<u16>) {
        let is_agreed = |backend: u16| {
            Some(backend) == assigned
                || counts.get(self.available[usize::from(backend)].key) == shards.into()
        };
        let mut backends = 0..self.available.len() as u16;
        if backends.any(|backend| self.view.is_available(backend) && is_agreed(backend)) {
            self.view.restrict(is_agreed);
        }
    }

    /// Reserves a connection to a backend. If `is_strict`, fails if its count has risen since the view was refreshed.
    fn claim(&mut self, counts: &Counts, backend: u16, is_strict: bool) -> bool {
        self.view.usage(backend).is_some_and(|(seen, max)| {
            self.backends[usize::from(backend)]
                .claim(counts, if is_strict { seen + 1 } else { max })
        })
    }
}

impl Member {
    /// `assigned` is the backend of a sticky client.
    pub fn select(
        &mut self,
        shard: &View<'_>,
        index: usize,
        priority: Priority,
        assigned: Option<u16>,
        mut choose: impl FnMut(&mut Pool) -> Choice,
    ) -> Choice {
        let writer = self.writer_choice(shard, index);
        // This releases a claim that the step does not use.
        self.touch(index);

        let counts = &self.ledger.counts;
        let Some(pool) = &mut self.pools[index] else { return Choice::Unavailable };
        if priority == Priority::InTurn && !pool.has_turn(shard, counts) {
            return Choice::Full;
        }

        // Another worker may take the chosen backend between the refresh and the claim.
        for attempt in 0..ATTEMPTS {
            pool.view.refresh(
                &shard.pools[index],
                pool.backends.iter().map(|share| counts.get(share.key)),
            );
            match writer {
                Some(Choice::Backend(writer)) => pool.view.restrict(|backend| backend == writer),
                Some(refusal) => return refusal,
                None => pool.hide_disputed(counts, shard.config.shards, assigned),
            }
            let choice = choose(&mut pool.view);
            let Choice::Backend(backend) = choice else { return choice };

            if shard.config.pools[index].is_stateful() {
                // The client needs its standby too. A retry would count the claims of this attempt.
                for needed in 0..pool.backends.len() as u16 {
                    if pool.view.takes(needed) && !pool.claim(counts, needed, false) {
                        return Choice::Full;
                    }
                }
                return choice;
            }

            // A backend whose count has risen may no longer be the least loaded. Later attempts
            // accept that, so that contention does not turn the client away.
            let is_strict =
                shard.config.pools[index].balance == Balance::Least && attempt < ATTEMPTS / 2;
            if pool.claim(counts, backend, is_strict) {
                return choice;
            }
        }
        Choice::Full
    }

    pub fn publish_touched(&mut self, shard: &View<'_>) {
        while let Some(pool) = self.touched.pop() {
            self.publish(shard, pool);
        }
    }

    fn publish(&mut self, shard: &View<'_>, index: usize) {
        let (counts, Some(pool)) = (&self.ledger.counts, &mut self.pools[index]) else { return };
        pool.is_touched = false;
        let head = shard.slots.tcb(shard.queues[index].oldest);
        let rank = head.map_or(0, |tcb| {
            let deadline_ms =
                tcb.deadlines.service.as_micros().wrapping_add(self.clock_offset_us) / 1000;
            1 + deadline_ms as u32 % RANKS
        });
        let mut has_changed = pool.head.set(counts, rank);
        self.queues -= pool.waiting.count;
        pool.waiting.set(counts, head.is_some().into());
        self.queues += pool.waiting.count;
        for (share, backend) in pool.backends.iter_mut().zip(shard.pools[index].backends()) {
            has_changed |= share.set(counts, backend.connections);
        }
        for (backend, share) in (0..).zip(&mut pool.available) {
            has_changed |= share.set(counts, shard.pools[index].is_available(backend).into());
        }
        if has_changed && counts.get(pool.waiting.key) > 0 {
            self.ledger.notify();
        }
        self.publish_election(shard, index);
    }

    /// Returns the next pool whose queue may advance. A search starts only after the ledger has changed.
    fn next_wake(&mut self, shard: &View<'_>) -> Option<usize> {
        let (version, first) = match self.search {
            (old, usize::MAX) => (Some(self.ledger.version()).filter(|new| Some(*new) != old)?, 0),
            (version, next) => (version?, next),
        };
        let found = (first..self.pools.len()).find(|&index| {
            let queued = self.pools[index].as_ref().filter(|pool| pool.waiting.count > 0);
            queued.is_some_and(|pool| pool.has_turn(shard, &self.ledger.counts))
        });
        self.search = (Some(version), found.map_or(usize::MAX, |index| index + 1));
        found
    }
}

impl Group {
    /// Selects a backend of a shared pool, and reserves it until the next selection or the end of the input. `choose`
    /// sees the connections of the whole group.
    pub fn select(
        &mut self,
        shard: &View<'_>,
        digest: &mut Digest,
        pool: usize,
        priority: Priority,
        choose: impl FnMut(&mut Pool) -> Choice,
    ) -> Choice {
        self.publish_pools(shard);
        let select =
            |member: &mut Member| encode(member.select(shard, pool, priority, None, choose));
        decode(self.decide(digest, select).unwrap_or(FULL), &shard.pools[pool])
    }

    /// Returns the connections of a backend and its limit. A step must not call this.
    pub(crate) fn backend_usage(
        &self,
        pools: &[Pool],
        pool: usize,
        backend: u16,
    ) -> Option<(u32, u32)> {
        let (own, max) = pools.get(pool)?.usage(backend)?;
        let in_group = self.member.as_ref().and_then(|member| {
            Some(
                member
                    .ledger
                    .counts
                    .get(member.pools[pool].as_ref()?.backends[usize::from(backend)].key),
            )
        });
        Some((in_group.unwrap_or(own), max))
    }

    #[inline]
    pub fn is_touched(&self) -> bool {
        self.member.as_ref().is_some_and(|member| !member.touched.is_empty())
    }

    pub fn publish_pools(&mut self, shard: &View<'_>) {
        if let Some(member) = &mut self.member {
            member.publish_touched(shard);
        }
    }

    #[inline]
    pub fn watches_ledger(&self) -> bool {
        self.member.as_ref().is_some_and(|it| it.queues > 0 || !it.elections.is_empty())
    }

    pub fn next_pool_update(
        &mut self,
        shard: &View<'_>,
        is_healthy: impl Fn(u16, u16) -> bool,
    ) -> Option<PoolUpdate> {
        let member = self.member.as_mut()?;
        member
            .next_writer(shard, is_healthy)
            .or_else(|| Some(PoolUpdate::new(member.next_wake(shard)? as u16, None)))
    }
}

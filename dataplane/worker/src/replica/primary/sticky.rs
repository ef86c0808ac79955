//! Expires, wakes, lists and clears the clients of sticky pools (`engine/src/sticky`).

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::settings::PoolSettings;
use engine::shard::{Input, StickyClient};
use engine::time::Instant;

use crate::io::Io;
use crate::nic::Nic;
use crate::query::{ListCursor, StickyChunk, StickyEntry, StickyRequest};

use super::step::Now;
use crate::replica::Replica;
use crate::replica::encoding::MAX_CHANGES;

/// The most slots of a table that one query visits.
const SLOTS_PER_CHUNK: usize = 512;
/// How often the queues are searched for clients that may overtake others.
const OVERTAKING_INTERVAL_US: u64 = 10_000;
const OVERTAKERS_PER_SHARD: usize = 8;

type Clients = ArrayVec<(u16, Addr), MAX_CHANGES>;

impl<N: Nic> Replica<N> {
    /// Logs some expired clients of each shard. If the log is full, a later iteration tries again.
    pub(super) fn expire_clients(&mut self, now: Now, io: &mut Io<N>) {
        for index in 0..self.shards.slots.len() {
            let shard = &self.shards.slots[index].shard;
            if !shard.pools().has_sticky_clients() {
                continue;
            }

            let expired: Clients =
                shard.pools().expired_clients(now.shard).take(MAX_CHANGES).collect();
            if !expired.is_empty() {
                self.log_and_step(index, now, Input::ExpireClients(&expired), io);
            }
        }
    }

    /// Wakes the clients that are queued only because those of other backends are ahead of them.
    pub(super) fn wake_overtakers(&mut self, now: Now, io: &mut Io<N>) {
        if now.local_us < self.next_overtaking_us {
            return;
        }
        self.next_overtaking_us = now.local_us + OVERTAKING_INTERVAL_US;

        for index in 0..self.shards.slots.len() {
            let mut last = None;
            for _ in 0..OVERTAKERS_PER_SHARD {
                let next = self.shards.slots[index].shard.membership().next_overtaker();
                let Some(update) = next.filter(|_| next != last) else { break };
                self.log_and_step(index, now, Input::PoolUpdate(update), io);
                last = next;
            }
        }
    }

    /// Handles a [`Query::Sticky`](crate::Query::Sticky).
    pub fn sticky_chunk(
        &mut self,
        now_us: u64,
        request: &StickyRequest,
        cursor: ListCursor,
        io: &mut Io<N>,
    ) -> Option<StickyChunk> {
        let serves = self.ownership.serves();
        if request.clears && (!serves || self.directive.quiesce != 0) {
            return None;
        }
        let mut chunk = StickyChunk { entries: Vec::new(), next: None };
        let Some(slot) = self.shards.slots.get(cursor.shard) else { return Some(chunk) };

        let now = self.shards.time_of(slot, now_us, serves);
        let mut matches = Clients::new();
        chunk.next = Some(ListCursor { shard: cursor.shard + 1, ..ListCursor::default() });
        for (visited, client) in slot.shard.pools().sticky_clients(cursor.from).enumerate() {
            if visited == SLOTS_PER_CHUNK || matches.is_full() {
                chunk.next = Some(ListCursor { from: cursor.from + visited as u32, ..cursor });
                break;
            }

            let Some(client) = client else { continue };
            let pool = &slot.shard.pools().settings()[usize::from(client.pool)];
            if request.pool.as_ref().is_none_or(|name| *name == pool.name)
                && request.clients.is_none_or(|network| network.contains(client.addr))
            {
                matches.push((client.pool, client.addr));
                chunk.entries.push(describe(&client, pool, now));
            }
        }

        if request.clears && !matches.is_empty() && !self.clear(cursor.shard, now_us, &matches, io)
        {
            return Some(StickyChunk { entries: Vec::new(), next: Some(cursor) });
        }
        Some(chunk)
    }

    /// Returns false if the shard cannot take any input now.
    fn clear(&mut self, index: usize, now_us: u64, clients: &Clients, io: &mut Io<N>) -> bool {
        let now = Now { shard: self.shards.time(now_us), local_us: now_us };
        let is_logged =
            !self.settings_due && self.log_and_step(index, now, Input::ClearClients(clients), io);
        self.end_batch(io);
        is_logged
    }
}

fn describe(client: &StickyClient, pool: &PoolSettings, now: Instant) -> StickyEntry {
    StickyEntry {
        pool: pool.name.clone(),
        client: client.addr,
        backend: client.backend.map(|index| pool.backends[usize::from(index)].name.clone()),
        connections: client.connections,
        expires_in_us: client.expires_at.map(|at| at.since_us(now)),
    }
}

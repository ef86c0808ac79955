//! Expires, lists and clears the clients of sticky pools (`engine/src/sticky`).

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::settings::PoolSettings;
use engine::shard::{Input, StickyClient};
use engine::time::Instant;

use crate::io::Io;
use crate::nic::Nic;
use crate::query::{ListCursor, StickyChunk, StickyEntry, StickyRequest};

use crate::replica::Replica;
use crate::replica::encoding::MAX_CHANGES;
use crate::replica::stepper::{Now, Stepper};

/// The most slots of a table that one query visits.
const SLOTS_PER_CHUNK: usize = 512;

type Clients = ArrayVec<(u16, Addr), MAX_CHANGES>;

impl<N: Nic> Stepper<N> {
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
}

impl<N: Nic> Replica<N> {
    /// Handles a [`Query::Sticky`](crate::Query::Sticky).
    pub fn sticky_chunk(
        &mut self,
        now_us: u64,
        request: &StickyRequest,
        cursor: ListCursor,
        io: &mut Io<N>,
    ) -> Option<StickyChunk> {
        let serves = self.stepper.ownership.serves();
        if request.clears && (!serves || self.directive.quiesce != 0) {
            return None;
        }
        let mut chunk = StickyChunk { entries: Vec::new(), next: None };
        let Some(slot) = self.stepper.shards.slots.get(cursor.shard) else { return Some(chunk) };

        let now = self.stepper.shards.time_of(slot, now_us, serves);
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
        let now = self.stepper.now(now_us);
        let is_logged = !self.reload.is_due
            && self.stepper.log_and_step(index, now, Input::ClearClients(clients), io);
        self.stepper.end_batch(io);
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

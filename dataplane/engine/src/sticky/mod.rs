//! Persistence, which keeps a client's address on one backend of a *sticky* pool.
//!
//! A client's connections hash to different shards. Each of them has its own replicated *entry* for
//! the client, with the [`Assignment`] that it used last. On every node, the entries of a client
//! refer to one cell of the ledger, which holds the latest of their assignments. Only the primary
//! decides by that cell, and it logs the result. A backup merely keeps its cells ready for a takeover.
//!
//! An entry is *held* by the client's connections, and is *idle* without any. The table has room for
//! the entries of all connections, so only idle entries are evicted. Those whose client has never
//! completed a handshake go first. The primary logs the entries that expire or are cleared.
//!
//! The IDs of the entries differ between replicas, so neither a step nor the log depends on them.

mod cells;
mod entries;
mod save;

pub(crate) use save::{ROWS_PER_SECTION, SaveCursor};

use crate::addr::Addr;
use crate::connections::NONE;
use crate::ledger::Assignment;
use crate::renumbering::PoolMap;
use crate::settings::{BackendConfig, Settings};
use crate::time::Instant;
use cells::Cells;
use entries::{Entries, Entry, IdleList};

/// A shard keeps this many idle entries for each connection that it can have.
const IDLE_PER_CONNECTION: usize = 8;
/// A shard has more idle entries than this only if it also has more connections.
const IDLE_LIMIT: usize = 1 << 17;

/// A client of a sticky pool, as one shard knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StickyClient {
    pub pool: u16,
    pub addr: Addr,
    /// The index of the client's backend, unless that has been removed or the client has none.
    pub backend: Option<u16>,
    /// The client's connections in this shard.
    pub connections: u32,
    /// When this shard forgets the client. `None` while it has connections.
    pub expires_at: Option<Instant>,
}

/// A sticky client's tie to its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Affinity {
    pub backend: u16,
    /// Whether the client has a connection there, in any shard.
    pub is_connected: bool,
}

/// A connection that may hold an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    Relayed(u32),
    Forwarded(u32),
}

impl Holder {
    fn index(self) -> usize {
        match self {
            Holder::Relayed(id) => 2 * id as usize,
            Holder::Forwarded(id) => 2 * id as usize + 1,
        }
    }

    fn at(index: usize) -> Holder {
        let id = (index / 2) as u32;
        if index.is_multiple_of(2) { Holder::Relayed(id) } else { Holder::Forwarded(id) }
    }
}

#[derive(Debug)]
struct StickyPool {
    index: u16,
    timeout_us: u64,
    /// The identity of each backend.
    backends: Vec<u32>,
    /// The idle entries, indexed by whether they are established.
    idle: [IdleList; 2],
}

/// A shard's entries for all of its sticky pools.
#[derive(Debug)]
pub(crate) struct StickyTable {
    entries: Entries,
    /// Sorted by their index.
    pools: Vec<StickyPool>,
    /// The entry of each connection, by [`Holder::index`].
    held: Vec<u32>,
    holders: usize,
    idle: usize,
    max_idle: usize,
    /// The highest version that any entry has had.
    last_version: u32,
    cells: Option<Cells>,
}

impl StickyTable {
    /// Returns `None` if no pool is sticky.
    pub fn new(config: &Settings) -> Option<Box<StickyTable>> {
        let pools = sticky_pools(config);
        if pools.is_empty() {
            return None;
        }

        let connections = config.max_connections as usize;
        let max_idle = (IDLE_PER_CONNECTION * connections).min(IDLE_LIMIT).max(connections);
        let max_holders = 2 * connections;
        Some(Box::new(StickyTable {
            entries: Entries::new(config, max_idle + max_holders),
            pools,
            held: Vec::with_capacity(max_holders),
            holders: 0,
            idle: 0,
            max_idle,
            last_version: 0,
            cells: None,
        }))
    }

    pub fn memory_bytes(&self) -> usize {
        self.entries.memory_bytes() + self.held.capacity() * size_of::<u32>()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the indices of the sticky pools.
    pub fn pools(&self) -> impl Iterator<Item = u16> {
        self.pools.iter().map(|pool| pool.index)
    }

    /// Returns the position of a pool among the sticky ones.
    fn position(&self, pool: u16) -> Option<usize> {
        self.pools.binary_search_by_key(&pool, |pool| pool.index).ok()
    }

    fn pool_of(&self, id: u32) -> &StickyPool {
        &self.pools[usize::from(self.entries[id].pool)]
    }

    pub fn find(&self, pool: u16, client: Addr) -> Option<u32> {
        self.entries.find(self.position(pool)? as u16, client)
    }

    pub fn held_by(&self, holder: Holder) -> Option<u32> {
        self.held.get(holder.index()).copied().filter(|&id| id != NONE)
    }

    /// Returns the client's entry, and makes the connection hold it. Returns `None` if the pool is not sticky.
    pub fn hold(&mut self, holder: Holder, pool: u16, client: Addr) -> Option<u32> {
        let position = self.position(pool)? as u16;
        if let Some(id) = self.held_by(holder) {
            return Some(id).filter(|&id| self.entries[id].pool == position);
        }

        let id = match self.entries.find(position, client) {
            Some(id) => {
                self.unlist(id);
                id
            }
            None => self.entries.insert(Entry::new(position, client))?,
        };
        self.entries[id].connections += 1;
        self.acquire_cell(id);

        self.set_held(holder, id);
        self.holders += 1;
        Some(id)
    }

    /// Passes a connection's hold, if it has one, to the connection that replaces it.
    pub fn transfer(&mut self, from: Holder, to: Holder) {
        if let Some(id) = self.held_by(from) {
            self.held[from.index()] = NONE;
            self.set_held(to, id);
        }
    }

    fn set_held(&mut self, holder: Holder, id: u32) {
        if self.held.len() <= holder.index() {
            self.held.resize(holder.index() + 1, NONE);
        }
        self.held[holder.index()] = id;
    }

    /// Ends a connection's hold, if it has one. Returns whether an established client was evicted.
    pub fn release(&mut self, holder: Holder, is_established: bool, now: Instant) -> bool {
        let Some(id) = self.held_by(holder) else { return false };
        self.held[holder.index()] = NONE;
        self.holders -= 1;

        let entry = &mut self.entries[id];
        entry.is_established |= is_established;
        entry.connections -= 1;
        if entry.connections > 0 {
            return false;
        }

        entry.idle_since = now;
        self.set_connected(id, None);
        self.list(id);
        self.evict_surplus()
    }

    /// Evicts the oldest entry of the pool that has the most, so that a busy pool spares a quiet one.
    fn evict_surplus(&mut self) -> bool {
        if self.idle <= self.max_idle {
            return false;
        }

        for is_established in [false, true] {
            let lists = self.pools.iter().map(|pool| &pool.idle[usize::from(is_established)]);
            if let Some(id) = lists.max_by_key(|list| list.len).and_then(IdleList::oldest) {
                self.remove_if_idle(id);
                return is_established;
            }
        }
        false
    }

    pub fn remove_if_idle(&mut self, id: u32) {
        if self.entries[id].connections == 0 {
            self.unlist(id);
            self.release_cell(id);
            self.entries.remove(id);
        }
    }

    fn list(&mut self, id: u32) {
        let entry = &self.entries[id];
        let lists = &mut self.pools[usize::from(entry.pool)].idle;
        lists[usize::from(entry.is_established)].append(&mut self.entries, id);
        self.idle += 1;
    }

    /// Removes an entry from its list, if it is idle.
    fn unlist(&mut self, id: u32) {
        let entry = &self.entries[id];
        if entry.connections == 0 {
            let lists = &mut self.pools[usize::from(entry.pool)].idle;
            lists[usize::from(entry.is_established)].unlink(&mut self.entries, id);
            self.idle -= 1;
        }
    }

    /// Returns the index that the backend of an assignment has in the entry's pool.
    pub fn backend_of(&self, id: u32, assignment: Assignment) -> Option<u16> {
        let mut backends = self.pool_of(id).backends.iter();
        backends.position(|&backend| backend == assignment.backend).map(|index| index as u16)
    }

    fn identity(&self, id: u32, backend: Option<u16>) -> u32 {
        let backends = &self.pool_of(id).backends;
        backend.and_then(|backend| backends.get(usize::from(backend)).copied()).unwrap_or(0)
    }

    /// Stores the primary's decision.
    pub fn record(&mut self, id: u32, backend: Option<u16>, version: u32) {
        self.entries[id].assignment = Assignment { version, backend: self.identity(id, backend) };
        self.last_version = self.last_version.max(version);
        self.merge_into_cell(id);
        self.note_connections(id);
    }

    /// Records that an entry's connections, if it has any, use its backend.
    pub fn note_connections(&mut self, id: u32) {
        let entry = &self.entries[id];
        self.set_connected(id, (entry.connections > 0).then_some(entry.assignment.backend));
    }

    pub fn affinity(&self, id: u32, assignment: Assignment) -> Option<Affinity> {
        let backend = self.backend_of(id, assignment)?;
        Some(Affinity { backend, is_connected: self.is_connected(id, assignment.backend) })
    }

    /// Returns the pool and the address of each idle entry whose time is over.
    pub fn expired(&self, now: Instant) -> impl Iterator<Item = (u16, Addr)> {
        self.pools.iter().flat_map(move |pool| {
            let is_over = move |entry: &&Entry| entry.idle_since.plus_us(pool.timeout_us) <= now;
            let lists = pool.idle.iter();
            let over = lists.flat_map(move |list| list.iter(&self.entries).take_while(is_over));
            over.map(|entry| (pool.index, entry.client))
        })
    }

    /// Returns one item for each ID from `first` on. A step must not call this.
    pub fn clients(&self, first: u32) -> impl Iterator<Item = Option<StickyClient>> {
        (first..self.entries.ids().end).map(|id| {
            let entry = self.entries.get(id)?;
            let pool = self.pool_of(id);
            Some(StickyClient {
                pool: pool.index,
                addr: entry.client,
                backend: self.backend_of(id, self.latest(id)),
                connections: entry.connections,
                expires_at: (entry.connections == 0)
                    .then(|| entry.idle_since.plus_us(pool.timeout_us)),
            })
        })
    }

    /// Switches to new pools, and forgets the clients of those that are gone or no longer sticky.
    pub fn reload(&mut self, config: &Settings, old_to_new: &PoolMap) {
        let old_pools = std::mem::replace(&mut self.pools, sticky_pools(config));
        let mut predecessors = vec![None; self.pools.len()];
        let mut successors = Vec::new();
        for (old_position, old) in old_pools.into_iter().enumerate() {
            let matched = old_to_new.get(old.index.into());
            let position = matched.and_then(|matched| self.position(matched.index as u16));
            let position = position.filter(|&position| predecessors[position].is_none());
            if let Some(position) = position {
                self.pools[position].idle = old.idle;
                predecessors[position] = Some(old_position);
            }
            successors.push(position.map(|position| position as u16));
        }

        if (0..).zip(&successors).any(|(old, new)| *new != Some(old)) {
            self.renumber(&successors);
        }
        self.rebind(config, &predecessors);
    }

    fn renumber(&mut self, successors: &[Option<u16>]) {
        for id in self.entries.ids() {
            let Some(entry) = self.entries.get(id) else { continue };
            if let Some(position) = successors[usize::from(entry.pool)] {
                self.entries[id].pool = position;
                continue;
            }

            self.holders -= entry.connections as usize;
            self.idle -= usize::from(entry.connections == 0);
            self.release_cell(id);
            self.entries.remove(id);
        }

        for id in self.held.iter_mut().filter(|id| self.entries.get(**id).is_none()) {
            *id = NONE;
        }
    }

    /// Returns the connections that hold an entry.
    pub fn holders(&self) -> impl Iterator<Item = Holder> {
        (0..self.held.len()).filter(|&index| self.held[index] != NONE).map(Holder::at)
    }
}

fn sticky_pools(config: &Settings) -> Vec<StickyPool> {
    let sticky = (0..=u16::MAX).zip(&config.pools).filter(|(_, pool)| pool.is_sticky());
    let pools = sticky.map(|(index, pool)| StickyPool {
        index,
        timeout_us: pool.sticky_us,
        backends: pool.backends.iter().map(BackendConfig::identity).collect(),
        idle: [IdleList::EMPTY; 2],
    });
    pools.collect()
}

//! Where a shard's forwarded connections are found, by the flows at both ends.

use super::super::Shard;
use super::account::Account;
use super::{Forwarded, Origin};
use crate::addr::Flow;
use crate::config::Config;
use crate::hash::flow_hash;
use crate::table::FlowTable;
use crate::tcp::isn;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;

/// The state of so many connections stays in a core's cache.
const CACHED_CONNECTIONS: usize = 1000;

/// A shard's forwarded connections.
#[derive(Debug)]
pub(in crate::shard) struct ForwardTable {
    pub(super) connections: Vec<Option<Forwarded>>,
    /// What each of them has carried.
    pub(super) accounts: Vec<Account>,
    /// Places without a connection, the next to be used last.
    pub(super) vacant: Vec<u32>,
    pub(super) most: usize,
    /// By the flows of both ends: twice the number of the connection, and one more for its server's.
    flows: FlowTable,
}

impl ForwardTable {
    /// Takes memory only if a pool is forwarded to.
    pub fn new(config: &Config) -> ForwardTable {
        let most = if config.forwards() { config.max_connections as usize } else { 0 };
        ForwardTable::with_room(config, most)
    }

    /// A table for `most` connections.
    pub fn with_room(config: &Config, most: usize) -> ForwardTable {
        ForwardTable {
            connections: Vec::with_capacity(most),
            accounts: Vec::with_capacity(most),
            vacant: Vec::with_capacity(most),
            most,
            flows: FlowTable::with_capacity(2 * most, isn::table_secret(&config.isn_key)),
        }
    }

    /// Takes memory if the first pool is forwarded to since a reload.
    pub fn reload(&mut self, config: &Config) {
        if self.most == 0 {
            *self = ForwardTable::new(config);
        }
    }

    /// How many connections there can be.
    pub fn capacity(&self) -> usize {
        self.most
    }

    /// Bytes of memory that it takes.
    pub fn memory_bytes(&self) -> usize {
        let place = size_of::<Option<Forwarded>>() + size_of::<Account>() + size_of::<u32>();
        let places = self.most * place;
        if self.most > 0 { places + self.flows.memory_bytes() } else { 0 }
    }

    /// Whether there is, or was, any connection.
    pub fn is_used(&self) -> bool {
        !self.connections.is_empty()
    }

    pub fn has_room(&self) -> bool {
        !self.vacant.is_empty() || self.connections.len() < self.most
    }

    /// Those that are not closed.
    pub fn open(&self) -> impl Iterator<Item = &Forwarded> {
        self.connections.iter().flatten().filter(|connection| !connection.closed)
    }

    /// For all but their flows.
    pub fn all_mut(&mut self) -> impl Iterator<Item = &mut Forwarded> {
        self.connections.iter_mut().flatten()
    }

    /// For all but its flows.
    pub fn get_mut(&mut self, id: u32) -> Option<&mut Forwarded> {
        self.connections.get_mut(id as usize)?.as_mut()
    }

    pub(super) fn find(&self, hash: u32, flow: &Flow) -> Option<Origin> {
        if self.flows.is_empty() {
            return None;
        }
        self.flows.find(hash, flow, |half| self.flow(half) == Some(flow)).map(origin)
    }

    /// The flow that this entry of the table stands for.
    #[inline(always)]
    fn flow(&self, half: u32) -> Option<&Flow> {
        let connection = self.connections.get(half as usize / 2)?.as_ref()?;
        Some(if half.is_multiple_of(2) { &connection.client } else { &connection.server })
    }

    /// The number of a new connection; `None` without room.
    pub fn insert(&mut self, connection: Forwarded) -> Option<u32> {
        let id = match self.vacant.pop() {
            Some(id) => id,
            None if self.connections.len() == self.most => return None,
            None => {
                self.connections.push(None);
                self.connections.len() as u32 - 1
            }
        };
        self.put(id, connection);
        Some(id)
    }

    /// Puts a connection where [`take`](Self::take) has left none.
    pub fn put(&mut self, id: u32, connection: Forwarded) {
        self.connections[id as usize] = Some(connection);
        for (half, flow) in connection.halves(id) {
            let inserted = self.flows.insert(flow_hash(&flow), &flow, half);
            assert!(inserted.is_ok(), "the table has room for both ends of all connections");
        }
    }

    /// Takes a connection out. Its place is free once it is [vacated](Self::vacate).
    pub fn take(&mut self, id: u32) -> Option<Forwarded> {
        let connection = self.connections.get_mut(id as usize)?.take()?;
        for (half, flow) in connection.halves(id) {
            self.flows.remove(flow_hash(&flow), &flow, half);
        }
        Some(connection)
    }

    pub fn vacate(&mut self, id: u32) {
        self.vacant.push(id);
    }
}

#[inline(always)]
fn origin(half: u32) -> Origin {
    Origin { id: half / 2, from_server: half % 2 == 1 }
}

impl Shard {
    /// Whether any connection is forwarded.
    #[inline(always)]
    #[must_use]
    pub fn has_forwarded(&self) -> bool {
        !self.forwarding.flows.is_empty()
    }

    /// How many are.
    #[must_use]
    pub fn forwarded_count(&self) -> usize {
        self.forwarding.connections.len() - self.forwarding.vacant.len()
    }

    /// Numbers that forwarded connections have or had, and how many there can be.
    #[must_use]
    pub fn forwarded_places(&self) -> (usize, usize) {
        (self.forwarding.connections.len(), self.forwarding.most)
    }

    /// The forwarded connection with this number.
    #[inline(always)]
    #[must_use]
    pub fn forwarded(&self, id: u32) -> Option<&Forwarded> {
        self.forwarding.connections.get(id as usize)?.as_ref()
    }

    /// The forwarded connection that a plain segment is of.
    #[inline(always)]
    #[must_use]
    pub fn forwarded_of_plain(&self, segment: &Plain<'_>) -> Option<(Origin, &Forwarded)> {
        if !self.has_forwarded() {
            return None;
        }
        let found = self.forwarding.flows.find_plain(
            segment,
            #[inline(always)]
            |half| matches!(self.forwarding.flow(half), Some(flow) if segment.is_of(flow)),
        );
        let origin = origin(found?);
        Some((origin, self.forwarded(origin.id)?))
    }

    /// The same for any segment.
    #[must_use]
    pub fn forwarded_of(&self, segment: &Segment<'_>) -> Option<Origin> {
        self.forwarding.find(segment.hash, &segment.flow)
    }

    /// Whether a core's cache is too small for the forwarded connections.
    #[inline]
    #[must_use]
    pub fn has_many_forwarded(&self) -> bool {
        self.forwarding.flows.len() > 2 * CACHED_CONNECTIONS
    }

    /// Has the cache fetch where the connection of a segment is looked for; says where that is.
    #[inline(always)]
    #[must_use]
    pub fn seek_forwarded(&self, segment: &Plain<'_>, prefetch: impl Fn(*const u8)) -> u32 {
        self.forwarding.flows.seek(segment, prefetch)
    }

    /// Has it fetch the connection that most likely is there, and gives its number.
    #[inline(always)]
    pub fn fetch_forwarded(&self, place: u32, prefetch: impl Fn(*const u8)) -> Option<u32> {
        let id = self.forwarding.flows.likely(place)? / 2;
        let first = std::ptr::from_ref(self.forwarding.connections.get(id as usize)?).cast::<u8>();
        prefetch(first);
        prefetch(first.wrapping_add(size_of::<Option<Forwarded>>() / 2));
        prefetch(first.wrapping_add(size_of::<Option<Forwarded>>() - 1));
        Some(id)
    }

    /// Where a router's error about a segment of this flow goes, if that was forwarded.
    #[must_use]
    pub fn way_back(&self, flow: &Flow) -> Option<&Flow> {
        let Origin { id, from_server } = self.forwarding.find(flow_hash(flow), flow)?;
        let connection = self.forwarded(id)?;
        Some(if from_server { &connection.client } else { &connection.server })
    }

    pub(crate) fn is_forwarded(&self, flow: &Flow) -> bool {
        self.forwarding.find(flow_hash(flow), flow).is_some()
    }
}

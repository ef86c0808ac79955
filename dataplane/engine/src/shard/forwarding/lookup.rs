//! How the worker finds the forwarded connection of a packet.

use super::super::Shard;
use super::connection::{Forwarded, Origin};
use super::table::origin;
use crate::addr::{Addr, Flow};
use crate::hash::flow_hash;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;

/// The state of this many connections fits into a core's cache.
const CACHED_CONNECTIONS: usize = 1000;

impl Shard {
    /// Whether any connection is forwarded.
    #[inline(always)]
    #[must_use]
    pub fn has_forwarded(&self) -> bool {
        !self.forwarding.flows().is_empty()
    }

    /// How many connections are forwarded.
    #[must_use]
    pub fn forwarded_count(&self) -> usize {
        self.forwarding.count()
    }

    /// How many entries have ever been used, and the capacity.
    #[must_use]
    pub fn forwarded_places(&self) -> (usize, usize) {
        (self.forwarding.all().len(), self.forwarding.capacity())
    }

    /// The forwarded connection with this number.
    #[inline(always)]
    #[must_use]
    pub fn forwarded(&self, id: u32) -> Option<&Forwarded> {
        self.forwarding.all().get(id as usize)?.as_ref()
    }

    /// The forwarded connection of a plain segment.
    #[inline(always)]
    #[must_use]
    pub fn forwarded_of_plain(&self, segment: &Plain<'_>) -> Option<(Origin, &Forwarded)> {
        if !self.has_forwarded() {
            return None;
        }
        let found = self.forwarding.flows().find_fast_path(
            segment,
            #[inline(always)]
            |entry| matches!(self.forwarding.flow(entry), Some(flow) if segment.is_of(flow)),
        );
        let origin = origin(found?);
        Some((origin, self.forwarded(origin.id)?))
    }

    /// The same for any segment.
    #[must_use]
    pub fn forwarded_of(&self, segment: &Segment<'_>) -> Option<Origin> {
        self.forwarding.find(segment.hash, &segment.flow)
    }

    /// The same for a flow, whose `local` is an address of the node.
    #[must_use]
    pub fn forwarded_of_flow(&self, flow: &Flow) -> Option<Origin> {
        self.forwarding.find(flow_hash(flow), flow)
    }

    /// Whether a core's cache is too small for the forwarded connections.
    #[inline]
    #[must_use]
    pub fn has_many_forwarded(&self) -> bool {
        self.forwarding.flows().len() > 2 * CACHED_CONNECTIONS
    }

    /// Prefetches the table bucket of a segment, and returns its key.
    #[inline(always)]
    #[must_use]
    pub fn seek_forwarded(&self, segment: &Plain<'_>, prefetch: impl Fn(*const u8)) -> u32 {
        self.forwarding.flows().prefetch_bucket(segment, prefetch)
    }

    /// Prefetches the likeliest connection for that key, and returns its number.
    #[inline(always)]
    pub fn fetch_forwarded(&self, key: u32, prefetch: impl Fn(*const u8)) -> Option<u32> {
        let id = self.forwarding.flows().likely_id(key)? / 2;
        let first = std::ptr::from_ref(self.forwarding.all().get(id as usize)?).cast::<u8>();
        prefetch(first);
        prefetch(first.wrapping_add(size_of::<Option<Forwarded>>() / 2));
        prefetch(first.wrapping_add(size_of::<Option<Forwarded>>() - 1));
        Some(id)
    }

    /// The flow on which to pass back an ICMP error about a forwarded segment.
    #[must_use]
    pub fn way_back(&self, flow: &Flow) -> Option<&Flow> {
        let Origin { id, from_server: from_backend } = self.forwarded_of_flow(flow)?;
        let connection = self.forwarded(id)?;
        Some(if from_backend { &connection.client } else { &connection.server })
    }

    pub(crate) fn is_forwarded(&self, flow: &Flow) -> bool {
        self.forwarded_of_flow(flow).is_some()
    }

    /// The server of a direct connection, which must get the ICMP errors about its answers.
    #[must_use]
    pub fn direct_server(&self, client: &Flow) -> Option<Addr> {
        let connection = self.forwarded(self.forwarded_of_flow(client)?.id)?;
        connection.direct.then_some(connection.server.remote.addr)
    }
}

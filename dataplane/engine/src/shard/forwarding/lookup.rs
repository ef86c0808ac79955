//! Lookups that the worker uses to find a packet's forwarded connection.

use super::super::Shard;
use crate::addr::{Addr, Flow};
use crate::forwarded::origin;
use crate::forwarded::{Forwarded, Origin};
use crate::hash::flow_hash;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;

/// Number of connections whose state fits in a core's cache.
const CACHED_CONNECTIONS: usize = 1000;

impl Shard {
    #[inline(always)]
    #[must_use]
    pub fn has_forwarded(&self) -> bool {
        !self.forwarding.flows().is_empty()
    }

    #[must_use]
    pub fn forwarded_count(&self) -> usize {
        self.forwarding.count()
    }

    /// Returns the number of table entries that have ever been used, and the table's capacity.
    #[must_use]
    pub fn forwarded_places(&self) -> (usize, usize) {
        (self.forwarding.all().len(), self.forwarding.capacity())
    }

    #[inline(always)]
    #[must_use]
    pub fn forwarded(&self, id: u32) -> Option<&Forwarded> {
        self.forwarding.get(id)
    }

    /// Looks up the forwarded connection of a common-case segment.
    #[inline(always)]
    #[must_use]
    pub fn forwarded_of_plain(&self, segment: &Plain<'_>) -> Option<(Origin, &Forwarded)> {
        if !self.has_forwarded() {
            return None;
        }
        let found = self.forwarding.flows().find_common_case(
            segment,
            #[inline(always)]
            |entry| matches!(self.forwarding.flow(entry), Some(flow) if segment.is_of(flow)),
        );
        let origin = origin(found?);
        Some((origin, self.forwarded(origin.id)?))
    }

    #[must_use]
    pub fn forwarded_of(&self, segment: &Segment<'_>) -> Option<Origin> {
        self.forwarding.find(segment.hash, &segment.flow)
    }

    /// Looks up the forwarded connection of a flow whose `local` endpoint is an address of this node.
    #[must_use]
    pub fn forwarded_of_flow(&self, flow: &Flow) -> Option<Origin> {
        self.forwarding.find(flow_hash(flow), flow)
    }

    /// Returns whether the forwarded connections are too numerous to fit in a core's cache.
    #[inline]
    #[must_use]
    pub fn has_many_forwarded(&self) -> bool {
        self.forwarding.flows().len() > 2 * CACHED_CONNECTIONS
    }

    /// Prefetches the flow table bucket for a segment, and returns its key.
    #[inline(always)]
    #[must_use]
    pub fn seek_forwarded(&self, segment: &Plain<'_>, prefetch: impl Fn(*const u8)) -> u32 {
        self.forwarding.flows().prefetch_bucket(segment, prefetch)
    }

    /// Prefetches the connection most likely to match a key from `seek_forwarded`, and returns its ID.
    #[inline(always)]
    pub fn fetch_forwarded(&self, key: u32, prefetch: impl Fn(*const u8)) -> Option<u32> {
        self.likely_forwarded(key, prefetch).map(|origin| origin.id)
    }

    /// Like [`fetch_forwarded`](Self::fetch_forwarded), but also returns the direction. Different flows can have the
    /// same key, so the caller must compare the connection's flow with the segment.
    #[inline(always)]
    pub fn likely_forwarded(&self, key: u32, prefetch: impl Fn(*const u8)) -> Option<Origin> {
        let origin = origin(self.forwarding.flows().likely_id(key)?);
        let first = std::ptr::from_ref(self.forwarding.all().get(origin.id as usize)?).cast::<u8>();
        prefetch(first);
        prefetch(first.wrapping_add(size_of::<Option<Forwarded>>() / 2));
        prefetch(first.wrapping_add(size_of::<Option<Forwarded>>() - 1));
        Some(origin)
    }

    /// Returns the flow on which to forward an ICMP error to the sender of the segment that caused it.
    #[must_use]
    pub fn way_back(&self, flow: &Flow) -> Option<&Flow> {
        let Origin { id, from_server: from_backend } = self.forwarded_of_flow(flow)?;
        let connection = self.forwarded(id)?;
        Some(if from_backend { &connection.client } else { &connection.server })
    }

    /// Returns the backend of a direct connection. ICMP errors caused by its responses must be forwarded to it.
    #[must_use]
    pub fn direct_server(&self, client: &Flow) -> Option<Addr> {
        let connection = self.forwarded(self.forwarded_of_flow(client)?.id)?;
        connection.direct.then_some(connection.server.remote.addr)
    }
}

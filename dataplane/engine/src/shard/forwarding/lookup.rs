//! Lookups that the worker uses to find a packet's forwarded connection.

use super::super::Shard;
use crate::addr::Flow;
use crate::forwarded::origin;
use crate::forwarded::{Forwarded, Origin};
use crate::hash::flow_hash;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;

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
    pub fn forwarded_entries(&self) -> (usize, usize) {
        (self.forwarding.all().len(), self.forwarding.capacity())
    }

    #[inline(always)]
    #[must_use]
    pub fn forwarded(&self, id: u32) -> Option<&Forwarded> {
        self.forwarding.get(id)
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

    /// Prefetches the flow table bucket for a segment, and returns its key.
    #[inline(always)]
    #[must_use]
    pub fn seek_forwarded(&self, segment: &Plain<'_>, prefetch: impl Fn(*const u8)) -> u32 {
        self.forwarding.flows().prefetch_bucket(segment, prefetch)
    }

    /// Prefetches the connection most likely to match a key from `seek_forwarded`. Different flows can have the same
    /// key, so the caller must compare the connection's flow with the segment.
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
    pub fn return_flow(&self, flow: &Flow) -> Option<&Flow> {
        let Origin { id, from_backend } = self.forwarded_of_flow(flow)?;
        let connection = self.forwarded(id)?;
        Some(if from_backend { &connection.client } else { &connection.backend })
    }
}

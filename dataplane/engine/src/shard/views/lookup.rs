//! Finds the connection of a packet before its step, and prefetches it.

use super::ConnectionsView;
use crate::connections::{NONE, Slot};
use crate::shard::{NO_SLOT, Shard};
use crate::tcp::path;
use crate::wire::icmp_error::IcmpError;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;

/// Number of connections whose state fits in a core's cache.
const CACHED_CONNECTIONS: usize = 1000;

const LINE_BYTES: usize = 64;

/// A position in a shard's flow table, used for prefetching.
#[derive(Clone, Copy, Debug)]
pub struct TablePosition(u32);

impl ConnectionsView<'_> {
    /// Returns whether [`Input::Icmp`](crate::shard::Input::Icmp) would change the state, in which case the error must be logged.
    #[must_use]
    pub fn accepts_error(self, error: &IcmpError) -> bool {
        let slot = self.shard.slots.find_flow(&error.flow).and_then(|id| self.shard.slots.get(id));
        slot.is_some_and(|slot| path::accepts(&slot.tcb, &self.shard.shared.sent, error))
    }

    /// Looks up each segment's connection before the step. Returns whether any segment is unmatched
    /// ([`Segment::is_unmatched`]).
    #[must_use]
    pub fn look_up(self, segments: &mut [Segment<'_>]) -> bool {
        let mut any_unknown = false;
        for segment in segments {
            segment.slot_hint = self.shard.slots.find(segment).unwrap_or(NONE);
            any_unknown |= segment.slot_hint == NONE;
        }
        any_unknown
    }

    /// Returns the slot of a common-case segment's connection.
    #[inline(always)]
    #[must_use]
    pub fn find_plain(self, segment: &Plain<'_>) -> Option<u32> {
        self.shard
            .slots
            .table()
            .find_common_case(segment, |id| self.shard.slots.matches_common_case(id, segment))
    }

    /// Returns the slot of a segment's connection, or [`NO_SLOT`], and its service if it has one.
    #[must_use]
    pub fn locate(self, segment: &Segment<'_>) -> (u32, Option<u16>) {
        match self.shard.slots.find(segment) {
            Some(id) => (
                id,
                self.shard.slots.tcb(id).map(|tcb| self.shard.files.current_version(tcb.service)),
            ),
            None => (NO_SLOT, self.shard.config.service_at(segment.flow.local)),
        }
    }

    /// Returns whether the shard has too many connections for a core's cache. If so, the caller should prefetch each
    /// burst with [`seek`](Self::seek) and [`prefetch_connections`].
    #[inline]
    #[must_use]
    pub fn is_large(self) -> bool {
        self.shard.slots.table().len() > CACHED_CONNECTIONS
    }

    /// Prefetches the flow table bucket of a segment's connection.
    #[inline(always)]
    #[must_use]
    pub fn seek(self, segment: &Plain<'_>, prefetch: impl Fn(*const u8)) -> TablePosition {
        TablePosition(self.shard.slots.table().prefetch_bucket(segment, prefetch))
    }
}

/// Prefetches the connections at the given table positions, then their buffers.
#[inline]
pub fn prefetch_connections<'s>(
    positions: impl Iterator<Item = (&'s Shard, TablePosition)> + Clone,
    prefetch: impl Fn(*const u8),
) {
    let slot_at = |(shard, position): (&'s Shard, TablePosition)| {
        let id = shard.slots.table().likely_id(position.0)?;
        Some((shard, shard.slots.all().get(id as usize)?))
    };
    for (_, slot) in positions.clone().filter_map(slot_at) {
        let first = std::ptr::from_ref(slot).cast::<u8>();
        let lines = (0..size_of::<Option<Slot>>() + LINE_BYTES).step_by(LINE_BYTES);
        lines.for_each(|offset| prefetch(first.wrapping_add(offset)));
    }
    for (shard, slot) in positions.filter_map(slot_at) {
        if let Some(Slot { tcb, .. }) = slot {
            tcb.send.prefetch(&shard.shared.buffers, &prefetch);
            tcb.sent.prefetch_head(&shard.shared.sent, &prefetch);
        }
    }
}

//! Steps that take raw packets as input. The worker looks up a packet's connection on arrival, and the step parses the
//! packet in place.

use super::{NONE, Shard, Slot};
use crate::connections::connections;
use crate::egress::Egress;
use crate::tcp::predict::Expected;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;
use crate::wire::{Checksums, Malformed};

/// Sentinel slot for a packet whose connection was not found.
pub const NO_SLOT: u32 = NONE;
/// Number of connections whose state fits in a core's cache.
const CACHED_CONNECTIONS: usize = 1000;

const LINE_BYTES: usize = 64;

/// A position in a shard's flow table, used for prefetching.
#[derive(Clone, Copy, Debug)]
pub struct Place(u32);

/// An input packet for a step.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    /// An IP packet that contains a TCP segment. Its checksums must be valid.
    pub packet: &'a [u8],
    /// The connection's slot as returned by [`Shard::find_plain`], or [`NO_SLOT`]. This hint may be stale.
    pub slot: u32,
}

impl Shard {
    /// Returns the slot of a common-case segment's connection.
    #[inline(always)]
    #[must_use]
    pub fn find_plain(&self, segment: &Plain<'_>) -> Option<u32> {
        self.slots
            .table()
            .find_common_case(segment, |id| self.slots.matches_common_case(id, segment))
    }

    /// Returns the slot of a segment's connection, or [`NO_SLOT`], and its service if it has one.
    #[must_use]
    pub fn locate(&self, segment: &Segment<'_>) -> (u32, Option<u16>) {
        match self.slots.find(segment) {
            Some(id) => (id, self.slots.tcb(id).map(|tcb| self.files.current_version(tcb.service))),
            None => (NO_SLOT, self.config.service_at(segment.flow.local)),
        }
    }

    /// Returns whether the shard has too many connections for a core's cache. If so, the caller should prefetch each
    /// burst with [`seek`](Self::seek) and [`fetch_all`](Self::fetch_all).
    #[inline]
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.slots.table().len() > CACHED_CONNECTIONS
    }

    /// Prefetches the flow table bucket of a segment's connection.
    #[inline(always)]
    #[must_use]
    pub fn seek(&self, segment: &Plain<'_>, prefetch: impl Fn(*const u8)) -> Place {
        Place(self.slots.table().prefetch_bucket(segment, prefetch))
    }

    /// Prefetches the connections at the given table positions, then their buffers.
    #[inline]
    pub fn fetch_all<'s>(
        positions: impl Iterator<Item = (&'s Shard, Place)> + Clone,
        prefetch: impl Fn(*const u8),
    ) {
        let slot_at = |(shard, position): (&'s Shard, Place)| {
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

    /// Stops at the first malformed packet, but still sends.
    pub(super) fn step<E: Egress>(
        &mut self,
        arrivals: &[Arrival<'_>],
        egress: &mut E,
    ) -> Result<(), Malformed> {
        let mut budget = self.config.max_packets_per_step;
        connections!(self).fire_timers();
        let result = arrivals
            .iter()
            .try_for_each(|arrival| self.receive_packet(arrival, egress, &mut budget));
        connections!(self).wake_starved();
        self.send_all(egress, budget);
        result
    }

    #[inline(always)]
    fn receive_packet<E: Egress>(
        &mut self,
        arrival: &Arrival<'_>,
        egress: &mut E,
        budget: &mut u32,
    ) -> Result<(), Malformed> {
        if let Some(segment) = Plain::read(arrival.packet) {
            let known =
                Some(arrival.slot).filter(|&id| self.slots.matches_common_case(id, &segment));
            if let Some(id) = known.or_else(|| self.find_plain(&segment)) {
                let expected = Expected::from_common_case(&segment);
                if !expected.is_some_and(|segment| self.try_predicted(id, &segment)) {
                    self.receive_general(&segment.segment(), Some(id), egress, budget);
                }
                return Ok(());
            }
        }
        let segment = Segment::parse(arrival.packet, Checksums::Trusted)?;
        let found = self.slots.find(&segment);
        self.receive_general(&segment, found, egress, budget);
        Ok(())
    }

    /// Disables header prediction, so that tests can verify that it does not affect any result.
    pub fn disable_prediction(&mut self) {
        self.shared.prediction_disabled = true;
    }
}

//! Steps that read their segments from packets. The worker looks up a packet's connection when it
//! arrives, and the step reads the packet in place.

use super::{NONE, Shard, Slot};
use crate::egress::Egress;
use crate::tcp::predict::Expected;
use crate::time::Instant;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;
use crate::wire::{Checksums, Malformed};

/// No connection was found.
pub const NO_SLOT: u32 = NONE;
/// The state of this many connections stays in a core's cache.
const CACHED_CONNECTIONS: usize = 1000;

/// Bytes that a cache fetches at once.
const LINE_BYTES: usize = 64;

/// Where a shard looks for a connection.
#[derive(Clone, Copy, Debug)]
pub struct Place(u32);

/// A packet for a step.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    /// An L3 packet with a TCP segment in it, whose checksums are right.
    pub packet: &'a [u8],
    /// The slot of its connection, as [`Shard::find_plain`] gave it, or [`NO_SLOT`]; a hint that
    /// may be outdated.
    pub slot: u32,
}

impl Shard {
    /// The slot of a segment's connection.
    #[inline(always)]
    #[must_use]
    pub fn find_plain(&self, segment: &Plain<'_>) -> Option<u32> {
        self.slots.table().find_fast_path(segment, |id| self.slots.matches_fast_path(id, segment))
    }

    /// Whether its connections exceed a core's cache. If so, prefetch each burst with
    /// [`seek`](Self::seek) and [`fetch_all`](Self::fetch_all).
    #[inline]
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.slots.table().len() > CACHED_CONNECTIONS
    }

    /// Prefetches the table bucket of a segment's connection.
    #[inline(always)]
    #[must_use]
    pub fn seek(&self, segment: &Plain<'_>, prefetch: impl Fn(*const u8)) -> Place {
        Place(self.slots.table().prefetch_bucket(segment, prefetch))
    }

    /// Prefetches the connections at these places, then their buffers.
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

    /// The same as [`step`](Self::step).
    ///
    /// # Errors
    /// A packet is malformed or not TCP. Later packets are not processed.
    pub fn step_packets<'a, E: Egress>(
        &mut self,
        now: Instant,
        mut packets: impl Iterator<Item = Arrival<'a>>,
        egress: &mut E,
    ) -> Result<(), Malformed> {
        let mut budget = self.config.max_packets_per_step;
        self.now = self.now.max(now);
        self.fire_timers();
        let result =
            packets.try_for_each(|arrival| self.receive_packet(&arrival, egress, &mut budget));
        self.wake_starved();
        self.send_all(egress, &mut budget);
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
            let known = Some(arrival.slot).filter(|&id| self.slots.matches_fast_path(id, &segment));
            if let Some(id) = known.or_else(|| self.find_plain(&segment)) {
                let expected = Expected::from_fast_path(&segment);
                if !expected.is_some_and(|segment| self.try_fast_path(id, &segment)) {
                    self.receive_slow_path(&segment.segment(), Some(id), egress, budget);
                }
                return Ok(());
            }
        }
        let segment = Segment::parse(arrival.packet, Checksums::Trusted)?;
        let found = self.slots.find(&segment);
        self.receive_slow_path(&segment, found, egress, budget);
        Ok(())
    }

    /// Disables the fast path, which must not change any result. For tests.
    #[doc(hidden)]
    pub fn take_general_way(&mut self) {
        self.shared.fast_path_disabled = true;
    }
}

//! Forwards established connections while the node is otherwise silent, because it cannot confirm its role, and
//! stops the pools that must have only one primary.
//!
//! Nothing is logged, and no timer runs. The tracker follows the packets, and catches up with the shard once the node
//! serves again.

use contract::Path;
use engine::settings::PoolSettings;
use engine::shard::{Origin, Shard};
use engine::wire::icmp_error::IcmpError;
use engine::wire::segment::Segment;
use engine::wire::{Checksums, ethernet};

use super::late_bound::{client_side, quoted_seq};
use super::tracker::Observed;
use crate::io::Io;
use crate::nic::{Frame, Nic};
use crate::replica::shards::Slot;
use crate::replica::{Replica, Stepper};

impl<N: Nic> Stepper<N> {
    /// Forwards a verified segment if it continues an established connection, and drops it otherwise.
    pub(in crate::replica) fn forward_while_silent(
        &mut self,
        now_us: u64,
        hash: u32,
        frame: N::Frame,
        io: &mut Io<N>,
    ) {
        let shard = self.shards.of_hash(hash);
        let owner = self.shards.owner_of(shard);
        if owner != io.index {
            return io.hand_off(owner, Path::Lan, frame);
        }

        if let Some(slot) = self.shards.slot_mut(shard)
            && let Some(origin) = slot.continued_by(now_us, &frame.bytes()[ethernet::HEADER_LEN..])
        {
            slot.forward_tracked(now_us, self.ownership.source, origin, false, frame, io);
        } else {
            io.counters.drop_not_serving += 1;
        }
    }

    /// Takes the connections of single-writer pools back from the kernel, which keeps forwarding all others.
    #[cold]
    pub(in crate::replica) fn reclaim_writers(&mut self, now_us: u64) {
        for slot in &mut self.shards.slots {
            let has_writers =
                slot.shard.pools().settings().iter().any(PoolSettings::has_single_writer);
            if !has_writers || !slot.tracker.offloads() {
                continue;
            }

            let (entries, _) = slot.shard.forwarded().entries();
            for id in 0..entries as u32 {
                if slot.leads_to_writer(id) {
                    slot.tracker.reclaim(now_us, id);
                }
            }
        }
    }
}

impl<N: Nic> Replica<N> {
    /// Returns whether the directive has stopped any pools, or some are held.
    #[inline]
    pub(crate) fn stops_pools(&self) -> bool {
        self.directive.stops_writers || !self.decisions.held().is_empty()
    }

    /// Returns a verified segment, unless it is for a stopped pool, or another worker must decide that.
    #[inline]
    pub(crate) fn unless_stopped(
        &self,
        hash: u32,
        frame: N::Frame,
        io: &mut Io<N>,
    ) -> Option<N::Frame> {
        if self.stops_pools() { self.drop_if_for_writer(hash, frame, io) } else { Some(frame) }
    }

    #[cold]
    fn drop_if_for_writer(&self, hash: u32, frame: N::Frame, io: &mut Io<N>) -> Option<N::Frame> {
        let shard = self.stepper.shards.of_hash(hash);
        let owner = self.stepper.shards.owner_of(shard);
        if owner != io.index {
            io.hand_off(owner, Path::Lan, frame);
            return None;
        }

        let segment = Segment::parse(&frame.bytes()[ethernet::HEADER_LEN..], Checksums::Trusted);
        if let (Ok(segment), Some(slot)) = (segment, self.stepper.shards.slot(shard))
            && !slot.shard.pools().is_fed_by(&segment, |pool| self.is_stopped(&slot.shard, pool))
        {
            return Some(frame);
        }
        io.counters.drop_not_serving += 1;
        None
    }

    fn is_stopped(&self, shard: &Shard, pool: u16) -> bool {
        let has_writer = |config: &PoolSettings| config.has_single_writer() || config.is_stateful();
        let held = self.decisions.held();

        // During a reload, the indices of the held pools are valid in only some shards.
        let stops_writers = self.directive.stops_writers || self.reload.is_due && !held.is_empty();
        held.contains(&pool)
            || stops_writers
                && shard.pools().settings().get(usize::from(pool)).is_some_and(has_writer)
    }
}

impl<F> Slot<F> {
    fn continued_by(&mut self, now_us: u64, packet: &[u8]) -> Option<Origin> {
        let mut segment = Segment::parse(packet, Checksums::Trusted).ok()?;
        let origin = self.shard.forwarded().find(&segment)?;
        let connection = self.shard.forwarded().connection(origin.id)?;
        (segment.seq, segment.ack) = client_side(&connection, origin, (segment.seq, segment.ack));
        let observed = Observed::of(origin.from_backend, &segment);

        let continues = !self.leads_to_writer(origin.id)
            && self.tracker.is_continued_by(now_us, origin.id, &observed);
        continues.then_some(origin)
    }

    /// Returns whether an ICMP error concerns a segment that a silent node has forwarded.
    pub(in crate::replica) fn expects_error(&mut self, now_us: u64, error: &IcmpError) -> bool {
        let forwarded = self.shard.forwarded();
        let Some(origin) = forwarded.find_flow(&error.flow) else { return false };
        let seq = match forwarded.connection(origin.id) {
            Some(connection) if origin.from_backend => quoted_seq(&connection, origin, error),
            _ => error.seq,
        };
        !self.leads_to_writer(origin.id) && self.tracker.is_in_flight(now_us, origin, seq)
    }

    fn leads_to_writer(&self, id: u32) -> bool {
        self.shard
            .forwarded()
            .connection(id)
            .is_some_and(|connection| connection.has_single_writer())
    }
}

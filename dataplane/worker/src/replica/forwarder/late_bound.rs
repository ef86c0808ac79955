//! Forwards the packets of [late-bound](engine::shard::Binding) connections.
//!
//! The tracker has only the numbers of the client's side. A backend's numbers are therefore
//! converted before it sees them, and a packet is rewritten only when it is sent.

use engine::seq::SeqNumber;
use engine::shard::{ForwardedRef, Origin};
use engine::wire::ethernet::Mac;
use engine::wire::icmp_error::IcmpError;
use replication::{GateQueue, Lsn};

use super::packets::forward_translated;
use super::tracker::{BACKEND, Extent};
use crate::io::Io;
use crate::nic::{Frame, Nic};
use crate::replica::Stepper;
use crate::replica::shards::Slot;

/// Returns the sequence and ACK numbers of a segment from `origin`, as the client's side has them.
#[inline(always)]
pub(super) fn client_side(
    connection: &ForwardedRef<'_>,
    origin: Origin,
    (seq, ack): (SeqNumber, SeqNumber),
) -> (SeqNumber, SeqNumber) {
    match connection.offsets() {
        Some(offsets) if origin.from_backend => {
            (offsets.seq(BACKEND, seq), offsets.ack(BACKEND, ack))
        }
        _ => (seq, ack),
    }
}

/// Returns the sequence number that an ICMP error quotes, as the segment's sender had it.
pub(super) fn quoted_seq(
    connection: &ForwardedRef<'_>,
    origin: Origin,
    error: &IcmpError,
) -> SeqNumber {
    // The quoted segment went to `origin`, whose ACK numbers count the same bytes.
    connection
        .offsets()
        .map_or(error.seq, |offsets| offsets.ack(origin.from_backend.into(), error.seq))
}

impl<F: Frame> Slot<F> {
    /// Forwards a common-case segment. Returns the frame if it needs a step.
    #[inline(never)]
    pub(super) fn forward_late_bound<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        from: Mac,
        origin: Origin,
        mut extent: Extent,
        (frame, ip_len): (F, usize),
        io: &mut Io<N>,
    ) -> Option<F> {
        let Some(connection) = self.shard.forwarded().connection(origin.id) else {
            return Some(frame);
        };
        (extent.seq, extent.ack) = client_side(&connection, origin, (extent.seq, extent.ack));
        if !self.tracker.advance(now_us, origin, &connection, connection.offsets(), extent) {
            return self.forward_unverified(now_us, from, origin, frame, io);
        }

        forward_translated(
            now_us,
            from,
            frame,
            ip_len,
            origin.from_backend.into(),
            &connection,
            io,
        );
        None
    }
}

impl<N: Nic> Stepper<N> {
    /// Starts forwarding the connections whose binding has been confirmed. The gate must have
    /// released the packets of those steps, which precede all others.
    #[inline]
    pub(in crate::replica) fn open_confirmed(&mut self, now_us: u64, io: &mut Io<N>) {
        for index in 0..self.shards.slots.len() {
            if self.shards.slots[index].tracker.awaits_confirmation() {
                self.open_confirmed_in(index, now_us, io);
            }
        }
    }

    #[inline(never)]
    fn open_confirmed_in(&mut self, index: usize, now_us: u64, io: &mut Io<N>) {
        let log = &self.log;
        let by_all = log.confirmed_by_all();
        let by_majority = log.confirmed_by_majority();
        let is_confirmed = |queue, lsn: Lsn| {
            !log.gate.needs_confirmation()
                || lsn <= if queue == GateQueue::Majority { by_majority } else { by_all }
        };

        let slot = &mut self.shards.slots[index];
        slot.tracker.open_confirmed(now_us, &slot.shard, is_confirmed, |connection| {
            io.held.wake(connection)
        });
        while let Some((id, frame)) = io.held.take_woken() {
            let origin = Origin { id, from_backend: false };
            // Only a SYN needs a step, and none is held.
            drop(slot.forward_tracked(now_us, self.ownership.source, origin, true, frame, io));
        }
    }
}

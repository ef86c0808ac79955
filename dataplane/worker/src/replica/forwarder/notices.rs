//! Actions that the node initiates for forwarded connections: probing and resetting their endpoints, retransmitting
//! their SYNs, and logging their changes.

use arrayvec::ArrayVec;
use engine::shard::{ForwardChange, Forwarded, NO_SLOT};
use engine::wire::ethernet::{self, Mac};

use replication::{GateMode, Lsn};

use super::packets::Sender;
use super::tracker::{NOTICES_PER_ITERATION, Notice, SynPacket};
use crate::clock::NS_PER_US;
use crate::io::Io;
use crate::nic::{BURST, Frame, Nic};
use crate::replica::Replica;
use crate::replica::input::{Input, MAX_CHANGES};
use crate::replica::shards::{Slot, Waiting};
use crate::replica::step::Now;

impl<N: Nic> Replica<N> {
    /// Handles a limited number of due notices. Returns whether more are pending.
    pub(in crate::replica) fn handle_notices(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let (mut budget, from) = (0..NOTICES_PER_ITERATION, self.ownership.source);
        for slot in &mut self.shards.slots {
            while slot.tracker.has_notices() {
                // Probes for many connections must not displace client packets from the transmit queue.
                if budget.next().is_none() || io.ports.lan.backlog() >= 4 * BURST {
                    return true;
                }
                let Some((id, notice)) = slot.tracker.next_notice() else { break };
                slot.handle_notice(now_us, from, id, notice, io);
            }
        }
        false
    }

    /// Sends a limited number of [final probes](super::Tracker::final_probes). Returns whether any were due.
    pub(in crate::replica) fn send_final_probes(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let (log, from, mut is_busy) = (&self.log, self.ownership.source, false);
        let is_due = |lsn| {
            !log.holds_syns && (log.gate.mode() == GateMode::Open || lsn <= log.confirmed_by_all())
        };
        for slot in self.shards.slots.iter_mut().filter(|_| self.ownership.serves()) {
            while io.ports.lan.backlog() < 4 * BURST
                && let Some((_, connection, probes)) =
                    slot.tracker.final_probes.pop_front_if(|(lsn, ..)| is_due(*lsn))
            {
                Sender { now_us, from, connection: &connection, io }.probe_endpoints(probes);
                is_busy = true;
            }
        }
        is_busy
    }

    /// Logs the pending changes to forwarded connections. Returns whether any are blocked by a full log.
    pub(in crate::replica) fn log_forward_changes(&mut self, now: Now, io: &mut Io<N>) -> bool {
        let mut blocked = false;
        for index in 0..self.shards.slots.len() {
            let slot = &mut self.shards.slots[index];
            if !slot.shard.has_forwarded() {
                continue;
            }
            slot.tracker.poll(now.local_us, &slot.shard, io.periods);
            slot.tracker.count_offloaded(&mut io.counters);
            let reported = self.log_reports(index, now, io);
            blocked |= !reported;
            if reported && !self.shards.slots[index].tracker.changes.is_empty() {
                blocked |= !self.log_shard_changes(index, now, io);
            }
        }
        blocked
    }

    fn log_shard_changes(&mut self, index: usize, now: Now, io: &mut Io<N>) -> bool {
        let Slot { shard, tracker, .. } = &self.shards.slots[index];
        let changes = tracker.changes.clone();
        // The step removes connections that have no backend left, and their clients must then be sent a RST.
        let mut opening: ArrayVec<(u32, Forwarded), MAX_CHANGES> = ArrayVec::new();
        for &(id, change) in &changes {
            let is_replaced = changes.contains(&(id, ForwardChange::Ended));
            let is_listed = opening.iter().any(|(other, _)| *other == id);
            if (change.is_retry() || change == ForwardChange::Unanswered)
                && !is_replaced
                && !is_listed
            {
                opening.extend(shard.forwarded(id).map(|connection| (id, *connection)));
            }
        }
        if !self.log_and_step(index, now, Input::ForwardChanges(&changes), io) {
            return false;
        }
        let (slot, now_us, from) =
            (&mut self.shards.slots[index], now.local_us, self.ownership.source);
        slot.tracker.changes.clear();
        for (id, connection) in &opening {
            if slot.shard.forwarded(*id).is_some() {
                slot.handle_notice(now_us, from, *id, Notice::Syn, io);
            } else {
                slot.tracker.drop_connection(*id);
                Sender { now_us, from, connection, io }.refuse();
            }
        }
        for (id, _) in changes.iter().filter(|(_, change)| *change == ForwardChange::Ended) {
            if let Some(syn) = slot.tracker.take_held_syn(*id) {
                slot.queue_syn(now_us, &syn, io);
            }
        }
        true
    }
}

impl<F: Frame> Slot<F> {
    fn handle_notice<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        from: Mac,
        id: u32,
        notice: Notice,
        io: &mut Io<N>,
    ) {
        let Some(view) = self.shard.forwarded_view(id) else { return };
        let connection = &{ *view };
        // The tracker must see the endpoints' replies.
        self.tracker.reclaim(now_us, id);
        match notice {
            Notice::QuickProbe | Notice::Keepalive => {
                let probes = self.tracker.probe(now_us, notice, &view);
                Sender { now_us, from, connection, io }.probe_endpoints(probes);
            }
            Notice::Abort => {
                self.reset_endpoints(id, None, now_us, from, io);
                let was_open = self.tracker.time_out(now_us, id, connection, &self.shard);
                io.counters.forwarded_silent += u64::from(was_open);
            }
            Notice::Expire => drop(self.tracker.queue_change(id, ForwardChange::Ended)),
            Notice::Syn => {
                if let Some(syn) = self.tracker.retransmit_syn(now_us, &view) {
                    self.queue_syn(now_us, &syn, io);
                }
            }
        }
    }

    /// Queues a copy of a SYN for the next step. If that fails, a timer retries it.
    fn queue_syn<N: Nic<Frame = F>>(&mut self, now_us: u64, syn: &SynPacket, io: &mut Io<N>) {
        let Some(mut frame) = io.ports.lan.nic.allocate() else {
            io.counters.drop_no_frame += 1;
            return;
        };
        // A zeroed Ethernet header prevents the node from learning the client's MAC address from this frame.
        let is_queued = frame.append(&[0; ethernet::HEADER_LEN])
            && frame.append(syn)
            && self.enqueue(Waiting { frame, slot: NO_SLOT }, now_us * NS_PER_US);
        io.counters.drop_back_pressure += u64::from(!is_queued);
    }

    /// Resets the forwarded connections that a command is about to terminate.
    #[cold]
    pub(in crate::replica) fn reset_forwarded<N: Nic>(
        &mut self,
        ids: &[u32],
        probes_after: Option<Lsn>,
        now_us: u64,
        from: Mac,
        io: &mut Io<N>,
    ) {
        for &id in ids {
            self.reset_endpoints(id, probes_after, now_us, from, io);
            self.tracker.drop_connection(id);
        }
    }

    fn reset_endpoints<N: Nic>(
        &mut self,
        id: u32,
        probes_after: Option<Lsn>,
        now_us: u64,
        from: Mac,
        io: &mut Io<N>,
    ) {
        let Some(connection) = &self.shard.forwarded_view(id) else { return };
        let mut sender = Sender { now_us, from, connection, io };
        // The queue is full only if a whole table of connections has been ended within one lease.
        let has_room = self.tracker.final_probes.len() < self.tracker.final_probes.capacity();
        let probes_after = probes_after.filter(|_| has_room);
        let endpoints = self.tracker.abort(id, connection);
        for (side, (seqs, probe)) in endpoints.into_iter().enumerate() {
            seqs.into_iter().flatten().for_each(|seq| sender.reset(side, seq));
            if let (Some(probe), None) = (probe, probes_after) {
                sender.probe(side, probe);
            }
        }
        let probes = endpoints.map(|(_, probe)| probe);
        if let Some(lsn) = probes_after.filter(|_| probes.iter().any(Option::is_some)) {
            self.tracker.final_probes.push_back((lsn, **connection, probes));
        }
    }
}

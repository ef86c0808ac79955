//! Actions that the node initiates for forwarded connections: probing and resetting their endpoints, retransmitting
//! their SYNs, and logging their changes.

use arrayvec::ArrayVec;
use engine::shard::{EndReason, ForwardChange, Forwarded, Input, NO_SLOT};
use engine::wire::ethernet::{self, Mac};

use contract::GateMode;

use super::packets::Sender;
use super::tracker::{NOTICES_PER_ITERATION, Notice, SynPacket};
use crate::clock::NS_PER_US;
use crate::io::Io;
use crate::nic::{Frame, Nic};
use crate::replica::encoding::MAX_CHANGES;
use crate::replica::shards::{Slot, Waiting};
use crate::replica::stepper::{Now, Stepper};

/// A worker probes at most 20,000 connections per second.
const PROBE_COST_US: u64 = 50;
/// Resets are faster, because their replies are not forwarded, and a new writer waits for them.
const RESET_COST_US: u64 = 20;
/// The factor by which both slow down while the worker or the connection log is falling behind.
const OVERLOAD_FACTOR: u64 = 8;

impl<N: Nic> Stepper<N> {
    /// Handles a limited number of due notices. Returns whether more can be handled at once.
    pub(in crate::replica) fn handle_notices(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let mut budget = 0..NOTICES_PER_ITERATION;
        let mut has_paced_work = false;
        for slot in &mut self.shards.slots {
            while !slot.tracker.notices.is_empty() {
                if budget.next().is_none() || !io.ports.lan.has_spare_room() {
                    return true;
                }
                let Some((id, notice)) = slot.tracker.notices.pop() else { break };
                slot.handle_notice(now_us, self.ownership.source, id, notice, io);
            }
            has_paced_work |= slot.tracker.owes_resets() || slot.tracker.has_expired_timers();
        }

        has_paced_work && self.handle_paced(now_us, io)
    }

    /// Sends the resets and probes that the pacer allows. The shards take turns.
    #[inline(never)]
    fn handle_paced(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        io.limits.pacer.resume_later(now_us);
        let is_overloaded = !io.ports.lan_idle || io.events.has_log_backlog();
        let factor = if is_overloaded { OVERLOAD_FACTOR } else { 1 };

        for _ in 0..NOTICES_PER_ITERATION {
            if !io.limits.pacer.has_credit(now_us) || !io.ports.lan.has_spare_room() {
                return false;
            }
            let mut turns = 0..self.shards.slots.len();
            let Some((id, notice)) = turns.find_map(|_| self.take_turn(now_us)) else {
                return false;
            };

            let cost_us = if notice == Notice::Reset { RESET_COST_US } else { PROBE_COST_US };
            io.limits.pacer.charge(now_us, factor * cost_us);
            let slot = &mut self.shards.slots[self.shards.paced_turn];
            slot.handle_notice(now_us, self.ownership.source, id, notice, io);
        }
        true
    }

    /// Moves on to the next shard, and returns its most urgent paced work.
    fn take_turn(&mut self, now_us: u64) -> Option<(u32, Notice)> {
        self.shards.paced_turn = (self.shards.paced_turn + 1) % self.shards.slots.len();
        let Slot { tracker, shard, .. } = &mut self.shards.slots[self.shards.paced_turn];

        // Resets wait until no other node can forward the connection, or revive it in a takeover.
        let is_confirmed = self.log.gate.mode() == GateMode::Open
            || tracker.resets_after.is_none_or(|lsn| lsn <= self.log.confirmed_by_all());
        if is_confirmed
            && !self.log.holds_syns
            && let Some(id) = tracker.next_reset()
        {
            return Some((id, Notice::Reset));
        }
        tracker.next_expired(now_us, shard)
    }

    /// Logs the pending changes to forwarded connections. Returns whether any are blocked by a full log.
    pub(in crate::replica) fn log_forward_changes(&mut self, now: Now, io: &mut Io<N>) -> bool {
        let mut blocked = false;
        let shards = self.shards.slots.len();
        for index in 0..shards {
            let slot = &mut self.shards.slots[index];
            if slot.shard.forwarded().is_empty() {
                continue;
            }
            slot.tracker.frame_loss_us = io.frame_loss.last_us();
            slot.tracker.poll(now, &slot.shard, io.periods, shards);
            slot.tracker.count_offloaded(&mut io.counters);
            blocked |= !self.log_tracked(index, now, io);
        }
        blocked
    }

    /// Logs a shard's pending reports and changes. Returns false if the log is full.
    #[inline]
    pub(super) fn log_tracked(&mut self, index: usize, now: Now, io: &mut Io<N>) -> bool {
        self.log_reports(index, now, io)
            && (self.shards.slots[index].tracker.changes.is_empty()
                || self.log_shard_changes(index, now, io))
    }

    fn log_shard_changes(&mut self, index: usize, now: Now, io: &mut Io<N>) -> bool {
        let Slot { shard, tracker, .. } = &mut self.shards.slots[index];
        tracker.count_proofs(&mut io.counters);
        let changes = tracker.changes.clone();
        // The step removes connections that have no backend left, and their clients must then be sent a RST.
        let mut opening: ArrayVec<(u32, Forwarded), MAX_CHANGES> = ArrayVec::new();
        for &(id, change) in changes.iter() {
            if (change.is_retry() || change == ForwardChange::Unanswered)
                && !changes.has(id, |other| other == ForwardChange::Ended)
                && opening.iter().all(|(other, _)| *other != id)
            {
                opening.extend(shard.forwarded().get(id).map(|connection| (id, *connection)));
            }
        }

        if !self.log_and_step(index, now, Input::ForwardChanges(&changes), io) {
            return false;
        }

        let slot = &mut self.shards.slots[index];
        let now_us = now.local_us;
        slot.tracker.changes.clear();
        for (id, connection) in &opening {
            slot.continue_attempt(now_us, self.ownership.source, *id, connection, io);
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
    /// Executes the step's decision after a failed try. `before` is the connection before the step.
    fn continue_attempt<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        from: Mac,
        id: u32,
        before: &Forwarded,
        io: &mut Io<N>,
    ) {
        if let Some(connection) = self.shard.forwarded().connection(id) {
            return match connection.pause_us() {
                Some(pause_us) => self.tracker.pause(now_us, &connection, pause_us),
                None => self.handle_notice(now_us, from, id, Notice::Syn, io),
            };
        }

        self.tracker.drop_connection(id);
        if !self.shard.forwarded().is_queued(before) {
            Sender { now_us, from, connection: before, offsets: None, io }.refuse();
        } else if let Some(syn) = self.tracker.take_syn(id, before.first_byte()) {
            self.queue_syn(now_us, &syn, io);
        }
    }

    pub(super) fn handle_notice<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        from: Mac,
        id: u32,
        notice: Notice,
        io: &mut Io<N>,
    ) {
        let Some(connection) = &self.shard.forwarded().connection(id) else { return };
        // The tracker must see the endpoints' replies.
        self.tracker.reclaim(now_us, id);

        let mut sender = Sender::new(now_us, from, connection, io);
        match notice {
            Notice::QuickProbe | Notice::Keepalive => {
                sender.probe_endpoints(self.tracker.probe(now_us, notice, connection));
            }
            Notice::Abort => {
                sender.tear_down(self.tracker.time_out(now_us, connection));
                io.counters.forwarded_silent +=
                    u64::from(!connection.is_closed() && !connection.is_unproven());
            }
            Notice::Reset => {
                // Unlike the client of a disabled backend, this one must not try again.
                if connection.reported().reason == EndReason::Disconnected
                    && self.tracker.lacks_handshake(id)
                {
                    sender.refuse();
                }
                sender.tear_down(self.tracker.reset_round(now_us, connection));
            }
            Notice::Expire => drop(self.tracker.queue_change(id, ForwardChange::Ended)),
            Notice::Syn => {
                if let Some(syn) = self.tracker.retransmit_syn(now_us, connection) {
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
}

//! Promotes a backup to primary: applies the rest of the log, claims the VIP, and kicks the connections. This order
//! ensures that no client sees a state older than what it has already been sent.

use contract::{Announcer, GateMode, Role};
use engine::time::Instant;

use crate::clock::Clock;
use crate::events::Event;
use crate::io::{Claim, Io, MAIN_WORKER};
use crate::nic::Nic;
use crate::replica::{Kicks, Replica, State};

/// Maximum number of records applied per iteration during a takeover. The limit is higher than a backup's, because
/// clients are waiting, but still allows heartbeats to be sent.
const RECORDS_PER_ITERATION: u64 = 2048;

impl<N: Nic> Replica<N> {
    /// Advances the takeover. Several phases complete in one call if none of them has to wait.
    pub fn take_over(&mut self, now_us: u64, io: &mut Io<N>) {
        if !self.resume_shards(now_us, io) {
            return;
        }
        if let State::Applying { since_us, records } = self.state {
            let records = records + self.apply(now_us, RECORDS_PER_ITERATION, io);
            self.state = State::Applying { since_us, records };
            // Never announce the VIP with a diverged or incomplete state.
            if self.fault.is_some() || !self.log.is_applied() {
                return;
            }
            let epoch = self.directive.epoch;
            self.state = State::Ready;
            self.shards
                .slots
                .iter_mut()
                .for_each(|slot| slot.shard.membership().join_ledger(&self.ledger));
            self.mailbox.set_applied(epoch);
            let took_us = now_us.saturating_sub(since_us);
            io.events.emit_for_group(
                self.ownership.group,
                now_us,
                Event::LogApplied { epoch, records, took_us },
            );
        }
        if self.state == State::Ready && !self.ownership.is_silent() {
            self.claim(now_us, io);
            if self.mailbox.serves(self.directive.epoch) {
                self.start_serving(now_us, io);
            }
        }
    }

    /// Claims the service address once every worker has its complete state. Has an effect only on the main worker.
    fn claim(&mut self, now_us: u64, io: &mut Io<N>) {
        let epoch = self.directive.epoch;
        if io.index != MAIN_WORKER || self.mailbox.serves(epoch) || !self.mailbox.all_applied(epoch)
        {
            return;
        }
        self.mailbox.set_serving_epoch(Some(epoch));
        // The switch must never learn a VMAC that several groups share, or it would send their frames to one node.
        let learned = self.flooding.not_flooded && !io.ports.lan.local.layout.shares_addresses();
        let announcer = Announcer::claimed_at(now_us);
        self.ownership.claim = Some(Claim { since_us: now_us, announcer, learned });
        io.events.emit_for_group(self.ownership.group, now_us, Event::Claimed { epoch });
    }

    fn start_serving(&mut self, now_us: u64, io: &mut Io<N>) {
        let Role::Primary(mode) = self.directive.role else { return };
        self.state = State::Serving;
        self.settings_due = true;
        self.decisions.begin(!self.uses_log_time);
        self.ownership.in_service = true;
        self.serving_since_us = Some(now_us);
        self.shards.set_owners(self.mailbox.owners());
        self.log.begin(now_us, self.directive.logs, mode, io);
        if self.uses_log_time {
            self.shards.resume_time_from_log(now_us);
            let now = self.shards.time(now_us);
            self.shards.slots.iter_mut().for_each(|slot| slot.guard.take_over(now));
            if mode == GateMode::Open {
                self.shards.slots.iter_mut().for_each(|slot| slot.shard.take_over(now));
            }
        }
        let (now, local) = (self.shards.time(now_us), Instant::from_micros(now_us));
        for slot in &mut self.shards.slots {
            slot.shard.membership().set_ledger_clock(now, local);
            slot.last_sent.begin();
        }
        // The previous primary has already logged these ended connections.
        self.shards.slots.iter_mut().for_each(|slot| _ = slot.shard.take_connection_ends(|_| ()));
        self.begin_reinjection(now_us);
        // Announce first, so that the switch has learned this port by the time clients reply.
        self.announce(now_us, io);
        // No segments are lost in a switchover, so no kick is needed.
        let missed = mode == GateMode::Open || !self.uses_log_time;
        self.shards.slots.iter_mut().for_each(|slot| slot.kick_due = missed);
        let finished =
            self.shards.slots.iter().filter(|slot| slot.next_kick_rank().is_none()).count();
        self.start_forwarding(now_us, io);
        self.kicks = Kicks { sent_before: self.kicks_sent(), shards: finished, ..Kicks::default() };
    }

    /// Kicks all connections of an active group again, after frames for the group have been lost.
    pub fn kick_again(&mut self) {
        if self.state == State::Serving && self.directive.quiesce == 0 {
            self.shards.slots.iter_mut().for_each(|slot| slot.kick_due = true);
            self.kicks.shards = 0;
        }
    }

    fn kicks_sent(&self) -> u64 {
        self.shards.slots.iter().map(|slot| slot.shard.stats().kicks).sum()
    }

    /// Records when the first service packet was sent, and when the NIC accepted the last kick. `holds_packet` is true
    /// if a service packet was queued for transmission in this iteration.
    pub fn record_sent<C: Clock>(&mut self, holds_packet: bool, clock: &mut C, io: &mut Io<N>) {
        let Some(since_us) = self.serving_since_us else { return };
        if holds_packet && self.first_packet_us.is_none() {
            let at_us = clock.now_us();
            self.first_packet_us = Some(at_us);
            let after_us = at_us.saturating_sub(since_us);
            io.events.emit_for_group(self.ownership.group, at_us, Event::FirstPacket { after_us });
        }
        if self.kicks.last_us.is_none() {
            self.record_last_kick(since_us, clock, io);
        }
    }

    fn record_last_kick<C: Clock>(&mut self, since_us: u64, clock: &mut C, io: &mut Io<N>) {
        let pending = self.kicks.shards < self.shards.slots.len();
        if pending || !self.log.gate.is_empty() {
            return;
        }
        let queued = io.counters.lan_tx_frames;
        let frames = *self.kicks.frames.get_or_insert(queued);
        if queued - (io.ports.lan.waiting() as u64) < frames {
            return;
        }
        let at_us = clock.now_us();
        self.kicks.last_us = Some(at_us);
        let kicked = self.kicks_sent() - self.kicks.sent_before;
        if kicked > 0 {
            let after_us = at_us.saturating_sub(since_us);
            io.events.emit_for_group(
                self.ownership.group,
                at_us,
                Event::LastKick { after_us, kicked },
            );
        }
    }

    /// Returns whether this node is active but has not yet sent its first service packet.
    pub fn awaits_first_packet(&self) -> bool {
        self.serving_since_us.is_some() && self.first_packet_us.is_none()
    }
}

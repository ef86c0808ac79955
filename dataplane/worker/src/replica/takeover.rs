//! From backup to primary, in the order that never shows a client less than it was told: apply the
//! rest of the log, claim the address, kick the connections.

use replication::{GateMode, Role};

use super::{Kicks, Replica, State};
use crate::clock::Clock;
use crate::events::Event;
use crate::io::announce::Announcer;
use crate::io::{Claim, Io, MAIN_WORKER};
use crate::nic::Nic;

/// Records that one loop of a takeover applies. Larger than a backup's slice, since clients wait;
/// bounded, since heartbeats still have to leave.
const RECORDS_PER_ITERATION: u64 = 2048;

impl<N: Nic> Replica<N> {
    /// Goes one step further; several in one loop when nothing holds it up.
    pub fn take_over(&mut self, now_us: u64, io: &mut Io<N>) {
        if let State::Applying { since_us, records } = self.state {
            let records = records + self.apply(now_us, RECORDS_PER_ITERATION, io);
            self.state = State::Applying { since_us, records };
            // With a wrong or incomplete state nothing is ever announced.
            if self.fault.is_some() || !self.log.is_applied() {
                return;
            }
            let epoch = self.directive.epoch;
            self.state = State::Ready;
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

    /// The lead claims the service address once every worker holds its state.
    fn claim(&mut self, now_us: u64, io: &mut Io<N>) {
        let epoch = self.directive.epoch;
        if io.index != MAIN_WORKER || self.mailbox.serves(epoch) || !self.mailbox.all_applied(epoch)
        {
            return;
        }
        self.mailbox.set_serving_epoch(Some(epoch));
        // A VMAC that groups share must never be drawn to one node.
        let learned = self.flooding.not_flooded && !io.ports.lan.local.layout.shares_addresses();
        let announcer = Announcer::claimed_at(now_us);
        self.ownership.claim = Some(Claim { since_us: now_us, announcer, learned });
        io.events.emit_for_group(self.ownership.group, now_us, Event::Claimed { epoch });
    }

    fn start_serving(&mut self, now_us: u64, io: &mut Io<N>) {
        let Role::Primary(mode) = self.directive.role else { return };
        self.state = State::Serving;
        self.settings_due = true;
        self.ownership.in_service = true;
        self.serving_since_us = Some(now_us);
        self.shards.set_owners(self.mailbox.owners());
        if self.log.begin(now_us, self.directive.logs, mode, io) && self.ownership.serves() {
            self.release(now_us, io);
        }
        if self.uses_log_time {
            self.shards.resume_time_from_log(now_us);
            let now = self.shards.time(now_us);
            self.shards.slots.iter_mut().for_each(|slot| slot.guard.take_over(now));
            if mode == GateMode::Open {
                self.shards.slots.iter_mut().for_each(|slot| slot.shard.take_over(now));
            }
        }
        self.shards.slots.iter_mut().for_each(|slot| slot.last_sent.begin());
        // Another node has logged these.
        self.shards.slots.iter_mut().for_each(|slot| _ = slot.shard.take_ended(|_| ()));
        self.begin_reinjection(now_us);
        // The announcement leads, so that the switch knows the way back when answers come.
        self.announce(now_us, io);
        // After a switchover no segment was missed, so no client waits.
        let missed = mode == GateMode::Open || !self.uses_log_time;
        self.shards.slots.iter_mut().for_each(|slot| slot.kick_due = missed);
        let finished =
            self.shards.slots.iter().filter(|slot| slot.next_kick_rank().is_none()).count();
        self.start_forwarding(now_us, io);
        self.kicks = Kicks { sent_before: self.kicks_sent(), shards: finished, ..Kicks::default() };
    }

    /// Kicks all connections of a group that this node serves, since frames for it were lost.
    pub fn kick_again(&mut self) {
        if self.state == State::Serving && self.directive.quiesce == 0 {
            self.shards.slots.iter_mut().for_each(|slot| slot.kick_due = true);
            self.kicks.shards = 0;
        }
    }

    fn kicks_sent(&self) -> u64 {
        self.shards.slots.iter().map(|slot| slot.shard.counters().kicks).sum()
    }

    /// Notes when the first packet of the service has left, and when the card has taken the last kick.
    /// `holds_packet`: one was about to leave in this loop.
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

    /// Whether the service's first packet is still to be noted.
    pub fn awaits_first_packet(&self) -> bool {
        self.serving_since_us.is_some() && self.first_packet_us.is_none()
    }
}

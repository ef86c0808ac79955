//! Promotes a backup to primary: applies the rest of the log, claims the VIP, and kicks the connections. This order
//! ensures that no client sees a state older than what it has already been sent.

use std::sync::Arc;

use contract::{Announcer, GateMode, Role};
use engine::time::Instant;

use crate::events::Event;
use crate::io::{Claim, Io, MAIN_WORKER};
use crate::nic::Nic;
use crate::replica::primary::takeover::Takeover;
use crate::replica::{Replica, State, Stepper};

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
            let Replica { follower, stepper, mailbox, .. } = self;
            let records =
                records + follower.apply(stepper, mailbox, now_us, RECORDS_PER_ITERATION, io);
            self.state = State::Applying { since_us, records };
            // Never announce the VIP with a diverged or incomplete state.
            if self.follower.fault.is_some() || !self.stepper.log.is_applied() {
                return;
            }
            let epoch = self.directive.epoch;
            self.state = State::Ready;
            for slot in &mut self.stepper.shards.slots {
                slot.shard.membership().join_ledger(&self.ledger);
            }
            self.mailbox.set_applied(epoch);
            let took_us = now_us.saturating_sub(since_us);
            io.events.emit_for_group(
                self.stepper.ownership.group,
                now_us,
                Event::LogApplied { epoch, records, took_us },
            );
        }
        if self.state == State::Ready && !self.stepper.ownership.is_silent() {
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
        let learned =
            self.flood.detector.not_flooded && !io.ports.lan.local.layout.shares_addresses();
        let announcer = Announcer::claimed_at(now_us);
        self.stepper.ownership.claim = Some(Claim { since_us: now_us, announcer, learned });
        io.events.emit_for_group(self.stepper.ownership.group, now_us, Event::Claimed { epoch });
    }

    fn start_serving(&mut self, now_us: u64, io: &mut Io<N>) {
        let Role::Primary(mode) = self.directive.role else { return };
        let has_followed = self.follower.uses_log_time;
        self.state = State::Serving;
        self.reload.is_due = true;
        self.decisions.begin(!has_followed);

        let Stepper { ownership, shards, log, config, .. } = &mut self.stepper;
        ownership.in_service = true;
        shards.set_owners(self.mailbox.owners());
        log.begin(now_us, self.directive.logs, mode, io);
        let primary_time = shards.primary_time(now_us);
        if has_followed {
            // A switchover is too brief to expire timers, but the log may have been idle before it.
            if mode != GateMode::Open {
                shards.record_log_time(primary_time);
            }
            shards.resume_time_from_log(now_us);
        }

        let now = shards.time(now_us);
        for slot in &mut shards.slots {
            if has_followed {
                slot.guard.take_over(now);
            }
            if has_followed && mode == GateMode::Open {
                slot.shard.take_over(now);
                slot.shard.record_pause(now, primary_time.since_us(now));
            }
            slot.shard.membership().set_ledger_clock(now, Instant::from_micros(now_us));
            slot.last_sent.begin();
            // The previous primary has already logged these ended connections.
            slot.shard.take_connection_log(|_| ());
            let has_settings = slot.settings == shards.known.current;
            slot.shard.set_stats(has_settings.then(|| Arc::clone(&config.checks.stats)));
            // No segments are lost in a switchover, so no kick is needed.
            slot.kick_due = mode == GateMode::Open || !has_followed;
        }
        self.flood.begin_reinjection(now_us, shards);

        // Announce first, so that the switch has learned this port by the time clients reply.
        self.stepper.announce(now_us, io);
        self.stepper.start_forwarding(now_us, self.routed.is_some(), io);
        self.takeover = Takeover::begin(now_us, &self.stepper.shards);
    }

    /// Kicks all connections of an active group again, after frames for the group have been lost.
    pub fn kick_again(&mut self) {
        if self.state == State::Serving && self.directive.quiesce == 0 {
            self.takeover.kick_again(&mut self.stepper.shards);
        }
    }
}

//! The primary role: logs the input, steps the shard, and holds the resulting packets until the log is confirmed.
//!
//! If the log, the gate or the NIC's transmit queue is full, input is queued. What does not fit into a shard's queue
//! waits in its [backlog](self::backlog).

mod admitting;
pub(crate) mod backlog;
pub(super) mod backup_backends;
pub(super) mod budget;
mod commands;
pub(crate) mod decisions;
pub(super) mod early;
pub(super) mod egress;
pub(crate) mod handshakes;
mod icmp;
pub(super) mod ledger;
pub(super) mod lost;
pub(super) mod overload;
mod release;
pub(super) mod replicated_time;
mod screen;
pub(super) mod staleness;
mod steps;
mod sticky;
mod switchover;
pub(super) mod takeover;

use crate::io::Io;
use crate::nic::Nic;

use self::steps::{Kind, StepOutcome};
use super::encoding;
use super::{Replica, State};

impl<N: Nic> Replica<N> {
    /// Steps each shard with its input and due timers, and closes the batch. Returns whether any work was done.
    pub fn serve(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let is_saving = self.stepper.poll_transfer(now_us, io);
        if self.is_quiescing() {
            self.run_quiesced(now_us, io);
            return is_saving;
        }

        let now = self.stepper.now(now_us);
        self.stepper.shards.budget.renew();
        if self.reload.is_due {
            if !self.reload.sync(&mut self.stepper, now, io) {
                return self.block(io);
            }
            self.decisions.note_change();
            // A pool that the reload has added must get its marks before its first client.
            self.marks.make_due();
        }

        let checks_time = io.periods > 0;
        if checks_time {
            self.stepper.log_time(now.shard);
            self.stepper.log_frame_loss(now, io);
            self.stepper.expire_clients(now, io);
        }

        // Kicks and regular steps alternate in going first, so that neither starves when the port
        // is congested.
        let kick_first = io.counters.loops.is_multiple_of(2);
        let mut busy = kick_first && self.takeover.kick_next(&mut self.stepper, now, io);

        let mut blocked = self.stepper.process_icmp_errors(now, io);
        blocked |= self.stepper.execute_commands(&mut self.decisions, now, io);
        if self.decisions.is_due() && !self.decisions.sync(&mut self.stepper, now, io) {
            return self.block(io);
        }
        if self.marks.publish(&self.stepper, self.decisions.held(), now_us, io) {
            self.marks.adopt(&mut self.stepper, now, io);
            self.decisions.review_marks(&self.stepper, io);
            self.tls.rotate_ticket_key(&mut self.stepper, now, io);
            self.tls.publish_ticket_keys(&self.stepper, io);
        }
        blocked |= self.stepper.log_forward_changes(now, io);
        let has_more_notices = self.stepper.handle_notices(now_us, io);
        busy |= has_more_notices;
        if self.has_lost_connections && !has_more_notices {
            self.has_lost_connections = self.stepper.reset_lost_connections(now_us, io);
        }

        busy |= self.stepper.shards.overload.is_diverting && self.stepper.shards.take_backlog(io);
        let kind = if self.is_finishing_work() { Kind::WithoutInput } else { Kind::Step };
        let round = self.stepper.step_shards(now, kind, io);
        busy |= round.busy;
        blocked |= round.blocked;
        busy |= !kick_first && self.takeover.kick_next(&mut self.stepper, now, io);
        if self.stepper.shards.slots.iter().any(|slot| slot.shard.has_slow_readers()) {
            let outcome = self.stepper.resume_slow_reader(now, round, io);
            busy |= outcome == StepOutcome::Stepped;
            blocked |= outcome == StepOutcome::Blocked;
        }

        let watches_ledger =
            self.stepper.shards.slots.iter().any(|slot| slot.shard.watches_ledger());
        busy |= watches_ledger
            && self.pool_updates.log(&mut self.stepper, &mut self.decisions, &self.ledger, now, io);
        busy |= self.stepper.shards.budget.defers_passes();
        self.blocked = blocked;
        io.counters.back_pressure_loops += u64::from(blocked);

        let is_quiescing = self.is_quiescing();
        self.stepper.continue_transfer(now_us, &self.directive, is_quiescing, io);
        self.stepper.end_batch(io);

        // The writers and the replicated time can be updated only while no batch is open.
        busy |= watches_ledger && !self.holds_syns() && self.stepper.confirm_writers();
        if checks_time {
            self.stepper.update_replicated_time();
        }
        self.stepper.shards.emit_connection_log(io);
        busy || is_saving || self.decisions.is_due() || self.has_observation()
    }

    /// Ends an iteration in which the shards must not be stepped. Returns that there is more to do.
    fn block(&mut self, io: &mut Io<N>) -> bool {
        self.blocked = true;
        self.stepper.end_batch(io);
        true
    }

    /// Suspends the early commit rule until the backups have the current time, because the clock may have jumped.
    #[cold]
    pub fn suspend_early_rule(&mut self, now_us: u64) {
        if self.state == State::Serving {
            let now = self.stepper.shards.time(now_us);
            for slot in &mut self.stepper.shards.slots {
                slot.last_sent.gate_until_replicated(now);
            }
        }
    }

    /// Returns whether another burst may be received, or whether it must wait in the NIC until the role has changed.
    pub fn can_accept_burst(&self) -> bool {
        let half = encoding::MAX_SEGMENTS / 2;
        !self.blocked
            || self.stepper.has_backlogs(&self.directive)
            || self.stepper.ownership.only_forwards()
            || self.stepper.shards.slots.iter().all(|slot| slot.waiting.len() <= half)
    }

    /// Returns whether the worker must drain the NIC into the backlogs.
    #[inline]
    pub fn is_diverting(&self) -> bool {
        self.stepper.shards.overload.is_diverting && self.stepper.has_backlogs(&self.directive)
    }

    pub fn start_diverting(&mut self) {
        self.stepper.shards.overload.is_diverting |= self.stepper.has_backlogs(&self.directive);
    }
}

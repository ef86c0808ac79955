//! Commands from operators and health checks. They are logged, so their effects survive a takeover.

use std::ops::Range;

use engine::shard::{BackendChange, BackendUpdate, Input};

use super::decisions::Decisions;
use crate::checks::Findings;
use crate::io::Io;
use crate::nic::Nic;
use crate::query::{DisconnectBatch, DisconnectOutcome, RemovedCommand};

use super::backup_backends::reset_for;
use crate::replica::Replica;
use crate::replica::stepper::{Now, Stepper};

impl<N: Nic> Replica<N> {
    /// Queues a command for every shard. Returns false if this node is not active or a command queue is full.
    pub fn queue_command(&mut self, command: BackendUpdate) -> bool {
        let serves = self.stepper.ownership.serves() && !self.is_quiescing();
        let slots = &mut self.stepper.shards.slots;
        let accepted = serves && slots.iter().all(|slot| slot.commands.remaining_capacity() >= 2);
        // A new address gets no client until it has passed its check.
        let needs_check = match command.change {
            BackendChange::Address(new) if new.addr.is_host() => {
                self.stepper.config.checks.candidate_result(command.pool, command.backend, new)
                    != Some(true)
            }
            _ => false,
        };
        for slot in slots.iter_mut().filter(|_| accepted) {
            let known = slot.shard.pools().backends_of(command.pool).nth(command.backend.into());
            let is_in_effect = known.and_then(|known| known.resolved()).map(BackendChange::Address)
                == Some(command.change);

            if needs_check && !is_in_effect {
                slot.commands.push(BackendUpdate { change: BackendChange::Down, ..command });
            }
            slot.commands.push(command);
        }
        accepted
    }

    /// Returns whether commands may be queued that refer to the shards' current indices. A reload
    /// changes those, and discards the queued commands.
    pub fn takes_commands(&self) -> bool {
        self.stepper.ownership.serves() && !self.is_quiescing() && !self.reload.is_due
    }

    /// Like [`queue_command`](Self::queue_command), for the shards that still have a removed backend.
    pub fn queue_for_removed(&mut self, command: &RemovedCommand) -> bool {
        if !self.takes_commands() {
            return false;
        }

        let mut all_queued = true;
        for slot in &mut self.stepper.shards.slots {
            for (removed, _) in slot.shard.pools().removed_backends() {
                if removed.pool_name == command.pool && *removed.config == command.config {
                    let (pool, backend) = removed.indices;
                    let change = BackendChange::Weight(0);
                    let resolved = BackendUpdate { pool, backend, change, ends: command.ends };
                    all_queued &= slot.commands.try_push(resolved).is_ok();
                }
            }
        }
        all_queued
    }

    /// Handles a [`Query::Disconnect`](crate::Query::Disconnect).
    pub fn disconnect(
        &mut self,
        now_us: u64,
        batch: &DisconnectBatch,
        io: &mut Io<N>,
    ) -> DisconnectOutcome {
        let is_active = self.stepper.ownership.serves() && self.directive.quiesce == 0;
        let Some(index) = self.stepper.shards.index_of(batch.shard).filter(|_| is_active) else {
            return DisconnectOutcome::Inactive;
        };
        // The step may give a queued client a backend, which needs the current settings and decisions.
        if self.reload.is_due || self.decisions.is_due() {
            return DisconnectOutcome::Blocked;
        }

        let now = self.stepper.now(now_us);
        let is_logged = self.stepper.log_disconnect(index, now, &batch.clients, io);
        self.stepper.end_batch(io);
        if is_logged { DisconnectOutcome::Logged } else { DisconnectOutcome::Blocked }
    }

    /// Converts health check results into commands for `shards` while this node is active. `report` is called for each change in
    /// the first shard, which the main worker owns, with the index of the pool's check. Returns false if some commands
    /// could not be queued.
    pub fn apply_findings(
        &mut self,
        findings: &Findings,
        shards: Range<usize>,
        io: &mut Io<N>,
        mut report: impl FnMut(&BackendUpdate, Option<usize>, &mut Io<N>),
    ) -> bool {
        if !self.takes_commands() {
            return true;
        }
        let mut all_queued = true;
        for slot in &mut self.stepper.shards.slots[shards] {
            if !slot.commands.is_empty() {
                all_queued = false;
                continue;
            }
            let mut checked = findings.pools().enumerate().peekable();
            for (pool, backends) in
                (0..self.stepper.config.shard.pools.len() as u16).zip(slot.shard.pools().backends())
            {
                let (index, results) =
                    checked.next_if(|(_, (check, _))| check.pool == pool).unzip();
                let (check, mut found) = results.unzip();
                for (backend, known) in (0..).zip(backends) {
                    // If a pool no longer has a health check, all its backends count as up.
                    let is_up = found.as_mut().map_or(Some(true), |found| found.next().flatten());
                    // The shards get a new address before the checks do.
                    let is_current =
                        index.is_none_or(|check| findings.covers(check, backend, &known));
                    let Some(is_up) = is_up.filter(|_| is_current) else { continue };
                    let has_changed = is_up == known.down;
                    let ends = !is_up && check.is_some_and(|check| check.resets);
                    // A backend that is added again starts as down, but with its old connections.
                    let is_added_again = known.connections > 0 && known.opened == 0;
                    let needs_reset = ends && is_added_again && known.addr.is_some();
                    if !has_changed && !needs_reset {
                        continue;
                    }

                    let change = if is_up { BackendChange::Up } else { BackendChange::Down };
                    let command = BackendUpdate { pool, backend, change, ends };
                    if slot.commands.try_push(command).is_err() {
                        all_queued = false;
                    } else if slot.index == 0 && has_changed {
                        report(&command, index, io);
                    }
                }
            }
        }
        all_queued
    }
}

impl<N: Nic> Stepper<N> {
    /// Returns whether the pool has an available backend according to the replicated state.
    pub fn has_backend_up(&self, pool: u16) -> bool {
        let slot = self.shards.slots.first();
        let mut backends = slot.into_iter().flat_map(|slot| slot.shard.pools().backends_of(pool));
        backends.any(|backend| !backend.down && backend.addr.is_some())
    }

    /// Logs and executes the queued commands. Returns true if some are blocked by back-pressure.
    pub(super) fn execute_commands(
        &mut self,
        decisions: &mut Decisions,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        for index in 0..self.shards.slots.len() {
            while let Some(command) = self.shards.slots[index].commands.first().copied() {
                let mut reset = reset_for(&command, &self.shards.slots[index].shard, &self.config);
                // A reset also marks its backend as up, so one record suffices for a recovery.
                let command =
                    reset.take_if(|_| command.change == BackendChange::Up).unwrap_or(command);
                use BackendChange::{Down, Failing, Up};
                if !matches!(command.change, Up | Down | Failing) {
                    decisions.note_change();
                }
                if !self.execute_command(index, now, &command, io) {
                    return true;
                }
                let commands = &mut self.shards.slots[index].commands;
                commands.remove(0);
                reset.into_iter().for_each(|reset| commands.insert(0, reset));
            }
        }
        false
    }

    #[cold]
    fn execute_command(
        &mut self,
        index: usize,
        now: Now,
        command: &BackendUpdate,
        io: &mut Io<N>,
    ) -> bool {
        let input = Input::Command(command);
        if !command.ends {
            return self.log_and_step(index, now, input, io);
        }
        self.log_and_end(index, now, input, io, |shard, id| {
            shard.forwarded().is_ended_by(id, command)
        })
    }
}

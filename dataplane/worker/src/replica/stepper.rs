//! The shards, together with the log of their inputs. This is the only path by which a primary changes a shard: it
//! checks for space, runs the step, and logs its decisions and its input.

use std::ops::Range;

use contract::GateMode;
use engine::shard::{Input, Shard};
use engine::time::Instant;
use engine::wire::ethernet::Mac;
use replication::{Loan, RecordKind};

use crate::config::GroupConfig;
use crate::io::{Io, Ownership};
use crate::nic::Nic;

use super::encoding::{self, encode};
use super::log::WorkerLog;
use super::primary::budget::{Budget, ENTRIES_PER_ITERATION};
use super::primary::early::LastSent;
use super::primary::egress::FrameEgress;
use super::shards::{Shards, Slot, Waiting};

/// What every step needs, in any role.
pub(crate) struct Stepper<N: Nic> {
    /// The group's configuration as of the last reload.
    pub config: GroupConfig,
    pub ownership: Ownership,
    pub shards: Shards<N::Frame>,
    pub log: WorkerLog<N::Frame>,
}

/// The time of the current iteration, as shard time and as local time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub shard: Instant,
    pub local_us: u64,
}

/// Borrows all the state that a step of one shard modifies.
pub(super) struct Step<'a, N: Nic> {
    index: usize,
    source: Mac,
    shard: &'a mut Shard,
    last_sent: &'a mut LastSent,
    touched: &'a mut bool,
    budget: &'a mut Budget,
    log: &'a mut WorkerLog<N::Frame>,
}

impl<N: Nic> Step<'_, N> {
    /// Steps the shard and logs the input. The caller must have checked [`Stepper::has_capacity`]. If `loan` is set,
    /// it must add the frames of the large segments to the log's loans.
    #[inline(always)]
    pub fn run(self, now: Now, input: Input<'_>, loan: Option<Loan>, io: &mut Io<N>) {
        let Step { index: slot_index, source, shard, last_sent, touched, budget, log } = self;
        let index = shard.index();
        let (gate, lsn) = (&mut log.gate, log.lsn);
        let is_gated = gate.mode() == GateMode::Confirmed || !gate.is_empty() || log.holds_syns;
        let (lan, counters, now_us) = (&mut io.ports.lan, &mut io.counters, now.local_us);
        counters.steps += 1;
        let mut egress = FrameEgress {
            lan,
            source,
            gate,
            lsn,
            is_gated,
            shard: slot_index,
            last_sent,
            now_us,
            counters,
        };
        let work = shard.work_done();
        let result = shard.apply(now.shard, input, &mut egress);
        budget.charge(shard.work_done() - work);
        debug_assert_eq!(result, Ok(()), "an input should have been validated before its step");
        *touched = true;
        if !log.needs_records(slot_index) {
            return shard.membership().take_decisions(|_| ());
        }
        shard.membership().take_decisions(|decisions| {
            let input = Input::Decisions(decisions);
            encode(input, now.shard, |kind, parts| {
                log.record(slot_index, index, kind, parts, None)
            });
        });
        encode(input, now.shard, |kind, parts| log.record(slot_index, index, kind, parts, loan));
    }
}

impl<N: Nic> Stepper<N> {
    #[inline]
    pub fn now(&mut self, local_us: u64) -> Now {
        Now { shard: self.shards.time(local_us), local_us }
    }

    /// Returns the shards from index `first` on whose services and backends one iteration may visit.
    pub fn next_shards(&self, first: usize) -> Range<usize> {
        let count = (ENTRIES_PER_ITERATION / self.config.shard.entries().max(1)).max(1);
        let all = self.shards.slots.len();
        first.min(all)..all.min(first + count)
    }

    /// Logs an input and steps the shard at `index`. Returns false if the input is blocked by back-pressure.
    pub(super) fn log_and_step(
        &mut self,
        index: usize,
        now: Now,
        input: Input<'_>,
        io: &mut Io<N>,
    ) -> bool {
        let has_capacity =
            self.has_capacity(index, encoding::body_len(input), input.may_send(), io);
        if has_capacity {
            self.step_of(index).0.run(now, input, None, io);
            self.shards.slots[index].update_mirror(&input);
        }
        has_capacity
    }

    /// Returns the next step of the shard at `index`, and the segments that are queued for it.
    #[inline(always)]
    pub(super) fn step_of(&mut self, index: usize) -> (Step<'_, N>, &[Waiting<N::Frame>]) {
        let Slot { shard, last_sent, touched, waiting, .. } = &mut self.shards.slots[index];
        (
            Step {
                index,
                source: self.ownership.source,
                shard,
                last_sent,
                touched,
                budget: &mut self.shards.budget,
                log: &mut self.log,
            },
            waiting,
        )
    }

    /// Returns whether a record fits into the log and, if `may_send` is set, a step's packets into the gate and port.
    /// A state transfer can also withhold capacity.
    #[inline]
    pub(super) fn has_capacity(
        &self,
        index: usize,
        body_len: usize,
        may_send: bool,
        io: &Io<N>,
    ) -> bool {
        let (log, slots, lan) = (&self.log, &self.shards.slots, &io.ports.lan);
        if log.transfer.as_ref().is_some_and(|transfer| transfer.blocks(index)) {
            return false;
        }

        let max_packets =
            if may_send { self.config.shard.max_packets_per_step as usize } else { 0 };
        match log.gate.mode() {
            GateMode::Confirmed => {
                log.free_space() >= log.space_needed(body_len, slots.len())
                    && log.gate.free_slots() >= max_packets
                    && (!slots[index].last_sent.is_enabled() || lan.free_space() >= max_packets)
            }
            GateMode::Open => lan.free_space().min(log.gate.free_slots()) >= max_packets,
        }
    }

    /// Appends the digests of the shards that were stepped, and closes the batches.
    pub fn end_batch(&mut self, io: &mut Io<N>) {
        let log = &mut self.log;
        if log.channels.is_empty() {
            return;
        }
        for (index, slot) in self.shards.slots.iter_mut().enumerate() {
            if slot.touched && log.needs_records(index) {
                let digest = slot.shard.digest().to_le_bytes();
                // If a required log is full, retry in the next batch. A joining node gets a digest after the next step.
                slot.touched =
                    log.append(index, slot.index, RecordKind::Digest, &[&digest], None).required;
            }
        }
        io.counters.batches += log.close_batches();
    }

    pub fn announce(&mut self, now_us: u64, io: &mut Io<N>) {
        io.announce(&mut self.ownership, now_us, &self.config.shard.pools);
    }
}

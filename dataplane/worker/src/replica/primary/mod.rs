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
mod ledger;
pub(super) mod lost;
pub(super) mod overload;
pub(super) mod replicated_time;
mod screen;
mod staleness;
pub(super) mod step;
mod sticky;
mod switchover;

use std::ops::Range;

use arrayvec::ArrayVec;
use contract::{GateMode, Path};
use engine::egress::MAX_LONG_PARTS;
use engine::hash::flow_hash;
use engine::settings::ServiceSettings;
use engine::shard::{Input, NO_SLOT, Shard};
use engine::time::Instant;
use engine::wire::ethernet::{self, Mac};
use engine::wire::icmp_error::IcmpError;
use replication::loans::is_lent;
use replication::{GateQueue, RecordKind};

use crate::counters::Counters;
use crate::io::port::Port;
use crate::io::{Io, Ports};
use crate::nic::{Frame, Nic};

use self::screen::Screen;
use self::step::Now;
use super::encoding::{self, Arrivals, LENGTH_BYTES, MAX_BODY_BYTES, TIME_BYTES};
use super::shards::{Slot, Waiting};
use super::{Replica, State};

/// Maximum time between log records of a worker with connections or cookies.
const TIME_LOG_INTERVAL_US: u64 = 500_000;
/// Minimum time between two records of frame loss in one shard.
const LOSS_LOG_INTERVAL_US: u64 = 500_000;
/// Even a worker that is behind on its input resumes a slow reader in one of this many iterations.
const SLOW_READER_ITERATIONS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StepOutcome {
    Idle,
    /// The shard has processed all queued input that the guard accepted.
    Stepped,
    /// The shard has processed as much input as fits into one record. GSO segments fill a record quickly.
    Partial,
    /// The shard has input or a due timer, but the gate, the log or the port is full.
    Blocked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Step,
    /// A step that leaves the segments queued.
    WithoutInput,
    Kick,
}

/// The combined outcome of stepping a worker's shards in one iteration.
#[derive(Clone, Copy, Debug)]
struct Round {
    /// At least one shard was stepped.
    busy: bool,
    /// Some input or timers may have to wait for a later iteration.
    blocked: bool,
}

/// The segments at the front of a shard's queue that one step consumes.
#[derive(Clone, Copy, Debug)]
struct Screened {
    count: usize,
    /// Bit `i` is set if the guard has refused segment `i`.
    refused: u64,
}

impl<N: Nic> Replica<N> {
    /// Steps each shard with its input and due timers, and closes the batch. Returns whether any work was done.
    pub fn serve(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let is_saving = self.poll_transfer(now_us, io);
        if self.is_quiescing() {
            self.run_quiesced(now_us, io);
            return is_saving;
        }

        let now = Now { shard: self.shards.time(now_us), local_us: now_us };
        self.shards.budget.renew();
        if self.settings_due && !self.sync_settings(now, io) {
            self.blocked = true;
            self.end_batch(io);
            return true;
        }

        let checks_time = io.periods > 0;
        if checks_time {
            self.log_time(now.shard);
            self.log_frame_loss(now, io);
            self.expire_clients(now, io);
        }

        // Kicks and regular steps alternate in going first, so that neither starves when the port
        // is congested.
        let kick_first = io.counters.loops.is_multiple_of(2);
        let mut busy = kick_first && self.kick_next(now, io);

        let mut blocked = self.process_icmp_errors(now, io);
        blocked |= self.execute_commands(now, io);
        if self.decisions.is_due() && !self.sync_decisions(now, io) {
            self.blocked = true;
            self.end_batch(io);
            return true;
        }
        let is_sync_due = self.publish_staleness(now_us, io);
        if is_sync_due {
            self.adopt_staleness(now, io);
            self.review_marks(io);
            self.rotate_ticket_key(now, io);
            self.publish_ticket_keys(io);
        }
        blocked |= self.log_forward_changes(now, io);
        let has_more_notices = self.handle_notices(now_us, io);
        busy |= has_more_notices;
        if self.has_lost_connections && !has_more_notices {
            self.reset_lost_connections(now_us, io);
        }

        busy |= self.shards.overload.is_diverting && self.take_backlog(io);
        let round = self.step_shards(now, io);
        busy |= round.busy;
        blocked |= round.blocked;
        busy |= !kick_first && self.kick_next(now, io);
        if self.shards.slots.iter().any(|slot| slot.shard.has_slow_readers()) {
            let outcome = self.resume_slow_reader(now, round, io);
            busy |= outcome == StepOutcome::Stepped;
            blocked |= outcome == StepOutcome::Blocked;
        }

        let watches_ledger = self.shards.slots.iter().any(|slot| slot.shard.watches_ledger());
        busy |= watches_ledger && self.update_pools(now, io);
        busy |= self.shards.budget.defers_passes();
        self.blocked = blocked;
        io.counters.back_pressure_loops += u64::from(blocked);

        self.continue_transfer(now_us, io);
        self.end_batch(io);

        // The writers and the replicated time can be updated only while no batch is open.
        busy |= watches_ledger && self.confirm_writers();
        if checks_time {
            self.update_replicated_time();
        }
        self.emit_ended(io);
        busy || is_saving || self.decisions.is_due() || self.has_observation()
    }

    /// Steps the shards in turn, until all are done or blocked, or the work budget is spent.
    #[inline(always)]
    fn step_shards(&mut self, now: Now, io: &mut Io<N>) -> Round {
        // The first shard varies, so that none starves when the budget or the log space runs out.
        let count = self.shards.slots.len();
        let first = match self.shards.resume_at.take() {
            Some(index) => index.min(count),
            None => (io.counters.loops % count.max(1) as u64) as usize,
        };
        let kind = if self.is_finishing_work() { Kind::WithoutInput } else { Kind::Step };

        let mut round = Round { busy: false, blocked: kind == Kind::WithoutInput };
        for index in (first..count).chain(0..first) {
            loop {
                let outcome = self.step_shard(index, now, kind, io);
                let has_stepped = matches!(outcome, StepOutcome::Stepped | StepOutcome::Partial);
                if has_stepped && self.shards.budget.is_spent() {
                    self.shards.resume_at = Some(index + 1);
                    return Round { busy: true, blocked: true };
                }

                round.busy |= has_stepped;
                round.blocked |= outcome == StepOutcome::Blocked;
                if outcome != StepOutcome::Partial {
                    break;
                }
            }
        }
        round
    }

    /// Resumes at most one slow reader, so that the resulting frames arrive no faster than the worker receives them.
    #[cold]
    fn resume_slow_reader(&mut self, now: Now, round: Round, io: &mut Io<N>) -> StepOutcome {
        let is_behind = round.blocked || !io.ports.lan_idle || io.handoffs_left;
        if is_behind && !io.counters.loops.is_multiple_of(SLOW_READER_ITERATIONS) {
            return StepOutcome::Idle;
        }

        let slots = &mut self.shards.slots;
        let mut turns = (self.shards.next_slow_reader..slots.len()).chain(0..slots.len());
        let Some(index) = turns.find(|&index| slots[index].shard.has_slow_readers()) else {
            return StepOutcome::Idle;
        };
        self.shards.next_slow_reader = index + 1;

        slots[index].needs_time_step = true;
        self.step_shard(index, now, Kind::WithoutInput, io)
    }

    /// Steps an idle shard periodically to log the time. The next primary continues from the last logged time, so
    /// durations and timeouts would otherwise lose the whole idle period. SYN cookies need this even before the first
    /// connection, because their clock is the replicated time.
    fn log_time(&mut self, now: Instant) {
        let slots = &mut self.shards.slots;
        let uses_cookies = self.config.shard.services.iter().any(ServiceSettings::uses_cookies);
        let has_timeouts =
            |shard: &Shard| shard.memory().connections > 0 || shard.pools().has_sticky_clients();
        if slots.iter().all(|slot| now.since_us(slot.shard.now()) >= TIME_LOG_INTERVAL_US)
            && let Some(slot) =
                slots.iter_mut().find(|slot| uses_cookies || has_timeouts(&slot.shard))
        {
            slot.needs_time_step = true;
        }
    }

    /// Reports recent frame loss to the shards, so that their relays do not blame the backends.
    fn log_frame_loss(&mut self, now: Now, io: &mut Io<N>) {
        if io.frame_loss.last_us().is_none_or(|at_us| at_us + LOSS_LOG_INTERVAL_US < now.local_us) {
            return;
        }

        for index in 0..self.shards.slots.len() {
            let shard = &self.shards.slots[index].shard;
            let is_due = shard
                .frame_loss_at()
                .is_none_or(|at| now.shard.since_us(at) > LOSS_LOG_INTERVAL_US);
            if is_due && shard.memory().connections > 0 {
                // If the log is full, a later iteration tries again.
                self.log_and_step(index, now, Input::FrameLoss, io);
            }
        }
    }

    /// Must be called while no batch is open.
    fn update_replicated_time(&mut self) {
        let (logged, closed) = (self.shards.logged_time(), self.log.lsn.previous());
        let confirmed = match self.log.gate.mode() {
            GateMode::Confirmed => self.log.confirmed_by_all(),
            GateMode::Open => closed,
        };
        self.shards.replicated_time.update(logged, closed, confirmed);
        let time = self.shards.replicated_time.get();
        self.shards.slots.iter_mut().for_each(|slot| slot.last_sent.set_replicated_time(time));
    }

    /// Suspends the early commit rule until the backups have the current time, because the clock may have jumped.
    #[cold]
    pub fn suspend_early_rule(&mut self, now_us: u64) {
        if self.state == State::Serving {
            let now = self.shards.time(now_us);
            self.shards.slots.iter_mut().for_each(|slot| slot.last_sent.gate_until_replicated(now));
        }
    }

    /// Passes the records of ended connections to the connection log.
    fn emit_ended(&mut self, io: &mut Io<N>) {
        let Io { events, counters, .. } = io;
        for slot in &mut self.shards.slots {
            let emit = |ended| counters.connections_unlogged += u64::from(!events.emit_end(ended));
            let lost = slot.shard.take_connection_ends(emit);
            counters.connections_unlogged += lost;
        }
    }

    /// Kicks the next batch of connections after a takeover, so that no client has to wait for its retransmission
    /// timer. Each iteration picks the shard whose next connections were active most recently. Active connections
    /// therefore go first across all shards, and new client segments are processed between batches. Returns whether any
    /// kicks were pending.
    fn kick_next(&mut self, now: Now, io: &mut Io<N>) -> bool {
        let slots = &self.shards.slots;
        if self.kicks.shards >= slots.len() {
            return false;
        }
        let next =
            (0..slots.len()).filter_map(|index| Some((slots[index].next_kick_rank()?, index)));
        let Some((_, index)) = next.min() else { return false };
        if self.step_shard(index, now, Kind::Kick, io) == StepOutcome::Stepped {
            let slot = &self.shards.slots[index];
            self.kicks.shards += usize::from(slot.next_kick_rank().is_none());
        }
        true
    }

    /// Steps a shard with its queued segments, its due timers, or the next batch of kicks.
    fn step_shard(&mut self, index: usize, now: Now, kind: Kind, io: &mut Io<N>) -> StepOutcome {
        let slot = &self.shards.slots[index];
        let is_due = slot.needs_time_step
            || slot.shard.next_urgent_deadline().is_some_and(|at| at <= now.shard);
        let lacks_input =
            kind == Kind::WithoutInput || kind == Kind::Step && slot.waiting.is_empty();
        if !is_due && lacks_input {
            return StepOutcome::Idle;
        }
        if io.ports.lan.is_congested() {
            return StepOutcome::Blocked;
        }

        let (count, body_len) =
            if kind == Kind::Step { record_size(slot) } else { (0, TIME_BYTES) };
        let has_space = self.has_capacity(index, body_len, true, io);
        let slot = &mut self.shards.slots[index];
        if !has_space && slot.screened >= count {
            return StepOutcome::Blocked;
        }

        // New segments are screened even if there is no space for a step. The guard's responses
        // bypass the log and the gate, and refused segments would otherwise fill the queue.
        let mut refused = 0;
        if slot.needs_screening(now.shard, count) {
            let Slot { shard, guard, waiting, screened, lost, .. } = &mut *slot;
            let mut screen = Screen { io, lost, ownership: &self.ownership, now_us: now.local_us };
            guard.set_replicated_time(self.shards.replicated_time.get());
            refused = screen.screen(shard, guard, now.shard, &mut waiting[..count], *screened);
        }
        if !has_space {
            slot.remove_refused(refused, count);
            return StepOutcome::Blocked;
        }

        self.step_screened(index, now, kind, is_due, Screened { count, refused }, io)
    }

    /// Runs and logs a step for which there is space, and removes its segments from the queue.
    /// `is_due` means that the shard needs a step even if no segment was accepted.
    // This runs once per batch. Inlining it adds about ten instructions per segment.
    #[inline(never)]
    fn step_screened(
        &mut self,
        index: usize,
        now: Now,
        kind: Kind,
        is_due: bool,
        Screened { count, refused }: Screened,
        io: &mut Io<N>,
    ) -> StepOutcome {
        let Io { ports: Ports { lan, .. }, counters, .. } = io;
        let gated_before = GateQueue::ALL.map(|queue| self.log.gate.len_of(queue));
        let backlog_before = lan.backlog();

        // Do not learn neighbors from refused segments.
        let slot = &mut self.shards.slots[index];
        let segments = accepted(&slot.waiting[..count], refused);
        learn_neighbors(lan, now.local_us, self.ownership.vmac, segments, counters);
        let accepted_count = count as u64 - u64::from(refused.count_ones());

        // The log borrows the frames of large segments instead of copying them.
        let large = large_segments(&slot.waiting[..count]) & !refused;
        let lends = large != 0 && self.log.gate.mode() == GateMode::Confirmed;
        let loan = if lends { self.log.loans.next(large.count_ones() as usize) } else { None };

        if kind == Kind::Kick {
            // Finish a kick that another node started before starting this node's own.
            slot.kick_due &= slot.shard.kicks_next().is_some();
            if !self.log_and_step(index, now, Input::Kick, io) {
                return StepOutcome::Blocked;
            }
        } else if is_due || accepted_count > 0 {
            slot.needs_time_step = false;
            let (step, waiting) = self.step_of(index);
            let mut arrivals = Arrivals::new();
            arrivals.extend(accepted(&waiting[..count], refused).map(Waiting::arrival));
            step.run(now, Input::Segments(&arrivals), loan, io);
        }
        io.counters.segments += accepted_count;

        let slot = &mut self.shards.slots[index];
        if !slot.shard.forwarded().is_empty() {
            slot.track_forwarded(now.local_us, count, refused);
        }

        let rx_ns = (count > 0).then_some(slot.waiting_since_ns);
        let into_gate =
            GateQueue::ALL.map(|queue| self.log.gate.len_of(queue) - gated_before[queue.index()]);
        let into_port = io.ports.lan.backlog() - backlog_before;
        io.recorder.stepped(self.ownership.group, rx_ns, into_gate, into_port);

        let consumed = slot.consume(count).enumerate();
        if loan.is_some() {
            for (number, waiting) in consumed {
                if large >> number & 1 != 0 {
                    self.log.loans.push(waiting);
                }
            }
        } else {
            drop(consumed);
        }

        let has_more = count > 0 && !slot.waiting.is_empty();
        if has_more { StepOutcome::Partial } else { StepOutcome::Stepped }
    }

    /// Queues an ICMP error for its shard. ICMP errors are easy to forge, so only those that the shard would act on are
    /// logged, and at a limited rate.
    pub fn queue_icmp_error(
        &mut self,
        now_us: u64,
        path: Path,
        frame: N::Frame,
        packet: Range<usize>,
        io: &mut Io<N>,
    ) {
        if !self.ownership.forwards() {
            io.counters.drop_not_serving += 1;
            return;
        }
        let Ok(error) = IcmpError::parse(&frame.bytes()[packet.clone()]) else {
            io.counters.drop_icmp_error += 1;
            return;
        };
        let shard = self.shards.of_hash(flow_hash(&error.flow));
        let owner = self.shards.owner_of(shard);
        if owner != io.index {
            return io.hand_off(owner, path, frame);
        }
        if self.ownership.only_forwards()
            && !self.shards.slot_mut(shard).is_some_and(|slot| slot.expects_error(now_us, &error))
        {
            io.counters.drop_not_serving += 1;
            return;
        }
        if let Some(slot) = self.shards.slot_mut(shard)
            && slot
                .forward_icmp_error(now_us, self.ownership.source, &error, (frame, packet), io)
                .is_none()
        {
            return;
        }
        let limit = &mut io.limits.icmp_errors;
        let queued = self.shards.slot_mut(shard).is_some_and(|slot| {
            slot.shard.connections().accepts_error(&error)
                && limit.allows(now_us)
                && slot.errors.try_push(error).is_ok()
        });
        io.counters.icmp_errors += u64::from(queued);
        io.counters.drop_icmp_error += u64::from(!queued);
    }

    /// Logs and processes the queued ICMP errors. Returns true if some are blocked by back-pressure.
    fn process_icmp_errors(&mut self, now: Now, io: &mut Io<N>) -> bool {
        for index in 0..self.shards.slots.len() {
            while let Some(error) = self.shards.slots[index].errors.first().copied() {
                if !self.log_and_step(index, now, Input::Icmp(&error), io) {
                    return true;
                }
                self.shards.slots[index].errors.remove(0);
            }
        }
        false
    }

    /// Appends the digests of the shards that were stepped, and closes the batches.
    pub(super) fn end_batch(&mut self, io: &mut Io<N>) {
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

    /// Releases the gated packets whose log has been confirmed.
    pub fn release(&mut self, now_us: u64, io: &mut Io<N>) {
        let Io { ports: Ports { lan, .. }, counters, recorder, rings, .. } = io;
        if self.log.gate.is_empty() || lan.free_space() < self.log.gate.len() {
            return;
        }
        let by_all = self.log.confirmed_by_all();
        let needs_majority = self.log.gate.len_of(GateQueue::Majority) > 0;
        let by_majority = if needs_majority { self.log.confirmed_by_majority() } else { by_all };
        let (gate, slots) = (&mut self.log.gate, &mut self.shards.slots);
        let offloads = lan.nic.offloads();
        let mut holder = self.routed.as_mut().filter(|_| self.log.holds_syns);
        for (queue, confirmed) in [(GateQueue::All, by_all), (GateQueue::Majority, by_majority)] {
            let released = gate.release(queue, confirmed, |mut held| {
                if let Some(info) = held.info
                    && let Some(slot) = slots.get_mut(info.shard())
                    && let Some(update) = slot.last_sent.record_sent(&info)
                {
                    held.update_header(update, offloads);
                }
                let Some((index, lease)) = held.payload else {
                    return match &mut holder {
                        Some(routed) if held.is_syn() => routed.hold_syn(held, counters),
                        _ => lan.send_ip(now_us, held.frame, held.remote, counters),
                    };
                };
                let mut leases = slots[usize::from(index)].shard.leases();
                let payload: ArrayVec<_, MAX_LONG_PARTS> = leases.payload(lease).collect();
                lan.send_gathered(now_us, (held.frame, &payload), held.remote, rings, counters);
                drop(payload);
                leases.end_through(lease);
            });
            recorder.released(self.ownership.group, queue, released);
        }
    }

    /// Ends the leases of packets that were dropped instead of released.
    pub fn end_unused_leases(&mut self) {
        if self.log.gate.is_empty() {
            self.shards.slots.iter_mut().for_each(|slot| slot.shard.leases().end_all());
        }
    }

    /// Returns whether another burst may be received, or whether it must wait in the NIC until the role has changed.
    pub fn can_accept_burst(&self) -> bool {
        let half = encoding::MAX_SEGMENTS / 2;
        !self.blocked
            || self.has_backlogs()
            || self.ownership.only_forwards()
            || self.shards.slots.iter().all(|slot| slot.waiting.len() <= half)
    }

    /// Routes a segment to the worker that owns its shard.
    pub fn route(&mut self, hash: u32, frame: N::Frame, io: &mut Io<N>) {
        let shard = self.shards.of_hash(hash);
        match self.shards.owner_of(shard) {
            own if own == io.index => self.queue_segment(shard, frame, io),
            owner => io.hand_off(owner, Path::Lan, frame),
        }
    }

    /// Queues a frame for its shard's next step. The frame must contain a segment and no trailing bytes.
    fn queue_segment(&mut self, shard: u16, frame: N::Frame, io: &mut Io<N>) {
        match self.shards.index_of(shard) {
            Some(index) => self.accept(index, Waiting { frame, slot: NO_SLOT }, io),
            None => io.counters.drop_back_pressure += 1,
        }
    }
}

/// Returns the number of queued segments that fit into one record, and the length of the resulting body.
fn record_size<F: Frame>(slot: &Slot<F>) -> (usize, usize) {
    let mut len = TIME_BYTES;
    let mut count = 0;
    for Waiting { frame, .. } in &slot.waiting {
        let segment_len = frame.bytes().len() + LENGTH_BYTES;
        if len + segment_len > MAX_BODY_BYTES {
            break;
        }
        len += segment_len;
        count += 1;
    }
    (count, len)
}

/// Returns a bitmask of the segments that are large enough to be lent to the log.
fn large_segments<F: Frame>(waiting: &[Waiting<F>]) -> u64 {
    waiting.iter().rev().fold(0, |mask, waiting| mask << 1 | u64::from(is_lent(waiting.as_ref())))
}

#[inline(always)]
fn accepted<F>(waiting: &[Waiting<F>], refused: u64) -> impl Iterator<Item = &Waiting<F>> {
    let numbered = waiting.iter().enumerate();
    numbered.filter(move |(number, _)| refused >> number & 1 == 0).map(|(_, waiting)| waiting)
}

/// Learns the senders' MAC addresses, except from frames that the peer has forwarded.
fn learn_neighbors<'f, N: Nic>(
    lan: &mut Port<N>,
    now_us: u64,
    vmac: Mac,
    waiting: impl Iterator<Item = &'f Waiting<N::Frame>>,
    counters: &mut Counters,
) where
    N::Frame: 'f,
{
    for Waiting { frame, .. } in waiting {
        if let Some((link, packet)) = frame.bytes().split_at_checked(ethernet::HEADER_LEN)
            && let [destination, sender] = link.as_chunks::<6>().0
            && *destination == vmac.0
        {
            lan.observe(now_us, packet, Mac(*sender), counters);
        }
    }
}

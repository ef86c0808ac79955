//! Decides which shards the primary steps in an iteration, and with which segments.

use contract::GateMode;
use engine::settings::ServiceSettings;
use engine::shard::{Input, Shard};
use engine::time::Instant;
use engine::wire::ethernet::{self, Mac};
use replication::GateQueue;
use replication::loans::is_lent;

use crate::io::Io;
use crate::nic::{Frame, Nic};

use super::screen::Screen;
use crate::replica::encoding::{Arrivals, LENGTH_BYTES, MAX_BODY_BYTES, TIME_BYTES};
use crate::replica::shards::{Slot, Waiting};
use crate::replica::stepper::{Now, Stepper};

/// Maximum time between log records of a worker with connections or cookies.
const TIME_LOG_INTERVAL_US: u64 = 500_000;
/// Minimum time between two records of frame loss in one shard.
const LOSS_LOG_INTERVAL_US: u64 = 500_000;
/// Even a worker that is behind on its input resumes a slow reader in one of this many iterations.
const SLOW_READER_ITERATIONS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepOutcome {
    Idle,
    /// The shard has processed all queued input that the guard accepted.
    Stepped,
    /// The shard has processed as much input as fits into one record. GSO segments fill a record quickly.
    Partial,
    /// The shard has input or a due timer, but the gate, the log or the port is full.
    Blocked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Step,
    /// A step that leaves the segments queued.
    WithoutInput,
    Kick,
}

/// The combined outcome of stepping a worker's shards in one iteration.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    /// At least one shard was stepped.
    pub busy: bool,
    /// Some input or timers may have to wait for a later iteration.
    pub blocked: bool,
}

/// The segments at the front of a shard's queue that one step consumes.
#[derive(Clone, Copy, Debug)]
struct Screened {
    count: usize,
    /// Bit `i` is set if the guard has refused segment `i`.
    refused: u64,
}

impl<N: Nic> Stepper<N> {
    /// Steps the shards in turn, until all are done or blocked, or the work budget is spent.
    #[inline(always)]
    pub(super) fn step_shards(&mut self, now: Now, kind: Kind, io: &mut Io<N>) -> Round {
        // The first shard varies, so that none starves when the budget or the log space runs out.
        let count = self.shards.slots.len();
        let first = match self.shards.resume_at.take() {
            Some(index) => index.min(count),
            None => (io.counters.loops % count.max(1) as u64) as usize,
        };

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
    pub(super) fn resume_slow_reader(
        &mut self,
        now: Now,
        round: Round,
        io: &mut Io<N>,
    ) -> StepOutcome {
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
    pub(super) fn log_time(&mut self, now: Instant) {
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
    pub(super) fn log_frame_loss(&mut self, now: Now, io: &mut Io<N>) {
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
    pub(super) fn update_replicated_time(&mut self) {
        let (logged, closed) = (self.shards.logged_time(), self.log.lsn.previous());
        let confirmed = match self.log.gate.mode() {
            GateMode::Confirmed => self.log.confirmed_by_all(),
            GateMode::Open => closed,
        };
        self.shards.replicated_time.update(logged, closed, confirmed);
        let time = self.shards.replicated_time.get();
        self.shards.slots.iter_mut().for_each(|slot| slot.last_sent.set_replicated_time(time));
    }

    /// Steps a shard with its queued segments, its due timers, or the next batch of kicks.
    pub(super) fn step_shard(
        &mut self,
        index: usize,
        now: Now,
        kind: Kind,
        io: &mut Io<N>,
    ) -> StepOutcome {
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
        let gated_before = GateQueue::ALL.map(|queue| self.log.gate.len_of(queue));
        let backlog_before = io.ports.lan.backlog();

        let slot = &mut self.shards.slots[index];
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
            let vmac = self.ownership.vmac;
            let (step, waiting) = self.step_of(index);
            let mut arrivals = Arrivals::new();
            let segments = accepted(&waiting[..count], refused);
            collect_arrivals(now.local_us, vmac, segments, &mut arrivals, io);
            step.run(now, Input::Segments(&arrivals), loan, io);
        }
        io.counters.segments += accepted_count;

        let slot = &mut self.shards.slots[index];
        if !slot.shard.forwarded().is_empty() {
            slot.track_forwarded(now.local_us, count, refused, self.log.lsn);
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

// As a separate function, the loop keeps its variables in registers.
#[inline(never)]
fn collect_arrivals<'a, N: Nic>(
    now_us: u64,
    vmac: Mac,
    segments: impl Iterator<Item = &'a Waiting<N::Frame>>,
    arrivals: &mut Arrivals<'a>,
    io: &mut Io<N>,
) where
    N::Frame: 'a,
{
    for waiting in segments {
        arrivals.push(waiting.arrival());
        learn_neighbor(now_us, vmac, waiting.frame.bytes(), io);
    }
}

/// Learns the sender's MAC address, unless the peer has forwarded the frame.
#[inline(always)]
fn learn_neighbor<N: Nic>(now_us: u64, vmac: Mac, frame: &[u8], io: &mut Io<N>) {
    if let Some((link, packet)) = frame.split_at_checked(ethernet::HEADER_LEN)
        && let [destination, sender] = link.as_chunks::<6>().0
        && *destination == vmac.0
    {
        io.ports.lan.observe(now_us, packet, Mac(*sender), &mut io.counters);
    }
}

//! The main loop of a run. Opens the connections, measures, waits for outstanding responses, and shuts down. The run
//! stays within the time limits of its plan regardless of how the target behaves.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use hdrhistogram::Histogram;

use super::context::{Context, Counts};
use super::errors::{RunError, Tally};
use super::meter::{Meter, Phase};
use super::opening::Opening;
use super::transport::{Events, Failure, Notice, Stream, Transport};
use super::workload::Workload;

/// Length of one timeline step.
pub const STEP_NS: u64 = 100_000_000;
/// Maximum time to wait for outstanding responses.
const DRAIN_NS: u64 = 2_000_000_000;
/// Maximum time to wait for the target to close its side of the connections.
const CLOSE_NS: u64 = 1_000_000_000;
/// Number of connections to reset between polls during shutdown.
const RESET_BATCH: u32 = 64;
/// Maximum time to wait for the final packets to be sent.
const FLUSH_NS: u64 = 1_000_000;
/// Interval at which [`Control::may_pass`] is called.
const GATE_POLL_NS: u64 = 200_000;
/// Upper bound of the stall histogram (one hour).
const MAX_STALL_US: u64 = 3_600_000_000;
/// Initial capacity of the notice buffer.
const NOTICE_CAPACITY: usize = 4096;

/// Timing parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Ramp-up period over which the connections are opened.
    pub ramp_ns: u64,
    /// Maximum number of concurrent handshakes.
    pub handshakes: u32,
    /// Duration of the measurement, or `None` to run until the workload is complete.
    pub duration_ns: Option<u64>,
    /// The run is aborted if the target does not respond for this long.
    pub timeout_ns: u64,
    /// Whether the connections end with a FIN instead of a RST.
    pub closes: bool,
}

/// A point at which the threads wait for each other, so that the target can be read in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gate {
    /// The connections are open, and the measurement is next.
    Start,
    /// The measurement has ended, and the liveness check is next.
    End,
}

/// Connects a thread to the rest of its run.
pub trait Control {
    /// Returns whether the thread may pass a gate. Called repeatedly while the thread waits there.
    fn may_pass(&mut self, gate: Gate) -> bool;
    /// Called when the measurement has started.
    fn on_measurement_start(&mut self) {}
    /// Returns the time and label of an event that occurred since the last call, if any.
    fn next_mark(&mut self) -> Option<(Instant, String)>;
}

/// The outcome of a run, excluding the samples.
#[derive(Debug)]
pub struct Outcome {
    /// Start of the measurement, in microseconds since the Unix epoch.
    pub started_unix_us: u64,
    /// Duration of the measurement.
    pub measured_ns: u64,
    /// The part of the measurement in which the thread was not waiting.
    pub busy_ns: u64,
    /// The most by which the thread missed a deadline during the measurement.
    pub late_ns: u64,
    /// Number of connections requested.
    pub requested: u64,
    /// Connection counters after draining the outstanding responses.
    pub counts: Counts,
    /// Number of connections that passed the final liveness check, if there was one.
    pub verified: Option<u64>,
    /// Histogram of each connection's longest time without progress, in microseconds.
    pub stalls: Histogram<u64>,
    /// Events from [`Control`], with times relative to the start of the measurement.
    pub marks: Vec<(u64, String)>,
    /// Error counts by kind.
    pub tally: Tally,
    /// The reason that the run ended early, if it did.
    pub stop_reason: Option<StopReason>,
    /// Warnings to show alongside the results.
    pub warnings: Vec<String>,
}

/// The reason that a run ended early.
#[derive(Debug)]
pub enum StopReason {
    /// The user interrupted the run.
    Interrupted,
    /// No connection could be opened, or all connections were lost.
    NoConnection,
    /// The target did not respond within the timeout.
    Timeout,
    /// No more connections can be opened.
    Exhausted(Failure),
    /// The transport itself failed.
    TransportFailed(anyhow::Error),
}

/// Runs `workload` over `transport`. Returns an outcome even if the run ends early, and the transport.
pub fn run<T: Transport, W: Workload>(
    transport: T,
    workload: W,
    plan: Plan,
    meter: Meter,
    interrupted: &AtomicBool,
    control: &mut dyn Control,
) -> (Outcome, T) {
    let context = Context::new(transport, meter);
    let opening = Opening::new(context.now_ns, workload.connections(), plan);
    let mut run = Run {
        next_step_ns: context.now_ns + STEP_NS,
        start_ns: context.now_ns,
        started_unix_us: unix_us(),
        context,
        workload,
        plan,
        opening,
        notices: Vec::with_capacity(NOTICE_CAPACITY),
        interrupted,
        control,
        marks: Vec::new(),
        idle_ns: 0,
        late_ns: 0,
    };
    let stop_reason = run.open_and_measure().err();
    run.finish(stop_reason)
}

struct Run<'a, T, W> {
    context: Context<T>,
    workload: W,
    plan: Plan,
    opening: Opening,
    notices: Vec<Notice>,
    interrupted: &'a AtomicBool,
    control: &'a mut dyn Control,
    marks: Vec<(u64, String)>,
    start_ns: u64,
    started_unix_us: u64,
    next_step_ns: u64,
    idle_ns: u64,
    late_ns: u64,
}

impl<T: Transport, W: Workload> Run<'_, T, W> {
    fn open_and_measure(&mut self) -> Result<(), StopReason> {
        self.open_all()?;
        self.pass(Gate::Start)?;
        self.measure()
    }

    fn pass(&mut self, gate: Gate) -> Result<(), StopReason> {
        while !self.control.may_pass(gate) {
            self.poll_once(self.context.now_ns + GATE_POLL_NS)?;
        }
        Ok(())
    }

    fn open_all(&mut self) -> Result<(), StopReason> {
        while !self.opening.is_done() {
            let due_ns = self.opening.start_due(&mut self.context);
            self.check_exhausted()?;
            match self.poll_once(due_ns).and_then(|stepped| self.check(stepped)) {
                // Continue with the connections that were established.
                Err(StopReason::Timeout) => self.opening.abandon(&mut self.context),
                other => other?,
            }
        }
        self.check_alive()
    }

    fn measure(&mut self) -> Result<(), StopReason> {
        let now_ns = self.now();
        (self.start_ns, self.started_unix_us) = (now_ns, unix_us());
        self.context.last_received_ns = now_ns;
        self.context.meter.enter(Phase::Measuring, 0, 0, self.context.counts.open);
        self.next_step_ns = now_ns + STEP_NS;
        (self.idle_ns, self.late_ns) = (0, 0);
        self.control.on_measurement_start();
        self.workload.begin(&mut self.context);
        let end_ns = self.plan.duration_ns.map_or(u64::MAX, |ns| now_ns.saturating_add(ns));
        loop {
            if self.context.now_ns >= end_ns {
                return Ok(());
            }
            let due_ns = if self.context.transport.can_send() {
                self.workload.run_due(&mut self.context)
            } else {
                self.context.now_ns
            };
            if self.workload.is_complete() {
                return Ok(());
            }
            self.check_exhausted()?;
            self.check_alive()?;
            let stepped = self.poll_once(due_ns.min(end_ns))?;
            self.check(stepped)?;
        }
    }

    /// Waits for outstanding responses.
    fn drain(&mut self) -> Result<(), StopReason> {
        let deadline_ns = self.now() + DRAIN_NS.min(self.plan.timeout_ns);
        while self.workload.is_waiting() && self.context.now_ns < deadline_ns {
            self.workload.run_due(&mut self.context);
            self.poll_once(deadline_ns)?;
        }
        Ok(())
    }

    /// Runs the workload's final liveness check, if it has one, and returns the number of live connections.
    fn verify(&mut self) -> Result<Option<u64>, StopReason> {
        if !self.workload.verify() {
            return Ok(None);
        }
        self.pass(Gate::End)?;

        self.context.last_received_ns = self.now();
        self.enter(Phase::Verifying);
        loop {
            let due_ns = self.workload.run_due(&mut self.context);
            if due_ns == u64::MAX && !self.workload.is_waiting() {
                return Ok(Some(self.workload.verified()));
            }
            let stepped = self.poll_once(due_ns)?;
            match self.check(stepped) {
                Err(StopReason::Timeout) => return Ok(Some(self.workload.verified())),
                other => other?,
            }
        }
    }

    /// Ends the run as cleanly as possible.
    fn finish(mut self, mut stop_reason: Option<StopReason>) -> (Outcome, T) {
        let end_ns = self.now();
        let is_measured = self.context.meter.phase() == Phase::Measuring;
        let measured_ns = if is_measured { end_ns - self.start_ns } else { 0 };
        let (busy_ns, late_ns) = (measured_ns.saturating_sub(self.idle_ns), self.late_ns);
        self.workload.stop(end_ns);
        self.collect_marks();

        self.enter(Phase::Draining);
        let expects_responses =
            matches!(stop_reason, None | Some(StopReason::Interrupted | StopReason::Exhausted(_)));
        if is_measured && expects_responses {
            let drained = self.drain();
            stop_reason = stop_reason.or(drained.err());
        }
        let stalls = self.stalls();
        self.workload.abandon_outstanding(&mut self.context);

        let mut verified = None;
        if stop_reason.is_none() {
            match self.verify() {
                Ok(count) => verified = count,
                Err(reason) => stop_reason = Some(reason),
            }
        }

        // Take the counts now, because all connections end below.
        let counts = self.context.counts;
        let requested = match self.workload.connections() {
            0 => counts.attempted,
            held => held.into(),
        };
        let missing = verified.map_or(0, |verified| counts.open.saturating_sub(verified));
        self.context.tally.add_many(RunError::NoResponse, missing, None);

        self.enter(Phase::Draining);
        if self.plan.closes && matches!(stop_reason, None | Some(StopReason::Interrupted)) {
            stop_reason = self.close_all().err().or(stop_reason);
        }
        if !matches!(stop_reason, Some(StopReason::TransportFailed(_))) {
            self.reset_all();
        }
        if matches!(stop_reason, Some(StopReason::Timeout)) {
            self.context.tally.add(RunError::Timeout, None);
        }

        let outcome = Outcome {
            started_unix_us: self.started_unix_us,
            measured_ns,
            busy_ns,
            late_ns,
            requested,
            counts,
            verified,
            stalls,
            marks: self.marks,
            tally: self.context.tally,
            stop_reason,
            warnings: [self.workload.warnings(), self.context.transport.take_warnings()].concat(),
        };
        (outcome, self.context.transport)
    }

    /// Closes the connections as an ordinary client does, so that the target logs no abnormal ends. How the target
    /// responds is no longer part of the result.
    fn close_all(&mut self) -> Result<(), StopReason> {
        let context = &mut self.context;
        for index in 0..context.index_limit() {
            if context.is_open(index)
                && let Some(mut stream) = context.transport.stream(index)
            {
                stream.shut_down();
            }
        }

        let deadline_ns = self.now() + CLOSE_NS;
        while self.context.counts.open > 0 && self.now() < deadline_ns {
            self.notices.clear();
            let context = &mut self.context;
            let polled = context.transport.poll(deadline_ns, &mut self.notices);
            polled.map_err(StopReason::TransportFailed)?;

            for notice in self.notices.drain(..) {
                if notice.events.intersects(Events::CLOSED) {
                    context.update_counts(Notice { failure: None, ..notice });
                } else if let Some(mut stream) = context.transport.stream(notice.index) {
                    stream.read(|_| {});
                }
            }
        }
        Ok(())
    }

    /// Resets the remaining connections so that their ports are free on both sides for the next run.
    fn reset_all(&mut self) {
        for index in 0..self.context.index_limit() {
            if self.context.is_open(index) || self.context.is_pending(index) {
                self.context.abort(index);
            }
            if index % RESET_BATCH == 0 && !self.flush() {
                return;
            }
        }
        self.flush();
    }

    fn flush(&mut self) -> bool {
        let until_ns = self.now() + FLUSH_NS;
        self.notices.clear();
        // Further events no longer matter.
        self.context.transport.poll(until_ns, &mut self.notices).is_ok()
    }

    fn stalls(&mut self) -> Histogram<u64> {
        let mut histogram =
            Histogram::new_with_bounds(1, MAX_STALL_US, 3).expect("histogram bounds are valid");
        let now_ns = self.now();
        let context = &self.context;
        let mut report = |ns| histogram.saturating_record(u64::max(ns / 1000, 1));
        self.workload.stalls(now_ns, &|index| context.is_open(index), &mut report);
        histogram
    }

    /// Polls once and handles the events. Returns whether a timeline step ended.
    fn poll_once(&mut self, until_ns: u64) -> Result<bool, StopReason> {
        let until_ns = until_ns.min(self.next_step_ns);
        self.wait(until_ns)?;

        // A mark resets the stalls. If that waited for the next timeline step, it would erase a shorter pause.
        self.collect_marks();
        let mut notices = std::mem::take(&mut self.notices);
        for notice in notices.drain(..) {
            self.now();
            if notice.events.intersects(Events::OPENED | Events::CLOSED)
                && self.context.update_counts(notice)
            {
                self.opening.handshake_ended();
            }
            self.workload.notice(&mut self.context, notice);
        }
        self.notices = notices;
        let is_due = self.now() >= self.next_step_ns;
        if is_due {
            self.step();
        }
        Ok(is_due)
    }

    /// Polls the transport, and records how long the thread was idle or late.
    #[inline]
    fn wait(&mut self, until_ns: u64) -> Result<(), StopReason> {
        let planned_ns = until_ns.saturating_sub(self.context.now_ns);
        let transport = &mut self.context.transport;
        let idle_before_ns = transport.idle_ns();
        transport.poll(until_ns, &mut self.notices).map_err(StopReason::TransportFailed)?;

        // A thread that was kept from running past its deadline was not idle.
        self.idle_ns += planned_ns.min(transport.idle_ns() - idle_before_ns);
        self.late_ns = self.now().saturating_sub(until_ns).max(self.late_ns);
        Ok(())
    }

    fn step(&mut self) {
        self.late_ns = self.late_ns.max(self.context.now_ns - self.next_step_ns);
        self.workload.inspect(&mut self.context);
        let at_ns = self.context.now_ns - self.start_ns;
        self.context.meter.step(at_ns, self.open_count());
        self.next_step_ns = self.context.now_ns + STEP_NS - at_ns % STEP_NS;
        if !self.workload.is_waiting() && !self.opening.is_waiting() {
            self.context.last_received_ns = self.context.now_ns;
        }
    }

    fn enter(&mut self, phase: Phase) {
        let at_ns = self.now() - self.start_ns;
        let open = self.open_count();
        self.context.meter.enter(phase, at_ns, at_ns, open);
    }

    fn open_count(&self) -> u64 {
        match self.context.meter.phase() {
            Phase::Verifying => self.workload.verified(),
            _ => self.context.counts.open,
        }
    }

    fn collect_marks(&mut self) {
        while let Some((when, label)) = self.control.next_mark() {
            let ago_ns = u64::try_from(when.elapsed().as_nanos()).unwrap_or(u64::MAX);
            let at_ns = self.now().saturating_sub(ago_ns).saturating_sub(self.start_ns);
            self.marks.push((at_ns, label));
            self.workload.reset_stalls();
        }
    }

    fn check(&self, stepped: bool) -> Result<(), StopReason> {
        if !stepped {
            return Ok(());
        }
        if self.interrupted.load(Ordering::Relaxed) {
            return Err(StopReason::Interrupted);
        }
        match self.context.now_ns - self.context.last_received_ns > self.plan.timeout_ns {
            true => Err(StopReason::Timeout),
            false => Ok(()),
        }
    }

    fn check_exhausted(&self) -> Result<(), StopReason> {
        self.context.exhausted.map_or(Ok(()), |failure| Err(StopReason::Exhausted(failure)))
    }

    fn check_alive(&self) -> Result<(), StopReason> {
        match self.workload.connections() > 0 && self.context.counts.open == 0 {
            true => Err(StopReason::NoConnection),
            false => Ok(()),
        }
    }

    #[inline]
    fn now(&mut self) -> u64 {
        self.context.now_ns = self.context.transport.now_ns();
        self.context.now_ns
    }
}

impl Outcome {
    /// Adds the outcome of another thread. The times become those of the slowest thread.
    pub fn add(&mut self, other: Outcome) {
        self.started_unix_us = self.started_unix_us.min(other.started_unix_us);
        self.measured_ns = self.measured_ns.max(other.measured_ns);
        self.busy_ns = self.busy_ns.max(other.busy_ns);
        self.late_ns = self.late_ns.max(other.late_ns);

        self.verified = Some(self.alive() + other.alive());
        self.requested += other.requested;
        self.counts.attempted += other.counts.attempted;
        self.counts.opened += other.counts.opened;
        self.counts.open += other.counts.open;
        self.stalls.add(other.stalls).expect("the histograms have the same bounds");
        self.tally.merge(other.tally);

        if self.marks.is_empty() {
            self.marks = other.marks;
        }
        self.stop_reason = self.stop_reason.take().or(other.stop_reason);
        self.warnings.extend(other.warnings);
    }

    /// Returns the number of connections that were still established at the end.
    pub fn alive(&self) -> u64 {
        self.verified.unwrap_or(self.counts.open)
    }
}

pub fn unix_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

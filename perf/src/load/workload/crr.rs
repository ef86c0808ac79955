//! The `crr` workload: concurrent, repeated cycles of connect, request, response and close.

use super::exchange::{Exchange, Incoming};
use super::{Context, Index, Notice, Transport, Workload};
use crate::load::errors::RunError;
use crate::load::schedule::Schedule;
use crate::load::transport::{Events, Stream};

/// Maximum number of cycles to start before polling the transport again.
const BATCH_SIZE: u32 = 64;
/// Delay after a failure, to avoid flooding a target that refuses connections.
const PAUSE_NS: u64 = 1_000_000;

/// Configuration of the `crr` workload.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// Maximum number of concurrent cycles.
    pub concurrent: u32,
    /// Cycles per second, or `None` to start a new cycle as soon as one completes.
    pub rate: Option<f64>,
    /// Total number of cycles, or `None` to run until the time limit.
    pub count: Option<u64>,
    /// Whether to end each cycle with a RST after the response.
    pub resets: bool,
}

/// State of the `crr` workload.
#[derive(Debug)]
pub struct Crr {
    config: Config,
    exchange: Exchange,
    slots: Vec<Slot>,
    /// Slots that have no cycle in progress.
    free: Vec<Index>,
    schedule: Option<Schedule>,
    started: u64,
    not_before_ns: u64,
    is_stopped: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Free,
    Connecting,
    Exchanging,
    Closing,
}

#[derive(Debug, Default)]
struct Slot {
    stage: Stage,
    /// Sequence number of the current cycle in this slot.
    number: u64,
    intended_ns: u64,
    progress_ns: u64,
    longest_stall_ns: u64,
    /// Number of request bytes that the send buffer has not accepted yet.
    unsent: u32,
    incoming: Incoming,
}

/// The result of reading a connection's available data.
#[derive(Debug, Default)]
struct Received {
    bytes: u64,
    /// Number of responses that the data has completed.
    responses: u64,
    /// The first error, and its offset in the data.
    error: Option<(RunError, u64)>,
}

impl Crr {
    pub fn new(config: Config, exchange: Exchange) -> Crr {
        Crr {
            config,
            exchange,
            slots: (0..config.concurrent).map(|_| Slot::default()).collect(),
            free: (0..config.concurrent).rev().collect(),
            schedule: None,
            started: 0,
            not_before_ns: 0,
            is_stopped: false,
        }
    }

    fn start<T: Transport>(&mut self, context: &mut Context<T>, index: Index, intended_ns: u64) {
        self.started += 1;
        if !context.open(index) {
            self.not_before_ns = context.now_ns + PAUSE_NS;
            self.free.push(index);
            return;
        }
        let slot = &mut self.slots[index as usize];
        slot.stage = Stage::Connecting;
        slot.number += 1;
        slot.intended_ns = intended_ns;
        slot.unsent = self.exchange.request_len();
        slot.incoming = Incoming::default();
    }

    /// Reads the response, sends the rest of the request, and closes once the response is complete.
    fn advance<T: Transport>(&mut self, context: &mut Context<T>, index: Index) {
        let Some(mut stream) = context.transport.stream(index) else { return };
        let slot = &mut self.slots[index as usize];

        let received = slot.receive(&mut stream, &mut self.exchange, index);
        if received.error.is_some() {
            drop(stream);
            self.fail(context, index, received.error);
            return;
        }
        let is_complete = received.responses > 0;

        if slot.unsent > 0 {
            let written = self.exchange.write(&mut stream, index, slot.number, slot.unsent);
            slot.unsent -= written;
            context.meter.sent(written.into());
        }
        if is_complete && !self.config.resets {
            stream.shut_down();
            slot.stage = Stage::Closing;
        }
        drop(stream);

        if received.bytes > 0 {
            context.received(received.bytes);
            self.progress(context, index);
        }
        if is_complete && self.config.resets {
            context.abort(index);
            self.end(context, index);
        }
    }

    fn progress<T: Transport>(&mut self, context: &mut Context<T>, index: Index) {
        let slot = &mut self.slots[index as usize];
        let gap_ns = context.now_ns.saturating_sub(slot.intended_ns.max(slot.progress_ns));
        slot.longest_stall_ns = slot.longest_stall_ns.max(gap_ns);
        slot.progress_ns = context.now_ns;
        context.meter.stalled(gap_ns);
    }

    /// Records a completed cycle and frees its slot.
    fn end<T: Transport>(&mut self, context: &mut Context<T>, index: Index) {
        let slot = &mut self.slots[index as usize];
        slot.stage = Stage::Free;
        context.meter.completed(context.now_ns.saturating_sub(slot.intended_ns));
        self.free.push(index);
    }

    /// Records a failed cycle. If `error` is `None`, the connection is already closed.
    fn fail<T: Transport>(
        &mut self,
        context: &mut Context<T>,
        index: Index,
        error: Option<(RunError, u64)>,
    ) {
        let slot = &mut self.slots[index as usize];
        slot.stage = Stage::Free;
        context.meter.abandoned(context.now_ns.saturating_sub(slot.intended_ns));
        self.free.push(index);
        self.not_before_ns = context.now_ns + PAUSE_NS;
        if let Some((kind, position)) = error {
            context.reset_with(index, kind, position);
        }
    }

    fn current_stall_ns(&self, now_ns: u64, slot: &Slot) -> u64 {
        match slot.stage {
            Stage::Free => 0,
            _ => now_ns.saturating_sub(slot.intended_ns.max(slot.progress_ns)),
        }
    }

    fn limit(&self) -> u64 {
        self.config.count.unwrap_or(u64::MAX)
    }
}

impl Slot {
    /// Reads and verifies the available data. Anything beyond the expected response is an error.
    #[inline(always)]
    fn receive(
        &mut self,
        stream: &mut impl Stream,
        exchange: &mut Exchange,
        index: Index,
    ) -> Received {
        let mut received = Received::default();
        stream.read(|bytes| {
            if received.error.is_none() {
                let next = self.number + received.responses;
                match exchange.verify(&mut self.incoming, index, next, bytes) {
                    Ok(responses) => received.responses += responses,
                    Err((kind, at)) => received.error = Some((kind, received.bytes + at as u64)),
                }
            }
            received.bytes += bytes.len() as u64;
        });

        let Received { bytes, responses, .. } = received;
        let expected = u64::from(self.stage == Stage::Exchanging && self.unsent == 0);
        let has_excess = bytes > 0
            && (responses > expected || (responses == expected && self.incoming.is_partial()));
        // An echo may start before the request is fully sent, but it cannot be complete yet.
        let is_early_echo = self.unsent > 0 && responses == 0;
        if has_excess && !is_early_echo && received.error.is_none() {
            received.error = Some((RunError::ExcessData, bytes));
        }
        received
    }
}

impl Workload for Crr {
    fn connections(&self) -> u32 {
        0
    }

    fn begin<T: Transport>(&mut self, context: &mut Context<T>) {
        self.schedule = self.config.rate.map(|rate| Schedule::new(context.now_ns, rate));
    }

    fn notice<T: Transport>(&mut self, context: &mut Context<T>, notice: Notice) {
        let index = notice.index;
        let stage = self.slots[index as usize].stage;
        if notice.events.intersects(Events::OPENED) && stage == Stage::Connecting {
            self.slots[index as usize].stage = Stage::Exchanging;
            self.progress(context, index);
        }
        if notice.events.intersects(Events::CLOSED) {
            match (stage, notice.failure) {
                (Stage::Free, _) => {}
                (Stage::Closing, None) => {
                    self.progress(context, index);
                    self.end(context, index);
                }
                (_, None) => {
                    context.tally.add(RunError::ClosedEarly, None);
                    self.fail(context, index, None);
                }
                (_, Some(_)) => self.fail(context, index, None),
            }
            return;
        }
        self.advance(context, index);
        if notice.events.intersects(Events::PEER_CLOSED)
            && self.slots[index as usize].stage == Stage::Exchanging
        {
            self.fail(context, index, Some((RunError::ClosedEarly, 0)));
        }
    }

    fn run_due<T: Transport>(&mut self, context: &mut Context<T>) -> u64 {
        for _ in 0..BATCH_SIZE {
            if self.is_stopped || self.started >= self.limit() || context.exhausted.is_some() {
                return u64::MAX;
            }
            let intended_ns = match &self.schedule {
                Some(schedule) => schedule.due_ns(self.started),
                None => context.now_ns,
            };
            let due_ns = intended_ns.max(self.not_before_ns);
            if due_ns > context.now_ns {
                return due_ns;
            }
            let Some(index) = self.free.pop() else { return u64::MAX };
            self.start(context, index, intended_ns);
        }
        context.now_ns
    }

    fn inspect<T: Transport>(&mut self, context: &mut Context<T>) {
        for slot in &self.slots {
            context.meter.stalled(self.current_stall_ns(context.now_ns, slot));
        }
    }

    fn is_waiting(&self) -> bool {
        self.free.len() < self.slots.len()
    }

    fn is_complete(&self) -> bool {
        self.started >= self.limit() && !self.is_waiting()
    }

    fn stop(&mut self, _now_ns: u64) {
        self.is_stopped = true;
    }

    fn abandon_outstanding<T: Transport>(&mut self, context: &mut Context<T>) {
        for slot in self.slots.iter().filter(|slot| slot.stage != Stage::Free) {
            context.tally.add(RunError::NoResponse, None);
            context.meter.abandoned(context.now_ns.saturating_sub(slot.intended_ns));
        }
    }

    fn stalls(&self, now_ns: u64, _is_open: &dyn Fn(Index) -> bool, report: &mut dyn FnMut(u64)) {
        for slot in &self.slots {
            let longest_ns = slot.longest_stall_ns.max(self.current_stall_ns(now_ns, slot));
            if longest_ns > 0 {
                report(longest_ns);
            }
        }
    }

    fn reset_stalls(&mut self) {
        for slot in &mut self.slots {
            slot.longest_stall_ns = 0;
        }
    }
}

//! The `rpc` workload: requests and responses on persistent connections.

use super::exchange::{Exchange, Incoming};
use super::{Context, Index, Notice, Transport, Workload};
use crate::load::errors::RunError;
use crate::load::meter::Meter;
use crate::load::schedule::Schedule;
use crate::load::transport::{Events, Stream};

/// Maximum number of scheduled requests to send before polling the transport again.
const BATCH_SIZE: u32 = 64;
/// Maximum number of connections that start a closed loop in one batch. Each poll also serves those that have started,
/// so with small batches, thousands of connections would take seconds to reach their full load.
const START_BATCH_SIZE: u32 = 1024;
/// Maximum number of concurrent liveness checks.
const MAX_LIVENESS_CHECKS: u64 = 1024;
/// Maximum number of connections to check for stalls per call to `inspect`.
const INSPECT_BATCH: u32 = 4096;

/// Part of the warning about an open loop that has fallen behind.
pub const UNSENT: &str = "scheduled requests were never sent";

/// Determines when requests are sent.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Pace {
    /// Closed loop: send as soon as a connection's pipeline has a free slot.
    Closed,
    /// Open loop: send this many requests per second, round-robin across the connections.
    Open(f64),
    /// Send no requests.
    Silent,
}

/// Configuration of the `rpc` workload.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    pub connections: u32,
    /// Maximum number of outstanding requests per connection.
    pub pipeline: u32,
    pub pace: Pace,
    /// Total number of requests, or `None` to run until the time limit.
    pub count: Option<u64>,
    /// Whether to send a final request on each connection to check that it is still alive.
    pub verifies: bool,
}

/// State of the `rpc` workload.
#[derive(Debug)]
pub struct Rpc {
    config: Config,
    exchange: Exchange,
    connections: Vec<Connection>,
    /// Send times of the outstanding requests, with `pipeline` slots per connection.
    sent_ns: Vec<u64>,
    stage: Stage,
    /// Number of requests started or, in an open loop, scheduled so far.
    issued: u64,
    /// Number of requests on open connections that are due but have not been started.
    backlog: u64,
    /// Number of requests on open connections that are awaiting a response.
    waiting: u64,
    /// Number of scheduled requests that could not be sent before the run ended.
    unsent: u64,
    inspected: Index,
    stopped_ns: Option<u64>,
    verified: u64,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    Idle,
    /// Closed loop. Connections below this index have started sending.
    Starting(Index),
    /// Open loop. The index selects the connection for the next request.
    Scheduled(Schedule, Index),
    /// Liveness check. Connections below this index have been sent their final request.
    Verifying(Index),
}

#[derive(Debug, Default)]
struct Connection {
    /// Number of requests that are allowed to start. Effectively unlimited in a closed loop.
    due: u64,
    /// Number of requests whose first byte has been written.
    started: u64,
    /// Number of responses received in full.
    completed: u64,
    /// Time at which the connection last made progress.
    progress_ns: u64,
    longest_stall_ns: u64,
    /// Number of bytes of the current request that the send buffer has not accepted yet.
    left: u32,
    incoming: Incoming,
}

impl Rpc {
    pub fn new(config: Config, exchange: Exchange) -> Rpc {
        let count = config.connections as usize;
        Rpc {
            config,
            exchange,
            connections: (0..count).map(|_| Connection::default()).collect(),
            sent_ns: vec![0; count * config.pipeline as usize],
            stage: Stage::Idle,
            issued: 0,
            backlog: 0,
            waiting: 0,
            unsent: 0,
            inspected: 0,
            stopped_ns: None,
            verified: 0,
        }
    }

    /// Returns the intended send time of request `number` on a connection.
    #[inline]
    fn intended_ns(&self, index: Index, number: u64) -> u64 {
        match &self.stage {
            Stage::Scheduled(schedule, _) => {
                schedule.due_ns(number * u64::from(self.config.connections) + u64::from(index))
            }
            _ => self.sent_ns[self.ring_index(index, number)],
        }
    }

    #[inline]
    fn ring_index(&self, index: Index, number: u64) -> usize {
        let depth = self.config.pipeline as usize;
        let slot = if depth == 1 { 0 } else { (number % depth as u64) as usize };
        index as usize * depth + slot
    }

    /// Reads the available responses and sends any requests that are ready.
    #[inline]
    fn serve<T: Transport>(&mut self, context: &mut Context<T>, index: Index) {
        let Some(mut stream) = context.transport.stream(index) else { return };
        let connection = &mut self.connections[index as usize];
        let before = connection.completed;
        let mut error = None;
        let mut received = 0;
        let exchange = &mut self.exchange;
        stream.read(|bytes| {
            if error.is_none() {
                let number = connection.completed;
                match exchange.verify(&mut connection.incoming, index, number, bytes) {
                    Ok(complete) => connection.completed += complete,
                    Err((kind, at)) => error = Some((kind, received + at as u64)),
                }
            }
            received += bytes.len() as u64;
        });
        let completed = connection.completed;
        let is_partial = connection.incoming.is_partial();
        if completed + u64::from(is_partial) > connection.started {
            error = error.or(Some((RunError::ExcessData, received)));
        }
        if let Some((kind, at)) = error {
            drop(stream);
            connection.completed = before;
            self.abandon_requests(&mut context.meter, context.now_ns, index);
            let position = before * u64::from(self.exchange.request_len()) + at;
            context.reset_with(index, kind, position);
            return;
        }
        if received > 0 {
            context.last_received_ns = context.now_ns;
            context.meter.received(received);
            self.progress(&mut context.meter, context.now_ns, index, before);
        }
        self.send(&mut stream, &mut context.meter, context.now_ns, index);
    }

    /// Records received data, including the latencies of the requests completed from number `before` onward.
    #[inline]
    fn progress(&mut self, meter: &mut Meter, now_ns: u64, index: Index, before: u64) {
        let expected_ns = self.intended_ns(index, before);
        let completed = self.connections[index as usize].completed;
        for number in before..completed {
            meter.completed(now_ns.saturating_sub(self.intended_ns(index, number)));
        }
        self.waiting -= completed - before;
        let connection = &mut self.connections[index as usize];
        let gap_ns = now_ns.saturating_sub(expected_ns.max(connection.progress_ns));
        connection.longest_stall_ns = connection.longest_stall_ns.max(gap_ns);
        connection.progress_ns = now_ns;
        meter.stalled(gap_ns);
        if let Stage::Verifying(_) = self.stage
            && completed == connection.due
        {
            self.verified += 1;
        }
    }

    /// Writes the remainder of the current request, then starts any further requests that are allowed.
    #[inline]
    fn send(&mut self, stream: &mut impl Stream, meter: &mut Meter, now_ns: u64, index: Index) {
        loop {
            let connection = &self.connections[index as usize];
            if connection.left == 0 {
                let in_flight = connection.started - connection.completed;
                let may_begin = connection.started < connection.due
                    && in_flight < u64::from(self.config.pipeline)
                    && self.may_issue();
                if !may_begin {
                    return;
                }
                self.begin_request(now_ns, index);
            }
            let connection = &mut self.connections[index as usize];
            let number = connection.started - 1;
            let written = self.exchange.write(stream, index, number, connection.left);
            connection.left -= written;
            meter.sent(written.into());
            if connection.left > 0 {
                return;
            }
        }
    }

    fn may_issue(&self) -> bool {
        match self.stage {
            Stage::Scheduled(..) => self.stopped_ns.is_none(),
            Stage::Verifying(_) => true,
            Stage::Idle | Stage::Starting(_) => {
                self.stopped_ns.is_none() && self.issued < self.limit()
            }
        }
    }

    fn limit(&self) -> u64 {
        self.config.count.unwrap_or(u64::MAX)
    }

    #[inline]
    fn begin_request(&mut self, now_ns: u64, index: Index) {
        let number = self.connections[index as usize].started;
        match self.stage {
            Stage::Scheduled(..) => self.backlog -= 1,
            _ => {
                let slot = self.ring_index(index, number);
                self.sent_ns[slot] = now_ns;
                self.issued += 1;
            }
        }
        let connection = &mut self.connections[index as usize];
        connection.started += 1;
        connection.left = self.exchange.request_len();
        self.waiting += 1;
    }

    fn send_on<T: Transport>(&mut self, context: &mut Context<T>, index: Index) {
        if let Some(mut stream) = context.transport.stream(index) {
            self.send(&mut stream, &mut context.meter, context.now_ns, index);
        }
    }

    /// Abandons the outstanding requests of a connection that has closed or is about to close.
    fn abandon_requests(&mut self, meter: &mut Meter, now_ns: u64, index: Index) {
        let connection = &self.connections[index as usize];
        let (started, completed) = (connection.started, connection.completed);
        for number in completed..started {
            meter.abandoned(now_ns.saturating_sub(self.intended_ns(index, number)));
        }
        self.waiting -= started - completed;
        if let Stage::Scheduled(..) = self.stage {
            self.backlog -= connection.due - started;
        }
        let connection = &mut self.connections[index as usize];
        (connection.due, connection.started, connection.left) = (completed, completed, 0);
    }

    /// Returns the length of an open connection's ongoing stall.
    fn current_stall_ns(&self, now_ns: u64, index: Index) -> u64 {
        let connection = &self.connections[index as usize];
        let has_backlog =
            matches!(self.stage, Stage::Scheduled(..)) && connection.due > connection.started;
        if connection.started == connection.completed && !has_backlog {
            return 0;
        }
        let expected_ns = self.intended_ns(index, connection.completed);
        now_ns.saturating_sub(expected_ns.max(connection.progress_ns))
    }

    fn start_batch<T: Transport>(&mut self, context: &mut Context<T>, from: Index) -> u64 {
        let end = from.saturating_add(START_BATCH_SIZE).min(self.config.connections);
        self.stage = Stage::Starting(end);
        for index in from..end {
            if context.is_open(index) {
                self.connections[index as usize].due = u64::MAX;
                self.send_on(context, index);
            }
        }
        if end == self.config.connections { u64::MAX } else { context.now_ns }
    }

    fn send_scheduled<T: Transport>(
        &mut self,
        context: &mut Context<T>,
        schedule: Schedule,
        mut index: Index,
    ) -> u64 {
        for _ in 0..BATCH_SIZE {
            if self.issued >= self.limit() || self.stopped_ns.is_some() {
                return u64::MAX;
            }
            let due_ns = schedule.due_ns(self.issued);
            if due_ns > context.now_ns {
                return due_ns;
            }
            self.issued += 1;
            let next = if index + 1 == self.config.connections { 0 } else { index + 1 };
            self.stage = Stage::Scheduled(schedule, next);
            if context.is_open(index) {
                self.connections[index as usize].due += 1;
                self.backlog += 1;
                self.send_on(context, index);
            }
            index = next;
        }
        schedule.due_ns(self.issued)
    }

    fn verify_batch<T: Transport>(&mut self, context: &mut Context<T>, from: Index) -> u64 {
        let mut index = from;
        while index < self.config.connections && self.waiting < MAX_LIVENESS_CHECKS {
            if context.is_open(index) {
                let connection = &mut self.connections[index as usize];
                connection.due = connection.started + 1;
                self.send_on(context, index);
            }
            index += 1;
            self.stage = Stage::Verifying(index);
        }
        u64::MAX
    }
}

impl Workload for Rpc {
    fn connections(&self) -> u32 {
        self.config.connections
    }

    fn begin<T: Transport>(&mut self, context: &mut Context<T>) {
        for index in (0..self.config.connections).filter(|index| context.is_open(*index)) {
            self.connections[index as usize].progress_ns = context.now_ns;
        }
        self.stage = match self.config.pace {
            Pace::Closed => Stage::Starting(0),
            Pace::Open(rate) => Stage::Scheduled(Schedule::new(context.now_ns, rate), 0),
            Pace::Silent => Stage::Idle,
        };
    }

    #[inline]
    fn notice<T: Transport>(&mut self, context: &mut Context<T>, notice: Notice) {
        let index = notice.index;
        if notice.events.intersects(Events::CLOSED) {
            self.abandon_requests(&mut context.meter, context.now_ns, index);
            return;
        }
        if notice.events.intersects(Events::READABLE | Events::WRITABLE) {
            self.serve(context, index);
        }
        if notice.events.intersects(Events::PEER_CLOSED) && context.is_open(index) {
            // Process any data that arrived before the FIN.
            self.serve(context, index);
            if context.is_open(index) {
                let completed = self.connections[index as usize].completed;
                self.abandon_requests(&mut context.meter, context.now_ns, index);
                let position = completed * u64::from(self.exchange.request_len());
                context.reset_with(index, RunError::ClosedEarly, position);
            }
        }
    }

    fn run_due<T: Transport>(&mut self, context: &mut Context<T>) -> u64 {
        match self.stage {
            Stage::Starting(from) if from < self.config.connections => {
                self.start_batch(context, from)
            }
            Stage::Scheduled(schedule, next) => self.send_scheduled(context, schedule, next),
            Stage::Verifying(from) => self.verify_batch(context, from),
            Stage::Idle | Stage::Starting(_) => u64::MAX,
        }
    }

    fn inspect<T: Transport>(&mut self, context: &mut Context<T>) {
        for _ in 0..INSPECT_BATCH.min(self.config.connections) {
            let index = self.inspected;
            self.inspected = (index + 1) % self.config.connections;
            if context.is_open(index) {
                context.meter.stalled(self.current_stall_ns(context.now_ns, index));
            }
        }
    }

    fn is_waiting(&self) -> bool {
        self.waiting > 0
    }

    fn is_complete(&self) -> bool {
        self.issued >= self.limit() && self.waiting == 0 && self.backlog == 0
    }

    fn stop(&mut self, now_ns: u64) {
        self.stopped_ns = Some(now_ns);
    }

    fn abandon_outstanding<T: Transport>(&mut self, context: &mut Context<T>) {
        let stopped_ns = self.stopped_ns.unwrap_or(context.now_ns);
        for index in 0..self.config.connections {
            if !context.is_open(index) {
                continue;
            }
            let connection = &self.connections[index as usize];
            let (due, started, completed) =
                (connection.due, connection.started, connection.completed);
            context.tally.add_many(RunError::NoResponse, started - completed, None);
            for number in completed..started {
                let waited_ns = context.now_ns.saturating_sub(self.intended_ns(index, number));
                context.meter.abandoned(waited_ns);
            }
            if let Stage::Scheduled(..) = self.stage {
                for number in started..due {
                    let waited_ns = stopped_ns.saturating_sub(self.intended_ns(index, number));
                    context.meter.abandoned(waited_ns);
                }
                self.unsent += due - started;
            }
        }
    }

    fn verify(&mut self) -> bool {
        if self.config.verifies {
            self.stage = Stage::Verifying(0);
        }
        self.config.verifies
    }

    fn verified(&self) -> u64 {
        self.verified
    }

    fn stalls(&self, now_ns: u64, is_open: &dyn Fn(Index) -> bool, report: &mut dyn FnMut(u64)) {
        for (index, connection) in (0..).zip(&self.connections) {
            let current_ns = if is_open(index) { self.current_stall_ns(now_ns, index) } else { 0 };
            let longest_ns = connection.longest_stall_ns.max(current_ns);
            if longest_ns > 0 {
                report(longest_ns);
            }
        }
    }

    fn reset_stalls(&mut self) {
        for connection in &mut self.connections {
            connection.longest_stall_ns = 0;
        }
    }

    fn warnings(&self) -> Vec<String> {
        let warning = || {
            format!(
                "{} {UNSENT}, because the target or the generator fell behind; their wait \
                 until the end of the run is included in the latencies",
                self.unsent
            )
        };
        (self.unsent > 0).then(warning).into_iter().collect()
    }
}

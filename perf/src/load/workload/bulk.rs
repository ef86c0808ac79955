//! The `bulk` workload: byte streams at maximum throughput.

use std::collections::VecDeque;

use super::{Context, Index, Notice, Transport, Workload, base};
use crate::load::errors::RunError;
use crate::load::transport::{Events, Stream as _};
use engine::buffer::pattern;

/// Maximum number of bytes per write call.
const CHUNK_BYTES: u64 = 256 << 10;
/// Maximum number of bytes to write in one batch, because the network may drain the send buffer as fast as it is filled.
const MAX_BATCH_BYTES: u64 = 1 << 20;
/// Minimum interval between queries of the acknowledged bytes. The interval grows with the number of streams.
const ACK_POLL_NS: u64 = 1_000_000;
/// Amount that each active stream contributes to the query interval.
const ACK_POLL_NS_PER_STREAM: u64 = 50_000;
/// A stream that has stalled for this long at the end must progress again, or else it has failed.
const OVERDUE_NS: u64 = 1_000_000_000;

/// The direction of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Upload to a target that discards the data. Only acknowledged bytes are counted.
    Up,
    /// Download from a target that endlessly sends the pattern.
    Down,
    /// Upload to a target that echoes the data. Echoed bytes are counted in both directions.
    Both,
}

/// State of the `bulk` workload.
#[derive(Debug)]
pub struct Bulk {
    direction: Direction,
    /// Number of bytes after which a stream is complete, or `u64::MAX` for no limit.
    limit: u64,
    streams: Vec<Stream>,
    started: bool,
    stopped: bool,
    /// Number of streams that are open and not yet complete.
    active: u64,
    /// Number of streams for which the end of the run is waiting.
    overdue: u64,
    next_ack_poll_ns: u64,
    /// The streams whose send buffers still had space after a batch, so that no notice will come.
    unblocked: VecDeque<Index>,
}

#[derive(Debug, Clone, Default)]
struct Stream {
    written: u64,
    /// Number of bytes acknowledged (for uploads) or received.
    done: u64,
    /// Number of bytes that arrived before the measurement. They count toward neither the result nor the limit.
    unmeasured: u64,
    progress_ns: u64,
    longest_stall_ns: u64,
    is_active: bool,
    is_unblocked: bool,
    is_overdue: bool,
}

impl Bulk {
    /// Creates a workload with the given number of streams, each limited to `bytes` if set.
    pub fn new(direction: Direction, streams: u32, bytes: Option<u64>) -> Bulk {
        Bulk {
            direction,
            limit: bytes.unwrap_or(u64::MAX),
            streams: vec![Stream::default(); streams as usize],
            started: false,
            stopped: false,
            active: 0,
            overdue: 0,
            next_ack_poll_ns: 0,
            unblocked: VecDeque::with_capacity(streams as usize),
        }
    }

    fn write<T: Transport>(&mut self, context: &mut Context<T>, index: Index) {
        let stream = &mut self.streams[index as usize];
        if !stream.is_active || self.stopped || self.direction == Direction::Down {
            return;
        }
        let Some(mut out) = context.transport.stream(index) else { return };
        let end = self.limit.min(stream.written.saturating_add(MAX_BATCH_BYTES));
        while stream.written < end {
            let len = CHUNK_BYTES.min(end - stream.written);
            let accepted = out.write_pattern(base(index).wrapping_add(stream.written), len);
            stream.written += accepted;
            if accepted < len {
                return;
            }
        }

        if end < self.limit && !std::mem::replace(&mut stream.is_unblocked, true) {
            self.unblocked.push_back(index);
        }
    }

    fn read<T: Transport>(&mut self, context: &mut Context<T>, index: Index) -> usize {
        let Some(mut incoming) = context.transport.stream(index) else { return 0 };
        let stream = &self.streams[index as usize];
        let start = if self.direction == Direction::Down { 0 } else { base(index) };
        let mut at = stream.done;
        let mut mismatch = false;
        let len = incoming.read(|bytes| {
            if !mismatch {
                let matching = pattern::matching(start.wrapping_add(at), bytes);
                mismatch = matching < bytes.len();
                at += matching as u64;
            }
        });
        drop(incoming);
        let error = match self.direction {
            _ if mismatch => Some(RunError::DataMismatch),
            Direction::Up => (len > 0).then_some(RunError::ExcessData),
            Direction::Both => (at > stream.written).then_some(RunError::ExcessData),
            Direction::Down => None,
        };
        match error {
            Some(error) => self.end(context, index, Some((error, at))),
            None if len > 0 => self.progress(context, index, at),
            None => {}
        }
        len
    }

    /// Records that a total of `done` bytes has been received or acknowledged.
    fn progress<T: Transport>(&mut self, context: &mut Context<T>, index: Index, done: u64) {
        let stream = &mut self.streams[index as usize];
        let bytes = done - stream.done;
        stream.done = done;
        self.overdue -= u64::from(std::mem::take(&mut stream.is_overdue));
        context.last_received_ns = context.now_ns;
        if self.direction != Direction::Up {
            context.meter.received(bytes);
        }
        if self.direction != Direction::Down {
            context.meter.sent(bytes);
        }
        if self.started {
            let gap_ns = context.now_ns.saturating_sub(stream.progress_ns);
            stream.longest_stall_ns = stream.longest_stall_ns.max(gap_ns);
            stream.progress_ns = context.now_ns;
            context.meter.stalled(gap_ns);
        }
        if stream.is_active && done - stream.unmeasured >= self.limit {
            self.end(context, index, None);
        }
    }

    fn end<T: Transport>(
        &mut self,
        context: &mut Context<T>,
        index: Index,
        error: Option<(RunError, u64)>,
    ) {
        self.deactivate(index);
        match error {
            Some((error, position)) => context.reset_with(index, error, position),
            // Only a reset stops an endless download. The driver closes the other streams at the end of the run.
            None if self.direction == Direction::Down => context.abort(index),
            None => {}
        }
    }

    fn deactivate(&mut self, index: Index) {
        let stream = &mut self.streams[index as usize];
        self.active -= u64::from(stream.is_active);
        self.overdue -= u64::from(std::mem::take(&mut stream.is_overdue));
        stream.is_active = false;
    }

    fn poll_acknowledged<T: Transport>(&mut self, context: &mut Context<T>) {
        for index in 0..self.connections() {
            let Stream { written, done, is_active, .. } = self.streams[index as usize];
            if !is_active {
                continue;
            }
            let out = context.transport.stream(index);
            let acknowledged = out.map_or(0, |out| written.saturating_sub(out.unacknowledged()));
            if acknowledged > done {
                self.progress(context, index, acknowledged);
            }
            self.write(context, index);
        }
    }
}

impl Workload for Bulk {
    fn connections(&self) -> u32 {
        u32::try_from(self.streams.len()).unwrap_or(u32::MAX)
    }

    fn begin<T: Transport>(&mut self, context: &mut Context<T>) {
        self.started = true;
        for index in 0..self.connections() {
            if !context.is_open(index) {
                continue;
            }
            let stream = &mut self.streams[index as usize];
            stream.is_active = true;
            stream.unmeasured = stream.done;
            stream.progress_ns = context.now_ns;
            self.active += 1;
            self.write(context, index);
        }
    }

    fn notice<T: Transport>(&mut self, context: &mut Context<T>, notice: Notice) {
        let index = notice.index;
        if notice.events.intersects(Events::CLOSED) {
            self.deactivate(index);
            return;
        }
        if notice.events.intersects(Events::READABLE) {
            self.read(context, index);
        }
        if notice.events.intersects(Events::READABLE | Events::WRITABLE) {
            self.write(context, index);
        }
        if notice.events.intersects(Events::PEER_CLOSED) {
            while context.is_open(index) && self.read(context, index) > 0 {}
            let Stream { done, unmeasured, .. } = self.streams[index as usize];
            if context.is_open(index) && done - unmeasured < self.limit {
                self.end(context, index, Some((RunError::ClosedEarly, done)));
            }
        }
    }

    fn run_due<T: Transport>(&mut self, context: &mut Context<T>) -> u64 {
        if let Some(index) = self.unblocked.pop_front() {
            self.streams[index as usize].is_unblocked = false;
            self.write(context, index);
        }

        let counts_acks = self.direction == Direction::Up && self.active > 0;
        if counts_acks && context.now_ns >= self.next_ack_poll_ns {
            self.poll_acknowledged(context);
            let interval_ns = ACK_POLL_NS.max(ACK_POLL_NS_PER_STREAM * self.active);
            self.next_ack_poll_ns = context.now_ns + interval_ns;
        }

        if !self.unblocked.is_empty() {
            return context.now_ns;
        }
        if counts_acks { self.next_ack_poll_ns } else { u64::MAX }
    }

    fn inspect<T: Transport>(&mut self, context: &mut Context<T>) {
        for stream in self.streams.iter().filter(|stream| stream.is_active) {
            context.meter.stalled(context.now_ns.saturating_sub(stream.progress_ns));
        }
    }

    fn is_waiting(&self) -> bool {
        if self.stopped { self.overdue > 0 } else { self.active > 0 }
    }

    fn is_complete(&self) -> bool {
        self.started && self.active == 0
    }

    fn stop(&mut self, now_ns: u64) {
        self.stopped = true;
        for stream in self.streams.iter_mut().filter(|stream| stream.is_active) {
            let expects_more = self.direction == Direction::Down || stream.written > stream.done;
            let has_stalled = stream.done == stream.unmeasured
                || now_ns.saturating_sub(stream.progress_ns) > OVERDUE_NS;
            stream.is_overdue = expects_more && has_stalled;
            self.overdue += u64::from(stream.is_overdue);
        }
    }

    fn abandon_outstanding<T: Transport>(&mut self, context: &mut Context<T>) {
        context.tally.add_many(RunError::NoResponse, self.overdue, None);
    }

    fn stalls(&self, now_ns: u64, is_open: &dyn Fn(Index) -> bool, report: &mut dyn FnMut(u64)) {
        for (index, stream) in (0..).zip(&self.streams) {
            let current_ns = match stream.is_active && is_open(index) {
                true => now_ns.saturating_sub(stream.progress_ns),
                false => 0,
            };
            let longest_ns = stream.longest_stall_ns.max(current_ns);
            if longest_ns > 0 {
                report(longest_ns);
            }
        }
    }

    fn reset_stalls(&mut self) {
        for stream in &mut self.streams {
            stream.longest_stall_ns = 0;
        }
    }
}

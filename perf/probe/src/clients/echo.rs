//! An interactive client that sends a message at a fixed interval, even if the previous echo has not arrived.

use crate::bytes::Noise;
use crate::cli::EchoArgs;
use crate::clients::{Client, IO_BUDGET, Interest, SharedState};
use crate::connection::{Connection, Failure};

/// An interactive client. Message k starts at byte `k * size` and is due at `first_due_us + k * interval_us`.
#[derive(Debug)]
pub struct Echo {
    noise: Noise,
    size: u64,
    interval_us: u64,
    /// Initial delay that keeps the connections from all sending at the same time.
    stagger_us: u64,
    first_due_us: Option<u64>,
    /// Number of messages that have become due so far.
    due: u64,
    written: u64,
    read: u64,
    /// Whether the run has stopped, so that no further messages become due.
    stopping: bool,
    shut_down: bool,
}

impl Echo {
    /// Creates the client for connection `index`.
    pub fn new(args: &EchoArgs, index: u32) -> Echo {
        let common = &args.common;
        let interval_us = args.interval * 1000;
        Echo {
            noise: Noise::new(common.seed, index),
            size: args.size,
            interval_us,
            stagger_us: interval_us * u64::from(index) / u64::from(common.connections),
            first_due_us: None,
            due: 0,
            written: 0,
            read: 0,
            stopping: false,
            shut_down: false,
        }
    }

    fn due_us(&self, message: u64) -> Option<u64> {
        self.first_due_us.map(|first_us| first_us + message * self.interval_us)
    }

    /// Updates the number of messages that are due. At least one message is sent, even if the run has stopped.
    fn count_due(&mut self, now_us: u64) {
        let stagger_us = if self.stopping { 0 } else { self.stagger_us };
        let first_us = *self.first_due_us.get_or_insert(now_us + stagger_us);
        let due =
            now_us.checked_sub(first_us).map_or(0, |since_us| since_us / self.interval_us + 1);
        if !self.stopping {
            self.due = due;
        }
        if self.stopping && self.due == 0 {
            self.first_due_us = Some(first_us.min(now_us));
            self.due = 1;
        }
    }

    fn write(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        let due = self.due * self.size;
        while self.written < due {
            let len = (due - self.written).min(shared.buffer.len() as u64);
            let chunk = &mut shared.buffer
                [..usize::try_from(len).expect("length is bounded by the buffer size")];
            self.noise.fill(self.written, chunk);
            let accepted = connection.write(now_us, chunk);
            self.written += accepted as u64;
            if accepted < chunk.len() {
                break;
            }
        }
        if self.read < due
            && let Some(since_us) = self.due_us(self.read / self.size)
        {
            connection.record.stall.expect(since_us);
        }
    }

    fn read(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        for _ in 0..IO_BUDGET {
            let verify = |at, bytes: &[u8]| self.noise.verify(at, bytes);
            let received = connection.receive(now_us, &mut shared.buffer, self.shut_down, verify);
            let Some(len) = received else { return };
            let complete_before = self.read / self.size;
            self.read += len as u64;
            if self.read > self.written {
                return connection.fail(now_us, Failure::ExcessData { at: self.written });
            }
            for message in complete_before..self.read / self.size {
                let due_us = self.due_us(message).unwrap_or(now_us);
                shared.latency.record(now_us.saturating_sub(due_us));
            }
            connection.record.bytes = self.read;
            if self.read == self.due * self.size {
                connection.record.stall.satisfied(now_us);
            } else {
                connection.record.stall.progress(now_us);
            }
        }
    }
}

impl Client for Echo {
    fn advance(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        self.count_due(now_us);
        // Read before writing, because `now_us` would predate the echo of a message sent in this call.
        self.read(connection, now_us, shared);
        self.write(connection, now_us, shared);
        if self.stopping && !self.shut_down && self.read == self.due * self.size {
            self.shut_down = true;
            connection.shut_down(now_us);
            connection.record.stall.expect(now_us);
        }
    }

    fn stop(&mut self, _: &mut Connection, _: u64) {
        self.stopping = true;
    }

    fn interest(&self) -> Interest {
        Interest { read: true, write: self.written < self.due * self.size }
    }

    fn wake_at_us(&self) -> Option<u64> {
        self.due_us(self.due).filter(|_| !self.stopping)
    }
}

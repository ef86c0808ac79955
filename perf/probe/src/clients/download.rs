//! Downloads the documented pattern and verifies every byte.

use crate::bytes::verify_pattern;
use crate::cli::DownloadArgs;
use crate::clients::{Client, IO_BUDGET, Interest, SharedState};
use crate::connection::Connection;
use crate::pace::RateLimiter;

/// A client that downloads over one connection.
#[derive(Debug)]
pub struct Download {
    /// Number of bytes requested, or `None` for an endless stream.
    total: Option<u64>,
    /// Offset of the first byte in the pattern.
    offset: u64,
    /// The unsent part of the request line.
    request: Vec<u8>,
    pace: RateLimiter,
    stopping: bool,
}

impl Download {
    pub fn new(args: &DownloadArgs) -> Download {
        let request = args.bytes.map_or(String::new(), |bytes| format!("{bytes}\n"));
        Download {
            total: args.bytes,
            offset: args.offset,
            request: request.into_bytes(),
            pace: RateLimiter::new(args.rate),
            stopping: false,
        }
    }

    fn read(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        for _ in 0..IO_BUDGET {
            let max_len = usize::try_from(self.pace.available(now_us)).unwrap_or(usize::MAX);
            let max_len = max_len.min(shared.buffer.len());
            if max_len == 0 {
                return;
            }
            let complete = self.total == Some(connection.record.bytes);
            let verify = |at, bytes: &[u8]| verify_pattern(self.offset.wrapping_add(at), bytes);
            let buffer = &mut shared.buffer[..max_len];
            let Some(len) = connection.receive(now_us, buffer, complete, verify) else { return };
            self.pace.consume(len);
            connection.count(now_us, len, self.total.unwrap_or(u64::MAX));
        }
    }
}

impl Client for Download {
    fn advance(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        if !self.request.is_empty() {
            let accepted = connection.write(now_us, &self.request);
            self.request.drain(..accepted);
        }
        connection.record.stall.expect(now_us);
        self.read(connection, now_us, shared);
        // An endless download succeeds if it has received any data.
        if self.stopping && self.total.is_none() && connection.record.bytes > 0 {
            connection.finish(now_us);
        }
    }

    fn stop(&mut self, _: &mut Connection, _: u64) {
        self.stopping = true;
    }

    fn interest(&self) -> Interest {
        let read = self.pace.blocked_until_us().is_none();
        Interest { read, write: !self.request.is_empty() }
    }

    fn wake_at_us(&self) -> Option<u64> {
        self.pace.blocked_until_us()
    }
}

//! Receives the documented pattern and verifies every byte.

use crate::cli::probe::DownloadArgs;
use crate::probe::bytes::verify_pattern;
use crate::probe::clients::{BURSTS, Client, Interest, Tools};
use crate::probe::connection::Connection;
use crate::probe::pace::Pace;

/// One downloading connection.
#[derive(Debug)]
pub struct Download {
    /// Bytes asked for; without it, without end.
    total: Option<u64>,
    /// Where in the pattern byte 0 lies.
    offset: u64,
    /// What is left of the request line.
    request: Vec<u8>,
    pace: Pace,
    stopping: bool,
}

impl Download {
    /// A connection; all are alike.
    pub fn new(args: &DownloadArgs) -> Download {
        let request = args.bytes.map_or(String::new(), |bytes| format!("{bytes}\n"));
        Download {
            total: args.bytes,
            offset: args.offset,
            request: request.into_bytes(),
            pace: Pace::new(args.rate),
            stopping: false,
        }
    }

    fn read(&mut self, connection: &mut Connection, now_us: u64, tools: &mut Tools) {
        for _ in 0..BURSTS {
            let most = usize::try_from(self.pace.allows(now_us)).unwrap_or(usize::MAX);
            let most = most.min(tools.buffer.len());
            if most == 0 {
                return;
            }
            let complete = self.total == Some(connection.record.bytes);
            let verify = |at, bytes: &[u8]| verify_pattern(self.offset.wrapping_add(at), bytes);
            let buffer = &mut tools.buffer[..most];
            let Some(len) = connection.receive(now_us, buffer, complete, verify) else { return };
            self.pace.moved(len);
            connection.count(now_us, len, self.total.unwrap_or(u64::MAX));
        }
    }
}

impl Client for Download {
    fn advance(&mut self, connection: &mut Connection, now_us: u64, tools: &mut Tools) {
        if !self.request.is_empty() {
            let taken = connection.write(now_us, &self.request);
            self.request.drain(..taken);
        }
        connection.record.stall.expect(now_us);
        self.read(connection, now_us, tools);
        // An endless download succeeds once it has received anything.
        if self.stopping && self.total.is_none() && connection.record.bytes > 0 {
            connection.finish(now_us);
        }
    }

    fn stop(&mut self, _: &mut Connection, _: u64) {
        self.stopping = true;
    }

    fn interest(&self) -> Interest {
        let read = self.pace.waits_until_us().is_none();
        Interest { read, write: !self.request.is_empty() }
    }

    fn wake_at_us(&self) -> Option<u64> {
        self.pace.waits_until_us()
    }
}

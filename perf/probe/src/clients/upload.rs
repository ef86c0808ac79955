//! Uploads to a discard port. The kernel buffers writes, so only acknowledged bytes count as progress.

use anyhow::Context;

use crate::cli::UploadArgs;
use crate::clients::{Client, IO_BUDGET, Interest, SharedState};
use crate::connection::{Connection, Failure};
use crate::pace::RateLimiter;
use crate::system::queue_depth::QueueDepth;

/// Interval between queries of the acknowledged bytes.
const SAMPLE_US: u64 = 1000;

/// A client that uploads over one connection.
#[derive(Debug)]
pub struct Upload {
    /// Number of bytes to send, or `None` to send until the run stops.
    total: Option<u64>,
    written: u64,
    pace: RateLimiter,
    next_sample_us: Option<u64>,
    shut_down: bool,
}

impl Upload {
    pub fn new(args: &UploadArgs) -> Upload {
        Upload {
            total: args.bytes,
            written: 0,
            pace: RateLimiter::new(args.rate),
            next_sample_us: None,
            shut_down: false,
        }
    }

    fn remaining(&self) -> u64 {
        self.total.map_or(u64::MAX, |total| total - self.written)
    }

    fn write(&mut self, connection: &mut Connection, now_us: u64, shared: &SharedState) {
        for _ in 0..IO_BUDGET {
            let len = self.remaining().min(self.pace.available(now_us));
            let len = usize::try_from(len).unwrap_or(usize::MAX).min(shared.buffer.len());
            if len == 0 {
                break;
            }
            let accepted = connection.write(now_us, &shared.buffer[..len]);
            self.written += accepted as u64;
            self.pace.consume(accepted);
            if accepted < len {
                break;
            }
        }
        if self.remaining() == 0 && !self.shut_down {
            self.shut_down = true;
            connection.shut_down(now_us);
        }
    }

    /// Queries how many bytes the peer has acknowledged.
    fn sample(&mut self, connection: &mut Connection, now_us: u64, shared: &SharedState) {
        if self.next_sample_us.is_some_and(|due_us| now_us < due_us) {
            return;
        }
        self.next_sample_us = Some(now_us + SAMPLE_US);
        let depth =
            shared.queue_depth.as_ref().expect("upload clients always have a sock_diag socket");
        let Some((local, remote)) = connection.endpoints() else { return };
        // The query fails once the connection has closed. The next read reports the cause.
        let Ok(unacknowledged) = depth.unacknowledged(local, remote) else { return };
        let acknowledged = self.written.saturating_sub(unacknowledged);
        if acknowledged > connection.record.bytes {
            connection.record.bytes = acknowledged;
            connection.record.stall.progress(now_us);
        }
    }

    fn read(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        match connection.read(now_us, &mut shared.buffer[..1]) {
            None => {}
            Some(0) if self.shut_down => {
                connection.record.bytes = self.written;
                connection.finish(now_us);
            }
            Some(0) => {
                let at = connection.record.bytes;
                connection.fail(now_us, Failure::EarlyFin { at });
            }
            Some(_) => connection.fail(now_us, Failure::ExcessData { at: 0 }),
        }
    }
}

impl Client for Upload {
    fn shared_state() -> anyhow::Result<SharedState> {
        let depth = QueueDepth::open().context(
            "cannot query unacknowledged bytes through sock_diag; try loading the inet_diag module",
        )?;
        Ok(SharedState { queue_depth: Some(depth), ..SharedState::new() })
    }

    fn advance(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        connection.record.stall.expect(now_us);
        self.write(connection, now_us, shared);
        self.sample(connection, now_us, shared);
        self.read(connection, now_us, shared);
    }

    fn stop(&mut self, _: &mut Connection, _: u64) {
        self.total.get_or_insert(self.written);
    }

    fn interest(&self) -> Interest {
        // A rate-limited write resumes at the next sample, so it needs no timer of its own.
        let may_write = self.remaining() > 0 && self.pace.blocked_until_us().is_none();
        Interest { read: true, write: may_write }
    }

    fn wake_at_us(&self) -> Option<u64> {
        self.next_sample_us
    }
}

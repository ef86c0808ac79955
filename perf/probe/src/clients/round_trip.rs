//! `upload-echo` and `halfclose`: send a fixed number of bytes and a FIN, and verify the echo.

use crate::bytes::Noise;
use crate::cli::{HalfcloseArgs, UploadEchoArgs};
use crate::clients::{Client, IO_BUDGET, Interest, SharedState};
use crate::connection::Connection;
use crate::pace::RateLimiter;

/// Receive buffer size for `halfclose`. A small buffer leaves the echo queued at the server, which must then keep the
/// half-closed connection open.
const HALFCLOSE_BUFFER_BYTES: usize = 16 << 10;

/// A client that sends `total` pseudorandom bytes and verifies their echo.
#[derive(Debug)]
pub struct RoundTrip {
    noise: Noise,
    total: u64,
    written: u64,
    pace: RateLimiter,
    reading: bool,
}

impl RoundTrip {
    /// Creates a client that reads while it sends, to load both directions.
    pub fn upload_echo(args: &UploadEchoArgs, index: u32) -> RoundTrip {
        let (noise, pace) = (Noise::new(args.common.seed, index), RateLimiter::new(args.rate));
        RoundTrip { noise, total: args.bytes, written: 0, pace, reading: true }
    }

    /// Creates a client that does not read until the run stops.
    pub fn halfclose(args: &HalfcloseArgs, index: u32) -> RoundTrip {
        let (noise, pace) = (Noise::new(args.common.seed, index), RateLimiter::new(None));
        RoundTrip { noise, total: args.bytes, written: 0, pace, reading: false }
    }

    fn is_sending(&self) -> bool {
        self.written < self.total
    }

    /// Writes as much as the socket accepts, and sends a FIN after the last byte.
    fn write(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        for _ in 0..IO_BUDGET {
            let max_len = self.pace.available(now_us).min(shared.buffer.len() as u64);
            let len = (self.total - self.written).min(max_len);
            if len == 0 {
                return;
            }
            let chunk = &mut shared.buffer
                [..usize::try_from(len).expect("length is bounded by the buffer size")];
            self.noise.fill(self.written, chunk);
            let accepted = connection.write(now_us, chunk);
            self.written += accepted as u64;
            self.pace.consume(accepted);
            if !self.is_sending() {
                connection.shut_down(now_us);
            } else if accepted < chunk.len() {
                return;
            }
        }
    }

    /// Verifies the echoed data and checks that the FIN follows the last byte.
    fn read(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        for _ in 0..IO_BUDGET {
            let complete = connection.record.bytes == self.total;
            let verify = |at, bytes: &[u8]| self.noise.verify(at, bytes);
            let received = connection.receive(now_us, &mut shared.buffer, complete, verify);
            let Some(len) = received else { return };
            connection.count(now_us, len, self.written);
        }
    }
}

impl Client for RoundTrip {
    fn receive_buffer(&self) -> Option<usize> {
        (!self.reading).then_some(HALFCLOSE_BUFFER_BYTES)
    }

    fn advance(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        self.write(connection, now_us, shared);
        if self.reading {
            connection.record.stall.expect(now_us);
            self.read(connection, now_us, shared);
        }
    }

    fn stop(&mut self, _: &mut Connection, _: u64) {
        self.reading = true;
    }

    fn interest(&self) -> Interest {
        Interest { read: self.reading, write: self.is_sending() && self.wake_at_us().is_none() }
    }

    fn wake_at_us(&self) -> Option<u64> {
        self.pace.blocked_until_us().filter(|_| self.is_sending())
    }
}

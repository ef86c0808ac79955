//! Exchanges one message on a new connection and, optionally, a second one much later.

use crate::bytes::Noise;
use crate::cli::{Common, ConnectArgs, IdleArgs};
use crate::clients::{Client, Interest, SharedState};
use crate::connection::{Connection, Failure};

const MESSAGE_BYTES: u64 = 64;

/// A client that exchanges one or two messages over one connection.
#[derive(Debug)]
pub struct Ping {
    noise: Noise,
    /// Scheduled time of the SYN.
    start_us: u64,
    /// Total number of bytes to send so far, covering one or two messages.
    goal: u64,
    written: u64,
    first_echo_received: bool,
    second: SecondMessage,
    shut_down: bool,
}

/// The state of the optional second message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SecondMessage {
    /// There is no second message. Latency is measured from the scheduled SYN to the echo.
    Never,
    /// The message is due this many microseconds after the run stops.
    AfterStop(u64),
    /// The message is due at this time.
    At(u64),
    /// The message has been sent or is about to be.
    Sent,
}

impl Ping {
    /// Creates client `index` for `idle`, which keeps its connection open for a second message.
    pub fn twice(args: &IdleArgs, index: u32) -> Ping {
        let offset_us = u64::from(index) * 1_000_000 / args.ramp;
        Ping::new(&args.common, index, offset_us, SecondMessage::AfterStop(offset_us))
    }

    /// Creates client `index` for `connect`, which closes its connection after one message.
    pub fn once(args: &ConnectArgs, index: u32) -> Ping {
        let start_us = u64::from(index) * args.interval * 1000;
        Ping::new(&args.common, index, start_us, SecondMessage::Never)
    }

    fn new(common: &Common, index: u32, start_us: u64, second: SecondMessage) -> Ping {
        Ping {
            noise: Noise::new(common.seed, index),
            start_us,
            goal: MESSAGE_BYTES,
            written: 0,
            first_echo_received: false,
            second,
            shut_down: false,
        }
    }

    fn write(&mut self, connection: &mut Connection, now_us: u64) {
        let mut message = [0; 2 * MESSAGE_BYTES as usize];
        let len =
            usize::try_from(self.goal - self.written).expect("at most two messages are pending");
        self.noise.fill(self.written, &mut message[..len]);
        if len > 0 {
            self.written += connection.write(now_us, &message[..len]) as u64;
        }
    }

    fn read(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        let verify = |at, bytes: &[u8]| self.noise.verify(at, bytes);
        let received = connection.receive(now_us, &mut shared.buffer, self.shut_down, verify);
        let Some(len) = received else { return };
        connection.count(now_us, len, self.written);
        if connection.record.bytes == self.goal && !connection.is_closed() {
            connection.record.stall.satisfied(now_us);
            self.on_echo_complete(connection, now_us, shared);
        }
    }

    fn on_echo_complete(
        &mut self,
        connection: &mut Connection,
        now_us: u64,
        shared: &mut SharedState,
    ) {
        if !self.first_echo_received {
            self.first_echo_received = true;
            shared.ready += 1;
        }
        if self.second == SecondMessage::Never {
            shared.latency.record(now_us.saturating_sub(self.start_us));
        }
        if matches!(self.second, SecondMessage::Never | SecondMessage::Sent) {
            self.shut_down = true;
            connection.shut_down(now_us);
            connection.record.stall.expect(now_us);
        }
    }
}

impl Client for Ping {
    fn opens_at_us(&self) -> Option<u64> {
        Some(self.start_us)
    }

    fn advance(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState) {
        if let SecondMessage::At(due_us) = self.second
            && now_us >= due_us
        {
            self.second = SecondMessage::Sent;
            self.goal = 2 * MESSAGE_BYTES;
            connection.record.stall.expect(due_us);
        }
        // Read before writing, because `now_us` would predate the echo of a message sent in this call.
        self.read(connection, now_us, shared);
        self.write(connection, now_us);
    }

    fn stop(&mut self, connection: &mut Connection, now_us: u64) {
        match self.second {
            SecondMessage::AfterStop(_) if connection.is_new() => {
                connection.fail(now_us, Failure::Unfinished);
            }
            SecondMessage::AfterStop(after_us) => {
                self.second = SecondMessage::At(now_us + after_us)
            }
            // Skip connections that are not due yet. Overdue connections are still opened.
            SecondMessage::Never if connection.is_new() && now_us < self.start_us => {
                connection.finish(now_us);
            }
            SecondMessage::Never | SecondMessage::At(_) | SecondMessage::Sent => {}
        }
    }

    fn interest(&self) -> Interest {
        Interest { read: true, write: self.written < self.goal }
    }

    fn wake_at_us(&self) -> Option<u64> {
        match self.second {
            SecondMessage::At(due_us) => Some(due_us),
            _ => None,
        }
    }
}

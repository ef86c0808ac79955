//! What a connection does: the part that differs from command to command.

pub mod download;
pub mod echo;
pub mod ping;
pub mod round_trip;
pub mod upload;

use crate::probe::connection::Connection;
use crate::probe::latency::Latency;
use crate::system::queue_depth::QueueDepth;

/// The task of one connection. The event loop opens the connection; a client never blocks.
pub trait Client {
    /// Creates the tools of a run with this kind of client.
    fn shared_state() -> anyhow::Result<SharedState> {
        Ok(SharedState::new())
    }

    /// When the SYN is due; a stall counts from then. `None`: at the start, and the handshake is
    /// not timed.
    fn opens_at_us(&self) -> Option<u64> {
        None
    }

    /// A fixed size for the socket's receive buffer, in bytes.
    fn receive_buffer(&self) -> Option<usize> {
        None
    }

    /// Reads and writes on an open connection. Called when the socket is ready, and at
    /// [`wake_at_us`](Self::wake_at_us).
    fn advance(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState);

    /// The run is over: start nothing new, and finish when all outstanding bytes have arrived.
    fn stop(&mut self, connection: &mut Connection, now_us: u64);

    /// What to wait for while the connection is open.
    fn interest(&self) -> Interest;

    /// The client's next deadline, in microseconds of the run's clock.
    fn wake_at_us(&self) -> Option<u64>;
}

/// What a client waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interest {
    /// Bytes to read, or FIN.
    pub read: bool,
    /// Room to write.
    pub write: bool,
}

/// What all clients of a run share.
#[derive(Debug)]
pub struct SharedState {
    /// For bytes that are read or about to be written.
    pub buffer: Vec<u8>,
    /// Latencies of whatever the command measures.
    pub latency: Latency,
    /// For uploads.
    pub queue_depth: Option<QueueDepth>,
    /// Connections that were opened and answered once.
    pub ready: u32,
}

impl SharedState {
    /// Bytes that one call reads or writes at a time.
    const BUFFER_BYTES: usize = 256 << 10;

    /// An empty buffer and an empty histogram.
    pub fn new() -> SharedState {
        SharedState {
            buffer: vec![0; SharedState::BUFFER_BYTES],
            latency: Latency::new(),
            queue_depth: None,
            ready: 0,
        }
    }
}

/// The most reads or writes in one call, for fairness.
pub const IO_BUDGET: usize = 8;

//! Per-connection behavior of each probe command.

pub mod download;
pub mod echo;
pub mod ping;
pub mod round_trip;
pub mod upload;

use crate::connection::Connection;
use crate::latency::Latency;
use crate::system::queue_depth::QueueDepth;

/// The logic of one connection. The event loop opens the connection, and a client never blocks.
pub trait Client {
    /// Creates the state that all clients of this type share during a run.
    fn shared_state() -> anyhow::Result<SharedState> {
        Ok(SharedState::new())
    }

    /// Returns the scheduled time of the SYN, from which a stall is measured. If `None`, the connection is opened at
    /// the start of the run and the handshake is not timed.
    fn opens_at_us(&self) -> Option<u64> {
        None
    }

    /// Returns a fixed size in bytes for the socket's receive buffer, if the client needs one.
    fn receive_buffer(&self) -> Option<usize> {
        None
    }

    /// Reads and writes on an open connection. Called when the socket is ready and at [`wake_at_us`](Self::wake_at_us).
    fn advance(&mut self, connection: &mut Connection, now_us: u64, shared: &mut SharedState);

    /// Signals the end of the run. The client starts no new work and finishes once all outstanding data has arrived.
    fn stop(&mut self, connection: &mut Connection, now_us: u64);

    /// Returns the socket events to wait for while the connection is open.
    fn interest(&self) -> Interest;

    /// Returns the client's next deadline, in microseconds since the start of the run.
    fn wake_at_us(&self) -> Option<u64>;
}

/// The socket events that a client waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interest {
    /// Wait for data or a FIN.
    pub read: bool,
    /// Wait for space in the send buffer.
    pub write: bool,
}

/// State shared by all clients of a run.
#[derive(Debug)]
pub struct SharedState {
    /// Scratch buffer for reads and writes.
    pub buffer: Vec<u8>,
    /// The latencies that the command measures.
    pub latency: Latency,
    /// Socket for querying unacknowledged bytes. Used only by uploads.
    pub queue_depth: Option<QueueDepth>,
    /// Number of connections that have received their first echo.
    pub ready: u32,
}

impl SharedState {
    /// Maximum number of bytes per read or write call.
    const BUFFER_BYTES: usize = 256 << 10;

    pub fn new() -> SharedState {
        SharedState {
            buffer: vec![0; SharedState::BUFFER_BYTES],
            latency: Latency::new(),
            queue_depth: None,
            ready: 0,
        }
    }
}

/// Maximum number of reads or writes per call to `advance`, so that one connection cannot starve the others.
pub const IO_BUDGET: usize = 8;

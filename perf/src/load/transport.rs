//! The interface between a workload and its backend.
//!
//! A transport manages many connections to one target and is polled by a single thread. It also provides the clock, so
//! tests can simulate both connections and time.

use std::fmt;

use engine::buffer::pattern;

/// A connection index, chosen by the caller. Indices are small and dense, and are reused after a connection closes.
pub type Index = u32;

/// The reason that a connection failed or could not be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// The peer reset an established connection.
    Reset,
    /// The peer responded to the SYN with a RST because nothing is listening.
    Refused,
    /// The peer stopped responding and the local TCP timed out.
    TimedOut,
    /// There is no route to the target, or ARP resolution failed.
    Unreachable,
    /// All permitted local addresses and ports are in use for this target.
    NoPorts,
    /// The transport has reached its connection limit or is out of memory.
    NoCapacity,
    /// Any other kernel error, as an errno value.
    System(i32),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Failure::Reset => "reset by the peer",
            Failure::Refused => "connection refused by the target",
            Failure::TimedOut => "connection timed out",
            Failure::Unreachable => "the target is unreachable",
            Failure::NoPorts => "all local addresses and ports are in use",
            Failure::NoCapacity => "connection limit reached or out of memory",
            Failure::System(errno) => {
                return write!(f, "{}", std::io::Error::from_raw_os_error(*errno));
            }
        })
    }
}

bitflags::bitflags! {
    /// The set of events on a connection since the last poll.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
    pub struct Events: u8 {
        /// The handshake is complete, so the connection can be read and written.
        const OPENED = 1;
        /// Data is ready to read. The event repeats as long as unread data remains.
        const READABLE = 2;
        /// The send buffer has space again after a partial write.
        const WRITABLE = 4;
        /// The peer's FIN and all preceding data have arrived. Some of the data may still be unread.
        const PEER_CLOSED = 8;
        /// The connection has closed and its index is free. See [`Notice::failure`].
        const CLOSED = 16;
    }
}

/// A notification of events on one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Notice {
    pub index: Index,
    pub events: Events,
    /// The cause of an [`Events::CLOSED`] event, or `None` if both sides closed cleanly.
    pub failure: Option<Failure>,
}

/// A handle to an open connection.
pub trait Stream {
    /// Passes received data to `sink` in order, without copying where possible, and returns the number of bytes. For
    /// fairness, some data may be left unread; the next poll then reports [`Events::READABLE`] again.
    fn read(&mut self, sink: impl FnMut(&[u8])) -> usize;

    /// Appends `bytes` to the send buffer and returns how many were accepted. After a partial write, a poll reports
    /// [`Events::WRITABLE`] once there is space. The data is sent no later than the next poll.
    fn write(&mut self, bytes: &[u8]) -> usize;

    /// Like `write`, but writes `len` bytes of the [`pattern`] starting at `offset`. Some transports can do this
    /// without copying. Returns the number of bytes accepted.
    fn write_pattern(&mut self, offset: u64, len: u64) -> u64 {
        self.write_pattern_through(&mut [0; 4096], offset, len)
    }

    /// Like `write_pattern`, but copies the data through `scratch`.
    fn write_pattern_through(&mut self, scratch: &mut [u8], offset: u64, len: u64) -> u64 {
        let mut written = 0;
        while written < len {
            let want = usize::try_from(len - written).unwrap_or(usize::MAX).min(scratch.len());
            pattern::fill(offset.wrapping_add(written), &mut scratch[..want]);
            let accepted = self.write(&scratch[..want]);
            written += accepted as u64;
            if accepted < want {
                break;
            }
        }
        written
    }

    /// Returns the number of written bytes that the peer has not acknowledged yet.
    fn unacknowledged(&self) -> u64;

    /// Sends a FIN after the written data. Reading can continue until the peer's FIN closes the connection. The
    /// transport handles TIME-WAIT.
    fn shut_down(&mut self);

    /// Sends a RST and removes the connection immediately. No further events are reported, and the index is free.
    fn abort(&mut self);
}

/// Provides the connections of a run.
pub trait Transport {
    /// A handle to an open connection.
    type Stream<'a>: Stream
    where
        Self: 'a;

    /// Returns the time in nanoseconds since an arbitrary point before the run. This must be cheap, so a transport that
    /// is polled frequently may read its clock only once per `poll`.
    fn now_ns(&self) -> u64;

    /// Returns the total time that `poll` has spent waiting.
    fn idle_ns(&self) -> u64;

    /// Returns whether newly written data would be sent by the next poll. If not, further writes would only queue up.
    fn can_send(&self) -> bool {
        true
    }

    /// Starts a connection to the target from an address and port that the transport selects. A later poll reports
    /// [`Events::OPENED`] or [`Events::CLOSED`].
    ///
    /// # Errors
    /// Fails if the connection attempt could not be started. The index remains free.
    fn open(&mut self, index: Index) -> Result<(), Failure>;

    /// Returns a handle to a connection that has not closed yet. Before [`Events::OPENED`], it can only be aborted.
    fn stream(&mut self, index: Index) -> Option<Self::Stream<'_>>;

    /// Sends and receives packets, and appends at most one notice per connection to `notices`. Spins or sleeps until an
    /// event occurs, a signal arrives, or `until_ns` is reached.
    ///
    /// # Errors
    /// Returns an error if the transport itself has failed.
    fn poll(&mut self, until_ns: u64, notices: &mut Vec<Notice>) -> anyhow::Result<()>;

    /// Returns the name of the transport, such as `kernel` or `memif`.
    fn name(&self) -> &str;

    /// Describes the local endpoints for use in messages, such as "10.0.0.2, ports 1024-65535: 64512 connections".
    fn local_endpoints(&self) -> String;

    /// Returns warnings about events that may have distorted the measurement since the last call, such as dropped packets.
    fn take_warnings(&mut self) -> Vec<String> {
        Vec::new()
    }
}

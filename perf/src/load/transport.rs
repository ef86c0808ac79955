//! The interface between a load and its backend.
//!
//! A transport has many connections to one target, and one thread polls it. It also supplies the
//! time, so tests can simulate both connections and clock.

use std::fmt;

use engine::buffer::pattern;

/// A connection's number, chosen by the caller: small, dense, and reused after its end.
pub type Index = u32;

/// Why a connection broke or could not be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// The peer sent RST to an open connection.
    Reset,
    /// The peer sent RST to a SYN: nothing listens there.
    Refused,
    /// The peer's TCP stopped answering and ours gave up.
    TimedOut,
    /// No way to the target: no route, or nobody answers ARP.
    Unreachable,
    /// Every local address and port that may be used is in use for this target.
    NoPorts,
    /// The transport has no room for another connection, or no memory.
    NoCapacity,
    /// Any other error of the kernel, as an errno.
    System(i32),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Failure::Reset => "reset by the peer",
            Failure::Refused => "refused: nothing listens at the target",
            Failure::TimedOut => "the peer's TCP stopped answering",
            Failure::Unreachable => "the target is unreachable",
            Failure::NoPorts => "every local address and port is in use",
            Failure::NoCapacity => "no room for another connection",
            Failure::System(errno) => {
                return write!(f, "{}", std::io::Error::from_raw_os_error(*errno));
            }
        })
    }
}

/// The set of a connection's events since the last poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Events(u8);

impl Events {
    /// Nothing.
    pub const NONE: Events = Events(0);
    /// The handshake is complete: the connection can be read and written.
    pub const OPENED: Events = Events(1);
    /// Bytes are ready to read. Repeats as long as some are left.
    pub const READABLE: Events = Events(2);
    /// There is room again after a write that was cut short.
    pub const WRITABLE: Events = Events(4);
    /// The peer sent FIN, and every byte before it has come (perhaps not yet been read).
    pub const PEER_CLOSED: Events = Events(8);
    /// The connection is over; see [`Notice::failure`]. Its index is free.
    pub const CLOSED: Events = Events(16);

    /// Whether any of `other` is in the set.
    #[inline]
    pub fn has(self, other: Events) -> bool {
        self.0 & other.0 != 0
    }

    /// The set with `other` in it.
    #[inline]
    #[must_use]
    pub fn and(self, other: Events) -> Events {
        Events(self.0 | other.0)
    }
}

/// Events of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Notice {
    /// The connection.
    pub index: Index,
    /// What happened.
    pub events: Events,
    /// With [`Events::CLOSED`]: the reason, unless both sides closed cleanly.
    pub failure: Option<Failure>,
}

/// One open connection.
pub trait Stream {
    /// Consumes received bytes in order, without a copy where possible, and returns their number.
    /// For fairness it may leave some; the next poll then reports [`Events::READABLE`] again.
    fn read(&mut self, sink: impl FnMut(&[u8])) -> usize;

    /// Puts bytes into the send buffer, and returns how many fit. After a short write a poll
    /// reports [`Events::WRITABLE`] when there is room. The bytes leave with the next poll at the
    /// latest.
    fn write(&mut self, bytes: &[u8]) -> usize;

    /// Like `write`, of `len` bytes of the [`pattern`] from position `offset` on, for transports
    /// that can do so by reference. Returns how many it took.
    fn write_pattern(&mut self, offset: u64, len: u64) -> u64 {
        self.write_pattern_through(&mut [0; 4096], offset, len)
    }

    /// Like `write_pattern`, but copies through the buffer `scratch`.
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

    /// Bytes written that the peer's TCP has not acknowledged yet.
    fn unacknowledged(&self) -> u64;

    /// Sends FIN after the written bytes. Reading continues until the peer's FIN ends the
    /// connection. The transport handles TIME-WAIT.
    fn shut_down(&mut self);

    /// Sends RST and forgets the connection at once: no event follows, its index is free.
    fn abort(&mut self);
}

/// Carries the connections of a run.
pub trait Transport {
    /// An open connection of it.
    type Stream<'a>: Stream
    where
        Self: 'a;

    /// Nanoseconds since some moment before the run. Cheap: may be read once in each `poll`, if
    /// that is done often.
    fn now_ns(&self) -> u64;

    /// Whether written bytes leave with the next poll. If not, more would only queue up.
    fn can_send(&self) -> bool {
        true
    }

    /// Starts a connection to the target from an address and port of the transport's choice. A
    /// later poll reports [`Events::OPENED`] or [`Events::CLOSED`].
    ///
    /// # Errors
    /// It could not even begin; the index stays free.
    fn open(&mut self, index: Index) -> Result<(), Failure>;

    /// A connection that was opened and is not over yet; before OPENED it can only be aborted.
    fn stream(&mut self, index: Index) -> Option<Self::Stream<'_>>;

    /// Moves packets, and adds to `notices` what happened: at most one notice of each connection.
    /// Returns as soon as something happened; else at `until_ns` at the latest, by spinning or
    /// sleeping, or when a signal came.
    ///
    /// # Errors
    /// The whole transport has failed.
    fn poll(&mut self, until_ns: u64, notices: &mut Vec<Notice>) -> anyhow::Result<()>;

    /// Its name: `kernel`, `memif`, ...
    fn name(&self) -> &str;

    /// Describes the local ends for messages: "10.0.0.2, ports 1024-65535: 64512 connections".
    fn local_endpoints(&self) -> String;

    /// Events that may have distorted the measurement, such as dropped packets.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

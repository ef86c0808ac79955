//! A non-blocking kernel TCP connection and its outcome.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::sockopt;

use crate::bytes::Mismatch;
use crate::stall::Stall;
use crate::system;

/// The reason that a connection failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The peer sent a RST.
    Reset,
    /// A received byte differs from the expected value.
    Data(Mismatch),
    /// The peer sent a FIN while more data was expected.
    EarlyFin {
        /// Number of bytes received.
        at: u64,
    },
    /// More data was received than expected.
    ExcessData {
        /// Number of bytes expected.
        at: u64,
    },
    /// The connection had not finished when the run ended.
    Unfinished,
    /// Any other system error.
    System(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Reset => f.write_str("reset by the peer"),
            Failure::Data(Mismatch(at)) => write!(f, "wrong byte at position {at}"),
            Failure::EarlyFin { at } => write!(f, "unexpected FIN after {at} bytes"),
            Failure::ExcessData { at } => write!(f, "received more than the expected {at} bytes"),
            Failure::Unfinished => f.write_str("not finished in time"),
            Failure::System(text) => f.write_str(text),
        }
    }
}

#[derive(Debug)]
enum Phase {
    New,
    Connecting(TcpStream),
    Open(TcpStream),
    Closed,
}

/// A connection over its whole lifetime, from before the SYN until after it closes.
#[derive(Debug)]
pub struct Connection {
    target: SocketAddr,
    phase: Phase,
    /// The measurements to report.
    pub record: Record,
}

/// The measurements of a connection or a pipe.
#[derive(Debug, Clone, Default)]
pub struct Record {
    /// Number of bytes verified, or acknowledged by the peer.
    pub bytes: u64,
    /// Tracks periods without progress.
    pub stall: Stall,
    /// The local address, once the connection is established.
    pub local: Option<SocketAddr>,
    /// Time at which the connection was opened, in microseconds since the start of the run.
    pub opened_us: Option<u64>,
    /// Time at which the connection ended.
    pub ended_us: Option<u64>,
    /// The reason for the failure, if any.
    pub failure: Option<Failure>,
}

impl Connection {
    /// Creates a connection without opening it.
    pub fn new(target: SocketAddr) -> Connection {
        Connection { target, phase: Phase::New, record: Record::default() }
    }

    /// Sends the SYN. If `receive_buffer` is set, fixes the receive buffer at that many bytes.
    pub fn open(&mut self, now_us: u64, receive_buffer: Option<usize>) {
        assert!(matches!(self.phase, Phase::New), "connection must be opened only once");
        let prepare = |fd: &OwnedFd| {
            receive_buffer.map_or(Ok(()), |bytes| sockopt::set_socket_recv_buffer_size(fd, bytes))
        };
        match system::connect(self.target, prepare) {
            Ok(fd) => {
                self.record.opened_us = Some(now_us);
                self.phase = Phase::Connecting(fd.into());
            }
            Err(error) => self.fail_with(now_us, &error.into()),
        }
    }

    /// Returns whether the connection is established, first checking whether a pending handshake has completed.
    pub fn is_open(&mut self, now_us: u64) -> bool {
        if let Phase::Connecting(stream) = &self.phase {
            match check_connected(stream) {
                Ok(None) => {}
                Ok(Some(local)) => {
                    self.record.local = Some(local);
                    let Phase::Connecting(stream) =
                        std::mem::replace(&mut self.phase, Phase::Closed)
                    else {
                        unreachable!("phase was checked to be Connecting");
                    };
                    self.phase = Phase::Open(stream);
                }
                Err(error) => self.fail_with(now_us, &error),
            }
        }
        matches!(self.phase, Phase::Open(_))
    }

    /// Returns whether the connection has not been started yet.
    pub fn is_new(&self) -> bool {
        matches!(self.phase, Phase::New)
    }

    /// Returns whether the handshake is in progress.
    pub fn is_connecting(&self) -> bool {
        matches!(self.phase, Phase::Connecting(_))
    }

    /// Returns whether the connection has finished or failed.
    pub fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Closed)
    }

    /// Returns whether the run ended before the connection was due to open.
    pub fn was_never_used(&self) -> bool {
        self.is_closed() && self.record.opened_us.is_none() && self.record.failure.is_none()
    }

    /// Returns the local and remote addresses of an open connection.
    pub fn endpoints(&self) -> Option<(SocketAddr, SocketAddr)> {
        match self.phase {
            Phase::Open(_) => self.record.local.map(|local| (local, self.target)),
            _ => None,
        }
    }

    /// Reads once and passes the data and its position to `verify`. Returns the number of bytes if any arrived and all
    /// are correct. A FIN closes the connection, and counts as a failure unless `expects_fin` is true.
    pub fn receive(
        &mut self,
        now_us: u64,
        buffer: &mut [u8],
        expects_fin: bool,
        verify: impl FnOnce(u64, &[u8]) -> Result<(), Mismatch>,
    ) -> Option<usize> {
        let len = self.read(now_us, buffer)?;
        let at = self.record.bytes;
        if len == 0 {
            self.end(now_us, (!expects_fin).then_some(Failure::EarlyFin { at }));
        } else if let Err(mismatch) = verify(at, &buffer[..len]) {
            self.fail(now_us, Failure::Data(mismatch));
        }
        (!self.is_closed()).then_some(len)
    }

    /// Counts received bytes as progress. The connection fails if their total exceeds `limit`.
    pub fn count(&mut self, now_us: u64, len: usize, limit: u64) {
        self.record.bytes += len as u64;
        self.record.stall.progress(now_us);
        if self.record.bytes > limit {
            self.fail(now_us, Failure::ExcessData { at: limit });
        }
    }

    /// Reads once. Returns `Some(0)` on a FIN, and `None` if no data is available or the connection is closed.
    pub fn read(&mut self, now_us: u64, into: &mut [u8]) -> Option<usize> {
        self.transfer(now_us, |mut stream| stream.read(into))
    }

    /// Returns the number of bytes that the socket accepted, which is 0 if it would block or the connection is closed.
    pub fn write(&mut self, now_us: u64, bytes: &[u8]) -> usize {
        self.transfer(now_us, |mut stream| stream.write(bytes)).unwrap_or(0)
    }

    /// Sends a FIN. The connection remains readable.
    pub fn shut_down(&mut self, now_us: u64) {
        self.transfer(now_us, |stream| stream.shutdown(Shutdown::Write));
    }

    /// Closes the connection and marks it as successful.
    pub fn finish(&mut self, now_us: u64) {
        self.end(now_us, None);
    }

    /// Closes the connection and marks it as failed.
    pub fn fail(&mut self, now_us: u64, failure: Failure) {
        self.end(now_us, Some(failure));
    }

    /// Fails the connection if the socket has a pending error.
    pub fn check_error(&mut self, now_us: u64) {
        let error = self.fd().map(sockopt::socket_error);
        if let Some(Ok(Err(error))) = error {
            self.fail_with(now_us, &error.into());
        }
    }

    /// Returns the socket's file descriptor, for registration with the event loop.
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        match &self.phase {
            Phase::Connecting(stream) | Phase::Open(stream) => Some(stream.as_fd()),
            Phase::New | Phase::Closed => None,
        }
    }

    fn transfer<T>(
        &mut self,
        now_us: u64,
        operation: impl FnOnce(&TcpStream) -> io::Result<T>,
    ) -> Option<T> {
        let Phase::Open(stream) = &self.phase else { return None };
        match operation(stream) {
            Ok(result) => Some(result),
            Err(error) => {
                use io::ErrorKind::{Interrupted, WouldBlock};
                if !matches!(error.kind(), WouldBlock | Interrupted) {
                    self.fail_with(now_us, &error);
                }
                None
            }
        }
    }

    fn fail_with(&mut self, now_us: u64, error: &io::Error) {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        self.fail(
            now_us,
            match error.kind() {
                ConnectionReset | BrokenPipe => Failure::Reset,
                _ => Failure::System(error.to_string()),
            },
        );
    }

    fn end(&mut self, now_us: u64, failure: Option<Failure>) {
        if !self.is_closed() {
            self.phase = Phase::Closed;
            self.record.failure = failure;
            self.record.ended_us = Some(now_us);
            if self.record.failure.is_none() {
                self.record.stall.satisfied(now_us);
            }
        }
    }
}

/// Returns the local address once the handshake is complete.
fn check_connected(stream: &TcpStream) -> io::Result<Option<SocketAddr>> {
    if let Some(error) = stream.take_error()? {
        return Err(error);
    }
    match stream.peer_addr() {
        Ok(_) => stream.local_addr().map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(None),
        Err(error) => Err(error),
    }
}

//! The errors of a run, counted by kind.

use std::collections::BTreeMap;
use std::fmt;

use super::transport::{Failure, Index};
use crate::result::Failures;

/// A kind of error that can occur during a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunError {
    /// The connection was lost or could not be opened.
    Connection(Failure),
    HandshakeTimeout,
    /// A received byte differs from the expected value.
    DataMismatch,
    /// More data was received than expected.
    ExcessData,
    /// The peer closed the connection while more data was expected.
    ClosedEarly,
    /// An HTTP response had a status other than 200.
    Status(u16),
    /// An HTTP response was malformed or unsupported.
    Http(HttpError),
    /// An HTTP response body differs from the first one received.
    BodyDiffers,
    /// A request was sent but received no response.
    NoResponse,
    /// The target stopped responding and the run timed out.
    Timeout,
}

/// The reason that an HTTP response could not be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HttpError {
    /// The response does not start with a valid status line and header section.
    NoStatus,
    /// The header section exceeds the size limit.
    HeadTooLong,
    /// The response has no valid Content-Length header.
    NoLength,
}

impl RunError {
    /// Returns whether this error terminates a connection.
    fn ends_connection(self) -> bool {
        !matches!(self, RunError::NoResponse | RunError::Timeout)
    }
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RunError::Connection(failure) => return failure.fmt(f),
            RunError::HandshakeTimeout => "handshake timed out",
            RunError::DataMismatch => "wrong byte",
            RunError::ExcessData => "received more data than expected",
            RunError::ClosedEarly => "closed by the peer before all data arrived",
            RunError::Status(status) => {
                return write!(f, "unexpected HTTP status {status}: expected 200");
            }
            RunError::Http(HttpError::NoStatus) => "not an HTTP/1 response",
            RunError::Http(HttpError::HeadTooLong) => "HTTP response headers are too long",
            RunError::Http(HttpError::NoLength) => "HTTP response has no Content-Length",
            RunError::BodyDiffers => "HTTP response body differs from the first one received",
            RunError::NoResponse => "request received no response",
            RunError::Timeout => "run aborted: the target stopped responding",
        })
    }
}

/// Error counts of a run, by kind.
#[derive(Debug, Default)]
pub struct Tally {
    kinds: BTreeMap<RunError, Entry>,
}

#[derive(Debug)]
struct Entry {
    count: u64,
    /// Location of the first occurrence.
    first: Option<Location>,
}

/// A byte position within a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    pub connection: Index,
    /// Byte offset in the direction in which the error occurred.
    pub position: u64,
}

impl Tally {
    /// Counts one error.
    pub fn add(&mut self, error: RunError, first: Option<Location>) {
        self.add_many(error, 1, first);
    }

    /// Counts `count` errors of one kind. `first` is the location of the first occurrence.
    pub fn add_many(&mut self, error: RunError, count: u64, first: Option<Location>) {
        if count > 0 {
            self.kinds.entry(error).or_insert(Entry { count: 0, first }).count += count;
        }
    }

    pub fn merge(&mut self, other: Tally) {
        for (error, Entry { count, first }) in other.kinds {
            self.add_many(error, count, first);
        }
    }

    /// Returns whether no errors were recorded.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Returns the number of connections that the peer reset.
    pub fn resets(&self) -> u64 {
        let reset = RunError::Connection(Failure::Reset);
        self.kinds.get(&reset).map_or(0, |entry| entry.count)
    }

    /// Returns the number of connections that failed, or did not open, for a reason other than a reset.
    pub fn errors(&self) -> u64 {
        let all = self.kinds.iter().filter(|(error, _)| error.ends_connection());
        all.map(|(_, entry)| entry.count).sum::<u64>() - self.resets()
    }

    /// Returns the errors in the format of the run's result.
    pub fn failures(&self) -> Vec<Failures> {
        let text = |error: &RunError, first: Option<Location>| match first {
            Some(Location { connection, position }) => {
                format!("{error} (first: connection {connection}, position {position})")
            }
            None => error.to_string(),
        };
        self.kinds
            .iter()
            .map(|(error, entry)| Failures { text: text(error, entry.first), count: entry.count })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_by_kind_with_first_location() {
        let mut tally = Tally::default();
        assert!(tally.is_empty());
        let location = |connection| Some(Location { connection, position: 64 });
        tally.add(RunError::DataMismatch, location(3));
        tally.add(RunError::DataMismatch, location(4));
        tally.add_many(RunError::Connection(Failure::Reset), 5, None);
        tally.add_many(RunError::NoResponse, 7, None);
        tally.add_many(RunError::ExcessData, 0, None);
        assert_eq!((tally.resets(), tally.errors()), (5, 2));
        let failures = tally.failures();
        assert_eq!(failures.len(), 3);
        let mismatch = failures.iter().find(|failure| failure.count == 2).unwrap();
        assert_eq!(mismatch.text, "wrong byte (first: connection 3, position 64)");
    }
}

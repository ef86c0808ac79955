//! What went wrong in a run, counted by kind.

use std::collections::BTreeMap;
use std::fmt;

use super::transport::{Failure, Index};
use crate::result::Failures;

/// A kind of trouble.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunError {
    /// The connection was lost, or could not be opened.
    Connection(Failure),
    /// The handshake timed out.
    HandshakeTimeout,
    /// A byte is wrong.
    DataMismatch,
    /// More bytes came than were due.
    ExcessData,
    /// The peer closed while bytes were due.
    ClosedEarly,
    /// An HTTP response with a status other than 200.
    Status(u16),
    /// Not the HTTP that this program understands.
    Http(HttpError),
    /// The body of an HTTP response is not the same as the first one's.
    BodyDiffers,
    /// A request was sent and not answered.
    NoResponse,
    /// The target was silent until the run timed out.
    Timeout,
}

/// What is wrong with an HTTP response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HttpError {
    /// The head does not begin with a status line.
    NoStatus,
    /// The head does not end.
    HeadTooLong,
    /// The head does not say how long the body is.
    NoLength,
}

impl RunError {
    /// Whether it ends a connection.
    fn ends_connection(self) -> bool {
        !matches!(self, RunError::NoResponse | RunError::Timeout)
    }
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RunError::Connection(failure) => return failure.fmt(f),
            RunError::HandshakeTimeout => "no answer to the SYN in time",
            RunError::DataMismatch => "wrong byte",
            RunError::ExcessData => "more bytes than were due",
            RunError::ClosedEarly => "closed by the peer while bytes were due",
            RunError::Status(status) => return write!(f, "HTTP status {status} in place of 200"),
            RunError::Http(HttpError::NoStatus) => "not an HTTP/1 response",
            RunError::Http(HttpError::HeadTooLong) => "the head of an HTTP response is too long",
            RunError::Http(HttpError::NoLength) => "an HTTP response has no Content-Length",
            RunError::BodyDiffers => "the body of an HTTP response differs from the first one",
            RunError::NoResponse => "a request was not answered",
            RunError::Timeout => "the target stopped answering altogether, so the run was given up",
        })
    }
}

/// The troubles of a run.
#[derive(Debug, Default)]
pub struct Tally {
    kinds: BTreeMap<RunError, Entry>,
}

#[derive(Debug)]
struct Entry {
    count: u64,
    /// Where it was seen first.
    first: Option<Location>,
}

/// A place in a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// The connection.
    pub connection: Index,
    /// The byte's offset, in the direction of the error.
    pub position: u64,
}

impl Tally {
    /// Counts one trouble.
    pub fn add(&mut self, error: RunError, first: Option<Location>) {
        self.add_many(error, 1, first);
    }

    /// Counts `count` errors of one kind. `first` is the place of the first.
    pub fn add_many(&mut self, error: RunError, count: u64, first: Option<Location>) {
        if count > 0 {
            self.kinds.entry(error).or_insert(Entry { count: 0, first }).count += count;
        }
    }

    /// Whether all went well.
    pub fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Connections that ended by a reset.
    pub fn resets(&self) -> u64 {
        let reset = RunError::Connection(Failure::Reset);
        self.kinds.get(&reset).map_or(0, |entry| entry.count)
    }

    /// Connections that ended, or did not begin, for any other reason.
    pub fn errors(&self) -> u64 {
        let all = self.kinds.iter().filter(|(error, _)| error.ends_connection());
        all.map(|(_, entry)| entry.count).sum::<u64>() - self.resets()
    }

    /// For the result.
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

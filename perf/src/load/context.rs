//! The context in which a workload runs: transport, current time and counters.

use super::errors::{Location, RunError, Tally};
use super::meter::Meter;
use super::transport::{Events, Failure, Index, Notice, Stream, Transport};

/// Connection counters of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of connections attempted.
    pub attempted: u64,
    /// Number of connections established.
    pub opened: u64,
    /// Number of connections currently open.
    pub open: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Free,
    Pending,
    Open,
}

/// State shared between the driver and the workload.
#[derive(Debug)]
pub struct Context<T> {
    pub transport: T,
    /// Current time on the transport's clock.
    pub now_ns: u64,
    /// Time at which the target last responded.
    pub last_received_ns: u64,
    /// Collects the measurements.
    pub meter: Meter,
    /// Error counts by kind.
    pub tally: Tally,
    pub counts: Counts,
    /// The resource exhaustion that ends the run, if any, such as running out of ports.
    pub exhausted: Option<Failure>,
    states: Vec<State>,
}

impl<T: Transport> Context<T> {
    pub fn new(transport: T, meter: Meter) -> Context<T> {
        let now_ns = transport.now_ns();
        Context {
            transport,
            now_ns,
            last_received_ns: now_ns,
            meter,
            tally: Tally::default(),
            counts: Counts::default(),
            exhausted: None,
            states: Vec::new(),
        }
    }

    /// Starts a connection. On failure, counts the error and returns false.
    pub fn open(&mut self, index: Index) -> bool {
        let slot = index as usize;
        if slot >= self.states.len() {
            self.states.resize(slot + 1, State::Free);
        }
        match self.transport.open(index) {
            Ok(()) => {
                self.counts.attempted += 1;
                self.states[slot] = State::Pending;
                true
            }
            Err(failure) => {
                self.tally.add(RunError::Connection(failure), None);
                if matches!(failure, Failure::NoPorts | Failure::NoCapacity) {
                    self.exhausted = Some(failure);
                }
                false
            }
        }
    }

    /// Updates the counters for a connection that opened or closed. Returns whether a handshake ended.
    pub fn update_counts(&mut self, notice: Notice) -> bool {
        let state = &mut self.states[notice.index as usize];
        let before = *state;
        if notice.events.intersects(Events::OPENED) {
            *state = State::Open;
            self.counts.opened += 1;
            self.counts.open += 1;
            self.last_received_ns = self.now_ns;
        }
        if notice.events.intersects(Events::CLOSED) {
            self.counts.open -= u64::from(*state == State::Open);
            *state = State::Free;
            if let Some(failure) = notice.failure {
                self.tally.add(RunError::Connection(failure), None);
            }
        }
        before == State::Pending
    }

    /// Returns whether a connection is established.
    #[inline]
    pub fn is_open(&self, index: Index) -> bool {
        self.states.get(index as usize) == Some(&State::Open)
    }

    /// Returns whether a connection's handshake is in progress.
    pub fn is_pending(&self, index: Index) -> bool {
        self.states.get(index as usize) == Some(&State::Pending)
    }

    /// Records an error at byte `position` and resets the connection.
    pub fn reset_with(&mut self, index: Index, error: RunError, position: u64) {
        self.tally.add(error, Some(Location { connection: index, position }));
        self.abort(index);
    }

    /// Aborts a connection whose handshake timed out.
    pub fn abandon(&mut self, index: Index) {
        self.tally.add(RunError::HandshakeTimeout, None);
        self.abort(index);
    }

    /// Resets a connection without recording an error.
    pub fn abort(&mut self, index: Index) {
        if let Some(mut stream) = self.transport.stream(index) {
            stream.abort();
        }
        let state = &mut self.states[index as usize];
        self.counts.open -= u64::from(*state == State::Open);
        *state = State::Free;
    }

    /// Returns the exclusive upper bound of the connection indices.
    pub fn index_limit(&self) -> Index {
        Index::try_from(self.states.len()).unwrap_or(Index::MAX)
    }

    /// Records bytes received from the target.
    #[inline]
    pub fn received(&mut self, bytes: u64) {
        self.last_received_ns = self.now_ns;
        self.meter.received(bytes);
    }
}

//! The work budget, which keeps a step short whatever a peer sends.
//!
//! Code whose cost a peer can choose charges an estimate of that cost. One unit is roughly a nanosecond. A step has one
//! budget for its timers and segments, and another for its output. Once a budget is spent:
//!
//! | work | handling |
//! |---|---|
//! | expired timers, and connections in the run queue | wait for the next step |
//! | TLS records and HTTP requests | stay buffered; see `connections/deferred.rs` |
//! | SACK blocks for a long scoreboard | are ignored, and loss detection waits for the next timer tick |
//!
//! The costs determine the effect of a log, so they must depend only on replicated state. In particular, they must be
//! the same on every shortcut and the general path, and on a backup, which encrypts nothing.

/// The budget for each half of a step.
pub(crate) const BUDGET: u64 = 500_000;
/// The part of a budget that one connection may use for deferred work.
const TURN: u64 = 100_000;

/// Firing a connection's timer, or removing a connection.
pub(crate) const CONNECTION: u64 = 500;
/// Visiting one element of a linked list or a table.
pub(crate) const ENTRY: u64 = 4;
/// Carrying a connection, or an entry of the settings, through a reload.
pub(crate) const RELOADED: u64 = 250;
/// Handling a TLS record or an HTTP message, apart from its bytes.
pub(crate) const MESSAGE: u64 = 400;
/// Deriving new TLS traffic keys.
pub(crate) const KEY_UPDATE: u64 = 8_000;
/// Parsing one byte of a message head that consists of the shortest possible elements.
pub(crate) const HEAD_BYTE: u64 = 16;

/// Returns the cost of copying, searching or encrypting `len` bytes.
pub(crate) const fn bytes(len: usize) -> u64 {
    len as u64 / 2
}

#[derive(Debug)]
pub(crate) struct Work {
    /// All work since the shard was created or restored. Only its distance from `limit` is replicated.
    total: u64,
    limit: u64,
}

/// The limit that applies after a turn.
#[must_use]
pub(crate) struct Turn(u64);

impl Work {
    /// Creates a budget of which `spent` units have been used.
    pub fn new(spent: u32) -> Work {
        Work { total: spent.into(), limit: BUDGET }
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    pub fn spent(&self) -> u32 {
        (BUDGET - self.limit.saturating_sub(self.total)) as u32
    }

    #[inline(always)]
    pub fn charge(&mut self, units: u64) {
        self.total += units;
    }

    #[inline(always)]
    pub fn is_spent(&self) -> bool {
        self.total >= self.limit
    }

    #[inline(always)]
    pub fn renew(&mut self) {
        self.limit = self.total + BUDGET;
    }

    /// Limits the budget to one connection's share.
    pub fn begin_turn(&mut self) -> Turn {
        Turn(std::mem::replace(&mut self.limit, self.total + TURN))
    }

    pub fn end_turn(&mut self, Turn(limit): Turn) {
        self.limit = limit;
    }
}

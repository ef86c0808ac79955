//! Receive buffers that the log refers to instead of copying them.
//!
//! A session needs each record until it is confirmed, in order to retransmit it. A primary therefore *lends* its large
//! packets to the sessions and keeps their buffers until then. Their bytes go from the receive buffer directly into the
//! outgoing frame.

use std::collections::VecDeque;

/// The minimum length of a lent part, in bytes. It selects jumbo and coalesced packets. Copying a packet of 1500 bytes
/// is cheaper than holding its buffer, which then drops out of the CPU cache.
pub(crate) const MIN_LOAN_BYTES: usize = 2048;
/// The maximum number of outstanding loans. The NIC needs the rest of its buffers to keep receiving.
pub const MAX_LOANS: usize = 256;

/// The sequence number of a lent buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loan(pub(crate) u64);

/// Returns whether [`Session::append_lent`](crate::Session::append_lent) refers to `part` instead of copying it.
#[inline]
#[must_use]
pub fn is_lent(part: &[u8]) -> bool {
    part.len() >= MIN_LOAN_BYTES
}

/// The lent buffers, oldest first.
#[derive(Debug)]
pub struct Loans<B> {
    buffers: VecDeque<B>,
    oldest: Loan,
    limit: usize,
}

/// An empty set of loans, for callers that copy every record.
pub const NO_LOANS: &Loans<Vec<u8>> =
    &Loans { buffers: VecDeque::new(), oldest: Loan(0), limit: 0 };

impl<B: AsRef<[u8]>> Loans<B> {
    /// Allocates space for `limit` buffers, but at most [`MAX_LOANS`].
    #[must_use]
    pub fn new(limit: usize) -> Loans<B> {
        let limit = limit.min(MAX_LOANS);
        Loans { buffers: VecDeque::with_capacity(limit), oldest: Loan(0), limit }
    }

    /// Returns the number of the next loan, or `None` if there is no space for `count` more buffers.
    #[inline]
    #[must_use]
    pub fn next(&self, count: usize) -> Option<Loan> {
        let outstanding = self.buffers.len();
        (outstanding + count <= self.limit).then_some(Loan(self.oldest.0 + outstanding as u64))
    }

    /// Stores the buffer of the next loan.
    #[inline]
    pub fn push(&mut self, buffer: B) {
        debug_assert!(self.buffers.len() < self.limit && is_lent(buffer.as_ref()));
        self.buffers.push_back(buffer);
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buffers.is_empty()
    }

    /// Drops the buffers that are older than `needed`, or all of them if no session needs any.
    pub fn release(&mut self, needed: Option<Loan>) {
        let count = needed.map_or(self.buffers.len(), |loan| (loan.0 - self.oldest.0) as usize);
        self.buffers.drain(..count);
        self.oldest.0 += count as u64;
    }

    pub(crate) fn bytes(&self, loan: Loan) -> &[u8] {
        self.buffers[(loan.0 - self.oldest.0) as usize].as_ref()
    }
}

//! A buffer for batches that have been received but not yet applied.
//!
//! The buffer is a ring that stores each batch contiguously. A batch may start anywhere below `capacity` and extend
//! into a slack area the size of the largest batch; the next batch then starts at 0. Wrapping therefore never reduces
//! the space that [`free_bytes`](ReceivedLog::free_bytes) has already reported.

use crate::record::{Record, RecordError, Records};
use contract::BatchNumber;

/// Length of the prefix stored before each batch: the batch number (u64) and length (u32).
pub(crate) const PREFIX_BYTES: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StageError {
    NoSpace,
    TooLong,
    Torn(RecordError),
}

/// A bounded FIFO of complete batches, consumed record by record. All memory is allocated at construction.
#[derive(Clone, Debug)]
pub struct ReceivedLog {
    bytes: Box<[u8]>,
    capacity: usize,
    max_batch_bytes: usize,
    /// Offset of the next byte to consume.
    head: usize,
    /// Offset at which the next batch starts.
    tail: usize,
    /// If the ring has wrapped, the offset at which the data from `head` ends and continues at 0.
    wrapped_at: Option<usize>,
    /// Length in bytes of the incomplete batch at `tail`, if any.
    staged: Option<usize>,
    /// The number and end offset of the batch being consumed, or `None` if `head` is at a prefix.
    current: Option<(BatchNumber, usize)>,
    received: BatchNumber,
    applied: BatchNumber,
    high_water: usize,
}

impl ReceivedLog {
    /// Creates a buffer of `capacity` bytes for batches of at most `max_batch_bytes`, which must match the value in
    /// [`SessionConfig`](crate::SessionConfig).
    ///
    /// # Panics
    /// Panics if `capacity` is less than two maximum-size batches plus one datagram, because a slow consumer could then
    /// stall the log permanently.
    #[must_use]
    pub fn new(capacity: usize, max_batch_bytes: usize) -> ReceivedLog {
        let longest = max_batch_bytes + PREFIX_BYTES;
        assert!(
            capacity >= 2 * longest + usize::from(u16::MAX),
            "a log of {capacity} bytes is too small for batches of {max_batch_bytes} bytes"
        );
        ReceivedLog {
            bytes: vec![0; capacity + longest].into_boxed_slice(),
            capacity,
            max_batch_bytes,
            head: 0,
            tail: 0,
            wrapped_at: None,
            staged: None,
            current: None,
            received: BatchNumber::START,
            applied: BatchNumber::START,
            high_water: 0,
        }
    }

    /// Removes and returns the next record, along with its batch number.
    pub fn pop_record(&mut self) -> Option<(BatchNumber, Record<'_>)> {
        let (position, end) = match self.current {
            Some(current) => current,
            None if self.is_empty() => return None,
            None => self.begin_batch(),
        };
        let start = self.head;
        let (_, length) = Record::parse(&self.bytes[start..end]).expect("checked by commit");
        self.head += length;
        self.current = Some((position, end));
        if self.head == end {
            self.end_batch(position);
        }
        let (record, _) = Record::parse(&self.bytes[start..end]).expect("checked by commit");
        Some((position, record))
    }

    fn begin_batch(&mut self) -> (BatchNumber, usize) {
        let prefix = &self.bytes[self.head..self.head + PREFIX_BYTES];
        let position = u64::from_le_bytes(prefix[..8].try_into().expect("8 of 12 bytes"));
        let length = u32::from_le_bytes(prefix[8..].try_into().expect("4 of 12 bytes"));
        self.head += PREFIX_BYTES;
        (BatchNumber(position), self.head + length as usize)
    }

    fn end_batch(&mut self, position: BatchNumber) {
        self.current = None;
        self.applied = position;
        if self.wrapped_at == Some(self.head) {
            self.wrapped_at = None;
            self.head = 0;
        }
        // Restarting at 0 keeps a short log in the cache.
        if self.is_empty() && self.staged.is_none() {
            self.head = 0;
            self.tail = 0;
        }
    }

    /// Returns the number of the last complete batch.
    #[must_use]
    pub fn received(&self) -> BatchNumber {
        self.received
    }

    /// Returns the number of the last batch whose records have all been popped.
    #[must_use]
    pub fn applied(&self) -> BatchNumber {
        self.applied
    }

    /// Returns whether no complete batch remains to be applied.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.head == self.tail && self.wrapped_at.is_none()
    }

    /// Returns the number of additional bytes that the buffer can accept.
    #[must_use]
    pub fn free(&self) -> usize {
        let end = self.staged_end();
        match self.wrapped_at {
            Some(_) => self.head.saturating_sub(end),
            None => self.capacity.saturating_sub(end) + self.head,
        }
    }

    /// Returns the number of buffered bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        match self.wrapped_at {
            Some(end) => end - self.head + self.tail,
            None => self.tail - self.head,
        }
    }

    #[must_use]
    pub fn high_water(&self) -> usize {
        self.high_water
    }

    /// Empties the log for a new session. Batch numbers restart.
    pub fn reset(&mut self) {
        self.head = 0;
        self.tail = 0;
        self.wrapped_at = None;
        self.staged = None;
        self.current = None;
        self.received = BatchNumber::START;
        self.applied = BatchNumber::START;
    }

    fn staged_end(&self) -> usize {
        self.tail + self.staged.map_or(0, |length| PREFIX_BYTES + length)
    }

    /// Starts a new batch, discarding any staged bytes that were not committed.
    pub(crate) fn stage_begin(&mut self) {
        self.staged = Some(0);
    }

    /// Appends bytes to the staged batch. Appends nothing on error.
    pub(crate) fn stage(&mut self, payload: &[u8]) -> Result<(), StageError> {
        let staged = self.staged.unwrap_or(0);
        let length = staged + payload.len();
        if length > self.max_batch_bytes {
            return Err(StageError::TooLong);
        }
        let start = self.tail + PREFIX_BYTES + staged;
        let end = start + payload.len();
        if self.wrapped_at.is_some() && end > self.head {
            return Err(StageError::NoSpace);
        }
        self.bytes[start..end].copy_from_slice(payload);
        self.staged = Some(length);
        Ok(())
    }

    /// Commits the staged bytes as a batch if they consist of complete records, and discards them otherwise.
    pub(crate) fn commit(&mut self, position: BatchNumber) -> Result<(), StageError> {
        let length = self.staged.take().unwrap_or(0);
        let start = self.tail + PREFIX_BYTES;
        let end = start + length;
        for record in Records::new(&self.bytes[start..end]) {
            record.map_err(StageError::Torn)?;
        }
        let prefix = &mut self.bytes[self.tail..start];
        prefix[..8].copy_from_slice(&position.0.to_le_bytes());
        prefix[8..].copy_from_slice(&(length as u32).to_le_bytes());
        self.received = position;
        self.tail = end;
        if end >= self.capacity {
            self.wrapped_at = Some(end);
            self.tail = 0;
        }
        self.high_water = self.high_water.max(self.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use crate::record::{HEADER_BYTES, RecordKind, header};

    const MAX_BATCH: usize = 4_000;
    const CAPACITY: usize = 2 * (MAX_BATCH + PREFIX_BYTES) + 65_535;

    fn batch(bodies: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for body in bodies {
            bytes.extend_from_slice(&header(3, RecordKind::Input, body.len() as u32));
            bytes.extend_from_slice(body);
        }
        bytes
    }

    fn push(log: &mut ReceivedLog, position: u64, bytes: &[u8]) -> Result<(), StageError> {
        log.stage_begin();
        for chunk in bytes.chunks(100) {
            log.stage(chunk)?;
        }
        log.commit(BatchNumber(position))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// Compares the ring with a simple queue over many wraparounds. Records must come out in the same order, and a
        /// batch that fits in `free_bytes` must always be accepted.
        #[test]
        fn matches_queue_model_and_honors_reported_space(
            steps in prop::collection::vec((1..40_usize, 0..900_usize, 0..120_usize), 50..200)
        ) {
            let mut log = ReceivedLog::new(CAPACITY, MAX_BATCH);
            let mut model = VecDeque::new();
            let mut position = 0;
            for (count, size, pops) in steps {
                let count = count.min(MAX_BATCH / (HEADER_BYTES + size));
                let bodies: Vec<_> = (0..count).map(|i| vec![(i + position) as u8; size]).collect();
                let bytes = batch(&bodies);
                let free = log.free();
                if free >= bytes.len() + PREFIX_BYTES {
                    position += 1;
                    prop_assert_eq!(push(&mut log, position as u64, &bytes), Ok(()));
                    prop_assert!(log.free() + bytes.len() + PREFIX_BYTES >= free);
                    model.extend(bodies.into_iter().map(|body| (position as u64, body)));
                }
                for _ in 0..pops {
                    let popped = log.pop_record().map(|(p, r)| (p.0, r.body.to_vec()));
                    prop_assert_eq!(popped, model.pop_front());
                }
                prop_assert_eq!(log.is_empty(), model.is_empty());
            }
        }
    }

    #[test]
    fn incomplete_batch_is_invisible_and_dropped_by_the_next() {
        let mut log = ReceivedLog::new(CAPACITY, MAX_BATCH);
        log.stage_begin();
        log.stage(b"half of someth").expect("log has space");
        assert!(log.is_empty());
        assert!(log.pop_record().is_none());
        push(&mut log, 1, &batch(&[b"one".to_vec()])).expect("batch is well-formed");
        let (position, record) = log.pop_record().expect("a record is available");
        assert_eq!((position, record.body), (BatchNumber(1), &b"one"[..]));
        assert_eq!(log.applied(), BatchNumber(1));
    }

    #[test]
    fn truncated_and_oversized_batches_are_rejected() {
        let mut log = ReceivedLog::new(CAPACITY, MAX_BATCH);
        let torn = push(&mut log, 1, &[1, 0, 1, 0, 9, 0, 0, 0, 1]);
        assert!(matches!(torn, Err(StageError::Torn(RecordError::Truncated { .. }))));
        let long = push(&mut log, 1, &vec![0; MAX_BATCH + 1]);
        assert_eq!(long, Err(StageError::TooLong));
        assert!(log.is_empty());
        assert_eq!(log.received(), BatchNumber::START);
    }

    #[test]
    fn applied_advances_after_last_record_of_batch() {
        let mut log = ReceivedLog::new(CAPACITY, MAX_BATCH);
        push(&mut log, 1, &batch(&[vec![1], vec![2]])).expect("batch is well-formed");
        assert_eq!(log.received(), BatchNumber(1));
        log.pop_record();
        assert_eq!(log.applied(), BatchNumber::START);
        assert!(!log.is_empty());
        log.pop_record();
        assert_eq!(log.applied(), BatchNumber(1));
        assert!(log.is_empty());
    }
}

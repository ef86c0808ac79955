//! State transfer: a primary sends its shards to a joining node one at a time, while it continues to serve. It takes
//! each snapshot between two steps of the shard, and from then on also sends that shard's records to the joining node.
//! The snapshot and the subsequent log together reproduce the shard.
//!
//! Packets are not gated on this log until the joining node has the complete state. Snapshot chunks are limited to the
//! configured rate (`node.handover_mbit`) and always leave space for records. If a record does not fit, the transfer
//! fails, but nothing else is affected.

use engine::shard::Shard;
use engine::time::Instant;
use replication::snapshot::{CHUNK_BYTES, OFFSET_BYTES, SnapshotChunker};
use replication::{BatchNumber, Lsn, PeerIndex, RecordKind, Session};

use crate::revision::Revision;

/// Per-record overhead in the log, in bytes.
const RECORD_BYTES: usize = replication::record::HEADER_BYTES;
/// Log space reserved for records, so that snapshot chunks never block a step.
const RESERVE_BYTES: usize = 512 << 10;
/// Log space that one snapshot chunk occupies, in bytes.
const CHUNK_COST: usize = RECORD_BYTES + OFFSET_BYTES + CHUNK_BYTES;
/// Maximum burst after a pause, expressed as a duration at the configured rate.
const BURST_US: u64 = 5_000;

#[derive(Debug)]
pub(crate) struct StateTransfer {
    pub to: PeerIndex,
    chunks: SnapshotChunker,
    /// Index of the shard that is being sent, or that will be sent next.
    index: usize,
    in_progress: bool,
    bucket: TokenBucket,
    /// The batch that the last record was appended to.
    last: BatchNumber,
    /// All snapshots have been appended to the log.
    complete: bool,
    /// A record did not fit into the log, so the log has a gap.
    failed: bool,
    /// The last LSN whose packets may have been released before the peer's log became required.
    required_after: Option<Lsn>,
    /// A snapshot was taken in this iteration.
    saved: bool,
}

impl StateTransfer {
    pub fn new(to: PeerIndex, now_us: u64, bytes_per_second: u64) -> StateTransfer {
        StateTransfer {
            to,
            chunks: SnapshotChunker::default(),
            index: 0,
            in_progress: false,
            bucket: TokenBucket::new(now_us, bytes_per_second),
            last: BatchNumber::START,
            complete: false,
            failed: false,
            required_after: None,
            saved: false,
        }
    }

    /// Returns whether the peer has confirmed all snapshots and the log that precedes them.
    pub fn is_complete(&self, confirmed: BatchNumber) -> bool {
        !self.failed && self.complete && self.last <= confirmed
    }

    /// Returns the LSN that the peer must confirm to cover all packets released before its log became required.
    pub fn settles_at(&self) -> Option<Lsn> {
        self.required_after
    }

    /// Makes packets after the LSN `after` wait for this peer's confirmation. `None` removes that requirement.
    pub fn set_required_after(&mut self, after: Option<Lsn>) {
        self.required_after = after;
    }

    /// Returns whether the snapshot of the shard at `index` has been sent or is being sent. If so, the shard's records
    /// must also be sent to the joining node.
    #[inline]
    pub fn includes(&self, index: usize) -> bool {
        index < self.index || index == self.index && self.in_progress
    }

    /// Returns the joining node if it needs the records of the shard at `index` and the transfer has not failed.
    #[inline]
    pub fn recipient(&self, index: usize) -> Option<PeerIndex> {
        (self.includes(index) && !self.failed).then_some(self.to)
    }

    pub fn is_sending(&self) -> bool {
        !self.failed && !self.complete
    }

    pub fn has_failed(&self) -> bool {
        self.failed
    }

    /// Fails the transfer because a record of an already transferred shard did not fit into the log. The primary never
    /// waits for a node that does not have the complete state.
    pub fn fail(&mut self) {
        self.failed = true;
    }

    pub fn take_saved(&mut self) -> bool {
        std::mem::take(&mut self.saved)
    }
}

/// A token bucket that limits the transfer rate, in bytes.
#[derive(Debug)]
struct TokenBucket {
    per_second: u64,
    bytes: u64,
    /// The time of the last refill.
    at_us: u64,
}

impl TokenBucket {
    fn new(now_us: u64, per_second: u64) -> TokenBucket {
        TokenBucket { per_second, bytes: 0, at_us: now_us }
    }

    fn refill(&mut self, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.at_us);
        let earned = u128::from(elapsed_us) * u128::from(self.per_second) / 1_000_000;
        if earned == 0 {
            return;
        }
        let capacity = (self.per_second * BURST_US / 1_000_000).max(CHUNK_COST as u64);
        self.bytes = capacity.min(self.bytes.saturating_add(earned as u64));
        self.at_us = now_us;
    }

    fn spend(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes as u64);
    }
}

impl StateTransfer {
    /// Sends as much as the rate limit and the log space allow, and returns the number of shards completed. Takes at
    /// most one snapshot per call. `unthrottled` is set once stepping has stopped for a switchover.
    /// Clients are then waiting, so the rate limit does not apply.
    /// `parts` returns a slot's shard number, its shard, and the flag that requests a step. `target` is the peer's
    /// configuration if it differs; the transfer fails if a shard does not fit it.
    pub fn send<S>(
        &mut self,
        (now_us, now): (u64, Instant),
        session: &mut Session,
        slots: &mut [S],
        parts: impl Fn(&mut S) -> (u16, &Shard, &mut bool),
        unthrottled: bool,
        target: Option<&Revision>,
    ) -> u64 {
        if !self.is_sending() {
            return 0;
        }
        self.bucket.refill(now_us);

        let mut completed = 0;
        let mut took_snapshot = false;
        while !self.failed && self.may_send_chunk(session, unthrottled) {
            let Some(slot) = slots.get_mut(self.index) else {
                self.complete = true;
                break;
            };
            let (shard_number, shard, needs_time_step) = parts(slot);

            if !self.in_progress {
                // Taking a snapshot delays all connections of this worker.
                if took_snapshot {
                    break;
                }
                // Once stepping has stopped for a switchover, a shard's time cannot be updated.
                if !unthrottled && shard.now() < now {
                    *needs_time_step = true;
                    break;
                }
                if let Some(target) = target
                    && shard.misfit(&target.config, &target.content).is_some()
                {
                    self.failed = true;
                    break;
                }

                took_snapshot = true;
                self.saved = true;
                let save = if target.is_some() { Shard::save_portable } else { Shard::save };
                self.chunks.begin(|out| save(shard, out));
                self.in_progress = true;
            }

            self.append_next_record(session, shard_number);
            if !self.in_progress {
                completed += 1;
            }
        }
        completed
    }

    fn may_send_chunk(&self, session: &Session, unthrottled: bool) -> bool {
        let is_within_rate = unthrottled || self.bucket.bytes >= CHUNK_COST as u64;
        is_within_rate && session.available_bytes() >= RESERVE_BYTES + CHUNK_COST
    }

    /// Appends the snapshot's next chunk. If none is left, ends the snapshot and moves on to the
    /// next shard. The transfer fails if the session refuses the record.
    fn append_next_record(&mut self, session: &mut Session, shard: u16) {
        if let Some((offset, bytes)) = self.chunks.next() {
            let appended = session.append(shard, RecordKind::SnapshotChunk, &[&offset[..], bytes]);
            let Ok(batch) = appended else { return self.fail() };
            self.last = batch;
            self.bucket.spend(RECORD_BYTES + OFFSET_BYTES + bytes.len());
            self.chunks.advance();
        } else {
            let appended = session.append(shard, RecordKind::SnapshotEnd, &[&self.chunks.end()]);
            let Ok(batch) = appended else { return self.fail() };
            self.last = batch;
            self.in_progress = false;
            self.index += 1;
        }
    }
}

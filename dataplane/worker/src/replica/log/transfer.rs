//! State transfer: a primary gives its shards to a joining node, one after the other, while it
//! serves. It saves each shard between two of its steps, and from then on logs that shard's records
//! to the joining node, too. So the snapshot and the log behind it are the shard.
//!
//! Packets do not wait for this log until the node holds everything. Pieces keep to the configured
//! rate (`node.handover_mbit`) and always leave room for records. If a record finds no room, the
//! transfer fails, and nothing else does.

use engine::shard::Shard;
use engine::time::Instant;
use replication::snapshot::{CHUNK_BYTES, OFFSET_BYTES, SnapshotChunker};
use replication::{BatchNumber, Lsn, PeerIndex, RecordKind, Session};

/// What a record costs in the log beside its body.
const RECORD_BYTES: usize = replication::record::HEADER_BYTES;
/// Room in the log that is left to records. A piece must never keep a shard from its step.
const RESERVE_BYTES: usize = 512 << 10;
/// What a piece takes in the log.
const CHUNK_COST: usize = RECORD_BYTES + OFFSET_BYTES + CHUNK_BYTES;
/// What may leave at once after a pause, in microseconds' worth of the configured rate.
const BURST_US: u64 = 5_000;

/// How far a worker's transfer has come.
#[derive(Debug)]
pub(crate) struct StateTransfer {
    /// The node that joins.
    pub to: PeerIndex,
    chunks: SnapshotChunker,
    /// The shard at this place is under way, or next.
    index: usize,
    in_progress: bool,
    bucket: TokenBucket,
    /// The batch that the last record was appended to.
    last: BatchNumber,
    /// All was appended.
    complete: bool,
    /// The log had no room for a record: what it carries has a hole.
    failed: bool,
    /// Up to this loop its log has all that left before it began to count.
    required_after: Option<Lsn>,
    /// A shard was saved in this loop.
    saved: bool,
}

impl StateTransfer {
    /// One that begins at `now_us` and may use so many bytes a second.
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

    /// The peer has all that was handed over, and the log up to it.
    pub fn is_complete(&self, confirmed: BatchNumber) -> bool {
        !self.failed && self.complete && self.last <= confirmed
    }

    /// The LSN that the peer must confirm to cover all packets that left before its log counted.
    pub fn settles_at(&self) -> Option<Lsn> {
        self.required_after
    }

    /// Its log counts from now on: all that left before is in the log up to the loop `after`. Or it counts no more.
    pub fn set_required_after(&mut self, after: Option<Lsn>) {
        self.required_after = after;
    }

    /// Whether the joining node has the snapshot of the shard at `index`, or is being sent it: records of that
    /// shard go into its log, too.
    #[inline]
    pub fn includes(&self, index: usize) -> bool {
        index < self.index || index == self.index && self.in_progress
    }

    /// Who else gets a record of the shard at `index`, unless the transfer has failed.
    #[inline]
    pub fn recipient(&self, index: usize) -> Option<PeerIndex> {
        (self.includes(index) && !self.failed).then_some(self.to)
    }

    pub fn has_failed(&self) -> bool {
        self.failed
    }

    /// The log had no room for what happened to a shard that was given away already: nothing can
    /// wait for a node that does not hold the state.
    pub fn fail(&mut self) {
        self.failed = true;
    }

    /// Whether a shard was saved since the last call.
    pub fn take_saved(&mut self) -> bool {
        std::mem::take(&mut self.saved)
    }
}

/// Bytes that may be sent.
#[derive(Debug)]
struct TokenBucket {
    per_second: u64,
    bytes: u64,
    /// Up to when it was granted.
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
    /// Sends as much as rate and log allow, and returns how many shards it finished. Saves at most one shard in a loop.
    /// `unthrottled`: nobody serves, so the rate does not apply. `parts` gives a slot's number, its shard, and the flag
    /// that requests a step.
    pub fn send<S>(
        &mut self,
        now_us: u64,
        now: Instant,
        session: &mut Session,
        slots: &mut [S],
        parts: impl Fn(&mut S) -> (u16, &Shard, &mut bool),
        unthrottled: bool,
    ) -> u64 {
        if self.failed || self.complete {
            return 0;
        }
        self.bucket.refill(now_us);
        let (mut completed, mut saved) = (0, false);
        loop {
            let allowed = unthrottled || self.bucket.bytes >= CHUNK_COST as u64;
            if !allowed || session.available_bytes() < RESERVE_BYTES + CHUNK_COST {
                return completed;
            }
            let Some((index, shard, needs_time_step)) = slots.get_mut(self.index).map(&parts)
            else {
                self.complete = true;
                return completed;
            };
            if !self.in_progress {
                if saved {
                    return completed;
                }
                // While nobody serves, no shard is stepped.
                if !unthrottled && shard.now() < now {
                    *needs_time_step = true;
                    return completed;
                }
                saved = true;
                self.saved = true;
                self.chunks.begin(|out| shard.save(out));
                self.in_progress = true;
            }
            let appended = match self.chunks.next() {
                Some((offset, bytes)) => {
                    session.append(index, RecordKind::SnapshotChunk, &[&offset[..], bytes])
                }
                None => {
                    let end = self.chunks.end();
                    session.append(index, RecordKind::SnapshotEnd, &[&end])
                }
            };
            let Ok(last) = appended else {
                self.failed = true;
                return completed;
            };
            self.last = last;
            match self.chunks.next() {
                Some((_, bytes)) => {
                    self.bucket.spend(RECORD_BYTES + OFFSET_BYTES + bytes.len());
                    self.chunks.advance();
                }
                None => {
                    self.in_progress = false;
                    self.index += 1;
                    completed += 1;
                }
            }
        }
    }
}

//! State transfer: a primary sends its shards to a joining node one at a time, while it continues to serve. It takes
//! each snapshot between two steps of the shard, and from then on also sends that shard's records to the joining node.
//! The snapshot and the subsequent log together reproduce the shard.
//!
//! A large shard is saved over several iterations, so that heartbeats stay on time. It is not stepped meanwhile.
//!
//! Packets are not gated on this log until the joining node has the complete state and has caught up. Snapshot chunks
//! are limited to the configured rate (`node.handover_mbit`) and always leave space for records, whose rate the
//! [`Throttle`] limits. If a record still does not fit, the transfer fails, but nothing else is affected.

use contract::{BatchNumber, PeerIndex};
use engine::shard::Saving;
use engine::time::Instant;
use replication::snapshot::{CHUNK_BYTES, OFFSET_BYTES, SnapshotChunker};
use replication::{Lsn, RecordKind, Session};

use super::throttle::Throttle;
use crate::loaded_settings::LoadedSettings;
use crate::replica::primary::budget::SNAPSHOT_BYTES_PER_ITERATION;
use crate::replica::shards::Slot;

/// Per-record overhead in the log, in bytes.
const RECORD_BYTES: usize = replication::record::HEADER_BYTES;
/// Chunks fill at most this much of the log's window. The rest holds the records while the node is briefly stuck.
const CHUNK_WINDOW_PERCENT: usize = 40;
/// Log space that one snapshot chunk occupies, in bytes.
const CHUNK_COST: usize = RECORD_BYTES + OFFSET_BYTES + CHUNK_BYTES;
/// Maximum burst after a pause, expressed as a duration at the configured rate.
const BURST_US: u64 = 5_000;

#[derive(Debug)]
pub(crate) struct StateTransfer {
    pub to: PeerIndex,
    pub(super) chunks: SnapshotChunker,
    /// Index of the shard that is being sent, or that will be sent next.
    index: usize,
    in_progress: bool,
    /// Set until that shard has been saved completely.
    saving: Option<Saving>,
    throttle: Throttle,
    bucket: TokenBucket,
    /// The batch that the last record was appended to.
    last: BatchNumber,
    /// All snapshots have been appended to the log.
    complete: bool,
    /// A record did not fit into the log, so the log has a gap.
    failed: bool,
    /// The last LSN whose packets may have been released before the peer's log became required.
    required_after: Option<Lsn>,
    /// When the latest snapshot began, until its duration has been reported.
    paused_since_us: Option<u64>,
}

impl StateTransfer {
    pub fn new(
        to: PeerIndex,
        now_us: u64,
        bytes_per_second: u64,
        throttle: Throttle,
    ) -> StateTransfer {
        StateTransfer {
            to,
            chunks: SnapshotChunker::default(),
            index: 0,
            in_progress: false,
            saving: None,
            throttle,
            bucket: TokenBucket::new(now_us, bytes_per_second),
            last: BatchNumber::START,
            complete: false,
            failed: false,
            required_after: None,
            paused_since_us: None,
        }
    }

    /// Returns whether the peer has confirmed all snapshots and the log that precedes them, and has caught up.
    pub fn is_complete(&self, confirmed: BatchNumber) -> bool {
        let has_caught_up = !self.is_catching_up() || !self.throttle.is_lagging();
        !self.failed && self.complete && self.last <= confirmed && has_caught_up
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

    /// Fails the transfer, for example because a record of an already transferred shard did not fit into the log.
    pub fn fail(&mut self) {
        self.failed = true;
        self.saving = None;
    }

    /// Returns whether the transfer is still running, and the gate does not wait for the peer yet.
    #[inline]
    pub fn is_catching_up(&self) -> bool {
        !self.failed && self.required_after.is_none()
    }

    #[inline]
    pub fn throttles(&self) -> bool {
        self.is_catching_up() && self.throttle.holds_input()
    }

    /// Returns whether the shard at `index` must not be stepped now.
    #[inline]
    pub fn blocks(&self, index: usize) -> bool {
        let is_being_saved = self.saving.is_some() && index == self.index;
        is_being_saved || self.throttles()
    }

    /// Accounts for a record of the shard at `index`.
    #[inline]
    pub fn charge(&mut self, index: usize, parts: &[&[u8]]) {
        if self.is_catching_up() && self.includes(index) {
            self.throttle.charge(RECORD_BYTES + parts.iter().map(|part| part.len()).sum::<usize>());
        }
    }

    /// If a snapshot has been completed since the last call, returns when it began.
    pub fn take_pause_start_us(&mut self) -> Option<u64> {
        self.paused_since_us.take_if(|_| self.saving.is_none())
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
    /// Does the work that unblocks the shards: updates the throttle, and saves the next slice of an incomplete
    /// snapshot. Returns whether there was such a slice.
    pub fn poll<F>(&mut self, now_us: u64, session: &Session, slots: &[Slot<F>]) -> bool {
        self.throttle.update(now_us, session);

        let is_saving = self.saving.is_some();
        if is_saving {
            // The last connection exceeds the budget.
            self.save_slice(
                &slots[self.index],
                Vec::with_capacity(2 * SNAPSHOT_BYTES_PER_ITERATION),
            );
        }
        is_saving
    }

    fn save_slice<F>(&mut self, slot: &Slot<F>, mut slice: Vec<u8>) {
        if let Some(saving) = &mut self.saving
            && !saving.save_slice(&slot.shard, SNAPSHOT_BYTES_PER_ITERATION, &mut slice)
        {
            self.saving = None;
        }
        self.chunks.push(slice);
    }

    /// Sends as much as the rate limit and the log space allow, and returns the number of shards completed. Begins at
    /// most one snapshot per call. `unthrottled` is set once stepping has stopped for a switchover.
    /// Clients are then waiting, so the rate limit does not apply.
    /// `target` is the peer's configuration if it differs; the transfer fails if a shard does not fit it.
    pub fn send<F>(
        &mut self,
        (now_us, now): (u64, Instant),
        session: &mut Session,
        slots: &mut [Slot<F>],
        unthrottled: bool,
        target: Option<&LoadedSettings>,
    ) -> u64 {
        if !self.is_sending() {
            return 0;
        }
        self.bucket.refill(now_us);

        let mut completed = 0;
        while !self.failed && self.may_send_chunk(session, unthrottled) {
            let Some(slot) = slots.get_mut(self.index) else {
                self.complete = true;
                break;
            };
            let shard = &slot.shard;

            if !self.in_progress {
                // This iteration has already saved a slice of the previous shard.
                if self.paused_since_us.is_some() {
                    break;
                }
                // Once stepping has stopped for a switchover, a shard's time cannot be updated.
                if !unthrottled && shard.now() < now {
                    slot.needs_time_step = true;
                    break;
                }
                if let Some(target) = target
                    && shard.misfit(&target.config, &target.content).is_some()
                {
                    self.failed = true;
                    break;
                }

                self.paused_since_us = Some(now_us);
                let begin = if target.is_some() { Saving::begin_portable } else { Saving::begin };
                let mut slice = Vec::new();
                self.saving = Some(begin(shard, &mut slice));
                self.save_slice(slot, slice);
                self.in_progress = true;
            }

            if self.saving.is_some() && self.chunks.next().is_none() {
                break;
            }
            self.append_next_record(session, slot.index);
            if !self.in_progress {
                completed += 1;
            }
        }
        completed
    }

    fn may_send_chunk(&self, session: &Session, unthrottled: bool) -> bool {
        let is_within_rate = unthrottled || self.bucket.bytes >= CHUNK_COST as u64;
        is_within_rate && session.window_percent() < CHUNK_WINDOW_PERCENT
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
            self.chunks = SnapshotChunker::default();
            self.in_progress = false;
            self.index += 1;
        }
    }
}

//! State transfer: a primary gives its shards to a joining node, one after the other, while it
//! serves. It saves each shard between two of its steps, and from then on logs that shard's records
//! to the joining node, too. So the snapshot and the log behind it are the shard.
//!
//! Packets do not wait for this log until the node holds everything. Pieces keep to the configured
//! rate (`node.handover_mbit`) and always leave room for records. If a record finds no room, the
//! transfer fails, and nothing else does.

use engine::shard::Shard;
use engine::time::Instant;
use replication::snapshot::{OFFSET_BYTES, PIECE_BYTES, Pieces};
use replication::{BatchNumber, Lsn, PeerIndex, RecordKind, Session};

/// What a record costs in the log beside its body.
const RECORD_BYTES: usize = replication::record::HEADER_BYTES;
/// Room in the log that is left to records. A piece must never keep a shard from its step.
const RESERVE_BYTES: usize = 512 << 10;
/// What a piece takes in the log.
const PIECE_COST: usize = RECORD_BYTES + OFFSET_BYTES + PIECE_BYTES;
/// What may leave at once after a pause, in microseconds' worth of the configured rate.
const BURST_US: u64 = 5_000;

/// How far a worker's transfer has come.
#[derive(Debug)]
pub(crate) struct StateTransfer {
    /// The node that joins.
    pub to: PeerIndex,
    pieces: Pieces,
    /// The shard at this place is under way, or next.
    place: usize,
    under_way: bool,
    allowance: Allowance,
    /// The batch that the last record was appended to.
    last: BatchNumber,
    /// All was appended.
    complete: bool,
    /// The log had no room for a record: what it carries has a hole.
    failed: bool,
    /// Up to this loop its log has all that left before it began to count.
    counts_after: Option<Lsn>,
    /// A shard was saved in this loop.
    saved: bool,
}

impl StateTransfer {
    /// One that begins at `now_us` and may use so many bytes a second.
    pub fn new(to: PeerIndex, now_us: u64, bytes_per_second: u64) -> StateTransfer {
        StateTransfer {
            to,
            pieces: Pieces::default(),
            place: 0,
            under_way: false,
            allowance: Allowance::new(now_us, bytes_per_second),
            last: BatchNumber::START,
            complete: false,
            failed: false,
            counts_after: None,
            saved: false,
        }
    }

    /// The peer has all that was handed over, and the log up to it.
    pub fn is_complete(&self, confirmed: BatchNumber) -> bool {
        !self.failed && self.complete && self.last <= confirmed
    }

    /// The LSN that the peer must confirm to cover all packets that left before its log counted.
    pub fn settles_at(&self) -> Option<Lsn> {
        self.counts_after
    }

    /// Its log counts from now on: all that left before is in the log up to the loop `after`. Or it counts no more.
    pub fn count(&mut self, after: Option<Lsn>) {
        self.counts_after = after;
    }

    /// Whether the joining node has the snapshot of the shard at `place`, or is being sent it: records of that
    /// shard go into its log, too.
    #[inline]
    pub fn has(&self, place: usize) -> bool {
        place < self.place || place == self.place && self.under_way
    }

    /// Who else gets a record of the shard at `place`, unless the transfer has failed.
    #[inline]
    pub fn takes(&self, place: usize) -> Option<PeerIndex> {
        (self.has(place) && !self.failed).then_some(self.to)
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
struct Allowance {
    per_second: u64,
    bytes: u64,
    /// Up to when it was granted.
    at_us: u64,
}

impl Allowance {
    fn new(now_us: u64, per_second: u64) -> Allowance {
        Allowance { per_second, bytes: 0, at_us: now_us }
    }

    fn grant(&mut self, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.at_us);
        let earned = u128::from(elapsed_us) * u128::from(self.per_second) / 1_000_000;
        if earned == 0 {
            return;
        }
        let most = (self.per_second * BURST_US / 1_000_000).max(PIECE_COST as u64);
        self.bytes = most.min(self.bytes.saturating_add(earned as u64));
        self.at_us = now_us;
    }

    fn spend(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes as u64);
    }
}

impl StateTransfer {
    /// Sends as much as rate and log allow, and returns how many shards it finished. Saves at most one shard in a loop.
    /// `hurries`: nobody serves, so the rate does not apply. `parts` gives a slot's number, its shard, and the flag
    /// that requests a step.
    pub fn give<S>(
        &mut self,
        now_us: u64,
        now: Instant,
        session: &mut Session,
        slots: &mut [S],
        parts: impl Fn(&mut S) -> (u16, &Shard, &mut bool),
        hurries: bool,
    ) -> u64 {
        if self.failed || self.complete {
            return 0;
        }
        self.allowance.grant(now_us);
        let (mut given, mut saved) = (0, false);
        loop {
            let allowed = hurries || self.allowance.bytes >= PIECE_COST as u64;
            if !allowed || session.room() < RESERVE_BYTES + PIECE_COST {
                return given;
            }
            let Some((index, shard, wants_time)) = slots.get_mut(self.place).map(&parts) else {
                self.complete = true;
                return given;
            };
            if !self.under_way {
                if saved {
                    return given;
                }
                // While nobody serves, no shard is stepped.
                if !hurries && shard.now() < now {
                    *wants_time = true;
                    return given;
                }
                saved = true;
                self.saved = true;
                self.pieces.begin(|out| shard.save(out));
                self.under_way = true;
            }
            let appended = match self.pieces.next() {
                Some((offset, bytes)) => {
                    session.append(index, RecordKind::SnapshotPiece, &[&offset[..], bytes])
                }
                None => {
                    let end = self.pieces.end();
                    session.append(index, RecordKind::SnapshotEnd, &[&end])
                }
            };
            let Ok(last) = appended else {
                self.failed = true;
                return given;
            };
            self.last = last;
            match self.pieces.next() {
                Some((_, bytes)) => {
                    self.allowance.spend(RECORD_BYTES + OFFSET_BYTES + bytes.len());
                    self.pieces.took();
                }
                None => {
                    self.under_way = false;
                    self.place += 1;
                    given += 1;
                }
            }
        }
    }
}

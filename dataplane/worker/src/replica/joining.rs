//! Joining: takes in the primary's shards as snapshots while that node serves, and the log of each
//! behind its snapshot. Restores a snapshot in portions, so that confirmations and heartbeats never wait.
//!
//! A snapshot that is damaged, of another version or of another configuration ends the attempt. The
//! digests in the log behind it prove that the restored shard equals the primary's.

use engine::shard::{Restoring, Shard};
use engine::snapshot::SnapshotError;
use replication::record::{Records, header};
use replication::snapshot::Collected;
use replication::{BatchNumber, Record, RecordKind};

use crate::board::Board;
use crate::config::GroupConfig;
use crate::counters::Counters;
use crate::events::RefusedRecord;
use crate::nic::Frame;

use super::apply::{Fault, apply_record};
use super::log::channel::Channel;
use super::shards::Shards;

/// Records that one loop takes, so that confirmations and heartbeats never wait for long.
const RECORDS_PER_LOOP: u64 = 128;

/// Connections that one loop restores for each shard: some 100 µs.
const SLOTS_PER_LOOP: u32 = 64;
/// Bytes of one snapshot, or of the log that waits behind it, at most.
const MOST_BYTES: usize = 1 << 30;

/// A shard on its way to this node.
#[derive(Debug)]
struct IncomingShard {
    shard: u16,
    /// When its first piece was taken, soon after the primary's shard had been saved.
    begun_us: u64,
    state: State,
    /// Records that came behind the snapshot, one after the other.
    behind: Vec<u8>,
    /// Bytes of these that were applied.
    applied: usize,
}

#[derive(Debug)]
enum State {
    Collecting(Box<Collected>),
    Restoring {
        bytes: Vec<u8>,
        begun: Box<Restoring>,
    },
    /// The shard is held; what came behind its snapshot is being applied.
    CatchingUp,
}

/// The shards that are on their way to one worker.
#[derive(Debug, Default)]
pub(crate) struct IncomingShards(Vec<IncomingShard>);

impl IncomingShards {
    /// Nothing is on its way.
    pub fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes in what the primary handed over. Says whether there was anything to do.
    pub fn admit<F: Frame>(
        &mut self,
        channels: &mut [Channel],
        shards: &mut Shards<F>,
        made: &Made<'_>,
        counters: &mut Counters,
    ) -> Result<bool, Fault> {
        let mut left = RECORDS_PER_LOOP;
        for channel in channels {
            while left > 0 {
                let Some((position, record)) = channel.log.pop_record() else { break };
                channel.tail.note(&record);
                self.take(position, &record, made, shards, counters)?;
                counters.records_applied += 1;
                left -= 1;
            }
        }
        self.advance(made, shards, counters)?;
        Ok(left < RECORDS_PER_LOOP || !self.is_idle())
    }

    /// Takes a record: into a snapshot, behind one, or to its shard.
    fn take<F: Frame>(
        &mut self,
        position: BatchNumber,
        record: &Record<'_>,
        made: &Made<'_>,
        shards: &mut Shards<F>,
        counters: &mut Counters,
    ) -> Result<(), Fault> {
        let refuse = |reason| Fault::Refused { shard: record.shard, reason };
        let incoming = self.0.iter_mut().find(|incoming| incoming.shard == record.shard);
        match (record.kind, incoming) {
            (RecordKind::SnapshotPiece, None) if shards.slot(record.shard).is_none() => {
                let mut collected = Box::<Collected>::default();
                collected
                    .piece(record.body, MOST_BYTES)
                    .map_err(|why| refuse(RefusedRecord::Arrived(why)))?;
                self.0.push(IncomingShard {
                    shard: record.shard,
                    begun_us: shards.applied_us,
                    state: State::Collecting(collected),
                    behind: Vec::new(),
                    applied: 0,
                });
                Ok(())
            }
            (RecordKind::SnapshotPiece | RecordKind::SnapshotEnd, Some(incoming)) => {
                incoming.extend(record, made).map_err(refuse)
            }
            (RecordKind::SnapshotPiece | RecordKind::SnapshotEnd, None) => {
                Err(refuse(RefusedRecord::Snapshot))
            }
            (RecordKind::Milestone, _) => Ok(()),
            (_, Some(incoming)) => incoming.keep(record).map_err(refuse),
            (_, None) => apply_record(position, record, shards, counters).map(|_| ()),
        }
    }

    /// Goes on restoring what is whole, and with the log behind it.
    fn advance<F: Frame>(
        &mut self,
        made: &Made<'_>,
        shards: &mut Shards<F>,
        counters: &mut Counters,
    ) -> Result<(), Fault> {
        for incoming in &mut self.0 {
            let shard = incoming.shard;
            let restored = incoming.restore();
            let refuse =
                |why: SnapshotError| Fault::Refused { shard, reason: RefusedRecord::State(why) };
            if let Some(restored) = restored.map_err(refuse)? {
                made.board.own(&restored);
                if restored.keeps_ports() {
                    made.board.keep_ports();
                }
                let saved_at = restored.now();
                shards.insert(restored, &made.config.shard, &made.config.pool_options);
                if let Some(slot) = shards.slot_mut(shard) {
                    slot.clock_offset.note(incoming.begun_us, saved_at);
                }
                counters.shards_taken += 1;
            }
            incoming.catch_up(shards, counters)?;
        }
        self.0.retain(|incoming| !incoming.is_over());
        Ok(())
    }
}

/// What a restored shard is made with, and whose it is.
pub(crate) struct Made<'a> {
    pub config: &'a GroupConfig,
    pub board: &'a Board,
}

impl IncomingShard {
    fn extend(&mut self, record: &Record<'_>, made: &Made<'_>) -> Result<(), RefusedRecord> {
        let State::Collecting(collected) = &mut self.state else {
            return Err(RefusedRecord::Snapshot);
        };
        if record.kind == RecordKind::SnapshotPiece {
            return collected.piece(record.body, MOST_BYTES).map_err(RefusedRecord::Arrived);
        }
        let bytes = collected.end(record.body).map_err(RefusedRecord::Arrived)?;
        let begun =
            Restoring::begin(made.config.shard.clone(), made.config.content.clone(), &bytes);
        let begun = begun.map_err(RefusedRecord::State)?;
        if begun.index() != self.shard {
            return Err(RefusedRecord::Snapshot);
        }
        self.state = State::Restoring { bytes, begun: Box::new(begun) };
        Ok(())
    }

    fn keep(&mut self, record: &Record<'_>) -> Result<(), RefusedRecord> {
        let header = header(record.shard, record.kind, record.body.len() as u32);
        if MOST_BYTES - self.behind.len() < header.len() + record.body.len() {
            return Err(RefusedRecord::Behind);
        }
        self.behind.extend_from_slice(&header);
        self.behind.extend_from_slice(record.body);
        Ok(())
    }

    /// Another portion; the shard, once it is whole.
    fn restore(&mut self) -> Result<Option<Shard>, SnapshotError> {
        let State::Restoring { bytes, begun } = &mut self.state else { return Ok(None) };
        if begun.advance(bytes, SLOTS_PER_LOOP)? {
            return Ok(None);
        }
        let restored = std::mem::replace(&mut self.state, State::CatchingUp);
        let State::Restoring { bytes, begun } = restored else { return Ok(None) };
        begun.finish(&bytes).map(Some)
    }

    fn catch_up<F: Frame>(
        &mut self,
        shards: &mut Shards<F>,
        counters: &mut Counters,
    ) -> Result<(), Fault> {
        if !matches!(self.state, State::CatchingUp) {
            return Ok(());
        }
        let left = Records::new(&self.behind[self.applied..]);
        let mut applied = 0;
        for record in left.take(RECORDS_PER_LOOP as usize).filter_map(Result::ok) {
            apply_record(BatchNumber::START, &record, shards, counters)?;
            self.applied += replication::record::HEADER_BYTES + record.body.len();
            applied += 1;
        }
        counters.records_applied += applied;
        Ok(())
    }

    fn is_over(&self) -> bool {
        matches!(self.state, State::CatchingUp) && self.applied == self.behind.len()
    }
}

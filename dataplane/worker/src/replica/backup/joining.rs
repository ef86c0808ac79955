//! The joining role: receives a snapshot of each shard from the active primary, followed by that shard's log. Snapshots
//! are restored incrementally, so that confirmations and heartbeats are not delayed.
//!
//! The attempt fails if a snapshot is corrupted or has a different version or configuration. The digests in the
//! subsequent log prove that the restored shard is identical to the primary's.

use std::collections::VecDeque;
use std::sync::Arc;

use contract::BatchNumber;
use engine::ledger::Ledger;
use engine::shard::{Restoring, Shard};
use engine::snapshot::SnapshotError;
use replication::record::{Records, header};
use replication::snapshot::SnapshotAssembler;
use replication::{Record, RecordKind};

use crate::config::GroupConfig;
use crate::counters::Counters;
use crate::events::RefusedRecord;
use crate::mailbox::Mailbox;
use crate::nic::Frame;

use super::apply::{Fault, apply_record};
use crate::replica::log::channel::Channel;
use crate::replica::primary::budget::SNAPSHOT_BYTES_PER_ITERATION;
use crate::replica::shards::Shards;

/// Maximum number of records processed per iteration, so that confirmations and heartbeats are not delayed.
const RECORDS_PER_ITERATION: u64 = 128;

/// Maximum size in bytes of a snapshot, and of the log that is buffered until the snapshot is restored.
const MAX_BYTES: usize = 1 << 30;
const BACKLOG_BLOCK_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct IncomingShard {
    shard: u16,
    /// The time at which the first chunk was processed, which is shortly after the primary took the snapshot.
    started_us: u64,
    state: State,
    /// The records that arrived after the snapshot, in blocks that are quick to grow and to free.
    backlog: VecDeque<Vec<u8>>,
    /// The total size of those blocks.
    backlog_bytes: usize,
    /// Number of bytes of the first block that have been applied.
    applied: usize,
}

#[derive(Debug)]
enum State {
    Collecting(Box<SnapshotAssembler>),
    Restoring {
        slices: VecDeque<Vec<u8>>,
        restoring: Box<Restoring>,
    },
    /// The shard has been restored, and its backlog is being applied.
    CatchingUp,
}

#[derive(Debug, Default)]
pub(crate) struct IncomingShards(Vec<IncomingShard>);

impl IncomingShards {
    pub fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    /// Processes the snapshots and records received from the primary. Returns whether any work was done.
    pub fn poll<F: Frame>(
        &mut self,
        channels: &mut [Channel],
        shards: &mut Shards<F>,
        context: &RestoreContext<'_>,
        counters: &mut Counters,
    ) -> Result<bool, Fault> {
        let mut budget = RECORDS_PER_ITERATION;
        shards.budget.renew();
        for channel in channels {
            while budget > 0 && !shards.budget.is_spent() {
                let Some((position, record)) = channel.log.pop_record() else { break };
                channel.tail.observe(&record);
                self.handle_record(position, &record, context, shards, counters)?;
                counters.records_applied += 1;
                budget -= 1;
            }
        }
        // The backlogs have their own budget, so that the live log cannot starve them.
        shards.budget.renew();
        self.advance(context, shards, counters)?;
        Ok(budget < RECORDS_PER_ITERATION || !self.is_idle())
    }

    /// Adds a record to its shard's snapshot or backlog, or applies it if the shard is already up to date.
    fn handle_record<F: Frame>(
        &mut self,
        position: BatchNumber,
        record: &Record<'_>,
        context: &RestoreContext<'_>,
        shards: &mut Shards<F>,
        counters: &mut Counters,
    ) -> Result<(), Fault> {
        let reject = |reason| Fault::Refused { shard: record.shard, reason };
        let incoming = self.0.iter_mut().find(|incoming| incoming.shard == record.shard);
        match (record.kind, incoming) {
            (RecordKind::SnapshotChunk, None) if shards.slot(record.shard).is_none() => {
                let mut collected = Box::<SnapshotAssembler>::default();
                collected
                    .add_chunk(record.body, MAX_BYTES)
                    .map_err(|error| reject(RefusedRecord::Transfer(error)))?;
                self.0.push(IncomingShard {
                    shard: record.shard,
                    started_us: shards.applied_us,
                    state: State::Collecting(collected),
                    backlog: VecDeque::new(),
                    backlog_bytes: 0,
                    applied: 0,
                });
                Ok(())
            }
            (RecordKind::SnapshotChunk | RecordKind::SnapshotEnd, Some(incoming)) => {
                incoming.extend(record, context).map_err(reject)
            }
            (RecordKind::SnapshotChunk | RecordKind::SnapshotEnd, None) => {
                Err(reject(RefusedRecord::Snapshot))
            }
            (RecordKind::Watermark, _) => Ok(()),
            (_, Some(incoming)) => incoming.push_backlog(record).map_err(reject),
            (_, None) => apply_record(position, record, shards, counters).map(|_| ()),
        }
    }

    /// Continues restoring the complete snapshots and applying their backlogs.
    fn advance<F: Frame>(
        &mut self,
        context: &RestoreContext<'_>,
        shards: &mut Shards<F>,
        counters: &mut Counters,
    ) -> Result<(), Fault> {
        for incoming in &mut self.0 {
            let shard = incoming.shard;
            let restored = incoming.restore();
            let reject = |error: SnapshotError| Fault::Refused {
                shard,
                reason: RefusedRecord::State(error),
            };
            if let Some(restored) = restored.map_err(reject)? {
                context.mailbox.set_owner(&restored);
                if restored.keeps_ports() || restored.awaits_settings() {
                    context.mailbox.keep_ports();
                }
                let saved_at = restored.now();
                shards.insert(restored, &context.config.shard);
                if let Some(slot) = shards.slot_mut(shard) {
                    slot.clock_offset.update(incoming.started_us, saved_at);
                }
                counters.shards_taken += 1;
            }
            incoming.catch_up(shards, counters)?;
        }
        self.0.retain(|incoming| !incoming.is_complete());
        Ok(())
    }
}

/// The configuration for restored shards, and the mailbox in which the worker registers as their owner.
pub(crate) struct RestoreContext<'a> {
    pub config: &'a GroupConfig,
    pub mailbox: &'a Mailbox,
    pub ledger: &'a Arc<Ledger>,
}

impl IncomingShard {
    fn extend(
        &mut self,
        record: &Record<'_>,
        context: &RestoreContext<'_>,
    ) -> Result<(), RefusedRecord> {
        let State::Collecting(collected) = &mut self.state else {
            return Err(RefusedRecord::Snapshot);
        };
        if record.kind == RecordKind::SnapshotChunk {
            return collected.add_chunk(record.body, MAX_BYTES).map_err(RefusedRecord::Transfer);
        }
        let slices = collected.end(record.body).map_err(RefusedRecord::Transfer)?;
        let restoring = Restoring::begin(
            context.config.shard.clone(),
            context.config.content.clone(),
            slices.front().ok_or(RefusedRecord::Snapshot)?,
        );
        let mut restoring = restoring.map_err(RefusedRecord::State)?;
        if restoring.index() != self.shard {
            return Err(RefusedRecord::Snapshot);
        }
        restoring.share_clients(context.ledger);
        self.state = State::Restoring { slices, restoring: Box::new(restoring) };
        Ok(())
    }

    fn push_backlog(&mut self, record: &Record<'_>) -> Result<(), RefusedRecord> {
        let header = header(record.shard, record.kind, record.body.len() as u32);
        if MAX_BYTES - self.backlog_bytes < header.len() + record.body.len() {
            return Err(RefusedRecord::BacklogFull);
        }

        match self.backlog.back_mut() {
            Some(block) if block.len() < BACKLOG_BLOCK_BYTES => {
                block.extend_from_slice(&header);
                block.extend_from_slice(record.body);
            }
            _ => self.backlog.push_back([&header[..], record.body].concat()),
        }
        self.backlog_bytes += header.len() + record.body.len();
        Ok(())
    }

    /// Restores the next part of the snapshot. Returns the shard once it is complete.
    fn restore(&mut self) -> Result<Option<Shard>, SnapshotError> {
        let State::Restoring { slices, restoring } = &mut self.state else { return Ok(None) };
        if restoring.restore_slice(slices, SNAPSHOT_BYTES_PER_ITERATION)? {
            return Ok(None);
        }
        let restored = std::mem::replace(&mut self.state, State::CatchingUp);
        let State::Restoring { slices, restoring } = restored else { return Ok(None) };
        restoring.finish(&slices[0]).map(Some)
    }

    fn catch_up<F: Frame>(
        &mut self,
        shards: &mut Shards<F>,
        counters: &mut Counters,
    ) -> Result<(), Fault> {
        if !matches!(self.state, State::CatchingUp) {
            return Ok(());
        }
        let Some(block) = self.backlog.front() else { return Ok(()) };

        let remaining = Records::new(&block[self.applied..]);
        let mut applied = 0;
        for record in remaining.take(RECORDS_PER_ITERATION as usize).filter_map(Result::ok) {
            if shards.budget.is_spent() {
                break;
            }
            apply_record(BatchNumber::START, &record, shards, counters)?;
            self.applied += replication::record::HEADER_BYTES + record.body.len();
            applied += 1;
        }
        counters.records_applied += applied;

        if self.applied == block.len() {
            self.backlog_bytes -= self.applied;
            self.applied = 0;
            self.backlog.pop_front();
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        matches!(self.state, State::CatchingUp) && self.backlog.is_empty()
    }
}

//! Applies records from the primary's log to this node's shards, and drops the packets that the shards emit.

use arrayvec::ArrayVec;
use contract::{BatchNumber, Mismatch};
use engine::addr::Addr;
use engine::egress::CountingEgress;
use engine::shard::{Arrival, Input, InputError, Shard, TablePosition, prefetch_connections};
use engine::wire;
use engine::wire::plain::Plain;
use replication::{ReceivedLog, Record, RecordKind, Tail};

use crate::counters::Counters;
use crate::events::RefusedRecord;
use crate::nic::Frame;

use crate::replica::encoding::{Arrivals, Body, MAX_SEGMENTS};
use crate::replica::log::channel::{Channel, Exchange, exchange_at};
use crate::replica::shards::Shards;

/// The reason why a backup stopped applying the log. A fault is permanent, because the state has diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Mismatch(Mismatch),
    Refused { shard: u16, reason: RefusedRecord },
}

/// Applies up to `max` records. Returns the number applied, and a remote address that occurred in one of them.
pub(crate) fn apply_log<F: Frame>(
    log: &mut ReceivedLog,
    tail: &mut Tail,
    shards: &mut Shards<F>,
    max: u64,
    counters: &mut Counters,
) -> Result<(u64, Option<Addr>), Fault> {
    let mut applied = 0;
    let mut remote = None;
    while applied < max && !shards.budget.is_spent() {
        let Some((position, record)) = log.pop_record() else { break };
        tail.observe(&record);
        remote = apply_record(position, &record, shards, counters)?.or(remote);
        applied += 1;
    }
    counters.records_applied += applied;
    Ok((applied, remote))
}

pub(crate) fn apply_channel<F: Frame>(
    channels: &mut [Channel],
    index: usize,
    shards: &mut Shards<F>,
    max: u64,
    counters: &mut Counters,
) -> Result<(u64, Option<Addr>), Fault> {
    if let Some((exchange, own)) = exchange_at(channels, index) {
        return apply_exchange(exchange, own, shards, max, counters);
    }
    let Channel { log, tail, .. } = &mut channels[index];
    apply_log(log, tail, shards, max, counters)
}

/// Applies up to `max` records from another backup's tail, once this node has applied its own copy of that log.
fn apply_exchange<F: Frame>(
    exchange: &mut Channel,
    own: &mut Channel,
    shards: &mut Shards<F>,
    max: u64,
    counters: &mut Counters,
) -> Result<(u64, Option<Addr>), Fault> {
    let (mut applied, mut remote) = (0, None);
    let Some(Exchange { receiving: gathering, .. }) = &mut exchange.exchange else {
        return Ok((0, None));
    };
    while applied < max && !shards.budget.is_spent() && own.log.is_empty() {
        let Some((position, record)) = exchange.log.pop_record() else { break };
        if gathering.receive(&mut own.tail, &record) {
            remote = apply_record(position, &record, shards, counters)?.or(remote);
            counters.records_gathered += 1;
        }
        applied += 1;
    }
    counters.records_applied += applied;
    Ok((applied, remote))
}

pub(crate) fn apply_record<F: Frame>(
    position: BatchNumber,
    record: &Record<'_>,
    shards: &mut Shards<F>,
    counters: &mut Counters,
) -> Result<Option<Addr>, Fault> {
    let shard = record.shard;
    let applied = match (record.kind, record.digest()) {
        (RecordKind::Watermark | RecordKind::TailEnd, _) => Ok(None),
        (_, Some(primary)) if let Some(slot) = shards.slot(shard) => {
            let ours = slot.shard.digest();
            if primary != ours {
                return Err(Fault::Mismatch(Mismatch { shard, position, primary, ours }));
            }
            counters.digests_equal += 1;
            Ok(None)
        }
        (RecordKind::SnapshotChunk | RecordKind::SnapshotEnd, _) => Err(RefusedRecord::Snapshot),
        _ => apply_input(record, shards, counters),
    };
    applied.map_err(|reason| {
        counters.records_refused += 1;
        Fault::Refused { shard, reason }
    })
}

/// Repeats the primary's step for an input record. Returns the source address of the step's last segment.
fn apply_input<F: Frame>(
    record: &Record<'_>,
    shards: &mut Shards<F>,
    counters: &mut Counters,
) -> Result<Option<Addr>, RefusedRecord> {
    let index = shards.index_of(record.shard).ok_or(RefusedRecord::Shard)?;
    let (slot, mut body) = (&mut shards.slots[index], Body(record.body));
    let now = body.time()?;
    if now < slot.shard.now() {
        return Err(RefusedRecord::Time);
    }
    let work = slot.shard.work_done();
    slot.clock_offset.update(shards.applied_us, now);
    let (mut packets, mut egress) = (Arrivals::new(), CountingEgress::default());
    if record.kind == RecordKind::Input {
        body.packets(&mut packets)?;
        prefetch::<F>(&slot.shard, &packets);
        slot.shard.apply(now, Input::Segments(&packets), &mut egress)?;
        counters.segments_applied += packets.len() as u64;
        packets.iter().for_each(|arrival| shards.logged_packets.insert(arrival.packet));
    } else {
        body.input(record.kind, &shards.known, |input| {
            slot.shard.apply(now, input, &mut egress)?;
            slot.update_mirror(&input);
            if let Input::Settings(new) = input {
                slot.apply_settings(now, new.number, new.config);
            }
            Ok::<_, InputError>(())
        })??;
        if record.kind == RecordKind::Settings {
            shards.charge_reload(index);
            shards.drop_old_settings();
        }
    }
    shards.budget.charge(shards.slots[index].shard.work_done() - work);
    shards.record_log_time(now);
    Ok(packets.last().and_then(|arrival| wire::source(arrival.packet)))
}

/// Prefetches the connections of a step if the shard's table is too large for the cache.
fn prefetch<F: Frame>(shard: &Shard, packets: &[Arrival<'_>]) {
    if shard.connections().is_large() {
        let segments = packets.iter().filter_map(|arrival| Plain::read(arrival.packet));
        let locations: ArrayVec<TablePosition, MAX_SEGMENTS> =
            segments.map(|segment| shard.connections().seek(&segment, F::prefetch)).collect();
        prefetch_connections(locations.iter().map(|location| (shard, *location)), F::prefetch);
    }
}

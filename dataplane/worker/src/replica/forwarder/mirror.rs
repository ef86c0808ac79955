//! In routed mode, every node mirrors its shards' established connections in the kernel's [table](crate::flow_cache).
//!
//! The mirror depends only on the shard, so it continues through a takeover. No node sees all of a connection's packets,
//! so each one scans its records, and sends the primary's tracker a *sample* for each direction that has been used:
//!
//! ```text
//! | 2 * connection ID + side | client's first byte | ACK number | end of the segment |   (each a big-endian u32)
//! ```

use arrayvec::ArrayVec;
use contract::PeerIndex;
use engine::seq::SeqNumber;
use engine::shard::{ForwardedRef, Input, OpenClient, Origin, Shard};

use crate::flow_cache::{Partition, Progress, Record};
use crate::io::Io;
use crate::io::passing::Kind;
use crate::nic::{Frame, Nic};
use crate::replica::Stepper;
use crate::replica::routed::Routed;
use crate::replica::shards::Slot;

/// The longest time in which a scan visits all records, and thus the longest delay of a sample.
pub(super) const PASS_US: u64 = 1_000_000;
const SCAN_INTERVAL_US: u64 = 20_000;
/// The fewest records that are visited per interval, and the most per iteration.
const SCAN_BATCH: usize = 128;

type Sample = [[u8; 4]; 4];

#[derive(Debug)]
pub(crate) struct Mirror {
    records: Partition,
    /// No record from this ID on is live.
    end: u32,
    next: u32,
    /// The number of records that the scan has yet to visit in this interval.
    due: usize,
    /// The packets and bytes that the kernel has forwarded, and that the worker's counters do not include yet.
    traffic: [u64; 2],
}

impl Mirror {
    /// Makes a connection's record match the shard, and returns the record if it is live.
    fn update(&mut self, id: u32, shard: &Shard) -> Option<Record<'_>> {
        let record = self.records.record(id)?;
        let is_established = |connection: &ForwardedRef<'_>| {
            !connection.is_half_open()
                && !connection.is_closed()
                && !connection.is_unproven()
                && connection.introduced_at().is_none()
        };
        match (shard.forwarded().connection(id).filter(is_established), record.is_live()) {
            (Some(connection), false) => {
                let acked = shard.forwarded().total(id).acked;
                let progress =
                    [0, 1].map(|side| Progress { acked: acked[side], sent: acked[1 - side] });
                record.mirror(
                    [&connection.client, &connection.backend],
                    connection.offsets(),
                    progress,
                    connection.first_byte(),
                );
                self.end = self.end.max(id + 1);
            }
            (None, true) => drop(record.remove()),
            _ => {}
        }
        self.traffic.iter_mut().zip(record.take_traffic()).for_each(|(sum, count)| *sum += count);
        record.is_live().then_some(record)
    }

    /// Visits the next records that are due. This also adds the connections of a shard that has just been restored.
    fn scan(&mut self, shard: &Shard) -> ArrayVec<Sample, { 2 * SCAN_BATCH }> {
        let (mut samples, count) = (ArrayVec::new(), self.due.min(SCAN_BATCH));
        self.due -= count;
        for _ in 0..count {
            let id = self.next % shard.forwarded().entries().0 as u32;
            self.next = id + 1;
            let Some((record, connection)) = self.update(id, shard).zip(shard.forwarded().get(id))
            else {
                continue;
            };
            for (side, sample) in (0..).zip(record.take_samples()) {
                samples.extend(sample.map(|Progress { acked, sent }| {
                    [2 * id + side, connection.first_byte().0, acked.0, sent.0]
                        .map(u32::to_be_bytes)
                }));
            }
        }
        samples
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        let records = (0..self.end).filter_map(|id| self.records.record(id));
        records.filter(|record| record.is_live()).for_each(|record| _ = record.remove());
    }
}

impl<F> Slot<F> {
    /// Must follow each step that can establish or end a forwarded connection, before its ID is reused.
    pub(in crate::replica) fn update_mirror(&mut self, input: &Input<'_>) {
        let Some(mirror) = &mut self.mirror else { return };
        let all = 0..mirror.end;
        let update = |id| _ = mirror.update(id, &self.shard);
        match input {
            Input::ForwardChanges(changes) => changes.iter().map(|(id, _)| *id).for_each(update),
            Input::Disconnect(clients) => {
                let find = |client: &OpenClient| self.shard.forwarded().find_flow(&client.flow);
                clients.iter().filter_map(find).map(|origin| origin.id).for_each(update)
            }
            Input::Command(command) if command.ends => all.for_each(update),
            Input::PoolUpdate(pool) if pool.writer.is_some() => all.for_each(update),
            _ => {}
        }
    }

    /// Passes encoded samples to the tracker, and returns their number.
    pub(in crate::replica) fn track_samples(&mut self, now_us: u64, bytes: &[u8]) -> u64 {
        let samples: &[Sample] = bytes.as_chunks().0.as_chunks().0;
        for sample in samples {
            let [entry, numbers @ ..] = sample.map(u32::from_be_bytes);
            let [first_byte, acked, sent] = numbers.map(SeqNumber);
            let origin = Origin { id: entry / 2, from_backend: entry % 2 == 1 };
            if let Some(connection) = self.shard.forwarded().connection(origin.id)
                && connection.first_byte() == first_byte
            {
                self.tracker.observe_sample(now_us, origin, Progress { acked, sent }, &connection);
            }
        }
        samples.len() as u64
    }
}

impl<F: Frame> Routed<F> {
    /// Continues the scans, unless there is no primary for their samples. Returns whether they leave work to do.
    pub(in crate::replica) fn scan_mirrors<N: Nic<Frame = F>>(
        &mut self,
        stepper: &mut Stepper<N>,
        primary: Option<PeerIndex>,
        now_us: u64,
        io: &mut Io<N>,
    ) -> bool {
        let is_due = now_us >= self.next_scan_us;
        if is_due {
            self.next_scan_us = now_us + SCAN_INTERVAL_US;
        }

        let Some(cache) = &io.node.flow_cache else { return false };
        let mut is_busy = false;
        for slot in &mut stepper.shards.slots {
            let mirror = slot.mirror.get_or_insert_with(|| {
                let records = Partition::new(cache, slot.index, stepper.config.shard.shards);
                Mirror { records, end: 0, next: 0, due: 0, traffic: [0; 2] }
            });
            let [packets, bytes] = std::mem::take(&mut mirror.traffic);
            io.counters.offloaded += packets;
            io.counters.offloaded_bytes += bytes;

            // Each interval visits enough records to complete a pass within `PASS_US`.
            if is_due && !slot.shard.forwarded().is_empty() {
                let (records, _) = slot.shard.forwarded().entries();
                let share = records.div_ceil((PASS_US / SCAN_INTERVAL_US) as usize);
                mirror.due = share.max(SCAN_BATCH).min(records);
            }
            let has_recipient = primary.is_some() || stepper.ownership.in_service;
            if mirror.due == 0 || !has_recipient {
                continue;
            }

            let samples = mirror.scan(&slot.shard);
            is_busy |= mirror.due > 0;
            let encoded = samples.as_flattened().as_flattened();
            if encoded.is_empty() {
                continue;
            }

            if let Some(primary) = primary {
                let datagram = (Kind::Samples { shard: slot.index }, encoded);
                let link = &mut io.ports.links[0];
                link.send_passed(now_us, primary, &self.key, datagram, &mut io.counters);
            } else {
                // This node is the primary, so the tracker is local.
                is_busy |= slot.track_samples(now_us, encoded) > 0;
            }
        }
        is_busy
    }
}

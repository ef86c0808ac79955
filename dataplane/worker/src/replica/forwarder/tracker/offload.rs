//! Keeps the tracker and the kernel's [fast path](crate::flow_cache) consistent.
//!
//! A connection is offloaded while its packets need no attention ([`Track::is_steady`]). Some of
//! them may still reach the node. So the tracker reads the program's numbers before it handles a
//! packet or a timer, and writes its own afterward. Its state is therefore the same as if it had
//! seen every packet.

use engine::shard::{Forwarded, Origin};
use engine::wire::offsets::Offsets;

use super::Tracker;
use super::track::{Confidence, Extent, Track};
use crate::counters::Counters;
use crate::flow_cache::{Partition, Progress, Record};

/// A connection, and its offsets if it is late-bound.
pub(super) type Translation<'a> = (&'a Forwarded, Option<&'a Offsets>);

#[derive(Debug)]
pub(super) struct Offload {
    records: Partition,
    /// The packets and bytes that the program has forwarded, and that the worker's counters do not include yet.
    traffic: [u64; 2],
}

impl Offload {
    pub fn new(records: Partition) -> Offload {
        Offload { records, traffic: [0; 2] }
    }

    /// Returns a connection's record if the connection is offloaded.
    pub fn live(&self, id: u32) -> Option<Record<'_>> {
        self.records.record(id).filter(|record| record.is_live())
    }

    /// Like [`Track::advance`], for a connection that is or can be offloaded.
    #[inline(never)]
    pub fn advance(
        &mut self,
        now_us: u64,
        origin: Origin,
        track: &mut Track,
        connection: Translation<'_>,
        segment: Extent,
    ) -> bool {
        self.pull(now_us, origin.id, track);
        let is_tracked = track.advance(now_us, origin.from_backend, segment);
        if is_tracked {
            self.push(now_us, origin.id, track, connection);
        }
        is_tracked
    }

    /// Updates a track from the packets that the program has forwarded.
    pub fn pull(&mut self, now_us: u64, id: u32, track: &mut Track) {
        if let Some(record) = self.records.record(id).filter(|record| record.is_live())
            && collect(now_us, record, track, &mut self.traffic)
        {
            record.publish(track.progress());
        }
    }

    /// Offloads or reclaims a connection after the tracker has handled one of its packets.
    pub fn push(&mut self, now_us: u64, id: u32, track: &mut Track, translation: Translation<'_>) {
        let (connection, offsets) = translation;
        let Some(record) = self.records.record(id) else { return };
        if !track.phase.has_shortcut() || !track.sees_backend() {
            self.reclaim(now_us, id, track);
        } else if record.is_live() {
            record.publish(track.progress());
        } else {
            record.insert([&connection.client, &connection.backend], offsets, track.progress());
        }
    }

    fn reclaim(&mut self, now_us: u64, id: u32, track: &mut Track) {
        let Some(record) = self.records.record(id).filter(|record| record.is_live()) else {
            return;
        };
        if !record.remove() && track.confidence == Confidence::Complete {
            track.confidence = Confidence::Learned;
        }
        collect(now_us, record, track, &mut self.traffic);
    }
}

/// Moves a record's news into the track and `traffic`. Returns whether the connection has advanced.
fn collect(now_us: u64, record: Record<'_>, track: &mut Track, traffic: &mut [u64; 2]) -> bool {
    traffic.iter_mut().zip(record.take_traffic()).for_each(|(sum, count)| *sum += count);
    track.merge(now_us, record.progress())
}

impl Track {
    fn progress(&self) -> [Progress; 2] {
        self.endpoints.map(|end| Progress { acked: end.acked, sent: end.sent })
    }

    /// Advances the numbers to those that the program has seen. Returns whether any were new.
    pub(super) fn merge(&mut self, now_us: u64, seen: [Progress; 2]) -> bool {
        let before = self.progress();
        for ((end, bytes), seen) in self.endpoints.iter_mut().zip(&mut self.bytes).zip(seen) {
            *bytes += i64::from((seen.acked - end.acked).max(0));
            (end.acked, end.sent) = (end.acked.max(seen.acked), end.sent.max(seen.sent));
        }
        let has_advanced = self.progress() != before;
        if has_advanced {
            self.phase.record_activity(now_us);
        }
        has_advanced
    }
}

impl Tracker {
    pub fn offloads(&self) -> bool {
        self.offload.is_some()
    }

    /// Takes a connection back from the kernel, so that all its further packets reach the node.
    pub fn reclaim(&mut self, now_us: u64, id: u32) {
        if let (Some(offload), Some(track)) = (&mut self.offload, self.tracks.get_mut(id as usize))
        {
            offload.reclaim(now_us, id, track);
        }
    }

    /// Takes all connections back, because this node is no longer active.
    pub fn stop_offloading(&mut self, counters: &mut Counters) {
        if self.offload.is_some() {
            // The tracks are discarded, so the time does not matter.
            (0..self.tracks.len() as u32).for_each(|id| self.reclaim(0, id));
            self.count_offloaded(counters);
            self.offload = None;
        }
    }

    #[inline]
    pub fn count_offloaded(&mut self, counters: &mut Counters) {
        if let Some(offload) = &mut self.offload {
            let [packets, bytes] = std::mem::take(&mut offload.traffic);
            counters.offloaded += packets;
            counters.offloaded_bytes += bytes;
        }
    }
}

//! Logs what forwarded connections carry, so that each node knows it: now and then, and before one ends.

use arrayvec::ArrayVec;
use engine::shard::ServerOrder;

use crate::io::Io;
use crate::nic::Nic;
use crate::replica::Replica;
use crate::replica::input::{Input, MAX_CHANGES};
use crate::replica::step::Now;

impl<N: Nic> Replica<N> {
    /// Logs what is news of a shard's connections. False: what is over has to wait for room.
    pub(super) fn log_reports(&mut self, place: usize, now: Now, io: &mut Io<N>) -> bool {
        let tracker = &mut self.shards.slots[place].tracker;
        if !tracker.has_reports() {
            return true;
        }
        let [ends, others] = tracker.take_reporters();
        let all = self.log_reports_of(place, &ends, now, io);
        // Without room they are found again.
        self.log_reports_of(place, &others, now, io);
        all
    }

    /// Logs what is news of the connections that an order is about to end, as far as there is room.
    #[cold]
    pub(in crate::replica) fn log_reports_before(
        &mut self,
        order: &ServerOrder,
        place: usize,
        now: Now,
        io: &mut Io<N>,
    ) {
        let shard = &self.shards.slots[place].shard;
        let all = 0..shard.forwarded_places().0 as u32;
        let ids: Vec<u32> = all.filter(|&id| shard.is_forwarded_to(id, order)).collect();
        for ids in ids.chunks(MAX_CHANGES) {
            if !self.log_reports_of(place, ids, now, io) {
                return;
            }
        }
    }

    fn log_reports_of(&mut self, place: usize, ids: &[u32], now: Now, io: &mut Io<N>) -> bool {
        let slot = &self.shards.slots[place];
        // A connection may be closed and removed in one record.
        let once = ids.iter().enumerate().filter(|(at, id)| !ids[..*at].contains(id));
        let news = once.filter_map(|(_, &id)| Some((id, slot.tracker.report_of(id)?)));
        let reports: ArrayVec<_, MAX_CHANGES> = news.take(MAX_CHANGES).collect();
        if reports.is_empty() {
            return true;
        }
        let logged = self.log_and_step(place, now, Input::ForwardReports(&reports), io);
        if logged {
            self.shards.slots[place].tracker.note_reported(&reports);
        }
        logged
    }
}

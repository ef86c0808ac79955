//! Logs the byte counts of forwarded connections for the other nodes, periodically and before a connection ends.

use arrayvec::ArrayVec;
use engine::shard::Input;

use crate::io::Io;
use crate::nic::Nic;
use crate::replica::encoding::MAX_CHANGES;
use crate::replica::stepper::{Now, Stepper};

impl<N: Nic> Stepper<N> {
    /// Logs a shard's pending reports. Returns false if those that must precede a change do not fit into the log.
    pub(super) fn log_reports(&mut self, index: usize, now: Now, io: &mut Io<N>) -> bool {
        let tracker = &mut self.shards.slots[index].tracker;
        if !tracker.has_reports() {
            return true;
        }
        let [changing, periodic] = tracker.take_pending_reports();
        let logged = self.log_reports_of(index, &changing, now, io);
        // If the log is full, a later scan finds the periodic reports again.
        self.log_reports_of(index, &periodic, now, io);
        logged
    }

    fn log_reports_of(&mut self, index: usize, ids: &[u32], now: Now, io: &mut Io<N>) -> bool {
        let slot = &self.shards.slots[index];
        // A connection may be closed and removed in one record.
        let unique = ids.iter().enumerate().filter(|(at, id)| !ids[..*at].contains(id));
        let pending = unique.filter_map(|(_, &id)| Some((id, slot.tracker.report_of(id)?)));
        let reports: ArrayVec<_, MAX_CHANGES> = pending.take(MAX_CHANGES).collect();
        if reports.is_empty() {
            return true;
        }
        let logged = self.log_and_step(index, now, Input::ForwardReports(&reports), io);
        if logged {
            self.shards.slots[index].tracker.mark_reported(&reports);
        }
        logged
    }
}

//! Logs the byte counts of forwarded connections for the other nodes, periodically and before a connection ends.

use engine::shard::Input;

use super::tracker::Reports;
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::stepper::{Now, Stepper};

impl<N: Nic> Stepper<N> {
    /// Logs a shard's pending reports. Returns false if those that must precede a change do not fit into the log.
    pub(super) fn log_reports(&mut self, index: usize, now: Now, io: &mut Io<N>) -> bool {
        if !self.shards.slots[index].tracker.has_reports() {
            return true;
        }

        let mut reports = Reports::new();
        self.shards.slots[index].tracker.reports_before_changes(&mut reports);
        let is_logged = self.log_batch_of_reports(index, &reports, now, io);

        // If the log is full, a later scan finds the periodic reports again.
        reports.clear();
        self.shards.slots[index].tracker.take_periodic_reports(&mut reports);
        self.log_batch_of_reports(index, &reports, now, io);
        is_logged
    }

    fn log_batch_of_reports(
        &mut self,
        index: usize,
        reports: &Reports,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        if reports.is_empty() {
            return true;
        }
        let is_logged = self.log_and_step(index, now, Input::ForwardReports(reports), io);
        if is_logged {
            self.shards.slots[index].tracker.mark_reported(reports);
        }
        is_logged
    }
}

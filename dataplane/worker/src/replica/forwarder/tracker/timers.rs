//! Finds the connections that need attention without having received a packet.
//!
//! The state of each connection determines what is due. The queues here are only short lists of
//! IDs, so a connection that does not fit is found again by the next scan, and nothing is lost.

use engine::shard::{ForwardChange, Shard};

use super::phase::Phase;
use super::probes::Notice;
use super::state::State;
use super::{REPORT_INTERVAL_US, Tracker};
use crate::replica::step::Now;

/// How long a closed connection is retained, in case the last ACK is lost.
const LINGER_US: u64 = 1_000_000;
/// Maximum number of connections visited in one scan.
const SCAN_BATCH: usize = 256;
/// The time in which inherited connections can show by their traffic that they are alive.
pub(super) const AUDIT_DELAY_US: u64 = 1_000_000;
/// The time between the audits of two connections, across all shards.
pub(super) const AUDIT_INTERVAL_US: u64 = 2_000;
/// The longest sleep that the audit makes up for.
const MAX_AUDIT_LAG_US: u64 = 50_000;

impl Tracker {
    /// Runs the timers, and scans the next `scans` parts of the connection table.
    pub fn poll(&mut self, now: Now, shard: &Shard, scans: u64) {
        self.shard_now = now.shard;
        self.remove_closed(now.local_us, shard);
        self.poll_syn_copies(now.local_us, shard);
        for _ in 0..scans {
            self.audit(now.local_us);
            self.scan(now.local_us, shard);
        }
    }

    fn remove_closed(&mut self, now_us: u64, shard: &Shard) {
        while let Some(&id) = self.lingering.front() {
            if let Phase::Closed { since } = self.tracks[id as usize].phase {
                let lingers =
                    since.age_us(now_us) < LINGER_US && self.lingering.len() <= shard.most_closed();
                if lingers || !self.queue_change(id, ForwardChange::Ended) {
                    return;
                }
            }
            self.lingering.pop_front();
        }
    }

    /// Slowly verifies the inherited connections that remain silent, since a few may have ended
    /// during the failover.
    fn audit(&mut self, now_us: u64) {
        while now_us >= self.next_audit_us
            && let Some(id) = self.unaudited.find(|&id| self.tracks[id].is_unverified())
        {
            self.tracks[id].start_quick_probes(now_us);
            let _full = self.expired.try_push(id as u32);

            let start_us = self.next_audit_us.max(now_us.saturating_sub(MAX_AUDIT_LAG_US));
            self.next_audit_us = start_us + self.audit_interval_us;
        }
    }

    fn scan(&mut self, now_us: u64, shard: &Shard) {
        for _ in 0..SCAN_BATCH.min(self.tracks.len()) {
            if self.reports_due.is_full() {
                return;
            }

            self.scan_index = (self.scan_index + 1) % self.tracks.len();
            if self.scan_index == 0 {
                self.is_reporting = now_us >= self.next_reports_us;
                if self.is_reporting {
                    self.next_reports_us = now_us + REPORT_INTERVAL_US;
                }
            }

            if self.tracks[self.scan_index].state() != State::Vacant {
                self.visit(now_us, self.scan_index as u32, shard);
            }
        }
    }

    #[inline(always)]
    fn visit(&mut self, now_us: u64, id: u32, shard: &Shard) {
        let due = self.due(now_us, id, shard);

        let track = &self.tracks[id as usize];
        if track.is_report_due(self.is_reporting) && !self.reports_due.contains(&id) {
            self.reports_due.push(id);
        }
        let may_lag = self.is_reporting && !track.phase.has_shortcut();
        if may_lag && let Some(connection) = shard.forwarded(id) {
            self.report_state(id, connection);
        }

        match due {
            // This sends nothing, so only the log paces it.
            Some(Notice::Expire) if !self.changes.is_full() => {
                self.queue_change(id, ForwardChange::Ended);
            }
            Some(Notice::Expire) | None => {}
            Some(_) if self.expired.is_full() || self.expired.contains(&id) => {}
            Some(_) => self.expired.push(id),
        }
    }

    #[inline(always)]
    fn due(&mut self, now_us: u64, id: u32, shard: &Shard) -> Option<Notice> {
        let track = &mut self.tracks[id as usize];
        if let Some(offload) = &mut self.offload {
            offload.pull(now_us, id, track);
        }
        track.due(now_us, id, shard)
    }

    #[inline]
    pub fn has_expired_timers(&self) -> bool {
        !self.expired.is_empty()
    }

    /// Returns the next connection whose timer has expired, unless a packet has since restarted it.
    pub(in crate::replica::forwarder) fn next_expired(
        &mut self,
        now_us: u64,
        shard: &Shard,
    ) -> Option<(u32, Notice)> {
        loop {
            let id = self.expired.pop_at(0)?;
            if let Some(notice) = self.due(now_us, id, shard) {
                return Some((id, notice));
            }
        }
    }
}

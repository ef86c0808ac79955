//! Finds the connections that need attention without having received a packet.
//!
//! The state of each connection determines what is due. The queues here are only short lists of
//! IDs, so a connection that does not fit is found again by the next scan, and nothing is lost.

use engine::shard::{ForwardChange, Shard};

use super::phase::Phase;
use super::probes::Notice;
use super::state::State;
use super::{MAX_EXPIRED, REPORT_INTERVAL_US, Tracker};
use crate::replica::stepper::Now;

/// How long a closed connection is retained, in case the last ACK is lost.
const LINGER_US: u64 = 1_000_000;
/// The number of connections that a worker visits per period, unless its tables are large.
const SCAN_BATCH: usize = 256;
/// The most periods that a pass over a table takes. They add up to about a second.
const PERIODS_PER_PASS: usize = 500;
/// The time in which inherited connections can show by their traffic that they are alive.
pub(super) const AUDIT_DELAY_US: u64 = 1_000_000;
/// The time between the audits of two connections, across all shards.
pub(super) const AUDIT_INTERVAL_US: u64 = 2_000;
/// The longest sleep that the audit makes up for.
const MAX_AUDIT_LAG_US: u64 = 50_000;

impl Tracker {
    /// Runs the timers, and scans the table for `periods` periods. The worker has `shards` shards.
    pub fn poll(&mut self, now: Now, shard: &Shard, periods: u64, shards: usize) {
        self.shard_now = now.shard;
        self.remove_closed(now.local_us, shard);
        self.poll_syn_copies(now.local_us, shard);
        if periods == 0 {
            return;
        }

        self.audit(now.local_us);
        let per_period = SCAN_BATCH.div_ceil(shards).max(self.tracks.len() / PERIODS_PER_PASS);
        self.scan(now.local_us, shard, per_period * periods as usize);
    }

    fn remove_closed(&mut self, now_us: u64, shard: &Shard) {
        while let Some(&id) = self.lingering.front() {
            if let Phase::Closed { since } = self.tracks[id as usize].phase {
                let lingers = since.age_us(now_us) < LINGER_US
                    && self.lingering.len() <= shard.forwarded().max_lingering();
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
            self.list_expired(id as u32);

            let start_us = self.next_audit_us.max(now_us.saturating_sub(MAX_AUDIT_LAG_US));
            self.next_audit_us = start_us + self.audit_interval_us;
        }
    }

    fn scan(&mut self, now_us: u64, shard: &Shard, count: usize) {
        for _ in 0..count.min(self.tracks.len()) {
            if self.reports_due.is_full() || self.changes.is_full() {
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
        if may_lag && let Some(connection) = shard.forwarded().get(id) {
            self.report_state(id, connection);
        }

        match due {
            // This sends nothing, so only the log paces it.
            Some(Notice::Expire) => drop(self.queue_change(id, ForwardChange::Ended)),
            Some(_) => self.list_expired(id),
            None => {}
        }
    }

    fn list_expired(&mut self, id: u32) {
        if !self.expired.is_full() {
            if !self.expired.contains(&id) {
                self.expired.push(id);
            }
        } else if self.unlisted.is_empty() {
            self.unlisted = id..id + 1;
        } else {
            self.unlisted.end = self.unlisted.end.max(id + 1);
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
        !self.expired.is_empty() || !self.unlisted.is_empty()
    }

    /// Returns the next connection whose timer has expired, unless a packet has since restarted it.
    pub(in crate::replica::forwarder) fn next_expired(
        &mut self,
        now_us: u64,
        shard: &Shard,
    ) -> Option<(u32, Notice)> {
        for _ in 0..MAX_EXPIRED {
            let id = self.expired.pop_at(0).or_else(|| self.unlisted.next())?;
            if let Some(notice) = self.due(now_us, id, shard) {
                return Some((id, notice));
            }
        }
        None
    }
}

//! Reports the traffic of forwarded connections. Byte counts are derived from acknowledgments, so retransmitted data is
//! counted once, and the next primary can continue counting from the last reported numbers.

use arrayvec::ArrayVec;
use engine::shard::{EndReason, ForwardChange, ForwardReport};
use engine::tcp;

use super::changes::IdFilter;
use super::state::State;
use super::track::{BACKEND, CLIENT, Track};
use super::{MAX_CHANGES, Tracker};

/// The next primary can count only 2 GiB beyond the last report, which a fast connection carries in under a second.
const MAX_UNREPORTED: i64 = 256 << 20;

pub(in crate::replica::forwarder) type Reports = ArrayVec<(u32, ForwardReport), MAX_CHANGES>;

/// The tracked status of a connection, as shown in listings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrackStatus {
    pub state: tcp::State,
    pub idle_us: u64,
    /// Unreported bytes from and to the client.
    pub bytes: [u64; 2],
}

impl Track {
    pub(super) fn is_report_due(&self, is_periodic: bool) -> bool {
        is_periodic && self.has_unreported()
            || self.bytes[CLIENT].max(self.bytes[BACKEND]) > MAX_UNREPORTED
    }

    fn has_unreported(&self) -> bool {
        self.unreported() != [0; 2] || self.reason != EndReason::Unknown
    }

    fn report(&self) -> ForwardReport {
        let [bytes_in, bytes_out] = self.unreported();
        let acked = self.endpoints.map(|end| end.acked);
        ForwardReport { bytes_in, bytes_out, acked, reason: self.reason }
    }

    /// Returns the number of bytes from and to the client since the last report.
    fn unreported(&self) -> [u64; 2] {
        [BACKEND, CLIENT].map(|receiver| u64::try_from(self.bytes[receiver]).unwrap_or(0))
    }
}

impl Tracker {
    #[inline]
    pub fn has_reports(&self) -> bool {
        !self.reports_due.is_empty() || !self.changes.is_empty()
    }

    /// Adds the reports that must precede the queued changes. A confirmation needs one even
    /// without traffic, for the sequence numbers after the handshake.
    pub(in crate::replica::forwarder) fn reports_before_changes(&self, reports: &mut Reports) {
        let mut listed = IdFilter::default();
        for &(id, change) in self.changes.iter() {
            let Some(track) = self.tracks.get(id as usize) else { continue };
            let is_end = matches!(change, ForwardChange::Closed | ForwardChange::Ended);
            let is_needed = change.is_confirmation() || is_end && track.has_unreported();
            // A connection may be confirmed, closed and removed in one record.
            let is_listed =
                || listed.may_contain(id) && reports.iter().any(|(other, _)| *other == id);
            if is_needed && !is_listed() {
                listed.insert(id);
                reports.push((id, track.report()));
            }
        }
    }

    /// Takes the periodic reports that are due.
    pub(in crate::replica::forwarder) fn take_periodic_reports(&mut self, reports: &mut Reports) {
        for id in self.reports_due.drain(..) {
            let track = &self.tracks[id as usize];
            if track.has_unreported() {
                reports.push((id, track.report()));
            }
        }
    }

    /// Subtracts the byte counts of reports that have been logged.
    pub fn mark_reported(&mut self, reports: &[(u32, ForwardReport)]) {
        for (id, report) in reports {
            let track = &mut self.tracks[*id as usize];
            track.bytes[CLIENT] -= report.bytes_out as i64;
            track.bytes[BACKEND] -= report.bytes_in as i64;
            track.reason = EndReason::Unknown;
        }
    }

    /// Returns a connection's status, or `None` if this node does not track it.
    pub fn status(&self, now_us: u64, id: u32) -> Option<TrackStatus> {
        let mut track = *self.tracks.get(id as usize)?;
        if let Some(record) = self.offload.as_ref().and_then(|offload| offload.live(id)) {
            track.merge(now_us, record.progress());
        }
        let state = match track.state() {
            State::Vacant => return None,
            State::SynSent | State::Refused => tcp::State::SynSent,
            State::SynReceived | State::Uncertain | State::Binding => tcp::State::SynReceived,
            State::Established | State::Unproven => tcp::State::Established,
            State::HalfClosed => tcp::State::Closing,
            State::Closed | State::Aborted => tcp::State::TimeWait,
        };
        Some(TrackStatus { state, idle_us: track.phase.idle_us(now_us), bytes: track.unreported() })
    }
}

//! Reports the traffic of forwarded connections. Byte counts are derived from acknowledgments, so retransmitted data is
//! counted once, and the next primary can continue counting from the last reported numbers.

use std::mem;

use arrayvec::ArrayVec;
use engine::shard::{EndReason, ForwardChange, ForwardReport};
use engine::tcp;

use super::state::State;
use super::track::{BACKEND, CLIENT, Track};
use super::{MAX_CHANGES, Tracker};

/// The next primary can count only 2 GiB beyond the last report, which a fast connection carries in under a second.
const MAX_UNREPORTED: i64 = 256 << 20;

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

    /// Returns the connections to report before their changes are logged, and those whose periodic report is due.
    pub fn take_pending_reports(&mut self) -> [ArrayVec<u32, MAX_CHANGES>; 2] {
        use ForwardChange::{Closed, Ended};
        let changing = self
            .changes
            .iter()
            .filter(|(_, change)| change.is_confirmation() || matches!(change, Closed | Ended));
        [changing.map(|(id, _)| *id).collect(), mem::take(&mut self.reports_due)]
    }

    /// Returns a connection's report if there is anything new, including the sequence numbers after its handshake.
    pub fn report_of(&self, id: u32) -> Option<ForwardReport> {
        let track = self.tracks.get(id as usize)?;
        let [bytes_in, bytes_out] = track.unreported();
        let report = ForwardReport {
            bytes_in,
            bytes_out,
            acked: track.endpoints.map(|end| end.acked),
            reason: track.reason,
        };
        let is_confirmed =
            || self.changes.iter().any(|(other, change)| *other == id && change.is_confirmation());
        (track.has_unreported() || is_confirmed()).then_some(report)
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

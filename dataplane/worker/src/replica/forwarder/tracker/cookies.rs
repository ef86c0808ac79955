//! Protects connections that their backend holds only as a SYN cookie (RFC 4987 3.6).
//!
//! While its listen queue is full, a backend keeps no state for a completed handshake. It recognizes
//! the connection only by a segment that directly follows the SYN, and responds to any other with a
//! RST. A probe is such a segment. So are the client's reply to a probe, and any client segment that
//! follows a PROXY header. None of them may reach a backend that has not shown that it has a socket.

use engine::shard::{ForwardChange, ForwardedView};

use super::Tracker;
use super::segments::Disposition;
use super::track::{BACKEND, CLIENT, Observed, Reset, Sight};

/// Linux accepts a cookie for up to two minutes. The rest allows for retransmitted SYNs.
const COOKIE_LIFETIME_US: u64 = 150_000_000;

impl Tracker {
    /// Returns whether the backend has sent or acknowledged any data.
    fn backend_has_socket(&self, connection: &ForwardedView<'_>) -> bool {
        let track = &self.tracks[connection.id() as usize];
        let downloaded = connection.reported().bytes_out.saturating_add_signed(track.bytes[CLIENT]);
        let has_acknowledged =
            track.sees_backend() && track.endpoints[BACKEND].acked != connection.first_byte();

        downloaded > 0
            || has_acknowledged
            || self.changes.contains(&(connection.id(), ForwardChange::HeaderTaken))
    }

    pub(super) fn may_be_cookie(&self, connection: &ForwardedView<'_>) -> bool {
        self.shard_now.since_us(connection.opened_at()) < COOKIE_LIFETIME_US
            && !self.backend_has_socket(connection)
    }

    /// Returns whether the client and the backend may be probed.
    pub(super) fn may_probe(&self, now_us: u64, connection: &ForwardedView<'_>) -> [bool; 2] {
        let track = &self.tracks[connection.id() as usize];
        let has_reset = track.endpoints.iter().any(|endpoint| endpoint.reset != Reset::None);
        if has_reset || !self.may_be_cookie(connection) {
            return [true; 2];
        }

        // In routed mode, a kernel passes the client's reply to the backend unchanged. That is
        // acceptable only if the connection is about to be replaced or to time out.
        let is_mirrored = track.sight == Sight::Samples && connection.introduced_at().is_none();
        let idle_us = track.phase.idle_us(now_us);
        let is_ending = self.holds_syn(connection.id())
            || connection.idle_timeout_us().is_some_and(|max_us| idle_us > max_us);
        [!is_mirrored || is_ending, false]
    }

    /// Returns what to do instead of forwarding a segment that could fail the cookie's validation.
    #[inline]
    pub(super) fn spare_cookie(
        &self,
        now_us: u64,
        segment: &Observed,
        was_probed: bool,
        connection: &ForwardedView<'_>,
    ) -> Option<Disposition> {
        let Observed { from, flags, seq, end, .. } = *segment;
        if from != CLIENT || !flags.ack() || flags.syn() || flags.rst() {
            return None;
        }

        let is_empty = seq == end;
        if connection.introduced_at().is_some() && !self.backend_has_socket(connection) {
            return Some(if is_empty { Disposition::RepeatHandshake } else { Disposition::Hold });
        }

        // The previous primary may have sent a probe too.
        let track = &self.tracks[connection.id() as usize];
        let may_be_reply =
            is_empty && (was_probed || track.inherited || track.phase.expects_reply(now_us));
        let is_unsafe =
            may_be_reply && seq.gt(connection.first_byte()) && self.may_be_cookie(connection);
        is_unsafe.then_some(Disposition::RepeatHandshake)
    }
}

//! Protects connections that their backend holds only as a SYN cookie (RFC 4987 3.6).
//!
//! While its listen queue is full, a backend keeps no state for a completed handshake. It recognizes
//! the connection only by a segment that directly follows the SYN, and responds to any other with a
//! RST. A probe is such a segment. So are the client's reply to a probe, and any client segment that
//! follows a PROXY header. None of them may reach a backend that has not shown that it has a socket.
//!
//! A client's second segment gets a RST too, but holding it back would delay every large request.
//! The node withholds that RST instead, and then passes only retransmissions of the first segment.

use engine::shard::{ForwardChange, ForwardedRef};

use super::Tracker;
use super::phase::{Handling, Phase};
use super::segments::Disposition;
use super::track::{BACKEND, CLIENT, Observed, Reset, Sight, between};

/// Linux accepts a cookie for up to two minutes. The rest allows for retransmitted SYNs.
const COOKIE_LIFETIME_US: u64 = 150_000_000;
/// A client sends no more than this before its first ACK, because the window of a SYN-ACK is not scaled (RFC 7323 2.2).
const FIRST_WINDOW: u32 = 1 << 16;

impl Tracker {
    /// Returns whether the backend has sent or acknowledged any data.
    fn backend_has_socket(&self, connection: &ForwardedRef<'_>) -> bool {
        let track = &self.tracks[connection.id() as usize];
        let downloaded = connection.reported().bytes_out.saturating_add_signed(track.bytes[CLIENT]);
        let has_acknowledged =
            track.sees_backend() && track.endpoints[BACKEND].acked != connection.first_byte();

        downloaded > 0
            || has_acknowledged
            || self.changes.has(connection.id(), |change| change == ForwardChange::HeaderTaken)
    }

    pub(super) fn may_be_cookie(&self, connection: &ForwardedRef<'_>) -> bool {
        self.shard_now.since_us(connection.opened_at()) < COOKIE_LIFETIME_US
            && !self.backend_has_socket(connection)
    }

    pub(super) fn may_probe_backend(&self, connection: &ForwardedRef<'_>) -> bool {
        let track = &self.tracks[connection.id() as usize];
        let has_reset = track.endpoints.iter().any(|endpoint| endpoint.reset != Reset::None);
        has_reset || !self.may_be_cookie(connection)
    }

    /// Returns whether to drop a RST because it may be the response to a segment after the first.
    /// A backend that has really lost the connection resets the client's retransmission too.
    #[cold]
    pub(super) fn withholds_reset(
        &mut self,
        reset: &Observed,
        connection: &ForwardedRef<'_>,
    ) -> bool {
        let track = &self.tracks[connection.id() as usize];
        let Phase::Open(open) = track.phase else { return false };
        let client = track.endpoints[CLIENT];

        // A host without a socket does not set the ACK flag (RFC 9293 3.10.7.2).
        let is_from_listener = reset.from == BACKEND && !reset.flags.ack();
        let will_retransmit =
            client.sent.gt(connection.first_byte()) && client.reset == Reset::None;
        let has_passed_later_segments = track.sight == Sight::BothDirections
            && (connection.introduced_at().is_none() || connection.is_late_bound())
            && open.handling != Handling::CookieRetried;

        let is_withheld = is_from_listener
            && will_retransmit
            && has_passed_later_segments
            && self.may_be_cookie(connection);
        if is_withheld {
            self.tracks[connection.id() as usize].phase.set_handling(Handling::CookieRejected);
        }
        is_withheld
    }

    /// Returns what to do with a client's segment after a RST has been withheld.
    #[cold]
    fn retry_cookie(
        &mut self,
        segment: &Observed,
        connection: &ForwardedRef<'_>,
    ) -> Option<Disposition> {
        let (handling, disposition) = if !self.may_be_cookie(connection) {
            (Handling::Full, None)
        } else if segment.seq == connection.first_byte() {
            (Handling::CookieRetried, None)
        } else if segment.seq == segment.end {
            (Handling::CookieRetried, Some(Disposition::RepeatHandshake))
        } else {
            return Some(Disposition::Drop);
        };

        self.tracks[connection.id() as usize].phase.set_handling(handling);
        disposition
    }

    /// Returns what to do instead of forwarding a segment that could fail the cookie's validation.
    #[inline]
    pub(super) fn spare_cookie(
        &mut self,
        now_us: u64,
        segment: &Observed,
        was_probed: bool,
        connection: &ForwardedRef<'_>,
    ) -> Option<Disposition> {
        let Observed { from, flags, seq, end, .. } = *segment;
        if from != CLIENT || !flags.ack() || flags.syn() || flags.rst() {
            return None;
        }

        let is_empty = seq == end;
        if connection.introduced_at().is_some() && !self.backend_has_socket(connection) {
            let phase = &mut self.tracks[connection.id() as usize].phase;
            if phase.retries_cookie() {
                phase.set_handling(Handling::CookieRetried);
            }
            return Some(if is_empty { Disposition::RepeatHandshake } else { Disposition::Hold });
        }

        let track = &self.tracks[connection.id() as usize];
        if track.phase.retries_cookie() {
            return self.retry_cookie(segment, connection);
        }

        // The previous primary may have sent a probe too. But a direct backend cannot show that it has a socket, and
        // its download would stall without the client's repeated ACKs.
        let may_have_been_probed = was_probed || track.inherited && track.sees_backend();
        let may_be_reply = is_empty && (may_have_been_probed || track.phase.expects_reply(now_us));
        // Any other number shows that the backend has a socket, or that a direct client has reused its port.
        let is_in_first_window =
            between(seq, connection.first_byte() + 1, connection.first_byte() + FIRST_WINDOW);
        let is_unsafe = may_be_reply && is_in_first_window && self.may_be_cookie(connection);
        is_unsafe.then_some(Disposition::RepeatHandshake)
    }
}

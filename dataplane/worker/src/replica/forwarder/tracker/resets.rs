//! Resets the endpoints of a connection that a command or a timeout has ended.
//!
//! A RST can be lost, and counts only with the exact sequence number (RFC 5961 3.2), which the node
//! may not know. A probe therefore follows it. An endpoint that has dropped the connection confirms
//! that with a RST of its own. Any other replies with an ACK, which reveals the exact number.

use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, ForwardedRef};

use super::Tracker;
use super::phase::{Aborted, Phase, Tick};
use super::probes::{Notice, Probe, QUICK_INTERVAL_US};
use super::segments::{Disposition, Verdict};
use super::state::State;
use super::track::{BACKEND, CLIENT, Confidence, MAX_WINDOW, Observed, Track, UNKNOWN};

/// How often an endpoint is reset if it never confirms. The interval doubles, so that takes 9 s.
const ROUNDS: u8 = 5;
/// A SYN cookie tolerates a sequence number that is slightly off, so a probe could reopen the
/// connection that the RST has just ended. Linux accepts an error of up to 3.
const COOKIE_MARGIN: u32 = 16;

/// The segments that reset one endpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::replica::forwarder) struct Teardown {
    /// The sequence numbers of the RSTs.
    pub resets: [Option<SeqNumber>; 2],
    pub probe: Option<Probe>,
}

impl Track {
    /// Stops forwarding the connection. An endpoint is `unanswered` until it has confirmed its reset.
    pub fn abort(&mut self, now_us: u64) {
        let state = self.state();
        if matches!(state, State::Vacant | State::Aborted) {
            return;
        }

        // Without a backend's SYN-ACK, there is nothing to reset. The client retransmits its SYN.
        for endpoint in &mut self.endpoints {
            endpoint.unanswered = !state.awaits_backend();
        }
        let aborted =
            Aborted { reset_at: Tick::at(now_us), rounds: 0, was_opening: state.is_handshake() };
        self.phase = Phase::Aborted(aborted);
    }

    pub fn awaits_first_reset(&self) -> bool {
        matches!(self.phase, Phase::Aborted(Aborted { rounds: 0, .. }))
    }

    /// The first round is missing here, because [`Tracker::next_reset`] schedules it.
    pub fn due_while_aborted(&self, now_us: u64, aborted: &Aborted) -> Option<Notice> {
        let waited_us = aborted.reset_at.age_us(now_us);
        if aborted.rounds == 0 || waited_us < QUICK_INTERVAL_US {
            return None;
        }

        let is_confirmed = self.endpoints.iter().all(|endpoint| !endpoint.unanswered);
        if is_confirmed || aborted.rounds >= ROUNDS {
            return Some(Notice::Expire);
        }
        (waited_us >= QUICK_INTERVAL_US << (aborted.rounds - 1)).then_some(Notice::Reset)
    }

    /// Returns the ACK number of the latest round's probe. Some TCP stacks ignore a stale ACK, but
    /// reply to one for unsent data (RFC 9293 3.10.7.4), so every second round tries that.
    fn teardown_ack(&self, side: usize, connection: &ForwardedRef<'_>) -> SeqNumber {
        let may_be_stale = self.sees_backend() && self.confidence != Confidence::Complete;
        let is_even_round =
            matches!(self.phase, Phase::Aborted(aborted) if aborted.rounds.is_multiple_of(2));

        let lead = if may_be_stale && is_even_round { MAX_WINDOW } else { 0 };
        self.probe_ack(side, connection) + lead
    }

    fn teardown_for(&self, side: usize, connection: &ForwardedRef<'_>) -> Teardown {
        if !self.endpoints[side].unanswered {
            return Teardown::default();
        }

        // A client that lacks the SYN-ACK retransmits its SYN, and is assigned another backend.
        let is_connected = side == BACKEND || !self.phase.lacks_handshake();
        let acked = self.expected_by(side, connection).filter(|_| is_connected);

        // An endpoint that is delaying its ACK accepts a RST only after the data.
        let sent = self.endpoints[1 - side].sent;
        let has_data_in_flight =
            self.sees_backend() && sent != UNKNOWN && acked.is_some_and(|acked| sent.gt(acked));

        // A direct backend replies to the client, whose RST then has the exact number.
        let needs_probe =
            side == CLIENT || self.sees_backend() || self.confidence != Confidence::Complete;
        let probe = Probe {
            seq: self.probe_for(side, connection).seq,
            ack: self.teardown_ack(side, connection),
            also_with_timestamps: false,
        };
        Teardown {
            resets: [acked, has_data_in_flight.then_some(sent)],
            probe: needs_probe.then_some(probe),
        }
    }
}

impl Tracker {
    /// Stops forwarding a connection that a command terminates, and schedules its reset.
    pub fn abort(&mut self, now_us: u64, id: u32) {
        self.reclaim(now_us, id);
        let Some(track) = self.tracks.get_mut(id as usize) else { return };
        track.abort(now_us);

        self.changes.remove(id, ForwardChange::is_retry);
        let first = if self.owes_resets() { self.unreset.start } else { usize::MAX };
        self.unreset = first.min(id as usize)..self.tracks.len();
    }

    /// Ends a connection that has timed out, and returns the segments that reset its endpoints.
    pub(in crate::replica::forwarder) fn time_out(
        &mut self,
        now_us: u64,
        connection: &ForwardedRef<'_>,
    ) -> [Teardown; 2] {
        let track = &mut self.tracks[connection.id() as usize];
        self.proofs.ended += u64::from(track.state() == State::Unproven);
        if !connection.is_closed() {
            track.record_timeout_reason(now_us, connection.idle_timeout_us());
        }

        // The address of a client without a handshake may be forged, so it gets only one round.
        let change =
            if track.state().is_handshake() { ForwardChange::Ended } else { ForwardChange::Closed };
        // If only its ACKs were lost, such a client is connected and may be waiting for a greeting.
        let client_expects = track.expected_by(CLIENT, connection);

        track.abort(now_us);
        let mut teardowns = self.reset_round(now_us, connection);
        if teardowns[CLIENT].probe.is_some() {
            teardowns[CLIENT].resets[0] = client_expects;
        }
        self.queue_change(connection.id(), change);
        teardowns
    }

    /// Returns whether some aborted connections may not have been sent any RST yet.
    #[inline]
    pub fn owes_resets(&self) -> bool {
        !self.unreset.is_empty()
    }

    /// Returns true unless a connection's client is known to have acknowledged the backend's SYN.
    pub fn lacks_handshake(&self, id: u32) -> bool {
        self.tracks[id as usize].phase.lacks_handshake()
    }

    pub fn next_reset(&mut self) -> Option<u32> {
        self.unreset.find(|&id| self.tracks[id].awaits_first_reset()).map(|id| id as u32)
    }

    /// Records another round of resets, and returns the segments for each endpoint.
    pub(in crate::replica::forwarder) fn reset_round(
        &mut self,
        now_us: u64,
        connection: &ForwardedRef<'_>,
    ) -> [Teardown; 2] {
        let may_be_cookie = self.may_be_cookie(connection);
        let track = &mut self.tracks[connection.id() as usize];
        let Phase::Aborted(aborted) = &mut track.phase else { return [Teardown::default(); 2] };
        aborted.rounds += 1;
        aborted.reset_at = Tick::at(now_us);

        let mut teardowns = [CLIENT, BACKEND].map(|side| track.teardown_for(side, connection));
        if may_be_cookie && let Some(probe) = &mut teardowns[BACKEND].probe {
            probe.seq -= COOKIE_MARGIN;
        }
        // A direct backend cannot confirm.
        track.endpoints[BACKEND].unanswered &= track.sees_backend();
        teardowns
    }

    /// Responds to a segment of an aborted connection like a host without it (RFC 9293 3.10.7.1).
    pub(super) fn reject(&mut self, segment: &Observed, connection: &ForwardedRef<'_>) -> Verdict {
        let Observed { from, flags, seq, ack, .. } = *segment;
        let track = &mut self.tracks[connection.id() as usize];
        let mut verdict = Verdict::from(Disposition::Drop);

        if flags.rst() {
            // Any other RST may be forged, or a reply to a direct backend.
            if seq == track.teardown_ack(from, connection) {
                track.endpoints[from].unanswered = false;
            } else if !track.sees_backend() {
                verdict.disposition = Disposition::Forward;
            }
        } else if flags.ack() {
            verdict.resets[from] = Some(ack);
        } else if flags.syn() && from == CLIENT {
            [verdict.resets[BACKEND], _] = track.teardown_for(BACKEND, connection).resets;
            verdict.disposition = self.replace(connection.id());
        }
        verdict
    }
}

//! Decides what happens to each segment that the [shortcut](Tracker::advance) does not cover.

use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, ForwardedRef, Origin, Shard};
use engine::wire::icmp_error::{IcmpError, IcmpErrorKind};
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;

use super::super::header::{self, Header};
use super::Tracker;
use super::probes::PLACEHOLDER;
use super::state::{Action, Event, State};
use super::track::{BACKEND, CLIENT, Confidence, Observed};
use crate::flow_cache::Progress;

/// How the forwarder must handle a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::forwarder) enum Disposition {
    Forward,
    /// Send the PROXY header first, and then the segment.
    ForwardAfterHeader,
    /// Rewrite the ACK number, because it lies within the PROXY header, which is invisible to the client.
    ForwardWithFirstByteAcked,
    /// Instead of this ACK, send one that directly follows the SYN and carries any PROXY header.
    RepeatHandshake,
    /// Send the PROXY header, and hold the segment until the backend has responded.
    Hold,
    /// Hold the segment until the backups have confirmed the late binding, and then decide again.
    AwaitConfirmation,
    /// Drop the segment, and acknowledge the PROXY header that the node has consumed from its client.
    AcknowledgeHeader,
    Drop,
    /// Queue the SYN for the shard's next step.
    Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::forwarder) struct Verdict {
    pub disposition: Disposition,
    /// The sequence numbers of the RSTs that the node also sends to the client and the backend.
    pub resets: [Option<SeqNumber>; 2],
}

impl From<Disposition> for Verdict {
    fn from(disposition: Disposition) -> Verdict {
        Verdict { disposition, resets: [None; 2] }
    }
}

impl Tracker {
    /// Tracks a segment whose checksums are valid, and decides how to handle it.
    #[inline(never)]
    pub(in crate::replica::forwarder) fn observe(
        &mut self,
        now_us: u64,
        origin: Origin,
        segment: &Segment<'_>,
        shard: &Shard,
    ) -> Verdict {
        let id = origin.id;
        let Some((connection, track)) =
            shard.forwarded().connection(id).zip(self.tracks.get_mut(id as usize))
        else {
            return Disposition::Drop.into();
        };
        if let Some(offload) = &mut self.offload {
            offload.pull(now_us, id, track);
        }

        // The client of a half-open connection that is being removed will receive a RST, or open a
        // new connection. A paused one has no backend.
        let is_client_syn = !origin.from_backend && segment.flags.syn();
        let is_removed = track.state() == State::Vacant
            && (connection.is_half_open() || connection.is_aborted() || connection.is_unproven());
        let is_late_reply = origin.from_backend && connection.pause_us().is_some();
        let is_late_write = !origin.from_backend
            && !segment.payload.is_empty()
            && shard.forwarded().outlasts_its_writer(&connection);

        let observed = Observed::of(origin.from_backend, segment);
        if track.is_older_data(&observed, &connection) {
            return Disposition::Drop.into();
        }

        let verdict = if track.state() == State::Aborted {
            self.reject(&observed, &connection)
        } else if (is_removed || is_late_reply || is_late_write) && !is_client_syn {
            Disposition::Drop.into()
        } else if connection.is_late_bound()
            && let Some(disposition) = self.screen_late_bound(now_us, id, &observed)
        {
            disposition.into()
        } else if self.tracks[id as usize].state() == State::Unproven
            && let Some(verdict) = self.examine(now_us, &observed, segment, &connection)
        {
            verdict
        } else {
            self.decide(now_us, observed, segment, &connection)
        };

        if let Some(offload) = &mut self.offload {
            let track = &mut self.tracks[id as usize];
            offload.push(now_us, id, track, (&connection, connection.offsets()));
        }
        verdict
    }

    #[inline(always)]
    fn decide(
        &mut self,
        now_us: u64,
        mut observed: Observed,
        segment: &Segment<'_>,
        connection: &ForwardedRef<'_>,
    ) -> Verdict {
        if observed.flags.rst() && self.withholds_reset(&observed, connection) {
            return Disposition::Drop.into();
        }

        let id = connection.id();
        let track = &mut self.tracks[id as usize];
        let uploaded = connection.reported().bytes_in.saturating_add_signed(track.bytes[BACKEND]);
        let header = header::classify(&mut observed, connection, uploaded);
        let disposition = match header {
            Header::Forged => return Disposition::Drop.into(),
            Header::Consumed => return Disposition::AcknowledgeHeader.into(),
            Header::Precedes => Disposition::ForwardAfterHeader,
            Header::Unacknowledged => Disposition::ForwardWithFirstByteAcked,
            Header::Absent | Header::Acknowledged => Disposition::Forward,
        };

        let was_probed = track.endpoints[observed.from].unanswered;
        let event = track.observe(now_us, &observed, connection);
        let (state, mut action) = track.state().next(event);
        let has_replied = was_probed && !track.endpoints[observed.from].unanswered;
        let has_taken_header =
            header == Header::Acknowledged && track.endpoints[BACKEND].acked == observed.ack;

        let disposition =
            self.spare_cookie(now_us, &observed, was_probed, connection).unwrap_or(disposition);
        let verdict =
            self.reset_verdict(&observed, event, connection).unwrap_or(disposition.into());

        // If the client still has this connection, a SYN that waits for its end was forged or stale.
        if has_replied && observed.from == CLIENT && state.is_open() {
            self.take_held_syn(id);
        }
        self.set_state(now_us, state, connection);
        if has_taken_header && state.is_open() {
            self.queue_change(id, ForwardChange::HeaderTaken);
        }

        // A RST in reply to a probe must not trigger further probes.
        if action == Action::Verify && was_probed {
            action = Action::Forward;
        }
        self.execute(now_us, action, segment, connection).unwrap_or(verdict)
    }

    /// Executes an action of the state machine. Returns `None` if the segment may be forwarded.
    #[inline(always)]
    fn execute(
        &mut self,
        now_us: u64,
        action: Action,
        segment: &Segment<'_>,
        connection: &ForwardedRef<'_>,
    ) -> Option<Verdict> {
        let id = connection.id();
        let disposition = match action {
            Action::Forward => return None,
            Action::Verify => {
                self.start_verification(now_us, id);
                return None;
            }
            Action::Drop => Disposition::Drop,
            Action::Step if self.tracks[id as usize].sees_backend() => Disposition::Step,
            Action::Step => self.on_direct_syn_retransmit(now_us, connection),
            Action::Replace => self.replace(id),
            Action::Challenge => self.challenge(now_us, segment, connection),
            Action::NextBackend => {
                self.on_refusal(now_us, connection);
                Disposition::Drop
            }
            Action::ClearPort => {
                self.on_port_in_use(id);
                let reset_backend = Some(segment.ack);
                return Some(Verdict {
                    disposition: Disposition::Drop,
                    resets: [None, reset_backend],
                });
            }
        };
        Some(disposition.into())
    }

    /// Tracks the numbers of a packet that the kernel of any node has forwarded.
    pub(in crate::replica::forwarder) fn observe_sample(
        &mut self,
        now_us: u64,
        origin: Origin,
        Progress { acked: ack, sent: end }: Progress,
        connection: &ForwardedRef<'_>,
    ) {
        let Some(track) =
            self.tracks.get_mut(origin.id as usize).filter(|track| track.state().is_open())
        else {
            return;
        };
        let observed =
            Observed { from: origin.from_backend.into(), seq: end, end, ack, flags: Flags::ACK };
        let event = track.observe(now_us, &observed, connection);
        let (state, _) = track.state().next(event);
        self.set_state(now_us, state, connection);
    }

    /// Overrides the verdict for a RST if the receiving endpoint would not accept its sequence number.
    fn reset_verdict(
        &self,
        reset: &Observed,
        event: Event,
        connection: &ForwardedRef<'_>,
    ) -> Option<Verdict> {
        if !reset.flags.rst() {
            return None;
        }
        if reset.seq == PLACEHOLDER {
            return Some(Disposition::Drop.into());
        }

        let track = &self.tracks[connection.id() as usize];
        let expected = track.expected_by(BACKEND, connection);
        if reset.from != CLIENT || event != Event::Reset || expected == Some(reset.seq) {
            return None;
        }

        Some(if track.sees_backend() {
            // The backend may not have received the PROXY header.
            Verdict { disposition: Disposition::Forward, resets: [None, expected] }
        } else {
            // The RST is a reply to a probe. The backend needs none if the client has closed.
            let reset_backend = expected.filter(|_| track.state() != State::HalfClosed);
            Verdict { disposition: Disposition::Drop, resets: [None, reset_backend] }
        })
    }

    /// Removes a connection ahead of the step that processes a new SYN from the same port.
    pub(super) fn replace(&mut self, id: u32) -> Disposition {
        self.take_held_syn(id);
        self.queue_change(id, ForwardChange::Ended);
        Disposition::Step
    }

    /// Handles a SYN from the port of a connection that may still be open at both endpoints.
    fn challenge(
        &mut self,
        now_us: u64,
        syn: &Segment<'_>,
        connection: &ForwardedRef<'_>,
    ) -> Disposition {
        let id = connection.id();
        let track = &mut self.tracks[id as usize];
        let is_direct = !track.sees_backend() && track.state().is_open();
        let is_released = is_direct && track.state() == State::HalfClosed;
        let has_backend = connection.has_available_backend();

        let is_over = track.confidence != Confidence::Adopted
            && (track.backend_seems_closed() || connection.is_sticky());
        if is_released && (is_over || !has_backend) {
            return self.replace(id);
        }

        // A NAT that has reused the port may drop the probes.
        let ignores_probes = track.client_ignores_probes();
        if ignores_probes && (is_released || track.state().is_handshake()) {
            return self.replace(id);
        }

        // A direct backend's RST or FIN bypasses this node, so only the backend knows whether the connection is open.
        // A probe would make the client reset the entry of its NAT.
        let may_judge = if is_released { connection.can_reopen() } else { has_backend };
        if is_direct && (may_judge || ignores_probes) {
            track.await_outcome_of_syn(now_us);
            return Disposition::Forward;
        }

        self.hold_syn(now_us, id, syn);
        self.start_verification(now_us, id);
        Disposition::Drop
    }

    /// Tracks an ICMP error about a packet sent to a backend. Returns whether the error rejects the client's SYN.
    pub fn observe_error(
        &mut self,
        now_us: u64,
        id: u32,
        error: &IcmpError,
        shard: &Shard,
    ) -> bool {
        let (Some(connection), Some(track)) =
            (shard.forwarded().connection(id), self.tracks.get_mut(id as usize))
        else {
            return false;
        };

        let is_about_syn =
            error.seq + 1 + connection.header().len() as u32 == connection.first_byte();
        let is_awaited = track.state().awaits_backend() || track.may_await_backend();
        if !is_about_syn || !is_awaited || matches!(error.kind, IcmpErrorKind::TooBig { .. }) {
            return false;
        }

        if let (state, Action::NextBackend) = track.state().next(Event::Refusal) {
            track.phase.enter(now_us, state);
            self.on_refusal(now_us, &connection);
        }
        true
    }
}

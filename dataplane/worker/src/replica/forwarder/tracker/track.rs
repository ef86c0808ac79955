//! Tracks the sequence numbers of one forwarded connection, and uses them to classify each segment as an [`Event`].
//!
//! Every segment is forwarded, and the endpoints validate it. These numbers affect only the node's view of the state.

use engine::seq::SeqNumber;
use engine::shard::{EndReason, ForwardedRef};
use engine::wire::plain::Plain;
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;

use super::phase::{Handling, Phase, Tick};
use super::probes::QUICK_PROBES;
use super::state::{Event, State};

pub(in crate::replica::forwarder) const CLIENT: usize = 0;
pub(in crate::replica::forwarder) const BACKEND: usize = 1;
/// Upper bound on the number of bytes that a sender can have in flight (RFC 7323 2.3).
pub(super) const MAX_WINDOW: u32 = 1 << 30;
/// Maximum jump in both the sequence and ACK numbers of a direct connection, to allow for packets lost upstream.
const DIRECT_GAP: u32 = 1 << 24;
/// The distance up to which two numbers are presumed to belong to one stream. It exceeds the default windows of common
/// TCP stacks.
const NEAR: u32 = 1 << 24;
/// How much an inherited idle time may fall short, given the reports' interval and the failover.
const UNLOGGED_US: u64 = 3_000_000;
pub(super) const UNKNOWN: SeqNumber = SeqNumber(0);

/// The fields of a segment that the tracker needs.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica::forwarder) struct Observed {
    /// The sender: [`CLIENT`] or [`BACKEND`].
    pub from: usize,
    pub seq: SeqNumber,
    /// The sequence number that follows the segment.
    pub end: SeqNumber,
    pub ack: SeqNumber,
    pub flags: Flags,
}

impl Observed {
    pub fn of(from_backend: bool, segment: &Segment<'_>) -> Observed {
        let Segment { seq, ack, flags, .. } = *segment;
        Observed { from: from_backend.into(), seq, end: seq + segment.len_seq(), ack, flags }
    }
}

/// The fields of a common-case segment that the shortcut needs.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica::forwarder) struct Extent {
    pub seq: SeqNumber,
    pub ack: SeqNumber,
    pub len: u32,
    pub is_fin: bool,
}

impl Extent {
    #[inline(always)]
    pub fn of(segment: &Plain<'_>) -> Extent {
        let len = segment.payload.len() as u32;
        Extent { seq: segment.seq(), ack: segment.ack(), len, is_fin: segment.fin() }
    }
}

/// The tracked state of one endpoint of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EndpointState {
    /// The highest ACK number sent. A direct backend is assumed to acknowledge everything that the client sends.
    pub acked: SeqNumber,
    /// The sequence number after the highest one sent.
    pub sent: SeqNumber,
    /// The sequence number after the endpoint's FIN, or after the presumed FIN of a direct backend.
    fin: SeqNumber,
    has_fin: bool,
    /// `acked` and `sent` were taken from the endpoint's own segments rather than from the log.
    pub seen: bool,
    /// The endpoint has not shown that it still has the connection since it was probed.
    pub unanswered: bool,
    pub reset: Reset,
}

/// Whether an endpoint has sent an inexact RST that may still be genuine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reset {
    #[default]
    None,
    /// The RST was a reply to a probe.
    Reply,
    Unsolicited,
}

/// How reliable the tracked sequence numbers are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Confidence {
    /// The numbers have been tracked continuously since the handshake.
    #[default]
    Complete,
    /// Each segment overwrites the numbers until the two endpoints agree.
    Learning,
    /// The numbers were learned mid-stream, so an endpoint may acknowledge data that this node has not seen.
    Learned,
    /// The numbers of a direct connection have followed a new SYN, which only the backend could validate. A blind attacker
    /// may have chosen them, so they follow every jump, and no segment removes the connection. It ends in silence.
    Adopted,
}

/// Which packets of a connection the tracker sees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Sight {
    #[default]
    BothDirections,
    /// The backend responds directly to the client.
    ClientOnly,
    /// Only [samples](super::super::mirror) and a few packets, late and in any order.
    Samples,
}

impl Sight {
    fn of(connection: &ForwardedRef<'_>) -> Sight {
        if connection.is_direct() { Sight::ClientOnly } else { Sight::BothDirections }
    }
}

/// The tracking state of one connection. It occupies exactly one cache line.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(64))]
pub(super) struct Track {
    pub endpoints: [EndpointState; 2],
    /// Bytes that each endpoint has acknowledged since the last report. The counts can be negative while learning.
    pub bytes: [i64; 2],
    pub phase: Phase,
    pub sight: Sight,
    pub confidence: Confidence,
    /// The connection was opened on another node, which may have seen its FINs.
    pub inherited: bool,
    /// Number of quick probes that remain to be sent.
    pub quick_left: u8,
    /// The reason why the connection is ending. Cleared once it has been reported.
    pub reason: EndReason,
}

const _: () = assert!(size_of::<Track>() == 64);

/// Returns whether `number` is in the inclusive range from `first` to `last`.
#[inline(always)]
pub(in crate::replica::forwarder) fn between(
    number: SeqNumber,
    first: SeqNumber,
    last: SeqNumber,
) -> bool {
    number.0.wrapping_sub(first.0) <= last.0.wrapping_sub(first.0)
}

pub(super) fn is_near(one: SeqNumber, other: SeqNumber) -> bool {
    (one - other).unsigned_abs() <= NEAR
}

impl Track {
    /// Creates the state for a SYN that was just sent to a backend. `sent` is the sequence number after the SYN.
    pub fn opened(now_us: u64, connection: &ForwardedRef<'_>, sent: SeqNumber) -> Track {
        let sight = Sight::of(connection);
        let state = if sight == Sight::ClientOnly { State::SynReceived } else { State::SynSent };

        let mut track = Track { phase: Phase::new(now_us, state), sight, ..Track::default() };
        track.endpoints[CLIENT].sent = sent;
        track.endpoints[BACKEND].acked = connection.first_byte();
        track
    }

    /// Creates the state for a connection that was just bound late. `sent` follows the client's last byte.
    pub fn bound(connection: &ForwardedRef<'_>, sent: SeqNumber) -> Track {
        let acked = connection.reported().acked;
        let endpoint =
            |acked, sent| EndpointState { acked, sent, seen: true, ..EndpointState::default() };
        Track {
            endpoints: [endpoint(acked[CLIENT], sent), endpoint(acked[BACKEND], acked[CLIENT])],
            phase: Phase::Binding,
            ..Track::default()
        }
    }

    /// Reconstructs a connection's state from what the previous primary has logged.
    pub fn inherited(now_us: u64, idle_us: u64, connection: &ForwardedRef<'_>) -> Track {
        let sight = Sight::of(connection);
        let logged = connection.reported();
        // A direct connection that was closed without a logged reason may still be in use.
        let is_released = sight == Sight::ClientOnly && connection.is_closed();
        let reason =
            if is_released { logged.reason.or(EndReason::ClientClosed) } else { logged.reason };
        let closer = [EndReason::ClientClosed, EndReason::BackendClosed]
            .iter()
            .position(|own| *own == reason);
        let state = match closer {
            Some(CLIENT) if sight == Sight::ClientOnly => State::HalfClosed,
            _ if connection.is_closed() => State::Closed,
            _ if connection.pause_us().is_some() => State::Refused,
            _ if connection.is_half_open() && connection.is_late_bound() => State::Binding,
            _ if connection.is_half_open() => State::Uncertain,
            Some(_) => State::HalfClosed,
            None => State::Established,
        };

        // Nothing is known to be in flight, so each endpoint has sent what the other acknowledged.
        let mut acked = logged.acked;
        if acked[BACKEND] == UNKNOWN {
            acked[BACKEND] = connection.first_byte();
        }
        let mut endpoints = [CLIENT, BACKEND].map(|side| EndpointState {
            acked: acked[side],
            sent: acked[1 - side],
            ..EndpointState::default()
        });
        if let Some(closer) = closer {
            endpoints[closer].has_fin = true;
            endpoints[closer].fin = endpoints[closer].sent;
        }

        let mut phase = Phase::new(now_us, state);
        if let Phase::Open(open) = &mut phase {
            open.active_at = Tick::ago(now_us, idle_us);
            // The previous primary has probed a silent connection once per keepalive period.
            let in_period_us = idle_us % connection.keepalive().idle_us.max(1);
            open.probed_at = Tick::ago(now_us, in_period_us + UNLOGGED_US);
        }

        let mut track = Track {
            endpoints,
            phase,
            sight,
            confidence: Confidence::Learning,
            inherited: true,
            // Without a probe, a silent client whose handshake was not logged would time out.
            quick_left: if state == State::Uncertain { QUICK_PROBES } else { 0 },
            ..Track::default()
        };
        if connection.is_aborted() {
            track.abort(now_us);
        }
        track
    }

    /// Returns whether this is an inherited connection on which an endpoint has sent nothing yet.
    pub fn is_unverified(&self) -> bool {
        self.inherited && self.state().is_open() && self.endpoints.iter().any(|end| !end.seen)
    }

    #[inline(always)]
    pub fn state(&self) -> State {
        self.phase.state()
    }

    #[inline(always)]
    pub fn sees_backend(&self) -> bool {
        self.sight != Sight::ClientOnly
    }

    /// Records that a direct backend has got a new SYN. The client's next segment shows which connection exists now.
    pub fn await_outcome_of_syn(&mut self, now_us: u64) {
        if self.confidence != Confidence::Adopted {
            self.confidence = Confidence::Learning;
        }
        self.inherited = false;
        self.phase.set_handling(Handling::Reopening);
        self.phase.record_activity(now_us);

        // The client would reset a probe with the old numbers, and so end the new connection.
        self.record_reply(CLIENT);
        self.quick_left = 0;
    }

    /// Records that the kernels of all nodes forward the connection from now on.
    pub fn start_sampling(&mut self) {
        self.sight = Sight::Samples;
        self.confidence = Confidence::Learned;
    }

    /// The shortcut: tracks a segment that merely continues the stream. Returns false, with no
    /// effect, for any other.
    ///
    /// The checksum is not verified, so if both directions are visible, no number advances beyond the data seen.
    #[inline(always)]
    pub fn advance(&mut self, now_us: u64, from_backend: bool, segment: Extent) -> bool {
        if !self.phase.has_shortcut() || segment.is_fin {
            return false;
        }
        if !self.sees_backend() {
            return self.advance_client_only(now_us, segment);
        }

        let from = usize::from(from_backend);
        let sender = self.endpoints[from];
        let receiver = self.endpoints[usize::from(!from_backend)];
        let ack = segment.ack;
        if !between(ack, sender.acked, receiver.sent)
            || !between(segment.seq, receiver.acked, sender.sent)
        {
            return false;
        }

        let sent = sender.sent.max(segment.seq + segment.len);
        if ack != sender.acked || sent != sender.sent {
            self.phase.record_activity(now_us);
            self.bytes[from] += i64::from(ack.0.wrapping_sub(sender.acked.0));
            self.endpoints[from].acked = ack;
            self.endpoints[from].sent = sent;
        }
        true
    }

    #[inline(always)]
    fn advance_client_only(&mut self, now_us: u64, segment: Extent) -> bool {
        if segment.seq != self.endpoints[CLIENT].sent {
            return false;
        }

        let newly_acked = segment.ack - self.endpoints[CLIENT].acked;
        let len = segment.len;
        if newly_acked != 0 || len != 0 {
            self.phase.record_activity(now_us);
            self.endpoints[CLIENT].acked = segment.ack;
            self.endpoints[CLIENT].sent = segment.seq + len;
            self.endpoints[BACKEND].acked = segment.seq + len;
            self.bytes[CLIENT] += i64::from(newly_acked);
            self.bytes[BACKEND] += i64::from(len);
        }
        true
    }

    /// Updates the tracked numbers from a verified segment, and returns the resulting event.
    pub fn observe(
        &mut self,
        now_us: u64,
        segment: &Observed,
        connection: &ForwardedRef<'_>,
    ) -> Event {
        let Observed { from, flags, .. } = *segment;
        if from == CLIENT && flags.syn() && !flags.ack() && !flags.rst() {
            let is_same = segment.seq + 1 == connection.first_byte();
            return if is_same { Event::Syn } else { Event::NewSyn };
        }
        if self.state() == State::Vacant {
            return Event::Other;
        }

        if let Some(event) = self.observe_handshake(segment, connection) {
            event
        } else if flags.rst() && self.confidence == Confidence::Adopted {
            self.release()
        } else if flags.rst() {
            self.observe_reset(segment, connection)
        } else if flags.ack() && !flags.syn() && !self.state().awaits_backend() {
            self.observe_stream(now_us, segment)
        } else {
            Event::Other
        }
    }

    /// Tracks a segment that carries data, a FIN or just an acknowledgment.
    fn observe_stream(&mut self, now_us: u64, segment: &Observed) -> Event {
        let from = segment.from;
        if !self.needs_another_probe(segment) {
            self.record_reply(from);
        }

        let fins_acked = self.fins_acked();
        let before = self.endpoints[from];

        let plausible = match self.sight {
            Sight::BothDirections if self.confidence == Confidence::Learning => self.learn(segment),
            Sight::BothDirections => self.follow(segment),
            Sight::ClientOnly => self.follow_direct(segment),
            Sight::Samples => self.follow_samples(segment),
        };
        if plausible && self.phase.is_reopening() {
            self.phase.set_handling(Handling::Full);
        }
        let has_unseen_jump = !plausible && !self.sees_backend();
        self.track_fins(segment, !has_unseen_jump, fins_acked);

        // Only the client's ACK completes the handshake.
        if self.state().is_handshake() && !(plausible && from == CLIENT) {
            return Event::Other;
        }

        // Retransmissions do not count as activity, because they continue after the other endpoint
        // has disappeared. While the numbers are being learned, they look like new data.
        let has_new_data = segment.end != segment.seq
            && segment.end.gt(before.sent)
            && self.confidence != Confidence::Learning;
        if has_new_data || self.endpoints[from].acked != before.acked || has_unseen_jump {
            self.phase.record_activity(now_us);
        }

        match self.fins_acked() {
            [false, false] => Event::Open,
            [true, true] => Event::BothFinsAcked,
            _ => Event::OneFinAcked,
        }
    }

    /// Classifies the backend's reply to the client's SYN. Returns `None` for any other segment.
    fn observe_handshake(
        &mut self,
        segment: &Observed,
        connection: &ForwardedRef<'_>,
    ) -> Option<Event> {
        let Observed { from, flags, ack, .. } = *segment;
        if from != BACKEND || !self.state().is_handshake() {
            return None;
        }

        // The ACK must be acceptable as defined in RFC 9293 3.10.7.3.
        let acks_syn =
            flags.ack() && between(ack, connection.first_byte(), self.endpoints[CLIENT].sent);
        let awaited = self.state().awaits_backend();
        if flags.rst() {
            return match acks_syn && (awaited || self.may_await_backend()) {
                true => Some(Event::Refusal),
                false => awaited.then_some(Event::Other),
            };
        }
        if !(acks_syn && flags.syn()) {
            // A backend that has this connection replies to a repeated SYN with a bare ACK (RFC 5961 4.2), which can
            // overtake its SYN-ACK.
            let is_old = flags.ack() && !acks_syn;
            return awaited.then_some(if is_old { Event::OldAck } else { Event::Other });
        }

        let is_other = !awaited && self.endpoints[CLIENT].acked != segment.seq + 1;
        if is_other {
            // With SYN cookies, each SYN gets a different SYN-ACK, and the client may have accepted either one.
            self.confidence = Confidence::Learning;
        }
        if awaited || is_other {
            self.bytes[BACKEND] += i64::from(ack - self.endpoints[BACKEND].acked);
            self.endpoints[CLIENT].acked = segment.seq + 1;
            self.endpoints[BACKEND] = EndpointState {
                acked: ack,
                sent: segment.end,
                seen: true,
                ..EndpointState::default()
            };
        }
        Some(if is_other { Event::OtherSynAck } else { Event::SynAck })
    }

    /// Returns whether this is an inherited handshake in which neither endpoint has been seen to send more than a SYN.
    pub fn may_await_backend(&self) -> bool {
        self.state() == State::Uncertain
            && !self.endpoints[CLIENT].seen
            && !self.endpoints[BACKEND].seen
    }

    /// Treats a direct client's RST like a FIN, so that the connection stops counting, but is still forwarded.
    fn release(&mut self) -> Event {
        self.endpoints[CLIENT].has_fin = true;
        self.endpoints[CLIENT].fin = self.endpoints[BACKEND].acked;
        // After any other reason, the next primary would remove the connection.
        self.reason = EndReason::ClientClosed;
        Event::OneFinAcked
    }

    fn observe_reset(&mut self, segment: &Observed, connection: &ForwardedRef<'_>) -> Event {
        let from = segment.from;
        let seq = segment.seq;
        let sender = self.endpoints[from];
        let receiver = self.endpoints[1 - from];
        let is_complete = self.confidence == Confidence::Complete;

        let is_proof = if !self.sees_backend() {
            is_complete && seq == receiver.acked
                || sender.unanswered && seq == self.probe_ack(from, connection)
        } else {
            // With data in flight, the receiver may expect a later number and ignore the RST.
            let is_exact = (is_complete || receiver.seen) && seq == receiver.acked;
            let is_idle = (is_complete || sender.seen) && sender.sent == seq;
            // In SYN-RECEIVED, a backend rejects a probe but keeps the connection (RFC 9293 3.10.7.4).
            let may_be_half_open = from == BACKEND && self.may_await_backend();
            // A firewall may reject a probe with stale sequence numbers, so a single such reply proves nothing.
            let both_reject = seq == self.probe_ack(from, connection)
                && receiver.reset != Reset::None
                && receiver.unanswered
                && !may_be_half_open;
            is_exact && is_idle || sender.unanswered && (is_exact || both_reject)
        };
        if !is_proof && self.state().awaits_backend() {
            return Event::Other;
        }

        // If both endpoints send a RST, the second may merely be a reaction to the first.
        if !sender.unanswered && receiver.reset != Reset::Unsolicited {
            self.endpoints[from].reset = Reset::Unsolicited;
        } else if sender.reset == Reset::None {
            self.endpoints[from].reset = Reset::Reply;
        }
        if !is_proof {
            return Event::InexactReset;
        }

        let unsolicited = self.endpoints.iter().position(|end| end.reset == Reset::Unsolicited);
        let unseen_close =
            self.inherited || !self.sees_backend() && self.state() == State::HalfClosed;
        self.reason = self.reason.or(match unsolicited {
            None if unseen_close => EndReason::Closed,
            _ => [EndReason::ClientReset, EndReason::BackendReset][unsolicited.unwrap_or(from)],
        });
        Event::Reset
    }

    /// Tracks a segment. Returns whether it acknowledges data that the peer has sent, which a blind attacker cannot do.
    fn follow(&mut self, segment: &Observed) -> bool {
        let from = segment.from;
        let to = 1 - segment.from;
        let sender = self.endpoints[from];
        let receiver = self.endpoints[to];
        if segment.end.in_window(receiver.acked, MAX_WINDOW) {
            self.endpoints[from].sent = sender.sent.max(segment.end);
        }
        let acks_unseen_data = self.confidence == Confidence::Learned
            && between(segment.seq, receiver.acked, sender.sent)
            && segment.ack.in_window(sender.acked, MAX_WINDOW);
        let plausible = acks_unseen_data || between(segment.ack, sender.acked, receiver.sent);
        if plausible {
            self.acknowledge(from, segment.ack);
            self.endpoints[to].sent = receiver.sent.max(segment.ack);
        }
        plausible
    }

    /// Tracks a segment although both numbers may have jumped. An ACK becomes final only once the data has been seen too,
    /// so the next genuine one corrects a forged one.
    fn follow_samples(&mut self, segment: &Observed) -> bool {
        let from = segment.from;
        let sender = self.endpoints[from];
        let receiver = self.endpoints[1 - from];
        let settled = if receiver.seen { sender.acked.min(receiver.sent) } else { sender.acked };
        let plausible = !sender.seen || segment.ack.ge(settled);
        if !sender.seen || segment.end.gt(sender.sent) {
            self.endpoints[from].sent = segment.end;
        }
        if plausible {
            self.acknowledge(from, segment.ack);
        }
        plausible
    }

    fn learn(&mut self, segment: &Observed) -> bool {
        let from = segment.from;
        let to = 1 - segment.from;
        if from == CLIENT && self.backend_has_sent_only_syns() {
            // The ACK identifies the SYN-ACK that the client has accepted, and covers no data.
            self.endpoints[CLIENT].acked = segment.ack;
            self.endpoints[BACKEND].sent = segment.ack;
        }

        let receiver = self.endpoints[to];
        self.acknowledge(from, segment.ack);
        self.endpoints[from].sent = segment.end;
        if receiver.seen && (segment.seq == receiver.acked || segment.ack == receiver.sent) {
            self.confidence = Confidence::Learned;
            self.endpoints[from].sent = segment.end.max(receiver.acked);
            self.endpoints[to].sent = receiver.sent.max(segment.ack);
        }
        true
    }

    fn backend_has_sent_only_syns(&self) -> bool {
        let backend = self.endpoints[BACKEND];
        self.state().is_handshake() && backend.seen && backend.sent == self.endpoints[CLIENT].acked
    }

    /// Tracks a direct connection. Only client segments are visible, so their SEQ or ACK number must be continuous.
    fn follow_direct(&mut self, segment: &Observed) -> bool {
        let EndpointState { acked, sent, .. } = self.endpoints[CLIENT];
        let continues = between(segment.seq, self.endpoints[BACKEND].acked, sent)
            || segment.end == sent
            || segment.ack == acked;
        let is_near = segment.seq.in_window(sent, DIRECT_GAP)
            && (acked == UNKNOWN || segment.ack.in_window(acked, DIRECT_GAP));
        let is_learning = self.confidence == Confidence::Learning;
        let is_adopted = self.confidence == Confidence::Adopted;
        let is_delayed =
            sent.in_window(segment.seq, DIRECT_GAP) && acked.in_window(segment.ack, DIRECT_GAP);
        let jumps = !continues && (is_learning || is_adopted && !is_near && !is_delayed);
        if !(continues || is_near || jumps) {
            return false;
        }

        if jumps && !self.inherited {
            // A new connection has replaced the one that these numbers belong to.
            self.endpoints = Default::default();
            self.reason = EndReason::default();
            self.confidence = Confidence::Adopted;
        } else if !continues && !is_adopted {
            self.confidence = Confidence::Learned;
        } else if is_learning {
            self.confidence = Confidence::Complete;
        }

        // The ACK number cannot be validated, so use the latest one.
        if segment.ack != acked {
            self.endpoints[BACKEND].fin =
                if segment.ack == acked + 1 { segment.ack } else { UNKNOWN };
        }
        let delivered = self.endpoints[BACKEND].acked;
        self.endpoints[CLIENT].sent = if jumps { segment.end } else { delivered.max(segment.end) };
        self.acknowledge(CLIENT, segment.ack);
        self.acknowledge(BACKEND, self.endpoints[CLIENT].sent);
        true
    }

    fn acknowledge(&mut self, side: usize, ack: SeqNumber) {
        let end = &mut self.endpoints[side];
        if end.acked != UNKNOWN {
            self.bytes[side] += i64::from(ack - end.acked);
        }
        (end.acked, end.seen) = (ack, true);
    }

    /// Returns whether each endpoint's FIN has been acknowledged.
    fn fins_acked(&self) -> [bool; 2] {
        [CLIENT, BACKEND].map(|side| {
            self.endpoints[side].has_fin
                && self.endpoints[side].fin == self.endpoints[1 - side].acked
        })
    }

    fn track_fins(&mut self, segment: &Observed, may_close: bool, before: [bool; 2]) {
        let from = segment.from;
        let is_final = before[from] && self.confidence != Confidence::Adopted;
        if segment.flags.fin() && may_close && !is_final {
            (self.endpoints[from].has_fin, self.endpoints[from].fin) = (true, segment.end);
        }
        let now = self.fins_acked();
        for (side, reason) in
            [(CLIENT, EndReason::ClientClosed), (BACKEND, EndReason::BackendClosed)]
        {
            let receiver = self.endpoints[1 - side];
            // If the stream continues beyond a FIN, that FIN was forged or stale.
            self.endpoints[side].has_fin &=
                !(receiver.seen && receiver.acked.gt(self.endpoints[side].fin));
            // A FIN consumes a sequence number, but must not be counted as a byte.
            self.bytes[1 - side] -= i64::from(now[side]) - i64::from(before[side]);
            if now[side] && !before[side] {
                self.reason = self.reason.or(reason);
            }
        }
    }

    /// Returns whether a direct client's last ACK advanced by exactly one, which usually indicates the backend's FIN.
    pub fn backend_seems_closed(&self) -> bool {
        self.endpoints[BACKEND].fin == self.endpoints[CLIENT].acked
    }

    /// Returns whether the connection's state allows the shortcut and the fast path.
    pub fn is_steady(&self) -> bool {
        let acked = self.fins_acked();
        let is_settled = |side: usize| {
            !self.endpoints[side].unanswered && self.endpoints[side].has_fin == acked[side]
        };
        (self.state() == State::Established
            || self.state() == State::HalfClosed && self.sees_backend())
            && self.confidence != Confidence::Learning
            && is_settled(CLIENT)
            && is_settled(BACKEND)
    }
}

//! The timers of a forwarded connection, and the probes that test whether its endpoints still have the connection.
//!
//! A probe is an ACK whose sequence number is one too low, so the endpoint must reply (RFC 9293 3.10.7.4). Quick probes
//! verify a connection whose state is uncertain. Only unanswered keepalive probes prove that an endpoint is gone.

use engine::seq::SeqNumber;
use engine::settings::Keepalive;
use engine::shard::{EndReason, ForwardedRef, Shard};

use super::super::mirror::PASS_US;
use super::phase::{Open, Opening, Phase, Tick};
use super::state::State;
use super::track::{BACKEND, CLIENT, MAX_WINDOW, Observed, Reset, Sight, Track, UNKNOWN};

pub(super) const QUICK_PROBES: u8 = 3;
/// Interval between two quick probes. Linux replies to at most one probe per 500 ms.
pub(super) const QUICK_INTERVAL_US: u64 = 600_000;
/// Idle time after which a direct connection is probed if its service or backend is near a limit.
const SUSPECT_US: u64 = 50_000;
/// Number of final probes before a reset that carry an unconfirmed ACK. Some TCP stacks and firewalls drop old ACKs.
const LAST_PROBES: u8 = 2;
/// The handshake timeout. It exceeds the 63 s for which Linux retransmits a SYN-ACK.
const HANDSHAKE_US: u64 = 65_000_000;
/// The time after which a handshake is verified if it occupies a scarce connection slot.
const STALLED_US: u64 = 1_000_000;
/// Handshake timeout for direct connections. By then, the backend has retransmitted its SYN-ACK three times.
const DIRECT_HANDSHAKE_US: u64 = 10_000_000;
/// Linux replies to probes for 60 s in TIME-WAIT, and each probe restarts that timer.
const TIME_WAIT_US: u64 = 65_000_000;
/// Idle time after which a direct connection that the client has closed may be evicted from a full table.
const EVICTION_US: u64 = 2_000_000;
/// Replaces an unknown sequence or ACK number in a probe. In the rare case that the endpoint expects this value, it
/// ignores the probe.
pub(super) const PLACEHOLDER: SeqNumber = SeqNumber(0x8000_5a5a);

/// An action that is due for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::forwarder) enum Notice {
    QuickProbe,
    Keepalive,
    /// End the connection, because it has timed out.
    Abort,
    /// Reset the endpoints of an aborted connection.
    Reset,
    /// Remove the connection without sending anything.
    Expire,
    /// Retransmit the client's SYN.
    Syn,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::forwarder) struct Probe {
    pub seq: SeqNumber,
    pub ack: SeqNumber,
    /// Also send a probe with timestamps, for endpoints that drop segments without them (RFC 7323 3.2). The value does
    /// not matter, because the timestamp of an out-of-window segment is not recorded (RFC 7323 5.3).
    pub also_with_timestamps: bool,
}

impl Track {
    /// Returns the notice that is due for the connection, if any.
    pub fn due(&self, now_us: u64, id: u32, shard: &Shard) -> Option<Notice> {
        match &self.phase {
            Phase::Vacant | Phase::Binding | Phase::Closed { .. } => None,
            Phase::Aborted(aborted) => self.due_while_aborted(now_us, aborted),
            Phase::Unproven(unproven) => {
                self.due_while_unproven(now_us, unproven, &shard.forwarded().connection(id)?)
            }
            Phase::Opening(opening) => {
                self.due_while_opening(now_us, opening, &shard.forwarded().connection(id)?)
            }
            Phase::Open(open) if open.probed_at.age_us(now_us) < QUICK_INTERVAL_US => None,
            Phase::Open(_) if self.may_be_in_syn_sent(now_us) => None,
            Phase::Open(_) if self.quick_left > 0 => Some(Notice::QuickProbe),
            Phase::Open(open) if open.active_at.age_us(now_us) < SUSPECT_US => None,
            Phase::Open(open) => {
                self.due_while_silent(now_us, open, &shard.forwarded().connection(id)?, shard)
            }
        }
    }

    /// Returns whether a direct client may be opening a new connection. It would reject a probe for the old one, which
    /// would remove the entry that the new one needs.
    fn may_be_in_syn_sent(&self, now_us: u64) -> bool {
        self.phase.is_reopening() && self.phase.idle_us(now_us) < DIRECT_HANDSHAKE_US
    }

    fn due_while_opening(
        &self,
        now_us: u64,
        opening: &Opening,
        connection: &ForwardedRef<'_>,
    ) -> Option<Notice> {
        let waited_us = opening.waiting_since.age_us(now_us);
        if waited_us < QUICK_INTERVAL_US {
            return None;
        }
        if self.quick_left > 0 && !opening.state.awaits_backend() {
            return Some(Notice::QuickProbe);
        }

        if !self.sees_backend() {
            let silent_us = waited_us.min(opening.syn_at.age_us(now_us));
            return (silent_us > DIRECT_HANDSHAKE_US).then_some(Notice::Expire);
        }
        if waited_us > connection.connect_timeout_us() + HANDSHAKE_US {
            return Some(Notice::Abort);
        }
        if opening.state.awaits_backend() {
            return None;
        }

        // A client that has ignored the SYN-ACK and all probes gives way to those that can connect.
        if self.endpoints[CLIENT].unanswered {
            return connection.is_at_a_limit().then_some(Notice::Abort);
        }
        let is_stalled = waited_us > STALLED_US && opening.syn_at.age_us(now_us) < HANDSHAKE_US;
        (is_stalled && connection.is_near_a_limit()).then_some(Notice::QuickProbe)
    }

    fn due_while_silent(
        &self,
        now_us: u64,
        open: &Open,
        connection: &ForwardedRef<'_>,
        shard: &Shard,
    ) -> Option<Notice> {
        let silent_us = open.active_at.age_us(now_us);
        let probed_us = open.probed_at.age_us(now_us);

        // A direct backend's FIN or RST bypasses this node, but its client then rejects a probe.
        let may_have_ended = !self.sees_backend() && probed_us > silent_us;
        if may_have_ended && !open.is_half_closed && connection.is_near_a_limit() {
            return Some(Notice::QuickProbe);
        }
        if silent_us < QUICK_INTERVAL_US {
            return None;
        }

        if let Some(max_us) = connection.idle_timeout_us().filter(|max_us| silent_us > *max_us) {
            // A sample may have been lost, but the replies to a probe reveal any progress.
            return match self.sight {
                Sight::Samples if probed_us > silent_us - max_us => Some(Notice::QuickProbe),
                Sight::Samples if probed_us < PASS_US + QUICK_INTERVAL_US => None,
                _ => Some(Notice::Abort),
            };
        }

        // Only this node can retransmit the PROXY header, which it does when the client replies.
        let lacks_header = connection.introduced_at().is_some();
        if lacks_header && silent_us < HANDSHAKE_US && open.unanswered_keepalives == 0 {
            return Some(Notice::QuickProbe);
        }

        let mut keepalive = connection.keepalive();
        if open.is_half_closed && !self.sees_backend() {
            if silent_us > EVICTION_US && self.should_evict(shard) {
                return Some(Notice::Expire);
            }
            if may_have_ended && !self.backend_seems_closed() {
                return Some(Notice::QuickProbe);
            }
            keepalive.idle_us = TIME_WAIT_US;
        }
        self.keepalive_due(now_us, open, &keepalive)
    }

    fn keepalive_due(&self, now_us: u64, open: &Open, keepalive: &Keepalive) -> Option<Notice> {
        let probed_us = open.probed_at.age_us(now_us);
        if open.unanswered_keepalives > 0 {
            let is_gone = open.unanswered_keepalives >= keepalive.probes;
            let notice = if is_gone { Notice::Abort } else { Notice::Keepalive };
            return (probed_us >= keepalive.interval_us).then_some(notice);
        }

        // Probes would keep a closed connection alive if all replies came from TIME-WAIT. That takes
        // a simultaneous close that was not logged, or a backend whose replies bypass this node.
        let may_be_in_time_wait = self.inherited && (open.is_half_closed || !self.sees_backend());
        let min_us = if may_be_in_time_wait { TIME_WAIT_US } else { 0 };
        let quiet_us = probed_us.min(open.active_at.age_us(now_us));
        (quiet_us >= keepalive.idle_us.max(min_us)).then_some(Notice::Keepalive)
    }

    /// Returns whether to evict a direct connection that the client has closed. Connections that the backend also seems
    /// to have closed are evicted first.
    fn should_evict(&self, shard: &Shard) -> bool {
        let eighths = 8 * shard.forwarded().count() / shard.forwarded().entries().1.max(1);
        eighths >= if self.backend_seems_closed() { 4 } else { 7 }
    }

    /// Starts verifying the connection with quick probes. Returns whether the first probe is due now.
    pub fn start_quick_probes(&mut self, now_us: u64) -> bool {
        if self.quick_left == 0 {
            self.quick_left = QUICK_PROBES;
        }

        let was_just_probed = matches!(
            self.phase,
            Phase::Open(open) if open.probed_at.age_us(now_us) < QUICK_INTERVAL_US
        );
        self.quick_left == QUICK_PROBES && !was_just_probed && !self.may_be_in_syn_sent(now_us)
    }

    /// Verifies the connection unless it ends within the interval between two quick probes.
    pub fn verify_soon(&mut self, now_us: u64) {
        if let Phase::Open(open) = &mut self.phase {
            open.probed_at = Tick::at(now_us);
            self.quick_left = QUICK_PROBES;
        }
    }

    /// Returns whether the client has failed to reply to a probe in time.
    pub fn client_ignores_probes(&self) -> bool {
        self.endpoints[CLIENT].unanswered && self.quick_left + 2 <= QUICK_PROBES
    }

    /// Returns whether a reply may acknowledge a FIN that only the previous primary saw. It would
    /// then close the other endpoint, which may already have replied from LAST-ACK.
    pub fn needs_another_probe(&self, reply: &Observed) -> bool {
        let sender = self.endpoints[reply.from];
        let is_audited = self.quick_left > 0 && self.is_unverified() && self.sees_backend();

        is_audited && !sender.seen && reply.seq == reply.end && reply.ack != sender.acked
    }

    /// Records that an endpoint has sent a segment that proves it still has the connection.
    pub fn record_reply(&mut self, side: usize) {
        if !std::mem::take(&mut self.endpoints[side].unanswered) {
            return;
        }
        self.endpoints[side].reset = Reset::None;
        let other = self.endpoints[1 - side];
        if !other.unanswered {
            if let Phase::Open(open) = &mut self.phase {
                open.unanswered_keepalives = 0;
            }
            if other.reset == Reset::None {
                self.quick_left = 0;
            }
        }
    }

    /// Records that the endpoints are being probed, and returns their probes.
    pub fn probe(
        &mut self,
        now_us: u64,
        notice: Notice,
        may_probe_backend: bool,
        connection: &ForwardedRef<'_>,
    ) -> [Option<Probe>; 2] {
        match &mut self.phase {
            Phase::Opening(opening) if !opening.state.awaits_backend() => {
                opening.waiting_since = Tick::at(now_us);
                // A handshake can be aborted if its client is silent, so one probe is not enough.
                self.start_quick_probes(now_us);
            }
            Phase::Open(open) => {
                // After a lost sample, a client may ignore the probe's stale ACK, and only the
                // backend's reply would correct it.
                let may_be_ignored = self.sight == Sight::Samples
                    && !may_probe_backend
                    && connection.introduced_at().is_none();
                open.unanswered_keepalives +=
                    u8::from(notice == Notice::Keepalive && !may_be_ignored);
                open.probed_at = Tick::at(now_us);
                self.phase.set_shortcut(false);
            }
            Phase::Unproven(_) => return self.request_proof(now_us, connection),
            _ => return [None; 2],
        }
        if notice != Notice::Keepalive {
            self.quick_left = self.quick_left.saturating_sub(1);
        } else if !self.is_unverified() {
            self.inherited = false;
        }

        // A direct backend that has closed would reply with a RST, which would end the client's
        // TIME-WAIT.
        let probes_backend = may_probe_backend
            && self.state() != State::SynReceived
            && (self.sees_backend() || self.state() == State::Established);
        let probes = [
            Some(self.probe_for(CLIENT, connection)),
            probes_backend.then(|| self.probe_for(BACKEND, connection)),
        ];
        self.endpoints[CLIENT].unanswered = true;
        self.endpoints[BACKEND].unanswered = probes_backend && self.sees_backend();
        probes
    }

    pub fn probe_for(&self, side: usize, connection: &ForwardedRef<'_>) -> Probe {
        let seq = self.expected_by(side, connection).map_or(PLACEHOLDER, |expected| expected - 1);
        let ack = self.probe_ack(side, connection);
        Probe { seq, ack, also_with_timestamps: self.endpoints[side].unanswered }
    }

    /// Returns a lower bound on the next sequence number that an endpoint expects, or `None` if it is unknown.
    pub fn expected_by(&self, side: usize, connection: &ForwardedRef<'_>) -> Option<SeqNumber> {
        let acked = Some(self.endpoints[side].acked).filter(|acked| *acked != UNKNOWN)?;
        let lacks_header = side == BACKEND && acked == connection.first_byte();
        Some(acked - if lacks_header { connection.header().len() as u32 } else { 0 })
    }

    /// Returns the ACK number for a probe. Many TCP stacks process a probe's ACK, so it covers only data that the other
    /// endpoint has acknowledged, except as a last resort before a reset.
    pub fn probe_ack(&self, side: usize, connection: &ForwardedRef<'_>) -> SeqNumber {
        let acked = self.endpoints[1 - side].acked;
        // A backend that considers the handshake complete stops retransmitting its SYN-ACK.
        let may_lack_syn =
            side == BACKEND && self.phase.lacks_handshake() && !self.endpoints[CLIENT].seen;
        if acked == UNKNOWN || may_lack_syn {
            return PLACEHOLDER;
        }
        if self.sees_backend()
            || side == BACKEND
            || self.phase.lacks_handshake()
            || self.is_last_probe(connection)
        {
            return acked;
        }
        // A direct backend's ACKs bypass this node. The client's RST echoes this number, so it includes a secret.
        acked - MAX_WINDOW - connection.first_byte().0 % (MAX_WINDOW / 2)
    }

    /// Returns whether the most recent probe was one of the final ones before a reset.
    fn is_last_probe(&self, connection: &ForwardedRef<'_>) -> bool {
        let ordinary = connection.keepalive().probes.saturating_sub(LAST_PROBES).max(1);
        matches!(self.phase, Phase::Open(open) if open.unanswered_keepalives > ordinary)
    }

    /// Records the reason why this node times out the connection.
    pub fn record_timeout_reason(&mut self, now_us: u64, idle_us: Option<u64>) {
        let reason = if self.state().is_handshake() {
            EndReason::ClientSilent
        } else if idle_us.is_some_and(|max_us| self.phase.idle_us(now_us) > max_us) {
            EndReason::Limit
        } else if self.endpoints[CLIENT].unanswered {
            EndReason::ClientSilent
        } else {
            EndReason::BackendSilent
        };
        self.reason = self.reason.or(reason);
    }
}

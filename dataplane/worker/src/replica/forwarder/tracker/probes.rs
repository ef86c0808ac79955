//! The timers of a connection, and the probes that ask its ends whether they still have it.
//!
//! A probe is an ACK with a sequence number that is one too low, which an end must reply to (RFC 9293 3.10.7.4). Quick
//! probes resolve a doubt. Only unanswered keepalive probes show that an end is gone.

use engine::config::Keepalive;
use engine::seq::SeqNumber;
use engine::shard::{Forwarded, Shard, Why};

use super::state::State;
use super::track::{BACKEND, CLIENT, MAX_WINDOW, Reset, Tick, Track, UNKNOWN};

pub(super) const QUICK_PROBES: u8 = 3;
/// The time between two quick probes. Linux replies to one in 500 ms.
pub(super) const QUICK_INTERVAL_US: u64 = 600_000;
/// The silence after which a direct connection is probed while its service or backend is near a limit.
const SUSPECT_US: u64 = 50_000;
/// How many probes before a reset carry an unconfirmed ACK. Some TCPs and firewalls drop an old one.
const LAST_PROBES: u8 = 2;
/// Linux retransmits a SYN-ACK for 63 s.
const HANDSHAKE_US: u64 = 65_000_000;
/// A direct backend has retransmitted its SYN-ACK three times by then.
const DIRECT_HANDSHAKE_US: u64 = 10_000_000;
/// Linux replies to probes for 60 s in TIME-WAIT, and each probe restarts that time.
const TIME_WAIT_US: u64 = 65_000_000;
/// The silence after which a direct connection without its client's half may be evicted from a full table.
const EVICTION_US: u64 = 2_000_000;
/// Replaces an unknown number in a probe. The rare end that expects it ignores the probe.
pub(super) const PLACEHOLDER: SeqNumber = SeqNumber(0x8000_5a5a);

/// What is due for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::forwarder) enum Notice {
    QuickProbe,
    Keepalive,
    /// Reset both ends, and remove it.
    Abort,
    /// Remove it silently.
    Expire,
    /// Send the client's SYN again.
    Syn,
}

/// The numbers of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::forwarder) struct Probe {
    pub seq: SeqNumber,
    pub ack: SeqNumber,
    /// Send a second one with timestamps, for an end that drops segments without them (RFC 7323 3.2). An end does not
    /// record the timestamp of a segment outside its window (5.3), so any value will do.
    pub also_with_timestamps: bool,
}

impl Track {
    /// The notice that is due, if any.
    pub fn due(&self, now_us: u64, id: u32, shard: &Shard) -> Option<Notice> {
        let (silent_us, probed_us) = (self.used.age_us(now_us), self.probed.age_us(now_us));
        if matches!(self.state, State::Vacant | State::Closed) || probed_us < QUICK_INTERVAL_US {
            return None;
        }
        if self.quick_left > 0 {
            return Some(Notice::QuickProbe);
        }
        if silent_us < SUSPECT_US {
            return None;
        }
        let connection = shard.forwarded(id)?;
        // A direct backend's FIN or RST does not pass here, but a client that has received it rejects a probe.
        let may_have_ended = connection.is_direct() && probed_us > silent_us;
        if may_have_ended && self.state == State::Established && shard.is_forwarded_near_a_limit(id)
        {
            return Some(Notice::QuickProbe);
        }
        if silent_us < QUICK_INTERVAL_US {
            return None;
        }
        if self.state.is_handshake() && connection.is_direct() {
            return (silent_us.min(probed_us) > DIRECT_HANDSHAKE_US).then_some(Notice::Expire);
        }
        if self.state.is_handshake() {
            let timeout_us = shard.prospects(id).map_or(0, |(timeout_us, _)| timeout_us);
            return (probed_us > timeout_us + HANDSHAKE_US).then_some(Notice::Abort);
        }
        let (idle_us, mut keepalive) = shard.forwarded_patience(id);
        if idle_us.is_some_and(|max_us| silent_us > max_us) {
            return Some(Notice::Abort);
        }
        // Nobody else retransmits the PROXY header. The client's reply to a probe carries it again.
        if connection.introduced_at().is_some() && silent_us < HANDSHAKE_US && self.probes == 0 {
            return Some(Notice::QuickProbe);
        }
        if connection.is_direct() && self.state == State::HalfClosed {
            if silent_us > EVICTION_US && self.should_evict(shard) {
                return Some(Notice::Expire);
            }
            if may_have_ended && !self.backend_seems_closed() {
                return Some(Notice::QuickProbe);
            }
            keepalive.idle_us = TIME_WAIT_US;
        }
        self.keepalive_due(silent_us, probed_us, &keepalive)
    }

    fn keepalive_due(
        &self,
        silent_us: u64,
        probed_us: u64,
        keepalive: &Keepalive,
    ) -> Option<Notice> {
        if self.probes > 0 {
            let gone = self.probes >= keepalive.probes;
            let notice = if gone { Notice::Abort } else { Notice::Keepalive };
            return (probed_us >= keepalive.interval_us).then_some(notice);
        }
        let may_be_in_time_wait = self.inherited || self.state == State::HalfClosed;
        let min_us = if may_be_in_time_wait { TIME_WAIT_US } else { 0 };
        (silent_us.min(probed_us) >= keepalive.idle_us.max(min_us)).then_some(Notice::Keepalive)
    }

    /// Whether a direct connection whose client has closed has to make room. The likely finished ones go first.
    fn should_evict(&self, shard: &Shard) -> bool {
        let eighths = 8 * shard.forwarded_count() / shard.forwarded_places().1.max(1);
        eighths >= if self.backend_seems_closed() { 4 } else { 7 }
    }

    /// Starts quick probes. Returns whether the first one is due now.
    pub fn start_quick_probes(&mut self, now_us: u64) -> bool {
        if self.quick_left == 0 {
            self.quick_left = QUICK_PROBES;
        }
        // The handshake's timer is in `probed`, too.
        self.quick_left == QUICK_PROBES
            && (self.state.is_handshake() || self.probed.age_us(now_us) >= QUICK_INTERVAL_US)
    }

    /// Whether the client has had time to reply to a probe, and has not.
    pub fn client_ignores_probes(&self) -> bool {
        self.endpoints[CLIENT].unanswered && self.quick_left + 2 <= QUICK_PROBES
    }

    /// An end has sent a segment that only an open connection sends.
    pub fn record_reply(&mut self, side: usize) {
        if !std::mem::take(&mut self.endpoints[side].unanswered) {
            return;
        }
        self.endpoints[side].reset = Reset::None;
        let other = self.endpoints[1 - side];
        if !other.unanswered {
            self.probes = 0;
            if other.reset == Reset::None {
                self.quick_left = 0;
            }
        }
    }

    /// Notes that the ends are probed, and returns the probe for each.
    pub fn probe(
        &mut self,
        now_us: u64,
        notice: Notice,
        connection: &Forwarded,
        keepalive: &Keepalive,
    ) -> [Option<Probe>; 2] {
        if notice == Notice::Keepalive {
            self.probes += 1;
            self.inherited = false;
        } else {
            self.quick_left = self.quick_left.saturating_sub(1);
        }
        self.is_last_probe = self.probes > keepalive.probes.saturating_sub(LAST_PROBES).max(1);
        (self.probed, self.fast) = (Tick::at(now_us), false);
        let mut probes = [CLIENT, BACKEND].map(|side| Some(self.probe_for(side, connection)));
        // A direct backend that has closed would reset the client's TIME-WAIT.
        if self.state == State::SynReceived
            || connection.is_direct() && self.state != State::Established
        {
            probes[BACKEND] = None;
        }
        self.endpoints[CLIENT].unanswered = true;
        self.endpoints[BACKEND].unanswered = probes[BACKEND].is_some() && !connection.is_direct();
        probes
    }

    pub fn probe_for(&self, side: usize, connection: &Forwarded) -> Probe {
        let seq = self.expected_by(side, connection).map_or(PLACEHOLDER, |expected| expected - 1);
        let ack = self.probe_ack(side, connection);
        Probe { seq, ack, also_with_timestamps: self.endpoints[side].unanswered }
    }

    /// The sequence number that an end expects, or an older one.
    pub fn expected_by(&self, side: usize, connection: &Forwarded) -> Option<SeqNumber> {
        let acked = Some(self.endpoints[side].acked).filter(|acked| *acked != UNKNOWN)?;
        let lacks_header = side == BACKEND && acked == connection.first_byte();
        Some(acked - if lacks_header { connection.header().len() as u32 } else { 0 })
    }

    /// Many TCPs accept the ACK of a probe. So it covers only what the other end has acknowledged, except as the last
    /// resort before a reset.
    pub fn probe_ack(&self, side: usize, connection: &Forwarded) -> SeqNumber {
        let acked = self.endpoints[1 - side].acked;
        // A backend that takes its handshake for complete no longer retransmits its SYN.
        let may_lack_syn =
            side == BACKEND && self.state.is_handshake() && !self.endpoints[CLIENT].seen;
        if acked == UNKNOWN || may_lack_syn {
            return PLACEHOLDER;
        }
        if !connection.is_direct()
            || side == BACKEND
            || self.state.is_handshake()
            || self.is_last_probe
        {
            return acked;
        }
        // A direct backend's ACKs do not pass here. The client's RST echoes this number, so it includes a secret.
        acked - MAX_WINDOW - connection.first_byte().0 % (MAX_WINDOW / 2)
    }

    /// Notes why this node ends the connection itself.
    pub fn record_timeout_reason(&mut self, now_us: u64, idle_us: Option<u64>) {
        let reason = if self.state.is_handshake() {
            Why::ClientSilent
        } else if idle_us.is_some_and(|max_us| self.used.age_us(now_us) > max_us) {
            Why::Limit
        } else if self.endpoints[CLIENT].unanswered {
            Why::ClientSilent
        } else {
            Why::ServerSilent
        };
        self.reason = self.reason.or(reason);
    }
}

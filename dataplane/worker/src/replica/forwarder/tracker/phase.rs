//! A connection's [`State`], together with the timers and counts that exist only in that state.

use super::state::State;

/// The time within which the reply to a probe arrives, if it does at all.
const REPLY_US: u64 = 5_000_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Phase {
    #[default]
    Vacant,
    Opening(Opening),
    Binding,
    Unproven(Unproven),
    Open(Open),
    Aborted(Aborted),
    Closed {
        since: Tick,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Opening {
    /// One of the [handshake](State::is_handshake) states.
    pub state: State,
    /// When the client's SYN arrived. On a direct connection, each retransmission counts.
    pub syn_at: Tick,
    /// Since when the node has been waiting for a reply, to a new backend's SYN or to a probe.
    pub waiting_since: Tick,
    /// The number of replies from older connections that had the same source port.
    pub port_conflicts: u8,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Unproven {
    pub first_probed_at: Tick,
    pub probed_at: Tick,
    /// The rounds of probes so far. After an overflow, the count continues at 2.
    pub probes: u8,
    /// How often the endpoints have rejected a probe or have disagreed.
    pub contradictions: u8,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Open {
    /// The time of the last new data or new ACK.
    pub active_at: Tick,
    pub probed_at: Tick,
    pub unanswered_keepalives: u8,
    pub is_half_closed: bool,
    pub handling: Handling,
}

/// How much attention the segments of an open connection need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handling {
    Full,
    /// Common-case segments can be handled by [`Track::advance`](super::Track::advance).
    Shortcut,
    /// The backend has rejected a segment, but may still accept its [cookie](super::cookies).
    CookieRejected,
    /// The backend has since been sent the client's first segment, and no other.
    CookieRetried,
    /// A direct backend has got a new SYN from the client's port, and the client has sent no data or ACK since.
    Reopening,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Aborted {
    /// How often the endpoints have been reset.
    pub rounds: u8,
    pub reset_at: Tick,
    pub was_opening: bool,
}

impl Phase {
    #[inline(always)]
    pub fn state(&self) -> State {
        match self {
            Phase::Vacant => State::Vacant,
            Phase::Opening(opening) => opening.state,
            Phase::Binding => State::Binding,
            Phase::Unproven(_) => State::Unproven,
            Phase::Open(open) if open.is_half_closed => State::HalfClosed,
            Phase::Open(_) => State::Established,
            Phase::Aborted(_) => State::Aborted,
            Phase::Closed { .. } => State::Closed,
        }
    }

    /// Moves to `state`. The timers continue unless that begins another phase.
    #[inline]
    pub fn enter(&mut self, now_us: u64, state: State) {
        match self {
            Phase::Opening(opening) if state.is_handshake() => opening.state = state,
            Phase::Open(open) if state.is_open() => {
                open.is_half_closed = state == State::HalfClosed
            }
            _ if self.state() == state => {}
            _ => *self = Phase::new(now_us, state),
        }
    }

    pub fn new(now_us: u64, state: State) -> Phase {
        let now = Tick::at(now_us);
        match state {
            State::Vacant => Phase::Vacant,
            State::Binding => Phase::Binding,
            State::SynSent | State::Refused | State::SynReceived | State::Uncertain => {
                Phase::Opening(Opening {
                    state,
                    syn_at: now,
                    waiting_since: now,
                    port_conflicts: 0,
                })
            }
            State::Unproven => Phase::Unproven(Unproven {
                first_probed_at: now,
                probed_at: now,
                probes: 0,
                contradictions: 0,
            }),
            State::Established | State::HalfClosed => Phase::Open(Open {
                active_at: now,
                // No probe has been sent yet.
                probed_at: Tick::ago(now_us, 2 * REPLY_US),
                unanswered_keepalives: 0,
                is_half_closed: state == State::HalfClosed,
                handling: Handling::Full,
            }),
            State::Aborted => {
                Phase::Aborted(Aborted { rounds: 0, reset_at: now, was_opening: false })
            }
            State::Closed => Phase::Closed { since: now },
        }
    }

    #[inline(always)]
    pub fn has_shortcut(&self) -> bool {
        matches!(self, Phase::Open(open) if open.handling == Handling::Shortcut)
    }

    #[inline(always)]
    pub fn set_shortcut(&mut self, has_shortcut: bool) {
        if !self.retries_cookie() && !self.is_reopening() {
            self.set_handling(if has_shortcut { Handling::Shortcut } else { Handling::Full });
        }
    }

    #[inline(always)]
    pub fn retries_cookie(&self) -> bool {
        use Handling::{CookieRejected, CookieRetried};
        matches!(self, Phase::Open(Open { handling: CookieRejected | CookieRetried, .. }))
    }

    #[inline(always)]
    pub fn is_reopening(&self) -> bool {
        matches!(self, Phase::Open(Open { handling: Handling::Reopening, .. }))
    }

    #[inline(always)]
    pub fn set_handling(&mut self, handling: Handling) {
        if let Phase::Open(open) = self {
            open.handling = handling;
        }
    }

    #[inline(always)]
    pub fn record_activity(&mut self, now_us: u64) {
        if let Phase::Open(open) = self {
            open.active_at = Tick::at(now_us);
        }
    }

    /// Returns whether the reply to a probe may be in flight. Any other segment can overtake it.
    #[inline]
    pub fn expects_reply(&self, now_us: u64) -> bool {
        matches!(self, Phase::Open(open) if open.probed_at.age_us(now_us) < REPLY_US)
    }

    /// Returns true unless the client is known to have acknowledged the backend's SYN.
    pub fn lacks_handshake(&self) -> bool {
        matches!(self, Phase::Opening(_) | Phase::Aborted(Aborted { was_opening: true, .. }))
    }

    pub fn idle_us(&self, now_us: u64) -> u64 {
        match self {
            Phase::Vacant | Phase::Binding | Phase::Aborted(_) => 0,
            Phase::Opening(opening) => opening.syn_at.age_us(now_us),
            Phase::Unproven(unproven) => unproven.first_probed_at.age_us(now_us),
            Phase::Open(open) => open.active_at.age_us(now_us),
            Phase::Closed { since } => since.age_us(now_us),
        }
    }
}

/// A timestamp in units of 1024 µs, which wraps around after 50 days. It has no alignment, so that a
/// phase needs no padding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tick([u8; 4]);

impl Tick {
    #[inline(always)]
    pub fn at(now_us: u64) -> Tick {
        Tick::ago(now_us, 0)
    }

    #[inline(always)]
    pub fn ago(now_us: u64, age_us: u64) -> Tick {
        let age = (age_us >> 10).min(1 << 31) as u32;
        Tick(((now_us >> 10) as u32).wrapping_sub(age).to_ne_bytes())
    }

    #[inline]
    pub fn age_us(self, now_us: u64) -> u64 {
        u64::from(((now_us >> 10) as u32).wrapping_sub(u32::from_ne_bytes(self.0))) << 10
    }
}

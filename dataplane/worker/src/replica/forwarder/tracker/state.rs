//! The state machine of a forwarded connection.
//!
//! Anybody can forge a segment, so one end's word never ends a connection that is in doubt. A FIN counts when the
//! other end acknowledges it. A RST counts at the exact sequence number (RFC 5961 3.2). Any other RST, and any SYN on
//! an open connection (RFC 5961 4.2), makes the node probe the ends. An end that has lost the connection replies with
//! an exact RST.
//!
//! | state | in RFC 7857 2 | it also ends after |
//! |---|---|---|
//! | `SynSent`, `Refused` | INIT | the last backend's `connect_timeout_ms` |
//! | `SynReceived`, `Uncertain` | INIT | 65 s; a direct connection 10 s |
//! | `Established` | ESTABLISHED, and TRANS while it is probed | `idle_timeout_s`, or unanswered keepalive probes |
//! | `HalfClosed` | C FIN RCV, S FIN RCV | the same |
//! | `Closed` | C FIN + S FIN RCV | one second |
//!
//! RFC 5382 REQ-5 allows a NAT to drop an idle connection after two hours if it cannot tell whether the ends are alive.
//! Probes can tell, so there is no such timeout.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    /// There is no connection, or its removal waits to be logged.
    #[default]
    Vacant,
    /// The client's SYN has gone to a backend.
    SynSent,
    /// All backends have refused it, and the next round is pending.
    Refused,
    /// The backend has sent its SYN. A direct connection starts here, since the node does not see that.
    SynReceived,
    /// The handshake may be at any point: it began on another node, or the backend has sent two different SYNs.
    Uncertain,
    Established,
    /// One FIN has been acknowledged. On a direct connection, the client has sent its FIN.
    HalfClosed,
    /// Late packets are still forwarded.
    Closed,
}

/// What a segment means for its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The client repeats its SYN.
    Syn,
    /// The client's port sends a SYN with another sequence number.
    NewSyn,
    /// The backend acknowledges the client's SYN.
    SynAck,
    /// It does so again, with another sequence number of its own.
    OtherSynAck,
    /// The backend rejects the client's SYN, by a RST or an ICMP error.
    Refusal,
    /// The backend replies with the numbers of an older connection from the same port.
    OldAck,
    /// The connection is open in both directions.
    Open,
    OneFinAcked,
    BothFinsAcked,
    /// A RST that proves that its sender has lost the connection.
    Reset,
    /// Any other RST.
    InexactReset,
    /// It proves nothing.
    Other,
}

/// What the node does with a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Forward,
    Drop,
    /// The shard sends the SYN to the backend, through the gate.
    Step,
    /// Removes the connection, so that the SYN opens a new one.
    Replace,
    /// Holds the SYN back, and probes the ends.
    Challenge,
    /// Forwards the RST, and probes the ends.
    Verify,
    NextBackend,
    /// Resets the backend's older connection, and sends the SYN again.
    ClearPort,
}

impl State {
    /// The transition table. The first row that matches applies.
    pub fn next(self, event: Event) -> (State, Action) {
        use {Event::*, State::*};
        match (self, event) {
            (Vacant, Syn | NewSyn) => (self, Action::Step),
            (Vacant, _) => (self, Action::Forward),

            (Closed, Syn | NewSyn) => (self, Action::Replace),
            (Closed, _) => (self, Action::Forward),

            (SynSent | Refused | SynReceived | Uncertain, Syn) => (self, Action::Step),
            (SynSent | Refused, NewSyn) => (self, Action::Replace),
            (_, Syn | NewSyn) => (self, Action::Challenge),

            (SynSent | Refused, SynAck) => (SynReceived, Action::Forward),
            (SynSent | Uncertain, Refusal) => (SynSent, Action::NextBackend),
            (SynSent | Refused, OldAck) => (self, Action::ClearPort),
            (_, Reset) => (Closed, Action::Forward),
            // The client has not heard of this backend, and may still get another one.
            (SynSent | Refused, _) => (self, Action::Drop),
            (SynReceived, OtherSynAck) => (Uncertain, Action::Forward),

            (_, InexactReset) => (self, Action::Verify),
            (_, Open) => (Established, Action::Forward),
            (_, OneFinAcked) => (HalfClosed, Action::Forward),
            (_, BothFinsAcked) => (Closed, Action::Forward),
            (_, SynAck | OtherSynAck | Refusal | OldAck | Other) => (self, Action::Forward),
        }
    }

    /// The client is not known to have acknowledged the backend's SYN.
    pub fn is_handshake(self) -> bool {
        self.awaits_backend() || matches!(self, State::SynReceived | State::Uncertain)
    }

    pub fn awaits_backend(self) -> bool {
        matches!(self, State::SynSent | State::Refused)
    }

    pub fn is_open(self) -> bool {
        matches!(self, State::Established | State::HalfClosed)
    }
}

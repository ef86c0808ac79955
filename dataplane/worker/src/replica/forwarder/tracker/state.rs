//! The state machine of a forwarded connection.
//!
//! Segments can be forged, so an unverified segment from one endpoint never ends a connection. A FIN takes effect when
//! the other endpoint acknowledges it. A RST takes effect only at the exact sequence number (RFC 5961 3.2). Any other
//! RST, and any SYN on an open connection (RFC 5961 4.2), causes the node to probe the endpoints. An endpoint that has
//! lost the connection replies with an exact RST.
//!
//! | state | equivalent in RFC 7857 2 | timeout |
//! |---|---|---|
//! | `SynSent`, `Refused` | INIT | the last backend's `connect_timeout_ms` |
//! | `SynReceived`, `Uncertain` | INIT | 65 s; a direct connection 10 s |
//! | `Binding` | none | the confirmation of the log |
//! | `Established` | ESTABLISHED, and TRANS while it is probed | `idle_timeout_s`, or unanswered keepalive probes |
//! | `HalfClosed` | C FIN RCV, S FIN RCV | same as `Established` |
//! | `Unproven` | none | same as `Established` |
//! | `Closed` | C FIN + S FIN RCV | one second |
//! | `Aborted` | none | up to five rounds of [resets](super::resets) |
//!
//! RFC 5382 REQ-5 allows a NAT to drop an idle connection after two hours if it cannot determine whether the endpoints
//! are alive. The probes determine that, so there is no such timeout.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    /// There is no connection, or its removal has not been logged yet.
    #[default]
    Vacant,
    /// The client's SYN has been sent to a backend.
    SynSent,
    /// No backend has accepted the SYN, and the next round of attempts is pending.
    Refused,
    /// The backend has sent its SYN-ACK. Direct connections start in this state, because the SYN-ACK bypasses the node.
    SynReceived,
    /// The handshake's progress is unknown: it began on another node, or the backend has sent two different SYN-ACKs.
    Uncertain,
    /// The shard has [bound](super::binding) the connection late, and the backups have yet to confirm that.
    Binding,
    /// The entry may be outdated, and carries no data without a [proof](super::proof).
    Unproven,
    Established,
    /// One FIN has been acknowledged. On a direct connection, the client has sent its FIN.
    HalfClosed,
    /// The connection has ended, but late packets are still forwarded.
    Closed,
    /// This node has ended the connection, and is resetting its endpoints.
    Aborted,
}

/// The meaning of a segment for the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The client retransmits its SYN.
    Syn,
    /// A SYN with a different sequence number arrives from the client's port.
    NewSyn,
    /// The backend acknowledges the client's SYN.
    SynAck,
    /// The backend acknowledges the client's SYN again, but with a different initial sequence number.
    OtherSynAck,
    /// The backend rejects the client's SYN with a RST or an ICMP error.
    Refusal,
    /// The backend replies with the sequence numbers of an older connection from the same port.
    OldAck,
    /// The connection is open in both directions.
    Open,
    OneFinAcked,
    BothFinsAcked,
    /// A RST that proves that its sender has lost the connection.
    Reset,
    /// Any other RST.
    InexactReset,
    /// The segment has no effect on the state.
    Other,
}

/// The action that the node takes for a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Forward,
    Drop,
    /// Passes the SYN to the shard, which sends it to the backend through the gate.
    Step,
    /// Removes the connection, so that the SYN opens a new one.
    Replace,
    /// Holds the SYN and probes the endpoints.
    Challenge,
    /// Forwards the RST and probes the endpoints.
    Verify,
    NextBackend,
    /// Resets the backend's older connection and retransmits the SYN.
    ClearPort,
}

impl State {
    /// Returns the next state and the action for `event`. The first matching row of the table applies.
    pub fn next(self, event: Event) -> (State, Action) {
        use {Event::*, State::*};
        match (self, event) {
            (Vacant, Syn | NewSyn) => (self, Action::Step),
            (Vacant, _) => (self, Action::Forward),

            (Aborted | Binding | Unproven, _) => (self, Action::Drop),

            (Closed, Syn | NewSyn) => (self, Action::Replace),
            (Closed, _) => (self, Action::Forward),

            (SynSent | Refused | SynReceived | Uncertain, Syn) => (self, Action::Step),
            (SynSent | Refused, NewSyn) => (self, Action::Replace),
            (_, Syn | NewSyn) => (self, Action::Challenge),

            (SynSent | Refused, SynAck) => (SynReceived, Action::Forward),
            (SynSent | Uncertain, Refusal) => (SynSent, Action::NextBackend),
            (SynSent | Refused, OldAck) => (self, Action::ClearPort),
            (_, Reset) => (Closed, Action::Forward),
            // The client has received nothing from this backend, so another backend may still be tried.
            (SynSent | Refused, _) => (self, Action::Drop),
            (SynReceived, OtherSynAck) => (Uncertain, Action::Forward),

            (_, InexactReset) => (self, Action::Verify),
            (_, Open) => (Established, Action::Forward),
            (_, OneFinAcked) => (HalfClosed, Action::Forward),
            (_, BothFinsAcked) => (Closed, Action::Forward),
            (_, SynAck | OtherSynAck | Refusal | OldAck | Other) => (self, Action::Forward),
        }
    }

    /// Returns true until the client is known to have acknowledged the backend's SYN.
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

//! Connection states (RFC 9293 3.3.2). There is no LISTEN state, because a listener is a configured service rather than
//! a connection. CLOSED is a connection that has ended but has not been freed yet.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum State {
    /// The connection has ended. A RST may still have to be sent.
    Closed = 0,
    SynSent = 1,
    SynReceived = 2,
    Established = 3,
    /// We have sent a FIN. The peer may still send data.
    FinWait1 = 4,
    /// Our FIN has been acknowledged. The peer may still send data.
    FinWait2 = 5,
    /// We have received the peer's FIN and may still send data.
    CloseWait = 6,
    /// Both sides have sent a FIN, and ours has not been acknowledged.
    Closing = 7,
    /// The peer closed first, and we have sent our FIN.
    LastAck = 8,
    /// Both directions are closed. The connection lingers to absorb delayed segments.
    TimeWait = 9,
}

impl State {
    /// All states, in discriminant order.
    pub const ALL: [State; 10] = [
        State::Closed,
        State::SynSent,
        State::SynReceived,
        State::Established,
        State::FinWait1,
        State::FinWait2,
        State::CloseWait,
        State::Closing,
        State::LastAck,
        State::TimeWait,
    ];

    #[must_use]
    pub fn from_u8(number: u8) -> Option<State> {
        State::ALL.get(usize::from(number)).copied()
    }

    /// Returns whether the handshake has completed, which is the case in ESTABLISHED and all later states.
    #[inline]
    #[must_use]
    pub fn is_synchronized(self) -> bool {
        self >= State::Established
    }

    /// Returns whether data from the peer is still accepted (RFC 9293 3.10.7.4, segment text).
    #[inline]
    #[must_use]
    pub fn can_receive(self) -> bool {
        matches!(self, State::Established | State::FinWait1 | State::FinWait2)
    }

    /// Returns whether new data may be sent: the handshake has completed and our FIN has not been sent.
    #[inline]
    #[must_use]
    pub fn can_send(self) -> bool {
        matches!(self, State::Established | State::CloseWait)
    }

    #[must_use]
    pub fn fin_sent(self) -> State {
        match self {
            State::Established => State::FinWait1,
            State::CloseWait => State::LastAck,
            other => other,
        }
    }

    #[must_use]
    pub fn fin_acknowledged(self) -> State {
        match self {
            State::FinWait1 => State::FinWait2,
            State::Closing => State::TimeWait,
            State::LastAck => State::Closed,
            other => other,
        }
    }

    /// Returns the state after the peer's FIN arrives in order. Apply any ACK of our own FIN first.
    #[must_use]
    pub fn fin_received(self) -> State {
        match self {
            State::SynReceived | State::Established => State::CloseWait,
            State::FinWait1 => State::Closing,
            State::FinWait2 => State::TimeWait,
            other => other,
        }
    }

    /// Returns the state's name as used by RFC 9293 and `ss`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            State::Closed => "CLOSED",
            State::SynSent => "SYN-SENT",
            State::SynReceived => "SYN-RECEIVED",
            State::Established => "ESTABLISHED",
            State::FinWait1 => "FIN-WAIT-1",
            State::FinWait2 => "FIN-WAIT-2",
            State::CloseWait => "CLOSE-WAIT",
            State::Closing => "CLOSING",
            State::LastAck => "LAST-ACK",
            State::TimeWait => "TIME-WAIT",
        }
    }
}

impl std::fmt::Display for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discriminants_are_stable_for_snapshots() {
        for (number, state) in State::ALL.into_iter().enumerate() {
            assert_eq!(state as usize, number);
            assert_eq!(State::from_u8(number as u8), Some(state));
        }
        assert_eq!(State::from_u8(10), None);
    }

    /// Covers each path through the closing half of the state diagram in RFC 9293 3.3.2.
    #[test]
    fn closing_transitions_match_the_rfc_diagram() {
        use State::*;
        assert_eq!(Established.fin_sent().fin_acknowledged().fin_received(), TimeWait);
        assert_eq!(Established.fin_sent().fin_received().fin_acknowledged(), TimeWait);
        assert_eq!(Established.fin_received().fin_sent().fin_acknowledged(), Closed);
        assert_eq!(TimeWait.fin_received(), TimeWait);
    }
}

//! Fuzzer actions. Each is encoded in eight bytes, so that a small mutation has only a local effect.

use arbitrary::Arbitrary;

/// One action. The meaning of the fields depends on its [`Kind`].
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Action {
    pub kind: u8,
    pub peer: u8,
    pub a: u8,
    pub b: u8,
    pub c: u16,
    pub d: u16,
}

/// The type of an action, selected by `kind` modulo the number of variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `peer` sends a segment with flags `a`, window `c` and `d` bytes. `b` selects the sequence and ACK numbers.
    Segment,
    /// `peer` sends its next `d` bytes with window `c`, and acknowledges everything.
    Data,
    /// `peer` sends an ACK with window `c`. It covers all received data, unless `a`, `b` and `d` specify SACK blocks.
    Acknowledge,
    /// `peer` sends a SYN with the options and flags in `a`, window scale `b`, window `c` and MSS `d`.
    Syn,
    /// Advances the time by `d` units. `a` selects the unit.
    Wait,
    /// Advances the time to the next deadline, `a` times.
    Deadline,
    /// Performs part or all of the kick that follows a takeover.
    Kick,
    /// Replaces the twin with a shard restored from a snapshot.
    Snapshot,
    /// The shard connects to `peer`, using service `a`.
    Connect,
    /// Starts collecting segments into a burst, or delivers the collected burst.
    Burst,
    /// Sets the application's behavior for subsequent events to `a`.
    Program,
    /// `peer` closes the connection, with a FIN if `a` is odd and with a RST otherwise.
    Close,
    /// Delivers an ICMP error about a segment sent to `peer`. `a` selects the error type, `c` the MTU, and `b` and `d`
    /// the quoted sequence number.
    Icmp,
}

impl Kind {
    pub const ALL: [Kind; 13] = [
        Kind::Segment,
        Kind::Data,
        Kind::Acknowledge,
        Kind::Syn,
        Kind::Wait,
        Kind::Deadline,
        Kind::Kick,
        Kind::Snapshot,
        Kind::Connect,
        Kind::Burst,
        Kind::Program,
        Kind::Close,
        Kind::Icmp,
    ];
}

impl Action {
    #[must_use]
    pub fn kind(&self) -> Kind {
        Kind::ALL[usize::from(self.kind) % Kind::ALL.len()]
    }

    /// Returns an action of the given kind with default parameters.
    #[must_use]
    pub fn of(kind: Kind, peer: u8) -> Action {
        Action { kind: kind as u8, peer, a: 0, b: 0, c: 0xffff, d: 0 }
    }

    /// Returns the bytes from which [`Arbitrary`] decodes this action.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 8] {
        let ([c0, c1], [d0, d1]) = (self.c.to_le_bytes(), self.d.to_le_bytes());
        [self.kind, self.peer, self.a, self.b, c0, c1, d0, d1]
    }
}

//! What depends on a register, which tells the voters whether they may replace it.

use contract::Epoch;

/// Who holds connections, as far as one node knows. Across groups, the greatest value applies. The
/// discriminants are part of the wire format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    /// All nodes are reachable, including the learners, and none holds connections.
    Nobody = 0,
    /// A peer is unreachable, or the node has only just started.
    #[default]
    Unknown = 1,
    Peer = 2,
    ThisNode = 3,
}

impl Holder {
    /// Decodes the two lowest bits.
    #[must_use]
    pub fn from_bits(bits: u8) -> Holder {
        [Self::Nobody, Self::Unknown, Self::Peer, Self::ThisNode][usize::from(bits & 3)]
    }
}

/// A member's report to its voter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub holder: Holder,
    /// The epoch of the newest decided view that the member knows, possibly from a peer.
    pub epoch: Epoch,
}

impl Usage {
    pub(super) fn to_bits(self) -> u64 {
        self.epoch.0 << 2 | self.holder as u64
    }

    pub(super) fn from_bits(bits: u64) -> Usage {
        Usage { holder: Holder::from_bits(bits as u8), epoch: Epoch(bits >> 2) }
    }
}

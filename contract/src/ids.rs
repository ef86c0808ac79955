//! Identifiers for nodes, incarnations, links, epochs and batches.

use std::fmt;

/// The number of a view, incremented with each change. Messages from an older epoch are rejected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl Epoch {
    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }

    #[must_use]
    pub fn previous(self) -> Epoch {
        Epoch(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies one lifetime of a node's process by a nonzero random number chosen at startup. It distinguishes a
/// restarted node from its previous process, so that the two are never confused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The sequence number of a batch within a session, starting at 1. [`BatchNumber::START`] denotes the state when the
/// session opens, before any batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchNumber(pub u64);

impl BatchNumber {
    /// The position before the first batch.
    pub const START: BatchNumber = BatchNumber(0);

    #[must_use]
    pub fn next(self) -> BatchNumber {
        BatchNumber(self.0 + 1)
    }
}

impl fmt::Display for BatchNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A dedicated replication link. A node has one or two links.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Link {
    #[default]
    First,
    Second,
}

pub const MAX_LINKS: usize = Link::ALL.len();

impl Link {
    pub const ALL: [Link; 2] = [Link::First, Link::Second];

    #[must_use]
    pub fn index(self) -> usize {
        self as usize
    }

    #[must_use]
    pub fn other(self) -> Link {
        match self {
            Link::First => Link::Second,
            Link::Second => Link::First,
        }
    }
}

/// A network path that carries heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Path {
    /// A dedicated replication link.
    Link(Link),
    Lan,
}

impl Path {
    pub const ALL: [Path; 3] = [Path::Link(Link::First), Path::Link(Link::Second), Path::Lan];

    #[must_use]
    pub fn index(self) -> usize {
        match self {
            Path::Link(link) => link.index(),
            Path::Lan => MAX_LINKS,
        }
    }
}

pub const MAX_PEERS: usize = 3;

/// Identifies a peer by its position in this node's configured peer list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerIndex(pub u8);

impl PeerIndex {
    pub fn all() -> impl Iterator<Item = PeerIndex> {
        (0..MAX_PEERS as u8).map(PeerIndex)
    }

    #[must_use]
    pub fn as_usize(self) -> usize {
        usize::from(self.0)
    }
}

/// The channel, epoch, sender and receiver of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub channel: u16,
    pub epoch: Epoch,
    pub sender: Incarnation,
    pub receiver: Incarnation,
}

impl Address {
    /// Returns the address for a reply, with sender and receiver swapped.
    #[must_use]
    pub fn reversed(self) -> Address {
        Address { sender: self.receiver, receiver: self.sender, ..self }
    }
}

#[must_use]
pub fn majority_of(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// Maximum number of groups in a cluster, which is one per node.
pub const MAX_GROUPS: usize = MAX_PEERS + 1;

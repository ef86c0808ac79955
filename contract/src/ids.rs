//! Identifiers of nodes, runs, links, epochs and batches.

use std::fmt;

/// The number of a view. It grows by one with each change; messages of an older epoch are refused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch of the next view.
    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }

    /// The epoch that this one follows.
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

/// One run of one process: random at start, never zero. It tells a node that came back from the
/// one that died, so that nothing of the old run is taken for the new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Number of a batch in one session. The first batch after its opening is 1;
/// [`BatchNumber::START`] stands for the state at the opening, before any batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchNumber(pub u64);

impl BatchNumber {
    /// Before the first batch.
    pub const START: BatchNumber = BatchNumber(0);

    /// The position of the batch that follows.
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

/// A dedicated replication link; a node has one of them, or two.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Link {
    #[default]
    First,
    Second,
}

/// The most links that a node can have.
pub const MAX_LINKS: usize = Link::ALL.len();

impl Link {
    /// Every link that there can be.
    pub const ALL: [Link; 2] = [Link::First, Link::Second];

    /// As an index of an array of all links.
    #[must_use]
    pub fn index(self) -> usize {
        self as usize
    }

    /// The other link.
    #[must_use]
    pub fn other(self) -> Link {
        match self {
            Link::First => Link::Second,
            Link::Second => Link::First,
        }
    }
}

/// A path for heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Path {
    /// A dedicated replication link.
    Link(Link),
    /// The service LAN: another path for heartbeats.
    Lan,
}

impl Path {
    /// Every path that there can be.
    pub const ALL: [Path; 3] = [Path::Link(Link::First), Path::Link(Link::Second), Path::Lan];

    /// As an index of an array of all paths.
    #[must_use]
    pub fn index(self) -> usize {
        match self {
            Path::Link(link) => link.index(),
            Path::Lan => MAX_LINKS,
        }
    }
}

/// The most other nodes that a node can have.
pub const MAX_PEERS: usize = 3;

/// One of the other nodes: its place among the peers of this node's configuration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerIndex(pub u8);

impl PeerIndex {
    /// Every place that there can be.
    pub fn all() -> impl Iterator<Item = PeerIndex> {
        (0..MAX_PEERS as u8).map(PeerIndex)
    }

    /// As an index of an array of all places.
    #[must_use]
    pub fn as_usize(self) -> usize {
        usize::from(self.0)
    }
}

/// A frame's sender, receiver and epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub channel: u16,
    pub epoch: Epoch,
    pub sender: Incarnation,
    pub receiver: Incarnation,
}

impl Address {
    /// The address of an answer.
    #[must_use]
    pub fn reversed(self) -> Address {
        Address { sender: self.receiver, receiver: self.sender, ..self }
    }
}

/// How many of so many nodes are a majority.
#[must_use]
pub fn majority_of(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// The most groups that a cluster can have: one for each node.
pub const MAX_GROUPS: usize = MAX_PEERS + 1;

//! The register: decides which view (epoch, primary, in-sync set) holds.
//!
//! It changes by compare-and-set on the epoch only. [`PairRegister`] is for two nodes without a
//! third vote: each keeps a copy, and heartbeats exchange them. It cannot be both safe and live
//! when all paths between two living nodes fail. It stays live, and the copies merge by epoch, then
//! priority, when a path returns. [`QuorumRegister`] has a majority of voters or an etcd behind it
//! and never has to choose: its views *bind* all nodes.

mod fenced;
mod pair;
mod quorum;
pub mod thread;
mod view;

use contract::Epoch;

pub use fenced::{FenceChannels, FencePriority, FenceRequest, FencedRegister};
pub use pair::PairRegister;
pub use quorum::{Change, QuorumChannels, QuorumRegister};
pub use view::{MAX_IN_SYNC, View, ViewError};

/// How a proposal went.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proposal {
    /// The register holds, or held, what was proposed.
    Won,
    /// The outcome is not known yet. Propose the same again, and nothing that contradicts it: it
    /// may come true long after.
    Pending,
    /// Another view stands; [`Register::view`] has it.
    Lost,
}

/// Whether a peer that is not heard is known to be off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceStatus {
    /// It is, or nobody can tell and the register's user goes on without knowing.
    Cleared,
    /// The fence command is running. Ask again.
    Pending,
    /// It could not be switched off.
    Failed,
}

/// What a peer's view means to ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observation {
    Same,
    /// The peer is behind; it will learn from our heartbeats.
    Older,
    /// It was newer and is ours now.
    Adopted,
    /// The same epoch with another content: both sides of a partition changed their copy.
    Conflict,
    /// This node is fencing the peer.
    Ignored,
}

/// A register as one member sees it. No call blocks.
pub trait Register {
    /// The newest view that this node knows.
    fn view(&self) -> &View;

    /// Adopts a view that was decided since the last call. Returns whether there was one.
    fn refresh(&mut self) -> bool {
        false
    }

    /// Makes sure that the peer, which is not heard, is off, before a change leaves it out.
    fn fence(&mut self, _: FencePriority) -> FenceStatus {
        FenceStatus::Cleared
    }

    /// The peer is heard again. False: it is being switched off already.
    fn cancel_fence(&mut self) -> bool {
        false
    }

    /// Replaces the view of epoch `expected` by `next`, whose epoch must be the one after it.
    fn compare_and_set(&mut self, expected: Epoch, next: &View) -> Proposal;

    /// Takes note of the view that a peer sent.
    fn observe(&mut self, peer: &View) -> Observation;

    /// Gives up a view that lost against `winner`, which has the same epoch.
    fn yield_to(&mut self, winner: &View);

    /// A node that holds nothing begins as if it had just been started. Where only the nodes
    /// themselves know the views, its own copy is empty from then on: should a primary still
    /// serve behind a partition, that one's epoch is the higher one.
    fn reset(&mut self);

    /// Whether a view that was won holds for every node, also for one that is not heard: nobody
    /// can act on an older view any more.
    fn is_binding(&self) -> bool {
        false
    }
}

/// The register that a node's configuration asks for.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a node has one of them, as long as it runs")]
pub enum AnyRegister {
    Pair(PairRegister),
    Fenced(FencedRegister),
    Quorum(QuorumRegister),
}

impl AnyRegister {
    fn inner(&self) -> &dyn Register {
        match self {
            AnyRegister::Pair(register) => register,
            AnyRegister::Fenced(register) => register,
            AnyRegister::Quorum(register) => register,
        }
    }

    fn inner_mut(&mut self) -> &mut dyn Register {
        match self {
            AnyRegister::Pair(register) => register,
            AnyRegister::Fenced(register) => register,
            AnyRegister::Quorum(register) => register,
        }
    }
}

impl Register for AnyRegister {
    fn view(&self) -> &View {
        self.inner().view()
    }

    fn refresh(&mut self) -> bool {
        self.inner_mut().refresh()
    }

    fn fence(&mut self, priority: FencePriority) -> FenceStatus {
        self.inner_mut().fence(priority)
    }

    fn cancel_fence(&mut self) -> bool {
        self.inner_mut().cancel_fence()
    }

    fn compare_and_set(&mut self, expected: Epoch, next: &View) -> Proposal {
        self.inner_mut().compare_and_set(expected, next)
    }

    fn observe(&mut self, peer: &View) -> Observation {
        self.inner_mut().observe(peer)
    }

    fn yield_to(&mut self, winner: &View) {
        self.inner_mut().yield_to(winner);
    }

    fn reset(&mut self) {
        self.inner_mut().reset();
    }

    fn is_binding(&self) -> bool {
        self.inner().is_binding()
    }
}

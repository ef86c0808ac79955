//! The register, which decides the current view (epoch, primary and in-sync set).
//!
//! The view changes only by compare-and-set on the epoch. [`PairRegister`] is for two nodes without a third vote: each
//! node keeps a copy, and heartbeats exchange the copies. It cannot be both safe and live if all paths between two
//! running nodes fail. It stays live, and the copies are merged by epoch and then by priority when a path recovers.
//! [`QuorumRegister`] is backed by a quorum of voters or by etcd, and avoids this trade-off: its views are *binding* on
//! all nodes.

mod fenced;
mod pair;
mod quorum;
pub mod thread;
mod usage;
mod view;
mod watchdog;

use contract::Epoch;

use crate::message::Heartbeat;
pub use fenced::{FenceChannels, FencePriority, FenceRequest, FencedRegister};
pub use pair::PairRegister;
pub use quorum::{Change, QuorumChannels, QuorumRegister};
pub use usage::{Holder, Usage};
pub use view::{Decided, MAX_IN_SYNC, View, ViewError};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proposal {
    /// The register accepted the proposed view.
    Won,
    /// The outcome is not yet known. Keep proposing the same view and nothing that contradicts it, because it may still
    /// be accepted much later.
    Pending,
    /// A different view was accepted, which [`Register::view`] returns.
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceStatus {
    /// The peer is powered off, or there is no fence and the caller proceeds without that guarantee.
    Cleared,
    /// The fence command is running. Poll again later.
    Pending,
    Failed,
}

/// How a peer's view relates to the local view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observation {
    Same,
    /// The peer's view is older. The peer will learn the current view from our heartbeats.
    Older,
    /// The peer's view was newer and has been adopted.
    Adopted,
    /// The views have the same epoch but differ, because both sides of a partition changed their copy.
    Conflict,
    /// The view was ignored because this node is fencing the peer.
    Ignored,
}

/// The discriminants are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegisterKind {
    Pair = 1,
    /// A binding register that may be about to succeed a pair, because this node knows of no view in it.
    New = 2,
    Binding = 3,
}

impl RegisterKind {
    #[must_use]
    pub fn from_number(number: u8) -> Option<RegisterKind> {
        [Self::Pair, Self::New, Self::Binding].into_iter().find(|kind| *kind as u8 == number)
    }

    /// Returns whether a peer with the register `other` would accept the views of this one.
    pub(crate) fn is_accepted_by(self, other: Option<RegisterKind>) -> bool {
        other != Some(if self == Self::Pair { Self::Binding } else { Self::Pair })
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Health {
    /// This node could change the view now, and would learn of another node's change.
    pub has_majority: bool,
    /// This node could still change the view after the loss of any other node.
    pub is_redundant: bool,
    /// This node's voter cannot save its state.
    pub has_failed_disk: bool,
}

impl Health {
    /// Returns the health of a register that has no voter on this node.
    #[must_use]
    pub fn of_external(is_reachable: bool) -> Health {
        Health { has_majority: is_reachable, is_redundant: is_reachable, has_failed_disk: false }
    }
}

/// A member's interface to the register. No method blocks.
pub trait Register {
    /// Returns the newest view known to this node.
    fn view(&self) -> &View;

    /// Adopts a view that was decided since the last call. Returns whether there was one.
    fn refresh(&mut self) -> bool {
        false
    }

    fn has_fence(&self) -> bool {
        false
    }

    /// Ensures that the unresponsive peer is powered off before a change excludes it.
    fn fence(&mut self, _: FencePriority) -> FenceStatus {
        FenceStatus::Cleared
    }

    /// Cancels a fence request because the peer is reachable again. Returns false if fencing has already started.
    fn cancel_fence(&mut self) -> bool {
        false
    }

    /// Replaces the view of epoch `expected` with `next`, which must have the following epoch.
    fn compare_and_set(&mut self, expected: Epoch, next: &View) -> Proposal;

    /// Processes a view received from a peer.
    fn observe(&mut self, peer: &View) -> Observation;

    /// Discards the local view in favor of `winner`, which has the same epoch.
    fn yield_to(&mut self, winner: &View);

    /// Resets the register for a stateless node that starts fresh. If only the nodes store the view, this clears the
    /// local copy, so that a primary still serving on the other side of a partition has the higher epoch.
    fn reset(&mut self);

    /// Returns whether an accepted view applies to every node, including unreachable ones, so that no node can act on
    /// an older view.
    fn is_binding(&self) -> bool {
        false
    }

    fn kind(&self) -> RegisterKind {
        if self.is_binding() { RegisterKind::Binding } else { RegisterKind::Pair }
    }

    /// Copies the view of a pair into a [new](RegisterKind::New) register.
    fn inherit(&mut self, _: &View) {}

    /// Returns whether the current view was [inherited](Self::inherit).
    fn is_inherited(&self) -> bool {
        false
    }

    /// Returns whether an operator has declared that a [new](RegisterKind::New) register succeeds no pair.
    fn is_declared_new(&self) -> bool {
        false
    }

    fn health(&self) -> Health {
        Health::of_external(true)
    }

    /// Returns whether this node is a [learner](QuorumRegister::learner).
    fn is_learner(&self) -> bool {
        false
    }

    /// Monitors the local voter, and processes the reachable peers' heartbeats, which connect the learners to the voters.
    fn consult(&mut self, _now_us: u64, _: &[&Heartbeat]) {}

    /// Reports to this node's voter, if it has one.
    fn set_usage(&mut self, _: Usage) {}
}

/// The register selected by the node's configuration.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a node keeps its register for its whole lifetime")]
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
    fn has_fence(&self) -> bool {
        matches!(self, AnyRegister::Fenced(_))
    }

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

    fn kind(&self) -> RegisterKind {
        self.inner().kind()
    }

    fn is_declared_new(&self) -> bool {
        self.inner().is_declared_new()
    }

    fn health(&self) -> Health {
        self.inner().health()
    }

    fn is_learner(&self) -> bool {
        self.inner().is_learner()
    }

    fn consult(&mut self, now_us: u64, beats: &[&Heartbeat]) {
        self.inner_mut().consult(now_us, beats);
    }

    fn set_usage(&mut self, usage: Usage) {
        self.inner_mut().set_usage(usage);
    }

    fn inherit(&mut self, view: &View) {
        self.inner_mut().inherit(view);
    }

    fn is_inherited(&self) -> bool {
        self.inner().is_inherited()
    }
}

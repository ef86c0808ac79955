//! Proposes changes to the register, and reports their outcome.
//!
//! No call blocks on the register. A proposed change may be decided at any time until its outcome is known, so until
//! then this node keeps its role and makes no other decision. An accepted change is applied even if its cause has gone
//! away, because all other nodes are already acting on it.
//!
//! Every decision based on a peer being unresponsive is such a change (`Intent::excludes_unresponsive_peer`), so a
//! pair's fence runs in a single place, just before the compare-and-set.

use contract::Epoch;

use crate::events::{Event, EventQueue};
use crate::identity::{NodeId, NodeName};
use crate::message::Heartbeat;
use crate::peers::Peers;
use crate::register::{
    FencePriority, FenceStatus, Holder, Proposal, Register, RegisterKind, Usage, View,
};

use super::Context;
use super::decision::Intent;
use super::new_register::has_left_the_pair;
use super::partners::Partners;
use super::phase::{Activity, Phase, Serving};
use super::timing::{REGISTER_POLL_US, URGENT_US};

#[derive(Debug)]
pub(super) struct Proposer<R> {
    pub register: R,
    pending: Option<PendingChange>,
    /// How long a change may be pending before that is logged.
    patience_us: u64,
}

/// A proposed change whose outcome is not yet known.
#[derive(Debug)]
pub(super) struct PendingChange {
    pub next: View,
    pub intent: Intent,
    pub since_us: u64,
    /// Whether the delay has been logged.
    reported: bool,
    /// Whether fencing is finished or unnecessary, so that the change may be sent to the register.
    pub fence_cleared: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    /// The fence has failed, or is no longer needed.
    Abandoned,
    /// The register has accepted another view.
    Lost(Intent),
    Won {
        intent: Intent,
        proposed_us: u64,
    },
}

impl<R: Register> Proposer<R> {
    pub fn new(register: R, patience_us: u64) -> Proposer<R> {
        Proposer { register, pending: None, patience_us }
    }

    pub fn pending(&self) -> Option<&PendingChange> {
        self.pending.as_ref()
    }

    /// Prepares the next view, with this node and `others` in sync. This node is its primary, except in a switchover.
    ///
    /// The view must identify its proposer, because a node that finds its proposal in the register concludes that it
    /// has won. A switchover therefore keeps this node in the view, or it would equal the successor's own takeover.
    pub fn propose(&mut self, now_us: u64, peers: &Peers, others: Partners, intent: Intent) {
        let mut next = self.register.view().next(peers.identity().id(), &others.ids());
        if self.register.view().primary == Some(peers.identity().id()) {
            next.decided = peers.documents.update(next.decided);
        }
        if let Intent::Switchover(successor) = intent {
            next.primary = Some(successor.id);
            if has_left_the_pair(self.register.kind(), &peers[successor.index]) {
                next.in_sync.retain(|node| *node == successor.id);
            }
        }

        let fence_cleared = !intent.excludes_unresponsive_peer();
        self.pending =
            Some(PendingChange { next, intent, since_us: now_us, reported: false, fence_cleared });
    }

    /// Advances the pending change, and returns its outcome once that is known.
    pub fn poll(&mut self, now_us: u64, peers: &Peers, events: &mut EventQueue) -> Option<Outcome> {
        let mut change = self.pending.take()?;
        let outcome = self.advance(now_us, &mut change, peers, events);
        if outcome.is_none() {
            self.pending = Some(change);
        }
        outcome
    }

    fn advance(
        &mut self,
        now_us: u64,
        change: &mut PendingChange,
        peers: &Peers,
        events: &mut EventQueue,
    ) -> Option<Outcome> {
        let (intent, what) = (change.intent, change.intent.description());

        if !change.fence_cleared {
            // A peer that responds again need not be excluded.
            if !peers.all_are_silent(now_us) && self.register.cancel_fence() {
                return Some(Outcome::Abandoned);
            }

            let peer = self.excluded_peer(peers, intent);
            match self.register.fence(fence_priority(peers)) {
                FenceStatus::Cleared => change.fence_cleared = true,
                FenceStatus::Pending => {
                    if !std::mem::replace(&mut change.reported, true) {
                        events.push(now_us, Event::Fencing { peer, what });
                    }
                    return None;
                }
                FenceStatus::Failed => {
                    events.push(now_us, Event::FenceFailed { peer });
                    return Some(Outcome::Abandoned);
                }
            }
        }

        match self.register.compare_and_set(change.next.epoch.previous(), &change.next) {
            Proposal::Pending => {
                let for_us = now_us.saturating_sub(change.since_us);
                if for_us > self.patience_us && !std::mem::replace(&mut change.reported, true) {
                    events.push(now_us, Event::RegisterDelayed { what, for_us });
                }
                None
            }
            Proposal::Lost => Some(Outcome::Lost(intent)),
            Proposal::Won => Some(Outcome::Won { intent, proposed_us: change.since_us }),
        }
    }

    /// Returns the name of the unresponsive node that the change excludes.
    fn excluded_peer(&self, peers: &Peers, intent: Intent) -> NodeName {
        let name = match intent {
            Intent::Remove { lost } => lost.first(),
            Intent::TakeOver(_) => self.register.view().primary_name(),
            _ => peers.iter().next().map(|peer| peer.name),
        };
        name.unwrap_or(peers.identity().name)
    }

    /// Forgets the pending change, unless the outcome of a running fence command must still be collected.
    pub fn cancel(&mut self) {
        if !self.register.has_fence() || self.register.cancel_fence() {
            self.pending = None;
        }
    }

    /// Forgets a change that has been sent. If the register still accepts it, this node reports that it holds no state.
    pub fn disown(&mut self) {
        self.pending.take_if(|change| change.fence_cleared);
    }

    /// Clears a pair's copy of the view, so that a primary beyond a partition wins. The copy of a reachable peer would
    /// supersede the next view, so nothing changes then.
    pub fn reset_if_alone(&mut self, now_us: u64, peers: &Peers) {
        if peers.all_are_silent(now_us) {
            self.register.reset();
        }
    }

    /// Returns when to poll the register again, so that a missing response gets logged.
    pub fn deadline_us(&self, now_us: u64) -> u64 {
        match &self.pending {
            Some(change) if now_us < change.since_us + URGENT_US => now_us + REGISTER_POLL_US,
            _ => u64::MAX,
        }
    }

    /// Records in the register that the connections have ended, if `me` was their only holder. Returns false while the
    /// register has yet to decide. The node must have stopped for good.
    pub fn record_stop(&mut self, me: NodeId) -> bool {
        self.register.refresh();
        let view = self.register.view();
        // Any other pending change may pass the connections on.
        let is_settled = self.pending().is_none_or(|change| matches!(change.intent, Intent::Renew));
        if self.register.kind() != RegisterKind::Binding
            || self.register.is_learner()
            || !is_settled
            || view.in_sync[..] != [me]
        {
            return true;
        }
        let next = View { epoch: view.epoch.next(), decided: view.decided, ..View::default() };
        self.register.compare_and_set(next.epoch.previous(), &next) == Proposal::Won
    }
}

/// Returns this node's priority for fencing its peer, which may be about to fence this node too.
fn fence_priority(peers: &Peers) -> FencePriority {
    let peer = peers.iter().find_map(|peer| peer.id());
    FencePriority { first: peers.outranks_first_peer(), incarnation: peer.map(|id| id.incarnation) }
}

impl Context<'_> {
    /// Returns whether this node's view still needs a peer's acknowledgment, or its proposal to start is pending.
    /// Without this report, the peers would take a node that is about to serve for one without state.
    pub fn is_pending(&self) -> bool {
        let waits = matches!(
            self.phase,
            Phase::Forming(_) | Phase::Primary(Serving { activity: Activity::Removing { .. }, .. })
        );
        let starts = |change: &PendingChange| match change.intent {
            Intent::StartAlone { .. } | Intent::Survive { .. } => true,
            Intent::Form(_) => self.register == RegisterKind::New,
            _ => false,
        };
        waits || self.pending.is_some_and(starts)
    }

    /// Returns what would be lost if the register were replaced, which this node's voter must know.
    pub fn usage(&self) -> Usage {
        let peers = self.peers.iter().count();
        // A promoted node depends on no view of the old register.
        let holds = |beat: &Heartbeat| !beat.state.holds_nothing() && !beat.is_promoted();
        let holder = if !self.phase.state().holds_nothing() && !self.role.is_promoted() {
            Holder::ThisNode
        } else if self.peers.reachable(self.now_us).any(|(_, beat)| holds(beat)) {
            Holder::Peer
        } else if self.peers.reachable(self.now_us).count() < peers {
            Holder::Unknown
        } else {
            Holder::Nobody
        };

        // The first register of a pair must continue the pair's view, instead of superseding it.
        let may_be_of_pair = self.is_inherited || self.register == RegisterKind::New && peers == 1;
        let epoch = if may_be_of_pair { Epoch(0) } else { self.view.epoch };
        Usage { holder, epoch }
    }
}

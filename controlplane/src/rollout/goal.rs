//! Derives what a node must achieve from its offers and its peers' heartbeats. Only the first group is considered.

use contract::PeerIndex;

use super::history::History;
use super::offers::Entry;
use crate::fitness::{Faults, Test};
use crate::identity::Digests;
use crate::member::Standing;
use crate::message::Heartbeat;
use crate::node_state::NodeState;

/// Each goal names a configuration by its `digests`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// As the primary, have `successor` restart with the agreed offer, and switch over to it.
    Lead { successor: PeerIndex, digests: Digests },
    /// Restart with the agreed offer, because `primary` has selected this node, or because no node serves.
    RunOffer { primary: Option<PeerIndex>, digests: Digests },
    /// Restart with the configuration of `primary`, in order to join it.
    Follow { primary: PeerIndex, digests: Digests },
    /// Offer the configuration of `peer`, which has been in effect more recently than this node's.
    CatchUp { peer: PeerIndex, digests: Digests, generation: u64 },
}

impl Goal {
    pub fn digests(self) -> Digests {
        let (Goal::Lead { digests, .. }
        | Goal::RunOffer { digests, .. }
        | Goal::Follow { digests, .. }
        | Goal::CatchUp { digests, .. }) = self;
        digests
    }

    /// Returns the peer that has the configuration, if it is not one of this node's offers.
    pub fn source(self) -> Option<PeerIndex> {
        match self {
            Goal::Follow { primary: peer, .. } | Goal::CatchUp { peer, .. } => Some(peer),
            Goal::Lead { .. } | Goal::RunOffer { .. } => None,
        }
    }
}

/// Returns whether a node with the faults `candidate` could complete a switchover after its restart.
pub(super) fn is_fit_successor(candidate: Faults, primary: Faults) -> bool {
    let would_stop_traffic = candidate.has(Test::Forwarding) && !primary.has(Test::Forwarding);
    !would_stop_traffic && !candidate.has(Test::Register)
}

pub(super) struct Situation<'a> {
    pub now_us: u64,
    pub first: &'a Standing<'a>,
    pub pending: Option<&'a Entry>,
    pub history: &'a History,
    /// The newest generation with which this node has already tried to catch up.
    pub tried_generation: u64,
    pub serves: bool,
    pub holds_nothing: bool,
    pub is_drained_by_operator: bool,
}

impl Situation<'_> {
    pub fn goal(&self, current: Option<Goal>) -> Option<Goal> {
        let offer = self.pending.filter(|entry| entry.offer.needs_switchover);
        let selected =
            offer.and_then(|offer| self.lead(offer, current).or_else(|| self.run_selected(offer)));
        let follow = || self.follow(current);
        // A node can pass its other groups only to a configuration that the primary already runs.
        let urgent = if self.serves { follow().or(selected) } else { selected.or_else(follow) };
        urgent.or_else(|| self.catch_up()).or_else(|| self.run_unused(offer?))
    }

    fn reachable(&self) -> impl Iterator<Item = (PeerIndex, &Heartbeat)> {
        self.first.peers.reachable(self.now_us)
    }

    fn lead(&self, entry: &Entry, current: Option<Goal>) -> Option<Goal> {
        let (peers, digests) = (self.first.peers, entry.offer.digests());
        if self.first.state != NodeState::Primary || !entry.is_agreed(self.now_us, self.first) {
            return None;
        }
        let is_able = |beat: &Heartbeat| {
            peers.has_source()
                && entry.offer.is_held_by(beat)
                && self.first.register.is_accepted_by(beat.register)
        };
        // Keep the selection while that peer restarts, so that no second copy is given up.
        let kept = match current {
            Some(Goal::Lead { successor, .. }) => Some(successor),
            _ => None,
        };
        // A backup must not give up its copy for a switchover that cannot happen.
        let is_ready = |beat: &Heartbeat| {
            !beat.drained
                && (beat.digests() == digests || is_fit_successor(beat.faults(), self.first.faults))
        };
        let best = || {
            let candidates = self.reachable().filter(|(_, beat)| is_able(beat) && is_ready(beat));
            candidates
                .max_by_key(|(_, beat)| (beat.digests() == digests, beat.state.holds_nothing()))
        };
        let kept = kept.filter(|index| peers[*index].heartbeat().is_some_and(is_able));
        Some(Goal::Lead { successor: kept.or_else(|| Some(best()?.0))?, digests })
    }

    fn run_selected(&self, entry: &Entry) -> Option<Goal> {
        let digests = entry.offer.digests();
        let (primary, _) =
            self.reachable().find(|(_, beat)| beat.selects && beat.offered == Some(digests))?;
        Some(Goal::RunOffer { primary: Some(primary), digests })
    }

    fn run_unused(&self, entry: &Entry) -> Option<Goal> {
        let is_unused = self.holds_nothing
            // The successor may still need this incarnation's view.
            && !self.first.has_handed_over
            && self.reachable().all(|(_, beat)| beat.state.holds_nothing())
            && entry.suits_unused_cluster(self.now_us, self.first);
        is_unused.then(|| Goal::RunOffer { primary: None, digests: entry.offer.digests() })
    }

    fn follow(&self, current: Option<Goal>) -> Option<Goal> {
        if !matches!(self.first.state, NodeState::Spare | NodeState::Withdrawn) {
            return None;
        }
        let peers = self.first.peers;
        // A drained node cannot take over even if it was selected, and must still pass on its other groups.
        let goal = |primary, beat: &Heartbeat| {
            let differs = beat.state == NodeState::Primary
                && peers.can_align_with(beat)
                && (self.is_drained_by_operator || !peers.is_selected_by(beat));
            differs.then(|| Goal::Follow { primary, digests: beat.digests() })
        };
        let primaries = || self.reachable().filter(|(_, beat)| beat.state == NodeState::Primary);
        // The timers may differ, so the primary can appear unreachable between its heartbeats. It is therefore given up
        // only when another peer has its role.
        if let Some(Goal::Follow { primary, .. }) = current
            && (primaries().next().is_none() || primaries().any(|(index, _)| index == primary))
            && peers[primary].heartbeat().and_then(|beat| goal(primary, beat)) == current
        {
            return current;
        }
        // Wait until the primary has seen this node's heartbeat, which may complete an agreement.
        primaries().filter(|(_, beat)| beat.link_up).find_map(|(index, beat)| goal(index, beat))
    }

    fn catch_up(&self) -> Option<Goal> {
        self.reachable().find_map(|(peer, beat)| {
            let generation = beat.fields.version.in_effect()?;
            let is_newer = generation > self.tried_generation
                && self.history.is_behind(generation)
                && beat.state.holds_nothing()
                && self.first.peers.can_align_with(beat);
            is_newer.then(|| Goal::CatchUp { peer, digests: beat.digests(), generation })
        })
    }
}

//! Proposing register changes and acting on their outcome.
//!
//! No call blocks on the register. A proposed change may be decided at any time until its outcome is known, so until
//! then this node keeps its role and makes no other decision. An accepted change is applied even if its cause has gone
//! away, because all other nodes are already acting on it.
//!
//! Every decision based on a peer being unresponsive is such a change (`Intent::excludes_unresponsive_peer`), so a
//! pair's fence runs in a single place, just before the compare-and-set.

use contract::Epoch;

use crate::events::{Event, Suspicion};
use crate::identity::{NodeId, NodeName};
use crate::message::Heartbeat;
use crate::register::{
    FencePriority, FenceStatus, Holder, Proposal, Register, RegisterKind, Usage, View,
};
use crate::status::SwitchoverBy;

use super::partners::LostBackups;
use super::{Activity, Member, Partner, Partners, Phase, Serving};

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

/// The purpose of a register change, which determines the action taken once it is accepted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Intent {
    StartAlone {
        /// A reachable peer with which no pair can be formed.
        unpaired_peer: Option<NodeName>,
    },
    /// Serve alone with what this spare remembers.
    Survive {
        /// No peer is reachable.
        is_alone: bool,
    },
    ConfirmPromotion,
    /// Form an in-sync set with these partners. Their logs start with this change.
    Form(Partners),
    TakeOver(Suspicion),
    Remove {
        lost: LostBackups,
    },
    /// Continue without a removed backup that stopped responding before it acknowledged its removal.
    OpenGate,
    /// Start a state transfer to this partner. Its log starts with this change.
    Admit(Partner),
    AddBackup(Partner),
    /// Switch over to this partner, which holds the state or will once this node has quiesced.
    Switchover(Partner),
    /// Serve alone after a switchover from this partner, which cannot follow this node's log.
    FinishSwitchover(Partner),
    /// Remain primary after a failed switchover.
    RevertSwitchover,
    StartSnapshotSwitchover(Partner),
    /// Remain primary after winning against another primary in the same epoch.
    WinTie,
    /// Show that this primary is still running. See `lease.rs`.
    Renew,
}

impl Intent {
    /// Returns whether the change excludes a peer only because it is unresponsive, which does not prove that it is
    /// down.
    fn excludes_unresponsive_peer(self) -> bool {
        match self {
            Intent::TakeOver(suspicion) => suspicion == Suspicion::AllPathsSilent,
            Intent::Remove { lost } => lost.has_unresponsive(),
            Intent::OpenGate => true,
            Intent::StartAlone { unpaired_peer } => unpaired_peer.is_none(),
            Intent::Survive { is_alone } => is_alone,
            Intent::Form(_)
            | Intent::ConfirmPromotion
            | Intent::Admit(_)
            | Intent::AddBackup(_)
            | Intent::Switchover(_)
            | Intent::FinishSwitchover(_)
            | Intent::RevertSwitchover
            | Intent::StartSnapshotSwitchover(_)
            | Intent::WinTie
            | Intent::Renew => false,
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Intent::StartAlone { .. } | Intent::Survive { .. } => "to serve alone",
            Intent::ConfirmPromotion => "to confirm its promotion",
            Intent::Form(_) => "to form a pair",
            Intent::TakeOver(_) | Intent::FinishSwitchover(_) => "to take over",
            Intent::Remove { .. } => "to remove a backup from the in-sync set",
            Intent::OpenGate => "to continue without the removed backup",
            Intent::Admit(_) => "to admit a peer",
            Intent::AddBackup(_) => "to add a peer to the in-sync set",
            Intent::Switchover(_) | Intent::StartSnapshotSwitchover(_) => "to switch over",
            Intent::RevertSwitchover | Intent::WinTie | Intent::Renew => "to stay primary",
        }
    }
}

impl<R: Register> Member<R> {
    /// Proposes the next view, with this node and `others` in sync. This node is its primary, except in a switchover.
    ///
    /// The view must identify its proposer, because a node that finds its proposal in the register concludes that it
    /// has won. A switchover therefore keeps this node in the view, or it would equal the successor's own takeover.
    pub(super) fn propose(&mut self, now_us: u64, others: &[NodeId], intent: Intent) {
        let mut next = self.register.view().next(self.me, others);
        if let Intent::Switchover(successor) = intent {
            next.primary = Some(successor.id);
            if self.has_left_the_pair(successor.index) {
                next.in_sync.retain(|node| *node == successor.id);
            }
        }
        let fence_cleared = !intent.excludes_unresponsive_peer();
        self.pending_change =
            Some(PendingChange { next, intent, since_us: now_us, reported: false, fence_cleared });
        self.poll_change(now_us);
        if self.register.is_learner() {
            self.peers.expedite_heartbeat(now_us);
        }
    }

    /// Checks whether the pending change has been decided, and acts on the outcome.
    pub(super) fn poll_change(&mut self, now_us: u64) {
        let Some(mut change) = self.pending_change.take() else { return };

        if !change.fence_cleared {
            // A peer that responds again need not be excluded, so the change is abandoned.
            if !self.peers.all_are_silent(now_us) && self.register.cancel_fence() {
                self.dirty = true;
                return;
            }

            match self.register.fence(self.fence_priority()) {
                FenceStatus::Cleared => change.fence_cleared = true,
                FenceStatus::Pending => {
                    if !change.reported {
                        change.reported = true;
                        let peer = self.excluded_peer(change.intent);
                        let what = change.intent.description();
                        self.events.push(now_us, Event::Fencing { peer, what });
                    }
                    self.pending_change = Some(change);
                    return;
                }
                FenceStatus::Failed => {
                    let peer = self.excluded_peer(change.intent);
                    self.events.push(now_us, Event::FenceFailed { peer });
                    self.dirty = true;
                    return;
                }
            }
        }

        self.submit_change(now_us, change);
    }

    /// Submits a change that needs no further fencing. It remains pending until it is decided.
    fn submit_change(&mut self, now_us: u64, mut change: PendingChange) {
        let expected = change.next.epoch.previous();
        match self.register.compare_and_set(expected, &change.next) {
            Proposal::Pending => {
                let for_us = now_us.saturating_sub(change.since_us);
                if for_us > self.config.detection_ceiling_us && !change.reported {
                    change.reported = true;
                    let what = change.intent.description();
                    self.events.push(now_us, Event::RegisterDelayed { what, for_us });
                }
                self.pending_change = Some(change);
            }
            // The next poll acts on the view that won.
            Proposal::Lost => {
                self.dirty = true;
                if let Intent::StartSnapshotSwitchover(partner) | Intent::Switchover(partner) =
                    change.intent
                {
                    self.note_failure(now_us, partner.id, "this node is no longer the primary");
                }
            }
            Proposal::Won => {
                self.lease.note_won(change.since_us);
                self.note_view(now_us);
                self.apply_change(now_us, change.intent);
            }
        }
    }

    /// Returns this node's priority for fencing its peer, which may be about to fence this node too.
    fn fence_priority(&self) -> FencePriority {
        let Some((index, peer)) =
            self.peers.indices().next().map(|index| (index, &self.peers[index]))
        else {
            return FencePriority { first: true, incarnation: None };
        };
        let first = match peer.heartbeat() {
            Some(beat) => self.peers.outranks(index, beat),
            None => self.me.name < peer.name,
        };
        FencePriority { first, incarnation: peer.id().map(|id| id.incarnation) }
    }

    fn apply_change(&mut self, now_us: u64, intent: Intent) {
        let epoch = self.register.view().epoch;
        match intent {
            Intent::StartAlone { unpaired_peer } => {
                self.enter(now_us, Phase::Primary(Serving::default()));
                self.events.push(now_us, Event::LoneStart { epoch, unpaired_peer });
            }
            Intent::Survive { .. } => {
                self.enter(now_us, Phase::Primary(Serving::default()));
                self.events.push(now_us, Event::SurvivorStarted { epoch });
            }
            Intent::ConfirmPromotion => self.set_activity(now_us, Activity::Idle),
            Intent::Form(partners) => {
                let begin = |partner| Partner { since_us: now_us, ..partner };
                self.enter(now_us, Phase::Forming(partners.iter().map(begin).collect()));
                for partner in partners.iter() {
                    self.events.push(now_us, Event::Forming { epoch, peer: partner.id.name });
                }
            }
            Intent::TakeOver(suspicion) => self.begin_takeover(now_us, suspicion),
            Intent::Remove { lost } => {
                self.clear_removal_plan();
                lost.iter()
                    .for_each(|(partner, reason)| self.finish_removal(now_us, partner, reason));
            }
            Intent::OpenGate => self.stop_waiting(now_us),
            Intent::Admit(partner) => {
                let partner = Partner { since_us: now_us, ..partner };
                self.set_activity(now_us, Activity::Admitting { partner, gated: false });
                let peer = partner.id.name;
                self.events.push(now_us, Event::AdmissionBegan { epoch, peer });
            }
            Intent::AddBackup(partner) => self.finish_admission(now_us, partner),
            Intent::Switchover(_) => self.on_switchover_decided(now_us),
            // A node that has withdrawn in the meantime holds no state.
            Intent::FinishSwitchover(_) if matches!(self.phase, Phase::Spare(_)) => {}
            Intent::FinishSwitchover(from) => self.become_successor(now_us, from),
            Intent::RevertSwitchover => self.set_activity(now_us, Activity::Idle),
            Intent::StartSnapshotSwitchover(partner) => {
                self.enter_switchover(now_us, partner, SwitchoverBy::Snapshot)
            }
            Intent::WinTie => self.enter(now_us, Phase::Primary(Serving::default())),
            Intent::Renew => self.peers.expedite_heartbeat(now_us),
        }
    }

    /// Returns the name of the unresponsive node that the change excludes.
    fn excluded_peer(&self, intent: Intent) -> NodeName {
        let primary = self.register.view().primary_name();
        match intent {
            Intent::Remove { lost } => lost.first().unwrap_or(self.me.name),
            Intent::TakeOver(_) => primary.unwrap_or(self.me.name),
            _ => self.peers.iter().next().map_or(self.me.name, |peer| peer.name),
        }
    }

    /// Takes note of a new view, and passes it to any learner that is waiting for it.
    pub(super) fn note_view(&mut self, now_us: u64) {
        if !self.holders.note_view(now_us, self.register.view().epoch) {
            return;
        }

        self.dirty = true;
        if self.peers.reachable(now_us).any(|(_, beat)| beat.fields.proposal.is_some()) {
            self.peers.expedite_heartbeat(now_us);
        }
    }

    /// Reports to this node's voter what would be lost if the register were replaced.
    pub(super) fn report_usage(&mut self, now_us: u64) {
        let peers = self.peers.iter().count();
        // A promoted node depends on no view of the old register.
        let holds = |beat: &Heartbeat| !beat.state.holds_nothing() && !beat.is_promoted();
        let holder = if !self.state().holds_nothing() && self.promotion.is_none() {
            Holder::ThisNode
        } else if self.peers.reachable(now_us).any(|(_, beat)| holds(beat)) {
            Holder::Peer
        } else if self.peers.reachable(now_us).count() < peers {
            Holder::Unknown
        } else {
            Holder::Nobody
        };

        // The first register of a pair must continue the pair's view, instead of superseding it.
        let may_be_of_pair =
            self.register.is_inherited() || self.register.kind() == RegisterKind::New && peers == 1;
        let epoch = if may_be_of_pair { Epoch(0) } else { self.register.view().epoch };
        self.register.set_usage(Usage { holder, epoch });
    }

    /// Records in the register that the connections have ended, if this node was their only holder. Returns false while
    /// the register has yet to decide. The node must have stopped for good.
    pub fn record_stop(&mut self) -> bool {
        self.register.refresh();
        let view = self.register.view();
        // Any other pending change may pass the connections on.
        let is_settled = self
            .pending_change
            .as_ref()
            .is_none_or(|change| matches!(change.intent, Intent::Renew));
        if self.register.kind() != RegisterKind::Binding
            || self.register.is_learner()
            || !is_settled
            || view.in_sync[..] != [self.me]
        {
            return true;
        }
        let next = View { epoch: view.epoch.next(), ..View::default() };
        self.register.compare_and_set(next.epoch.previous(), &next) == Proposal::Won
    }

    pub(super) fn set_activity(&mut self, now_us: u64, activity: Activity) {
        if let Phase::Primary(serving) = self.phase {
            self.enter(now_us, Phase::Primary(Serving { activity, ..serving }));
        }
    }
}

//! Changes of the register: asked for, awaited, carried out.
//!
//! No call waits for the register. A change that was asked for may be decided at any time until its
//! outcome is known. Until then this node keeps its role and decides nothing else. A change that
//! was won is carried out even if its reason has passed: all other nodes act on it already.
//!
//! Every decision that rests on a peer's silence is such a change (`Intent::excludes_unresponsive_peer`), so
//! a pair's fence runs in one place, before the compare-and-set.

use crate::events::{Event, Suspicion};
use crate::identity::{NodeId, NodeName};
use crate::register::{FencePriority, FenceStatus, Proposal, Register, View};
use crate::status::SwitchoverBy;

use super::partners::LostBackups;
use super::{Activity, Member, Partner, Partners, Phase, Serving};

/// A change whose outcome is not known yet.
#[derive(Debug)]
pub(super) struct PendingChange {
    next: View,
    pub intent: Intent,
    pub since_us: u64,
    /// The delay has been logged.
    reported: bool,
    /// The peer that this change leaves out is known to be off, as far as anybody can know.
    pub fence_cleared: bool,
}

/// Why the register is to change, and what follows when it has.
#[derive(Debug, Clone, Copy)]
pub(super) enum Intent {
    StartAlone {
        /// A peer that is there, and with which no pair can be formed.
        unpaired_peer: Option<NodeName>,
    },
    /// With these. Their log begins with the change.
    Form(Partners),
    TakeOver(Suspicion),
    Remove {
        lost: LostBackups,
    },
    /// Continue without a removed backup that fell silent before it acknowledged its removal.
    OpenGate,
    /// Its log begins with the change.
    Admit(Partner),
    AddBackup(Partner),
    /// Give the service to the partner, which holds the state or will when this node has quiesced.
    Switchover(Partner),
    /// Serve alone after a switchover from that node, which cannot follow this node's log.
    FinishSwitchover(Partner),
    /// Serve on after all.
    RevertSwitchover,
    /// Begin to give the service away, by snapshots.
    StartSnapshotSwitchover(Partner),
    /// Stay primary beside another one of the same epoch.
    WinTie,
}

impl Intent {
    /// The peer is left out because it is not heard, which is no proof that it is not there.
    fn excludes_unresponsive_peer(self) -> bool {
        match self {
            Intent::TakeOver(suspicion) => suspicion == Suspicion::AllPathsSilent,
            Intent::Remove { lost } => lost.has_unresponsive(),
            Intent::OpenGate => true,
            Intent::StartAlone { unpaired_peer } => unpaired_peer.is_none(),
            Intent::Form(_)
            | Intent::Admit(_)
            | Intent::AddBackup(_)
            | Intent::Switchover(_)
            | Intent::FinishSwitchover(_)
            | Intent::RevertSwitchover
            | Intent::StartSnapshotSwitchover(_)
            | Intent::WinTie => false,
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Intent::StartAlone { .. } => "to serve alone",
            Intent::Form(_) => "to form a pair",
            Intent::TakeOver(_) | Intent::FinishSwitchover(_) => "to take over",
            Intent::Remove { .. } => "to remove a backup from the in-sync set",
            Intent::OpenGate => "to continue without the removed backup",
            Intent::Admit(_) => "to admit a peer",
            Intent::AddBackup(_) => "to count a peer as in sync",
            Intent::Switchover(_) | Intent::StartSnapshotSwitchover(_) => {
                "to hand the service over"
            }
            Intent::RevertSwitchover | Intent::WinTie => "to stay primary",
        }
    }
}

impl<R: Register> Member<R> {
    /// Proposes the next view, with this node and `others` in sync. This node is its primary, except in a switchover.
    pub(super) fn propose(&mut self, now_us: u64, others: &[NodeId], intent: Intent) {
        let mut next = self.register.view().next(self.me, others);
        if let Intent::Switchover(successor) = intent {
            next.primary = Some(successor.id);
        }
        let fence_cleared = !intent.excludes_unresponsive_peer();
        self.pending_change =
            Some(PendingChange { next, intent, since_us: now_us, reported: false, fence_cleared });
        self.poll_change(now_us);
    }

    /// Looks whether the change that was asked for has an outcome, and acts on it.
    pub(super) fn poll_change(&mut self, now_us: u64) {
        let Some(mut change) = self.pending_change.take() else { return };
        if !change.fence_cleared {
            if !self.peers.all_are_silent(now_us) && self.register.cancel_fence() {
                self.dirty = true;
                return;
            }
            match self.register.fence(self.fence_priority()) {
                FenceStatus::Cleared => change.fence_cleared = true,
                FenceStatus::Pending => {
                    self.log_fencing(now_us, &mut change);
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
                    self.note_failure(now_us, partner.id, "this node is not the primary any more");
                }
            }
            Proposal::Won => {
                self.note_view(now_us);
                self.apply_change(now_us, change.intent);
            }
        }
    }

    /// How soon this node may switch its peer off, beside one that is about to do the same.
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

    fn log_fencing(&mut self, now_us: u64, change: &mut PendingChange) {
        if !std::mem::replace(&mut change.reported, true) {
            let (peer, what) = (self.excluded_peer(change.intent), change.intent.description());
            self.events.push(now_us, Event::Fencing { peer, what });
        }
    }

    fn apply_change(&mut self, now_us: u64, intent: Intent) {
        let epoch = self.register.view().epoch;
        match intent {
            Intent::StartAlone { unpaired_peer } => {
                self.enter(now_us, Phase::Primary(Serving::default()));
                self.events.push(now_us, Event::LoneStart { epoch, unpaired_peer });
            }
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
            // A node that has withdrawn meanwhile holds no state.
            Intent::FinishSwitchover(_) if matches!(self.phase, Phase::Spare(_)) => {}
            Intent::FinishSwitchover(from) => self.become_successor(now_us, from),
            Intent::RevertSwitchover => self.set_activity(now_us, Activity::Idle),
            Intent::StartSnapshotSwitchover(partner) => {
                self.enter_switchover(now_us, partner, SwitchoverBy::Snapshot)
            }
            Intent::WinTie => self.enter(now_us, Phase::Primary(Serving::default())),
        }
    }

    /// A backup is not heard and may be primary by now: clients must not hear this node until
    /// the register has said that it is not.
    pub(super) fn may_be_replaced(&self, now_us: u64) -> bool {
        let replaceable = self.pending_change.as_ref().is_some_and(|change| match change.intent {
            Intent::Remove { lost } => {
                lost.has_unresponsive()
                    || lost.iter().any(|(backup, reason)| {
                        !reason.is_final() && self.peers[backup.index].is_silent(now_us)
                    })
            }
            // One that is heard says itself that it serves; until then clients' segments wait.
            Intent::Switchover(partner) => self.peers[partner.index].is_silent(now_us),
            _ => false,
        });
        self.register.is_binding() && replaceable
    }

    /// The silent node that the change leaves out.
    fn excluded_peer(&self, intent: Intent) -> NodeName {
        let primary = self.register.view().primary_name();
        match intent {
            Intent::Remove { lost } => lost.first().unwrap_or(self.me.name),
            Intent::TakeOver(_) => primary.unwrap_or(self.me.name),
            _ => self.peers.iter().next().map_or(self.me.name, |peer| peer.name),
        }
    }

    /// Changes what the primary does besides serving.
    pub(super) fn set_activity(&mut self, now_us: u64, activity: Activity) {
        if let Phase::Primary(serving) = self.phase {
            self.enter(now_us, Phase::Primary(Serving { activity, ..serving }));
        }
    }
}

//! Models the phase transitions of `controlplane::member`. Register-specific behavior is in `pair.rs` and `quorum.rs`.
//!
//! The model relies on these invariants of the implementation, for every kind of register:
//!
//! - a node with an undecided proposal makes no other decision (`Member::poll`). It may still withdraw, or be removed
//!   or superseded;
//! - a node carries out a change that it has won, unless it has dropped its state (`Member::apply_change`);
//! - only a backup whose incarnation is in the view takes over. A backup that is not in the view first becomes a spare
//!   (`Member::reconcile`);
//! - a spare returns to the starting phase, and reports that, before it proposes to serve (`Member::start_fresh`);
//! - only a reply to a message sent after this node learned the view proves that an incarnation has ended or holds no
//!   state (`Member::possible_holder`);
//! - an ended incarnation never becomes current again, however late its messages arrive (`Peer::is_newer_incarnation`).
//!   Clones are not modeled;
//! - a node that is added to the in-sync set holds the log for all packets released before the gate closed, and an
//!   admission is never aborted while its change is undecided (`Member::poll_admission`).

use crate::cluster::Cluster;
use crate::log;
use crate::mutant::Mutant;
use crate::state::{Heartbeat, Incarnation, Lease, Node, Phase, Reason, Status, View, World};

/// A decision that a node can make. Most are triggered by a timeout alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Decision {
    /// Propose a view that pairs two fresh nodes, with this node as the primary.
    Form,
    /// The peer has acknowledged the proposal. With `NotFormed`, which occurs only in a pair, it never will.
    Formed,
    NotFormed,
    /// Return a spare to the starting phase.
    FreshStart,
    /// Serve alone with an empty state.
    StartAlone,
    /// Serve alone with an empty state, because the holder timeout has expired.
    GiveUp,
    /// Propose the same view again, because the lease has lapsed.
    Renew,
    /// Become a spare because the peer is already serving.
    StandBy,
    TakeOver,
    Remove,
    /// Open the gate because the removed backup has acknowledged its removal or is gone. Applies to pairs only.
    OpenGate,
    Admit,
    CloseGate,
    AddBackup,
    AbortAdmission,
    Join,
    AbortJoin,
    /// Start a switchover. The next two decisions complete and cancel it.
    StartSwitchover,
    CompleteSwitchover,
    CancelSwitchover,
    /// End the post-stall quarantine because the peer never responds. Applies to pairs only.
    ExpireQuarantine,
}

impl Decision {
    /// Returns the decisions that a node can make in `phase`.
    pub(crate) fn in_phase(phase: Phase) -> &'static [Decision] {
        use Decision::{
            AbortAdmission, AbortJoin, AddBackup, Admit, CancelSwitchover, CloseGate,
            CompleteSwitchover, ExpireQuarantine, Form, Formed, FreshStart, Join, NotFormed,
            OpenGate, Remove, StandBy, StartAlone, StartSwitchover, TakeOver,
        };
        match phase {
            Phase::Starting => &[Form, StartAlone, StandBy, Decision::GiveUp],
            Phase::Forming { .. } => &[Formed, NotFormed, Remove, ExpireQuarantine],
            Phase::Spare => &[Join, FreshStart, StartAlone, TakeOver],
            Phase::Joining { .. } => &[AbortJoin, ExpireQuarantine],
            Phase::Backup { .. } => &[TakeOver, ExpireQuarantine],
            Phase::WithBackup { .. } => &[Remove, StartSwitchover, ExpireQuarantine],
            Phase::Removing { .. } => &[OpenGate, ExpireQuarantine],
            Phase::SwitchingOver { .. } => {
                &[CompleteSwitchover, CancelSwitchover, Remove, ExpireQuarantine]
            }
            Phase::SendingSnapshots { .. } => &[CompleteSwitchover, AbortAdmission],
            Phase::Alone => &[Admit, Decision::Renew],
            Phase::Admitting { .. } => &[CloseGate, AddBackup, AbortAdmission],
        }
    }
}

impl Node {
    /// Models `Member::is_pending`.
    pub fn phase_is_pending(&self) -> bool {
        matches!(self.phase, Phase::Forming { .. } | Phase::Removing { .. })
    }
}

impl Cluster {
    /// Applies a decision. Returns `None` if its preconditions are not met.
    pub(crate) fn decide(&self, world: &mut World, index: usize, decision: Decision) -> Option<()> {
        let node = world.nodes[index].as_ref().filter(|node| node.is_running())?;
        // As in `Member::poll_change`, the node must wait, because a proposal may take effect at any time.
        let premature =
            decision == Decision::AbortAdmission && self.has_mutant(Mutant::AbortsPendingAdmission);
        if node.proposal.is_some() && !premature || node.fence.is_some() {
            return None;
        }
        // A quarantined node makes no decision that excludes its peer.
        if node.quarantine.is_some() && decision != Decision::ExpireQuarantine {
            return self.decide_in_quarantine(world, index, decision);
        }
        match decision {
            Decision::Form => {
                let peer = self.fresh_peer(world, index)?;
                self.propose(world, index, Some(peer), Reason::FreshStart)
            }
            Decision::Formed | Decision::NotFormed => self.settle_forming(world, index, decision),
            Decision::FreshStart => self.start_fresh(world, index),
            Decision::StartAlone => {
                let premature =
                    self.has_mutant(Mutant::ProposesAsSpare) && node.phase == Phase::Spare;
                let starting = node.phase == Phase::Starting || premature;
                (starting && self.may_start_alone(world, index)).then_some(())?;
                if self.lone_start_elapsed(world, index) {
                    return self.exclude_unresponsive(world, index, decision);
                }
                self.propose(world, index, None, Reason::FreshStart)
            }
            Decision::GiveUp => self.give_up(world, index),
            Decision::Renew => {
                (node.lease == Lease::Lapsed).then_some(())?;
                self.propose(world, index, None, Reason::Renew)
            }
            Decision::StandBy => {
                let serves = |status: Status| status.is_primary() || status == Status::Backup;
                let starting = node.phase == Phase::Starting;
                (starting && node.peer_status().is_some_and(serves)).then_some(())?;
                self.edit(world, index, Node::become_spare)
            }
            Decision::TakeOver => self.take_over(world, index),
            Decision::Remove => self.remove(world, index),
            Decision::OpenGate => self.open_gate(world, index),
            Decision::Admit => {
                let idle = node.peer_status() == Some(Status::Spare)
                    && self.is_fully_reachable(world, index);
                let peer = node.peer.filter(|_| node.phase == Phase::Alone && idle)?;
                if self.uses_snapshots() {
                    world.budget.switchovers = world.budget.switchovers.checked_sub(1)?;
                }
                self.propose(world, index, None, Reason::Admit(peer.from))
            }
            Decision::CloseGate => self.close_gate(world, index),
            Decision::AddBackup => self.add_backup(world, index),
            Decision::AbortAdmission => self.abort_admission(world, index),
            Decision::Join => self.join(world, index),
            Decision::AbortJoin => self.abort_join(world, index),
            Decision::StartSwitchover => self.start_switchover(world, index),
            Decision::CompleteSwitchover => self.complete_switchover(world, index),
            Decision::CancelSwitchover => {
                let Phase::SwitchingOver { backup, log } = node.phase else { return None };
                if self.is_quorum() {
                    self.propose(world, index, Some(backup), Reason::RevertSwitchover)?;
                }
                self.edit(world, index, |node| node.phase = Phase::WithBackup { backup, log })
            }
            Decision::ExpireQuarantine => self.expire_quarantine(world, index),
        }
    }

    pub(crate) fn edit(
        &self,
        world: &mut World,
        index: usize,
        change: impl FnOnce(&mut Node),
    ) -> Option<()> {
        change(world.nodes[index].as_mut()?);
        if !self.is_quorum() {
            // Models `Peers::expedite_heartbeat`, followed by `send` in the same poll.
            self.send_heartbeat(world, index);
        }
        Some(())
    }

    /// Models `Member::poll_starting`. Returns the peer if it is fresh and has a lower rank. Node 0 outranks node 1.
    fn fresh_peer(&self, world: &World, index: usize) -> Option<Incarnation> {
        let node = world.nodes[index].as_ref()?;
        let fresh =
            node.phase == Phase::Starting && node.peer_status().is_some_and(Status::is_starting);
        let no_holder = !self.is_quorum() || self.no_holder_remains(node);
        let compatible = !self.uses_snapshots();
        (index == 0 && fresh && no_holder && compatible && self.is_fully_reachable(world, index))
            .then_some(())?;
        node.peer.map(|peer| peer.from)
    }

    fn take_over(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let usurps = self.has_mutant(Mutant::RemovedTakesOver) && node.phase == Phase::Spare;
        let (suspects, in_sync) =
            (self.may_suspect(world, index), node.view.contains(node.incarnation));
        if usurps && suspects && !in_sync {
            return self.propose(world, index, None, Reason::TakeOver);
        }
        let backup = matches!(node.phase, Phase::Backup { .. });
        let stepped_down = node.primary_stepped_down();
        (backup && in_sync && (suspects || stepped_down)).then_some(())?;
        if self.is_quorum() && self.has_mutant(Mutant::TakesOverWithoutRegister) {
            return self.edit(world, index, |node| node.phase = Phase::Alone);
        }
        if !stepped_down {
            return self.exclude_unresponsive(world, index, Decision::TakeOver);
        }
        self.propose(world, index, None, Reason::TakeOver)
    }

    fn remove(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let backup = match node.phase {
            Phase::WithBackup { backup, .. } => backup,
            // As in `Member::forming_failed`, excluding the peer requires a register change when there is a quorum.
            Phase::Forming { partner, .. } if self.is_quorum() => partner,
            // Models `Member::abort_if_failed`.
            Phase::SwitchingOver { backup, .. } if self.is_quorum() => backup,
            _ => return None,
        };
        if !self.is_quorum() {
            return self.remove_in_pair(world, index, backup);
        }
        // The removal can happen at any moment, which covers every `backup_timeout_us` (`Member::backup_timed_out`).
        self.propose(world, index, None, Reason::Remove)?;
        if self.has_mutant(Mutant::OpensBeforeCommit) {
            self.edit(world, index, |node| node.phase = Phase::Alone)?;
            log::release(world, index);
        }
        Some(())
    }

    /// Returns the phase that the primary enters once the register has decided an admission.
    pub(crate) fn admission(&self, partner: Incarnation, log: u8) -> Phase {
        if self.uses_snapshots() {
            Phase::SendingSnapshots { partner, log }
        } else {
            Phase::Admitting { partner, log, closed_at: None }
        }
    }

    /// Closes the gate once the partner has restored the snapshot. Models `Member::poll_admission`.
    fn close_gate(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_mut()?;
        let restored = node.peer_status() == Some(Status::Joining { restored: true });
        let known = node.peer?.from;
        let Phase::Admitting { partner, closed_at, .. } = &mut node.phase else { return None };
        (restored && *partner == known && closed_at.is_none()).then_some(())?;
        *closed_at = Some(node.state.len());
        Some(())
    }

    /// Adds the partner once it holds the log for all ungated packets. Models `Member::poll_admission`.
    fn add_backup(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let Phase::Admitting { partner, closed_at, .. } = node.phase else { return None };
        let restored = node.peer_status() == Some(Status::Joining { restored: true });
        let settled = closed_at.is_some_and(|closed_at| closed_at <= node.confirmed);
        let premature = self.has_mutant(Mutant::AdmitsBeforeCatchUp);
        (restored && node.peer?.from == partner && (settled || premature)).then_some(())?;
        self.propose(world, index, Some(partner), Reason::AddBackup)
    }

    /// Models `Member::abort_reason`.
    fn abort_admission(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let (Phase::Admitting { partner, .. } | Phase::SendingSnapshots { partner, .. }) =
            node.phase
        else {
            return None;
        };
        if !self.is_quorum() && !self.has_left_admission(world, index, partner) {
            return None;
        }
        self.edit(world, index, |node| node.phase = Phase::Alone)?;
        log::release(world, index);
        Some(())
    }

    /// Models `Member::consider_joining`.
    fn join(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let peer = node.peer.filter(|_| node.phase == Phase::Spare)?;
        let Status::Admitting { partner, log } = peer.status else { return None };
        (partner == node.incarnation && node.last_attempt < log).then_some(())?;
        self.edit(world, index, |node| {
            node.become_spare();
            node.last_attempt = log;
            node.phase = Phase::Joining { primary: peer.from, log, restored: false };
        })
    }

    /// Ends a failed attempt to join. Models `Member::poll_join`.
    pub(crate) fn abort_join(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let Phase::Joining { primary, restored, .. } = node.phase else { return None };
        let admits = |status| matches!(status, Status::Admitting { partner, .. } if partner == node.incarnation);
        let ended = node.is_superseded(primary);
        // `Member::receive` adopts the view in a heartbeat before any other decision is made.
        let dismisses =
            |peer: Heartbeat| !admits(peer.status) && peer.view.epoch <= node.view.epoch;
        let dismissed = !ended && node.peer.is_some_and(dismisses);
        // Models `Member::may_be_named`.
        let may_be_named = if self.is_quorum() {
            node.view.primary == Some(primary)
        } else {
            self.uses_snapshots() && !ended && !self.lone_start_elapsed(world, index)
        };
        let keeps = restored && may_be_named && !self.has_mutant(Mutant::DropsRestoredState);
        (dismissed || (ended || self.may_suspect(world, index)) && !keeps).then_some(())?;
        self.edit(world, index, Node::become_spare)
    }

    /// Models `Member::time_holders`. This assumes that a holder which neither renews its view nor responds for a VIP
    /// throughout the timeout is dead, paused or without a network, and that its shorter lease has therefore lapsed.
    fn give_up(&self, world: &mut World, index: usize) -> Option<()> {
        (self.is_quorum() && !self.no_holder_remains(world.nodes[index].as_ref()?)).then_some(())?;
        world.budget.timeouts = world.budget.timeouts.checked_sub(1)?;
        (world.has_given_up, world.loss_allowed) = (true, true);
        if let Some(holder) =
            world.nodes[1 - index].as_mut().filter(|_| !self.has_mutant(Mutant::LeaseNeverLapses))
        {
            holder.lease = Lease::Lapsed;
        }
        self.propose(world, index, None, Reason::FreshStart)
    }

    /// Models `Member::start_fresh`.
    fn start_fresh(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref().filter(|node| node.phase == Phase::Spare)?;
        let has_view = self.is_quorum() && node.view.primary.is_some();
        let no_holder = if has_view {
            self.no_holder_remains(node)
        } else {
            self.lone_start_elapsed(world, index)
        };
        no_holder.then_some(())?;
        self.edit(world, index, |node| {
            node.phase = Phase::Starting;
            if !self.is_quorum() {
                node.view = View::default();
            }
        })
    }

    /// Models `Member::switch_over`, triggered by an operator command. With a quorum, the node proposes the change
    /// immediately and quiesces once it is decided.
    fn start_switchover(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let Phase::WithBackup { backup, log } = node.phase else { return None };
        (world.budget.switchovers > 0 && self.is_fully_reachable(world, index)).then_some(())?;
        if self.is_quorum() {
            self.propose(world, index, Some(backup), Reason::Switchover)?;
        } else {
            self.edit(world, index, |node| node.phase = Phase::SwitchingOver { backup, log })?;
        }
        world.budget.switchovers -= 1;
        Some(())
    }

    /// Completes a switchover once the whole log is confirmed and the gate is empty. Models `Member::poll_switchover`.
    fn complete_switchover(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        if let Phase::SendingSnapshots { partner, .. } = node.phase {
            let restored = node.peer_status() == Some(Status::Joining { restored: true });
            (restored && node.peer?.from == partner).then_some(())?;
            return self.propose(world, index, Some(partner), Reason::SnapshotSwitchover);
        }
        let Phase::SwitchingOver { backup, .. } = node.phase else { return None };
        let premature = self.has_mutant(Mutant::SwitchesOverUnconfirmed);
        (node.confirmed == node.state.len() || premature).then_some(())?;
        if self.is_quorum() {
            let view = node.view;
            return self
                .edit(world, index, |node| node.step_down(view, backup, self.can_follow(index)));
        }
        self.propose(world, index, Some(backup), Reason::Switchover)
    }
}

//! The rules of the phases: `controlplane::member`. What differs by register is in `pair.rs` and
//! `quorum.rs`.
//!
//! The model relies on these rules of the code, whatever the register:
//!
//! - a node with an undecided proposal decides nothing else (`Member::poll`). It may still be
//!   removed or superseded, or withdraw;
//! - a change that was won is carried out, but not by a node that has dropped its state
//!   (`Member::carry_out`);
//! - only a run that the view names takes over, and only as a backup; a backup that the view does
//!   not name becomes a spare first (`Member::reconcile`);
//! - a spare starts afresh, and reports that, before it asks to serve (`Member::start_afresh`);
//! - only an answer to something sent after this node knew the view proves that a run has ended or
//!   holds nothing (`Member::possible_holder`);
//! - a run that has ended never returns, however late its messages arrive (`Peer::succeeds`);
//! - a node that is counted in has the log of all that left before the gate closed, and an
//!   admission stands while its change is undecided (`Member::admit_partner`).

use crate::cluster::Cluster;
use crate::log;
use crate::plant::Plant;
use crate::state::{Heartbeat, Node, Phase, Run, Status, View, Why, World};

/// A decision that a node may take. Most need only a timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Decision {
    /// Two fresh nodes: propose to be their primary.
    Form,
    /// The peer acknowledged the proposal, or, in a pair, never will.
    Formed,
    NotFormed,
    /// A spare begins as if it had just been started.
    StartAfresh,
    /// Serve alone with an empty state.
    StartAlone,
    /// The peer serves.
    StandBy,
    TakeOver,
    Remove,
    /// Pair: the removed backup acknowledged it, or is gone.
    OpenGate,
    Admit,
    CloseGate,
    CountIn,
    Abandon,
    Join,
    LeaveOff,
    /// A switchover begins, completes or is cancelled.
    Yield,
    HandOver,
    SetBack,
    /// Pair: the peer never answers a node in doubt.
    LapseDoubt,
}

impl Decision {
    /// What a node in this phase has to decide.
    pub(crate) fn in_phase(phase: Phase) -> &'static [Decision] {
        use Decision::{
            Abandon, Admit, CloseGate, CountIn, Form, Formed, HandOver, Join, LapseDoubt, LeaveOff,
            NotFormed, OpenGate, Remove, SetBack, StandBy, StartAfresh, StartAlone, TakeOver,
            Yield,
        };
        match phase {
            Phase::Starting => &[Form, StartAlone, StandBy],
            Phase::Forming { .. } => &[Formed, NotFormed, Remove, LapseDoubt],
            Phase::Spare => &[Join, StartAfresh, StartAlone, TakeOver],
            Phase::Joining { .. } => &[LeaveOff, LapseDoubt],
            Phase::Backup { .. } => &[TakeOver, LapseDoubt],
            Phase::With { .. } => &[Remove, Yield, LapseDoubt],
            Phase::Removing { .. } => &[OpenGate, LapseDoubt],
            Phase::Yielding { .. } => &[HandOver, SetBack, Remove, LapseDoubt],
            Phase::Giving { .. } => &[HandOver, Abandon],
            Phase::Alone => &[Admit],
            Phase::Admitting { .. } => &[CloseGate, CountIn, Abandon],
        }
    }
}

impl Node {
    /// `Member::is_pending`.
    pub fn phase_is_pending(&self) -> bool {
        matches!(self.phase, Phase::Forming { .. } | Phase::Removing { .. })
    }
}

impl Cluster {
    /// `None` when the node has no reason for it.
    pub(crate) fn decide(&self, world: &mut World, at: usize, decision: Decision) -> Option<()> {
        let node = world.nodes[at].as_ref().filter(|node| node.awake())?;
        // `Member::pursue`: a proposal may take effect at any time.
        let hasty = decision == Decision::Abandon && self.planted(Plant::AbandonsWhileCountingIn);
        if node.proposal.is_some() && !hasty || node.fence.is_some() {
            return None;
        }
        // A node in doubt decides nothing against its peer.
        if node.doubt.is_some() && decision != Decision::LapseDoubt {
            return self.decide_in_doubt(world, at, decision);
        }
        match decision {
            Decision::Form => {
                let peer = self.fresh_peer(world, at)?;
                self.propose(world, at, Some(peer), Why::Afresh)
            }
            Decision::Formed | Decision::NotFormed => self.settle_forming(world, at, decision),
            Decision::StartAfresh => self.start_afresh(world, at),
            Decision::StartAlone => {
                let hasty = self.planted(Plant::AsksAsSpare) && node.phase == Phase::Spare;
                let starting = node.phase == Phase::Starting || hasty;
                (starting && self.may_start_alone(world, at)).then_some(())?;
                if self.is_left_alone(world, at) {
                    return self.leave_out_silent(world, at, decision);
                }
                self.propose(world, at, None, Why::Afresh)
            }
            Decision::StandBy => {
                let serves = |status: Status| status.is_primary() || status == Status::Backup;
                let starting = node.phase == Phase::Starting;
                (starting && node.peer_status().is_some_and(serves)).then_some(())?;
                self.edit(world, at, Node::become_spare)
            }
            Decision::TakeOver => self.take_over(world, at),
            Decision::Remove => self.remove(world, at),
            Decision::OpenGate => self.open_gate(world, at),
            Decision::Admit => {
                let idle =
                    node.peer_status() == Some(Status::Spare) && self.is_well_heard(world, at);
                let peer = node.peer.filter(|_| node.phase == Phase::Alone && idle)?;
                if self.uses_snapshots() {
                    world.left.switchovers = world.left.switchovers.checked_sub(1)?;
                }
                self.propose(world, at, None, Why::Admit(peer.from))
            }
            Decision::CloseGate => self.close_gate(world, at),
            Decision::CountIn => self.count_in(world, at),
            Decision::Abandon => self.abandon(world, at),
            Decision::Join => self.join(world, at),
            Decision::LeaveOff => self.leave_off(world, at),
            Decision::Yield => self.begin_to_yield(world, at),
            Decision::HandOver => self.hand_over(world, at),
            Decision::SetBack => {
                let Phase::Yielding { backup, log } = node.phase else { return None };
                if self.is_quorum() {
                    self.propose(world, at, Some(backup), Why::TakeBack)?;
                }
                self.edit(world, at, |node| node.phase = Phase::With { backup, log })
            }
            Decision::LapseDoubt => self.lapse_doubt(world, at),
        }
    }

    pub(crate) fn edit(
        &self,
        world: &mut World,
        at: usize,
        change: impl FnOnce(&mut Node),
    ) -> Option<()> {
        change(world.nodes[at].as_mut()?);
        if !self.is_quorum() {
            // `Peers::hasten`, and `send` in the same poll.
            self.send_heartbeat(world, at);
        }
        Some(())
    }

    /// `Member::start`: a fresh peer that ranks lower. Node 0 outranks node 1.
    fn fresh_peer(&self, world: &World, at: usize) -> Option<Run> {
        let node = world.nodes[at].as_ref()?;
        let fresh =
            node.phase == Phase::Starting && node.peer_status().is_some_and(Status::is_starting);
        let free = !self.is_quorum() || self.nobody_is_left(node);
        let fits = !self.uses_snapshots();
        (at == 0 && fresh && free && fits && self.is_well_heard(world, at)).then_some(())?;
        node.peer.map(|peer| peer.from)
    }

    fn take_over(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let usurps = self.planted(Plant::RemovedTakesOver) && node.phase == Phase::Spare;
        let (may, in_sync) = (self.may_suspect(world, at), node.view.has(node.run));
        if usurps && may && !in_sync {
            return self.propose(world, at, None, Why::TakeOver);
        }
        let backup = matches!(node.phase, Phase::Backup { .. });
        let gave_up = node.primary_gave_up();
        (backup && in_sync && (may || gave_up)).then_some(())?;
        if self.is_quorum() && self.planted(Plant::TakesOverWithoutRegister) {
            return self.edit(world, at, |node| node.phase = Phase::Alone);
        }
        if !gave_up {
            return self.leave_out_silent(world, at, Decision::TakeOver);
        }
        self.propose(world, at, None, Why::TakeOver)
    }

    fn remove(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let backup = match node.phase {
            Phase::With { backup, .. } => backup,
            // `Member::forming_failed`: with a quorum it takes a change to leave the peer out.
            Phase::Forming { partner, .. } if self.is_quorum() => partner,
            // `Member::is_set_back`.
            Phase::Yielding { backup, .. } if self.is_quorum() => backup,
            _ => return None,
        };
        if !self.is_quorum() {
            return self.remove_in_pair(world, at, backup);
        }
        // At any moment, so also after any `backup_timeout_us` (`Member::has_waited_enough`).
        self.propose(world, at, None, Why::Remove)?;
        if self.planted(Plant::OpensBeforeCommit) {
            self.edit(world, at, |node| node.phase = Phase::Alone)?;
            log::release(world, at);
        }
        Some(())
    }

    /// The phase that begins when the register has decided an admission.
    pub(crate) fn admission(&self, partner: Run, log: u8) -> Phase {
        if self.uses_snapshots() {
            Phase::Giving { partner, log }
        } else {
            Phase::Admitting { partner, log, closed_at: None }
        }
    }

    /// `Member::admit_partner`: the partner has restored the snapshot.
    fn close_gate(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_mut()?;
        let restored = node.peer_status() == Some(Status::Joining { restored: true });
        let known = node.peer?.from;
        let Phase::Admitting { partner, closed_at, .. } = &mut node.phase else { return None };
        (restored && *partner == known && closed_at.is_none()).then_some(())?;
        *closed_at = Some(node.state.len());
        Some(())
    }

    /// `Member::admit_partner`: the partner has the log of all that left before the gate closed.
    fn count_in(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let Phase::Admitting { partner, closed_at, .. } = node.phase else { return None };
        let restored = node.peer_status() == Some(Status::Joining { restored: true });
        let settled = closed_at.is_some_and(|closed_at| closed_at <= node.confirmed);
        let hasty = self.planted(Plant::CountsInUnsettled);
        (restored && node.peer?.from == partner && (settled || hasty)).then_some(())?;
        self.propose(world, at, Some(partner), Why::CountIn)
    }

    /// `Member::abandonment`.
    fn abandon(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let (Phase::Admitting { partner, .. } | Phase::Giving { partner, .. }) = node.phase else {
            return None;
        };
        if !self.is_quorum() && !self.has_left_admission(world, at, partner) {
            return None;
        }
        self.edit(world, at, |node| node.phase = Phase::Alone)?;
        log::release(world, at);
        Some(())
    }

    /// `Member::consider_joining`.
    fn join(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let peer = node.peer.filter(|_| node.phase == Phase::Spare)?;
        let Status::Admits { partner, log } = peer.status else { return None };
        (partner == node.run && node.tried < log).then_some(())?;
        self.edit(world, at, |node| {
            node.become_spare();
            node.tried = log;
            node.phase = Phase::Joining { primary: peer.from, log, restored: false };
        })
    }

    /// `Member::join_primary`: the attempt is over.
    pub(crate) fn leave_off(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let Phase::Joining { primary, restored, .. } = node.phase else { return None };
        let admits =
            |status| matches!(status, Status::Admits { partner, .. } if partner == node.run);
        let ended = node.knows_another_than(primary);
        // `Member::receive` adopts the view of a heartbeat before anything else is decided.
        let dismisses =
            |peer: Heartbeat| !admits(peer.status) && peer.view.epoch <= node.view.epoch;
        let dismissed = !ended && node.peer.is_some_and(dismisses);
        // `Member::may_be_named`.
        let may_be_named = if self.is_quorum() {
            node.view.primary == Some(primary)
        } else {
            self.uses_snapshots() && !ended && !self.is_left_alone(world, at)
        };
        let keeps = restored && may_be_named && !self.planted(Plant::DropsRestoredState);
        (dismissed || (ended || self.may_suspect(world, at)) && !keeps).then_some(())?;
        self.edit(world, at, Node::become_spare)
    }

    /// `Member::start_afresh`.
    fn start_afresh(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref().filter(|node| node.phase == Phase::Spare)?;
        let has_view = self.is_quorum() && node.view.primary.is_some();
        let free = if has_view { self.nobody_is_left(node) } else { self.is_left_alone(world, at) };
        free.then_some(())?;
        self.edit(world, at, |node| {
            node.phase = Phase::Starting;
            if !self.is_quorum() {
                node.view = View::default();
            }
        })
    }

    /// `Member::switch_over`, on an operator's order. With a quorum the node asks the register at
    /// once, and quiesces after the answer.
    fn begin_to_yield(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let Phase::With { backup, log } = node.phase else { return None };
        (world.left.switchovers > 0 && self.is_well_heard(world, at)).then_some(())?;
        if self.is_quorum() {
            self.propose(world, at, Some(backup), Why::HandOver)?;
        } else {
            self.edit(world, at, |node| node.phase = Phase::Yielding { backup, log })?;
        }
        world.left.switchovers -= 1;
        Some(())
    }

    /// `Member::yield_service`: the whole log is confirmed, so the gate is empty.
    fn hand_over(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        if let Phase::Giving { partner, .. } = node.phase {
            let restored = node.peer_status() == Some(Status::Joining { restored: true });
            (restored && node.peer?.from == partner).then_some(())?;
            return self.propose(world, at, Some(partner), Why::Give);
        }
        let Phase::Yielding { backup, .. } = node.phase else { return None };
        let hasty = self.planted(Plant::HandsOverUnsettled);
        (node.confirmed == node.state.len() || hasty).then_some(())?;
        if self.is_quorum() {
            let view = node.view;
            return self.edit(world, at, |node| node.stand_back(view, backup, self.can_follow(at)));
        }
        self.propose(world, at, Some(backup), Why::HandOver)
    }
}

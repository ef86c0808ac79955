//! The register of a pair: each node has a copy, and heartbeats exchange the copies. Safety depends
//! on timing. A suspected node is dead, frozen or cut off, and a node that was frozen doubts its
//! own role.
//!
//! The model relies on these rules of the code:
//!
//! - the gate opens when the removed backup has acknowledged its removal, has ended or holds no
//!   state (`Member::cannot_take_over`), or by another change if it is silent on all paths;
//! - a node that forms a pair serves when the peer has reported the same view (`Member::form`);
//! - of two views of one epoch the one that still waits for an acknowledgement yields, then the one
//!   of the lower rank (`Member::settle_rivalry`);
//! - after a stall a node decides and sends nothing until its peer has answered something new
//!   (`member/doubt.rs`);
//! - `lone_start_us` is longer than a detection and a short stall together, on clocks that run
//!   alike (`MemberConfig::validate`).

use crate::cluster::Cluster;
use crate::log;
use crate::member::Decision;
use crate::plant::Plant;
use crate::quorum::judge;
use crate::state::{
    Cut, Doubt, Heartbeat, Node, Phase, Proposal, Run, Stall, Status, View, Why, World,
};

impl Cluster {
    /// `Peer::is_silent`. With a quorum a timeout may fire at any time. In a pair it fires only
    /// when the peer is unreachable and none of its messages is in flight.
    pub(crate) fn may_suspect(&self, world: &World, at: usize) -> bool {
        self.is_quorum() || is_silent(world, at)
    }

    /// `Peers::is_well_heard`.
    pub(crate) fn is_well_heard(&self, world: &World, at: usize) -> bool {
        let peer_runs = world.nodes[1 - at].as_ref().is_some_and(Node::awake);
        self.is_quorum() || peer_runs && !world.is_cut()
    }

    /// `Member::start`: the peer is silent, does not serve, or cannot form a pair with this node.
    pub(crate) fn may_start_alone(&self, world: &World, at: usize) -> bool {
        let Some(node) = &world.nodes[at] else { return false };
        if self.is_quorum() {
            return self.nobody_is_left(node);
        }
        let unpaired = match node.peer_status() {
            Some(Status::Spare) => true,
            // The peer has reported this for a long time.
            Some(Status::Starting { pending: false }) => {
                let reachable = world.nodes[1 - at].as_ref().filter(|peer| peer.awake());
                let stays = reachable.is_some_and(|peer| peer.status().is_starting());
                at == 0 && stays && world.is_cut() && nothing_is_on_its_way(world, at)
            }
            _ => false,
        };
        self.is_left_alone(world, at) || unpaired && !is_silent(world, at)
    }

    /// `Member::is_left_alone`. In a pair no node stalls for that long.
    pub(crate) fn is_left_alone(&self, world: &World, at: usize) -> bool {
        let cut = world.cut[1 - at];
        let down = world.nodes[1 - at].is_none() || cut.link && cut.lan;
        self.is_quorum() || down && is_silent(world, at)
    }

    /// `Member::abandonment`.
    pub(crate) fn has_left_admission(&self, world: &World, at: usize, partner: Run) -> bool {
        let Some(node) = &world.nodes[at] else { return false };
        let stays = |status| matches!(status, Status::Joining { .. });
        node.knows_another_than(partner)
            || !self.is_well_heard(world, at)
            || !node.peer_status().is_some_and(stays)
    }

    /// `PairRegister::compare_and_set`, and what its caller does when it has won.
    pub(crate) fn change_copy(&self, world: &mut World, at: usize, change: Proposal) -> Option<()> {
        let view = change.view;
        // No node serves by a view that awaits its acknowledgement.
        if change.why != Why::Afresh || view.backup.is_none() {
            judge(world, widest(world, at), change);
        }
        self.edit(world, at, |node| {
            node.view = view;
            node.phase = match (change.why, node.phase, view.backup) {
                (Why::Afresh, _, Some(partner)) => Phase::Forming { partner, log: view.epoch },
                (Why::HandOver, _, Some(_)) => {
                    node.stand_back(view, view.primary.unwrap_or(node.run), self.can_follow(at));
                    return;
                }
                (Why::Give, ..) => return node.become_spare(),
                (Why::Admit(partner), ..) => {
                    node.confirmed = 0;
                    self.admission(partner, view.epoch)
                }
                (Why::CountIn, Phase::Admitting { partner, log, .. }, _) => {
                    Phase::With { backup: partner, log }
                }
                _ => Phase::Alone,
            };
        });
        log::ship(world, at);
        log::release(world, at);
        Some(())
    }

    /// `Member::form`.
    pub(crate) fn settle_forming(
        &self,
        world: &mut World,
        at: usize,
        decision: Decision,
    ) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let Phase::Forming { partner, log } = node.phase else { return None };
        let status = node.peer_status();
        if decision == Decision::Formed {
            let same = node.peer?.view == node.view;
            (same && status == Some(Status::Backup)).then_some(())?;
            return self.edit(world, at, |node| node.phase = Phase::With { backup: partner, log });
        }
        if self.is_quorum() {
            return None;
        }
        let gone = node.knows_another_than(partner) || is_silent(world, at);
        (gone || status == Some(Status::Spare)).then_some(())?;
        self.edit(world, at, |node| {
            node.phase = Phase::Starting;
            node.doubt = None;
        });
        self.reconcile(world, at);
        Some(())
    }

    /// `Member::removal`, `Member::remove`.
    pub(crate) fn remove_in_pair(&self, world: &mut World, at: usize, backup: Run) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        (node.view.epoch < self.faults.epochs).then_some(())?;
        // The peer may not know yet that it was counted in, or that the service was handed over.
        let unaware = |peer: Heartbeat| match peer.status {
            Status::Joining { .. } => true,
            Status::Primary => peer.view.epoch < node.view.epoch,
            _ => false,
        };
        let stays = |peer: Heartbeat| peer.status == Status::Backup || unaware(peer);
        let left = node.peer.is_some_and(|peer| !stays(peer));
        // `Removal::Left`: it has not learned in time that it was counted in.
        let late = matches!(node.peer_status(), Some(Status::Joining { .. }));
        let is_out = self.cannot_take_over(node, backup, node.view.epoch + 1);
        if !is_out && is_silent(world, at) {
            return self.leave_out_silent(world, at, Decision::Remove);
        }
        let early = self.planted(Plant::RemovesEarly);
        let link_is_cut = world.cut.iter().any(|cut| cut.link);
        (is_out || left || late || early || link_is_cut).then_some(())?;
        let opens = is_out || early || self.planted(Plant::OpensUnacknowledged);
        self.edit(world, at, |node| {
            node.view = node.view.next(node.run, None);
            let Phase::With { backup, log } = node.phase else { return };
            node.phase = if opens { Phase::Alone } else { Phase::Removing { backup, log } };
        });
        log::release(world, at);
        Some(())
    }

    /// `Member::cannot_take_over`, for a removal in `epoch`.
    fn cannot_take_over(&self, node: &Node, backup: Run, epoch: u8) -> bool {
        let trusts = self.planted(Plant::TrustsJoiningHeartbeat);
        let is_out = |peer: Heartbeat| {
            let joining = matches!(peer.status, Status::Joining { .. });
            peer.status.holds_nothing() || peer.view.epoch >= epoch || trusts && joining
        };
        node.knows_another_than(backup) || node.peer.is_some_and(is_out)
    }

    /// `Member::serve`, in `Act::Removing`.
    pub(crate) fn open_gate(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        let Phase::Removing { backup, .. } = node.phase else { return None };
        if !self.cannot_take_over(node, backup, node.view.epoch) {
            is_silent(world, at).then_some(())?;
            return self.leave_out_silent(world, at, Decision::OpenGate);
        }
        self.edit(world, at, |node| node.phase = Phase::Alone);
        log::release(world, at);
        Some(())
    }

    /// `PairRegister::observe`, and the poll that follows.
    pub(crate) fn observe(&self, world: &mut World, at: usize) {
        let Some(node) = &mut world.nodes[at] else { return };
        let Some(peer) = node.peer else { return };
        let ignores = node.fence.is_some() && !self.planted(Plant::AcknowledgesWhileFencing);
        if peer.view.epoch > node.view.epoch && !ignores {
            node.view = peer.view;
        }
        self.reconcile(world, at);
    }

    /// `Member::settle_doubt`, `Member::settle_rivalry`, `Member::reconcile`.
    fn reconcile(&self, world: &mut World, at: usize) {
        let reachable = !is_silent(world, at);
        let Some(node) = &mut world.nodes[at] else { return };
        let before = *node;
        node.settle_doubt();
        if reachable {
            node.settle_rivalry(at == 0);
        }
        let (me, view) = (node.run, node.view);
        let forming = |peer: Heartbeat| peer.status == Status::Forming && peer.view == view;
        let invited = node.fence.is_none() && node.peer.is_some_and(forming);
        match (node.phase, view.primary) {
            (Phase::Yielding { backup, .. }, Some(primary)) if backup == primary => {
                node.stand_back(view, primary, self.can_follow(at));
            }
            (Phase::Backup { .. } | Phase::Joining { restored: true, .. }, primary)
                if primary == Some(me) =>
            {
                // `Intent::Succeed`: the former primary does not follow.
                if node.peer_status() != Some(Status::Backup) {
                    node.view = view.next(me, None);
                }
                node.receive_service(node.view);
                world.handed_over = true;
            }
            (Phase::Forming { .. }, primary) if primary != Some(me) => node.become_spare(),
            (phase, primary) if phase.is_primary() && primary != Some(me) => node.become_spare(),
            (Phase::Backup { .. }, _) if !view.has(me) => node.become_spare(),
            (Phase::Starting, Some(primary)) if view.has(me) && primary != me && invited => {
                node.phase = Phase::Backup { primary, log: view.epoch };
            }
            (Phase::Joining { primary: ours, log, .. }, Some(primary))
                if view.has(me) && ours == primary =>
            {
                node.phase = Phase::Backup { primary, log };
            }
            _ => {}
        }
        let changed = *node != before;
        if before.phase == Phase::Starting && matches!(node.phase, Phase::Backup { .. }) {
            // From here on it may serve, with an empty state.
            judge(world, View::default(), Proposal { view, why: Why::Afresh });
        }
        if changed {
            self.send_heartbeat(world, at);
            log::ship(world, at);
            log::release(world, at);
        }
    }

    pub(crate) fn stand_still(&self, world: &mut World, at: usize) {
        world.left.stalls -= 1;
        let reachable_both_ways = !is_silent(world, at) && world.cut[1 - at] == Cut::default();
        let Some(node) = &mut world.nodes[at] else { return };
        let earlier = node.doubt.is_none_or(|doubt| doubt.can_lapse);
        node.stall = Some(Stall::Short);
        node.doubt = Some(Doubt { can_lapse: reachable_both_ways && earlier });
    }

    /// `Member::note_stall`.
    pub(crate) fn wake_up(&self, world: &mut World, at: usize) -> Option<()> {
        let joining = matches!(world.nodes[at]?.phase, Phase::Joining { .. });
        let stays_sure = self.planted(Plant::NeverDoubts)
            || joining && self.planted(Plant::JoinsWithoutQuarantine);
        self.edit(world, at, |node| {
            let long = node.stall.take() == Some(Stall::Long);
            node.stalls += 1;
            let doubt = node.doubt.map(|doubt| Doubt { can_lapse: doubt.can_lapse && !long });
            node.doubt = doubt.filter(|_| node.partner().is_some() && !stays_sure);
        })
    }

    /// In doubt a primary and a backup only listen.
    pub(crate) fn decide_in_doubt(
        &self,
        world: &mut World,
        at: usize,
        decision: Decision,
    ) -> Option<()> {
        match decision {
            Decision::LeaveOff => self.leave_off(world, at),
            _ => self.settle_forming(world, at, decision),
        }
    }

    /// `Member::settle_doubt`: the peer never answers, and this node has read all its messages.
    pub(crate) fn lapse_doubt(&self, world: &mut World, at: usize) -> Option<()> {
        let node = world.nodes[at].as_ref()?;
        node.doubt.filter(|doubt| doubt.can_lapse)?;
        let ended = node.knows_another_than(node.partner()?);
        (nothing_is_on_its_way(world, at) && (ended || is_silent(world, at))).then_some(())?;
        self.edit(world, at, |node| node.doubt = None);
        log::release(world, at);
        Some(())
    }
}

/// The view that the checks treat as the register: the copy of the peer if that holds the state,
/// else the node's own.
fn widest(world: &World, at: usize) -> View {
    let other = world.nodes[1 - at].filter(|node| node.phase.holds_state());
    other.or(world.nodes[at]).map(|node| node.view).unwrap_or_default()
}

fn is_silent(world: &World, at: usize) -> bool {
    let cut = world.cut[1 - at];
    let reachable = world.nodes[1 - at].as_ref().is_some_and(Node::awake);
    (!reachable || cut.link && cut.lan) && nothing_is_on_its_way(world, at)
}

fn nothing_is_on_its_way(world: &World, at: usize) -> bool {
    let heartbeats = world.heartbeats[1 - at];
    heartbeats.now.is_none() && heartbeats.late.is_none()
}

impl Node {
    /// `Member::suspicion`, other than silence: the primary has restarted or stopped serving.
    pub(crate) fn primary_gave_up(&self) -> bool {
        let ended = self.view.primary.is_some_and(|primary| self.knows_another_than(primary));
        let serves = |status: Status| {
            status.is_primary() || matches!(status, Status::Forming | Status::Backup)
        };
        // A peer that has not learned of its switchover yet has not given up the service.
        let gave_up = |peer: Heartbeat| !serves(peer.status) && peer.view.epoch >= self.view.epoch;
        ended || self.peer.is_some_and(gave_up)
    }

    /// `member/doubt.rs`: the run that could have changed the register during this node's stall.
    fn partner(&self) -> Option<Run> {
        match self.phase {
            Phase::Forming { partner, .. } => Some(partner),
            Phase::With { backup, .. }
            | Phase::Removing { backup, .. }
            | Phase::Yielding { backup, .. } => Some(backup),
            Phase::Backup { .. } => self.view.primary,
            Phase::Joining { primary, restored: true, .. } => Some(primary),
            _ => None,
        }
    }

    fn settle_doubt(&mut self) {
        let Some(partner) = self.partner() else {
            self.doubt = None;
            return;
        };
        let answered = self.peer.is_some_and(|peer| peer.echo >= self.stalls);
        if answered && !self.knows_another_than(partner) {
            self.doubt = None;
        }
    }

    fn settle_rivalry(&mut self, outranks: bool) {
        let Some(peer) = self.peer else { return };
        let theirs = peer.view;
        let serves = peer.status.is_primary() || peer.status == Status::Forming;
        if !serves || theirs.epoch != self.view.epoch || theirs == self.view {
            return;
        }
        if !self.phase.is_primary() && !matches!(self.phase, Phase::Forming { .. }) {
            self.view = theirs;
            return;
        }
        if self.doubt.is_some() || self.fence.is_some() {
            return;
        }
        if (!self.phase_is_pending(), outranks) > (!peer.pending, !outranks) {
            self.view = self.view.next(self.run, None);
            self.phase = Phase::Alone;
        } else {
            self.view = theirs;
            self.become_spare();
        }
    }
}

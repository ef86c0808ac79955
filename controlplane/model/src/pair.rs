//! Models the register of a pair, in which each node has a copy and the copies are exchanged in heartbeats. Safety
//! depends on timing: a suspected node really is dead, stalled or partitioned, and a node that has stalled enters
//! quarantine.
//!
//! The model relies on these invariants of the implementation:
//!
//! - the gate opens when the removed backup has acknowledged its removal, has ended or holds no state
//!   (`Member::cannot_take_over`), or after a further change if the backup is unresponsive on all paths;
//! - a node that forms a pair starts serving once the peer has reported the same view (`Member::poll_forming`);
//! - if two views have the same epoch, the one that still awaits an acknowledgment loses. Otherwise the view of the
//!   lower-ranked node loses (`Member::resolve_view_conflict`);
//! - after a stall, a node makes no decisions and sends no packets until its peer has replied to a new heartbeat
//!   (`member/quarantine.rs`);
//! - `lone_start_us` exceeds the detection timeout plus a short stall, and the clocks run at the same rate
//!   (`MemberConfig::validate`).

use crate::cluster::Cluster;
use crate::log;
use crate::member::Decision;
use crate::mutant::Mutant;
use crate::quorum::validate;
use crate::state::{
    Cut, Heartbeat, Incarnation, Node, Phase, Proposal, Quarantine, Reason, Stall, Status, View,
    World,
};

impl Cluster {
    /// Models `Peer::is_silent`. With a quorum, a timeout may fire at any time. In a pair, it fires only if the peer is
    /// unreachable and has no messages in flight.
    pub(crate) fn may_suspect(&self, world: &World, index: usize) -> bool {
        self.is_quorum() || is_silent(world, index)
    }

    /// Models `Peers::is_fully_reachable`.
    pub(crate) fn is_fully_reachable(&self, world: &World, index: usize) -> bool {
        let peer_runs = world.nodes[1 - index].as_ref().is_some_and(Node::is_running);
        self.is_quorum() || peer_runs && !world.is_cut()
    }

    /// Models `Member::poll_starting`. Returns whether the peer is unresponsive, is not serving, or cannot form a pair.
    pub(crate) fn may_start_alone(&self, world: &World, index: usize) -> bool {
        let Some(node) = &world.nodes[index] else { return false };
        if self.is_quorum() {
            return self.no_holder_remains(node);
        }
        let unpaired = match node.peer_status() {
            Some(Status::Spare) => true,
            // The peer must have been reporting this status for a long time.
            Some(Status::Starting { pending: false }) => {
                let reachable = world.nodes[1 - index].as_ref().filter(|peer| peer.is_running());
                let unchanged = reachable.is_some_and(|peer| peer.status().is_starting());
                index == 0 && unchanged && world.is_cut() && no_heartbeat_in_flight(world, index)
            }
            _ => false,
        };
        self.lone_start_elapsed(world, index) || unpaired && !is_silent(world, index)
    }

    /// Models `Member::lone_start_elapsed`. In a pair, no stall lasts long enough to trigger this.
    pub(crate) fn lone_start_elapsed(&self, world: &World, index: usize) -> bool {
        let cut = world.cut[1 - index];
        let down = world.nodes[1 - index].is_none() || cut.link && cut.lan;
        self.is_quorum() || down && is_silent(world, index)
    }

    /// Models `Member::abort_reason`.
    pub(crate) fn has_left_admission(
        &self,
        world: &World,
        index: usize,
        partner: Incarnation,
    ) -> bool {
        let Some(node) = &world.nodes[index] else { return false };
        let is_joining = |status| matches!(status, Status::Joining { .. });
        node.is_superseded(partner)
            || !self.is_fully_reachable(world, index)
            || !node.peer_status().is_some_and(is_joining)
    }

    /// Models `PairRegister::compare_and_set` and the caller's handling of a successful change.
    pub(crate) fn change_copy(
        &self,
        world: &mut World,
        index: usize,
        change: Proposal,
    ) -> Option<()> {
        let view = change.view;
        // A view that still awaits acknowledgment is not validated, because no node serves under it.
        if change.reason != Reason::FreshStart || view.backup.is_none() {
            validate(world, effective_view(world, index), change);
        }
        self.edit(world, index, |node| {
            node.view = view;
            node.phase = match (change.reason, node.phase, view.backup) {
                (Reason::FreshStart, _, Some(partner)) => {
                    Phase::Forming { partner, log: view.epoch }
                }
                (Reason::Switchover, _, Some(_)) => {
                    node.step_down(
                        view,
                        view.primary.unwrap_or(node.incarnation),
                        self.can_follow(index),
                    );
                    return;
                }
                (Reason::SnapshotSwitchover, ..) => return node.become_spare(),
                (Reason::Admit(partner), ..) => {
                    node.confirmed = 0;
                    self.admission(partner, view.epoch)
                }
                (Reason::AddBackup, Phase::Admitting { partner, log, .. }, _) => {
                    Phase::WithBackup { backup: partner, log }
                }
                _ => Phase::Alone,
            };
        });
        log::ship(world, index);
        log::release(world, index);
        Some(())
    }

    /// Models `Member::poll_forming`.
    pub(crate) fn settle_forming(
        &self,
        world: &mut World,
        index: usize,
        decision: Decision,
    ) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let Phase::Forming { partner, log } = node.phase else { return None };
        let status = node.peer_status();
        if decision == Decision::Formed {
            let same = node.peer?.view == node.view;
            (same && status == Some(Status::Backup)).then_some(())?;
            return self.edit(world, index, |node| {
                node.phase = Phase::WithBackup { backup: partner, log }
            });
        }
        if self.is_quorum() {
            return None;
        }
        let gone = node.is_superseded(partner) || is_silent(world, index);
        (gone || status == Some(Status::Spare)).then_some(())?;
        self.edit(world, index, |node| {
            node.phase = Phase::Starting;
            node.quarantine = None;
        });
        self.reconcile(world, index);
        Some(())
    }

    /// Models `Member::removal_reason` and `Member::remove`.
    pub(crate) fn remove_in_pair(
        &self,
        world: &mut World,
        index: usize,
        backup: Incarnation,
    ) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        (node.view.epoch < self.faults.epochs).then_some(())?;
        // The peer may not have learned yet that it was added to the in-sync set, or that a switchover completed.
        let unaware = |peer: Heartbeat| match peer.status {
            Status::Joining { .. } => true,
            Status::Primary => peer.view.epoch < node.view.epoch,
            _ => false,
        };
        let is_member = |peer: Heartbeat| peer.status == Status::Backup || unaware(peer);
        let left = node.peer.is_some_and(|peer| !is_member(peer));
        // Models `Removal::Left`: the peer did not learn in time that it was added to the in-sync set.
        let late = matches!(node.peer_status(), Some(Status::Joining { .. }));
        let is_out = self.cannot_take_over(node, backup, node.view.epoch + 1);
        if !is_out && is_silent(world, index) {
            return self.exclude_unresponsive(world, index, Decision::Remove);
        }
        let early = self.has_mutant(Mutant::RemovesEarly);
        let link_is_cut = world.cut.iter().any(|cut| cut.link);
        (is_out || left || late || early || link_is_cut).then_some(())?;
        let opens = is_out || early || self.has_mutant(Mutant::OpensUnacknowledged);
        self.edit(world, index, |node| {
            node.view = node.view.next(node.incarnation, None);
            let Phase::WithBackup { backup, log } = node.phase else { return };
            node.phase = if opens { Phase::Alone } else { Phase::Removing { backup, log } };
        });
        log::release(world, index);
        Some(())
    }

    /// Models `Member::cannot_take_over` for a removal in `epoch`.
    fn cannot_take_over(&self, node: &Node, backup: Incarnation, epoch: u8) -> bool {
        let trusts = self.has_mutant(Mutant::TrustsJoiningHeartbeat);
        let is_out = |peer: Heartbeat| {
            let joining = matches!(peer.status, Status::Joining { .. });
            peer.status.holds_nothing() || peer.view.epoch >= epoch || trusts && joining
        };
        node.is_superseded(backup) || node.peer.is_some_and(is_out)
    }

    /// Models `Member::poll_primary` in `Activity::Removing`.
    pub(crate) fn open_gate(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let Phase::Removing { backup, .. } = node.phase else { return None };
        if !self.cannot_take_over(node, backup, node.view.epoch) {
            is_silent(world, index).then_some(())?;
            return self.exclude_unresponsive(world, index, Decision::OpenGate);
        }
        self.edit(world, index, |node| node.phase = Phase::Alone);
        log::release(world, index);
        Some(())
    }

    /// Models `PairRegister::observe` and the poll that follows it.
    pub(crate) fn observe(&self, world: &mut World, index: usize) {
        let Some(node) = &mut world.nodes[index] else { return };
        let Some(peer) = node.peer else { return };
        let ignores = node.fence.is_some() && !self.has_mutant(Mutant::AcknowledgesWhileFencing);
        if peer.view.epoch > node.view.epoch && !ignores {
            node.view = peer.view;
        }
        self.reconcile(world, index);
    }

    /// Models `Member::poll_quarantine`, `Member::resolve_view_conflict` and `Member::reconcile`.
    fn reconcile(&self, world: &mut World, index: usize) {
        let reachable = !is_silent(world, index);
        let Some(node) = &mut world.nodes[index] else { return };
        let before = *node;
        node.settle_quarantine();
        if reachable {
            node.resolve_view_conflict(index == 0);
        }
        let (me, view) = (node.incarnation, node.view);
        let forming = |peer: Heartbeat| peer.status == Status::Forming && peer.view == view;
        let invited = node.fence.is_none() && node.peer.is_some_and(forming);
        match (node.phase, view.primary) {
            (Phase::SwitchingOver { backup, .. }, Some(primary)) if backup == primary => {
                node.step_down(view, primary, self.can_follow(index));
            }
            (Phase::Backup { .. } | Phase::Joining { restored: true, .. }, primary)
                if primary == Some(me) =>
            {
                // Models `Intent::FinishSwitchover`: the previous primary is removed because it does not become a
                // backup.
                if node.peer_status() != Some(Status::Backup) {
                    node.view = view.next(me, None);
                }
                node.become_successor(node.view);
                world.switched_over = true;
            }
            (Phase::Forming { .. }, primary) if primary != Some(me) => node.become_spare(),
            (phase, primary) if phase.is_primary() && primary != Some(me) => node.become_spare(),
            (Phase::Backup { .. }, _) if !view.contains(me) => node.become_spare(),
            (Phase::Starting, Some(primary)) if view.contains(me) && primary != me && invited => {
                node.phase = Phase::Backup { primary, log: view.epoch };
            }
            (Phase::Joining { primary: ours, log, .. }, Some(primary))
                if view.contains(me) && ours == primary =>
            {
                node.phase = Phase::Backup { primary, log };
            }
            _ => {}
        }
        let changed = *node != before;
        if before.phase == Phase::Starting && matches!(node.phase, Phase::Backup { .. }) {
            // From now on the node may serve, with an empty state.
            validate(world, View::default(), Proposal { view, reason: Reason::FreshStart });
        }
        if changed {
            self.send_heartbeat(world, index);
            log::ship(world, index);
            log::release(world, index);
        }
    }

    pub(crate) fn stall(&self, world: &mut World, index: usize) {
        world.budget.stalls -= 1;
        let reachable_both_ways =
            !is_silent(world, index) && world.cut[1 - index] == Cut::default();
        let Some(node) = &mut world.nodes[index] else { return };
        let earlier = node.quarantine.is_none_or(|quarantine| quarantine.can_expire);
        node.stall = Some(Stall::Short);
        node.quarantine = Some(Quarantine { can_expire: reachable_both_ways && earlier });
    }

    /// Models `Member::note_stall`.
    pub(crate) fn resume(&self, world: &mut World, index: usize) -> Option<()> {
        let joining = matches!(world.nodes[index]?.phase, Phase::Joining { .. });
        let skips_quarantine = self.has_mutant(Mutant::SkipsQuarantine)
            || joining && self.has_mutant(Mutant::JoinsWithoutQuarantine);
        self.edit(world, index, |node| {
            let long = node.stall.take() == Some(Stall::Long);
            node.stalls += 1;
            let quarantine = node
                .quarantine
                .map(|quarantine| Quarantine { can_expire: quarantine.can_expire && !long });
            node.quarantine = quarantine.filter(|_| node.partner().is_some() && !skips_quarantine);
        })
    }

    /// Applies a decision during quarantine, in which a primary or backup only receives messages.
    pub(crate) fn decide_in_quarantine(
        &self,
        world: &mut World,
        index: usize,
        decision: Decision,
    ) -> Option<()> {
        match decision {
            Decision::AbortJoin => self.abort_join(world, index),
            _ => self.settle_forming(world, index, decision),
        }
    }

    /// Ends the quarantine if the peer never responds and all its messages have been read. Models
    /// `Member::poll_quarantine`.
    pub(crate) fn expire_quarantine(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        node.quarantine.filter(|quarantine| quarantine.can_expire)?;
        let ended = node.is_superseded(node.partner()?);
        (no_heartbeat_in_flight(world, index) && (ended || is_silent(world, index)))
            .then_some(())?;
        self.edit(world, index, |node| node.quarantine = None);
        log::release(world, index);
        Some(())
    }
}

/// Returns the view that the checks treat as the register: the peer's copy if the peer holds the state, and the node's
/// own copy otherwise.
fn effective_view(world: &World, index: usize) -> View {
    let other = world.nodes[1 - index].filter(|node| node.phase.holds_state());
    other.or(world.nodes[index]).map(|node| node.view).unwrap_or_default()
}

fn is_silent(world: &World, index: usize) -> bool {
    let cut = world.cut[1 - index];
    let reachable = world.nodes[1 - index].as_ref().is_some_and(Node::is_running);
    (!reachable || cut.link && cut.lan) && no_heartbeat_in_flight(world, index)
}

fn no_heartbeat_in_flight(world: &World, index: usize) -> bool {
    let heartbeats = world.heartbeats[1 - index];
    heartbeats.now.is_none() && heartbeats.late.is_none()
}

impl Node {
    /// Returns whether the primary has restarted or stopped serving. Models `Member::suspicion`, apart from timeouts.
    pub(crate) fn primary_stepped_down(&self) -> bool {
        let ended = self.view.primary.is_some_and(|primary| self.is_superseded(primary));
        let serves = |status: Status| {
            status.is_primary() || matches!(status, Status::Forming | Status::Backup)
        };
        // A peer that has not learned of the switchover yet does not count as having stepped down.
        let stepped_down =
            |peer: Heartbeat| !serves(peer.status) && peer.view.epoch >= self.view.epoch;
        ended || self.peer.is_some_and(stepped_down)
    }

    /// Returns the incarnation that could have changed the register during this node's stall (`member/quarantine.rs`).
    fn partner(&self) -> Option<Incarnation> {
        match self.phase {
            Phase::Forming { partner, .. } => Some(partner),
            Phase::WithBackup { backup, .. }
            | Phase::Removing { backup, .. }
            | Phase::SwitchingOver { backup, .. } => Some(backup),
            Phase::Backup { .. } => self.view.primary,
            Phase::Joining { primary, restored: true, .. } => Some(primary),
            _ => None,
        }
    }

    fn settle_quarantine(&mut self) {
        let Some(partner) = self.partner() else {
            self.quarantine = None;
            return;
        };
        let responded = self.peer.is_some_and(|peer| peer.echo >= self.stalls);
        if responded && !self.is_superseded(partner) {
            self.quarantine = None;
        }
    }

    fn resolve_view_conflict(&mut self, outranks: bool) {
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
        if self.quarantine.is_some() || self.fence.is_some() {
            return;
        }
        if (!self.phase_is_pending(), outranks) > (!peer.pending, !outranks) {
            self.view = self.view.next(self.incarnation, None);
            self.phase = Phase::Alone;
        } else {
            self.view = theirs;
            self.become_spare();
        }
    }
}

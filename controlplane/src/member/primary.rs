//! The primary role: removing backups and resolving conflicts with another primary.

use std::cmp::Reverse;

use crate::events::{Event, EventQueue, Removal};
use crate::fields::RestartStage;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::status::SwitchoverBy;

use super::admission::Joins;
use super::decision::{Decision, Intent};
use super::partners::LostBackups;
use super::switchover::ActiveSwitchover;
use super::timing::RECENT_HEARTBEATS;
use super::{Activity, Context, Facts, Partner, Phase, Serving};

impl Facts<'_> {
    /// Returns the backups to remove. A switchover monitors its successor separately and removes all other backups.
    pub fn lost_backups(&self, serving: Serving) -> LostBackups {
        let switchover = match serving.activity {
            Activity::SwitchingOver(switchover) if !switchover.is_reverting() => Some(switchover),
            _ => None,
        };
        let for_switchover = switchover
            .filter(|switchover| switchover.by == SwitchoverBy::Log && !switchover.is_quiescing())
            .map(|_| Removal::Switchover);
        let successor = switchover.map(|switchover| switchover.partner.index);

        let others = serving.backups.iter().filter(|partner| Some(partner.index) != successor);
        let with_reason =
            |partner| Some((partner, self.removal_reason(partner).or(for_switchover)?));
        others.filter_map(with_reason).collect()
    }

    /// Returns the reason to remove `partner` from the in-sync set, if any.
    pub fn removal_reason(&self, partner: Partner) -> Option<Removal> {
        let peer = &self.peers[partner.index];
        if peer.has_ended(partner.id) {
            return Some(Removal::Restarted);
        }
        let beat = peer.heartbeat()?;
        if self.is_leaving_the_set(partner, beat) {
            return Some(Removal::Left);
        }

        if peer.is_silent(self.now_us) {
            return Some(Removal::AllPathsSilent);
        }
        if let Some(for_us) = self.backup_timed_out(partner) {
            return Some(Removal::LogUnconfirmed { for_us });
        }

        // If the peer is about to time out on all paths, its silence does not indicate a link
        // failure.
        let since_seen_us = self.now_us.saturating_sub(peer.last_seen_us()?);
        if since_seen_us > RECENT_HEARTBEATS * self.config.heartbeat_us {
            return None;
        }

        if self.health.loss.spares(self, peer) {
            return None;
        }

        // The log cannot be delivered without a link. Waiting for a batch to time out would only
        // prolong the pause.
        if !peer.is_link_up(self.now_us) || !beat.link_up {
            return Some(Removal::LinkSilent);
        }

        self.log_overdue_us(partner).map(|for_us| Removal::LogUnconfirmed { for_us })
    }

    /// Returns whether `beat` shows that `partner` is no longer a backup, or wants to be removed.
    fn is_leaving_the_set(&self, partner: Partner, beat: &Heartbeat) -> bool {
        // The partner reports its previous state until it learns of its addition to the set, or of
        // the switchover.
        let is_recent =
            self.now_us.saturating_sub(partner.since_us) < self.config.detection_ceiling_us;
        let has_older_view = beat.view.epoch < self.view.epoch;
        let is_unaware = match beat.state {
            NodeState::Joining => is_recent,
            NodeState::Primary => is_recent && has_older_view,
            _ => false,
        };

        // A drained node stays for as long as a router may send packets to it.
        // A node with the router's last route never withdraws it, which must not block a reload.
        let peer = &self.peers[partner.index];
        let keeps_route =
            peer.routing().announces && peer.restart_stage(self.now_us) == RestartStage::Restarting;
        let has_finished_draining = beat.drained && (!peer.routing().attracts || keeps_route);

        let stays = beat.state == NodeState::Backup && !beat.frozen && !has_finished_draining;
        !stays && !is_unaware
    }

    /// Returns how long packets have waited for an unresponsive backup, if that exceeds `backup_timeout_us`. Only a
    /// binding register stops a removed backup from taking over, so only then does a false positive cost just a rejoin.
    fn backup_timed_out(&self, partner: Partner) -> Option<u64> {
        let timeout_us = self.config.backup_timeout_us.filter(|_| self.is_binding())?;
        let since_us = self.report.unconfirmed_since_us[partner.index.as_usize()]?
            .max(self.peers[partner.index].last_seen_us()?);
        Some(self.now_us.saturating_sub(since_us.max(self.peers.stall_end_us())))
            .filter(|for_us| *for_us > timeout_us)
    }

    /// Completes the removal of the `lost` backups after the register has accepted it.
    pub fn finish_removals(
        &self,
        lost: LostBackups,
        joins: &mut Joins,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        // Otherwise this node has withdrawn in the meantime, so no node holds the state.
        if !matches!(self.phase, Phase::Primary(_) | Phase::Forming(_)) {
            return None;
        }

        let mut phase = *self.phase;
        for (partner, removal) in lost.iter() {
            let peer = &self.peers[partner.index];
            let is_drained = peer.id() == Some(partner.id) && peer.is_drained();
            // A backoff would prolong the time without a backup in a series of planned restarts.
            if !is_drained {
                joins.note_removal(self.now_us, partner);
            }

            let (epoch, backup) = (self.view.epoch, partner.id.name);
            let is_planned = removal == Removal::Switchover || is_drained;
            events.push(self.now_us, Event::BackupRemoved { epoch, backup, removal, is_planned });

            phase = self.without_backup(phase, partner, removal);
            self.log_open_gate(phase, self.now_us, events);
        }
        Some(Decision::Settle(phase))
    }

    /// Returns the phase that follows `phase` once `partner` has been removed.
    fn without_backup(&self, phase: Phase, partner: Partner, removal: Removal) -> Phase {
        if let Phase::Forming(partners) = phase
            && !partners.without(partner).is_empty()
        {
            return Phase::Forming(partners.without(partner));
        }

        // The gate must keep waiting for a removed backup that could still take over.
        // If a fence is configured, an unresponsive peer was fenced before this change.
        let is_out = self.is_binding()
            || removal == Removal::AllPathsSilent
            || self.cannot_take_over(partner);
        let serving = phase.serving().unwrap_or_default();
        let activity = match serving.activity {
            _ if !is_out => Activity::Removing { partner, since_us: self.now_us },
            Activity::SwitchingOver(switchover) if switchover.partner.index == partner.index => {
                Activity::Idle
            }
            // The switchover had to wait for this removal, so its timeout starts again.
            Activity::SwitchingOver(switchover) => {
                Activity::SwitchingOver(ActiveSwitchover { since_us: self.now_us, ..switchover })
            }
            activity => activity,
        };
        Phase::Primary(Serving { backups: serving.backups.without(partner), activity })
    }

    /// Waits until the removed backup of a pair cannot take over, or has stopped responding.
    pub fn await_removed(
        &self,
        serving: Serving,
        partner: Partner,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        if self.cannot_take_over(partner) {
            return self.stop_waiting(events);
        }
        let is_silent = self.peers[partner.index].is_silent(self.now_us);
        is_silent.then_some(Decision::Propose(serving.backups, Intent::OpenGate))
    }

    /// Returns whether the removed backup has provably restarted, dropped its state or learned of its removal. Any
    /// other state in its last heartbeat proves nothing, because a joining node may have become a backup since.
    fn cannot_take_over(&self, partner: Partner) -> bool {
        let peer = &self.peers[partner.index];
        let epoch = self.view.epoch;
        let is_out = |beat: &Heartbeat| beat.state.holds_nothing() || beat.view.epoch >= epoch;
        peer.has_ended(partner.id) || peer.heartbeat().is_some_and(is_out)
    }

    /// Stops waiting for the removed backup.
    pub fn stop_waiting(&self, events: &mut EventQueue) -> Option<Decision> {
        let serving = self.phase.serving()?;
        let Activity::Removing { since_us, .. } = serving.activity else { return None };
        let phase = serving.with(Activity::Idle);
        self.log_open_gate(phase, since_us, events);
        Some(Decision::Settle(phase))
    }

    /// Logs that the gate opens in `phase`, unless it still waits for a partner.
    fn log_open_gate(&self, phase: Phase, since_us: u64, events: &mut EventQueue) {
        if phase.serving().is_some_and(|serving| !serving.waits_for_a_partner()) {
            let waited_us = self.now_us.saturating_sub(since_us);
            events.push(self.now_us, Event::GateOpened { epoch: self.view.epoch, waited_us });
        }
    }

    /// Resolves two conflicting views of the same epoch, which arise when both nodes change their copy during a
    /// partition. A view that is still unacknowledged loses, because no client was served under it. Otherwise the
    /// higher-ranked node wins. Both nodes reach the same result. Unresponsive peers are ignored, because their last
    /// heartbeat may carry a view that they have since discarded.
    pub fn resolve_view_conflict(&self, events: &mut EventQueue) -> Option<Decision> {
        if self.is_binding() {
            return None;
        }
        let (index, beat) = self.peers.reachable(self.now_us).find(|(_, beat)| {
            let serves = matches!(beat.state, NodeState::Primary | NodeState::Forming);
            serves && beat.view.epoch == self.view.epoch && beat.view != *self.view
        })?;
        if !matches!(self.phase, Phase::Primary(_) | Phase::Forming(_)) {
            return Some(Decision::YieldTo(index));
        }
        if self.is_quarantined() || self.pending.is_some() {
            return None;
        }

        let (epoch, peer) = (self.view.epoch, self.peers[index].name);
        let rank = |pending: bool, priority: u16, name| (!pending, priority, Reverse(name));
        let our_rank = rank(self.is_pending(), self.config.priority, self.me.name);
        let we_stay = our_rank > rank(beat.pending, beat.priority, peer);
        events.push(self.now_us, Event::TwoPrimaries { epoch, peer, we_stay });
        Some(if we_stay { Decision::alone(Intent::WinTie) } else { Decision::YieldTo(index) })
    }
}

impl Context<'_> {
    /// Returns how long the log has waited for `partner`, if that exceeds the timeout.
    pub fn log_overdue_us(&self, partner: Partner) -> Option<u64> {
        // The partner is not blamed for a local stall, or for the time before the current phase.
        let waiting_since_us = self.report.unconfirmed_since_us[partner.index.as_usize()]?;
        let since_us =
            waiting_since_us.max(self.peers.stall_end_us()).max(self.role.phase_since_us);
        let for_us = self.now_us.saturating_sub(since_us.max(partner.since_us));
        (for_us > self.peers[partner.index].link_timeout_us()).then_some(for_us)
    }
}

//! Configuration changes that need a restart. A node restarts only while it holds no state, so no connection ends.
//!
//! **Following the primary.** A spare whose configuration differs from the primary's fetches that configuration and
//! restarts with it. Its own file then becomes an [offer](super::reload).
//!
//! **Changing by a switchover.** If the log cannot carry an offer, the nodes proceed as follows once they agree on it:
//!
//! | primary | selected peer |
//! |---|---|
//! | has the caller check that the connections fit the offer, and selects a peer | |
//! | | is drained by the caller, and restarts with the offer |
//! | switches over with portable snapshots | restores them under the new settings |
//! | follows the new primary, as do any other nodes | |
//!
//! If the change fails, the primary withdraws its offer, and the selected peer follows the primary again. With several
//! groups, this applies to the first, and the others [follow it](super::yielding).

use std::sync::Arc;

use contract::PeerIndex;

use crate::events::{Event, SpareReason};
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;
use crate::status::SwitchoverBy;

use super::reload::number_of;
use super::{Activity, Member, Offer, Phase, Serving};

/// Older nodes neither share their configuration nor read portable snapshots.
const FIRST_LOG_VERSION: u16 = 7;
/// The time allowed for a peer's restart and the switchover to it.
const TIMEOUT_US: u64 = 120_000_000;
/// The delay before another switchover after one was interrupted.
const RETRY_US: u64 = 1_000_000;
/// How long a peer with a different configuration is expected to be restarting with this node's.
const RESTART_US: u64 = 10_000_000;
/// The heartbeat interval during a change. The nodes' timers may differ, and this suits the shortest valid timeout.
const FAST_HEARTBEAT_US: u64 = 1_000;

/// An action that the member needs from its caller. A restart must wait while an operator has drained the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// Check that the connections of all groups fit the offer, and call [`Member::approve`] or [`Member::decline`].
    Approval,
    /// Pass this configuration to the group's workers, check that the connections fit it, and call
    /// [`Member::approve`] or [`Member::decline`].
    Conversion(PrimaryConfig),
    /// Once the node serves no group, drain it and restart it with its offer, or call [`Member::decline`].
    RestartWithOffer,
    /// No node serves this group. Restart with the offer once the node is a spare in all groups.
    RestartUnused,
    /// Once the node serves no group, drain it and restart it with the primary's configuration, or
    /// call [`Member::decline`].
    RestartWith(PrimaryConfig),
}

impl Need {
    /// Returns whether this is a restart, which comes after the needs of all other groups.
    #[must_use]
    pub fn is_restart(&self) -> bool {
        !matches!(self, Need::Approval | Need::Conversion(_))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrimaryConfig {
    /// The primary's [`Offer::source`].
    pub source: Arc<str>,
    /// The digests of the primary's configuration and files, which the caller must verify.
    pub digests: [[u8; 32]; 2],
    pub log_version: u16,
    /// The digests of the primary's offer.
    pub offered: Option<[[u8; 32]; 2]>,
}

impl PrimaryConfig {
    /// Returns the [`Offer::number`] of the configuration.
    #[must_use]
    pub fn number(&self) -> u64 {
        number_of(self.digests)
    }
}

#[derive(Debug, Default)]
pub(super) struct Reconfiguration {
    need: Option<Need>,
    is_approved: bool,
    /// On a primary, the peer that is to restart with the offer and take over.
    selected: Option<Selection>,
    /// On a spare, the progress of following a primary with a different configuration.
    following: Option<Following>,
    /// The primary for whose configuration or offer this node is about to restart.
    pub yields_to: Option<PeerIndex>,
}

#[derive(Debug, Clone, Copy)]
struct Selection {
    peer: PeerIndex,
    since_us: u64,
    not_before_us: u64,
}

#[derive(Debug)]
struct Following {
    primary: PeerIndex,
    digests: [[u8; 32]; 2],
    source: Option<Arc<str>>,
    /// Why this node cannot run that configuration.
    obstacle: Option<String>,
}

impl<R: Register> Member<R> {
    #[must_use]
    pub fn need(&self) -> Option<&Need> {
        self.reconfiguration.need.as_ref()
    }

    /// Confirms that the connections fit the configuration with this number.
    pub fn approve(&mut self, number: u64) {
        self.yielding.iter_mut().for_each(|it| it.approve(number));
        self.reconfiguration.is_approved = self.pending().is_some_and(|it| it.number() == number);
        (self.reconfiguration.need, self.dirty) = (None, true);
    }

    /// Reports that the caller cannot meet the current [need](Self::need). The next [offer](Self::offer) renews it.
    pub fn decline(&mut self, now_us: u64, reason: String) {
        match self.reconfiguration.need.take() {
            Some(Need::RestartWith(_)) => self.stop_following(now_us, reason),
            Some(_) => self.fail_conversion(now_us, reason),
            None => {}
        }
    }

    pub(super) fn fail_conversion(&mut self, now_us: u64, reason: String) {
        match self.config.group {
            0 => self.withdraw_offer(now_us, reason),
            _ => self.postpone_yield(now_us, reason),
        }
    }

    pub(super) fn reconfigure(&mut self, now_us: u64) {
        if self.config.group > 0 {
            self.accept_yield(now_us);
            self.reconfiguration.need = self.prepare_yield(now_us);
            return;
        }
        self.select_successor(now_us);
        let (need, yields_to) = if self.reconfiguration.selected.is_some() {
            ((!self.reconfiguration.is_approved).then_some(Need::Approval), None)
        } else if let Some(primary) = self.selecting_primary(now_us) {
            (Some(Need::RestartWithOffer), Some(primary))
        } else if let Some((primary, config)) = self.follow_primary(now_us) {
            (Some(Need::RestartWith(config)), Some(primary))
        } else {
            (self.is_unused(now_us).then_some(Need::RestartUnused), None)
        };
        self.reconfiguration.need = need;
        self.reconfiguration.yields_to = yields_to;
    }

    /// Returns whether this node and the sender of `beat` can exchange their configurations.
    fn can_reconfigure_with(&self, beat: &Heartbeat) -> bool {
        self.reloads.source.is_some() && beat.log_version >= FIRST_LOG_VERSION
    }

    /// Returns whether the sender of `beat` has another configuration, and the node without state can adopt it.
    pub(super) fn can_align_with(&self, beat: &Heartbeat) -> bool {
        let [config, _] = self.peers.identity().manifests_for(Some(beat.log_version));
        self.can_reconfigure_with(beat) && beat.config_digest != *config.digest()
    }

    fn switchover_offer(&self) -> Option<&Offer> {
        self.pending().filter(|offer| offer.needs_switchover)
    }

    /// Returns whether the nodes have agreed on a change for which one of them must restart.
    pub(super) fn expects_restart(&self) -> bool {
        self.config.group == 0 && self.switchover_offer().is_some() && {
            let progress = self.reload_view();
            progress.waits_for.is_empty() && progress.differs.is_empty()
        }
    }

    /// Returns whether the peer has restarted with this node's offer.
    fn runs_offer(&self, index: PeerIndex) -> bool {
        let running = self.peers[index].heartbeat().map(Heartbeat::digests);
        self.switchover_offer().is_some_and(|offer| Some(offer.digests()) == running)
    }

    fn select_successor(&mut self, now_us: u64) {
        let offer = match self.phase {
            Phase::Primary(serving) => {
                self.switchover_offer().filter(|offer| self.all_have(offer, serving.backups))
            }
            _ => None,
        };
        let has_offer = |index: &PeerIndex| {
            let beat = self.peers[*index].heartbeat().filter(|it| self.can_reconfigure_with(it));
            offer
                .zip(beat)
                .is_some_and(|(offer, beat)| offer.is_held_by(beat) && self.can_pass_view_to(beat))
        };
        let candidates =
            self.peers.reachable(now_us).filter(|(index, beat)| has_offer(index) && !beat.drained);
        let best = candidates
            .max_by_key(|(index, beat)| (self.runs_offer(*index), beat.state.holds_nothing()))
            .map(|(peer, _)| Selection { peer, since_us: now_us, not_before_us: now_us });
        // Keep the selection while that peer restarts, so that no second copy is given up.
        let before = self.reconfiguration.selected;
        let selected = before.filter(|it| has_offer(&it.peer)).or(best);
        self.reconfiguration.selected = selected;
        if before.map(|it| it.peer) != selected.map(|it| it.peer) {
            self.reconfiguration.is_approved &= before.is_none();
            self.peers.expedite_heartbeat(now_us);
        }
        let is_idle =
            matches!(self.phase, Phase::Primary(Serving { activity: Activity::Idle, .. }));
        if let Some(late) = selected.filter(|it| is_idle && now_us > it.since_us + TIMEOUT_US) {
            let peer = self.peers[late.peer].name;
            let reason =
                format!("{peer} did not take over with the new configuration; see its log");
            self.withdraw_offer(now_us, reason);
        }
    }

    pub(super) fn has_selected(&self, index: PeerIndex) -> bool {
        self.reconfiguration.selected.is_some_and(|it| it.peer == index)
    }

    /// Returns the value of [`Heartbeat::selects`].
    pub(super) fn selects(&self, to: PeerIndex) -> bool {
        self.has_selected(to) && self.reconfiguration.is_approved
            || self.conversion_target(to).is_some()
            || self.yielding.as_ref().is_some_and(|it| it.to == to)
    }

    /// Returns the digests of the peer's configuration if a switchover would convert the state to it.
    pub(super) fn conversion_target(&self, index: PeerIndex) -> Option<[[u8; 32]; 2]> {
        let target = match &self.yielding {
            Some(yielding) => yielding.target(index)?,
            None => self.switchover_offer().filter(|_| self.has_selected(index))?.digests(),
        };
        (self.peers[index].heartbeat()?.digests() == target).then_some(target)
    }

    /// Returns the number of the [target](Self::conversion_target).
    pub(super) fn conversion_for(&self, index: PeerIndex) -> Option<u64> {
        self.conversion_target(index).map(number_of)
    }

    /// Returns whether the sender of `beat` is about to switch over to the configuration that this node runs.
    pub(super) fn is_selected_by(&self, beat: &Heartbeat) -> bool {
        beat.selects && beat.offered == Some(self.peers.identity().digests())
    }

    /// Starts the switchover to the selected peer once it is ready. Returns whether it did.
    pub(super) fn try_conversion(&mut self, now_us: u64, serving: Serving) -> bool {
        let Reconfiguration { is_approved: true, selected: Some(selected), .. } =
            self.reconfiguration
        else {
            return false;
        };
        let Ok((partner, by @ SwitchoverBy::Snapshot)) =
            self.can_serve(now_us, serving, selected.peer)
        else {
            return false;
        };
        let is_due = now_us >= selected.not_before_us;
        if is_due {
            let not_before_us = now_us + RETRY_US;
            self.reconfiguration.selected = Some(Selection { not_before_us, ..selected });
            self.start_switchover(now_us, serving, partner, by);
        }
        is_due
    }

    /// Returns the primary that waits for this node to restart with its offer.
    fn selecting_primary(&self, now_us: u64) -> Option<PeerIndex> {
        let offer = Some(self.switchover_offer()?.digests());
        let mut peers = self.peers.reachable(now_us);
        peers.find_map(|(index, beat)| (beat.selects && beat.offered == offer).then_some(index))
    }

    /// Returns whether this node's offer needs no switchover, because no node serves.
    fn is_unused(&self, now_us: u64) -> bool {
        self.switchover_offer().is_some_and(|offer| !offer.waits_for_all)
            && self.state().holds_nothing()
            // The successor may still need this incarnation's view.
            && !matches!(self.phase, Phase::Spare(SpareReason::HandedOver))
            && self.peers.reachable(now_us).all(|(_, beat)| beat.state.holds_nothing())
    }

    /// Fetches the primary's configuration if this spare's differs, and returns it once it is complete.
    fn follow_primary(&mut self, now_us: u64) -> Option<(PeerIndex, PrimaryConfig)> {
        if !matches!(self.phase, Phase::Spare(_)) {
            return None;
        }
        // A drained node cannot take over even if it was selected, and must still yield its other groups.
        let is_other = |beat: &Heartbeat| {
            beat.state == NodeState::Primary
                && self.can_align_with(beat)
                && (self.drained || !self.is_selected_by(beat))
        };
        // The timers may differ, so the primary can appear unreachable between its heartbeats. It is therefore
        // given up only when another peer has its role.
        let primaries =
            || self.peers.reachable(now_us).filter(|(_, beat)| beat.state == NodeState::Primary);
        let is_current = |it: &Following| {
            let is_replaced =
                primaries().next().is_some() && primaries().all(|(index, _)| index != it.primary);
            let beat = self.peers[it.primary].heartbeat().filter(|_| !is_replaced);
            beat.is_some_and(|beat| is_other(beat) && beat.digests() == it.digests)
        };
        if !self.reconfiguration.following.as_ref().is_some_and(is_current) {
            // Wait until the primary has seen this node's heartbeat, which may complete an agreement.
            let found = primaries().find(|(_, beat)| is_other(beat) && beat.link_up);
            let found = found.map(|(primary, beat)| (primary, beat.digests()));
            self.reconfiguration.following = found.map(|(primary, digests)| {
                self.peers.fetch_source(primary);
                Following { primary, digests, source: None, obstacle: None }
            });
        }
        let primary = self.reconfiguration.following.as_ref()?.primary;
        match self.peers.take_source(primary) {
            Some(Ok(source)) => self.reconfiguration.following.as_mut()?.source = Some(source),
            Some(Err(_)) => self.stop_following(now_us, "it could not be fetched".into()),
            None => {}
        }
        let following =
            self.reconfiguration.following.as_ref().filter(|it| it.obstacle.is_none())?;
        let beat = self.peers[primary].heartbeat()?;
        let config = PrimaryConfig {
            source: following.source.clone()?,
            digests: following.digests,
            log_version: beat.log_version,
            offered: beat.offered,
        };
        Some((primary, config))
    }

    fn stop_following(&mut self, now_us: u64, reason: String) {
        let Some(following) = &mut self.reconfiguration.following else { return };
        following.obstacle = Some(reason.clone());
        let primary = self.peers[following.primary].name;
        self.events.push(now_us, Event::CannotFollow { primary, reason });
        if matches!(self.phase, Phase::Spare(_)) {
            self.become_spare(now_us, SpareReason::Refused);
        }
    }

    /// Returns why this spare cannot run the primary's configuration.
    pub(super) fn following_obstacle(&self) -> Option<&str> {
        self.reconfiguration.following.as_ref()?.obstacle.as_deref()
    }

    /// Returns whether this spare's difference from a peer is about to be resolved, so that it needs no report.
    pub(super) fn expects_to_align(&self) -> bool {
        let mut beats = self.peers.iter().filter_map(|peer| peer.heartbeat());
        self.following_obstacle().is_none()
            && beats.any(|beat| !beat.state.holds_nothing() && self.can_align_with(beat))
    }

    /// Returns whether the peer is probably restarting by itself, and will then be able to take over.
    pub(super) fn awaits_restart_of(&self, now_us: u64, index: PeerIndex) -> bool {
        let peer = &self.peers[index];
        let is_new = peer.known_since_us().is_some_and(|at_us| now_us < at_us + RESTART_US);
        self.has_selected(index)
            || self.last_poll.report.yields_to == Some(index)
            || is_new && peer.heartbeat().is_some_and(|beat| self.can_align_with(beat))
    }

    pub(super) fn heartbeat_interval_us(&self) -> u64 {
        let is_converting = |index: PeerIndex| {
            self.conversion_for(index).is_some()
                || self.state() != NodeState::Primary
                    && self.peers[index].heartbeat().is_some_and(|beat| self.is_selected_by(beat))
        };
        match self.peers.indices().any(is_converting) {
            true => self.config.heartbeat_us.min(FAST_HEARTBEAT_US),
            false => self.config.heartbeat_us,
        }
    }
}

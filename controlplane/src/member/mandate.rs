//! The interface between a member and the node's [rollout](crate::rollout).

use contract::{MAX_PEERS, PeerIndex};

use crate::backoff::Backoff;
use crate::events::{Event, SpareReason};
use crate::fields::Fields;
use crate::fitness::Faults;
use crate::identity::Digests;
use crate::manifest::Manifest;
use crate::node_state::NodeState;
use crate::peers::Peers;
use crate::register::{Register, RegisterKind};
use crate::rollout::Offer;

use super::decision::Intent;
use super::timing::{FAST_HEARTBEAT_US, RESTART_US};
use super::{Activity, Context, Decision, Member, Phase, Serving};

/// What the rollout requires of a member. The member never changes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Mandate {
    /// Leave the group. A primary switches over as soon as a peer can serve.
    pub drained: bool,
    /// Do not start without state.
    pub defers_start: bool,
    pub offered: Option<Digests>,
    pub successor: Option<Successor>,
    /// The node cannot run the primary's configuration, so the differences are worth reporting.
    pub cannot_follow: bool,
    pub fields: Fields,
}

/// The peer to which a primary must switch over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Successor {
    pub peer: PeerIndex,
    /// The configuration to which the switchover converts the state, if the peer runs it and this member does not.
    pub converts_to: Option<Digests>,
    /// The peer first has to restart with that configuration.
    pub restarts: bool,
    /// The connections fit that configuration, so the switchover may start.
    pub is_approved: bool,
}

/// What the rollout can see of a member.
#[derive(Debug)]
pub(crate) struct Standing<'a> {
    /// The number of the group.
    pub number: usize,
    pub state: NodeState,
    /// The member is a primary with no operation in progress.
    pub is_idle: bool,
    /// The member has given up on its peers, and serves or is about to serve without them.
    pub is_last: bool,
    /// An operator has promoted the member, so it is the primary or about to become it.
    pub is_promoted: bool,
    /// The member became a spare by a switchover.
    pub has_handed_over: bool,
    /// When the last switchover was completed, if the successor has not been seen serving since.
    pub unconfirmed_since_us: Option<u64>,
    pub in_sync: [bool; MAX_PEERS],
    pub settings: u64,
    pub register: RegisterKind,
    pub faults: Faults,
    pub peers: &'a Peers,
}

impl<R: Register> Member<R> {
    pub(crate) fn standing(&self) -> Standing<'_> {
        let mut in_sync = [false; MAX_PEERS];
        for (index, in_sync) in self.peers.indices().zip(&mut in_sync) {
            *in_sync = match self.role.phase {
                Phase::Primary(serving) => serving.backups.get(index).is_some(),
                _ => self.peers[index].id().is_some_and(|id| self.view().has(id)),
            };
        }
        Standing {
            number: self.config.group.into(),
            state: self.role.phase.state(),
            is_idle: self.is_idle(),
            is_last: self.rules.startup.is_last || self.role.is_promoted(),
            is_promoted: self.role.is_promoted(),
            has_handed_over: matches!(self.role.phase, Phase::Spare(SpareReason::HandedOver)),
            unconfirmed_since_us: self
                .rules
                .switchovers
                .last
                .as_ref()
                .filter(|last| last.peer_serves_us.is_none())
                .and_then(|last| last.handed_over_us),
            in_sync,
            settings: self.settings,
            register: self.proposer.register.kind(),
            faults: self.health.faults(),
            peers: &self.peers,
        }
    }

    /// Without a majority, the confirmation of a lone primary stays pending for good, and its outcome changes nothing.
    fn is_idle(&self) -> bool {
        let Phase::Primary(Serving { backups, activity: Activity::Idle }) = self.role.phase else {
            return false;
        };
        self.proposer.pending().is_none_or(|change| {
            backups.is_empty() && matches!(change.intent, Intent::Renew | Intent::ConfirmPromotion)
        })
    }

    /// `manifests` are those of the offer in the mandate.
    pub(crate) fn set_mandate(
        &mut self,
        now_us: u64,
        mandate: Mandate,
        manifests: Option<[&Manifest; 2]>,
    ) {
        let before = std::mem::replace(&mut self.mandate, mandate);
        if before == mandate {
            return;
        }
        if (before.drained, before.successor) != (mandate.drained, mandate.successor) {
            self.rules.switchovers.backoff = Backoff::default();
        }
        if !mandate.drained && matches!(self.role.phase, Phase::Spare(SpareReason::Drained)) {
            self.apply(now_us, Some(Decision::BecomeSpare(SpareReason::PeerServing)));
        }
        self.peers.offered = manifests.map(|manifests| manifests.map(Manifest::clone));
        self.dirty = true;
        self.peers.expedite_heartbeat(now_us);
    }

    /// Switches to a configuration that the log can carry.
    pub(crate) fn adopt(&mut self, now_us: u64, offer: &Offer) {
        self.peers.change_manifests(offer);
        (self.settings, self.dirty) = (offer.number(), true);
        self.peers.expedite_heartbeat(now_us);
        self.events.push(now_us, Event::Reloaded { summary: offer.summary.clone() });
    }

    /// Returns the number of a configuration to which a conversion has failed in a way that is likely to recur, and why.
    pub(crate) fn take_failed_conversion(&mut self) -> Option<(u64, &'static str)> {
        self.rules.switchovers.failed_conversion.take()
    }
}

impl Context<'_> {
    /// Returns the digests of the peer's configuration if a switchover would convert the state to it.
    pub fn conversion_target(&self, index: PeerIndex) -> Option<Digests> {
        let target = self
            .mandate
            .successor_at(index)
            .filter(|successor| successor.is_approved)?
            .converts_to?;
        let is_ready = self.peers[index].heartbeat()?.digests() == target;
        (is_ready && target != self.peers.identity().digests()).then_some(target)
    }

    /// Returns whether the peer is probably restarting by itself, and will then be able to take over.
    pub fn awaits_restart_of(&self, index: PeerIndex) -> bool {
        let peer = &self.peers[index];
        let is_new = peer.known_since_us().is_some_and(|at_us| self.now_us < at_us + RESTART_US);
        self.mandate.successor_at(index).is_some()
            || is_new && peer.heartbeat().is_some_and(|beat| self.peers.can_align_with(beat))
    }

    pub fn heartbeat_interval_us(&self) -> u64 {
        let is_converting = |index: PeerIndex| {
            self.conversion_target(index).is_some()
                || self.phase.state() != NodeState::Primary
                    && self.peers[index]
                        .heartbeat()
                        .is_some_and(|beat| self.peers.is_selected_by(beat))
        };
        match self.peers.indices().any(is_converting) {
            true => self.config.heartbeat_us.min(FAST_HEARTBEAT_US),
            false => self.config.heartbeat_us,
        }
    }

    /// Returns whether this spare's difference from a peer is about to be resolved, so that it needs no self.report.
    pub fn expects_to_align(&self) -> bool {
        let mut beats = self.peers.iter().filter_map(|peer| peer.heartbeat());
        !self.mandate.cannot_follow
            && beats.any(|beat| !beat.state.holds_nothing() && self.peers.can_align_with(beat))
    }
}

impl Mandate {
    pub(super) fn successor_at(&self, index: PeerIndex) -> Option<Successor> {
        self.successor.filter(|successor| successor.peer == index)
    }
}

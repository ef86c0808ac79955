//! Builds and sends a member's heartbeats.

use contract::{Epoch, Path, PeerIndex};

use crate::fields::{Availability, Fields};
use crate::fitness::clients::{Listing, Listings};
use crate::message::{Body, Heartbeat};
use crate::node_state::NodeState;
use crate::register::Register;
use crate::status::SwitchoverBy;

use super::loss::Loss;
use super::switchover::ActiveSwitchover;
use super::{Activity, Facts, Member, Phase, context, facts};

impl<R: Register> Member<R> {
    pub(super) fn send(&mut self, now_us: u64, emit: &mut impl FnMut(Path, PeerIndex, &[u8])) {
        let interval_us = context!(self, now_us).heartbeat_interval_us();
        if self.peers.take_heartbeat_due(now_us, interval_us) {
            for to in self.peers.indices() {
                let heartbeat = Body::Heartbeat(facts!(self, now_us).heartbeat(to));
                self.peers.transmit(now_us, to, self.config.paths(), heartbeat, emit);
            }
        }
        self.peers.send_manifests(now_us, emit);
        self.peers.send_commands(now_us, emit);
    }

    /// Returns the samples of the reachable peers with the same configuration.
    pub fn client_listings(&self, now_us: u64) -> Listings {
        let own = self.peers.identity().config.digest();
        let beats = self.peers.reachable(now_us).filter(|(_, beat)| beat.config_digest == *own);
        let peers = beats.map(|(_, beat)| Listing {
            serves: beat.state == NodeState::Primary,
            sample: beat.fields.clients,
        });
        Listings { serves: self.role.phase.state() == NodeState::Primary, peers: peers.collect() }
    }
}

impl Facts<'_> {
    fn heartbeat(&self, to: PeerIndex) -> Heartbeat {
        let peer = &self.peers[to];
        let identity = self.peers.identity();
        let (log, admitting, switching_over) = self.log_for(to);

        // An outdated peer is never introduced. It could reject the optional parts, and then take this node for dead.
        let is_introduced = peer.introduced().is_some();
        let offered = self.mandate.offered.filter(|_| is_introduced);

        Heartbeat {
            priority: self.config.priority,
            state: self.phase.state(),
            silent: self.is_quarantined(),
            reply_requested: self.is_quarantined(),
            pending: self.is_pending(),
            link_up: peer.is_link_up(self.now_us),
            lan_up: peer.is_up(Path::Lan, self.now_us),
            lagging_links: peer.lagging_links(self.now_us),
            lan: self.health.lan.reported_state(self),
            restored: self.role.is_restored,
            drained: self.mandate.drained,
            frozen: self.role.is_frozen(),
            log,
            admitting,
            switching_over,
            selects: self.mandate.successor_at(to).is_some_and(|successor| successor.is_approved),
            register: is_introduced.then_some(self.register),
            lacks_voters: is_introduced && !self.quorum.is_redundant,
            keys: identity.keys.ids().collect(),
            log_version: identity.log_version,
            link_version: identity.link_version,
            snapshot_version: identity.snapshot_version,
            workers: identity.workers,
            echo_sent_us: peer.last_sent_us(),
            config_digest: *identity.config.digest(),
            content_digest: *identity.content.digest(),
            view: self.view.clone(),
            key_exchange: self.peers.exchanges.step_for(to, peer.introduced()),
            offered: self.conversion_target(to).or(offered),
            fields: self.tagged_fields(to),
        }
    }

    /// Adds this member's tagged fields to those of the rollout.
    fn tagged_fields(&self, to: PeerIndex) -> Fields {
        // A learner has no vote, so a voter relays its proposals. A pair has no learners.
        let is_learner = self.is_learner;
        let may_have_learners = self.peers.identity().peers.len() > 1;
        let relays = may_have_learners && !is_learner && self.quorum.has_majority;

        // A learner that receives nothing must not win.
        let has_received =
            |since_us| self.peers.iter().any(|peer| peer.last_seen_us() >= Some(since_us));
        let proposal = match self.pending {
            Some(change) if is_learner && has_received(change.since_us) => {
                Some((&change.next).into())
            }
            _ => None,
        };

        let timeout_ms = self.tenure.holders.timeout_us().unwrap_or(u64::MAX) / 1_000;
        let availability = Availability {
            is_blocked: self.is_blocked(),
            is_promoted: self.role.is_promoted(),
            is_deaf: self.health.isolation.is_deaf(self),
            misses_heartbeats: Loss::is_observed(self),
            holder_timeout_ms: timeout_ms.try_into().unwrap_or(u16::MAX),
        };

        Fields {
            availability,
            fitness: self.health.fitness.own,
            clients: self.health.fitness.clients,
            routing: self.routing.map(|routing| routing.state_for(to)),
            relays,
            proposal,
            decided: self.view.decided,
            documents: Some(self.peers.documents.announcement),
            ..self.mandate.fields
        }
    }

    /// Returns the first epoch of the log that this node writes for `peer`, whether that log carries a state transfer,
    /// and whether a switchover follows the transfer.
    fn log_for(&self, peer: PeerIndex) -> (Option<Epoch>, bool, bool) {
        let (backups, activity) = match *self.phase {
            Phase::Forming(partners) => (partners, Activity::Idle),
            Phase::Primary(serving) => (serving.backups, serving.activity),
            _ => return (None, false, false),
        };
        match activity {
            Activity::Admitting { partner, .. } if partner.index == peer => {
                (Some(partner.log), true, false)
            }
            Activity::SwitchingOver(ActiveSwitchover {
                partner,
                by: SwitchoverBy::Snapshot,
                ..
            }) if partner.index == peer => (Some(partner.log), true, true),
            _ => (backups.get(peer).map(|partner| partner.log), false, false),
        }
    }
}

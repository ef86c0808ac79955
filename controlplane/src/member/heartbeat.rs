//! Builds and sends a member's heartbeats.

use contract::{Epoch, Path, PeerIndex};

use crate::fields::{Availability, Fields};
use crate::message::{Body, Heartbeat};
use crate::register::Register;
use crate::status::SwitchoverBy;

use super::{ActiveSwitchover, Activity, Loss, Member, Phase, context};

impl<R: Register> Member<R> {
    pub(super) fn send(&mut self, now_us: u64, emit: &mut impl FnMut(Path, PeerIndex, &[u8])) {
        let interval_us = self.heartbeat_interval_us();
        if self.peers.take_heartbeat_due(now_us, interval_us) {
            for to in self.peers.indices() {
                let heartbeat = Body::Heartbeat(self.heartbeat(now_us, to));
                self.peers.transmit(now_us, to, self.config.paths(), heartbeat, emit);
            }
        }
        self.peers.send_manifests(now_us, emit);
        self.peers.send_commands(now_us, emit);
    }

    fn heartbeat(&self, now_us: u64, to: PeerIndex) -> Heartbeat {
        let peer = &self.peers[to];
        let identity = self.peers.identity();
        let (log, admitting, switching_over) = self.log_for(to);

        // An outdated peer is never introduced. It could reject the optional parts, and then take this node for dead.
        let is_introduced = peer.introduced().is_some();
        let offered = self.mandate.offered.filter(|_| is_introduced);

        Heartbeat {
            priority: self.config.priority,
            state: self.state(),
            silent: self.quarantine.is_some(),
            reply_requested: self.quarantine.is_some(),
            pending: self.is_pending(),
            link_up: peer.is_link_up(now_us),
            lan_up: peer.is_up(Path::Lan, now_us),
            lagging_links: peer.lagging_links(now_us),
            lan: self.lan.reported_state(context!(self, now_us)),
            restored: self.joins.is_restored(),
            drained: self.mandate.drained,
            frozen: self.is_frozen(),
            log,
            admitting,
            switching_over,
            selects: self.mandate.successor_at(to).is_some_and(|successor| successor.is_approved),
            register: is_introduced.then(|| self.register.kind()),
            lacks_voters: is_introduced && !self.register.health().is_redundant,
            keys: identity.keys.ids().collect(),
            log_version: identity.log_version,
            link_version: identity.link_version,
            snapshot_version: identity.snapshot_version,
            workers: identity.workers,
            echo_sent_us: peer.last_sent_us(),
            config_digest: *identity.config.digest(),
            content_digest: *identity.content.digest(),
            view: self.register.view().clone(),
            key_exchange: self.peers.exchanges.step_for(to, peer.introduced()),
            offered: self.conversion_target(to).or(offered),
            client_trust: self.peers.client_trust.filter(|_| is_introduced),
            fields: self.tagged_fields(now_us, to),
        }
    }

    /// Adds this member's tagged fields to those of the rollout.
    fn tagged_fields(&self, now_us: u64, to: PeerIndex) -> Fields {
        // A learner has no vote, so a voter relays its proposals. A pair has no learners.
        let is_learner = self.register.is_learner();
        let may_have_learners = self.peers.identity().peers.len() > 1;
        let relays = may_have_learners && !is_learner && self.register.health().has_majority;

        // A learner that receives nothing must not win.
        let has_received =
            |since_us| self.peers.iter().any(|peer| peer.last_seen_us() >= Some(since_us));
        let proposal = match &self.pending_change {
            Some(change) if is_learner && has_received(change.since_us) => {
                Some((&change.next).into())
            }
            _ => None,
        };

        let timeout_ms = self.holders.timeout_us().unwrap_or(u64::MAX) / 1_000;
        let availability = Availability {
            is_blocked: self.is_blocked(now_us),
            is_promoted: self.promotion.is_some(),
            is_deaf: self.isolation.is_deaf(context!(self, now_us)),
            misses_heartbeats: Loss::is_observed(context!(self, now_us)),
            holder_timeout_ms: timeout_ms.try_into().unwrap_or(u16::MAX),
        };

        Fields {
            availability,
            fitness: self.fitness.own,
            clients: self.fitness.clients,
            routing: self.routing.as_ref().map(|routing| routing.state_for(to)),
            relays,
            proposal,
            ..self.mandate.fields
        }
    }

    /// Returns the first epoch of the log that this node writes for `peer`, whether that log carries a state transfer,
    /// and whether a switchover follows the transfer.
    fn log_for(&self, peer: PeerIndex) -> (Option<Epoch>, bool, bool) {
        let (backups, activity) = match self.phase {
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

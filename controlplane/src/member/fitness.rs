//! Acts on the nodes' [fitness](crate::fitness): an unfit primary switches over to a backup that is less impaired.
//!
//! The switchover is an ordinary one, so both nodes stay in sync and nothing is lost. Between equally impaired nodes,
//! nothing moves. An unfit backup still takes over from a dead primary, unless a better one does so first.

use std::net::IpAddr;

use contract::{PeerIndex, Report};

use crate::events::Event;
use crate::fitness::clients::{Listing, Listings, Sample};
use crate::fitness::{Evidence, Faults, Impairment, PathResults, Test};
use crate::identity::NodeId;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;
use crate::status::{LanState, SwitchoverBy};

use super::{Activity, Member, Partner, Phase, Serving};

/// The delay after the first switchover attempt. It doubles with each further attempt, up to `MAX_BACKOFF_US`.
const INITIAL_BACKOFF_US: u64 = 1_000_000;
const MAX_BACKOFF_US: u64 = 60_000_000;
/// Time after a switchover during which the new primary keeps the service, even if it is unfit.
const HOLD_DOWN_US: u64 = 10_000_000;
/// The same for a primary that cannot serve at all, unless it has already been unfit within `MEMORY_US`.
const SHORT_HOLD_DOWN_US: u64 = 1_000_000;
/// Each switchover for a partial impairment doubles the hold-down for the next one, until this time passes without any.
/// An impairment that follows the role, such as overload, would otherwise make the roles flap.
const MEMORY_US: u64 = 3_600_000_000;
/// How long a backup must have been fitter. A change on all hosts is found at a different time on each.
const LEAD_US: u64 = 1_500_000;
/// The same for a lost network. It covers the interval at which a backup reads its carrier.
const NETWORK_LEAD_US: u64 = 200_000;
/// For how many detection timeouts an unfit backup lets a better one take over.
const DEFERRAL_TIMEOUTS: u64 = 2;

/// Limits the rate of the switchovers that unfitness causes.
#[derive(Debug, Default)]
pub(super) struct Damping {
    not_before_us: u64,
    /// When the last switchover made this node the primary.
    arrived_us: Option<u64>,
    last_attempt_us: Option<u64>,
    /// Since when a backup has been fitter than this primary.
    backup_fitter_since_us: Option<u64>,
    /// The attempts since the node was last fit.
    attempts: u32,
    /// The number of recent switchovers for a partial impairment, and the time of the last one.
    partial: (u32, u64),
}

impl Damping {
    /// Starts the hold-down period after a switchover to this node.
    pub fn start_hold_down(&mut self, now_us: u64) {
        self.arrived_us = Some(now_us);
        self.not_before_us = 0;
        self.backup_fitter_since_us = None;
    }

    fn is_held_down(&self, now_us: u64, impairment: Impairment) -> bool {
        let may_flap = self.last_attempt_us.is_some_and(|at_us| now_us < at_us + MEMORY_US);
        let is_urgent = impairment == Impairment::Total && !may_flap;
        let hold_down_us = if is_urgent { SHORT_HOLD_DOWN_US } else { HOLD_DOWN_US };
        self.arrived_us.is_some_and(|at_us| now_us < at_us + hold_down_us)
    }

    fn try_attempt(&mut self, now_us: u64, impairment: Impairment) -> bool {
        let (count, last_us) = self.partial;
        let count = if now_us > last_us + MEMORY_US { 0 } else { count };
        // A retry of a failed switchover does not make the roles flap.
        let is_retry = count > 0 && self.arrived_us.is_none_or(|at_us| at_us < last_us);
        let is_partial = impairment == Impairment::Partial && !is_retry;
        let is_recent = count > 0 && now_us < last_us + (HOLD_DOWN_US << count.min(8));
        if now_us < self.not_before_us || is_partial && is_recent {
            return false;
        }
        if is_partial {
            self.partial = (count + 1, now_us);
        }
        self.not_before_us =
            now_us + MAX_BACKOFF_US.min(INITIAL_BACKOFF_US << self.attempts.min(16));
        self.attempts += 1;
        self.last_attempt_us = Some(now_us);
        true
    }
}

impl<R: Register> Member<R> {
    pub fn note_paths(&mut self, results: PathResults) {
        self.dirty |= std::mem::replace(&mut self.fitness.paths, results) != results;
    }

    pub fn note_clients(&mut self, sample: &Sample) {
        self.dirty |= self.fitness.clients.failed_client() != sample.failed_client();
        self.fitness.clients = *sample;
    }

    /// Returns the samples of the reachable peers with the same configuration.
    pub fn client_listings(&self, now_us: u64) -> Listings {
        let own = self.peers.identity().config.digest();
        let beats = self.peers.reachable(now_us).filter(|(_, beat)| beat.config_digest == *own);
        let peers = beats.map(|(_, beat)| Listing {
            serves: beat.state == NodeState::Primary,
            sample: beat.fields.clients,
        });
        Listings { serves: self.state() == NodeState::Primary, peers: peers.collect() }
    }

    /// Returns a client because of which a node fails the `clients` test.
    pub(super) fn failed_client(&self, node: NodeId) -> Option<IpAddr> {
        match self.peers.peer_of(node) {
            Some(peer) => peer.heartbeat()?.fields.clients.failed_client(),
            None => self.fitness.clients.failed_client(),
        }
    }

    /// Records whether the NICs of all further networks have a carrier.
    pub fn note_network_carrier(&mut self, has_carrier: bool) {
        self.fitness.lacks_network_carrier = !has_carrier;
        self.dirty = true;
    }

    pub(super) fn assess_fitness(&mut self, now_us: u64, report: &Report) {
        let evidence = Evidence {
            has_lost_lan: self.lan.state == LanState::Silent || self.isolation.is_cut_off(),
            is_lossy: self.loss.is_lossy(),
            has_failed_disk: self.register.health().has_failed_disk,
            lacks_register: self.register.is_binding() && !self.register.health().has_majority,
            lacks_session: self
                .routing
                .as_mut()
                .is_some_and(|routing| routing.uplink.test(now_us, &self.peers)),
            checks: report.checks,
            networks: report.networks,
            gateways: report.gateways,
        };
        let (before, own) = (self.fitness.own.faults, self.peers.identity().config.digest());
        let comparable =
            self.peers.reachable(now_us).filter(|(_, beat)| beat.config_digest == *own);
        self.fitness.assess(now_us, evidence, comparable.map(|(_, beat)| beat.fields.fitness));
        let faults = self.fitness.own.faults;
        if faults.impairment() == Impairment::None {
            self.damping.attempts = 0;
        }
        // The LAN has its own events.
        let [before, faults] = [before, faults].map(|faults| faults.with(Test::Lan, false));
        for test in faults.iter().filter(|test| !before.has(*test)) {
            self.events.push(now_us, Event::Unfit { test });
        }
        if faults == Faults::default() && before != faults {
            self.events.push(now_us, Event::Fit);
        }
    }

    /// Starts a switchover if this primary is impaired, and a backup is less so. Returns whether it started one.
    pub(super) fn try_fitness_switchover(&mut self, now_us: u64, serving: Serving) -> bool {
        // The timer is cleared here, and restored below only if a backup is still fitter.
        let since_us = self.damping.backup_fitter_since_us.take().unwrap_or(now_us);
        let has_lost_lan = self.lan.is_proven_lost(&self.last_poll.report);
        let faults = self.fitness.own.faults.with(Test::Lan, has_lost_lan);
        let impairment = faults.impairment();
        // Despite its name, `lan_watch` controls all fitness switchovers.
        if impairment == Impairment::None || !self.config.lan_watch || self.quarantine.is_some() {
            return false;
        }

        // The timer keeps running if packet loss takes a path down for a moment.
        let is_fitter =
            |backup: Partner| self.peers[backup.index].faults().impairment() < impairment;
        self.damping.backup_fitter_since_us =
            serving.backups.iter().any(is_fitter).then_some(since_us);
        let Some(partner) = self.fitter_backup(now_us, serving, impairment, has_lost_lan) else {
            return false;
        };

        // The backup may be about to find the same fault, so it must stay fitter for some time.
        let lead_us = if faults.has(Test::Networks) {
            NETWORK_LEAD_US + self.config.heartbeat_us
        } else {
            LEAD_US
        };
        let is_certain = has_lost_lan || now_us >= since_us + lead_us;
        if !is_certain
            || self.damping.is_held_down(now_us, impairment)
            || !self.damping.try_attempt(now_us, impairment)
        {
            return false;
        }

        let to = partner.id.name;
        let event =
            if has_lost_lan { Event::LanSwitchover { to } } else { Event::UnfitSwitchover { to } };
        self.events.push(now_us, event);
        self.start_switchover(now_us, serving, partner, SwitchoverBy::Log);
        true
    }

    /// Returns the least impaired backup that can serve, if it is fitter than this node, which
    /// `impairment` and `has_lost_lan` describe.
    fn fitter_backup(
        &self,
        now_us: u64,
        serving: Serving,
        impairment: Impairment,
        has_lost_lan: bool,
    ) -> Option<Partner> {
        let is_better = |backup: &Partner| {
            let peer = &self.peers[backup.index];
            let is_eligible = peer
                .heartbeat()
                .is_some_and(|beat| beat.state == NodeState::Backup && !beat.silent);
            let (link_up, lan_up) = self.peers.two_way_paths(backup.index, now_us);
            let lan_works =
                (lan_up && !has_lost_lan) || self.lan.works_on_peer(&self.peers, backup.index);
            is_eligible
                && !peer.lacks_register()
                && link_up
                && lan_works
                && peer.faults().impairment() < impairment
        };

        let candidates = serving.backups.iter().filter(is_better);
        candidates.min_by_key(|backup| self.peers[backup.index].faults().impairment())
    }

    /// Returns whether this primary cannot serve at all, and has no backup, but a spare that could serve. It then lets its
    /// [lease](super::lease) lapse, so that the spare starts after the holder timeout.
    pub(super) fn yields_to_spare(&self, now_us: u64) -> bool {
        let is_alone = matches!(
            self.phase,
            Phase::Primary(Serving { backups, activity: Activity::Idle }) if backups.is_empty()
        );

        is_alone
            && self.config.lan_watch
            && self.register.is_binding()
            && self.fitness.own.faults.impairment() == Impairment::Total
            && self.has_fit_spare(now_us)
    }

    /// Returns whether a reachable node without state could serve.
    pub(super) fn has_fit_spare(&self, now_us: u64) -> bool {
        let could_serve = |(index, beat): (PeerIndex, &Heartbeat)| {
            let peer = &self.peers[index];
            beat.state.holds_nothing()
                && !beat.drained
                && beat.fields.availability.holder_timeout_ms < u16::MAX
                && !beat.is_blocked()
                && !peer.lacks_register()
                && peer.faults().impairment() < Impairment::Total
        };
        self.peers.reachable(now_us).any(could_serve)
    }

    /// Returns whether this backup should let a less impaired one take over first. Applies only with a binding register.
    pub(super) fn defers_takeover(&self, now_us: u64, primary: Partner) -> bool {
        let silent_us =
            now_us.saturating_sub(self.peers[primary.index].last_seen_us().unwrap_or(0));
        let is_better = |index: PeerIndex| {
            let peer = &self.peers[index];
            index != primary.index
                && peer.heartbeat().is_some_and(|beat| beat.state == NodeState::Backup)
                && peer.id().is_some_and(|id| self.register.view().has(id))
                && peer.is_link_up(now_us)
                && peer.faults().impairment() < self.fitness.own.faults.impairment()
        };
        self.register.is_binding()
            && silent_us <= DEFERRAL_TIMEOUTS * self.config.detection_ceiling_us
            && self.peers.indices().any(is_better)
    }
}

//! Choosing a role at startup: form a pair with a newly started peer, serve alone, or become a spare.

use std::cmp::Ordering;

use contract::PeerIndex;

use crate::events::{Event, EventQueue, Removal, SpareReason};
use crate::fitness::{Impairment, Test};
use crate::identity::NodeId;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::status::LanState;

use super::decision::{Decision, Intent};
use super::new_register::has_left_the_pair;
use super::timing::SURVIVOR_LEAD_US;
use super::vip_probe::VipProbe;
use super::{Activity, Facts, Partner, Partners, Phase, Serving};

#[derive(Debug, Default)]
pub(super) struct Startup {
    pub probe: VipProbe,
    /// Whether this spare has found that no other node holds the connections, and starts before any of them.
    pub is_last: bool,
    /// When this node first saw a peer that it cannot pair with.
    unpaired_since_us: Option<u64>,
    /// The incarnation that this node last logged as waiting for.
    awaited: Option<NodeId>,
}

impl Startup {
    pub fn restart(&mut self) {
        self.unpaired_since_us = None;
    }

    /// Chooses a role for a node without state, or leaves it waiting until that is safe.
    pub fn poll(&mut self, facts: &Facts<'_>, events: &mut EventQueue) -> Option<Decision> {
        let (now_us, holders) = (facts.now_us, &facts.tenure.holders);
        if let Some(reason) = facts.reason_to_start_as_spare() {
            return Some(Decision::BecomeSpare(reason));
        }

        if facts.mandate.defers_start || facts.awaits_other_register() {
            return None;
        }
        if holders.is_waiting(facts) {
            self.log_wait(facts, events);
            return None;
        }

        let has_given_up = holders.has_given_up();
        if facts.peers.reachable(now_us).all(|(_, beat)| has_given_up && beat.is_blocked()) {
            let has_waited = has_given_up || holders.lone_start_elapsed(facts);
            let may_start = has_waited && self.probe.may_cold_start(facts);
            return may_start
                .then_some(Decision::alone(Intent::StartAlone { unpaired_peer: None }));
        }

        // Only the first node proposes the view, but `may_cold_start` keeps all of them probing.
        let (partners, is_first) = facts.ready_peers();
        if !partners.is_empty() {
            let may_start = self.probe.may_cold_start(facts) && is_first;
            return may_start.then_some(Decision::Propose(partners, Intent::Form(partners)));
        }

        let is_forming = |beat: &Heartbeat| {
            beat.state == NodeState::Forming
                && !beat.is_blocked()
                && facts.peers.differences(beat).is_empty()
        };
        // The forming peer's proposal includes this node, or soon will.
        if facts.peers.reachable(now_us).any(|(_, beat)| is_forming(beat)) {
            return None;
        }

        let Some(since_us) = self.unpaired_since_us else {
            self.unpaired_since_us = Some(now_us);
            return None;
        };
        self.start_unpaired(facts, since_us, events).or(Some(Decision::ReportMismatches))
    }

    /// Handles startup when peers have been reachable since `since_us`, but no pair can be formed with any of them.
    fn start_unpaired(
        &mut self,
        facts: &Facts<'_>,
        since_us: u64,
        events: &mut EventQueue,
    ) -> Option<Decision> {
        let (now_us, peers, lone_start_us) =
            (facts.now_us, facts.peers, facts.config.lone_start_us);

        // A peer that appears late, for example over a lossy path, does not start the wait over.
        let is_overdue = now_us > facts.role.since_us + lone_start_us
            && peers.reachable(now_us).all(|(_, beat)| peers.differences(beat).is_empty());
        let is_only_candidate = peers.reachable(now_us).all(|(index, _)| facts.cannot_serve(index));
        let wait_us = match facts.tenure.holders.has_given_up() || is_overdue || is_only_candidate {
            true => SURVIVOR_LEAD_US.min(lone_start_us),
            false => lone_start_us,
        };
        let has_precedence =
            peers.reachable(now_us).all(|(index, beat)| facts.starts_before(index, beat));
        if !has_precedence
            || now_us.saturating_sub(since_us) <= wait_us
            || !self.probe.may_cold_start(facts)
        {
            return None;
        }

        let (index, beat) = peers.reachable(now_us).next()?;
        let peer = peers[index].name;
        let (link_up, lan_up) = peers.two_way_paths(index, now_us);
        if peers.differences(beat).is_empty() && !(link_up && lan_up) {
            events.push(now_us, Event::CannotPair { peer, link_up, lan_up });
        }
        Some(Decision::alone(Intent::StartAlone { unpaired_peer: Some(peer) }))
    }

    /// Logs that this node is waiting for a possible holder, once per incarnation.
    pub fn log_wait(&mut self, facts: &Facts<'_>, events: &mut EventQueue) {
        let holders = &facts.tenure.holders;
        if !holders.is_wait_notable(facts) {
            return;
        }

        let holder = holders.possible(facts);
        if std::mem::replace(&mut self.awaited, holder) != holder
            && let Some(holder) = holder
        {
            let left_us = holders.left_us(facts.now_us);
            events.push(facts.now_us, Event::AwaitingHolder { holder, left_us });
        }
    }
}

impl Facts<'_> {
    /// Returns a reason if this node is drained, or if a reachable peer already holds the service.
    fn reason_to_start_as_spare(&self) -> Option<SpareReason> {
        if self.mandate.drained {
            return Some(SpareReason::Drained);
        }

        let is_waiting = self.tenure.holders.is_waiting(self);
        let may_serve =
            |beat: &Heartbeat| beat.state.holds_service() && (is_waiting || !beat.is_blocked());
        let (_, beat) = self.peers.reachable(self.now_us).find(|(_, beat)| may_serve(beat))?;
        let is_compatible =
            self.peers.differences(beat).is_empty() || self.peers.can_align_with(beat);
        Some(if is_compatible { SpareReason::PeerServing } else { SpareReason::Refused })
    }

    /// Returns the compatible peers that have also just started, and whether this node outranks all of them.
    fn ready_peers(&self) -> (Partners, bool) {
        let log = self.view.epoch.next();
        let (mut ready, mut first) = (Partners::default(), true);
        for (index, beat) in self.peers.reachable(self.now_us) {
            let compatible = beat.state == NodeState::Starting
                && !beat.is_blocked()
                && self.peers.differences(beat).is_empty();
            let partner = self.partner_at(index, log);
            if let Some(partner) =
                partner.filter(|_| compatible && self.peers.is_fully_reachable(index, self.now_us))
            {
                ready = ready.with(partner);
                let precedes = self.placement.precedes(index);
                let cannot_propose = self.peers[index].faults().has(Test::Register);
                first &=
                    cannot_propose || precedes.unwrap_or_else(|| self.peers.outranks(index, beat));
            }
        }
        (
            self.placement
                .preferred()
                .filter_map(|index| ready.get(index))
                .take(self.placement.max_backups)
                .collect(),
            first,
        )
    }

    /// Returns whether a running peer is of no more use than a dead one.
    fn cannot_serve(&self, index: PeerIndex) -> bool {
        let peer = &self.peers[index];
        peer.is_drained() || peer.is_blocked() || peer.faults().impairment() == Impairment::Total
    }

    /// Returns whether this node has precedence over a peer with which it cannot form a pair.
    fn starts_before(&self, index: PeerIndex, beat: &Heartbeat) -> bool {
        // A peer that cannot start leaves the service to this node, regardless of rank.
        let lacks_register =
            self.peers[index].lacks_register() && !self.health.fitness.own.lacks_register();
        if beat.state != NodeState::Starting
            || beat.is_blocked()
            || lacks_register
            || has_left_the_pair(self.register, &self.peers[index])
        {
            return true;
        }

        // In a pair, a peer with a pending lone start is fencing this node and will serve afterwards.
        if beat.pending && !self.is_binding() {
            return false;
        }

        // A working LAN wins, and then the newer configuration.
        let by_lan =
            (self.health.lan.state != LanState::Silent).cmp(&(beat.lan != LanState::Silent));
        let by_version = self.mandate.fields.version.rank().cmp(&beat.fields.version.rank());
        match by_lan.then(by_version) {
            Ordering::Equal => self.peers.outranks(index, beat),
            order => order.is_gt(),
        }
    }

    /// Returns the peer that is currently forming a pair with this incarnation. Ignores this node's own failed
    /// proposal, and any view that gives it a role that it has since lost, because it no longer has that state.
    fn invitation(&self) -> Option<PeerIndex> {
        let view = self.view;
        let primary = view.primary.filter(|primary| view.has(self.me) && *primary != self.me)?;
        let index = self.peers.index_of(primary.name)?;
        let forming = |beat: &Heartbeat| beat.state == NodeState::Forming && beat.view == *view;
        let beat = self.peers[index].heartbeat().filter(|beat| beat.log.is_some())?;
        (self.peers[index].id() == Some(primary) && forming(beat)).then_some(index)
    }

    /// Becomes the backup of a peer that proposed a view including this incarnation. Both nodes hold the same (empty)
    /// state, because their manifests match and this incarnation has just started.
    pub fn accept_invitation(&self, events: &mut EventQueue) -> Option<Decision> {
        let index = self.invitation()?;
        let beat = self.peers[index].heartbeat()?;
        if !self.peers.differences(beat).is_empty() {
            return Some(Decision::BecomeSpare(SpareReason::Refused));
        }
        Some(self.become_backup(self.partner_at(index, beat.log?)?, events))
    }

    /// Starts serving once all partners report the proposed view, because only then are they able to take over.
    pub fn poll_forming(&self, partners: Partners, events: &mut EventQueue) -> Option<Decision> {
        let acknowledged = |partner: Partner| {
            let peer = &self.peers[partner.index];
            let agrees = peer
                .heartbeat()
                .is_some_and(|beat| beat.state == NodeState::Backup && beat.view == *self.view);
            agrees && !peer.is_silent(self.now_us)
        };
        if partners.iter().all(acknowledged) {
            let epoch = self.view.epoch;
            for partner in partners.iter() {
                events.push(self.now_us, Event::PairFormed { epoch, backup: partner.id.name });
            }
            let serving =
                Serving { backups: partners.since(self.now_us), activity: Activity::Idle };
            return Some(Decision::Enter(Phase::Primary(serving)));
        }

        let failed = |partner: Partner| Some((partner, self.forming_failed(partner)?));
        let (partner, removal) = partners.iter().find_map(failed)?;
        Some(match self.is_binding() {
            // The partner is already in the in-sync set, so removing it requires a register change.
            true => Decision::remove(partners, partner, removal),
            false => Decision::AbandonForming(removal),
        })
    }

    fn forming_failed(&self, partner: Partner) -> Option<Removal> {
        let peer = &self.peers[partner.index];
        let state = peer.heartbeat().map(|beat| beat.state);
        if peer.has_ended(partner.id) {
            Some(Removal::Restarted)
        } else if peer.is_silent(self.now_us) {
            Some(Removal::AllPathsSilent)
        } else if matches!(state, Some(NodeState::Spare | NodeState::Withdrawn)) {
            Some(Removal::Left)
        } else if peer.is_deaf(self.now_us) {
            Some(Removal::LinkSilent)
        } else {
            None
        }
    }
}

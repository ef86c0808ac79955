//! Choosing a role at startup: form a pair with a newly started peer, serve alone, or become a spare.

use std::cmp::Ordering;

use contract::PeerIndex;

use crate::events::{Event, Removal, SpareReason};
use crate::fitness::Test;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;
use crate::status::LanState;

use super::change::Intent;
use super::partners::LostBackups;
use super::{Activity, Member, Partner, Partners, Phase, Serving, context};

/// Several probes fit into the lone-start time, so that a lost one does not start a second primary.
const PROBES_PER_LONE_START: u64 = 4;
const PROBES_PER_COLD_START: u64 = 3;
/// How long another host must have stopped responding for a VIP before a cold start.
/// With many VIPs, the ARP budget allows only one round of probes per second.
const CONFLICT_HOLD_US: u64 = 1_500_000;
/// How long a node waits after the holder timeout, so that a peer that remembers connections starts first.
const SURVIVOR_LEAD_US: u64 = 1_000_000;

impl<R: Register> Member<R> {
    /// Chooses a role for a node without state, or leaves it waiting until that is safe.
    pub(super) fn poll_starting(
        &mut self,
        now_us: u64,
        unpaired_since_us: Option<u64>,
        probe_since_us: u64,
    ) {
        if let Some(reason) = self.reason_to_start_as_spare(now_us) {
            self.become_spare(now_us, reason);
            return;
        }

        if self.mandate.defers_start || self.awaits_other_register() {
            return;
        }
        if self.holders.is_waiting(context!(self, now_us)) {
            self.holders.log_wait(context!(self, now_us), &self.last_poll.report, &mut self.events);
            return;
        }

        let has_given_up = self.holders.has_given_up();
        if self.peers.reachable(now_us).all(|(_, beat)| has_given_up && beat.is_blocked()) {
            let has_waited = has_given_up
                || self.holders.lone_start_elapsed(context!(self, now_us), &self.last_poll.report);
            if has_waited && self.may_cold_start(now_us, probe_since_us) {
                self.propose(now_us, &[], Intent::StartAlone { unpaired_peer: None });
            }
            return;
        }

        // Only the first node proposes the view, but `may_cold_start` keeps all of them probing.
        let (partners, is_first) = self.ready_peers(now_us);
        if !partners.is_empty() {
            if self.may_cold_start(now_us, probe_since_us) && is_first {
                self.propose(now_us, &partners.ids(), Intent::Form(partners));
            }
            return;
        }

        let is_forming = |beat: &Heartbeat| {
            beat.state == NodeState::Forming
                && !beat.is_blocked()
                && self.peers.differences(beat).is_empty()
        };
        // The forming peer's proposal includes this node, or soon will.
        if self.peers.reachable(now_us).any(|(_, beat)| is_forming(beat)) {
            return;
        }

        self.start_unpaired(now_us, unpaired_since_us, probe_since_us);
    }

    /// Returns a reason if this node is drained, or if a reachable peer already holds the service.
    fn reason_to_start_as_spare(&self, now_us: u64) -> Option<SpareReason> {
        if self.mandate.drained {
            return Some(SpareReason::Drained);
        }

        let is_waiting = self.holders.is_waiting(context!(self, now_us));
        let may_serve =
            |beat: &Heartbeat| beat.state.holds_service() && (is_waiting || !beat.is_blocked());
        let (_, beat) = self.peers.reachable(now_us).find(|(_, beat)| may_serve(beat))?;
        let is_compatible =
            self.peers.differences(beat).is_empty() || self.peers.can_align_with(beat);
        Some(if is_compatible { SpareReason::PeerServing } else { SpareReason::Refused })
    }

    /// Continues to probe the VIPs (RFC 5227 2.1), and returns whether they are unused and the backends have been checked.
    pub(super) fn may_cold_start(&mut self, now_us: u64, since_us: u64) -> bool {
        let is_ready = !self.last_poll.report.awaits_checks && !self.last_poll.report.holds_shards;
        let Some(probe_us) = self.config.vip_probe_us else { return is_ready };
        self.vip_probe_since_us = Some(since_us);
        is_ready
            && now_us >= since_us.max(self.peers.stall_end_us()) + probe_us
            && self
                .last_poll
                .report
                .conflict_us
                .is_none_or(|at_us| now_us > at_us + CONFLICT_HOLD_US)
    }

    /// Returns whether probes that have begun continue while a lossy peer comes and goes.
    pub(super) fn keeps_probing_vips(&self, now_us: u64) -> bool {
        matches!(self.phase, Phase::Starting { .. })
            && self.pending_change.is_none()
            && !self.isolation.has_failed()
            && !self.holders.is_waiting(context!(self, now_us))
    }

    /// Returns whether a cold start is waiting for the probes of the VIPs.
    #[must_use]
    pub fn probes_vips(&self) -> bool {
        self.vip_probe_since_us.is_some() && self.state().holds_nothing()
    }

    /// Returns the compatible peers that have also just started, and whether this node outranks all of them.
    fn ready_peers(&self, now_us: u64) -> (Partners, bool) {
        let log = self.register.view().epoch.next();
        let (mut ready, mut first) = (Partners::default(), true);
        for (index, beat) in self.peers.reachable(now_us) {
            let compatible = beat.state == NodeState::Starting
                && !beat.is_blocked()
                && self.peers.differences(beat).is_empty();
            let partner = self.partner_at(index, log, now_us);
            if let Some(partner) =
                partner.filter(|_| compatible && self.peers.is_fully_reachable(index, now_us))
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

    /// Handles startup when peers are reachable, but no pair can be formed with any of them.
    fn start_unpaired(&mut self, now_us: u64, unpaired_since_us: Option<u64>, probe_since_us: u64) {
        let Some(since_us) = unpaired_since_us else {
            self.phase = Phase::Starting { unpaired_since_us: Some(now_us) };
            return;
        };
        self.peers.report_mismatches(now_us, &mut self.events);

        // A peer that appears late, for example over a lossy path, does not start the wait over.
        let is_overdue = now_us > self.role_since_us + self.config.lone_start_us
            && self
                .peers
                .reachable(now_us)
                .all(|(_, beat)| self.peers.differences(beat).is_empty());
        let wait_us = match self.holders.has_given_up() || is_overdue {
            true => SURVIVOR_LEAD_US.min(self.config.lone_start_us),
            false => self.config.lone_start_us,
        };
        let has_precedence =
            self.peers.reachable(now_us).all(|(index, beat)| self.starts_before(index, beat));
        if !has_precedence
            || now_us.saturating_sub(since_us) <= wait_us
            || !self.may_cold_start(now_us, probe_since_us)
        {
            return;
        }
        let Some((index, beat)) = self.peers.reachable(now_us).next() else { return };
        let peer_name = self.peers[index].name;
        let (link_up, lan_up) = self.peers.two_way_paths(index, now_us);
        if self.peers.differences(beat).is_empty() && !(link_up && lan_up) {
            self.events.push(now_us, Event::CannotPair { peer: peer_name, link_up, lan_up });
        }
        self.propose(now_us, &[], Intent::StartAlone { unpaired_peer: Some(peer_name) });
    }

    /// Returns whether this node has precedence over a peer with which it cannot form a pair.
    fn starts_before(&self, index: PeerIndex, beat: &Heartbeat) -> bool {
        // A peer that cannot start leaves the service to this node, regardless of rank.
        let lacks_register =
            self.peers[index].lacks_register() && !self.fitness.own.lacks_register();
        if beat.state != NodeState::Starting
            || beat.is_blocked()
            || lacks_register
            || self.has_left_the_pair(index)
        {
            return true;
        }

        // In a pair, a peer with a pending lone start is fencing this node and will serve afterwards.
        if beat.pending && !self.register.is_binding() {
            return false;
        }

        // A working LAN wins, and then the newer configuration.
        let by_lan = (self.lan.state != LanState::Silent).cmp(&(beat.lan != LanState::Silent));
        let by_version = self.mandate.fields.version.rank().cmp(&beat.fields.version.rank());
        match by_lan.then(by_version) {
            Ordering::Equal => self.peers.outranks(index, beat),
            order => order.is_gt(),
        }
    }

    /// Returns how often to probe the VIPs while the lone-start timer runs. A peer whose heartbeats do not arrive, or
    /// cannot be decrypted, is detected only by these probes.
    pub(super) fn vip_probe_interval_us(&self, now_us: u64) -> Option<u64> {
        if self.probes_vips() {
            return self.config.vip_probe_us.map(|probe_us| probe_us / PROBES_PER_COLD_START);
        }
        let has_no_role = matches!(self.phase, Phase::Starting { .. } | Phase::Spare(_));
        (has_no_role && self.peers.all_are_silent(now_us))
            .then_some(self.config.lone_start_us / PROBES_PER_LONE_START)
    }

    /// Returns the peer that is currently forming a pair with this incarnation. Ignores this node's own failed
    /// proposal, and any view that gives it a role that it has since lost, because it no longer has that state.
    pub(super) fn invitation(&self) -> Option<PeerIndex> {
        let view = self.register.view();
        let primary = view.primary.filter(|primary| view.has(self.me) && *primary != self.me)?;
        let index = self.peers.index_of(primary.name)?;
        let forming = |beat: &Heartbeat| beat.state == NodeState::Forming && beat.view == *view;
        let beat = self.peers[index].heartbeat().filter(|beat| beat.log.is_some())?;
        (self.peers[index].id() == Some(primary) && forming(beat)).then_some(index)
    }

    /// Becomes the backup of a peer that proposed a view including this incarnation. Both nodes hold the same (empty)
    /// state, because their manifests match and this incarnation has just started.
    pub(super) fn join(&mut self, now_us: u64, index: PeerIndex) {
        let Some(beat) = self.peers[index].heartbeat() else { return };
        if !self.peers.differences(beat).is_empty() {
            self.become_spare(now_us, SpareReason::Refused);
            return;
        }
        let log = beat.log.unwrap_or_default();
        let Some(primary) = self.partner_at(index, log, now_us) else { return };
        self.enter(now_us, Phase::Backup(primary));
        let (epoch, primary) = (self.register.view().epoch, primary.id.name);
        self.events.push(now_us, Event::BecameBackup { epoch, primary });
    }

    /// Starts serving once all partners report the proposed view, because only then are they able to take over.
    pub(super) fn poll_forming(&mut self, now_us: u64, partners: Partners) {
        let view = self.register.view();
        let acknowledged = |partner: &Partner| {
            let peer = &self.peers[partner.index];
            let agrees = peer
                .heartbeat()
                .is_some_and(|beat| beat.state == NodeState::Backup && beat.view == *view);
            agrees && !peer.is_silent(now_us)
        };
        if partners.iter().all(|partner| acknowledged(&partner)) {
            let since = |partner| Partner { since_us: now_us, ..partner };
            let backups: Partners = partners.iter().map(since).collect();
            self.enter(now_us, Phase::Primary(Serving { backups, activity: Activity::Idle }));
            let epoch = self.register.view().epoch;
            for partner in backups.iter() {
                self.events.push(now_us, Event::PairFormed { epoch, backup: partner.id.name });
            }
            return;
        }
        let failed = |partner: Partner| Some((partner, self.forming_failed(now_us, partner)?));
        let Some((partner, removal)) = partners.iter().find_map(failed) else { return };
        if self.register.is_binding() {
            // The partner is already in the in-sync set, so removing it requires a register change.
            let others = partners.without(partner).ids();
            self.propose(
                now_us,
                &others,
                Intent::Remove { lost: LostBackups::one(partner, removal) },
            );
            return;
        }
        // The peer may have joined before it became unreachable, and would then serve. Restart the lone-start timer.
        if removal != Removal::Left {
            self.peers.restart_lone_start_timer(now_us);
        }
        self.quarantine = None;
        self.enter(now_us, Phase::Starting { unpaired_since_us: None });
    }

    fn forming_failed(&self, now_us: u64, partner: Partner) -> Option<Removal> {
        let peer = &self.peers[partner.index];
        let state = peer.heartbeat().map(|beat| beat.state);
        if peer.has_ended(partner.id) {
            Some(Removal::Restarted)
        } else if peer.is_silent(now_us) {
            Some(Removal::AllPathsSilent)
        } else if matches!(state, Some(NodeState::Spare | NodeState::Withdrawn)) {
            Some(Removal::Left)
        } else if peer.is_deaf(now_us) {
            Some(Removal::LinkSilent)
        } else {
            None
        }
    }
}

//! From a fresh start to a role: form a pair with a fresh peer, serve alone, or stay spare.

use contract::PeerIndex;

use crate::events::{Event, Removal, SpareReason};
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;

use super::change::Intent;
use super::partners::LostBackups;
use super::{Activity, Member, Partner, Partners, Phase, Serving};

impl<R: Register> Member<R> {
    pub(super) fn poll_starting(&mut self, now_us: u64, unpaired_since_us: Option<u64>) {
        let mut holders =
            self.peers.reachable(now_us).filter(|(_, beat)| beat.state.holds_service());
        let differs = |beat: &Heartbeat| !self.peers.differences(beat).is_empty();
        let holder_differs = holders.next().map(|(_, beat)| differs(beat));
        drop(holders);
        if let Some(differs) = holder_differs {
            let refused = SpareReason::Refused;
            self.become_spare(now_us, if differs { refused } else { SpareReason::PeerServing });
            return;
        }
        if self.last_poll.report.first_group_differs {
            return;
        }
        if self.awaits_holder() {
            self.log_holder(now_us);
            return;
        }
        if self.peers.reachable(now_us).next().is_none() {
            if self.lone_start_elapsed(now_us) {
                self.propose(now_us, &[], Intent::StartAlone { unpaired_peer: None });
            }
            return;
        }
        let (partners, first) = self.ready_peers(now_us);
        if !partners.is_empty() {
            if first {
                self.propose(now_us, &partners.ids(), Intent::Form(partners));
            }
            return;
        }
        let is_forming = |beat: &Heartbeat| {
            beat.state == NodeState::Forming && self.peers.differences(beat).is_empty()
        };
        // Its proposal names us, or soon will.
        if self.peers.reachable(now_us).any(|(_, beat)| is_forming(beat)) {
            return;
        }
        self.start_unpaired(now_us, unpaired_since_us);
    }

    /// The peers that have just started, too, and fit; and whether this node ranks before all.
    fn ready_peers(&self, now_us: u64) -> (Partners, bool) {
        let log = self.register.view().epoch.next();
        let (mut ready, mut first) = (Partners::default(), true);
        for (index, beat) in self.peers.reachable(now_us) {
            let compatible =
                beat.state == NodeState::Starting && self.peers.differences(beat).is_empty();
            let partner = self.partner_at(index, log, now_us);
            if let Some(partner) =
                partner.filter(|_| compatible && self.peers.is_fully_reachable(index, now_us))
            {
                ready = ready.with(partner);
                first &= self.wins_startup(index, beat);
            }
        }
        (
            self.preferred()
                .filter_map(|index| ready.get(index))
                .take(self.max_backups())
                .collect(),
            first,
        )
    }

    /// Peers are heard, and with none of them a pair can be formed.
    fn start_unpaired(&mut self, now_us: u64, unpaired_since_us: Option<u64>) {
        let Some(since_us) = unpaired_since_us else {
            self.phase = Phase::Starting { unpaired_since_us: Some(now_us) };
            return;
        };
        self.peers.report_mismatches(now_us, &mut self.events);
        // A peer that is spare for good leaves the service to us, whatever our rank.
        let has_precedence = |index, beat: &Heartbeat| {
            // In a pair, a peer with a pending lone start is fencing this node, and serves afterwards.
            let is_fencing = beat.pending && !self.register.is_binding();
            beat.state != NodeState::Starting || self.peers.outranks(index, beat) && !is_fencing
        };
        let has_precedence =
            self.peers.reachable(now_us).all(|(index, beat)| has_precedence(index, beat));
        if !has_precedence || now_us.saturating_sub(since_us) <= self.config.lone_start_us {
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

    /// Nothing of any peer was heard for the lone-start time.
    pub(super) fn lone_start_elapsed(&self, now_us: u64) -> bool {
        let served_us = self.last_poll.report.served_elsewhere_us.unwrap_or(0);
        let since_us = self.peers.alone_since_us().max(served_us);
        let for_us = now_us.saturating_sub(since_us);
        self.peers.all_are_silent(now_us) && for_us > self.config.lone_start_us
    }

    /// Whether no node holds the connections, so a spare may serve new ones. A binding register proves that; a pair
    /// relies on silence.
    pub(super) fn may_start_fresh(&self, now_us: u64) -> bool {
        let is_authoritative = self.register.is_binding() && self.register.view().primary.is_some();
        let no_holder = match is_authoritative {
            true => self.possible_holder().is_none(),
            false => self.lone_start_elapsed(now_us) || self.all_have_just_started(now_us),
        };
        no_holder && !self.drained
    }

    /// All peers are heard, and each is a fresh run that holds nothing. So the state is gone, and the
    /// nodes can form a pair at once.
    fn all_have_just_started(&self, now_us: u64) -> bool {
        let fresh = |beat: &Heartbeat| beat.state == NodeState::Starting && !beat.pending;
        self.peers.reachable(now_us).filter(|(_, beat)| fresh(beat)).count()
            == self.peers.iter().count()
    }

    /// A spare begins as if it had just been started.
    pub(super) fn start_fresh(&mut self, now_us: u64) {
        let epoch = self.register.view().epoch;
        // A reachable peer may have the old view, which would supersede a view of a lower epoch.
        if self.peers.all_are_silent(now_us) {
            self.register.reset();
        }
        self.peers.clear_refusals();
        self.enter(now_us, Phase::Starting { unpaired_since_us: None });
        self.events.push(now_us, Event::FreshStart { epoch });
    }

    /// The peer that is forming a pair with this run now. A view for a role that this run has since lost is no
    /// invitation, since the state is gone. Nor is this node's own failed proposal.
    pub(super) fn invitation(&self) -> Option<PeerIndex> {
        let view = self.register.view();
        let primary = view.primary.filter(|primary| view.has(self.me) && *primary != self.me)?;
        let index = self.peers.index_of(primary.name)?;
        let forming = |beat: &Heartbeat| beat.state == NodeState::Forming && beat.view == *view;
        let beat = self.peers[index].heartbeat().filter(|beat| beat.log.is_some())?;
        (self.peers[index].id() == Some(primary) && forming(beat)).then_some(index)
    }

    /// The peer proposed a view with this run in it. That both hold the same (empty) state is
    /// proven by their manifests and by this run having just started.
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

    /// The proposer serves only after its peers report the same view: from then on they can take over.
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
            // It is in the in-sync set already: it takes a change to leave it out.
            let others = partners.without(partner).ids();
            self.propose(
                now_us,
                &others,
                Intent::Remove { lost: LostBackups::one(partner, removal) },
            );
            return;
        }
        // The peer may have joined before it fell silent, and then serves: listen afresh.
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
        } else {
            None
        }
    }
}

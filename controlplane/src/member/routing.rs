//! Routed mode: which nodes announce the VIPs, and which may forward from their own copy of the state.
//!
//! A node forwards under a *lease*, which every other member of its view must keep granting, because any of them could
//! become a primary without it. The lease outlasts the detection of a failure and the change of the view, so the
//! surviving nodes never pause. It therefore also outlasts the removal of an isolated node.
//!
//! That node's outdated translations can do harm only once a port is reused or a new writer is chosen, and both begin
//! with a SYN to a backend. So the primary serves the open connections immediately, but holds those SYNs until each
//! node outside its view has given up its lease, or the lease has expired.
//!
//! A lease starts at a timestamp that the grant echoes, so delays only shorten it. The clocks need not agree, but must
//! run at about the same rate. Any node may be suspected at any moment, so no rule relies on the failure detector.

use contract::{Directive, Epoch, MAX_PEERS, PeerIndex, Role, Routed};

use crate::config::MemberConfig;
use crate::fields::RoutingState;
use crate::fitness::Impairment;
use crate::identity::NodeId;
use crate::node_state::NodeState;
use crate::peers::{Peer, Peers};
use crate::register::View;
use crate::role_command::RoleCommandError;

use super::uplink::{Rank, Uplink, announcing};

/// A peer's lease is assumed to be longer by this fraction, to allow for clock drift and for queued packets.
const MARGIN_DIVISOR: u64 = 16;
/// How long a new BGP session may take to deliver its routes, as a multiple of the time for a withdrawal.
const OVERLAP_FACTOR: u64 = 3;

#[derive(Debug, Default)]
pub(crate) struct Routing {
    pub uplink: Uplink,
    lease_us: u64,
    withdrawal_us: u64,
    peers: [PeerLease; MAX_PEERS],
    /// The end of this node's lease, or 0 if it has none.
    forwards_until_us: u64,
    /// The end of the earliest grant, or `None` if the view has no other member.
    granted_until_us: Option<u64>,
    attracts_until_us: u64,
    /// A primary that was the only node with a route keeps it until then, because its successor's may be late.
    bridges_until_us: u64,
    /// A node that had the only session keeps its route until then, which also spans a takeover.
    overlaps_until_us: u64,
    may_leave: bool,
    was_joining: bool,
    /// Grants from earlier epochs are void, because the peers may have learned that this node had no lease then.
    member_since: Epoch,
    epoch: Epoch,
    state: RoutingState,
}

#[derive(Debug, Clone, Copy, Default)]
struct PeerLease {
    /// The time until which the peer lets this node forward.
    granted_until_us: u64,
    /// The time until which the peer may be forwarding.
    forwards_until_us: u64,
    is_renewed: bool,
}

/// The facts about a member that its directive lacks.
pub(super) struct Situation<'a> {
    pub view: &'a View,
    pub proposed: Option<&'a View>,
    pub is_drained: bool,
    pub impairment: Impairment,
    pub kernel_forwards: bool,
}

impl Situation<'_> {
    /// Returns the nodes that may be in sync, since the proposal may have been accepted already.
    fn members(&self) -> impl Iterator<Item = NodeId> {
        [self.view].into_iter().chain(self.proposed).flat_map(|view| view.in_sync.iter().copied())
    }

    fn includes(&self, peer: &Peer) -> bool {
        peer.id().is_some_and(|id| self.view.has(id))
    }
}

impl Routing {
    /// Returns `None` in the other ingress modes.
    pub fn new(config: &MemberConfig) -> Option<Routing> {
        let (lease_us, withdrawal_us) = (config.forwarding_lease_us(), config.withdrawal_us?);
        Some(Routing { lease_us, withdrawal_us, ..Routing::default() })
    }

    pub fn forwards_until_us(&self) -> u64 {
        self.forwards_until_us
    }

    /// Returns whether a drained primary has withdrawn its route, or cannot do so because no other node has one.
    pub fn may_leave(&self) -> bool {
        self.may_leave
    }

    /// Refuses a drain that would take the last route to a VIP from the router.
    pub fn can_withdraw(&self, now_us: u64, peers: &Peers) -> Result<(), RoleCommandError> {
        let dependent = self.uplink.dependent_peer(now_us, peers).filter(|_| self.state.announces);
        dependent.map_or(Ok(()), |peer| Err(RoleCommandError::LastRoute { peer }))
    }

    pub fn state_for(&self, peer: PeerIndex) -> RoutingState {
        RoutingState { grants: self.peers[peer.as_usize()].is_renewed, ..self.state }
    }

    /// Returns the names of the nodes that are known to announce the VIPs.
    pub fn announcers(&self, now_us: u64, peers: &Peers) -> Vec<String> {
        let own = self.state.announces.then_some((peers.identity().name, self.state));
        let all = announcing(now_us, peers).map(|peer| (peer.name, peer.routing())).chain(own);
        let connected = all.filter(|(_, state)| !self.uplink.is_cut_off(state.sessions));
        let mut names = Vec::from_iter(connected.map(|(name, _)| name.to_string()));
        names.sort();
        names
    }

    pub fn next_deadline_us(&self, now_us: u64) -> u64 {
        let ends =
            self.peers.iter().map(|peer| peer.forwards_until_us).chain([self.forwards_until_us]);
        ends.filter(|at_us| *at_us > now_us).min().unwrap_or(u64::MAX)
    }

    /// Completes a directive. This must precede the heartbeats, because it accounts for the leases that they grant.
    pub(super) fn update(
        &mut self,
        now_us: u64,
        situation: &Situation<'_>,
        peers: &mut Peers,
        directive: &mut Directive,
    ) {
        let is_primary = matches!(directive.role, Role::Primary(_));
        let awaits_lease = self.grant(now_us, situation, peers, directive.role == Role::Joining);
        self.forwards_until_us = self.lease_end_us(now_us, directive);
        let has_lease = self.forwards_until_us > 0;
        let forwards = has_lease || situation.kernel_forwards;
        let passes_to = serving_peer(now_us, peers).filter(|_| !is_primary);

        let is_needed = is_primary && self.uplink.is_needed(now_us, peers);
        if has_lease {
            self.bridges_until_us = if is_needed { now_us + self.withdrawal_us } else { 0 };
        }

        // A fit node with a lease announces the VIPs. An unfit or drained one does so only if the
        // router depends on its route, as does a node that stands in for the primary.
        let Situation { is_drained, impairment, .. } = *situation;
        let rank =
            Rank { is_drained, lacks_lease: !forwards, impairment, name: peers.identity().name };
        let primary = passes_to.map(|index| &peers[index]);
        let is_willing = impairment == Impairment::None && !is_drained;
        let is_wanted = (has_lease && (is_willing || is_needed))
            || primary.is_some_and(|primary| self.uplink.stands_in(now_us, peers, primary, rank));

        // The router's only route is kept for longer, because its replacement may be late.
        if is_wanted && self.uplink.is_sole(now_us, peers, primary) {
            self.overlaps_until_us = now_us + OVERLAP_FACTOR * self.withdrawal_us;
        }
        let overlaps = now_us < self.overlaps_until_us;
        let bridges = directive.role == Role::Spare && now_us < self.bridges_until_us;
        let announces = is_wanted || overlaps || bridges;

        // Packets keep arriving until the router has processed the withdrawal.
        if announces {
            self.attracts_until_us = now_us + self.withdrawal_us;
        }
        let attracts = now_us < self.attracts_until_us;
        self.may_leave = is_needed || !attracts;

        let accepts = attracts || has_lease || passes_to.is_some();
        directive.routed =
            Some(Routed { accepts, announces, passes_to, holds_syns: is_primary && awaits_lease });

        let sessions = self.uplink.sessions;
        let state =
            RoutingState { grants: false, forwards, announces, attracts, awaits_lease, sessions };
        if self.state != state || self.epoch != situation.view.epoch {
            self.state = state;
            self.epoch = situation.view.epoch;
            peers.expedite_heartbeat(now_us);
        }
    }

    /// Updates the peers' leases. Returns whether a node outside the view may have one.
    fn grant(
        &mut self,
        now_us: u64,
        situation: &Situation<'_>,
        peers: &Peers,
        is_joining: bool,
    ) -> bool {
        let (view, length_us) = (situation.view, self.lease_us + self.lease_us / MARGIN_DIVISOR);
        // A new member waits for all leases that began before it joined, so none may begin later without its grant.
        let is_new = std::mem::replace(&mut self.was_joining, is_joining) || is_joining;
        let adds_member = situation.members().any(|node| !view.has(node));
        let have_all_ended = peers.iter().any(|peer| {
            let agrees = peer
                .heartbeat()
                .is_some_and(|beat| beat.view == *view && beat.state.holds_service());
            agrees && peer.routing().forwards && !peer.routing().awaits_lease
        });
        let mut awaits_lease = false;
        for (lease, peer) in self.peers.iter_mut().zip(peers.iter()) {
            lease.is_renewed = situation.includes(peer) && !adds_member;
            let since_us =
                is_new.then_some(now_us).or(peer.last_seen_us().filter(|_| lease.is_renewed));
            lease.forwards_until_us =
                lease.forwards_until_us.max(since_us.map_or(0, |since_us| since_us + length_us));
            if view.in_sync.iter().any(|node| node.name == peer.name) {
                continue;
            }
            let has_left = peer
                .heartbeat()
                .is_some_and(|beat| beat.view.epoch >= view.epoch && !beat.state.holds_service());
            if have_all_ended || has_left && !peer.routing().forwards {
                lease.forwards_until_us = 0;
            }
            awaits_lease |= now_us < lease.forwards_until_us;
        }
        awaits_lease
    }

    /// Collects the peers' grants. This must precede [`Self::lacks_grant`] and [`Self::update`].
    pub(super) fn collect_grants(&mut self, now_us: u64, situation: &Situation<'_>, peers: &Peers) {
        self.member_since = self.member_since.min(situation.view.epoch);
        if !situation.view.has(peers.identity().id()) {
            self.member_since = situation.view.epoch.next();
            self.peers.iter_mut().for_each(|lease| lease.granted_until_us = 0);
        }
        for (lease, peer) in self.peers.iter_mut().zip(peers.iter()) {
            // A restarted peer cannot know what its previous incarnation has done.
            let has_restarted =
                situation.members().any(|node| node.name == peer.name && peer.has_ended(node));
            if let Some(beat) = peer.heartbeat().filter(|_| peer.routing().grants && !has_restarted)
                && beat.view.epoch >= self.member_since
            {
                lease.granted_until_us = beat.echo_sent_us.min(now_us) + self.lease_us;
            }
        }
        let others = situation.members().filter(|node| *node != peers.identity().id());
        let grants = others.map(|node| {
            peers
                .index_of(node.name)
                .map_or(0, |index| self.peers[index.as_usize()].granted_until_us)
        });
        self.granted_until_us = grants.min();
    }

    pub(super) fn lacks_grant(&self, now_us: u64) -> bool {
        self.granted_until_us.is_some_and(|until_us| now_us >= until_us)
    }

    /// Returns the end of this node's lease, or 0 if it has none.
    fn lease_end_us(&self, now_us: u64, directive: &Directive) -> u64 {
        let until_us =
            self.granted_until_us.or((!directive.silent).then_some(now_us + self.lease_us));
        let holds_state = matches!(directive.role, Role::Primary(_) | Role::Backup);
        until_us.filter(|until_us| holds_state && now_us < *until_us).unwrap_or(0)
    }
}

/// Returns the newest primary, if it accepts passed packets.
fn serving_peer(now_us: u64, peers: &Peers) -> Option<PeerIndex> {
    let primaries = peers.reachable(now_us).filter(|(_, beat)| beat.state == NodeState::Primary);
    let (index, beat) = primaries.max_by_key(|(_, beat)| beat.view.epoch)?;
    beat.fields.routing.map(|_| index)
}

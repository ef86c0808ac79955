//! Group placement: which nodes replicate a group, and which of them is its primary.
//!
//! Nodes are ordered by name. Each group rotates that order by one more node; the first node is the group's *home*. If
//! `copies` is set, a primary admits only that many nodes, in this order, and the others are standbys.
//!
//! A group moves automatically only toward its home node, so it cannot cycle between nodes. If it keeps leaving its
//! home node again, the delay doubles with each attempt.

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, PeerIndex};

use crate::config::MemberConfig;
use crate::events::{Event, EventQueue};
use crate::identity::{Identity, NodeName};
use crate::message::Heartbeat;
use crate::node_state::NodeState;

use super::timing::LOSSLESS_US;
use super::{Facts, Partner, Partners, Phase, Serving};

/// Maximum number of times that the delay doubles.
const MAX_DOUBLINGS: u32 = 6;

/// Tracks a primary's attempts to move the group back to its home node.
#[derive(Debug, Default)]
pub(super) struct Failback {
    /// When the home node was last unable to serve, or when the last switchover to it started.
    wait_since_us: u64,
    attempts: u32,
    attempted_us: u64,
}

/// The order of the nodes in one group.
#[derive(Debug)]
pub(super) struct Placement {
    /// The peers in the order in which they are chosen as backups.
    order: ArrayVec<PeerIndex, MAX_PEERS>,
    /// The number of peers that precede this node.
    position: usize,
    /// `None` if the cluster has only one group.
    pub home: Option<NodeName>,
    pub max_backups: usize,
}

impl Placement {
    pub fn new(identity: &Identity, config: &MemberConfig) -> Placement {
        let mut names = Vec::from_iter(identity.peers.iter().copied().chain([identity.name]));
        names.sort_unstable();
        names.rotate_left(usize::from(config.group) % (identity.peers.len() + 1));
        let position = |name: NodeName| names.iter().take_while(|other| **other != name).count();
        let mut order: ArrayVec<_, MAX_PEERS> =
            PeerIndex::all().take(identity.peers.len()).collect();
        let home = (config.groups > 1).then_some(names[0]);
        if home.is_some() {
            order.sort_unstable_by_key(|index| position(identity.peers[index.as_usize()]));
        }
        let max_backups =
            config.copies.map_or(MAX_PEERS, |copies| usize::from(copies).saturating_sub(1));
        Placement { order, position: position(identity.name), home, max_backups }
    }

    pub fn preferred(&self) -> impl Iterator<Item = PeerIndex> {
        self.order.iter().copied()
    }

    /// Returns whether this node comes before the peer, or `None` if the cluster has only one group.
    pub fn precedes(&self, index: PeerIndex) -> Option<bool> {
        self.home.map(|_| self.order[self.position..].contains(&index))
    }
}

impl Failback {
    /// Returns the home node once it has been healthy for long enough to switch over to it.
    pub fn poll(
        &mut self,
        facts: &Facts<'_>,
        serving: Serving,
        events: &mut EventQueue,
    ) -> Option<Partner> {
        let (after_us, name) = (facts.config.home_after_us?, facts.placement.home?);
        let home = serving.backups.iter().find(|backup| backup.id.name == name)?;
        let (now_us, peer) = (facts.now_us, &facts.peers[home.index]);

        let is_eligible =
            |beat: &Heartbeat| beat.state == NodeState::Backup && !beat.silent && !beat.drained;
        let is_healthy = peer.heartbeat().is_some_and(is_eligible)
            && peer.faults().impairment() <= facts.health.impairment()
            && !peer.lacks_register()
            && !peer.restart_stage(now_us).is_leaving()
            && facts.peers.is_fully_reachable(home.index, now_us);
        if !is_healthy || facts.is_quarantined() {
            self.wait_since_us = now_us;
        }
        if now_us.saturating_sub(self.attempted_us) > after_us << (self.attempts + 3) {
            self.attempts = 0;
        }
        if now_us.saturating_sub(self.wait_since_us.max(home.since_us)) <= after_us << self.attempts
        {
            return None;
        }

        // The home node may be about to fail the test for packet loss.
        if peer.lan_loss_us().is_some_and(|at_us| now_us < at_us + LOSSLESS_US) {
            return None;
        }

        *self = Failback {
            wait_since_us: now_us,
            attempts: MAX_DOUBLINGS.min(self.attempts + 1),
            attempted_us: now_us,
        };
        events.push(now_us, Event::ReturningHome { to: name });
        Some(home)
    }
}

impl Facts<'_> {
    /// Returns whether the `copies` limit allows the peer to join. A successor can always join, because the
    /// switchover to it removes the other backups. That is the home node, or the only one that is fitter than this node.
    pub fn has_capacity_for(&self, index: PeerIndex, backups: Partners) -> bool {
        let is_home = self.config.home_after_us.is_some()
            && self.placement.home == Some(self.peers[index].name);
        let own = self.health.impairment();
        let is_fitter = |index: PeerIndex| self.peers[index].faults().impairment() < own;

        backups.iter().count() < self.placement.max_backups
            || is_home
            || is_fitter(index) && !backups.iter().any(|backup| is_fitter(backup.index))
            || self.mandate.successor_at(index).is_some()
    }

    /// Returns whether this node is spare only because the group already has enough copies.
    pub fn is_standby(&self) -> bool {
        let is_compatible_primary = |(_, beat): (_, &Heartbeat)| {
            beat.state == NodeState::Primary && self.peers.differences(beat).is_empty()
        };
        let view = self.view;
        let is_full =
            self.config.copies.is_some() && view.in_sync.len() > self.placement.max_backups;
        let is_listed = view.in_sync.iter().any(|node| node.name == self.me.name);
        matches!(self.phase, Phase::Spare(_))
            && is_full
            && !is_listed
            && !self.mandate.drained
            && self.peers.reachable(self.now_us).any(is_compatible_primary)
    }

    /// Returns the value for [`Directive::primary`](contract::Directive::primary), preferring the newest view.
    pub fn serving_peer(&self, previous: Option<PeerIndex>) -> Option<PeerIndex> {
        if self.placement.home.is_none() || matches!(self.phase, Phase::Primary(_)) {
            return None;
        }
        let primaries =
            self.peers.reachable(self.now_us).filter(|(_, beat)| beat.state == NodeState::Primary);
        let newest = primaries.max_by_key(|(_, beat)| beat.view.epoch).map(|(index, _)| index);
        // During a switchover there is briefly no primary. Keep forwarding to the previous one, which buffers the
        // traffic.
        newest.or(previous)
    }
}

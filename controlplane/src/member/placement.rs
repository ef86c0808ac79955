//! Group placement: which nodes replicate a group, and which of them is its primary.
//!
//! Nodes are ordered by name. Each group rotates that order by one more node; the first node is the group's *home*. If
//! `copies` is set, a primary admits only that many nodes, in this order, and the others are standbys.
//!
//! A group moves automatically only toward its home node, so it cannot cycle between nodes. If it keeps leaving its
//! home node again, the delay doubles with each attempt.

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, PeerIndex};

use crate::events::Event;
use crate::identity::NodeName;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;
use crate::status::SwitchoverBy;

use super::{Member, Partners, Phase, Serving};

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

impl<R: Register> Member<R> {
    fn has_groups(&self) -> bool {
        self.config.groups > 1
    }

    fn names(&self) -> impl Iterator<Item = NodeName> {
        self.peers.iter().map(|peer| peer.name).chain([self.me.name])
    }

    /// Returns a node's position in this group's order. The home node is at position 0.
    fn position(&self, name: NodeName) -> usize {
        let (nodes, before) =
            (self.names().count(), self.names().filter(|other| *other < name).count());
        (before + nodes - usize::from(self.config.group) % nodes) % nodes
    }

    /// Returns the group's home node, or `None` if the cluster has only one group.
    pub(super) fn home(&self) -> Option<NodeName> {
        self.names().find(|name| self.has_groups() && self.position(*name) == 0)
    }

    /// Returns whether this node becomes primary if it starts at the same time as the peer.
    pub(super) fn wins_startup(&self, index: PeerIndex, beat: &Heartbeat) -> bool {
        match self.has_groups() {
            true => self.position(self.me.name) < self.position(self.peers[index].name),
            false => self.peers.outranks(index, beat),
        }
    }

    /// Returns the peers in the order in which they are chosen as backups.
    pub(super) fn preferred(&self) -> impl Iterator<Item = PeerIndex> {
        let mut indices: ArrayVec<_, MAX_PEERS> = self.peers.indices().collect();
        if self.has_groups() {
            indices.sort_unstable_by_key(|index| self.position(self.peers[*index].name));
        }
        indices.into_iter()
    }

    pub(super) fn max_backups(&self) -> usize {
        self.config.copies.map_or(MAX_PEERS, |copies| usize::from(copies).saturating_sub(1))
    }

    /// Returns whether the `copies` limit allows the peer to join. With failback enabled, the home node can always
    /// join, because the switchover to it removes the other backups.
    pub(super) fn has_capacity_for(&self, index: PeerIndex, backups: Partners) -> bool {
        let is_home =
            self.config.home_after_us.is_some() && self.home() == Some(self.peers[index].name);
        backups.iter().count() < self.max_backups()
            || is_home
            || self.last_poll.report.yields_to == Some(index)
    }

    /// Returns whether this node is spare only because the group already has enough copies.
    pub(super) fn is_standby(&self, now_us: u64) -> bool {
        let is_compatible_primary = |(_, beat): (_, &Heartbeat)| {
            beat.state == NodeState::Primary && self.peers.differences(beat).is_empty()
        };
        let view = self.register.view();
        let is_full = self.config.copies.is_some() && view.in_sync.len() > self.max_backups();
        let is_listed = view.in_sync.iter().any(|node| node.name == self.me.name);
        matches!(self.phase, Phase::Spare(_))
            && is_full
            && !is_listed
            && !self.drained
            && self.peers.reachable(now_us).any(is_compatible_primary)
    }

    /// Starts a switchover to the home node once it has been healthy for long enough. Returns whether it started one.
    pub(super) fn try_failback(&mut self, now_us: u64, serving: Serving) -> bool {
        let (Some(after_us), Some(name)) = (self.config.home_after_us, self.home()) else {
            return false;
        };
        let Some(home) = serving.backups.iter().find(|backup| backup.id.name == name) else {
            return false;
        };
        let is_eligible =
            |beat: &Heartbeat| beat.state == NodeState::Backup && !beat.silent && !beat.drained;
        let is_healthy = self.peers[home.index].heartbeat().is_some_and(is_eligible)
            && self.peers.is_fully_reachable(home.index, now_us);
        let failback = &mut self.switchovers.failback;
        if !is_healthy || self.quarantine.is_some() {
            failback.wait_since_us = now_us;
        }
        if now_us.saturating_sub(failback.attempted_us) > after_us << (failback.attempts + 3) {
            failback.attempts = 0;
        }
        if now_us.saturating_sub(failback.wait_since_us.max(home.since_us))
            <= after_us << failback.attempts
        {
            return false;
        }
        *failback = Failback {
            wait_since_us: now_us,
            attempts: MAX_DOUBLINGS.min(failback.attempts + 1),
            attempted_us: now_us,
        };
        self.events.push(now_us, Event::ReturningHome { to: name });
        self.start_switchover(now_us, serving, home, SwitchoverBy::Log);
        true
    }

    /// Returns the value for [`Directive::primary`](contract::Directive::primary), preferring the newest view.
    pub(super) fn serving_peer(&self, now_us: u64) -> Option<PeerIndex> {
        if !self.has_groups() || matches!(self.phase, Phase::Primary(_)) {
            return None;
        }
        let primaries =
            self.peers.reachable(now_us).filter(|(_, beat)| beat.state == NodeState::Primary);
        let newest = primaries.max_by_key(|(_, beat)| beat.view.epoch).map(|(index, _)| index);
        // During a switchover there is briefly no primary. Keep forwarding to the previous one, which buffers the
        // traffic.
        newest.or(self.last_poll.directive.primary)
    }

    /// Returns the value for [`Directive::differs`](contract::Directive::differs).
    pub(super) fn differs_from_a_peer(&self, now_us: u64) -> bool {
        self.has_groups()
            && !self.state().holds_service()
            && self
                .peers
                .reachable(now_us)
                .any(|(_, beat)| !self.peers.differences(beat).is_empty())
    }
}

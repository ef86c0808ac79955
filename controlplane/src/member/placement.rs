//! Which nodes hold a group, and which of them serves it.
//!
//! The nodes stand in the order of their names. Each group begins that order one node further on, at its *home*.
//! With `copies` a primary admits only so many nodes, in that order; the others stand by.
//!
//! A group moves by itself only towards its home, so it cannot go round in a circle. If it keeps coming back, each
//! attempt waits twice as long as the one before.

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, PeerIndex};

use crate::events::Event;
use crate::identity::NodeName;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::Register;
use crate::status::SwitchoverBy;

use super::{Member, Partners, Phase, Serving};

/// The wait doubles so often at most.
const MAX_DOUBLINGS: u32 = 6;

/// A primary's attempts to give the group to its home.
#[derive(Debug, Default)]
pub(super) struct Failback {
    /// When the home was last unfit to serve, or was last given the group.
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

    /// A node's position in this group's order; 0 is the home.
    fn position(&self, name: NodeName) -> usize {
        let (nodes, before) =
            (self.names().count(), self.names().filter(|other| *other < name).count());
        (before + nodes - usize::from(self.config.group) % nodes) % nodes
    }

    /// A single group has no home.
    pub(super) fn home(&self) -> Option<NodeName> {
        self.names().find(|name| self.has_groups() && self.position(*name) == 0)
    }

    /// Whether this node becomes primary if it starts together with that peer.
    pub(super) fn wins_startup(&self, index: PeerIndex, beat: &Heartbeat) -> bool {
        match self.has_groups() {
            true => self.position(self.me.name) < self.position(self.peers[index].name),
            false => self.peers.outranks(index, beat),
        }
    }

    /// The peers, in the order in which they become backups.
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

    /// Whether that peer may join. The home may always: the switchover to it removes the other backups.
    pub(super) fn has_capacity_for(&self, index: PeerIndex, backups: Partners) -> bool {
        let is_home =
            self.config.home_after_us.is_some() && self.home() == Some(self.peers[index].name);
        backups.iter().count() < self.max_backups() || is_home
    }

    /// Whether this node is spare only because the group has all its copies.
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

    /// Begins the switchover to the home, once that has been fit for long enough. True: it began.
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

    /// See [`Directive::primary`](contract::Directive::primary). The one in the newest view counts.
    pub(super) fn serving_peer(&self, now_us: u64) -> Option<PeerIndex> {
        if !self.has_groups() || matches!(self.phase, Phase::Primary(_)) {
            return None;
        }
        let primaries =
            self.peers.reachable(now_us).filter(|(_, beat)| beat.state == NodeState::Primary);
        let newest = primaries.max_by_key(|(_, beat)| beat.view.epoch).map(|(index, _)| index);
        // In a switchover nobody calls itself primary for a moment. The one before keeps what comes.
        newest.or(self.last_poll.directive.primary)
    }

    /// See [`Directive::differs`](contract::Directive::differs).
    pub(super) fn differs_from_a_peer(&self, now_us: u64) -> bool {
        self.has_groups()
            && !self.state().holds_service()
            && self
                .peers
                .reachable(now_us)
                .any(|(_, beat)| !self.peers.differences(beat).is_empty())
    }
}

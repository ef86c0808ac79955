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
const DOUBLINGS: u32 = 6;

/// A primary's attempts to give the group to its home.
#[derive(Debug, Default)]
pub(super) struct Homing {
    /// When the home was last unfit to serve, or was last given the group.
    unfit_us: u64,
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
    pub(super) fn starts_before(&self, at: PeerIndex, beat: &Heartbeat) -> bool {
        match self.has_groups() {
            true => self.position(self.me.name) < self.position(self.peers[at].name),
            false => self.peers.outranks(at, beat),
        }
    }

    /// The peers, in the order in which they become backups.
    pub(super) fn preferred(&self) -> impl Iterator<Item = PeerIndex> {
        let mut places: ArrayVec<_, MAX_PEERS> = self.peers.places().collect();
        if self.has_groups() {
            places.sort_unstable_by_key(|at| self.position(self.peers[*at].name));
        }
        places.into_iter()
    }

    pub(super) fn most_backups(&self) -> usize {
        self.config.copies.map_or(MAX_PEERS, |copies| usize::from(copies).saturating_sub(1))
    }

    /// Whether that peer may join. The home may always: the switchover to it removes the other backups.
    pub(super) fn has_room_for(&self, at: PeerIndex, backups: Partners) -> bool {
        let comes_home =
            self.config.home_after_us.is_some() && self.home() == Some(self.peers[at].name);
        backups.iter().count() < self.most_backups() || comes_home
    }

    /// Whether this node is spare only because the group has all its copies.
    pub(super) fn is_standby(&self, now_us: u64) -> bool {
        let fits = |(_, beat): (_, &Heartbeat)| {
            beat.state == NodeState::Primary && self.peers.differences(beat).is_empty()
        };
        let view = self.register.view();
        let is_full = self.config.copies.is_some() && view.in_sync.len() > self.most_backups();
        let is_missed = view.in_sync.iter().any(|node| node.name == self.me.name);
        matches!(self.phase, Phase::Spare(_))
            && is_full
            && !is_missed
            && !self.drained
            && self.peers.heard(now_us).any(fits)
    }

    /// Begins the switchover to the home, once that has been fit for long enough. True: it began.
    pub(super) fn go_home(&mut self, now_us: u64, serving: Serving) -> bool {
        let (Some(after_us), Some(name)) = (self.config.home_after_us, self.home()) else {
            return false;
        };
        let Some(home) = serving.backups.iter().find(|backup| backup.id.name == name) else {
            return false;
        };
        let is_able =
            |beat: &Heartbeat| beat.state == NodeState::Backup && !beat.silent && !beat.drained;
        let is_fit = self.peers[home.at].heartbeat().is_some_and(is_able)
            && self.peers.is_well_heard(home.at, now_us);
        let homing = &mut self.switchovers.homing;
        if !is_fit || self.doubt.is_some() {
            homing.unfit_us = now_us;
        }
        if now_us.saturating_sub(homing.attempted_us) > after_us << (homing.attempts + 3) {
            homing.attempts = 0;
        }
        if now_us.saturating_sub(homing.unfit_us.max(home.since_us)) <= after_us << homing.attempts
        {
            return false;
        }
        *homing = Homing {
            unfit_us: now_us,
            attempts: DOUBLINGS.min(homing.attempts + 1),
            attempted_us: now_us,
        };
        self.events.push(now_us, Event::GoesHome { to: name });
        self.give_away(now_us, serving, home, SwitchoverBy::Log);
        true
    }

    /// See [`Directive::primary`](contract::Directive::primary). The one in the newest view counts.
    pub(super) fn serving_peer(&self, now_us: u64) -> Option<PeerIndex> {
        if !self.has_groups() || matches!(self.phase, Phase::Primary(_)) {
            return None;
        }
        let primaries =
            self.peers.heard(now_us).filter(|(_, beat)| beat.state == NodeState::Primary);
        let newest = primaries.max_by_key(|(_, beat)| beat.view.epoch).map(|(at, _)| at);
        // In a switchover nobody calls itself primary for a moment. The one before keeps what comes.
        newest.or(self.last_poll.directive.primary)
    }

    /// See [`Directive::differs`](contract::Directive::differs).
    pub(super) fn differs_from_a_peer(&self, now_us: u64) -> bool {
        self.has_groups()
            && !self.state().holds_service()
            && self.peers.heard(now_us).any(|(_, beat)| !self.peers.differences(beat).is_empty())
    }
}

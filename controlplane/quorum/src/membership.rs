//! Decides when to create a register, and when to replace a voter.
//!
//! A Raft ID belongs to a state file, not to a name. A voter that starts without its file is *blank*, and has a new
//! random ID, so it cannot contradict the votes of its predecessor. Voters announce their IDs to each other:
//!
//! - If an ID is not in the roster, the leader removes the previous ID of that name, and then adds the new one. Each
//!   step follows from the roster and the announcements, so any leader continues an interrupted replacement.
//! - If all voters are blank, the one whose name sorts first creates the register. A majority is not enough, because
//!   an unreachable voter could belong to a cluster that is serving, unless an operator rules that out with `--init`.
//!   Voters with `--init` can create two registers, but only one gets a majority. The other's creator
//!   [discards](crate::recovery) its state.

use std::collections::BTreeMap;

use controlplane::NodeName;
use controlplane::register::{Health, Holder, Usage};
use raft::eraftpb::ConfChange;

use crate::announcement::Announcement;
use crate::log::Log;
use crate::recovery::Census;
use crate::roster::{Roster, derive_id, legacy_id};
use crate::summary::Summary;

/// Interval between announcements. They also establish the channels before any vote is needed.
const ANNOUNCE_TICKS: u64 = 25;
/// The interval while a peer is not voting, so that its return is noticed quickly.
const RETRY_TICKS: u64 = 5;
/// Number of ticks without a message after which a voter counts as unreachable.
const UNREACHABLE_TICKS: u64 = 100;

/// The state of another voter, as this voter sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    Unreachable,
    /// The peer does not receive this voter's messages.
    OneWay,
    /// The peer cannot save its state.
    FailedDisk,
    /// One of the two voters is blank, or has not applied the latest change of the roster.
    Joining,
    /// The peer's state belongs to another register.
    Foreign,
    Voting,
}

#[derive(Debug, Default)]
struct Peer {
    seen_at: Option<u64>,
    announced: Option<Announcement>,
    /// The last announcement to the peer, and its tick.
    sent: Option<(Announcement, u64)>,
}

#[derive(Debug)]
pub(crate) struct Membership {
    peers: BTreeMap<NodeName, Peer>,
    pub init: bool,
    /// The last write failed, so this voter takes no part in Raft.
    pub has_failed_disk: bool,
    pub ticks: u64,
    /// This voter's summary as of the last tick.
    pub summary: Summary,
}

impl Membership {
    pub fn new(others: &[NodeName]) -> Membership {
        let peers = others.iter().map(|name| (*name, Peer::default())).collect();
        Membership {
            peers,
            init: false,
            has_failed_disk: false,
            ticks: 0,
            summary: Summary::default(),
        }
    }

    /// Updates this voter's summary from its state, and from the report of each group's member.
    pub fn summarize(&mut self, log: &Log, usage: &[Usage]) {
        let mut epochs = self.summary.epochs;
        for (highest, view) in epochs.iter_mut().zip(log.views()) {
            *highest = view.epoch.max(*highest);
        }
        for (highest, usage) in epochs.iter_mut().zip(usage) {
            *highest = usage.epoch.max(*highest);
        }

        self.summary = Summary {
            holder: usage.iter().map(|usage| usage.holder).max().unwrap_or(Holder::Nobody),
            reaches_all: self.connected().count() == self.peers.len(),
            is_behind: (0..).zip(usage).any(|(group, usage)| usage.epoch > log.view(group).epoch),
            digest: log.digest(),
            epochs,
        };
    }

    pub fn with_census<T>(&self, log: &Log, examine: impl FnOnce(&Census<'_>) -> T) -> T {
        let me = log.voters().me();
        let own = self.announcement(log, me);
        let announced = [(me, &own)].into_iter().chain(self.connected()).collect();
        examine(&Census { announced, voters: self.peers.len() + 1 })
    }

    /// Records a message. If Raft may process it, returns the sender's ID and the Raft message.
    pub fn receive<'a>(
        &mut self,
        log: &Log,
        from: NodeName,
        bytes: &'a [u8],
    ) -> Option<(u64, &'a [u8])> {
        // An empty message is a probe, whose sender runs no voter.
        let peer = self.peers.get_mut(&from).filter(|_| !bytes.is_empty())?;
        peer.seen_at = Some(self.ticks);
        let Some((announced, message)) = Announcement::split(bytes) else {
            // While its `register.state` has version 1 or 2, a voter of 0.7.0 sends Raft messages without announcements.
            return (log.roster().origin == 0).then(|| (legacy_id(from), bytes));
        };
        let announced = peer.announced.insert(announced);
        (!is_foreign(log, announced)).then_some((announced.id, message))
    }

    pub fn was_seen_within(&self, name: NodeName, ticks: u64) -> bool {
        let seen_at = self.peers.get(&name).and_then(|peer| peer.seen_at);
        seen_at.is_some_and(|seen_at| self.ticks - seen_at <= ticks)
    }

    /// Returns the peer that has announced `id`. A lagging voter must respond to IDs that its roster lacks.
    pub fn name_of(&self, id: u64) -> Option<NodeName> {
        self.announcements().find_map(|(name, announced)| (announced.id == id).then_some(name))
    }

    pub fn announcement(&self, log: &Log, to: NodeName) -> Announcement {
        Announcement {
            id: log.id(),
            roster: log.roster().clone(),
            receives: self.was_seen_within(to, UNREACHABLE_TICKS) && !self.has_failed_disk,
            init: self.init,
            has_failed_disk: self.has_failed_disk,
            summary: self.summary,
        }
    }

    /// Sends the announcements that are due or have changed.
    pub fn announce(&mut self, log: &Log, send: &mut impl FnMut(NodeName, &[u8])) {
        for to in log.voters().others() {
            let (next, state) = (self.announcement(log, *to), self.state_of(log, *to));
            let interval = if state == PeerState::Voting { ANNOUNCE_TICKS } else { RETRY_TICKS };
            let sent = &mut self.peers.entry(*to).or_default().sent;
            // The summary changes with every view, and is never urgent.
            if let Some((last, _)) = sent {
                last.summary = next.summary;
            }
            if sent.as_ref().is_none_or(|(last, at)| *last != next || self.ticks >= at + interval) {
                send(*to, &next.encode());
                *sent = Some((next, self.ticks));
            }
        }
    }

    pub fn state_of(&self, log: &Log, name: NodeName) -> PeerState {
        match &self.peers[&name].announced {
            _ if !self.was_seen_within(name, UNREACHABLE_TICKS) => PeerState::Unreachable,
            None => PeerState::Unreachable,
            Some(peer) if peer.has_failed_disk => PeerState::FailedDisk,
            Some(peer) if !peer.receives => PeerState::OneWay,
            Some(peer) if is_foreign(log, peer) => PeerState::Foreign,
            Some(peer) if is_member(log, name, peer) => PeerState::Voting,
            Some(_) => PeerState::Joining,
        }
    }

    pub fn health(&self, log: &Log) -> Health {
        let voting = self
            .peers
            .keys()
            .filter(|name| self.state_of(log, **name) == PeerState::Voting)
            .count();
        let votes = log.is_member() && !self.has_failed_disk;
        Health {
            has_majority: votes && voting + 1 >= self.majority(),
            is_redundant: votes && !log.has_pending_step() && voting >= self.majority(),
            has_failed_disk: self.has_failed_disk,
        }
    }

    /// Returns the first state of a new register, if this voter is to create one now.
    pub fn new_register(&self, log: &Log) -> Option<Log> {
        let roster = self.new_roster(log)?;
        let epochs = self.with_census(log, |census| census.first_epochs())?;
        Some(log.with_roster(roster, epochs))
    }

    fn new_roster(&self, log: &Log) -> Option<Roster> {
        let me = log.voters().me();
        let permits = |(name, peer): (&NodeName, &Peer)| match &peer.announced {
            None => peer.seen_at.is_none(),
            Some(announced) => {
                let has_precedence = *name < me && self.was_seen_within(*name, UNREACHABLE_TICKS);
                announced.roster.is_blank() && !has_precedence
            }
        };
        if !log.roster().is_blank() || !self.peers.iter().all(permits) {
            return None;
        }
        let is_declared_new = self.init
            && self.ticks > UNREACHABLE_TICKS
            && 1 + self.connected().filter(|(_, peer)| peer.init).count() >= self.majority();
        (is_declared_new || self.connected().count() == self.peers.len()).then(|| {
            // An absent voter gets an ID that no voter has, and replaces it later.
            let unused = |name: &NodeName| derive_id(format!("{} {name}", log.id()).as_bytes());
            let mut ids = BTreeMap::from_iter(self.peers.keys().map(|name| (*name, unused(name))));
            ids.extend(self.connected().map(|(name, peer)| (name, peer.id)));
            ids.insert(me, log.id());
            Roster { origin: log.id(), ids }
        })
    }

    /// Returns the change of the roster that a leader is to propose next, if any.
    pub fn next_step(&self, log: &Log) -> Option<ConfChange> {
        let roster = log.roster();
        let newcomers = self
            .connected()
            .filter(|(name, peer)| !is_foreign(log, peer) && roster.id_of(*name) != Some(peer.id));
        // Fill a vacancy before creating another.
        let (name, newcomer) = newcomers.min_by_key(|(name, _)| roster.id_of(*name).is_some())?;
        // Without a majority, the step could not be committed.
        let members = 1 + self.connected().filter(|(name, it)| is_member(log, *name, it)).count();
        (members >= self.majority()).then(|| roster.step_toward(name, newcomer.id))
    }

    fn majority(&self) -> usize {
        let voters = self.peers.len() + 1;
        voters / 2 + 1
    }

    fn announcements(&self) -> impl Iterator<Item = (NodeName, &Announcement)> {
        self.peers.iter().filter_map(|(name, peer)| Some((*name, peer.announced.as_ref()?)))
    }

    /// Returns the peers with which announcements are exchanged in both directions.
    fn connected(&self) -> impl Iterator<Item = (NodeName, &Announcement)> {
        self.announcements()
            .filter(|(name, peer)| peer.receives && self.was_seen_within(*name, UNREACHABLE_TICKS))
    }
}

fn is_foreign(log: &Log, peer: &Announcement) -> bool {
    let (ours, theirs) = (log.roster(), &peer.roster);
    !ours.is_blank() && !theirs.is_blank() && ours.origin != theirs.origin
}

fn is_member(log: &Log, name: NodeName, peer: &Announcement) -> bool {
    peer.roster == *log.roster() && peer.roster.id_of(name) == Some(peer.id)
}

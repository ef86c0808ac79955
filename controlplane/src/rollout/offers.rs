//! Agreement on a new configuration, and its adoption through the log.
//!
//! Each node reads its own file and offers the result by sending its digests in heartbeats, alongside the current ones.
//! Once all nodes in service make the same offer, the primary adopts it and logs the change to its shards. The others
//! learn of it from the log and from heartbeats, so the log never refers to settings that a node has not read.
//!
//! Only the first group decides. The others adopt what it runs, because a restarted node could not join them otherwise.

use std::collections::VecDeque;

use contract::{MAX_GROUPS, MAX_PEERS, PeerIndex};

use super::history::History;
use crate::identity::{Digests, number_of};
use crate::manifest::Manifest;
use crate::member::Standing;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::peers::{Peer, Peers};

/// Number of offers to retain. The primary may adopt an offer that this node has since replaced.
const MAX_OFFERS: usize = 4;

/// A configuration that a node has read and passed to its workers.
#[derive(Debug, Clone)]
pub struct Offer {
    /// See [`Identity::config`](crate::Identity::config).
    pub config: Manifest,
    /// See [`Identity::content`](crate::Identity::content).
    pub content: Manifest,
    /// See [`Identity::source`](crate::Identity::source).
    pub source: Option<Manifest>,
    /// Whether the log cannot carry the change.
    pub needs_switchover: bool,
    /// Whether a peer may be able to load it only by a restart.
    pub needs_restart: bool,
    /// Why the offer cannot take effect. It is then only shown in the status.
    pub refusal: Option<String>,
    /// Describes the change, for the event that reports it.
    pub summary: String,
}

impl Offer {
    /// Creates an offer that the log can carry.
    #[must_use]
    pub fn new(config: Manifest, content: Manifest) -> Offer {
        Offer {
            config,
            content,
            source: None,
            needs_switchover: false,
            needs_restart: false,
            refusal: None,
            summary: String::new(),
        }
    }

    #[must_use]
    pub fn digests(&self) -> Digests {
        [*self.config.digest(), *self.content.digest()]
    }

    /// Returns the number that identifies this offer in the log.
    #[must_use]
    pub fn number(&self) -> u64 {
        number_of(self.digests())
    }

    /// Returns whether the sender of `beat` makes the same offer or already runs it.
    pub(super) fn is_held_by(&self, beat: &Heartbeat) -> bool {
        // Two nodes that run each other's offers would otherwise switch over back and forth.
        let is_leaving = self.needs_switchover && beat.offered.is_some();
        beat.offered == Some(self.digests()) || beat.digests() == self.digests() && !is_leaving
    }

    pub(super) fn was_abandoned_by(&self, peer: &Peer) -> bool {
        peer.heartbeat().and_then(|beat| beat.fields.abandoned) == Some(self.number())
    }
}

#[derive(Debug)]
pub(super) struct Entry {
    pub offer: Offer,
    /// The [generation](super::history) that the configuration has or would get.
    pub generation: u64,
    /// Whether the offer is a peer's newer configuration instead of this node's file.
    pub is_from_peer: bool,
    /// Whether the offer came from a peer, and a configuration that is at least as new has since taken effect.
    is_obsolete: bool,
    /// Whether an operator has reloaded the file after a peer had abandoned it, and that peer has yet to try again.
    pub is_retry: bool,
    /// Whether nodes out of service must have the offer too.
    waits_for_all: bool,
    /// The peers that were in service without this offer. A restart or a failure is not their consent to it,
    /// unless this node is the last one, which serves with the newest file that it has loaded.
    awaited: [bool; MAX_PEERS],
    since_us: u64,
    /// The groups that have adopted this offer or a later one. Their workers have then dropped its settings.
    passed: [bool; MAX_GROUPS],
}

impl Entry {
    fn new(offer: Offer, generation: u64) -> Entry {
        Entry {
            offer,
            generation,
            is_from_peer: false,
            is_obsolete: false,
            is_retry: false,
            waits_for_all: false,
            awaited: Default::default(),
            since_us: 0,
            passed: Default::default(),
        }
    }

    pub fn from_peer(offer: Offer, generation: u64) -> Entry {
        Entry { is_from_peer: true, ..Entry::new(offer, generation) }
    }

    /// Unlike a reload, a restart does not show that the operator intended a change, so absent nodes must agree too.
    pub fn found_at_start(offer: Offer, history: &History) -> Entry {
        Entry { waits_for_all: true, ..Entry::new(offer, history.file_generation()) }
    }

    pub fn reloaded(offer: Offer, history: &History, first: &Standing<'_>) -> Entry {
        // An outdated file would undo a later change, so it waits even for absent nodes.
        let is_edit = offer.config != first.peers.identity().config;
        let generation = history.file_generation();
        let waits_for_all = is_edit && generation <= history.version().generation;

        let is_retry = first.peers.iter().any(|peer| offer.was_abandoned_by(peer));
        Entry { waits_for_all, is_retry, ..Entry::new(offer, generation) }
    }

    pub fn is_held_by(&self, peers: &Peers, index: PeerIndex) -> bool {
        peers[index].heartbeat().is_some_and(|beat| self.offer.is_held_by(beat))
    }

    /// Returns the peers that must have this offer before it can take effect in a group.
    pub fn needed<'a>(
        &'a self,
        now_us: u64,
        group: &'a Standing<'_>,
    ) -> impl Iterator<Item = PeerIndex> + 'a {
        // A peer that is not in sync may hold other groups or be about to rejoin. A change without it would force it to
        // restart.
        let stands_by = move |index: PeerIndex| {
            let can_join =
                |beat: &Heartbeat| !beat.drained && group.peers.differences(beat).is_empty();
            let peer = &group.peers[index];
            self.waits_for_all
                || self.awaited[index.as_usize()]
                || !peer.is_silent(now_us) && peer.heartbeat().is_some_and(can_join)
        };
        let is_needed = move |index: &PeerIndex| {
            group.in_sync[index.as_usize()] || group.number == 0 && stands_by(*index)
        };
        group.peers.indices().filter(is_needed)
    }

    pub fn is_agreed(&self, now_us: u64, group: &Standing<'_>) -> bool {
        self.needed(now_us, group).all(|index| self.is_held_by(group.peers, index))
    }

    /// Returns whether all backups know that this node has the offer. Otherwise, one that takes over with the change in
    /// its log could still be waiting for this node.
    fn is_known_to_backups(&self, group: &Standing<'_>) -> bool {
        let mut backups = group.peers.iter().zip(group.in_sync).filter(|(_, in_sync)| *in_sync);
        backups.all(|(peer, _)| peer.echo_sent_us() > self.since_us)
    }

    /// Returns whether the offer may take effect while no node holds connections.
    pub fn suits_unused_cluster(&self, now_us: u64, group: &Standing<'_>) -> bool {
        !(self.waits_for_all || self.awaited.contains(&true)) || self.is_agreed(now_us, group)
    }
}

#[derive(Debug, Default)]
pub(super) struct Offers {
    /// Oldest first.
    entries: VecDeque<Entry>,
    /// Why the pending offer was withdrawn.
    pub failure: Option<String>,
}

impl Offers {
    /// Makes a repeated offer keep waiting for the same peers.
    pub fn inherit_awaited(&self, entry: &mut Entry) {
        let repeats = |file: &&Entry| file.offer.digests() == entry.offer.digests();
        entry.awaited = self.file().filter(repeats).map(|file| file.awaited).unwrap_or_default();
    }

    pub fn add(&mut self, now_us: u64, mut entry: Entry) {
        entry.since_us = now_us;
        self.entries.retain(|known| known.offer.digests() != entry.offer.digests());
        if self.entries.len() == MAX_OFFERS {
            self.entries.pop_front();
        }
        self.entries.push_back(entry);
        self.failure = None;
    }

    /// Records which peers the node's file is waiting for.
    pub fn note_awaited(&mut self, now_us: u64, first: &Standing<'_>) {
        let Some(file) = self.entries.iter_mut().rfind(|entry| !entry.is_from_peer) else { return };
        let mut awaited = [false; MAX_PEERS];
        let is_pending = file.offer.digests() != first.peers.identity().digests();
        // A restart would cost the last node what it remembers.
        let needs_no_consent = first.is_last && !file.offer.needs_switchover;
        if is_pending && !file.waits_for_all && !needs_no_consent {
            let lacking =
                file.needed(now_us, first).filter(|index| !file.is_held_by(first.peers, *index));
            lacking.for_each(|index| awaited[index.as_usize()] = true);
        }
        file.awaited = awaited;
        file.is_retry &= first.peers.iter().any(|peer| file.offer.was_abandoned_by(peer));
    }

    /// Stops offering the peers' configurations that are not newer than `generation`.
    pub fn note_generation(&mut self, generation: u64) {
        for entry in self.entries.iter_mut().filter(|entry| entry.is_from_peer) {
            entry.is_obsolete |= entry.generation <= generation;
        }
    }

    /// Forgets the offers that came from peers.
    pub fn keep_only_files(&mut self) {
        self.entries.retain(|entry| !entry.is_from_peer);
    }

    /// Returns the node's file as it was last loaded, or `None` if the node has not loaded it again since its start.
    pub fn file(&self) -> Option<&Entry> {
        self.entries.iter().rfind(|entry| !entry.is_from_peer)
    }

    /// Returns the offers that a group could still adopt.
    fn open<'a>(
        &'a self,
        group: &Standing<'_>,
    ) -> impl DoubleEndedIterator<Item = &'a Entry> + use<'a> {
        let (number, running) = (group.number, group.peers.identity().digests());
        self.entries
            .iter()
            .filter(move |entry| !entry.passed[number] && entry.offer.digests() != running)
    }

    /// Returns the offer that the group should adopt next, even if it was withdrawn.
    pub fn newest(&self, group: &Standing<'_>) -> Option<&Entry> {
        let file = self.file()?;
        let from_peer = self.open(group).rfind(|entry| entry.is_from_peer && !entry.is_obsolete);
        from_peer.or_else(|| self.open(group).find(|entry| std::ptr::eq(*entry, file)))
    }

    pub fn pending(&self, group: &Standing<'_>) -> Option<&Entry> {
        self.newest(group).filter(|_| self.failure.is_none())
    }

    /// Returns the offer with these digests, if the log can carry it.
    pub fn by_log(&self, group: &Standing<'_>, digests: Digests) -> Option<&Entry> {
        self.open(group)
            .find(|entry| entry.offer.digests() == digests && !entry.offer.needs_switchover)
    }

    /// Returns the offer that a group must adopt now. `first` identifies the first group's configuration.
    pub fn due(&self, now_us: u64, group: &Standing<'_>, first: Digests) -> Option<&Entry> {
        let next = match group.number {
            0 => self.pending(group).filter(|entry| !entry.offer.needs_switchover),
            _ => self.by_log(group, first),
        };
        let reachable = || group.peers.reachable(now_us).map(|(_, beat)| beat);
        match group.state {
            NodeState::Primary => next.filter(|entry| {
                group.is_idle && entry.is_agreed(now_us, group) && entry.is_known_to_backups(group)
            }),
            NodeState::Forming | NodeState::Joining => None,
            state
                if state.holds_service() || reachable().any(|beat| beat.state.holds_service()) =>
            {
                let primary = reachable().filter(|beat| beat.state == NodeState::Primary).last()?;
                // A spare that cannot join anyway must be ready for a conversion to the first group's configuration.
                let awaits_conversion = group.number > 0
                    && state.holds_nothing()
                    && primary.digests() != group.peers.identity().digests();
                self.by_log(group, primary.digests()).or(next.filter(|_| awaits_conversion))
            }
            // No node holds connections.
            _ => next.filter(|entry| entry.suits_unused_cluster(now_us, group)),
        }
    }

    pub fn note_adoption(&mut self, group: usize, digests: Digests) {
        for entry in &mut self.entries {
            entry.passed[group] = true;
            if entry.offer.digests() == digests {
                break;
            }
        }
    }
}

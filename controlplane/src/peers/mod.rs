//! Peer tracking: incarnations, path reachability and control messages. This module is independent of roles and of the
//! register.

mod commands;
mod detector;
mod digests;
pub(crate) mod documents;
mod exchange;
mod fetch;
mod intrusions;
mod links;
mod messages;
mod peer;
mod status;

use std::ops::Index;

use arrayvec::ArrayVec;
use contract::{KeyRing, MAX_PEERS, Path, PeerIndex, Report};

use crate::config::MemberConfig;
use crate::events::{Difference, Event, EventQueue};
use crate::identity::{Identity, NodeId, NodeName};
use crate::manifest::Manifest;
use crate::message::{HAS_FIELDS, Heartbeat, ManifestKind};
use crate::rollout::Offer;
use crate::status::MemberCounters;

pub use commands::CommandId;
use commands::Commands;
use documents::Documents;
use exchange::Exchanges;
pub use fetch::ManifestFetch;
use intrusions::Intrusions;
pub use peer::Peer;

/// Maximum number of manifest chunks sent in one poll.
const MAX_RESPONSES: usize = 4;

#[derive(Debug)]
pub struct Peers {
    config: MemberConfig,
    identity: Identity,
    /// The manifests of this node's offer, which peers fetch if their own differs.
    pub offered: Option<[Manifest; 2]>,
    pub documents: Documents,
    peers: ArrayVec<Peer, MAX_PEERS>,
    /// When any peer, known or not, was last seen. Initially this node's start time.
    last_seen_us: u64,
    /// When a deaf peer's heartbeat was last ignored.
    last_ignored_us: u64,
    /// When a message with an unknown key last arrived on a link.
    unknown_key_us: Option<u64>,
    stall_end_us: u64,
    last_stall_us: u64,
    /// Fetches of each peer's current manifests and of the manifests that it offers for a reload.
    fetches: [ManifestFetch; MAX_PEERS],
    offer_fetches: [ManifestFetch; MAX_PEERS],
    /// Fetches of the text of each peer's configuration.
    source_fetches: [ManifestFetch; MAX_PEERS],
    responses: ArrayVec<(PeerIndex, Path, ManifestKind, u32), MAX_RESPONSES>,
    pub commands: Commands,
    pub exchanges: Exchanges,
    intrusions: Intrusions,
    seq: u64,
    last_heartbeat_us: u64,
    next_heartbeat_us: u64,
    counters: MemberCounters,
}

impl Index<PeerIndex> for Peers {
    type Output = Peer;

    fn index(&self, index: PeerIndex) -> &Peer {
        &self.peers[index.as_usize()]
    }
}

impl Peers {
    pub fn new(mut identity: Identity, config: &MemberConfig, now_us: u64) -> Peers {
        identity.keys = identity.keys.for_group(config.group);
        let count = identity.peers.len();
        Peers {
            peers: identity.peers.iter().map(|name| Peer::new(*name, config, count)).collect(),
            config: config.clone(),
            identity,
            offered: None,
            documents: Documents::default(),
            last_seen_us: now_us,
            last_ignored_us: 0,
            unknown_key_us: None,
            stall_end_us: now_us,
            last_stall_us: 0,
            fetches: Default::default(),
            offer_fetches: Default::default(),
            source_fetches: Default::default(),
            responses: ArrayVec::new(),
            commands: Commands::default(),
            exchanges: Exchanges::new(config.forward_secrecy),
            intrusions: Intrusions::default(),
            seq: HAS_FIELDS,
            last_heartbeat_us: 0,
            next_heartbeat_us: now_us,
            counters: MemberCounters::default(),
        }
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn change_keys(&mut self, keys: &KeyRing) {
        self.identity.keys = keys.clone().for_group(self.config.group);
    }

    /// Replaces the manifests after a reload. Earlier comparisons with peers are discarded, as their results may
    /// change.
    pub fn change_manifests(&mut self, offer: &Offer) {
        let Offer { config, content, source, .. } = offer.clone();
        self.identity = Identity { config, content, source, ..self.identity.clone() };
        self.clear_refusals();
    }

    pub fn change_source(&mut self, source: Option<Manifest>) {
        self.identity.source = source;
    }

    pub fn counters(&self) -> MemberCounters {
        self.counters
    }

    pub fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter()
    }

    /// Records a local stall that has just ended, and restarts all failure detection timeouts.
    pub fn note_stall(&mut self, now_us: u64, gap_us: u64) {
        self.counters.own_stalls += 1;
        self.counters.longest_stall_us = self.counters.longest_stall_us.max(gap_us);
        self.stall_end_us = now_us;
        self.last_stall_us = gap_us;
        self.peers.iter_mut().for_each(|peer| peer.restart_windows(now_us));
    }

    /// Returns the length of the last local stall.
    pub fn last_stall_us(&self) -> u64 {
        self.last_stall_us
    }

    pub fn stall_end_us(&self) -> u64 {
        self.stall_end_us
    }

    /// Returns the start of the period in which this node has been running without seeing any peer.
    pub fn alone_since_us(&self) -> u64 {
        self.last_seen_us.max(self.stall_end_us)
    }

    /// Like [`Self::alone_since_us`], but also counts the ignored heartbeats of a deaf peer.
    pub fn last_received_us(&self) -> u64 {
        self.alone_since_us().max(self.last_ignored_us)
    }

    /// Returns whether a deaf peer's heartbeat has arrived after `since_us`.
    pub fn has_ignored_since(&self, since_us: u64) -> bool {
        self.last_ignored_us > since_us
    }

    /// Restarts the period reported by [`Self::alone_since_us`].
    pub fn restart_lone_start_timer(&mut self, now_us: u64) {
        self.last_seen_us = now_us;
    }

    /// Returns whether a message with an unknown key arrived on a link within the lone-start time.
    pub fn saw_unknown_key(&self, now_us: u64) -> bool {
        self.is_recent(now_us, self.unknown_key_us)
    }

    /// Returns a peer whose last heartbeat was outdated, and arrived within the lone-start time.
    pub fn outdated_peer(&self, now_us: u64) -> Option<NodeName> {
        let peer = self.iter().find(|peer| self.is_recent(now_us, peer.outdated_us))?;
        Some(peer.name)
    }

    /// Returns whether a peer may be serving although it appears to be silent, because this node rejects its messages.
    pub fn may_have_rejected_peer(&self, now_us: u64) -> bool {
        self.saw_unknown_key(now_us) || self.outdated_peer(now_us).is_some()
    }

    fn is_recent(&self, now_us: u64, at_us: Option<u64>) -> bool {
        at_us.is_some_and(|at_us| now_us.saturating_sub(at_us) < self.config.lone_start_us)
    }

    /// Returns when the next heartbeat is due or the next path times out, whichever comes first.
    pub fn deadline_us(&self, now_us: u64) -> u64 {
        let silences = self.iter().filter_map(|peer| peer.deadline_us(now_us));
        silences.map(|at_us| at_us + 1).fold(self.next_heartbeat_us, u64::min)
    }

    pub fn indices(&self) -> impl Iterator<Item = PeerIndex> + use<> {
        PeerIndex::all().take(self.peers.len())
    }

    pub fn index_of(&self, name: NodeName) -> Option<PeerIndex> {
        self.indices().find(|index| self.peers[index.as_usize()].name == name)
    }

    /// Returns the peer with the same name as `node`, regardless of its incarnation.
    pub fn peer_of(&self, node: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.name == node.name)
    }

    /// Returns the peers that are reachable on any path, with their last heartbeats.
    pub fn reachable(&self, now_us: u64) -> impl Iterator<Item = (PeerIndex, &Heartbeat)> {
        self.indices().filter_map(move |index| {
            let peer = &self[index];
            Some((index, peer.heartbeat().filter(|_| !peer.is_silent(now_us))?))
        })
    }

    /// Returns whether every peer has timed out on all paths.
    pub fn all_are_silent(&self, now_us: u64) -> bool {
        self.peers.iter().all(|peer| peer.is_silent(now_us))
    }

    /// Returns whether heartbeats are exchanged with the peer in both directions, as (on a link, on the LAN).
    pub fn two_way_paths(&self, index: PeerIndex, now_us: u64) -> (bool, bool) {
        let peer = &self[index];
        let Some(heartbeat) = peer.heartbeat() else { return (false, false) };
        (
            heartbeat.link_up && peer.is_link_up(now_us),
            heartbeat.lan_up && peer.is_up(Path::Lan, now_us),
        )
    }

    pub fn is_fully_reachable(&self, index: PeerIndex, now_us: u64) -> bool {
        self.two_way_paths(index, now_us) == (true, true)
    }

    /// Returns whether this node wins a tie against the peer. The higher priority wins, then the smaller name.
    pub fn outranks(&self, index: PeerIndex, beat: &Heartbeat) -> bool {
        (self.config.priority, self[index].name) > (beat.priority, self.identity.name)
    }

    /// Like [`Self::outranks`] for the other node of a pair. If it has never been seen, only the names count.
    pub fn outranks_first_peer(&self) -> bool {
        self.indices().next().is_none_or(|index| match self[index].heartbeat() {
            Some(beat) => self.outranks(index, beat),
            None => self.identity.name < self[index].name,
        })
    }

    /// Returns whether this node can pass its configuration to a peer.
    pub fn has_source(&self) -> bool {
        self.identity.source.is_some()
    }

    /// Returns whether the sender of `beat` has another configuration, and the node without state can adopt it.
    pub fn can_align_with(&self, beat: &Heartbeat) -> bool {
        self.has_source() && beat.config_digest != *self.identity.config.digest()
    }

    /// Returns whether the sender of `beat` is about to switch over to the configuration that this node runs.
    pub fn is_selected_by(&self, beat: &Heartbeat) -> bool {
        beat.selects && beat.offered == Some(self.identity.digests())
    }

    /// Returns the differences that prevent this node from pairing with the peer.
    pub fn differences(&self, peer: &Heartbeat) -> Vec<Difference> {
        let (ours, theirs) = (self.identity.log_version, peer.log_version);
        let log = (ours != theirs).then_some(Difference::LogVersion { ours, theirs });
        let (ours, theirs) = (self.identity.link_version, peer.link_version);
        let link = (ours != theirs).then_some(Difference::LinkVersion { ours, theirs });
        let Identity { config, content, .. } = &self.identity;
        let config = (config.digest() != &peer.config_digest).then_some(Difference::Config);
        let content = (content.digest() != &peer.content_digest).then_some(Difference::Content);
        let is_ignored = self.exchanges.is_ignored(peer) == Some(true);
        let secrecy = is_ignored.then_some(Difference::ForwardSecrecy);
        [log, link, secrecy, config, content].into_iter().flatten().collect()
    }

    /// Returns whether snapshots can bridge all differences from the peer. They can bridge those of the configuration
    /// only if the switchover `converts` them.
    pub fn can_restore_snapshots(&self, peer: &Heartbeat, converts: bool) -> bool {
        let is_bridged = |what: &Difference| match what {
            Difference::LogVersion { .. } => true,
            Difference::Config | Difference::Content => converts,
            Difference::LinkVersion { .. } | Difference::ForwardSecrecy => false,
        };
        peer.snapshot_version == self.identity.snapshot_version
            && self.differences(peer).iter().all(is_bridged)
    }

    pub fn note_paths(&mut self, now_us: u64, events: &mut EventQueue) {
        for path in self.config.paths() {
            for peer in &mut self.peers {
                let name = peer.name;
                let seen_us = peer.detector(path).last_seen_us().or(peer.known_since_us());
                let for_us = seen_us.map_or(0, |seen_us| now_us.saturating_sub(seen_us));
                let event = match peer.path_change(path, now_us) {
                    None => continue,
                    Some(true) => Event::PathUp { path, peer: name },
                    Some(false) => {
                        let other_link_up =
                            matches!(path, Path::Link(_)) && peer.is_link_up(now_us);
                        let is_planned = peer.is_drained();
                        Event::PathDown { path, peer: name, for_us, other_link_up, is_planned }
                    }
                };
                events.push(now_us, event);
            }
        }
    }

    pub fn choose_links(&mut self, now_us: u64, report: &Report) {
        for (peer, since_us) in self.peers.iter_mut().zip(report.unconfirmed_since_us) {
            let since_us = since_us.map(|since_us| since_us.max(self.stall_end_us));
            let changed = peer.choose_link(now_us, since_us);
            self.counters.link_changes += u64::from(changed);
        }
    }
}

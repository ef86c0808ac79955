//! Agreement on a new configuration, and its adoption through the log.
//!
//! Each node reads its own file and offers the result by sending its digests in heartbeats, alongside the current ones.
//! Once all nodes in service make the same offer, the primary adopts it and logs the change to its shards. The others
//! learn of it from the log and from heartbeats, so the log never refers to settings that a node has not read.
//! [`super::reconfigure`] handles the offers that the log cannot carry.
//!
//! Only the first group decides. The others adopt what it runs, because a restarted node could not join them otherwise.

use std::sync::Arc;

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, PeerIndex};

use crate::events::{Difference, Event};
use crate::identity::{Identity, LegacyManifests, NodeName};
use crate::manifest::Manifest;
use crate::message::{Heartbeat, ManifestKind};
use crate::node_state::NodeState;
use crate::peers::ManifestFetch;
use crate::register::Register;
use crate::status::ReloadStatus;

use super::{Activity, Member, Partners, Phase, Reconfiguration, Serving};

/// Number of offers to retain. The primary may adopt an offer that this node has since replaced.
const MAX_OFFERS: usize = 4;

/// A configuration that a node has read and passed to its workers.
#[derive(Debug, Clone)]
pub struct Offer {
    /// See [`Identity::config`].
    pub config: Manifest,
    /// See [`Identity::content`].
    pub content: Manifest,
    /// See [`Identity::older`].
    pub older: Vec<LegacyManifests>,
    /// The text from which a peer can rebuild this configuration. It contains no secret.
    pub source: Option<Manifest>,
    /// Whether the log cannot carry the change.
    pub needs_switchover: bool,
    /// Whether nodes out of service must have the offer too. This is set for a file that a node merely found at
    /// its start, which may be outdated.
    pub waits_for_all: bool,
    /// Why the offer cannot take effect. It is then only shown in the status.
    pub refusal: Option<String>,
}

impl Offer {
    /// Creates the offer of an operator's reload that the log can carry.
    #[must_use]
    pub fn new(config: Manifest, content: Manifest) -> Offer {
        Offer {
            config,
            content,
            older: Vec::new(),
            source: None,
            needs_switchover: false,
            waits_for_all: false,
            refusal: None,
        }
    }

    /// Returns the configuration and content digests that heartbeats carry.
    #[must_use]
    pub fn digests(&self) -> [[u8; 32]; 2] {
        [*self.config.digest(), *self.content.digest()]
    }

    /// Returns the number that identifies this offer in the log. It is the same on all nodes and never 0.
    #[must_use]
    pub fn number(&self) -> u64 {
        number_of(self.digests())
    }

    fn matches(&self, identity: &Identity) -> bool {
        self.digests() == identity.digests()
    }

    /// Returns whether the sender of `beat` makes the same offer or already runs it.
    pub(super) fn is_held_by(&self, beat: &Heartbeat) -> bool {
        // Two nodes that run each other's offers would otherwise switch over back and forth.
        let is_leaving = self.needs_switchover && beat.offered.is_some();
        beat.offered == Some(self.digests()) || beat.digests() == self.digests() && !is_leaving
    }
}

pub(super) fn number_of(digests: [[u8; 32]; 2]) -> u64 {
    let digest = blake3::hash(digests.as_flattened());
    let mut number = [0; 8];
    number.copy_from_slice(&digest.as_bytes()[..8]);
    u64::from_le_bytes(number).max(1)
}

#[derive(Debug, Default)]
pub(super) struct Reloads {
    /// This node's offers, oldest first.
    offers: ArrayVec<Offer, MAX_OFFERS>,
    /// The number of the configuration in effect; 0 until the first reload.
    pub current: u64,
    /// The [`Offer::number`] of the configuration that the first reload replaced.
    initial: u64,
    /// The [`Offer::source`] of the configuration in effect.
    pub source: Option<Manifest>,
    /// Why the newest offer was withdrawn.
    failure: Option<String>,
    /// The conflicting offer of each peer, if any.
    peer_offers: [PeerOffer; MAX_PEERS],
}

impl Reloads {
    /// Returns a manifest that is not part of the node's identity.
    pub(super) fn manifest(&self, kind: ManifestKind) -> Option<Manifest> {
        match kind {
            ManifestKind::Source => self.source.clone(),
            ManifestKind::OfferedConfig => Some(self.offers.last()?.config.clone()),
            _ => Some(self.offers.last()?.content.clone()),
        }
    }
}

/// A peer's offer, fetched for comparison.
#[derive(Debug, Default)]
struct PeerOffer {
    digests: [[u8; 32]; 2],
    is_complete: bool,
    texts: Vec<(Difference, Option<Arc<str>>)>,
}

/// The progress of a reload, including the nodes that block it.
#[derive(Debug, Clone, Default)]
pub struct ReloadView {
    /// The number of the configuration in effect; 0 until the first reload.
    pub current: u64,
    /// The nodes that have yet to read the new configuration.
    pub waits_for: Vec<NodeName>,
    /// Nodes in service that have read a different configuration.
    pub differs: Vec<OfferMismatch>,
}

#[derive(Debug, Clone)]
pub struct OfferMismatch {
    pub node: NodeName,
    /// Each difference, with the local text and the peer's text, which is `None` if it could not be fetched.
    pub texts: Vec<(Difference, Manifest, Option<Arc<str>>)>,
    /// Whether all fetches have finished.
    pub complete: bool,
}

impl<R: Register> Member<R> {
    /// Sets the [`Offer::source`] of the initial configuration. Without it, nodes that differ cannot be aligned.
    pub fn share_source(&mut self, source: Manifest) {
        self.reloads.source = Some(source);
    }

    /// Adopts `offer` as soon as all nodes in service have made the same offer. The workers must already have it.
    pub fn offer(&mut self, now_us: u64, mut offer: Offer) {
        offer.waits_for_all &= self.config.group == 0;
        let reloads = &mut self.reloads;
        reloads.offers.retain(|known| known.digests() != offer.digests());
        if reloads.offers.is_full() {
            reloads.offers.remove(0);
        }
        if offer.matches(self.peers.identity()) {
            // The paths of files may have changed.
            reloads.source.clone_from(&offer.source);
        }
        let refusal = offer.refusal.clone();
        reloads.offers.push(offer);
        (reloads.peer_offers, reloads.failure) = Default::default();
        (self.reconfiguration, self.yielding) = Default::default();
        self.peers
            .indices()
            .for_each(|index| *self.peers.offer_fetch(index) = ManifestFetch::default());
        self.dirty = true;
        self.peers.expedite_heartbeat(now_us);
        refusal.into_iter().for_each(|reason| self.withdraw_offer(now_us, reason));
    }

    /// Returns the offer that the first group has adopted and this group has not.
    fn offer_of_first_group(&self) -> Option<&Offer> {
        let Reloads { offers, current, initial, .. } = &self.reloads;
        let number = match self.last_poll.report.first_group_settings {
            number if self.config.group == 0 || number == *current => return None,
            0 => *initial,
            number => number,
        };
        offers.iter().find(|it| !it.matches(self.peers.identity()) && it.number() == number)
    }

    /// Returns the offer to adopt next: the first group's, or else the newest unless it is in effect or withdrawn.
    pub(super) fn pending(&self) -> Option<&Offer> {
        let newest = self.reloads.offers.last().filter(|_| self.reloads.failure.is_none());
        self.offer_of_first_group().or(newest.filter(|offer| !offer.matches(self.peers.identity())))
    }

    pub(super) fn withdraw_offer(&mut self, now_us: u64, reason: String) {
        self.reloads.failure = Some(reason.clone());
        self.reconfiguration = Reconfiguration::default();
        self.events.push(now_us, Event::ReloadFailed { reason });
        self.dirty = true;
        self.peers.expedite_heartbeat(now_us);
    }

    fn has(&self, index: PeerIndex, offer: &Offer) -> bool {
        self.peers[index].heartbeat().is_some_and(|beat| offer.is_held_by(beat))
    }

    /// Returns whether the first group must wait for a peer even if it is not in sync. It may hold other groups
    /// or be about to rejoin, and a change without it would force it to restart.
    fn stands_by(&self, index: PeerIndex) -> bool {
        let peer = &self.peers[index];
        let can_join = |beat: &Heartbeat| !beat.drained && self.peers.differences(beat).is_empty();
        self.config.group == 0
            && !peer.is_silent(self.last_poll.at_us)
            && peer.heartbeat().is_some_and(can_join)
    }

    /// Returns whether enough nodes have the offer for this primary to proceed.
    pub(super) fn all_have(&self, offer: &Offer, backups: Partners) -> bool {
        let mut needed = self.peers.indices().filter(|index| {
            offer.waits_for_all || backups.get(*index).is_some() || self.stands_by(*index)
        });
        needed.all(|index| self.has(index, offer))
    }

    /// Returns the digests of the pending offer, to be sent in a heartbeat to the given peer.
    pub(super) fn offered_to(&self, index: PeerIndex) -> Option<[[u8; 32]; 2]> {
        // Only the oldest releases lack reloads.
        let older = self.peers.identity().older.first().map_or(0, |older| older.log_version);
        let supports_reload = self.peers[index].log_version().is_some_and(|log| log > older);
        let pending = self.pending().filter(|_| supports_reload);
        self.conversion_target(index).or(pending.map(Offer::digests))
    }

    /// Returns the peers in service, which are in sync or [stand by](Self::stands_by), and their last heartbeats.
    fn participants(&self) -> impl Iterator<Item = (PeerIndex, Option<&Heartbeat>)> {
        let view = self.register.view();
        self.peers.indices().filter_map(move |index| {
            let peer = &self.peers[index];
            peer.id()
                .filter(|id| view.has(*id) || self.stands_by(index))
                .map(|_| (index, peer.heartbeat()))
        })
    }

    pub(super) fn consider_reload(&mut self, now_us: u64) {
        if self.reloads.offers.is_empty() {
            return;
        }
        let next = match self.config.group {
            0 => self.pending().filter(|offer| !offer.needs_switchover),
            _ => self.offer_of_first_group(),
        };
        let agreed = match self.phase {
            Phase::Primary(Serving { activity: Activity::Idle, backups }) => {
                next.filter(|offer| self.pending_change.is_none() && self.all_have(offer, backups))
            }
            Phase::Primary(_) | Phase::Forming(_) | Phase::Joining(_) => None,
            Phase::Backup(_) | Phase::Spare(_) | Phase::Starting { .. } => {
                let holders =
                    self.peers.reachable(now_us).filter(|(_, beat)| beat.state.holds_service());
                let (mut held, mut theirs) = (matches!(self.phase, Phase::Backup(_)), None);
                for (_, beat) in holders {
                    held = true;
                    if beat.state == NodeState::Primary {
                        theirs = Some(beat.digests());
                    }
                }
                match held {
                    true => {
                        let mut by_log =
                            self.reloads.offers.iter().filter(|it| !it.needs_switchover);
                        by_log.find(|offer| Some(offer.digests()) == theirs)
                    }
                    // No node holds connections, so the offer can be adopted immediately.
                    false => next.filter(|offer| !offer.waits_for_all),
                }
            }
        };
        match agreed.cloned() {
            Some(offer) => self.adopt(now_us, &offer),
            None => self.fetch_peer_offers(),
        }
    }

    fn adopt(&mut self, now_us: u64, offer: &Offer) {
        let digests = offer.digests();
        let index = self.reloads.offers.iter().position(|known| known.digests() == digests);
        self.reloads.offers.drain(..=index.unwrap_or(0));
        if offer.matches(self.peers.identity()) {
            return;
        }
        if self.reloads.current == 0 {
            self.reloads.initial = number_of(self.peers.identity().digests());
        }
        self.peers.change_manifests(
            offer.config.clone(),
            offer.content.clone(),
            offer.older.clone(),
        );
        self.reloads.current = offer.number();
        self.yielding = None;
        self.reloads.source.clone_from(&offer.source);
        self.dirty = true;
        self.peers.expedite_heartbeat(now_us);
        self.events.push(now_us, Event::Reloaded);
    }

    /// Fetches the peers' conflicting offers, so that operators can see the differences.
    fn fetch_peer_offers(&mut self) {
        let Some(ours) = self.pending().map(Offer::digests) else { return };
        let theirs: ArrayVec<_, MAX_PEERS> = self
            .participants()
            .filter_map(|(index, beat)| Some((index, beat?.offered?)))
            .filter(|(_, theirs)| *theirs != ours)
            .collect();
        for (index, theirs) in theirs {
            let (other, fetch) =
                (&mut self.reloads.peer_offers[index.as_usize()], self.peers.offer_fetch(index));
            if other.digests != theirs {
                let kinds = [
                    (Difference::Config, ManifestKind::OfferedConfig),
                    (Difference::Content, ManifestKind::OfferedContent),
                ];
                let differing = kinds.into_iter().zip(ours.into_iter().zip(theirs));
                let wanted = differing.filter(|(_, (ours, theirs))| ours != theirs);
                let wanted = wanted.map(|((what, kind), (_, digest))| (what, kind, digest));
                *other = PeerOffer { digests: theirs, ..PeerOffer::default() };
                *fetch = ManifestFetch::new(wanted);
            }
            if let Some((what, text)) = fetch.take() {
                other.is_complete = fetch.is_done();
                other.texts.push((what, text.ok().map(Into::into)));
            }
        }
    }

    #[must_use]
    pub fn reload_view(&self) -> ReloadView {
        let mut view = ReloadView { current: self.reloads.current, ..ReloadView::default() };
        let Some(ours) = self.pending() else { return view };
        for (index, beat) in self.participants() {
            let node = self.peers[index].name;
            match beat {
                Some(beat) if ours.is_held_by(beat) => {}
                Some(Heartbeat { offered: Some(_), .. }) => {
                    let other = &self.reloads.peer_offers[index.as_usize()];
                    let text = |(what, theirs): &(Difference, Option<Arc<str>>)| {
                        let ours =
                            if *what == Difference::Config { &ours.config } else { &ours.content };
                        (*what, ours.clone(), theirs.clone())
                    };
                    let texts: Vec<_> = other.texts.iter().map(text).collect();

                    view.differs.push(OfferMismatch { node, texts, complete: other.is_complete });
                }
                _ => view.waits_for.push(node),
            }
        }
        // A switchover needs a successor, even if no peer is in sync.
        let lacks_successor =
            ours.needs_switchover && !self.peers.indices().any(|index| self.has(index, ours));
        if ours.waits_for_all || lacks_successor && self.participants().next().is_none() {
            let takes_part = |index| self.participants().any(|(other, _)| other == index);
            let absent = self.peers.indices().filter(|it| !takes_part(*it) && !self.has(*it, ours));
            view.waits_for.extend(absent.map(|index| self.peers[index].name));
        }
        view
    }

    /// Returns a summary of [`Self::reload_view`], or `None` if no reload is pending or has failed.
    pub(super) fn reload_status(&self) -> Option<ReloadStatus> {
        self.reloads.offers.last().filter(|offer| !offer.matches(self.peers.identity()))?;
        let view = self.reload_view();
        let names = |names: Vec<NodeName>| names.iter().map(ToString::to_string).collect();
        Some(ReloadStatus {
            waits_for: names(view.waits_for),
            differs_from: names(view.differs.iter().map(|differing| differing.node).collect()),
            failure: self.reloads.failure.clone(),
            keys: Vec::new(),
        })
    }
}

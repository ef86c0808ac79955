//! Reloading services, pools and limits without a restart.
//!
//! Each node reads its own file and offers the result by sending its digests in heartbeats, alongside the current ones.
//! Once all in-sync nodes make the same offer, the primary adopts it and logs the change to its shards. The other nodes
//! learn of it from the log and from heartbeats, so the log never refers to settings that a node has not read. Nodes
//! running the previous release have a different log version and receive no offers.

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

use super::{Activity, Member, Phase, Serving};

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
}

impl Offer {
    /// Returns the configuration and content digests that heartbeats carry.
    #[must_use]
    pub fn digests(&self) -> [[u8; 32]; 2] {
        [*self.config.digest(), *self.content.digest()]
    }

    /// Returns the number that identifies this offer in the log. It is the same on all nodes and never 0.
    #[must_use]
    pub fn number(&self) -> u64 {
        let digest = blake3::hash(self.digests().as_flattened());
        let mut number = [0; 8];
        number.copy_from_slice(&digest.as_bytes()[..8]);
        u64::from_le_bytes(number).max(1)
    }

    fn matches(&self, identity: &Identity) -> bool {
        self.digests() == [*identity.config.digest(), *identity.content.digest()]
    }
}

#[derive(Debug, Default)]
pub(super) struct Reloads {
    /// This node's offers, oldest first.
    offers: ArrayVec<Offer, MAX_OFFERS>,
    /// The number of the configuration in effect; 0 until the first reload.
    pub current: u64,
    /// The conflicting offer of each peer, if any.
    peer_offers: [PeerOffer; MAX_PEERS],
}

impl Reloads {
    /// Returns the requested manifest of this node's newest offer.
    pub(super) fn offered(&self, kind: ManifestKind) -> Option<Manifest> {
        let offer = self.offers.last()?;
        Some(
            if kind == ManifestKind::OfferedConfig { &offer.config } else { &offer.content }
                .clone(),
        )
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
    /// In-sync nodes that have not read a new configuration.
    pub waits_for: Vec<NodeName>,
    /// In-sync nodes that have read a different configuration.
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
    /// Adopts `offer` as soon as all in-sync nodes have made the same offer. The workers must already have it.
    pub fn offer(&mut self, now_us: u64, offer: Offer) {
        let reloads = &mut self.reloads;
        reloads.offers.retain(|known| known.digests() != offer.digests());
        if reloads.offers.is_full() {
            reloads.offers.remove(0);
        }
        reloads.offers.push(offer);
        reloads.peer_offers = Default::default();
        self.peers
            .indices()
            .for_each(|index| *self.peers.offer_fetch(index) = ManifestFetch::default());
        self.dirty = true;
        self.peers.expedite_heartbeat(now_us);
    }

    /// Returns the newest offer, unless it is already in effect.
    fn pending(&self) -> Option<&Offer> {
        self.reloads.offers.last().filter(|offer| !offer.matches(self.peers.identity()))
    }

    /// Returns the digests of the pending offer, to be sent in a heartbeat to the given peer.
    pub(super) fn offered_to(&self, index: PeerIndex) -> Option<[[u8; 32]; 2]> {
        // Only the oldest releases lack reloads.
        let older = self.peers.identity().older.first().map_or(0, |older| older.log_version);
        let supports_reload = self.peers[index].log_version().is_some_and(|log| log > older);
        self.pending().filter(|_| supports_reload).map(Offer::digests)
    }

    /// Returns the other in-sync nodes and their last heartbeats.
    fn others_in_sync(&self) -> impl Iterator<Item = (PeerIndex, Option<&Heartbeat>)> {
        let view = self.register.view();
        self.peers.indices().filter_map(move |index| {
            let peer = &self.peers[index];
            peer.id().filter(|id| view.has(*id)).map(|_| (index, peer.heartbeat()))
        })
    }

    /// Returns whether the sender of `beat` has made or already adopted the same offer.
    fn agrees(&self, beat: &Heartbeat, offer: &Offer) -> bool {
        let digests = offer.digests();
        beat.offered == Some(digests) || [beat.config_digest, beat.content_digest] == digests
    }

    pub(super) fn consider_reload(&mut self, now_us: u64) {
        if self.reloads.offers.is_empty() {
            return;
        }
        let newest = self.pending();
        let agreed = match self.phase {
            Phase::Primary(Serving { activity: Activity::Idle, backups }) => {
                let digests = newest.map(Offer::digests);
                let offers = |index| {
                    self.peers[index].heartbeat().is_some_and(|beat| beat.offered == digests)
                };
                newest.filter(|_| {
                    self.pending_change.is_none()
                        && backups.iter().all(|backup| offers(backup.index))
                })
            }
            Phase::Primary(_) | Phase::Forming(_) | Phase::Joining(_) => None,
            Phase::Backup(_) | Phase::Spare(_) | Phase::Starting { .. } => {
                let holders =
                    self.peers.reachable(now_us).filter(|(_, beat)| beat.state.holds_service());
                let (mut held, mut theirs) = (matches!(self.phase, Phase::Backup(_)), None);
                for (_, beat) in holders {
                    held = true;
                    if beat.state == NodeState::Primary {
                        theirs = Some([beat.config_digest, beat.content_digest]);
                    }
                }
                match held {
                    true => {
                        self.reloads.offers.iter().find(|offer| Some(offer.digests()) == theirs)
                    }
                    // No node holds connections, so the offer can be adopted immediately.
                    false => newest,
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
        self.peers.change_manifests(
            offer.config.clone(),
            offer.content.clone(),
            offer.older.clone(),
        );
        self.reloads.current = offer.number();
        self.dirty = true;
        self.peers.expedite_heartbeat(now_us);
        self.events.push(now_us, Event::Reloaded);
    }

    /// Fetches the peers' conflicting offers, so that operators can see the differences.
    fn fetch_peer_offers(&mut self) {
        let Some(ours) = self.pending().map(Offer::digests) else { return };
        let theirs: ArrayVec<_, MAX_PEERS> = self
            .others_in_sync()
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
        for (index, beat) in self.others_in_sync() {
            let node = self.peers[index].name;
            match beat {
                Some(beat) if self.agrees(beat, ours) => {}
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
        view
    }

    /// Returns a summary of [`Self::reload_view`], or `None` if no reload is pending.
    pub(super) fn reload_status(&self) -> Option<ReloadStatus> {
        self.pending()?;
        let view = self.reload_view();
        let names = |names: Vec<NodeName>| names.iter().map(ToString::to_string).collect();
        Some(ReloadStatus {
            waits_for: names(view.waits_for),
            differs_from: names(view.differs.iter().map(|differing| differing.node).collect()),
        })
    }
}

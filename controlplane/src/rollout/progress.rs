//! Reports which nodes a pending offer waits for, and how their offers differ.

use std::sync::Arc;

use contract::{MAX_PEERS, PeerIndex};

use super::Outcome;
use super::offers::Entry;
use crate::events::Difference;
use crate::fields::FileState;
use crate::identity::{Digests, NodeName};
use crate::manifest::Manifest;
use crate::member::Standing;
use crate::message::ManifestKind;
use crate::peers::{ManifestFetch, Peers};

#[derive(Debug, Clone)]
pub struct ReloadView {
    pub outcome: Outcome,
    /// The number of the first group's settings; 0 until the first reload.
    pub current: u64,
    /// The nodes that have yet to read the new configuration.
    pub waits_for: Vec<NodeName>,
    /// Nodes in service that have read a different configuration.
    pub differs: Vec<OfferMismatch>,
    pub is_outdated: bool,
}

#[derive(Debug, Clone)]
pub struct OfferMismatch {
    pub node: NodeName,
    /// Each difference, with the local text and the peer's text, which is `None` if it could not be fetched.
    pub texts: Vec<(Difference, Manifest, Option<Arc<str>>)>,
    /// Whether all fetches have finished.
    pub complete: bool,
}

/// Each peer's conflicting offer, with the two offers that it was fetched for.
#[derive(Debug, Default)]
pub(super) struct Conflicts([Option<([Digests; 2], OfferMismatch)>; MAX_PEERS]);

/// Returns a peer's offer if it conflicts with `ours`. An outdated file is not a conflict, since it is going to be edited.
fn conflicting(ours: &Entry, peers: &Peers, index: PeerIndex) -> Option<Digests> {
    let beat = peers[index].heartbeat().filter(|beat| !ours.offer.is_held_by(beat))?;
    beat.offered.filter(|_| beat.fields.file != FileState::Outdated)
}

impl Conflicts {
    /// Fetches the peers' conflicting offers.
    pub fn fetch(&mut self, ours: &Entry, peers: &mut Peers) {
        let (digests, Entry { offer, .. }) = (ours.offer.digests(), ours);
        for (index, known) in peers.indices().zip(&mut self.0) {
            let Some(theirs) = conflicting(ours, peers, index) else { continue };
            let (node, fetch) = (peers[index].name, peers.offer_fetch(index));
            known.take_if(|(offers, _)| *offers != [digests, theirs]);
            let (_, mismatch) = known.get_or_insert_with(|| {
                let wanted = [
                    (Difference::Config, ManifestKind::OfferedConfig, theirs[0]),
                    (Difference::Content, ManifestKind::OfferedContent, theirs[1]),
                ];
                *fetch = ManifestFetch::new(
                    wanted.into_iter().filter(|part| !digests.contains(&part.2)),
                );
                ([digests, theirs], OfferMismatch { node, texts: Vec::new(), complete: false })
            });
            if let Some((what, text)) = fetch.take() {
                let own = if what == Difference::Config { &offer.config } else { &offer.content };
                mismatch.texts.push((what, own.clone(), text.ok().map(Into::into)));
                mismatch.complete = fetch.is_done();
            }
        }
    }

    /// Adds the nodes that block `ours` to `view`.
    pub fn describe(&self, now_us: u64, ours: &Entry, first: &Standing<'_>, view: &mut ReloadView) {
        let peers = first.peers;
        let lacks = |index: &PeerIndex| !ours.is_held_by(peers, *index);
        for index in ours.needed(now_us, first).filter(lacks) {
            let is_running = !peers[index].is_silent(now_us) && !view.is_outdated;
            match (conflicting(ours, peers, index), &self.0[index.as_usize()]) {
                (Some(_), Some((_, mismatch))) if is_running => view.differs.push(mismatch.clone()),
                _ => view.waits_for.push(peers[index].name),
            }
        }
        // A switchover needs a successor, even if no peer is in service.
        let is_alone = ours.needed(now_us, first).next().is_none();
        if ours.offer.needs_switchover && is_alone && peers.indices().all(|index| lacks(&index)) {
            view.waits_for.extend(peers.iter().map(|peer| peer.name));
        }
    }
}

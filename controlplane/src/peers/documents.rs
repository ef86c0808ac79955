//! Documents that every node should have: the record of decisions, and the TLS client CAs with their revocation lists.
//!
//! Heartbeats announce each document's ID. A node fetches a peer's version once if it differs from its own, and the
//! document's owner decides what to keep. A peer's silence withdraws nothing.

use contract::decisions::Stamp;
use contract::{MAX_PEERS, PeerIndex};

use super::{ManifestFetch, Peers};
use crate::events::Difference;
use crate::fields::Announcement;
use crate::manifest::Manifest;
use crate::message::ManifestKind;
use crate::register::Decided;

#[derive(Debug, Default)]
pub struct Documents {
    pub announcement: Announcement,
    /// The stamp and the digest of the writers for this node's next view, if it is the author of the record.
    pub stamp: Option<(Stamp, u64)>,
    pub decisions: Document,
    pub client_trust: Document,
}

/// The state that a node reports for its record of decisions. See [`Documents`] and [`Announcement`] for the fields.
pub struct Claims {
    pub stamp: Option<(Stamp, u64)>,
    pub is_stored: bool,
    pub is_author: bool,
}

#[derive(Debug, Default)]
pub struct Document {
    pub(super) own: Option<Manifest>,
    pub(super) fetches: [ManifestFetch; MAX_PEERS],
    /// The ID of each peer's version that is being fetched, or was fetched last.
    ids: [u64; MAX_PEERS],
}

pub(crate) fn id_of(digest: &[u8; 32]) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| digest[index]))
}

impl Documents {
    /// Returns what a primary should propose instead of `decided`.
    pub fn update(&self, decided: Decided) -> Decided {
        let (writers, writers_digest) =
            self.stamp.unwrap_or((decided.writers, decided.writers_digest));
        let client_trust_us = decided.client_trust_us.max(self.announcement.client_trust_us);
        Decided { writers, writers_digest, client_trust_us }
    }

    pub fn set_decisions(&mut self, text: Manifest) {
        self.announcement.decisions = id_of(text.digest());
        self.decisions.own = Some(text);
    }

    pub fn set_claims(&mut self, claims: Claims) {
        self.stamp = claims.stamp;
        self.announcement.is_stored = claims.is_stored;
        self.announcement.is_author = claims.is_author;
    }

    pub fn set_client_trust(&mut self, text: Manifest, version_us: u64) {
        self.announcement.client_trust_us = version_us;
        self.announcement.client_trust = id_of(text.digest());
        self.client_trust.own = Some(text);
    }
}

impl Document {
    /// Advances the fetch of the version that a peer announces, and returns that version once it has arrived.
    fn poll(&mut self, kind: ManifestKind, peer: PeerIndex, id: u64) -> Option<Vec<u8>> {
        let (fetch, known) = (&mut self.fetches[peer.as_usize()], &mut self.ids[peer.as_usize()]);
        let is_wanted = id != 0 && self.own.as_ref().is_none_or(|own| id_of(own.digest()) != id);
        let start = || ManifestFetch::new([(Difference::Content, kind, [0; 32])].into_iter());

        if !is_wanted {
            if std::mem::take(known) != 0 {
                *fetch = ManifestFetch::default();
            }
            return None;
        }
        if std::mem::replace(known, id) != id {
            *fetch = start();
        }

        let (bytes, digest) = fetch.take_bytes()?;
        if id_of(&digest) != id {
            // A chunk came from another version, or did not arrive.
            *fetch = start();
            return None;
        }
        Some(bytes)
    }
}

impl Peers {
    /// Returns what a peer announces, unless it is unresponsive or keeps no record.
    pub fn announcement(&self, now_us: u64, peer: PeerIndex) -> Option<Announcement> {
        self[peer].heartbeat().filter(|_| !self[peer].is_silent(now_us))?.fields.documents
    }

    /// Returns a peer's record of decisions and its ID, once it has arrived.
    pub fn poll_decisions(&mut self, now_us: u64, peer: PeerIndex) -> Option<(u64, Vec<u8>)> {
        let id = self.announcement(now_us, peer).map_or(0, |announced| announced.decisions);
        Some((id, self.documents.decisions.poll(ManifestKind::Decisions, peer, id)?))
    }

    /// Returns a peer's client CAs and revocation lists, once they have arrived.
    pub fn poll_client_trust(&mut self, now_us: u64) -> Option<Vec<u8>> {
        self.indices().find_map(|peer| {
            let id = self.announcement(now_us, peer).map_or(0, |announced| announced.client_trust);
            self.documents.client_trust.poll(ManifestKind::ClientTrust, peer, id)
        })
    }

    /// Returns whether every reachable peer that shares documents has this node's client CAs and revocation lists.
    pub fn share_client_trust(&self, now_us: u64) -> bool {
        let mut announced = self.indices().filter_map(|peer| self.announcement(now_us, peer));
        announced.all(|other| other.client_trust == self.documents.announcement.client_trust)
    }
}

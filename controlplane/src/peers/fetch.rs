//! Fetches a peer's manifest and compares it with the local one, to report why the nodes cannot pair. The text of a
//! peer's configuration and its [shared documents](super::documents) are fetched in the same way.
//!
//! Only a node that is not serving fetches manifests, so the poll loop can afford to compare large ones. The peer sends
//! one chunk per request.

use std::collections::VecDeque;
use std::sync::Arc;

use contract::PeerIndex;

use crate::events::{Difference, Event, EventQueue};
use crate::manifest::{Manifest, difference};
use crate::message::{Body, CHUNK_BYTES, ManifestKind};
use crate::status::Refusal;

use super::Peers;

const RETRANSMIT_US: u64 = 20_000;
/// Maximum number of requests for one chunk.
const MAX_REQUESTS: u32 = 100;

/// The state of fetching manifests from one incarnation of a peer.
#[derive(Debug, Default)]
pub struct ManifestFetch {
    started: bool,
    /// The manifests still to be fetched, each with the digest that the peer advertised.
    wanted: VecDeque<(Difference, ManifestKind, [u8; 32])>,
    received: Vec<u8>,
    /// Hashes each chunk on arrival, because a whole document could stall the poll loop.
    hasher: blake3::Hasher,
    next_chunk: u32,
    requests: u32,
    next_request_us: u64,
    outcome: Option<Outcome>,
    refusals: Vec<Refusal>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Complete,
    TooLarge,
    NoResponse,
}

impl ManifestFetch {
    pub(super) fn request(&mut self, now_us: u64) -> Option<Body<'static>> {
        let (_, kind, _) = self.wanted.front()?;
        if now_us < self.next_request_us || self.outcome.is_some() {
            return None;
        }
        self.requests += 1;
        if self.requests > MAX_REQUESTS {
            self.outcome = Some(Outcome::NoResponse);
            return None;
        }
        self.next_request_us = now_us + RETRANSMIT_US;
        Some(Body::ManifestRequest { which: *kind, chunk: self.next_chunk })
    }

    pub(super) fn receive(
        &mut self,
        now_us: u64,
        kind: ManifestKind,
        chunk: u32,
        chunks: u32,
        bytes: &[u8],
    ) {
        let expected = self.wanted.front().is_some_and(|(_, wanted, _)| *wanted == kind);
        if !expected || chunk != self.next_chunk || self.outcome.is_some() {
            return;
        }
        if chunks as usize > max_bytes(kind).div_ceil(CHUNK_BYTES) || chunks == 0 {
            self.outcome = Some(Outcome::TooLarge);
            return;
        }
        self.received.extend_from_slice(bytes);
        self.hasher.update(bytes);
        self.next_chunk += 1;
        self.requests = 0;
        self.next_request_us = now_us;
        if self.next_chunk >= chunks {
            self.outcome = Some(Outcome::Complete);
        }
    }

    pub fn new(
        wanted: impl Iterator<Item = (Difference, ManifestKind, [u8; 32])>,
    ) -> ManifestFetch {
        ManifestFetch { started: true, wanted: wanted.collect(), ..ManifestFetch::default() }
    }

    pub fn is_done(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Takes the result of a fetch that has just finished: the manifest text, or a description of the failure.
    pub fn take(&mut self) -> Option<(Difference, Result<String, &'static str>)> {
        let outcome = self.outcome.take()?;
        let (what, kind, digest) = self.wanted.pop_front()?;
        let received = std::mem::take(&mut self.received);
        let hash = std::mem::take(&mut self.hasher).finalize();
        self.next_chunk = 0;
        self.requests = 0;
        self.next_request_us = 0;
        let text = match (outcome, String::from_utf8(received)) {
            (Outcome::TooLarge, _) => Err("(too large to compare line by line)\n"),
            // A source has no digest of its own. The caller verifies the configuration that it yields.
            (Outcome::Complete, Ok(text))
                if kind == ManifestKind::Source || *hash.as_bytes() == digest =>
            {
                Ok(text)
            }
            _ => Err("(cannot fetch the peer's manifest; compare the files manually)\n"),
        };
        Some((what, text))
    }

    /// Ends a fetch that has just finished, and returns the bytes with their digest. They may be incomplete.
    pub(super) fn take_bytes(&mut self) -> Option<(Vec<u8>, [u8; 32])> {
        self.outcome?;
        let ManifestFetch { received, hasher, .. } = std::mem::take(self);
        Some((received, hasher.finalize().into()))
    }

    /// Takes the result of a fetch that has just finished, and returns its diff against the local manifest.
    fn take_diff(&mut self, [config, content]: [&Manifest; 2]) -> Option<(Difference, String)> {
        let (what, text) = self.take()?;
        let ours = if what == Difference::Content { content } else { config };
        let diff = match text {
            Ok(text) => difference(ours.text(), &text),
            Err(problem) => problem.to_owned(),
        };
        Some((what, diff))
    }
}

fn max_bytes(kind: ManifestKind) -> usize {
    match kind {
        ManifestKind::Decisions | ManifestKind::ClientTrust => Manifest::MAX_DOCUMENT_BYTES,
        _ => Manifest::MAX_BYTES,
    }
}

/// Builds the response to a chunk request, or returns `None` if the chunk does not exist. An oversized manifest is
/// reported as having zero chunks.
pub(super) fn chunk_response(
    kind: ManifestKind,
    manifest: &Manifest,
    chunk: u32,
) -> Option<Body<'_>> {
    let text = manifest.text().as_bytes();
    if text.len() > max_bytes(kind) {
        return Some(Body::ManifestChunk { which: kind, chunk, chunks: 0, bytes: &[] });
    }
    let chunks = text.len().div_ceil(CHUNK_BYTES).max(1) as u32;
    let start = (chunk as usize).saturating_mul(CHUNK_BYTES);
    let bytes = text.get(start..).filter(|_| chunk < chunks)?;
    let bytes = &bytes[..bytes.len().min(CHUNK_BYTES)];
    Some(Body::ManifestChunk { which: kind, chunk, chunks, bytes })
}

impl Peers {
    /// Returns the mismatches found so far.
    pub fn refusals(&self) -> Vec<Refusal> {
        self.fetches.iter().flat_map(|fetch| fetch.refusals.clone()).collect()
    }

    pub fn clear_refusals(&mut self) {
        self.fetches = Default::default();
    }

    /// Returns the fetch state for the manifests that the peer offers for a reload.
    pub fn offer_fetch(&mut self, index: PeerIndex) -> &mut ManifestFetch {
        &mut self.offer_fetches[index.as_usize()]
    }

    pub fn fetch_source(&mut self, index: PeerIndex) {
        let wanted = (Difference::Config, ManifestKind::Source, [0; 32]);
        self.source_fetches[index.as_usize()] = ManifestFetch::new([wanted].into_iter());
    }

    /// Takes the result of [`Self::fetch_source`] once it has finished.
    pub fn take_source(&mut self, index: PeerIndex) -> Option<Result<Arc<str>, &'static str>> {
        Some(self.source_fetches[index.as_usize()].take()?.1.map(Into::into))
    }

    /// Determines and logs how each peer differs from this node, once per incarnation of the peer.
    pub fn report_mismatches(&mut self, now_us: u64, events: &mut EventQueue) {
        self.indices().for_each(|index| self.report_peer_mismatches(now_us, events, index));
    }

    fn report_peer_mismatches(&mut self, now_us: u64, events: &mut EventQueue, index: PeerIndex) {
        let ours = [&self.identity.config, &self.identity.content];
        if let Some((what, diff)) = self.fetches[index.as_usize()].take_diff(ours) {
            self.record_refusal(now_us, events, index, what, diff);
        }
        if self.fetches[index.as_usize()].started {
            return;
        }
        let Some(beat) = self[index].heartbeat() else { return };
        // Differences are reported only once, so wait until all of them are known.
        if self.exchanges.is_ignored(beat).is_none() {
            return;
        }
        let digests = (beat.config_digest, beat.content_digest);
        let differences = self.differences(beat);
        let fetch = &mut self.fetches[index.as_usize()];
        fetch.started = true;
        for what in differences {
            let (kind, digest) = match what {
                Difference::Config => (ManifestKind::Config, digests.0),
                Difference::Content => (ManifestKind::Content, digests.1),
                Difference::LogVersion { ours, theirs } => {
                    let diff = format!("- log version {ours}\n+ log version {theirs}\n");
                    self.record_refusal(now_us, events, index, what, diff);
                    continue;
                }
                Difference::ForwardSecrecy => {
                    let diff = "- forward secrecy required\n+ key exchange not supported; upgrade the peer\n";
                    self.record_refusal(now_us, events, index, what, diff.to_owned());
                    continue;
                }
                Difference::LinkVersion { ours, theirs } => {
                    let diff = format!("- link version {ours}\n+ link version {theirs}\n");
                    self.record_refusal(now_us, events, index, what, diff);
                    continue;
                }
            };
            self.fetches[index.as_usize()].wanted.push_back((what, kind, digest));
        }
    }

    fn record_refusal(
        &mut self,
        now_us: u64,
        events: &mut EventQueue,
        index: PeerIndex,
        what: Difference,
        diff: String,
    ) {
        let refusal = Refusal { what: what.to_string(), diff: diff.clone() };
        self.fetches[index.as_usize()].refusals.push(refusal);
        let peer = &self[index];
        let can_switch_over =
            peer.heartbeat().is_some_and(|beat| self.can_restore_snapshots(beat, false));
        let event = match what {
            Difference::LogVersion { ours, theirs } if can_switch_over => {
                Event::OtherRelease { peer: peer.name, ours, theirs }
            }
            _ => Event::Refused { what, diff },
        };
        events.push(now_us, event);
    }
}

//! The newest client CAs and revocation lists that any node has loaded, and the file `client-trust.json` that keeps them.
//!
//! A change to a node's own files is an edit, which is dated by those files. Files that the node has never seen before
//! rank by their dates of issue, so that a new machine with old copies undoes no revocation.
//!
//! An edit proves nothing about the edits that its node has missed. Only a primary that has missed none gives the entries
//! a new [`Version`], by which other nodes learn that they are behind.

mod entry;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use handshake::{ClientTrust, TrustDer};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::run::state_directory;
use entry::{Entry, digest_of};

const FORMAT: u16 = 1;

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Version {
    /// When a primary confirmed the entries, in µs since 1970.
    at_us: u64,
    /// A digest of those entries.
    digest: String,
}

/// What the nodes exchange.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Document {
    #[serde(default)]
    confirmed: Version,
    services: BTreeMap<String, Entry>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Contents {
    version: u16,
    /// The digest of this node's own files for each service, as they were last loaded.
    own: BTreeMap<String, String>,
    #[serde(flatten)]
    shared: Document,
}

#[derive(Debug, Default)]
pub struct SharedTrust {
    path: PathBuf,
    contents: Contents,
    /// Counts the changes of the contents.
    pub changes: u64,
}

/// Returns when the files last changed, in µs since 1970. Unlike the modification time, this also advances for a copy.
fn changed_us(trust: &ClientTrust) -> u64 {
    let files = trust.files().filter_map(|file| fs::metadata(file).ok());
    let times =
        files.map(|data| data.ctime().saturating_mul(1_000_000) + data.ctime_nsec() / 1_000);
    times.max().and_then(|at_us| at_us.try_into().ok()).unwrap_or(0)
}

impl SharedTrust {
    /// Reads a node's file. The peers have its contents too, so a problem is only logged.
    pub fn open(node: &str) -> SharedTrust {
        let path = state_directory::path(node, "client-trust.json");
        SharedTrust::at(path.clone()).unwrap_or_else(|error| {
            warn!("cannot read {}: {error}; using this node's own client CAs until a peer has newer ones", path.display());
            SharedTrust { path, ..SharedTrust::default() }
        })
    }

    pub(super) fn at(path: PathBuf) -> anyhow::Result<SharedTrust> {
        // A node without client certificates needs no access to the directory.
        let bytes = if path.exists() { state_directory::read(&path)? } else { None };
        let Some(bytes) = bytes else { return Ok(SharedTrust { path, ..SharedTrust::default() }) };

        let contents: Contents = serde_json::from_slice(&bytes)?;
        ensure!(contents.version == FORMAT, "unknown version {}", contents.version);
        Ok(SharedTrust { path, contents, changes: 1 })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the contents of the file, and the document for the peers.
    pub fn to_json(&self) -> serde_json::Result<(Vec<u8>, String)> {
        Ok((
            serde_json::to_vec_pretty(&self.contents)?,
            serde_json::to_string(&self.contents.shared)?,
        ))
    }

    /// Records what a service's own files contain. Returns false if they have changed, but are not the newest.
    pub fn note_own(&mut self, service: &str, trust: &ClientTrust, now_us: u64) -> bool {
        let digest = digest_of(trust);
        let previous = self.contents.own.insert(service.into(), digest.clone());
        if previous.as_ref() == Some(&digest) {
            return true;
        }
        self.note_change();

        let shared = self.contents.shared.services.get(service);
        let at_us = match (previous, shared) {
            (_, Some(shared)) if shared.digest == digest => return true,
            (None, _) => trust.issued_unix().saturating_mul(1_000_000).min(now_us),
            // The edit replaces this node's own files, even if the clocks differ.
            (Some(previous), Some(shared)) if shared.digest == previous => {
                changed_us(trust).max(shared.at_us.saturating_add(1))
            }
            (Some(_), _) => changed_us(trust),
        };
        self.keep_newer(service.into(), Entry::new(trust, at_us, now_us));
        self.is_in_effect(service, trust)
    }

    /// Returns when a primary last confirmed entries that this node has, or has replaced, in µs since 1970.
    pub fn version_us(&self) -> u64 {
        self.contents.shared.confirmed.at_us
    }

    /// Returns whether the entries are those that a primary has confirmed.
    pub fn is_confirmed(&self) -> bool {
        self.contents.shared.services.is_empty()
            || self.contents.shared.confirmed.digest == self.digest()
    }

    /// Gives the entries a new version, which is at least `at_us`.
    pub fn confirm(&mut self, at_us: u64) {
        let at_us = at_us.max(self.version_us().saturating_add(1));
        self.contents.shared.confirmed = Version { at_us, digest: self.digest() };
        self.note_change();
    }

    fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for (service, entry) in &self.contents.shared.services {
            hasher.update(service.as_bytes()).update(entry.digest.as_bytes());
        }
        hasher.finalize().to_string()
    }

    /// Keeps the parts of a peer's document that are newer than this node's.
    pub fn merge(&mut self, document: &[u8]) -> serde_json::Result<()> {
        let Document { confirmed, services } = serde_json::from_slice(document)?;
        for (service, entry) in services {
            self.keep_newer(service, entry);
        }
        if confirmed > self.contents.shared.confirmed {
            self.contents.shared.confirmed = confirmed;
            self.note_change();
        }
        Ok(())
    }

    fn keep_newer(&mut self, service: String, entry: Entry) {
        let services = &mut self.contents.shared.services;
        if services.get(&service).is_none_or(|known| entry.outranks(known)) {
            services.insert(service, entry);
            self.note_change();
        }
    }

    fn note_change(&mut self) {
        self.contents.version = FORMAT;
        self.changes += 1;
    }

    /// Returns whether a service's entry has the same CAs and lists as `trust`.
    pub fn is_in_effect(&self, service: &str, trust: &ClientTrust) -> bool {
        let entry = self.contents.shared.services.get(service);
        entry.is_none_or(|entry| entry.digest == digest_of(trust))
    }

    pub fn der(&self, service: &str) -> anyhow::Result<TrustDer> {
        Ok(self.contents.shared.services.get(service).context("the service has no entry")?.der()?)
    }
}

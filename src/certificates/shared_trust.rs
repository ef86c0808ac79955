//! The newest client CAs and revocation lists that any node has loaded, and the file `client-trust.json` that keeps them.
//!
//! A change to a node's own files is an edit, which replaces the service's entry on all nodes. Files that the node has
//! never seen before rank by their dates of issue, so that a new machine with old copies undoes no revocation.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use handshake::{ClientTrust, TrustDer};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::run::state_directory;

const VERSION: u16 = 1;

/// The order of the fields decides which of two entries is the newer one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Entry {
    /// The time of the edit, in µs since 1970.
    at_us: u64,
    digest: String,
    /// DER in Base64.
    authorities: Vec<String>,
    crls: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Contents {
    version: u16,
    /// The digest of this node's own files for each service, as they were last loaded.
    own: BTreeMap<String, String>,
    services: BTreeMap<String, Entry>,
}

#[derive(Debug, Default)]
pub struct SharedTrust {
    path: PathBuf,
    contents: Contents,
    /// Counts the changes of the contents.
    pub changes: u64,
}

fn digest_of(trust: &ClientTrust) -> String {
    blake3::Hash::from(trust.contents_digest()).to_string()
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
        ensure!(contents.version == VERSION, "unknown version {}", contents.version);
        Ok(SharedTrust { path, contents, changes: 1 })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the contents of the file, and the document for the peers.
    pub fn to_json(&self) -> serde_json::Result<(Vec<u8>, String)> {
        Ok((
            serde_json::to_vec_pretty(&self.contents)?,
            serde_json::to_string(&self.contents.services)?,
        ))
    }

    /// Records what a service's own files contain.
    pub fn note_own(&mut self, service: &str, trust: &ClientTrust, now_us: u64) {
        let digest = digest_of(trust);
        let previous = self.contents.own.insert(service.into(), digest.clone());
        if previous.as_ref() == Some(&digest) {
            return;
        }
        (self.contents.version, self.changes) = (VERSION, self.changes + 1);

        let shared = self.contents.services.get(service);
        let at_us = match previous {
            Some(_) => shared.map_or(0, |entry| entry.at_us.saturating_add(1)).max(now_us),
            None => trust.issued_unix().saturating_mul(1_000_000).min(now_us),
        };
        if shared.is_none_or(|entry| entry.digest != digest) {
            let encode =
                |all: &[Vec<u8>]| all.iter().map(|der| BASE64_STANDARD.encode(der)).collect();
            let (authorities, crls) = (encode(&trust.der().authorities), encode(&trust.der().crls));
            self.keep_newer(service.into(), Entry { at_us, digest, authorities, crls });
        }
    }

    /// Returns the time of the last edit, in µs since 1970.
    pub fn edited_us(&self) -> u64 {
        self.contents.services.values().map(|entry| entry.at_us).max().unwrap_or(0)
    }

    /// Declares that the entries are the newest ones, as if all had been edited at `at_us`.
    pub fn declare_current(&mut self, at_us: u64) {
        for entry in self.contents.services.values_mut() {
            entry.at_us = entry.at_us.max(at_us);
        }
        self.changes += 1;
    }

    /// Keeps the entries of a peer's document that are newer than this node's.
    pub fn merge(&mut self, document: &[u8]) -> serde_json::Result<()> {
        for (service, entry) in serde_json::from_slice::<BTreeMap<_, _>>(document)? {
            self.keep_newer(service, entry);
        }
        Ok(())
    }

    fn keep_newer(&mut self, service: String, entry: Entry) {
        if self.contents.services.get(&service) < Some(&entry) {
            self.contents.services.insert(service, entry);
            (self.contents.version, self.changes) = (VERSION, self.changes + 1);
        }
    }

    /// Returns whether a service's entry has the same CAs and lists as `trust`.
    pub fn is_in_effect(&self, service: &str, trust: &ClientTrust) -> bool {
        self.contents.services.get(service).is_none_or(|entry| entry.digest == digest_of(trust))
    }

    pub fn der(&self, service: &str) -> anyhow::Result<TrustDer> {
        let entry = self.contents.services.get(service).context("the service has no entry")?;
        let decode = |all: &[String]| {
            all.iter().map(|text| BASE64_STANDARD.decode(text)).collect::<Result<_, _>>()
        };
        Ok(TrustDer { authorities: decode(&entry.authorities)?, crls: decode(&entry.crls)? })
    }
}

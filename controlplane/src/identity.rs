//! A node's identity, and the settings that must match those of its peers.

use std::fmt;
use std::str::FromStr;

use arrayvec::{ArrayString, ArrayVec};
use contract::{Incarnation, KeyRing, MAX_PEERS};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::manifest::Manifest;

pub const MAX_NAME_BYTES: usize = 32;

/// A node's name: 1 to 32 bytes of ASCII letters, digits, `-`, `_` and `.`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(ArrayString<MAX_NAME_BYTES>);

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid node name {0:?}: expected 1 to 32 ASCII letters, digits, '-', '_' or '.', for example \"a\" or \
     \"rack3-left\""
)]
pub struct NameError(String);

impl NodeName {
    /// # Errors
    /// Fails if `name` is empty, is longer than 32 bytes, or contains an invalid character.
    pub fn new(name: &str) -> Result<NodeName, NameError> {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
        if name.is_empty() || !name.bytes().all(allowed) {
            return Err(NameError(name.chars().take(64).collect()));
        }
        let text = ArrayString::from(name).map_err(|_| NameError(name.chars().take(64).collect()));
        text.map(NodeName)
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for NodeName {
    type Error = NameError;
    fn try_from(name: String) -> Result<Self, NameError> {
        NodeName::new(&name)
    }
}

impl FromStr for NodeName {
    type Err = NameError;
    fn from_str(name: &str) -> Result<Self, NameError> {
        NodeName::new(name)
    }
}

impl From<NodeName> for String {
    fn from(name: NodeName) -> String {
        name.as_str().to_owned()
    }
}

/// One incarnation of a node. A restarted node keeps its name but has a new incarnation, so it does not hold the state
/// that the register attributes to its previous incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct NodeId {
    pub name: NodeName,
    pub incarnation: Incarnation,
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name)
    }
}

/// The digests of a configuration and of the files that it serves.
pub type Digests = [[u8; 32]; 2];

/// Returns the number that identifies a configuration in the log. It is the same on all nodes and never 0.
pub(crate) fn number_of(digests: Digests) -> u64 {
    let digest = blake3::hash(digests.as_flattened());
    u64::from_le_bytes(std::array::from_fn(|index| digest.as_bytes()[index])).max(1)
}

/// The local node's identity, as determined at startup.
#[derive(Debug, Clone)]
pub struct Identity {
    pub name: NodeName,
    /// A nonzero random number, chosen at each process start.
    pub incarnation: Incarnation,
    /// The other nodes, ordered by peer index. Messages from any other node are rejected.
    pub peers: ArrayVec<NodeName, MAX_PEERS>,
    /// The shared keys. The first one encrypts this node's messages.
    pub keys: KeyRing,
    /// The replicated configuration, without secrets, because a peer may fetch it to report a mismatch.
    pub config: Manifest,
    pub content: Manifest,
    /// The text from which a peer can rebuild the configuration. It contains no secret. Without it, nodes that differ
    /// cannot be aligned.
    pub source: Option<Manifest>,
    /// Version of the input log that this binary writes and applies.
    pub log_version: u16,
    /// Version of the link datagrams that this binary sends and accepts.
    pub link_version: u16,
    /// Version of the snapshots that this binary writes and reads.
    pub snapshot_version: u16,
    /// Number of workers on this node, at least 1. Each worker has its own session channel.
    pub workers: u16,
}

impl Identity {
    #[must_use]
    pub fn id(&self) -> NodeId {
        NodeId { name: self.name, incarnation: self.incarnation }
    }

    /// Returns the digests of the configuration and the content.
    #[must_use]
    pub fn digests(&self) -> Digests {
        [*self.config.digest(), *self.content.digest()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_names_of_1_to_32_valid_characters() {
        assert!(NodeName::new("a").is_ok());
        assert!(NodeName::new("Rack-3_left.example").is_ok());
        assert!(NodeName::new(&"x".repeat(32)).is_ok());
        for invalid in ["", "a b", "ä", "a\n", "a/b"] {
            assert!(NodeName::new(invalid).is_err(), "{invalid:?}");
        }
        assert!(NodeName::new(&"x".repeat(33)).is_err());
    }
}

//! The view and its JSON representation.

use arrayvec::ArrayVec;
use contract::decisions::Stamp;
use contract::{Epoch, Incarnation};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::identity::{NodeId, NodeName};

/// Maximum size of the in-sync set, including the primary.
pub const MAX_IN_SYNC: usize = 4;

/// Version of the JSON format.
const VERSION: u16 = 1;

/// The value stored in the register. The default represents a cluster that has never formed.
///
/// A view identifies the node that proposed it: the first member of the in-sync set. So two nodes never propose equal
/// views, and a node that finds its proposal in the register knows that its own compare-and-set succeeded.
#[derive(Debug, Clone, Default, Eq)]
pub struct View {
    pub epoch: Epoch,
    pub primary: Option<NodeId>,
    /// The nodes that hold the state, the primary included. The proposer comes first; every format keeps the order.
    pub in_sync: ArrayVec<NodeId, MAX_IN_SYNC>,
    pub decided: Decided,
}

/// The oldest [decisions](crate::decisions) on which a node may act. The default requires none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    #[serde(flatten)]
    pub writers: Stamp,
    /// A digest of those writers, which a takeover does not change.
    #[serde(default)]
    pub writers_digest: u64,
    /// The version of the client CAs and revocation lists, in µs since 1970.
    #[serde(default)]
    pub client_trust_us: u64,
}

impl Decided {
    /// Returns the stamp of the writers, if any have been recorded.
    #[must_use]
    pub fn stamp(&self) -> Option<Stamp> {
        (self.writers != Stamp::default()).then_some(self.writers)
    }

    /// Returns `None` for the default, which no format includes.
    pub(crate) fn if_any(self) -> Option<Decided> {
        (self != Decided::default()).then_some(self)
    }
}

/// Ignores `decided`, which release 0.7.0 drops from the views that it passes on.
impl PartialEq for View {
    fn eq(&self, other: &View) -> bool {
        (self.epoch, self.primary, &self.in_sync) == (other.epoch, other.primary, &other.in_sync)
    }
}

#[derive(Debug, Error)]
pub enum ViewError {
    #[error("invalid view in the register: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error(
        "unsupported view version {0} in the register: expected {VERSION}; run the same release on all nodes"
    )]
    Version(u16),
    #[error("invalid view in the register: it has an invalid incarnation or too many nodes")]
    Invalid,
}

/// The JSON representation of a view, which operators can read with the register's own tools.
#[derive(Serialize, Deserialize)]
struct StoredView {
    version: u16,
    epoch: u64,
    primary: Option<StoredNode>,
    in_sync: Vec<StoredNode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    decided: Option<Decided>,
}

#[derive(Serialize, Deserialize)]
struct StoredNode {
    name: NodeName,
    /// The incarnation, as 16 hexadecimal digits.
    run: String,
}

impl View {
    /// Returns the view for the next epoch, with `proposer` as primary.
    #[must_use]
    pub fn next(&self, proposer: NodeId, others: &[NodeId]) -> View {
        let members = [proposer].into_iter().chain(others.iter().copied());
        View {
            epoch: self.epoch.next(),
            primary: Some(proposer),
            in_sync: members.take(MAX_IN_SYNC).collect(),
            decided: self.decided,
        }
    }

    #[must_use]
    pub fn primary_name(&self) -> Option<NodeName> {
        self.primary.map(|node| node.name)
    }

    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.in_sync.contains(&node)
    }

    /// Serializes the view as JSON, for registers that store text.
    #[must_use]
    pub fn to_json(&self) -> String {
        let stored = StoredView {
            version: VERSION,
            epoch: self.epoch.0,
            primary: self.primary.map(StoredNode::from_id),
            in_sync: self.in_sync.iter().copied().map(StoredNode::from_id).collect(),
            decided: self.decided.if_any(),
        };
        serde_json::to_string(&stored).expect("a view always serializes to JSON")
    }

    /// Parses the output of [`Self::to_json`].
    ///
    /// # Errors
    /// Fails if the text is not JSON of the expected shape, has a different version, or contains invalid values.
    pub fn from_json(text: &[u8]) -> Result<View, ViewError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u16,
        }
        let Versioned { version } = serde_json::from_slice(text)?;
        if version != VERSION {
            return Err(ViewError::Version(version));
        }
        let stored: StoredView = serde_json::from_slice(text)?;
        let primary = stored.primary.map(StoredNode::parse).transpose()?;
        let mut in_sync = ArrayVec::new();
        for node in stored.in_sync {
            in_sync.try_push(node.parse()?).map_err(|_| ViewError::Invalid)?;
        }
        Ok(View {
            epoch: Epoch(stored.epoch),
            primary,
            in_sync,
            decided: stored.decided.unwrap_or_default(),
        })
    }
}

impl StoredNode {
    fn from_id(node: NodeId) -> StoredNode {
        StoredNode { name: node.name, run: node.incarnation.to_string() }
    }

    fn parse(self) -> Result<NodeId, ViewError> {
        let run = u64::from_str_radix(&self.run, 16).ok().filter(|run| *run != 0);
        let incarnation = Incarnation(run.ok_or(ViewError::Invalid)?);
        Ok(NodeId { name: self.name, incarnation })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn view_round_trips_through_json() {
        let node = |name, run| NodeId {
            name: NodeName::new(name).unwrap(),
            incarnation: Incarnation(run),
        };
        let view = View::default().next(node("left", u64::MAX), &[node("right", 1)]);
        let writers = Stamp { version: 7, author: u64::MAX };
        let decided = Decided { writers, writers_digest: u64::MAX, client_trust_us: 9 };
        for view in [View::default(), View { decided, ..view }] {
            let parsed = View::from_json(view.to_json().as_bytes()).unwrap();
            assert_eq!((parsed.decided, parsed), (view.decided, view));
        }
    }

    #[test]
    fn rejects_invalid_views() {
        let refused = |text: &str| View::from_json(text.as_bytes()).unwrap_err();
        assert!(matches!(refused("{"), ViewError::Malformed(_)));
        let newer = r#"{"version":2,"epoch":"?"}"#;
        assert!(matches!(refused(newer), ViewError::Version(2)));
        let zero_incarnation =
            r#"{"version":1,"epoch":1,"primary":{"name":"a","run":"0"},"in_sync":[]}"#;
        assert!(matches!(refused(zero_incarnation), ViewError::Invalid));
    }
}

//! The state that a node reports.

use serde::{Deserialize, Serialize};

/// A node's state, as reported to peers and operators. The discriminants are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node has just started, holds no state, and may assume any role.
    Starting = 1,
    /// The node has proposed itself as primary of a new pair, and does not serve until the peer acknowledges.
    Forming = 2,
    Primary = 3,
    Backup = 4,
    /// The node holds no state. It may join a primary or start fresh.
    Spare = 5,
    /// The node was a backup and left the in-sync set because its state diverged. Shown to operators as spare.
    #[serde(rename(serialize = "spare"))]
    Withdrawn = 6,
    /// The node is receiving a state transfer from the primary that admitted it.
    Joining = 7,
}

impl NodeState {
    pub(crate) fn from_byte(byte: u8) -> Option<NodeState> {
        use NodeState::{Backup, Forming, Joining, Primary, Spare, Starting, Withdrawn};
        [Starting, Forming, Primary, Backup, Spare, Withdrawn, Joining]
            .into_iter()
            .find(|state| *state as u8 == byte)
    }

    /// Returns whether a node in this state holds data that a service may depend on.
    #[must_use]
    pub fn holds_service(self) -> bool {
        matches!(self, NodeState::Primary | NodeState::Backup)
    }

    /// Returns whether a node in this state holds no connection state, regardless of its earlier roles.
    #[must_use]
    pub fn holds_nothing(self) -> bool {
        matches!(self, NodeState::Starting | NodeState::Spare | NodeState::Withdrawn)
    }
}

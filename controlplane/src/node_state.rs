//! The state that a node reports.

use serde::{Deserialize, Serialize};

/// A node's state, for peers and operators. The numbers cross the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Freshly started: holds no state, may become anything.
    Starting = 1,
    /// Proposed itself as primary of a new pair; does not serve before the peer acknowledged.
    Forming = 2,
    Primary = 3,
    Backup = 4,
    /// Holds no state. It may join a primary, or start afresh.
    Spare = 5,
    /// Was backup, and left the in-sync set because its state is not the primary's. Operators see a
    /// spare node.
    #[serde(rename(serialize = "spare"))]
    Withdrawn = 6,
    /// Takes in the state of the primary that admitted it.
    Joining = 7,
}

impl NodeState {
    /// The state with this number, if there is one.
    pub(crate) fn from_byte(byte: u8) -> Option<NodeState> {
        use NodeState::{Backup, Forming, Joining, Primary, Spare, Starting, Withdrawn};
        [Starting, Forming, Primary, Backup, Spare, Withdrawn, Joining]
            .into_iter()
            .find(|state| *state as u8 == byte)
    }

    /// Whether a service may depend on what this node holds.
    #[must_use]
    pub fn holds_service(self) -> bool {
        matches!(self, NodeState::Primary | NodeState::Backup)
    }

    /// Whether the sender's run holds nothing, whatever it held before.
    #[must_use]
    pub fn holds_nothing(self) -> bool {
        matches!(self, NodeState::Starting | NodeState::Spare | NodeState::Withdrawn)
    }
}

//! Operator commands that change a node's role.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::identity::NodeName;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "order", deny_unknown_fields)]
pub enum RoleCommand {
    /// Move the service to another node.
    Switchover {
        /// The node that should become primary. If absent, the other node is chosen.
        to: Option<NodeName>,
        /// Switch over even to a node that is more impaired than this one.
        #[serde(default)]
        force: bool,
    },
    /// Serve without the register, because the other machines are down.
    Promote,
    /// Leave the in-sync set until undrained. A primary performs a switchover first.
    Drain,
    /// Cancel a drain and rejoin.
    Undrain,
}

/// The outcome of an accepted command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "accepted")]
pub enum Accepted {
    /// A switchover has started. The node's status reports its progress.
    Began {
        /// The sequence number of the switchover within this incarnation, starting at 1.
        attempt: u32,
    },
    Done,
    /// The node was already in the requested state.
    NothingToDo,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RoleCommandError {
    #[error("unknown node {node}: expected one of the two nodes of this pair, or no name")]
    UnknownNode { node: NodeName },
    #[error(
        "this node is not the primary{}; run the switchover on the primary",
        .primary.map(|node| format!(" ({node} is)")).unwrap_or_default()
    )]
    NotPrimary { primary: Option<NodeName> },
    #[error("a role change is in progress; check `holdfast status` and retry when it has finished")]
    Busy,
    #[error(
        "cannot switch over to {peer}: it is unreachable on the link, the service LAN or both; check that it is running, and check both paths"
    )]
    PeerUnreachable { peer: NodeName },
    #[error(
        "cannot switch over to {peer}: it does not hold the state; retry when `holdfast status` shows `in sync`"
    )]
    PeerNotInSync { peer: NodeName },
    #[error(
        "cannot switch over to {peer}, which {test}; `holdfast switchover --force` overrides this"
    )]
    PeerUnfit { peer: NodeName, test: crate::fitness::Test },
    #[error(
        "cannot promote this node: {peer} is running and holds the connections; promote {peer}, or stop it first"
    )]
    PeerRunning { peer: NodeName },
    #[error(
        "cannot promote this node: another host has just announced a VIP; turn that host off, and try again"
    )]
    VipInUse,
    #[error("cannot switch over to {peer}, which {}", crate::fitness::Test::Register)]
    PeerLacksRegister { peer: NodeName },
    #[error(
        "cannot switch over, because this node cannot update the register; see the register line of `holdfast status`"
    )]
    LacksRegister,
    #[error(
        "cannot drain this node, which has the router's last route to a VIP; {peer} {}",
        crate::fitness::Test::Router
    )]
    LastRoute { peer: NodeName },
    #[error("{peer} is drained; run `holdfast undrain` on that node first")]
    PeerDrained { peer: NodeName },
    #[error(
        "cannot transfer the state to {peer}: the nodes differ in their {}; see `holdfast upgrade-check`",
        .differences.join(" and ")
    )]
    PeerIncompatible { peer: NodeName, differences: Vec<String> },
}

/// The kind of a [`RoleCommandError`], as the admin API reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    UnknownNode,
    NotPrimary,
    Busy,
    PeerUnreachable,
    PeerNotInSync,
    PeerDrained,
    PeerIncompatible,
    ServedElsewhere,
    /// A code from a later release.
    #[serde(other)]
    Other,
}

impl ErrorCode {
    /// Returns whether the cause is a state transfer or another role change that is still in progress.
    #[must_use]
    pub fn is_transient(self) -> bool {
        matches!(self, ErrorCode::Busy | ErrorCode::PeerNotInSync)
    }
}

impl RoleCommandError {
    /// Returns the error's code, and the node that it refers to.
    #[must_use]
    pub fn code(&self) -> (ErrorCode, Option<NodeName>) {
        use RoleCommandError::*;
        match *self {
            UnknownNode { node } => (ErrorCode::UnknownNode, Some(node)),
            NotPrimary { primary } => (ErrorCode::NotPrimary, primary),
            PeerRunning { peer } => (ErrorCode::ServedElsewhere, Some(peer)),
            VipInUse => (ErrorCode::ServedElsewhere, None),
            Busy => (ErrorCode::Busy, None),
            PeerUnreachable { peer } | PeerUnfit { peer, .. } => {
                (ErrorCode::PeerUnreachable, Some(peer))
            }
            PeerNotInSync { peer } | PeerLacksRegister { peer } | LastRoute { peer } => {
                (ErrorCode::PeerNotInSync, Some(peer))
            }
            LacksRegister => (ErrorCode::Busy, None),
            PeerDrained { peer } => (ErrorCode::PeerDrained, Some(peer)),
            PeerIncompatible { peer, .. } => (ErrorCode::PeerIncompatible, Some(peer)),
        }
    }
}

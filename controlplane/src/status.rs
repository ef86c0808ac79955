//! The member's part of the status shown to operators.

use serde::{Deserialize, Serialize};

use crate::fields::FileState;
use crate::identity::NodeName;
use crate::node_state::NodeState;
use crate::rollout::Outcome;
use crate::timeline::Timeline;

/// The gate mode of a primary. [`MemberStatus::gate`] is `None` on all other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Gate {
    Confirmed,
    Open,
}

/// The result of probing neighbors on a node's service LAN. Probes are sent only while the LAN path between nodes is
/// down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LanState {
    /// Probing is inactive, a response is still pending, or there is no neighbor to probe.
    #[default]
    Untested,
    /// A neighbor responded recently, so the LAN works in both directions.
    Answers,
    /// No neighbor has responded for two detection timeouts, or the NIC has no carrier.
    Silent,
}

/// The control plane's part of a node's status. Times are in µs on the node's monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    pub node: String,
    pub incarnation: String,
    #[serde(rename = "standing")]
    pub state: NodeState,
    pub since_us: u64,
    /// A human-readable description of what this node is waiting for, or why it is spare.
    pub reason: Option<String>,
    /// Whether the node is a spare because its peers have refused it, so that an operator must intervene.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// Whether the node is a spare only because the primary runs another release. It can take over by a switchover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_upgrade: bool,
    pub gate: Option<Gate>,
    /// Whether the node has suspended traffic because another node may have replaced it.
    pub silent: bool,
    /// Why the node is silent, and what it still sends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence: Option<String>,
    /// Whether an operator has promoted the node, and the register has yet to confirm that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub promoted: bool,
    /// The state of this node's connection to the service LAN.
    #[serde(default)]
    pub lan: LanState,
    /// The [fitness tests](crate::fitness::Test::name) that this node fails.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_tests: Vec<String>,
    /// The time until this node stops waiting for a node that may hold the connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder_timeout_in_us: Option<u64>,
    /// Whether this node cannot reach etcd or a majority of the voters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_register: bool,
    /// The results of the network probes, which the admin API reports by name.
    #[serde(skip)]
    pub network_outcomes: contract::Outcomes,
    /// Whether this node uses the Raft register without being one of its voters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
    /// In routed mode, the nodes that announce the VIPs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announcers: Option<Vec<String>>,
    pub epoch: u64,
    pub primary: Option<String>,
    /// The nodes in the in-sync set, starting with the primary.
    pub in_sync: Vec<String>,
    /// Whether there is a backup, and all in-sync nodes are reachable and agree on the view.
    pub pair_in_sync: bool,
    /// What could prevent a takeover although the group is in sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover_obstacle: Option<String>,
    /// The pools that serve no client, because this primary cannot know which of their backends has the current data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held_pools: Vec<String>,
    /// Whether this primary refuses all client certificates, because it may have missed a revocation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_clients: bool,
    /// The other nodes, in configuration order.
    pub peers: Vec<PeerStatus>,
    /// The IDs of this node's shared keys, starting with the key used for encryption.
    #[serde(default)]
    pub keys: Vec<String>,
    /// This node's last takeover.
    pub takeover: Option<Timeline>,
    /// The last switchover started on this node.
    pub switchover: Option<SwitchoverStatus>,
    pub drained: bool,
    /// Whether the node is preparing to restart itself with another configuration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarting: bool,
    /// Identifies the configuration in effect and its served files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configuration: Option<String>,
    #[serde(default)]
    pub file: FileState,
    /// The outcome of this node's file, as it was last loaded.
    #[serde(default)]
    pub outcome: Outcome,
    /// Why the last reload failed on this node, or why its change was abandoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reload_error: Option<String>,
    /// A configuration that this node has read but not yet adopted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reload: Option<ReloadStatus>,
    /// The node that serves this group while all nodes are healthy. Set only if there are several groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// Whether this node is spare only because the group already has the configured number of `copies`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    pub refusals: Vec<Refusal>,
    pub counters: MemberCounters,
}

impl MemberStatus {
    /// Returns whether a switchover by snapshot from this node is making progress. No timeout may then stop the node,
    /// because it has the only complete copy of the connections.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        self.switchover.as_ref().is_some_and(|last| last.progressing)
    }

    /// Returns whether the connections would survive the loss of the primary, given the faults detected so far.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        (self.pair_in_sync || self.standby) && self.takeover_obstacle.is_none()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    pub name: String,
    /// The peer's most recently seen incarnation, or `None` if the peer has never been seen.
    pub incarnation: Option<String>,
    /// The state that the peer reports, or `None` if it has never been seen.
    #[serde(rename = "standing")]
    pub state: Option<String>,
    pub in_sync: bool,
    pub drained: bool,
    /// The format versions of the peer's binary, or `None` if the peer has never been seen.
    pub versions: Option<Versions>,
    /// The IDs of the peer's shared keys, starting with the key used for encryption.
    #[serde(default)]
    pub keys: Vec<String>,
    pub link: PathStatus,
    /// The status of the second link, or `None` if this node has only one link.
    #[serde(default)]
    pub second_link: Option<PathStatus>,
    /// The link used for datagrams to this peer: 1 or 2.
    #[serde(default = "first_link")]
    pub active_link: u8,
    pub lan: PathStatus,
    /// The LAN state that the peer reports.
    #[serde(default)]
    pub lan_state: LanState,
    /// The fitness tests that the peer fails, if it is reachable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_tests: Vec<String>,
    /// The state of the peer's file when the peer was last seen.
    #[serde(default)]
    pub file: FileState,
    /// Whether the peer's last reload failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reload_failed: bool,
    /// Whether the peer is restarting itself, or has just started and is not in sync yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarting: bool,
}

impl PeerStatus {
    pub fn paths(&self) -> impl Iterator<Item = PathStatus> {
        [self.link, self.lan].into_iter().chain(self.second_link)
    }

    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.paths().any(|path| path.heard)
    }
}

fn first_link() -> u8 {
    1
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathStatus {
    /// Whether a heartbeat arrived within the detection timeout.
    pub heard: bool,
    /// Time since the last heartbeat in µs, or `None` if none has arrived.
    pub last_heard_us_ago: Option<u64>,
    /// The adaptive detection timeout of this path.
    pub timeout_us: u64,
}

/// How the successor gets the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SwitchoverBy {
    /// The successor already holds the state, because it has been applying the log.
    Log,
    /// The successor receives snapshots while the service is paused.
    Snapshot,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// Version of heartbeats and other control messages.
    pub control: u16,
    pub link: u16,
    /// Version of the log, which defines the effect of each record on a shard.
    pub log: u16,
    pub snapshot: u16,
}

/// The status of a switchover on the old primary. Times are in µs on that node's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchoverStatus {
    /// The sequence number of the switchover within this incarnation, starting at 1.
    pub attempt: u32,
    pub to: String,
    pub by: SwitchoverBy,
    /// When the node stopped stepping, or when the switchover was requested if the node has not stopped yet.
    pub began_us: u64,
    /// When the whole log was confirmed and all packets had been sent.
    pub quiet_us: Option<u64>,
    /// When the register named the successor as primary, in `epoch`.
    pub handed_over_us: Option<u64>,
    pub epoch: Option<u64>,
    /// When the successor first reported that it was serving.
    pub peer_serves_us: Option<u64>,
    /// Why the switchover failed, in which case this node keeps serving.
    pub failed: Option<String>,
    /// The bytes of the snapshots that the successor has confirmed.
    #[serde(default)]
    pub transferred_bytes: u64,
    /// Whether the successor has recently confirmed more of the snapshots, and does not serve yet.
    #[serde(default)]
    pub progressing: bool,
}

impl SwitchoverStatus {
    pub(crate) fn new(
        attempt: u32,
        to: NodeName,
        by: SwitchoverBy,
        now_us: u64,
    ) -> SwitchoverStatus {
        SwitchoverStatus {
            attempt,
            to: to.to_string(),
            by,
            began_us: now_us,
            quiet_us: None,
            handed_over_us: None,
            epoch: None,
            peer_serves_us: None,
            failed: None,
            transferred_bytes: 0,
            progressing: false,
        }
    }

    /// Returns each stage with its time in microseconds since this node's last step.
    #[must_use]
    pub fn steps(&self) -> [(&'static str, Option<u64>); 4] {
        let after = |at_us: u64| at_us.saturating_sub(self.began_us);
        [
            ("last step", Some(0)),
            ("all confirmed", self.quiet_us.map(after)),
            ("handed over", self.handed_over_us.map(after)),
            ("peer serves", self.peer_serves_us.map(after)),
        ]
    }
}

/// The nodes that block a pending reload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadStatus {
    /// The value that [`MemberStatus::configuration`] has once the change is in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configuration: Option<String>,
    /// The nodes that have yet to load the same files.
    pub waits_for: Vec<String>,
    /// Nodes that have reloaded a different configuration.
    pub differs_from: Vec<String>,
    /// Why the change was abandoned. The next reload tries again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The keys in which the file differs from the configuration in effect. The daemon fills them in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
}

/// A mismatch that prevents this node from pairing with a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub what: String,
    /// The differing lines, prefixed with `- ` (this node only) or `+ ` (peer only).
    pub diff: String,
}

/// Control plane counters since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCounters {
    pub heartbeats_sent: u64,
    pub messages_received: u64,
    pub malformed: u64,
    pub other_version: u64,
    pub unknown_key: u64,
    pub unauthentic: u64,
    pub strangers: u64,
    pub replayed: u64,
    pub former_run: u64,
    pub own_reflected: u64,
    pub own_stalls: u64,
    pub longest_stall_us: u64,
    #[serde(default)]
    pub link_changes: u64,
    pub events_dropped: u64,
}

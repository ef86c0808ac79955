//! The `--json` output: the fields that scripts commonly need at the top level, and the full status in `details`.

use admin::{GroupStatus, MemoryStatus, Status};
use controlplane::{
    NodeState, Timeline,
    status::{Gate, PeerStatus},
};
use serde::Serialize;
use serde_json::Value;

/// Returns the output of `holdfast status --json`.
pub fn to_json(status: &Status) -> serde_json::Result<String> {
    let summary = Summary::new(status);
    if status.knows_counts() {
        return serde_json::to_string(&summary);
    }

    let mut json = serde_json::to_value(summary)?;
    if let Some(pools) = json.pointer_mut("/details/pools") {
        clear_backend_counts(pools);
    }
    Ok(json.to_string())
}

/// Replaces the counts in a list of pools with null, so that no script takes a backend for unused.
pub fn clear_backend_counts(pools: &mut Value) {
    for pool in pools.as_array_mut().into_iter().flatten() {
        for backend in pool["backends"].as_array_mut().into_iter().flatten() {
            for count in ["connections", "opened", "failed", "bytes_to", "bytes_from"] {
                backend[count] = Value::Null;
            }
        }
    }
}

#[derive(Debug, Serialize)]
pub struct Summary<'a> {
    node: &'a str,
    role: NodeState,
    /// The condition that the node is waiting for, or the reason it is a spare.
    reason: Option<&'a str>,
    /// Whether the node owns the service addresses and serves clients.
    serving: bool,
    /// Whether the primary and the backup hold the same state.
    in_sync: bool,
    epoch: u64,
    /// Whether an operator has drained this node.
    drained: bool,
    gate: Option<Gate>,
    peers: &'a [PeerStatus],
    connections: u64,
    memory: MemoryStatus,
    /// The steps of this node's last takeover, in microseconds after the old primary's last heartbeat.
    takeover: Option<Takeover>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    groups: Vec<Group<'a>>,
    details: &'a Status,
}

#[derive(Debug, Serialize)]
struct Group<'a> {
    group: u8,
    role: NodeState,
    primary: Option<&'a str>,
    home: Option<&'a str>,
    in_sync: bool,
    epoch: u64,
    connections: u64,
}

#[derive(Debug, Serialize)]
struct Takeover {
    epoch: u64,
    /// Whether this was a switchover.
    planned: bool,
    suspicion_us: Option<u64>,
    epoch_won_us: Option<u64>,
    log_applied_us: Option<u64>,
    vip_claimed_us: Option<u64>,
    first_packet_us: Option<u64>,
    last_kick_us: Option<u64>,
}

impl<'a> Summary<'a> {
    pub fn new(status: &'a Status) -> Self {
        let member = &status.member;
        Self {
            node: &member.node,
            role: member.state,
            reason: member.reason.as_deref(),
            serving: status.is_serving(),
            in_sync: member.pair_in_sync,
            epoch: member.epoch,
            drained: member.drained,
            gate: member.gate,
            peers: &member.peers,
            connections: status.connections.open,
            memory: status.memory,
            takeover: member.takeover.as_ref().map(Takeover::new),
            groups: status.groups.iter().map(Group::new).collect(),
            details: status,
        }
    }
}

impl<'a> Group<'a> {
    fn new(status: &'a GroupStatus) -> Self {
        let member = &status.member;
        Self {
            group: status.group,
            role: member.state,
            primary: member.primary.as_deref(),
            home: member.home.as_deref(),
            in_sync: status.is_healthy(),
            epoch: member.epoch,
            connections: status.connections,
        }
    }
}

impl Takeover {
    fn new(timeline: &Timeline) -> Self {
        let [_, suspicion, epoch_won, log_applied, vip_claimed, first_packet, last_kick] =
            timeline.steps().map(|(_, after_us)| after_us);
        Self {
            epoch: timeline.epoch,
            planned: timeline.planned,
            suspicion_us: suspicion,
            epoch_won_us: epoch_won,
            log_applied_us: log_applied,
            vip_claimed_us: vip_claimed,
            first_packet_us: first_packet,
            last_kick_us: last_kick,
        }
    }
}

/// Returns whether the node is in sync in every group that needs it.
pub fn is_healthy(status: &Status) -> bool {
    status.member.pair_in_sync || status.member.standby
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::testing;

    #[test]
    fn node_without_state_prints_null_for_the_connections_of_a_backend() {
        for (state, expected) in [(NodeState::Primary, 5.into()), (NodeState::Spare, Value::Null)] {
            let mut status = testing::primary();
            status.member.state = state;

            let json: Value = serde_json::from_str(&to_json(&status).unwrap()).unwrap();
            assert_eq!(
                json["details"]["pools"][0]["backends"][0].get("connections"),
                Some(&expected)
            );
        }
    }
}

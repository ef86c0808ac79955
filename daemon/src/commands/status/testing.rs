//! Sample statuses for tests of the code that displays them.

use admin::{ConnectionCounts, LinkStatus, MemoryStatus, StateTransferStatus, Status};
use controlplane::status::{MemberCounters, PathStatus, PeerStatus};
use serde_json::json;

/// Returns the status of a primary with one backup, one service and one backend.
pub fn primary() -> Status {
    let path = json!({ "heard": true, "last_heard_us_ago": 2000, "timeout_us": 50_000 });
    let versions = json!({ "control": 8, "link": 5, "log": 4, "snapshot": 7 });
    let member = json!({
        "node": "a", "incarnation": "1", "standing": "primary", "since_us": 0, "reason": null,
        "gate": "confirmed", "silent": false, "epoch": 7, "primary": "a", "in_sync": ["a", "b"],
        "pair_in_sync": true, "takeover": null, "switchover": null, "drained": false,
        "refusals": [], "counters": MemberCounters::default(),
        "peers": [{
            "name": "b", "incarnation": "2", "standing": "backup", "in_sync": true,
            "drained": false, "versions": versions, "link": path, "lan": path,
        }],
    });
    let pool = json!({
        "name": "db", "counters": { "no_backend": 3 },
        "backends": [{
            "name": "pg \"1\"", "address": "10.0.5.11:5432", "weight": 1, "backup": false,
            "connections": 5, "opened": 9, "failed": 1, "bytes_to": 10, "bytes_from": 20,
            "health": { "state": "down", "reason": "refused", "for_us": 5 },
        }],
    });
    let status = json!({
        "version": "0.7.0", "versions": versions, "cluster": "shop", "pid": 1, "now_us": 5,
        "uptime_us": 2_500_000, "member": member, "pools": [pool],
        "vips": [{ "address": "10.0.0.1", "mac": "02:00:00:00:00:01", "owned": true, "conflict": null }],
        "connections": ConnectionCounts::default(), "memory": MemoryStatus::default(),
        "services": [{
            "name": "web", "port": 80, "connections": 4, "half_open": 0, "buffer_bytes": 0,
            "syn_cookies": false, "counters": { "refused_rate": 2, "strays": 1 },
        }],
        "link": LinkStatus::default(), "handover": StateTransferStatus::default(), "workers": [],
        "ports": [{
            "name": "lan", "device": "eth1", "carrier": true, "speed_mbit": 10_000, "missed": 3,
            "no_buffer": 0, "receive_errors": 0, "send_errors": 0, "counters": {},
        }],
    });
    serde_json::from_value(status).expect("the sample status should be complete")
}

/// Returns the status of peer "b", whose link and LAN paths are in the same state.
pub fn peer(heard: bool, last_heard_us_ago: Option<u64>) -> PeerStatus {
    let path = PathStatus { heard, last_heard_us_ago, timeout_us: 50_000 };
    let peer = primary().member.peers.remove(0);
    PeerStatus { incarnation: None, state: None, versions: None, link: path, lan: path, ..peer }
}

/// Returns the status of a node that is primary of group 1 and backup of group 0, which owns the VIP.
pub fn two_groups() -> Status {
    use controlplane::{MemberStatus, NodeState};
    let mut status = primary();
    status.vips[0].owned = false;
    for (group, state, node) in [(0, NodeState::Backup, "b"), (1, NodeState::Primary, "a")] {
        let Status { member, services, pools, workers, .. } = primary();
        let member =
            MemberStatus { state, primary: Some(node.into()), home: Some(node.into()), ..member };
        status.groups.push(admin::GroupStatus {
            group,
            serving: group == 1,
            connections: 4,
            member,
            services,
            pools,
            tls: None,
            workers,
        });
    }
    status
}

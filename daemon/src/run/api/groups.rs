//! Treats a node's groups as a unit in its status.

use std::collections::BTreeSet;

use controlplane::{MemberStatus, NodeState};

/// Combines the statuses of a node's members, one per group, into a status of the whole node.
pub fn aggregate(members: &[MemberStatus]) -> MemberStatus {
    use NodeState::{Backup, Forming, Joining, Primary, Spare};
    if let [only] = members {
        return only.clone();
    }

    // The member with the highest role provides every field that is not combined below.
    let all = || members.iter();
    let highest = [Primary, Backup, Joining, Forming, Spare]
        .into_iter()
        .find_map(|state| all().find(|member| member.state == state));
    let mut node = highest.unwrap_or(&members[0]).clone();

    // A group that has enough copies without this node does not count against it.
    let mut needed = all().enumerate().filter(|(_, member)| !member.standby);
    node.reason = needed
        .find_map(|(group, member)| Some(format!("group {group}: {}", member.reason.as_ref()?)));
    node.pair_in_sync = all().all(|member| member.pair_in_sync || member.standby);
    node.takeover_obstacle = all().find_map(|member| member.takeover_obstacle.clone());
    let failed_tests = BTreeSet::from_iter(all().flat_map(|member| member.failed_tests.clone()));
    node.failed_tests = failed_tests.into_iter().collect();
    let held_pools = BTreeSet::from_iter(all().flat_map(|member| member.held_pools.clone()));
    node.held_pools = held_pools.into_iter().collect();

    node.drained = all().all(|member| member.drained);
    node.standby = all().all(|member| member.standby);
    node.silent = all().any(|member| member.silent);
    node.promoted = all().any(|member| member.promoted);
    node.silence = all().find_map(|member| member.silence.clone());
    node.epoch = all().map(|member| member.epoch).sum();
    node.home = None;
    node.reload = all().find_map(|member| member.reload.clone());

    // Show the latest role changes, but prefer a takeover in a group that this node still serves.
    node.switchover =
        all().filter_map(|member| member.switchover.clone()).max_by_key(|last| last.began_us);
    let took_over = all().filter(|member| member.takeover.is_some());
    let last = took_over.max_by_key(|member| (member.state == Primary, member.since_us));
    node.takeover = last.and_then(|member| member.takeover);

    // Stalls and messages from unknown senders are per node, so a sum over the groups would count them repeatedly.
    node.counters = members[0].counters;

    // The node is only as well protected as the group with the smallest in-sync set.
    for member in members {
        if member.in_sync.len() < node.in_sync.len() {
            node.in_sync.clone_from(&member.in_sync);
        }
        if node.refusals.is_empty() {
            node.refusals.clone_from(&member.refusals);
        }
        for (combined, peer) in node.peers.iter_mut().zip(&member.peers) {
            // With `copies`, a peer is not necessarily a member of every group.
            combined.in_sync |= peer.in_sync && node.pair_in_sync;
            if peer.state.as_deref() == Some("primary") {
                combined.state.clone_from(&peer.state);
            }
        }
    }
    node
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::testing;

    fn members() -> Vec<MemberStatus> {
        testing::two_groups().members().cloned().collect()
    }

    #[test]
    fn node_is_primary_with_any_group_and_in_sync_with_all() {
        let mut members = members();
        members[0].pair_in_sync = false;
        let node = aggregate(&members);
        assert_eq!((node.state, node.pair_in_sync), (NodeState::Primary, false));
        members[0].standby = true;
        assert!(aggregate(&members).pair_in_sync);
    }
}

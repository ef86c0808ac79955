//! Treats a node's groups as a unit: aggregates their status and dispatches commands to all of them.

use admin::RequestError;
use controlplane::{Accepted, MemberStatus, NodeState, RoleCommand};

pub fn aggregate(members: &[MemberStatus]) -> MemberStatus {
    use NodeState::{Backup, Forming, Joining, Primary, Spare};
    if let [only] = members {
        return only.clone();
    }
    let all = || members.iter();
    let highest = [Primary, Backup, Joining, Forming, Spare]
        .into_iter()
        .find_map(|state| all().find(|member| member.state == state));
    let mut node = highest.unwrap_or(&members[0]).clone();
    let mut needed = all().enumerate().filter(|(_, member)| !member.standby);
    node.reason = needed
        .find_map(|(group, member)| Some(format!("group {group}: {}", member.reason.as_ref()?)));
    node.pair_in_sync = all().all(|member| member.pair_in_sync || member.standby);
    node.takeover_obstacle = all().find_map(|member| member.takeover_obstacle.clone());
    node.drained = all().all(|member| member.drained);
    node.standby = all().all(|member| member.standby);
    node.silent = all().any(|member| member.silent);
    node.epoch = all().map(|member| member.epoch).sum();
    node.home = None;
    node.reload = all().find_map(|member| member.reload.clone());
    node.switchover =
        all().filter_map(|member| member.switchover.clone()).max_by_key(|last| last.began_us);
    let took_over = all().filter(|member| member.takeover.is_some());
    let last = took_over.max_by_key(|member| (member.state == Primary, member.since_us));
    node.takeover = last.and_then(|member| member.takeover);
    // Stalls and messages from unknown senders are per node, so a sum over the groups would count them repeatedly.
    node.counters = members[0].counters;
    for member in members {
        if member.in_sync.len() < node.in_sync.len() {
            node.in_sync.clone_from(&member.in_sync);
        }
        if node.refusals.is_empty() {
            node.refusals.clone_from(&member.refusals);
        }
        for (sum, peer) in node.peers.iter_mut().zip(&member.peers) {
            // With `copies`, a peer is not necessarily a member of every group.
            sum.in_sync |= peer.in_sync && node.pair_in_sync;
            if peer.state.as_deref() == Some("primary") {
                sum.state.clone_from(&peer.state);
            }
        }
    }
    node
}

/// Passes a command to each affected group via `send`, and stops at the first rejection. Groups with their primary on
/// this node go first, so that a node that cannot switch them over remains a backup of the others.
pub fn dispatch(
    command: RoleCommand,
    members: &[MemberStatus],
    mut send: impl FnMut(usize) -> Result<Accepted, RequestError>,
) -> Result<Accepted, RequestError> {
    let (mut groups, others): (Vec<_>, Vec<_>) =
        (0..members.len()).partition(|group| members[*group].state == NodeState::Primary);
    if groups.is_empty() || !matches!(command, RoleCommand::Switchover { .. }) {
        groups.extend(others);
    }
    let mut outcome = Accepted::NothingToDo;
    for group in groups {
        let accepted = send(group)?;
        if outcome == Accepted::NothingToDo {
            outcome = accepted;
        }
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use controlplane::RoleCommandError;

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

    #[test]
    fn commands_go_to_primary_groups_first() {
        let reached = |command, response: Result<Accepted, RequestError>| {
            let mut reached = Vec::new();
            let outcome = dispatch(command, &members(), |group| {
                reached.push(group);
                response.clone()
            });
            assert_eq!(outcome, response);
            reached
        };
        assert_eq!(reached(RoleCommand::Switchover { to: None }, Ok(Accepted::Done)), [1]);
        assert_eq!(reached(RoleCommand::Drain, Ok(Accepted::Done)), [1, 0]);
        assert_eq!(reached(RoleCommand::Drain, Err(RoleCommandError::Busy.into())), [1]);
    }
}

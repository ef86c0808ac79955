//! Checks that whichever node dies next, the others hold all that clients have received.

use engine::addr::Flow;
use replication::{GateMode, Role, majority_of};

use super::{CheckResult, World};
use crate::check::Promise;
use crate::check::states::States;
use crate::host::exchange::RELAY_PORTS;

pub(super) const BACKUP_TRANSITIONS: &str = "transitions on a backup";
pub(super) const PRIMARY_TRANSITIONS: &str = "transitions on a primary with a backup";
pub(super) const LONE_PRIMARY_TRANSITIONS: &str = "transitions on a primary alone";

/// What was last seen of a node.
#[derive(Debug, Default)]
pub(super) struct Sample {
    role: Option<Role>,
    /// Of each of its shards.
    digests: Vec<u64>,
    states: States<Flow>,
}

impl World {
    /// A node has just made a promise in the name of all that are in sync. If it died now, could
    /// each of the others keep it?
    pub(super) fn check_promise(
        &mut self,
        group: usize,
        sender: usize,
        promise: &Promise,
    ) -> CheckResult {
        if self.plan.diverges.is_some() {
            return Ok(());
        }
        let others: Vec<usize> =
            (0..self.nodes.len()).filter(|other| self.may_succeed(group, *other, sender)).collect();
        if others.is_empty() {
            self.coverage.count("promises", "made where no other node holds the state");
        }
        // The port of a connection to a server is not the relay's.
        let Flow { local, remote } = promise.flow;
        let backend = self.plan.backend_addresses().position(|ip| remote.addr == ip.into());
        let service =
            backend.map_or(local.port, |backend| RELAY_PORTS[self.plan.backends[backend].pool]);
        if self.plan.majority_ports().any(|port| port == service) {
            return self.check_promise_by_majority(group, &others, sender, promise);
        }
        others
            .into_iter()
            .try_for_each(|other| self.check_promise_on(group, other, sender, promise))
    }

    /// Every group that suffices for a takeover must include a node that can keep the promise. A dead node counts as
    /// one, since it may have confirmed.
    fn check_promise_by_majority(
        &mut self,
        group: usize,
        others: &[usize],
        sender: usize,
        promise: &Promise,
    ) -> CheckResult {
        let nodes = self.groups[group].view.in_sync.len();
        let in_sync = |other: &&usize| self.is_in_sync(group, **other);
        let in_sync: Vec<usize> = others.iter().filter(in_sync).copied().collect();
        let (mut lacking, mut result) = (0, Ok(()));
        for other in in_sync {
            if let Err(error) = self.check_promise_on(group, other, sender, promise) {
                self.coverage.count("promises", "beyond one other node, and held by a majority");
                (lacking, result) = (lacking + 1, Err(error));
            }
        }
        if lacking > nodes - majority_of(nodes).min(nodes) { result } else { Ok(()) }
    }

    /// Whether `other` may have to keep what `sender` promises.
    fn may_succeed(&self, group: usize, other: usize, sender: usize) -> bool {
        let process =
            self.nodes[other].process.as_ref().filter(|process| process.holds_state(group));
        let (Some(process), Some(sending)) = (process, &self.nodes[sender].process) else {
            return false;
        };
        let counts = sending
            .directive(group)
            .logs
            .into_iter()
            .flatten()
            .any(|log| log.required && log.incarnation == process.incarnation);
        // One that joins has what left before its log began to count only when it is counted in.
        let joined = process.role(group) != Role::Joining || self.is_in_sync(group, other);
        other != sender && joined && (counts || !self.plan.register.is_binding())
    }

    fn check_promise_on(
        &mut self,
        group: usize,
        other: usize,
        sender: usize,
        promise: &Promise,
    ) -> CheckResult {
        let Some(other) = &self.nodes[other].process else { return Ok(()) };
        let keeps = |shard| promise.is_kept_by(shard);
        if other.shards_of(group).find_map(keeps) == Some(true) {
            self.coverage.count("promises", "applied on the other node");
            return Ok(());
        }
        let after_takeover = other.takeover_shards(group).find_map(keeps);
        if after_takeover == Some(true) {
            self.coverage.count("promises", "received by the other node");
            return Ok(());
        }
        let sender = self.nodes[sender].process.as_ref();
        let is_closed =
            sender.is_none_or(|process| process.shards_of(group).find_map(keeps).is_none());
        let may_be_closed = matches!(other.role(group), Role::Primary(_));
        if after_takeover.is_none() && (is_closed || may_be_closed) {
            self.coverage.count("promises", "to a connection that is over");
            return Ok(());
        }
        let state = other.takeover_shards(group).find_map(|shard| shard.standing(&promise.flow));
        Err(format!("if it died now, {promise:?} would be broken: the other has {state:?}"))
    }

    /// Counts how a node and its connections have changed since the last look.
    pub(super) fn sample_states(&mut self, group: usize, index: usize) {
        let node = &mut self.nodes[index];
        let Some(process) = node.process.as_ref().filter(|process| !process.trigger.is_dead())
        else {
            return;
        };
        let (seen, role) = (&mut node.seen[group], process.role(group));
        if seen.role != Some(role) {
            let change = format!("{} -> {}", seen.role.map_or("start", name_of), name_of(role));
            self.coverage.count("roles", &change);
            seen.role = Some(role);
        }
        let digests = || process.shards_of(group).map(|shard| shard.digest());
        if digests().eq(seen.digests.iter().copied()) {
            return;
        }
        seen.digests = digests().collect();
        let kind = match role {
            Role::Spare | Role::Joining => return seen.states.clear(),
            Role::Backup => BACKUP_TRANSITIONS,
            Role::Primary(GateMode::Confirmed) => PRIMARY_TRANSITIONS,
            Role::Primary(GateMode::Open) => LONE_PRIMARY_TRANSITIONS,
        };
        let states = process.shards_of(group).flat_map(|shard| shard.states());
        seen.states.sample(kind, "LISTEN", states, &mut self.coverage);
    }
}

fn name_of(role: Role) -> &'static str {
    match role {
        Role::Spare => "spare",
        Role::Joining => "joining",
        Role::Backup => "backup",
        Role::Primary(GateMode::Confirmed) => "primary with a backup",
        Role::Primary(GateMode::Open) => "primary alone",
    }
}

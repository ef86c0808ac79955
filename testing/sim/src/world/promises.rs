//! Checks that if any node crashed now, the other nodes could reproduce everything that clients have received.

use contract::{Epoch, GateMode, Role, majority_of};
use engine::addr::Flow;

use super::{CheckResult, World};
use crate::check::Promise;
use crate::check::states::States;
use crate::host::exchange::RELAY_PORTS;

pub(super) const BACKUP_TRANSITIONS: &str = "transitions on a backup";
pub(super) const PRIMARY_TRANSITIONS: &str = "transitions on a primary with a backup";
pub(super) const LONE_PRIMARY_TRANSITIONS: &str = "transitions on a primary without a backup";

/// The most recently sampled state of a node.
#[derive(Debug, Default)]
pub(super) struct Sample {
    role: Option<Role>,
    /// The digest of each shard.
    digests: Vec<u64>,
    states: States<Flow>,
    /// The node's latest promise to a client.
    pub promise: Option<Promise>,
    epoch: Epoch,
}

impl World {
    /// Checks that the other in-sync nodes could keep a promise that `sender` has just made, if `sender` crashed now.
    pub(super) fn check_promise(
        &self,
        group: usize,
        sender: usize,
        promise: &Promise,
    ) -> CheckResult {
        let others = (0..self.nodes.len()).filter(|other| self.may_succeed(group, *other, sender));
        self.check_promise_among(group, others.collect(), sender, promise)
    }

    /// Checks that the members of a primary's new view can keep the latest promise that it made under an earlier one.
    pub(super) fn check_earlier_promise(&mut self, group: usize, sender: usize) -> CheckResult {
        let node = &mut self.nodes[sender];
        let Some(process) = &node.process else { return Ok(()) };
        let (seen, epoch) = (&mut node.seen[group], process.directive(group).epoch);

        let is_new = std::mem::replace(&mut seen.epoch, epoch) != epoch;
        let applies = is_new
            && matches!(process.role(group), Role::Primary(_))
            && *process.view(group) == self.groups[group].view;
        let Some(promise) = seen.promise.filter(|_| applies && self.groups[group].excuse.is_none())
        else {
            return Ok(());
        };

        let is_member = |other: &usize| {
            self.is_in_sync(group, *other) && self.may_succeed(group, *other, sender)
        };
        let others = (0..self.nodes.len()).filter(is_member).collect();
        self.check_promise_among(group, others, sender, &promise)
            .map_err(|error| format!("node {sender} changed its view too early: {error}"))
    }

    fn check_promise_among(
        &self,
        group: usize,
        others: Vec<usize>,
        sender: usize,
        promise: &Promise,
    ) -> CheckResult {
        if self.plan.diverges.is_some() {
            return Ok(());
        }
        if others.is_empty() {
            self.coverage.count("promises", "made while no other node held the state");
        }
        // A backend connection does not use the relay's port, so find that port through the backend's pool.
        let Flow { local, remote } = promise.flow;
        let backend = self.plan.backend_addresses().position(|ip| remote.addr == ip.into());
        let port_of =
            |pool| RELAY_PORTS[if Some(pool) == self.plan.session_pool() { pool } else { 0 }];
        let service =
            backend.map_or(local.port, |backend| port_of(self.plan.backends[backend].pool));
        if self.plan.majority_ports().any(|port| port == service) {
            return self.check_promise_by_majority(group, &others, sender, promise);
        }
        others
            .into_iter()
            .try_for_each(|other| self.check_promise_on(group, other, sender, promise))
    }

    /// Checks that every set of nodes large enough for a takeover includes one that can keep the promise. A dead node
    /// counts as such a node, since it may have confirmed the log.
    fn check_promise_by_majority(
        &self,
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
                self.coverage.count("promises", "missing on a backup under the majority rule");
                (lacking, result) = (lacking + 1, Err(error));
            }
        }
        if lacking > nodes - majority_of(nodes).min(nodes) { result } else { Ok(()) }
    }

    /// Returns whether `other` may have to keep the promises of `sender`.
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
        // A joining node is only guaranteed to have the earlier log once it has been added to the in-sync set.
        let joined = process.role(group) != Role::Joining || self.is_in_sync(group, other);
        other != sender && joined && (counts || !self.plan.register.is_binding())
    }

    fn check_promise_on(
        &self,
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
            self.coverage.count("promises", "made on a closed connection");
            return Ok(());
        }
        let state = other
            .takeover_shards(group)
            .find_map(|shard| shard.connections().state_of(&promise.flow));
        Err(format!("a crash now would break {promise:?}: the other node has {state:?}"))
    }

    /// Counts the role changes and TCP state transitions of a node since the last sample.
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
        let states = process.shards_of(group).flat_map(|shard| shard.connections().states());
        seen.states.sample(kind, "LISTEN", states, &self.coverage);
    }
}

fn name_of(role: Role) -> &'static str {
    match role {
        Role::Spare => "spare",
        Role::Joining => "joining",
        Role::Backup => "backup",
        Role::Primary(GateMode::Confirmed) => "primary with a backup",
        Role::Primary(GateMode::Open) => "primary without a backup",
    }
}

//! Checks that whichever node dies next, the others hold all that clients have received.

use engine::addr::Flow;
use replication::{GateMode, Role, majority_of};

use super::{Verdict, World};
use crate::check::Promise;
use crate::check::states::States;
use crate::host::talk::RELAY_PORTS;

pub(super) const ON_A_BACKUP: &str = "transitions on a backup";
pub(super) const WITH_A_BACKUP: &str = "transitions on a primary with a backup";
pub(super) const ALONE: &str = "transitions on a primary alone";

/// What was last seen of a node.
#[derive(Debug, Default)]
pub(super) struct Seen {
    role: Option<Role>,
    /// Of each of its shards.
    digests: Vec<u64>,
    states: States<Flow>,
}

impl World {
    /// A node has just made a promise in the name of all that are in sync. If it died now, could
    /// each of the others keep it?
    pub(super) fn keep_safe(&mut self, group: usize, sender: usize, promise: &Promise) -> Verdict {
        if self.plan.diverges.is_some() {
            return Ok(());
        }
        let others: Vec<usize> =
            (0..self.nodes.len()).filter(|other| self.may_follow(group, *other, sender)).collect();
        if others.is_empty() {
            self.coverage.count("promises", "made where no other node holds the state");
        }
        // The port of a connection to a server is not the relay's.
        let Flow { local, remote } = promise.flow;
        let server = self.plan.server_addresses().position(|ip| remote.addr == ip.into());
        let service =
            server.map_or(local.port, |server| RELAY_PORTS[self.plan.servers[server].pool]);
        if self.plan.majority_ports().any(|port| port == service) {
            return self.keep_safe_by_majority(group, &others, sender, promise);
        }
        others.into_iter().try_for_each(|other| self.keep_safe_at(group, other, sender, promise))
    }

    /// Every group that suffices for a takeover must include a node that can keep the promise. A dead node counts as
    /// one, since it may have confirmed.
    fn keep_safe_by_majority(
        &mut self,
        group: usize,
        others: &[usize],
        sender: usize,
        promise: &Promise,
    ) -> Verdict {
        let nodes = self.groups[group].view.in_sync.len();
        let in_sync = |other: &&usize| self.is_in_sync(group, **other);
        let in_sync: Vec<usize> = others.iter().filter(in_sync).copied().collect();
        let (mut lacking, mut verdict) = (0, Ok(()));
        for other in in_sync {
            if let Err(wrong) = self.keep_safe_at(group, other, sender, promise) {
                self.coverage.count("promises", "beyond one other node, and held by a majority");
                (lacking, verdict) = (lacking + 1, Err(wrong));
            }
        }
        if lacking > nodes - majority_of(nodes).min(nodes) { verdict } else { Ok(()) }
    }

    /// Whether `other` may have to keep what `sender` promises.
    fn may_follow(&self, group: usize, other: usize, sender: usize) -> bool {
        let run = self.nodes[other].run.as_ref().filter(|run| run.holds_state(group));
        let (Some(run), Some(sending)) = (run, &self.nodes[sender].run) else { return false };
        let counts = sending
            .directive(group)
            .logs
            .into_iter()
            .flatten()
            .any(|log| log.counts && log.run == run.incarnation);
        // One that joins has what left before its log began to count only when it is counted in.
        let joined = run.role(group) != Role::Joining || self.is_in_sync(group, other);
        other != sender && joined && (counts || !self.plan.register.is_binding())
    }

    fn keep_safe_at(
        &mut self,
        group: usize,
        other: usize,
        sender: usize,
        promise: &Promise,
    ) -> Verdict {
        let Some(other) = &self.nodes[other].run else { return Ok(()) };
        let keeps = |shard| promise.is_kept_by(shard);
        if other.shards_of(group).find_map(keeps) == Some(true) {
            self.coverage.count("promises", "applied on the other node");
            return Ok(());
        }
        let foreseen = other.foreseen(group).find_map(keeps);
        if foreseen == Some(true) {
            self.coverage.count("promises", "received by the other node");
            return Ok(());
        }
        let sender = self.nodes[sender].run.as_ref();
        let is_over = sender.is_none_or(|run| run.shards_of(group).find_map(keeps).is_none());
        let may_be_over = matches!(other.role(group), Role::Primary(_));
        if foreseen.is_none() && (is_over || may_be_over) {
            self.coverage.count("promises", "to a connection that is over");
            return Ok(());
        }
        let foreseen = other.foreseen(group).find_map(|shard| shard.standing(&promise.flow));
        Err(format!("if it died now, {promise:?} would be broken: the other has {foreseen:?}"))
    }

    /// Counts how a node and its connections have changed since the last look.
    pub(super) fn note_states(&mut self, group: usize, index: usize) {
        let node = &mut self.nodes[index];
        let Some(run) = node.run.as_ref().filter(|run| !run.fuse.dead()) else { return };
        let (seen, role) = (&mut node.seen[group], run.role(group));
        if seen.role != Some(role) {
            let change = format!("{} -> {}", seen.role.map_or("start", name_of), name_of(role));
            self.coverage.count("roles", &change);
            seen.role = Some(role);
        }
        let digests = || run.shards_of(group).map(|shard| shard.digest());
        if digests().eq(seen.digests.iter().copied()) {
            return;
        }
        seen.digests = digests().collect();
        let kind = match role {
            Role::Spare | Role::Joining => return seen.states.forget(),
            Role::Backup => ON_A_BACKUP,
            Role::Primary(GateMode::Confirmed) => WITH_A_BACKUP,
            Role::Primary(GateMode::Open) => ALONE,
        };
        let states = run.shards_of(group).flat_map(|shard| shard.states());
        seen.states.look(kind, "LISTEN", states, &mut self.coverage);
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

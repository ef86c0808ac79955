//! Upgrades and rolls back as the manual describes: `holdfast drain --wait && systemctl restart holdfast` on each node,
//! without a pause between the nodes.

use contract::Role;
use controlplane::{Event, RoleCommandError};

use super::record::Impact;
use super::{CheckResult, World};
use crate::node::{NAMES, Process};
use crate::time::S;

/// How long an operator waits after a failed drain.
const RETRY_NS: u64 = S;

/// The progress of the operator, who continues until every running node has the installed release.
#[derive(Clone, Copy, Debug)]
pub(super) struct Upgrade {
    next: usize,
    resumes_ns: u64,
}

impl World {
    /// Installs a release. A node that crashes from now on also starts with it.
    pub(super) fn install(&mut self, log_version: u16, first: usize) {
        self.plan.machines.iter_mut().for_each(|machine| machine.log_version = log_version);
        self.upgrade = Some(Upgrade { next: first, resumes_ns: self.now_ns });
    }

    /// Restarts the next node as soon as the previous one is running.
    pub(super) fn poll_upgrade(&mut self) -> CheckResult {
        let Some(upgrade) = self.upgrade else { return Ok(()) };
        self.check_upgrade()?;

        let is_busy = self.nodes.iter().any(|node| node.unit.is_busy());
        if is_busy || self.now_ns < upgrade.resumes_ns || self.processes().count() < 2 {
            return Ok(());
        }

        let nodes = self.nodes.len();
        let mut order = (upgrade.next..upgrade.next + nodes).map(|node| node % nodes);
        if let Some(node) = order.find(|node| self.runs_other_release(*node)) {
            self.trace.note(self.now_ns, format_args!("the operator restarts node {node}"));
            self.record.add(Impact::Disturbance, self.now_ns..self.now_ns);
            self.upgrade = Some(Upgrade { next: node + 1, ..upgrade });
            self.restart_unit(node);
        }
        Ok(())
    }

    pub(super) fn note_failed_drain(
        &mut self,
        index: usize,
        error: &RoleCommandError,
    ) -> CheckResult {
        if self.plan.upgrades_must_succeed {
            return Err(format!("the drain of node {index} failed without a fault: {error}"));
        }
        self.upgrade.iter_mut().for_each(|upgrade| upgrade.resumes_ns = self.now_ns + RETRY_NS);
        Ok(())
    }

    fn check_upgrade(&self) -> CheckResult {
        let excuse = self.groups.iter().find_map(|group| group.excuse);
        if let Some((excuse, _)) = excuse.filter(|_| self.plan.upgrades_must_succeed) {
            return Err(format!("an upgrade without a fault lost connections: {}", excuse.name()));
        }

        // The simulated releases share their code, so their digests would not reveal this.
        for (index, process) in self.processes() {
            for group in self.plan.groups().filter(|group| process.role(*group) == Role::Backup) {
                let directive = process.directive(group);
                let writes_log = |(_, other): &(usize, &Process)| {
                    directive.logs.iter().flatten().any(|log| log.incarnation == other.incarnation)
                };
                let primary = self.processes().find(writes_log);
                if primary.is_some_and(|(primary, _)| self.releases_differ(index, primary)) {
                    return Err(format!("node {index} follows the log of another release"));
                }
            }
        }
        Ok(())
    }

    /// Counts the switchovers between releases, and what they have carried.
    pub(super) fn count_upgrade(&self, index: usize, event: &Event) {
        let Event::HandedOver { to, .. } = event else { return };
        let successor = self.processes().find(|(other, _)| NAMES[*other] == to.as_str());
        let (Some(old), Some((_, new))) = (&self.nodes[index].process, successor) else { return };
        if old.log_version == new.log_version {
            return;
        }

        let machine = &self.plan.machines[index];
        let flows =
            || new.shards().flat_map(|shard| shard.connections().states()).map(|(flow, _)| flow);
        let is_backend = |addr| self.plan.backend_addresses().any(|ip| addr == ip.into());
        let facts = [
            ("an upgrade by snapshot", old.log_version < new.log_version),
            ("a rollback by snapshot", old.log_version > new.log_version),
            (
                "forwarded connections changed the release",
                new.shards().any(|shard| !shard.forwarded().is_empty()),
            ),
            (
                "relayed connections changed the release",
                flows().any(|flow| is_backend(flow.remote.addr)),
            ),
            (
                "TLS connections changed the release",
                flows().any(|flow| machine.tls.ports.contains(&flow.local.port)),
            ),
            ("with three or more nodes", self.nodes.len() > 2),
            ("with groups", self.plan.groups().len() > 1),
            ("in host mode", machine.member.shared_path && self.plan.routed.is_none()),
            ("in routed mode", self.plan.routed.is_some()),
            ("without a fault", self.plan.upgrades_must_succeed),
            ("with faults", !self.plan.upgrades_must_succeed),
        ];
        for (name, applies) in facts {
            self.coverage.add("upgrades", name, applies.into());
        }
    }

    /// Returns whether both nodes are running, with different log versions.
    pub(super) fn releases_differ(&self, one: usize, other: usize) -> bool {
        let version = |index: usize| Some(self.nodes[index].process.as_ref()?.log_version);
        version(one).zip(version(other)).is_some_and(|(one, other)| one != other)
    }

    fn runs_other_release(&self, index: usize) -> bool {
        let process = self.nodes[index].process.as_ref();
        process.is_some_and(|process| process.log_version != self.plan.machines[index].log_version)
    }

    /// Describes a node that the operator should have been able to restart.
    pub(super) fn unfinished_upgrade(&self) -> Option<String> {
        let is_due = self.upgrade.is_some()
            && self.processes().count() > 1
            && self.checked_groups().eq(self.plan.groups());
        let is_late =
            |node: &usize| self.runs_other_release(*node) || self.nodes[*node].unit.is_busy();

        let late = (0..self.nodes.len()).find(is_late).filter(|_| is_due)?;
        Some(format!("node {late} never started the installed release"))
    }
}

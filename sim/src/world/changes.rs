//! Edits the nodes' files, and does the daemon's part of a configuration change: it meets the members' needs, and drains
//! and restarts nodes.

use controlplane::{Event, Need, RoleCommand};

use super::record::Impact;
use super::{CheckResult, World};
use crate::node::NAMES;
use crate::plan::Machine;
use crate::time::{MS, S};

/// The interval at which a restarting node repeats its drain command.
const DRAIN_INTERVAL_NS: u64 = 20 * MS;

/// A planned restart, which ends the process only when it holds no state.
#[derive(Debug)]
pub(super) struct Restart {
    /// The configuration to start with, or `None` for the node's file.
    next: Option<Machine>,
    /// Whether an operator has asked for a restart, which remains due if an automatic one is canceled.
    is_requested: bool,
    pub due_ns: u64,
}

impl World {
    /// Replaces a node's file, and reloads or restarts the node.
    pub(super) fn edit_file(&mut self, index: usize, file: Machine, restarts: bool) {
        let node = &mut self.nodes[index];
        match &mut node.process {
            Some(_) if restarts => self.plan_restart(index, None),
            Some(process) => process.reload(&file, node.misconfig, false),
            None => {}
        }
        self.plan.machines[index] = file;
        self.conversions_left += self.plan.groups().len();
    }

    fn plan_restart(&mut self, index: usize, next: Option<Machine>) {
        let node = &mut self.nodes[index];
        let Some(process) = &node.process else { return };
        let impact = Impact::Drain { incarnation: process.incarnation };
        self.record.add(impact, self.now_ns..self.now_ns + S);
        let is_requested =
            next.is_none() || node.restart.as_ref().is_some_and(|it| it.is_requested);
        node.restart = Some(Restart { next, is_requested, due_ns: self.now_ns });
    }

    /// Starts a dead node with its file after a delay.
    pub(super) fn boot_after(&mut self, index: usize, delay_ns: u64) {
        self.nodes[index].restart =
            Some(Restart { next: None, is_requested: true, due_ns: self.now_ns + delay_ns });
    }

    /// Meets the needs that a node has reported in its last iteration.
    pub(super) fn meet_needs(&mut self, index: usize) {
        let node = &self.nodes[index];
        let is_restarting = node.restart.as_ref().is_some_and(|it| it.next.is_some());
        let Some(process) = node.process.as_ref().filter(|_| !is_restarting) else {
            return;
        };
        let Some((group, need)) = process.need() else { return };
        let is_spare = || self.plan.groups().all(|group| !process.holds_state(group));
        let next = match need {
            Need::Approval => return process.check_fit(&self.plan.machines[index]),
            Need::Conversion(target) => {
                let machine = self.originals[index].with_source(&target.source);
                return process.prepare_conversion(group, &machine, target.number());
            }
            _ if process.is_primary_of_any_group() => return,
            Need::RestartWithOffer => self.plan.machines[index].clone(),
            Need::RestartUnused if is_spare() => self.plan.machines[index].clone(),
            Need::RestartWith(primary) => {
                self.coverage.count("changes", "a node followed the primary");
                self.originals[index].with_source(&primary.source)
            }
            Need::RestartUnused => return,
        };
        self.plan_restart(index, Some(next));
    }

    pub(super) fn continue_restart(&mut self, index: usize) {
        let must_wait = self.must_wait_to_restart(index);
        let (node, now_ns) = (&mut self.nodes[index], self.now_ns);
        let Some(mut restart) = node.restart.take_if(|it| it.due_ns <= now_ns) else { return };
        restart.due_ns = now_ns + DRAIN_INTERVAL_NS;
        match &node.process {
            None => {
                self.start_node_with(index, restart.next.as_ref(), None);
                return self.offer_own_file(index, restart.next.is_some());
            }
            Some(process) if process.frozen_until_ns > now_ns => {}
            Some(process) if restart.next.is_some() && process.is_primary_of_any_group() => {
                self.plan.groups().for_each(|group| process.command(group, RoleCommand::Undrain));
                if !restart.is_requested {
                    return;
                }
                restart.next = None;
            }
            Some(process) if process.is_drained() => {
                self.kill_node(index);
                restart.due_ns = now_ns + self.random.magnitude(1, 300) * MS;
            }
            Some(process) => {
                let command = if must_wait { RoleCommand::Undrain } else { RoleCommand::Drain };
                self.plan.groups().for_each(|group| process.command(group, command));
            }
        }
        self.nodes[index].restart = Some(restart);
    }

    /// An operator restarts one node at a time, but nodes that restart by themselves never wait.
    fn must_wait_to_restart(&self, index: usize) -> bool {
        let rank = |node: usize| Some((self.nodes[node].restart.as_ref()?.next.is_some(), node));
        rank(index).is_some_and(|(is_automatic, _)| !is_automatic)
            && (0..self.nodes.len()).any(|other| rank(other) > rank(index))
    }

    fn offer_own_file(&mut self, index: usize, may_differ: bool) {
        let process = self.nodes[index].process.as_mut().filter(|_| may_differ);
        process.into_iter().for_each(|it| it.reload(&self.plan.machines[index], None, true));
    }

    /// Returns whether a switchover of a group to the node with this name would convert the state.
    pub(super) fn nodes_differ(&self, group: usize, index: usize, name: &str) -> bool {
        let source = |index: usize| self.nodes[index].process.as_ref()?.source_of(group);
        let other = NAMES.iter().position(|it| *it == name);
        self.plan.machines[index].sizing.is_some()
            && other.is_some_and(|other| source(other) != source(index))
    }

    /// Counts the switchovers that convert the state. Each pauses the clients, so an edit may cause only one per group.
    pub(super) fn check_conversion(&mut self, index: usize, event: &Event) -> CheckResult {
        if let Event::HandedOver { to, .. } = event
            && self.processes().any(|(other, _)| NAMES[other] == to.as_str())
            && self.nodes_differ(0, index, to.as_str())
        {
            self.coverage.count("changes", "a switchover converted the state");
            self.conversions_left =
                self.conversions_left.checked_sub(1).ok_or("more conversions than edits")?;
        }
        Ok(())
    }

    /// Describes a change that should have taken effect, because all nodes are running and have the same file.
    pub(super) fn unfinished_change(&self) -> Option<String> {
        let file = self.plan.machines[0].source();
        let is_due = self.plan.machines.iter().all(|it| it.sizing.is_some() && it.source() == file)
            && self.processes().count() == self.nodes.len()
            && self.checked_groups().eq(self.plan.groups());
        let mut late = self.processes().filter(|(_, process)| is_due && !process.runs(&file));
        late.next().map(|(index, _)| format!("node {index} never adopted its file"))
    }
}

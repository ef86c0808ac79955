//! Edits the nodes' files, executes the actions of their rollouts, and checks the outcome of configuration changes.

use contract::Role;
use controlplane::{Action, Event, FileStamp, History, Origin, Target};
use engine::settings::PoolSettings;

use super::record::Impact;
use super::{CheckResult, World};
use crate::node::NAMES;
use crate::plan::{Machine, Plan};
use crate::time::{MS, US};

/// What a machine has on disk besides its file, and what its process has prepared for a restart.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub history: History,
    file_changed_ms: u64,
    pub wall_clock_ahead_ms: u64,
    /// The edition with which the node last served or was a backup when it stored its history.
    stored_edition: u8,
    loaded: Option<Machine>,
    /// When the next action may be executed, since the daemon's thread needs time for it.
    pub busy_until_ns: u64,
}

/// What the operators' edits of the nodes' files permit.
pub(super) struct Edits {
    originals: Vec<Machine>,
    /// The number of further conversions that the edits so far may cause.
    conversions_left: usize,
    /// Whether an operator has edited a file that lacked the latest edition.
    may_go_back: bool,
}

impl Edits {
    pub fn new(plan: &Plan) -> Edits {
        Edits { originals: plan.machines.clone(), conversions_left: 0, may_go_back: false }
    }

    /// Returns a machine as it was before any edit.
    pub fn original(&self, index: usize) -> &Machine {
        &self.originals[index]
    }

    /// Returns the first pool as it was before any edit.
    pub fn original_pool(&self) -> Option<&PoolSettings> {
        self.originals[0].shard.pools.first()
    }
}

impl World {
    pub(super) fn file_stamp(&self, index: usize) -> FileStamp {
        let Machine { edition, sizing, .. } = self.plan.machines[index];
        let digest = u64::from_le_bytes([1, edition, sizing.unwrap_or(0), 0, 0, 0, 0, 0]);
        FileStamp { digest, changed_ms: self.nodes[index].changes.file_changed_ms }
    }

    pub(super) fn wall_clock_ms(&self, index: usize) -> u64 {
        self.now_ns / MS + self.nodes[index].changes.wall_clock_ahead_ms
    }

    pub(super) fn replace_file(&mut self, index: usize, file: Machine) {
        if file.source() != self.plan.machines[index].source() {
            self.nodes[index].changes.file_changed_ms = self.wall_clock_ms(index);
            self.edits.may_go_back |=
                self.plan.machines.iter().any(|other| other.edition > file.edition);
            self.edits.conversions_left += self.plan.groups().len();
        }
        self.plan.machines[index] = file;
    }

    pub(super) fn restore_original_file(&mut self, index: usize) {
        self.edits.may_go_back = true;
        self.replace_file(index, self.edits.original(index).clone());
    }

    /// Replaces a node's file, and reloads or restarts the node.
    pub(super) fn edit_file(&mut self, index: usize, file: Machine, restarts: bool) {
        self.replace_file(index, file);
        let origin = Origin::Reload { file: self.file_stamp(index), force: false };
        let node = &mut self.nodes[index];
        match &mut node.process {
            _ if restarts => self.restart_unit(index),
            Some(process) => process.offer(&self.plan.machines[index], node.misconfig, origin),
            None => {}
        }
    }

    /// Stops waiting for a dead node, as the status advises. Only the worlds with restarts model outdated files, and
    /// they need no such help.
    pub(super) fn force_reload(&mut self, index: usize) {
        let (file, origin) = (
            &self.plan.machines[index],
            Origin::Reload { file: self.file_stamp(index), force: true },
        );
        let is_any_dead = self.processes().count() < self.nodes.len();
        if let Some(process) =
            self.nodes[index].process.as_mut().filter(|_| is_any_dead && file.sizing.is_none())
            && process.running(0).edition != file.edition
        {
            process.offer(file, None, origin);
        }
    }

    pub(super) fn offer_own_file(&mut self, index: usize) {
        let origin = Origin::Start(self.file_stamp(index));
        let process = self.nodes[index].process.iter_mut();
        process.for_each(|process| process.offer(&self.plan.machines[index], None, origin));
    }

    /// Does what the daemon's rollout thread does.
    pub(super) fn execute_action(&mut self, index: usize) -> CheckResult {
        let node = &mut self.nodes[index];
        let Some(process) =
            node.process.as_mut().filter(|_| self.now_ns >= node.changes.busy_until_ns)
        else {
            return Ok(());
        };
        let Some(action) = process.take_action() else { return Ok(()) };
        node.changes.busy_until_ns = self.now_ns + self.random.magnitude(1, 30_000) * US;
        let resolve = |target: &Target| match target {
            Target::Offer(number) => process.loaded(*number).clone(),
            Target::Peer(peer) => self.edits.originals[index].with_source(&peer.source),
        };
        match action {
            Action::Store => node.storing = Some(process.request(|node, _| node.history().clone())),
            Action::CheckFit(ticket, target) => {
                process.check_fit(ticket, &target, &resolve(&target))
            }
            Action::Load(ticket, target) => {
                // A follower keeps trying, whereas a failure of an offer would end the change.
                let fails = matches!(target, Target::Peer(_)) && self.random.one_in(20);
                if matches!(target, Target::Peer(_)) && !fails {
                    self.coverage.count("changes", "a node followed the primary");
                }
                node.changes.loaded = Some(resolve(&target));
                let outcome = if fails { Err("a file is missing".into()) } else { Ok(()) };
                process.request(move |node, now_us| node.respond(now_us, ticket, outcome));
            }
            Action::Offer(_, peer) => {
                self.coverage.count("changes", "a node caught up with a newer configuration");
                self.record.add(Impact::Disturbance, self.now_ns..self.now_ns);
                self.edits.conversions_left += self.plan.groups().len();
                process.offer(&resolve(&Target::Peer(peer)), None, Origin::Peer);
                self.offer_own_file(index);
            }
            Action::Restart(history) => {
                let next = node.changes.loaded.take().ok_or("restarted without a configuration")?;
                node.changes.stored_edition = node.changes.stored_edition.min(next.edition);
                return self.restart_itself(index, next, history);
            }
        }
        Ok(())
    }

    /// Completes a write of the history, and checks that the node does not go back to an earlier edition by itself.
    pub(super) fn check_history(&mut self, index: usize) -> CheckResult {
        self.poll_rollback();

        let node = &mut self.nodes[index];
        let Some(process) = node.process.as_ref().filter(|process| process.sizing.is_some()) else {
            node.changes.history = node
                .storing
                .as_ref()
                .and_then(|reply| reply.take())
                .unwrap_or(node.changes.history.clone());
            return Ok(());
        };
        let (edition, role) = (process.running(0).edition, process.role(0));
        if let Some(history) = node.storing.as_ref().and_then(|reply| reply.take()) {
            node.changes.history = history;
            if matches!(role, Role::Primary(_) | Role::Backup) && !process.has_actions() {
                node.changes.stored_edition = edition;
            }
        }
        match matches!(role, Role::Primary(_))
            && edition < node.changes.stored_edition
            && !self.edits.may_go_back
        {
            true => Err(format!("node {index} serves with an outdated file")),
            false => Ok(()),
        }
    }

    /// Returns whether a switchover of a group to the node with this name would convert the state.
    pub(super) fn nodes_differ(&self, group: usize, index: usize, name: &str) -> bool {
        let source =
            |index: usize| Some(self.nodes[index].process.as_ref()?.running(group).source());
        let other = NAMES.iter().position(|known| *known == name);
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
            self.edits.conversions_left =
                self.edits.conversions_left.checked_sub(1).ok_or("more conversions than edits")?;
        }
        Ok(())
    }

    /// Describes a change that should have taken effect, because all nodes are running and have the same file.
    pub(super) fn unfinished_change(&self) -> Option<String> {
        let file = self.plan.machines[0].source();
        let is_due = self
            .plan
            .machines
            .iter()
            .all(|machine| machine.sizing.is_some() && machine.source() == file)
            && self.processes().count() == self.nodes.len()
            && self.checked_groups().eq(self.plan.groups());
        let lags = |process: &crate::node::Process| {
            self.plan.groups().any(|group| process.running(group).source() != file)
        };
        let mut late = self.processes().filter(|(_, process)| is_due && lags(process));
        let restarting = self.nodes.iter().position(|node| node.unit.is_busy()).filter(|_| is_due);
        let late = late.next().map(|(index, _)| format!("node {index} never adopted its file"));
        late.or(restarting.map(|index| format!("node {index} never completed its restart")))
    }
}

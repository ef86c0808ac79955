//! Starts and kills nodes.

use contract::{GateMode, Incarnation, Role};
use controlplane::History;

use super::record::Impact;
use super::register::pair_registers;
use super::unit::Unit;
use super::{CheckResult, Node, World};
use crate::net::Station;
use crate::node::Process;
use crate::plan::misconfig::Misconfig;
use crate::plan::{Machine, Transition};
use crate::time::{DriftingClock, MS, S};

/// Time within which the cluster must form.
const FORMATION_TIMEOUT_NS: u64 = 3 * S;

impl Node {
    /// Returns whether any incarnation on this machine has crashed.
    pub fn was_killed(&self) -> bool {
        self.process.is_none() || self.starts > 1
    }
}

impl World {
    /// Starts the nodes, and waits until they have formed a cluster.
    pub(super) fn form_cluster(&mut self) -> CheckResult {
        let mut starts: Vec<(u64, usize)> =
            self.plan.machines.iter().map(|machine| (machine.start_ns, machine.index)).collect();
        starts.sort_unstable();
        for (at_ns, index) in starts {
            self.run_until(at_ns)?;
            self.start_node(index, None);
        }

        let deadline_ns = FORMATION_TIMEOUT_NS + self.plan.slow_probes_ns();
        while !self.is_formed() {
            if self.now_ns > deadline_ns {
                return Err("cluster did not form in time".to_owned());
            }
            self.step(deadline_ns + 1)?;
        }

        self.run_until(self.now_ns + 20 * MS)?;
        self.formed_ns = Some(self.now_ns);
        if self.plan.groups().len() > 1 {
            // The nodes start at different times, so a group may still have to move to its home node.
            self.record.add(Impact::Disturbance, self.now_ns..self.now_ns);
        }
        self.trace.note(self.now_ns, "cluster formed");
        Ok(())
    }

    /// Returns whether every group has a primary and all of its backups.
    pub(super) fn is_formed(&self) -> bool {
        let copies = self.plan.machines[0].member.copies.map_or(self.nodes.len(), usize::from);
        self.plan.groups().all(|group| {
            let count =
                |role| self.processes().filter(|(_, process)| process.role(group) == role).count();
            count(Role::Primary(GateMode::Confirmed)) == 1 && count(Role::Backup) == copies - 1
        })
    }

    /// Starts a node with its file, or with the configuration that has replaced that file.
    pub(super) fn start_node(&mut self, index: usize, misconfig: Option<Misconfig>) {
        let history = self.nodes[index].changes.history.clone().at_start(self.file_stamp(index));
        self.nodes[index].unit = Unit::default();
        match history.newer_source().map(|source| self.edits.original(index).with_source(source)) {
            Some(newer) => {
                self.coverage.count("changes", "a node ignored its outdated file");
                self.resume_node(index, &newer, history);
            }
            None => {
                self.start_process(index, &self.plan.machines[index].clone(), history, misconfig)
            }
        }
    }

    pub(super) fn resume_node(&mut self, index: usize, config: &Machine, history: History) {
        self.start_process(index, config, history, None);
        self.offer_own_file(index);
    }

    fn start_process(
        &mut self,
        index: usize,
        machine: &Machine,
        history: History,
        misconfig: Option<Misconfig>,
    ) {
        if self.stays_down(index) {
            return;
        }

        // The installed release does not depend on the configuration with which it starts.
        let log_version = self.plan.machines[index].log_version;
        let machine = &Machine { log_version, ..machine.clone() };

        let node = &mut self.nodes[index];
        (node.was_stopped, node.storing) = (false, None);
        node.disk.interrupt();
        (node.starts, node.started_ns) = (node.starts + 1, self.now_ns);
        // Each boot gives the clock a new origin.
        let clock_ns = machine.clock_ns + node.starts * crate::plan::uptime::BOOT_STEP_NS;
        let clock = DriftingClock::new(self.now_ns, clock_ns, machine.drift_ppm);
        let incarnation = 1 + index as u64 + self.plan.machines.len() as u64 * node.starts;
        let registers = match (self.plan.transition, machine.sizing) {
            (Some(Transition::Witness { .. }), Some(0)) => pair_registers(self.plan.groups().len()),
            _ => self.registers.start(self.now_ns, index),
        };
        node.process = Some(Process::start(
            self.now_ns,
            machine,
            (registers, history, &node.disk.groups),
            clock,
            incarnation,
            misconfig,
        ));
        node.misconfig = misconfig;
        node.repairs.clear();
        node.seen = Default::default();
        self.record.restart(self.now_ns, index);
        self.report_sessions();
        self.report_breakages(index);
        if misconfig == Some(Misconfig::Key) {
            self.record.add(Impact::WrongKey { node: index }, self.now_ns..u64::MAX);
        }
        self.trace
            .note(self.now_ns, format_args!("node {index} started as incarnation {incarnation}"));
        if let Some(misconfig) = misconfig {
            self.trace
                .note(self.now_ns, format_args!("node {index} is misconfigured: {misconfig:?}"));
        }
    }

    pub(super) fn kill_node(&mut self, index: usize) {
        let Some(process) = self.nodes[index].process.take() else { return };
        self.nodes[index].unit = Unit::default();
        if self.plan.transition.is_some() {
            let delay_ns = self.random.magnitude(1, 1000) * MS;
            self.boot_after(index, delay_ns);
        }
        self.plan.groups().for_each(|group| self.record_crash(group, &process));
        self.record
            .add(Impact::Dead { node: index, dead: process.incarnation }, self.now_ns..u64::MAX);
        self.registers.stop(index);
        self.groups.iter_mut().for_each(|custody| custody.on_crash(index));
        if self.nodes[index].nic_dies {
            for station in [Station::Link(index), Station::SecondLink(index), Station::Lan(index)] {
                let leaving = self.network.leaving(station) as u64;
                let lost = self.random.below(leaving + 1) as usize;
                self.network.lose_leaving(station, lost);
            }
        }
    }

    /// Returns the index of the node that an incarnation belongs to.
    pub(super) fn node_of(&self, incarnation: Incarnation) -> usize {
        (incarnation.0 - 1) as usize % self.nodes.len()
    }
}

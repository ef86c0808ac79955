//! Injects faults, and ends them.

use contract::Role;

use super::followups::Followups;
use super::record::Impact;
use super::register::{FenceEvent, Registers};
use super::{CheckResult, World};
use crate::net::{Conditions, Direction, LineId, Network, Station};
use crate::node::Process;
use crate::node::nic::Limits;
use crate::node::trigger::Halt;
use crate::plan::misconfig::Misconfig;
use crate::plan::{Fault, Machine};
use crate::time::MS;

/// A temporary fault of a node that needs to be reverted.
#[derive(Clone, Copy, Debug)]
pub(super) enum Repair {
    Speed,
    Nics,
    Drain,
    Fitness,
    Claim,
    Routing,
    Misconfig,
}

/// The active faults of the network's lines.
#[derive(Default)]
pub(super) struct LineFaults {
    ends: Vec<(u64, LineId)>,
}

impl LineFaults {
    pub fn next_ns(&self) -> Option<u64> {
        self.ends.iter().map(|(at_ns, _)| *at_ns).min()
    }

    fn end_due(&mut self, now_ns: u64, network: &mut Network) {
        for (_, id) in self.ends.extract_if(.., |(at_ns, _)| *at_ns <= now_ns) {
            if let Some(line) = network.line(id) {
                line.reset();
            }
        }
    }
}

impl World {
    pub(super) fn inject(&mut self, fault: &Fault) {
        self.trace.note(self.now_ns, format_args!("fault: {fault:?}"));
        self.coverage.count("faults", fault.name());
        let now_ns = self.now_ns;
        self.record.add_fault(now_ns, fault);
        match *fault {
            Fault::Halt { node, target, calls, halt, part, nic_dies } => {
                self.nodes[node].nic_dies = nic_dies;
                let Some(process) = &self.nodes[node].process else { return };
                if halt == Halt::Crash
                    && process.frozen_until_ns > now_ns
                    && !self.must_defer_crash(node)
                {
                    self.coverage.count("crash at", "frozen");
                    self.kill_node(node);
                } else {
                    process.trigger.arm(target, calls, halt, part);
                }
            }
            Fault::Break { machine, breakage } => self.break_machine(machine, breakage),
            Fault::After { node, event, ref faults } => self.followups.arm(node, event, faults),
            Fault::Promote { node } => self.promote(node),
            Fault::Restart { node } => {
                if self.nodes[node].process.is_none() {
                    self.start_node(node, None);
                }
            }
            Fault::Misconfig { node, misconfig, for_ns } => {
                if self.nodes[node].process.is_none() {
                    self.start_node(node, Some(misconfig));
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Misconfig));
                }
            }
            Fault::ClockJump { node, by_ns } => {
                if let Some(process) = &mut self.nodes[node].process {
                    process.clock.jump(now_ns, by_ns);
                    // The jump shortens the node's pending timeouts on the checker's clock.
                    self.checker.restart_backoff();
                    let impact = Impact::Stall { node, stalled: process.incarnation };
                    // Preserve the length of the stall, even if the jump is longer than the age of the world.
                    let start_ns = now_ns.saturating_sub(by_ns);
                    self.record.add(impact, start_ns..start_ns + by_ns);
                    // Also record the current time, at which the node checks the state of its paths.
                    self.record.add(impact, now_ns..now_ns);
                }
            }
            Fault::Slow { node, loop_ns, for_ns } => {
                if let Some(process) = &mut self.nodes[node].process {
                    process.loop_ns = loop_ns;
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Speed));
                }
            }
            Fault::Drift { node, ppm } => {
                if let Some(process) = &mut self.nodes[node].process {
                    process.clock.drift(now_ns, ppm);
                }
            }
            Fault::LimitNic { node, link, pool, ring, for_ns } => {
                if let Some(process) = &self.nodes[node].process {
                    let nic = if link { &process.links[0] } else { &process.lan };
                    nic.set_limits(Limits { receive_ring: ring, transmit_ring: ring, pool });
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Nics));
                }
            }
            Fault::CutNetwork { node, is_stuck, for_ns } => {
                if let Some(process) = &self.nodes[node].process {
                    process.lan.cut_second_network(true, is_stuck);
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Nics));
                }
            }
            Fault::Switchover => {
                let group = now_ns as usize / 1000 % self.plan.groups().len();
                let serves = |process: &&Process| matches!(process.role(group), Role::Primary(_));
                let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
                if let Some(process) = processes.into_iter().find(serves) {
                    process
                        .request(move |node, now_us| node.switch_over(now_us, group, None, false));
                }
            }
            Fault::Drain { node, for_ns } => {
                if let Some(process) = &self.nodes[node].process {
                    // A frozen node receives the command late.
                    let until_ns = process.frozen_until_ns.max(now_ns + for_ns);
                    self.record
                        .add(Impact::Drain { incarnation: process.incarnation }, now_ns..until_ns);
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Drain));
                    self.set_drained(node, true);
                }
            }
            Fault::TailLoss { station, frames } => {
                let lost = self.network.lose_tail(station, frames);
                self.coverage.add("frames", "tail loss", lost as u64);
            }
            Fault::BlockPeer { node, peer, for_ns } => {
                self.network.block(node, peer, 1000, now_ns + for_ns)
            }
            Fault::CutRegister { node, for_ns } => self.registers.cut_off(node, now_ns + for_ns),
            Fault::WitnessDown { for_ns } => {
                if let Registers::Raft(raft) = &mut self.registers {
                    raft.stop_witness(now_ns + for_ns);
                }
            }
            Fault::LoseDisk { voter, for_ns } => self.lose_disk(voter, for_ns),
            Fault::FailDisk { voter, for_ns } => {
                if let Registers::Raft(raft) = &mut self.registers {
                    raft.fail_disk(voter, now_ns + for_ns);
                }
            }
            Fault::Unfit { node, for_ns } => {
                self.set_blocked(node, true);
                self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Fitness));
            }
            Fault::RoutingDown { node, for_ns } => {
                self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Routing));
                self.report_sessions();
            }
            Fault::FailClaim { node, for_ns } => {
                if let Some(process) = &self.nodes[node].process {
                    process.request(|node, _| node.note_claim(false));
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Claim));
                }
            }
            // These take time or can fail, so the caller runs them.
            Fault::KillIfProtected | Fault::Probes(_) | Fault::Expect(_) => {}
            Fault::FenceDown { for_ns } => {
                if let Registers::Fenced(fence) = &mut self.registers {
                    fence.fail_until(now_ns + for_ns);
                }
            }
            Fault::Reload { node, edition } => {
                self.edit_file(node, self.plan.machines[node].revised(edition), false);
            }
            Fault::Resize { node, sizing, restarts } => {
                let file = Machine { sizing: Some(sizing), ..self.plan.machines[node].clone() };
                self.edit_file(node, file, restarts);
            }
            Fault::Install { log_version, first } => self.install(log_version, first),
            Fault::Renew { node } => self.edit_file(node, self.plan.machines[node].clone(), false),
            Fault::RollBack { node } => self.roll_back(node),
            Fault::WallClockAhead { node, by_ms } => {
                self.nodes[node].changes.wall_clock_ahead_ms = by_ms
            }
            Fault::Stop { node } if !self.must_defer_crash(node) => self.kill_node(node),
            Fault::Stop { .. } => {}
            Fault::PowerCut { returns: false } => {
                (0..self.nodes.len()).for_each(|node| self.kill_node(node))
            }
            Fault::PowerCut { returns: true } => {
                for node in 0..self.nodes.len() {
                    self.kill_node(node);
                    let delay_ns = self.random.magnitude(1, 1500) * MS;
                    self.boot_after(node, delay_ns);
                }
            }
            Fault::Unplug { host, for_ns } => {
                for direction in [Direction::Out, Direction::In] {
                    let line = (Station::Host(host), direction);
                    self.impair_line(line, for_ns, |conditions| conditions.cut = true);
                }
            }
            Fault::Disconnect { host } => self.disconnect(host),
            Fault::Vanish { host } => self.vanished[host] = true,
            Fault::BackendCommand { backend, weight, ends } => {
                self.backend_command(backend, weight, ends)
            }
            Fault::Backend { backend, kind, for_ns } => {
                self.backends.fail(self.now_ns, backend, kind, for_ns);
            }
            Fault::Cut { line, for_ns } => {
                if let (Station::Lan(_), _) = line {
                    self.backends.on_lan_cut(self.now_ns, for_ns);
                }
                self.impair_line(line, for_ns, |conditions| conditions.cut = true);
            }
            Fault::Loss { line, permille, for_ns } => {
                self.impair_line(line, for_ns, |conditions| conditions.loss = permille);
            }
            Fault::Bursts { line, burst, for_ns } => {
                self.impair_line(line, for_ns, |conditions| conditions.burst = Some(burst));
            }
            Fault::Mangle { line, reorder, duplicate, corrupt, for_ns } => {
                self.impair_line(line, for_ns, |conditions| {
                    *conditions = Conditions { reorder, duplicate, corrupt, ..*conditions };
                });
            }
            Fault::ReduceMtu { line, mtu, router, for_ns } => {
                self.impair_line(line, for_ns, |conditions| {
                    *conditions = Conditions { mtu, router, ..*conditions }
                });
            }
            Fault::Mark { line, permille, for_ns } => {
                self.impair_line(line, for_ns, |conditions| conditions.mark = permille);
            }
            Fault::Throttle { line, bits_per_s, delay_ns, jitter_ns, for_ns } => {
                self.impair_line(line, for_ns, |conditions| {
                    *conditions = Conditions { bits_per_s, delay_ns, jitter_ns, ..*conditions };
                });
            }
        }
    }

    /// Returns whether a crash of this node must be deferred, because it would excuse the world from further checks.
    pub(super) fn must_defer_crash(&self, node: usize) -> bool {
        let needs_vote =
            matches!(&self.registers, Registers::Raft(raft) if !raft.can_lose_a_node());
        needs_vote && self.plan.transition.is_none() && self.processes().count() > 1
            || !self.plan.may_lose_state && self.is_indispensable(node)
    }

    /// Applies a fence event. A node may fence its peer only if injected faults have made that peer unresponsive.
    pub(super) fn apply_fence(&mut self, event: FenceEvent) -> CheckResult {
        self.trace.note(self.now_ns, format_args!("fence: {event:?}"));
        match event {
            FenceEvent::Requested { by } if !self.may_fence(by) => {
                return Err(format!(
                    "node {by} fenced its peer although no fault made the peer unresponsive"
                ));
            }
            FenceEvent::PowerOff { node } if self.nodes[node].process.is_some() => {
                self.coverage.count("faults", "fenced while alive");
                self.kill_node(node);
            }
            FenceEvent::PowerOn { node } if self.nodes[node].process.is_none() => {
                self.start_node(node, None)
            }
            _ => {}
        }
        Ok(())
    }

    fn may_fence(&self, node: usize) -> bool {
        let has_wrong_key = self.nodes[node].misconfig == Some(Misconfig::Key);
        let links = self.plan.machines[0].links();
        has_wrong_key
            || self.seems_dead(1 - node, node)
            || self.record.is_unresolved(1 - node, node, self.now_ns, links)
    }

    pub(super) fn impair_line(
        &mut self,
        id: LineId,
        for_ns: u64,
        change: impl FnOnce(&mut Conditions),
    ) {
        if let Some(line) = self.network.line(id) {
            line.set(change);
            self.line_faults.ends.push((self.now_ns + for_ns, id));
        }
    }

    /// Reverts the faults whose duration has expired.
    pub(super) fn repair(&mut self) {
        let now_ns = self.now_ns;
        self.line_faults.end_due(now_ns, &mut self.network);
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            if node.repairs.is_empty() {
                continue;
            }
            node.repairs.make_contiguous().sort_by_key(|(at_ns, _)| *at_ns);
            let due = node.repairs.iter().take_while(|(at_ns, _)| *at_ns <= now_ns).count();
            for (_, repair) in node.repairs.drain(..due).collect::<Vec<_>>() {
                self.apply_repair(index, repair);
            }
        }
    }

    fn apply_repair(&mut self, index: usize, repair: Repair) {
        let Some(process) = &mut self.nodes[index].process else { return };
        match repair {
            Repair::Speed => process.loop_ns = self.plan.machines[index].loop_ns,
            Repair::Fitness => self.set_blocked(index, false),
            Repair::Claim => drop(process.request(|node, _| node.note_claim(true))),
            Repair::Routing => self.report_sessions(),
            Repair::Drain => self.set_drained(index, false),
            Repair::Nics => {
                process.lan.cut_second_network(false, false);
                let nics = [&process.lan].into_iter().chain(&process.links);
                nics.for_each(|nic| nic.set_limits(Limits::NORMAL));
            }
            Repair::Misconfig if self.nodes[index].misconfig.is_some() => {
                self.kill_node(index);
                self.start_node(index, None);
            }
            Repair::Misconfig => {}
        }
    }

    /// Checks that a primary has switched over after losing its second network.
    pub(super) fn check_network_switchover(&self) -> super::CheckResult {
        if !self.plan.machines[0].second_network.is_some_and(|network| network.expects_switchover) {
            return Ok(());
        }
        if !self.processes().any(|(node, process)| node != 0 && process.serves(0)) {
            return Err("the primary kept the service after losing its second network".into());
        }

        self.coverage.count("service", "switchover for a lost network");
        Ok(())
    }

    /// Ends all remaining faults.
    pub(super) fn end_faults(&mut self) {
        self.trace.note(self.now_ns, "all faults ended");
        self.followups = Followups::default();
        self.line_faults.ends.clear();
        self.registers.recover();
        self.backends.recover(self.now_ns);
        self.network.lines().for_each(|(_, line)| line.reset());
        for index in 0..self.nodes.len() {
            let had_session = self.has_session(index);
            self.nodes[index].repairs.clear();
            if !had_session {
                self.report_sessions();
            }
            for repair in
                [Repair::Misconfig, Repair::Speed, Repair::Nics, Repair::Drain, Repair::Fitness]
            {
                self.apply_repair(index, repair);
            }
            self.force_reload(index);
        }
    }
}

//! Replaces machines, and checks the move of a pair to a witness and the promise of `status --check`.

use contract::Role;
use controlplane::fitness::PathResults;

use super::record::Impact;
use super::register::Registers;
use super::{CheckResult, World};
use crate::node::Process;
use crate::plan::{Register, Transition};
use crate::time::{MS, S};

/// The time within which every member has been polled.
const STATUS_NS: u64 = 20 * MS;
/// The time allowed for a takeover, in addition to the fence. The lasting faults outlast it.
const TAKEOVER_NS: u64 = S;

impl World {
    /// Destroys a voter's machine, unless that exceeds the guarantees. A blank one starts after `for_ns`.
    pub(super) fn lose_disk(&mut self, voter: usize, for_ns: u64) {
        let is_node = voter < self.nodes.len();
        let is_needed = is_node && self.must_defer_crash(voter);
        let Registers::Raft(raft) = &mut self.registers else { return };
        if is_needed || !raft.erase_disk(voter) {
            return;
        }
        self.coverage.count("changes", "a voter lost its disk");
        self.record.add(Impact::Disturbance, self.now_ns..self.now_ns + for_ns);
        if is_node {
            self.kill_node(voter);
            self.nodes[voter].disk = Default::default();
            self.boot_after(voter, for_ns);
        } else {
            raft.stop_witness(self.now_ns + for_ns);
        }
    }

    /// Sets the result of a node's path probes.
    pub(super) fn set_blocked(&mut self, node: usize, is_blocked: bool) {
        let results = PathResults { is_blocked, ..PathResults::default() };
        // Other worlds keep their timing.
        let is_planned = self.plan.machines[node].member.holder_timeout_us.is_some();
        for process in self.nodes[node].process.iter().filter(|_| is_planned) {
            process.request(move |node, _| node.note_paths(results));
        }
    }

    /// Checks that the first views of a new register agree with the pair's, and then applies the stricter guarantees.
    pub(super) fn check_new_register(&mut self) -> CheckResult {
        let (Register::Pair, Some(Transition::Witness { delay_ns })) =
            (self.plan.register, self.plan.transition)
        else {
            return Ok(());
        };
        let elected = |group| Some((group, self.registers.decided(group)?.primary?.incarnation));
        let elected = Vec::from_iter(self.plan.groups().filter_map(elected));
        for (group, primary) in &elected {
            let conflicts = |process: &Process| {
                let is_other_primary = matches!(process.role(*group), Role::Primary(_))
                    && process.incarnation != *primary;
                is_other_primary || process.sizing == Some(0)
            };
            if !std::mem::replace(&mut self.groups[*group].has_moved, true)
                && self.processes().any(|(_, process)| conflicts(process))
            {
                return Err(format!("two registers elect the primary of group {group}"));
            }
        }
        if elected.len() == self.plan.groups().len() {
            self.coverage.count("changes", "a pair gained a witness");
            self.plan.register = Register::Raft { delay_ns };
        }
        Ok(())
    }

    /// Describes a transition that has not completed, although all faults have ended.
    pub(super) fn unfinished_transition(&self) -> Option<String> {
        let Registers::Raft(raft) = &self.registers else { return None };
        let is_due = self.plan.transition.is_some() && self.plan.register.is_binding();
        (is_due && !raft.is_complete()).then(|| "a voter never joined the register".into())
    }

    /// Kills a primary if any node reports that the cluster is protected, and requires that all groups recover.
    pub(super) fn kill_if_protected(&mut self) -> CheckResult {
        // The operator's previous command returns first.
        while self.processes().any(|(_, process)| process.has_requests()) {
            self.run_until(self.now_ns + MS)?;
        }
        self.run_until(self.now_ns + MS)?;
        let check = |process: &Process| {
            process.request(|node, now_us| {
                (0..node.groups()).all(|group| node.status(now_us, group).is_protected())
            })
        };
        let replies = Vec::from_iter(
            self.processes().map(|(_, process)| (process.incarnation, check(process))),
        );
        self.run_until(self.now_ns + STATUS_NS)?;
        if !replies.iter().any(|(incarnation, reply)| {
            reply.get() == Some(true) && !self.record.is_killed(*incarnation)
        }) {
            self.coverage.count("status checks", "failed");
            return Ok(());
        }
        let group = self.plan.seed as usize / 3 % self.plan.groups().len();
        let primary = self.processes().find(|(_, process)| process.serves(group));
        let (primary, _) = primary.ok_or("the status check passed without a primary")?;
        // A group that an earlier fault has lost does not count against this check.
        let was_lost = Vec::from_iter(self.plan.groups().map(|group| self.is_lost(group)));
        self.kill_node(primary);
        let fence_ns = match self.plan.register {
            Register::Fenced(fence) => fence.delay_ns + fence.command_ns,
            _ => 0,
        };
        let deadline_ns = self.now_ns + fence_ns + TAKEOVER_NS;
        while !self
            .plan
            .groups()
            .all(|group| self.is_lost(group) == was_lost[group] && self.has_recovered(group))
        {
            if self.now_ns >= deadline_ns {
                return Err("the status check passed, but the loss of the primary was fatal".into());
            }
            self.step(deadline_ns)?;
        }
        self.coverage.count("status checks", "passed, and the cluster survived");
        Ok(())
    }

    /// Returns whether a node serves the group's state to the clients, and waits for no dead backup.
    fn has_recovered(&self, group: usize) -> bool {
        let in_sync = &self.groups[group].view.in_sync;
        !in_sync.iter().any(|node| self.record.is_killed(node.incarnation))
            && self.processes().any(|(_, process)| process.serves(group) && !process.is_unplugged())
    }
}

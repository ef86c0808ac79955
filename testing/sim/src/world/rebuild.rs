//! Destroys a majority of the voters at the end of a world, and checks that the cluster forms again.

use random::Random;

use super::excuse::Excuse;
use super::record::Impact;
use super::register::Registers;
use super::{CheckResult, World};
use crate::plan::Transition;
use crate::time::{MS, S};

/// When the operator restarts the remaining holders. The voters would have discarded their states by then.
const OPERATOR_NS: u64 = 5 * S;
const RECOVERY_NS: u64 = 20 * S;

impl World {
    /// Runs after all other checks, so that the lost connections excuse none of them.
    pub(super) fn rebuild_majority(&mut self) -> CheckResult {
        let random = &mut Random::new(self.plan.seed, 162);
        let is_planned = matches!(self.plan.transition, Some(Transition::Replacement { .. }));
        let is_intact = self.plan.groups().all(|group| !self.is_lost(group)) && self.is_formed();
        if !is_planned || !is_intact || random.one_in(2) {
            return Ok(());
        }

        self.trace.note(self.now_ns, "a majority of the voters loses its state");
        self.record.add(Impact::Disturbance, self.now_ns..u64::MAX);
        self.idle_from_ns = u64::MAX;
        self.plan.groups().for_each(|group| self.mark_lost(group, Excuse::AllKilled));
        self.destroy_majority(random);
        self.await_recovery()?;

        self.groups.iter_mut().for_each(|group| group.excuse = None);
        self.coverage.count("changes", "a lost majority recovered");
        Ok(())
    }

    fn destroy_majority(&mut self, random: &mut Random) {
        let voters = self.nodes.len() | 1;
        let first = random.below(voters as u64) as usize;

        for voter in (first..=first + voters / 2).map(|index| index % voters) {
            let Registers::Raft(raft) = &mut self.registers else { return };
            // Several restored voters could decide an epoch again, which the tests of `quorum` cover.
            raft.replace_disk(voter, voter == first && random.one_in(2));
            if voter < self.nodes.len() {
                self.kill_node(voter);
            } else {
                raft.stop_witness(self.now_ns + random.magnitude(1, 1000) * MS);
            }
        }
    }

    fn await_recovery(&mut self) -> CheckResult {
        let deadline_ns = self.now_ns + RECOVERY_NS;
        let mut operator_ns = Some(self.now_ns + OPERATOR_NS);

        while !self.is_formed() || self.unfinished_transition().is_some() {
            if self.now_ns >= deadline_ns {
                return Err("the cluster did not form again after it lost a majority".into());
            }

            let holders = Vec::from_iter(self.processes().filter_map(|(node, process)| {
                self.plan.groups().any(|group| process.holds_state(group)).then_some(node)
            }));

            self.step(deadline_ns)?;
            let is_new = self.groups.iter().all(|group| group.view.primary.is_none());
            if is_new && !holders.is_empty() {
                return Err(format!("the register was replaced while {holders:?} held the state"));
            }

            if operator_ns.take_if(|at_ns| self.now_ns >= *at_ns).is_some() {
                holders.into_iter().for_each(|node| self.kill_node(node));
            }
        }
        Ok(())
    }
}

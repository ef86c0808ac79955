//! Simulates the parts of the registers that run outside the nodes' poll loops.

mod fence;
mod model;
mod raft;

use controlplane::{AnyRegister, PairRegister, QuorumRegister, View};

use crate::plan::{self, Plan, Transition};
pub(super) use fence::{Fence, FenceEvent};
use model::Model;
pub(super) use raft::{Loss, Raft};
use random::Random;

/// The registers of all groups.
#[derive(Debug)]
pub(super) enum Registers {
    Pair { groups: usize },
    Fenced(Box<Fence>),
    Model(Vec<Model>),
    Raft(Box<Raft>),
}

impl Registers {
    pub fn new(plan: &Plan) -> Registers {
        let (nodes, groups) = (plan.machines.len(), plan.groups().len());
        let random = |group| Random::new(plan.seed, 10 + 300 * group as u64);
        let raft = |delay_ns| {
            let is_legacy =
                matches!(plan.transition, None | Some(Transition::Replacement { legacy: true }));
            Registers::Raft(Box::new(Raft::new(
                delay_ns,
                plan.voting_nodes()..nodes,
                groups,
                is_legacy,
                random(0),
            )))
        };
        if let Some(Transition::Witness { delay_ns }) = plan.transition {
            return raft(delay_ns);
        }
        match plan.register {
            plan::Register::Pair => Registers::Pair { groups },
            plan::Register::Fenced(timing) => {
                Registers::Fenced(Box::new(Fence::new(timing, groups)))
            }
            plan::Register::Binding { delay_ns } => Registers::Model(
                plan.groups().map(|group| Model::new(delay_ns, nodes, random(group))).collect(),
            ),
            plan::Register::Raft { delay_ns } => raft(delay_ns),
        }
    }

    /// Returns the register of each group for a node that is starting.
    pub fn start(&mut self, now_ns: u64, node: usize) -> Vec<AnyRegister> {
        match self {
            Registers::Pair { groups } => pair_registers(*groups),
            Registers::Fenced(fence) => fence.start(now_ns, node),
            Registers::Model(models) => {
                models.iter_mut().map(|it| it.start(now_ns, node)).collect()
            }
            Registers::Raft(raft) if raft.is_learner(node) => {
                vec![AnyRegister::Quorum(QuorumRegister::learner())]
            }
            Registers::Raft(raft) => raft.start(node),
        }
    }

    /// Stops the threads of a node that has crashed.
    pub fn stop(&mut self, node: usize) {
        match self {
            Registers::Pair { .. } | Registers::Model(_) => {}
            Registers::Fenced(fence) => fence.stop(node),
            Registers::Raft(raft) if raft.is_learner(node) => {}
            Registers::Raft(raft) => raft.stop(node),
        }
    }

    /// Pauses the threads of a node that is frozen.
    pub fn freeze(&mut self, node: usize, until_ns: u64) {
        match self {
            Registers::Pair { .. } | Registers::Model(_) => {}
            Registers::Fenced(fence) => fence.freeze(node, until_ns),
            Registers::Raft(raft) if raft.is_learner(node) => {}
            Registers::Raft(raft) => raft.freeze(node, until_ns),
        }
    }

    /// Cuts a node off from a binding register.
    pub fn cut_off(&mut self, node: usize, until_ns: u64) {
        match self {
            Registers::Pair { .. } | Registers::Fenced(_) => {}
            Registers::Model(models) => models.iter_mut().for_each(|it| it.cut_off(node, until_ns)),
            Registers::Raft(raft) if raft.is_learner(node) => {}
            Registers::Raft(raft) => raft.cut_off(node, until_ns),
        }
    }

    /// Ends all outages.
    pub fn recover(&mut self) {
        match self {
            Registers::Pair { .. } => {}
            Registers::Fenced(fence) => fence.fail_until(0),
            Registers::Model(models) => models.iter_mut().for_each(Model::reconnect),
            Registers::Raft(raft) => raft.recover(),
        }
    }

    /// Runs all work that is due. Only a fence produces events that affect the world.
    pub fn poll(&mut self, now_ns: u64, is_idle: bool) -> Vec<FenceEvent> {
        match self {
            Registers::Pair { .. } => {}
            Registers::Fenced(fence) => return fence.poll(now_ns),
            Registers::Model(models) => models.iter_mut().for_each(|model| model.poll(now_ns)),
            Registers::Raft(raft) => raft.poll(now_ns, is_idle),
        }
        Vec::new()
    }

    /// Returns the time at which the next work is due.
    pub fn next_ns(&self) -> Option<u64> {
        match self {
            Registers::Pair { .. } => None,
            Registers::Fenced(fence) => fence.next_ns(),
            Registers::Model(models) => models.iter().filter_map(Model::next_ns).min(),
            Registers::Raft(raft) => Some(raft.next_ns()),
        }
    }

    /// Returns whether the register may have left a node unaware of its successor.
    pub fn may_be_unaware(&self, group: usize, node: usize, now_ns: u64) -> bool {
        match self {
            Registers::Pair { .. } | Registers::Fenced(_) => true,
            Registers::Model(models) => models[group].is_cut_off(node, now_ns),
            Registers::Raft(raft) => {
                raft.is_learner(node)
                    || raft.is_spreading(group)
                    || raft.decided(group).primary.is_none()
            }
        }
    }

    /// Returns the newest decided view of a binding register.
    pub fn decided(&self, group: usize) -> Option<&View> {
        match self {
            Registers::Pair { .. } | Registers::Fenced(_) => None,
            Registers::Model(models) => Some(models[group].decided()),
            Registers::Raft(raft) => Some(raft.decided(group)),
        }
    }
}

pub(super) fn pair_registers(groups: usize) -> Vec<AnyRegister> {
    (0..groups).map(|_| AnyRegister::Pair(PairRegister::default())).collect()
}

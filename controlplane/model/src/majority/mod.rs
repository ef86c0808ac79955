//! A model of the commit rule `quorum`, in the same manner: packets leave when a majority of the
//! in-sync set holds what they depend on, so a backup that takes over asks others first
//! (`member/majority.rs`, `WorkerLog` of the worker, `replication::gate`).
//!
//! There are three or four nodes, and a register as in [`crate::Kind::Quorum`]. Nothing depends on
//! time. A node may suspect another at any moment, and a message may arrive arbitrarily late, even
//! after its sender has died.
//!
//! Left out: restarts, drains, switchovers, and the end of a service whose holders have all ended.
//! The code also counts a node in only when the others have confirmed its first position. That rule
//! prevents a deadlock, not a loss.
//!
//! Start reading at `state.rs`, then `rules.rs`.

mod rules;
mod state;

use std::fmt;

use stateright::{Model, Property};

pub use state::World;
use state::{Members, Node, Role};

/// Rules of a majority that can be broken on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum MajorityMutant {
    /// A backup asks to take over without collecting the others' logs.
    AsksNobody,
    /// A backup keeps confirming after it has shared its log.
    ConfirmsSealed,
    /// The primary removes backups before a majority of the rest holds all released inputs.
    LeavesOutTooEarly,
    /// During a removal, a majority of the old set alone releases packets.
    PartsByTheOldRule,
    /// During a removal, a majority of the new set alone releases packets.
    PartsByTheNewRule,
    /// A node is counted in before it holds all released inputs.
    CountsInTooEarly,
    /// During an admission, a majority of the old set alone releases packets.
    AdmitsByTheOldRule,
    /// During an admission, a majority of the new set alone releases packets.
    AdmitsByTheNewRule,
}

/// The nodes, and the bounds of the search.
#[derive(Debug, Clone, Copy)]
pub struct Majority {
    /// 3 or 4.
    pub nodes: usize,
    /// This many nodes, from the first, start in sync. The rest have no state.
    pub in_sync: usize,
    pub crashes: u8,
    /// Inputs that clients send; at most 4.
    pub inputs: u8,
    /// No change of the register goes beyond this epoch; at most 5.
    pub epochs: u8,
    pub mutant: Option<MajorityMutant>,
}

/// A possible event. Nodes are identified by their index.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    Crash(usize),
    /// The primary logs and applies a client's segment, and sends it to all backups.
    Input(usize),
    /// The node receives and confirms its primary's next input.
    Deliver(usize),
    /// The node's confirmation arrives.
    Confirm(usize),
    /// The primary sends the answers that its gate releases.
    Release(usize),
    /// The backup suspects its primary.
    Freeze(usize),
    /// A sealed backup shares its log with another one.
    ShareLog {
        from: usize,
        to: usize,
    },
    ProposeTakeover(usize),
    /// The primary plans to remove these backups. An empty set cancels the plan.
    PlanRemoval(usize, Members),
    ProposeRemoval(usize),
    /// The primary gives its state to a node that holds none.
    Admit {
        primary: usize,
        joining: usize,
    },
    ProposeAddition(usize),
    /// The node's proposal takes effect.
    Commit(usize),
    /// The node learns the view of this epoch.
    Learn(usize, u8),
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node: &usize| ["a", "b", "c", "d"][*node];
        match self {
            Step::Crash(node) => write!(f, "{} crashes", name(node)),
            Step::Input(node) => write!(f, "a segment comes to {}", name(node)),
            Step::Deliver(node) => write!(f, "log reaches {}", name(node)),
            Step::Confirm(node) => write!(f, "confirmation of {} arrives", name(node)),
            Step::Release(node) => write!(f, "{} answers", name(node)),
            Step::Freeze(node) => write!(f, "{} suspects its primary", name(node)),
            Step::ShareLog { from, to } => write!(f, "{} gives to {}", name(from), name(to)),
            Step::ProposeTakeover(node) => write!(f, "{} asks to take over", name(node)),
            Step::PlanRemoval(node, lost) => {
                write!(f, "{} means to leave out {lost:?}", name(node))
            }
            Step::ProposeRemoval(node) => write!(f, "{} asks to leave them out", name(node)),
            Step::Admit { primary, joining } => {
                write!(f, "{} gives its state to {}", name(primary), name(joining))
            }
            Step::ProposeAddition(node) => write!(f, "{} asks to count it in", name(node)),
            Step::Commit(node) => write!(f, "the register takes what {} asked for", name(node)),
            Step::Learn(node, epoch) => write!(f, "{} learns of epoch {epoch}", name(node)),
        }
    }
}

impl Majority {
    fn has_mutant(&self, mutant: MajorityMutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn steps_of(&self, world: &World, index: usize, node: &Node, steps: &mut Vec<Step>) {
        if world.crashes_left > 0 {
            steps.push(Step::Crash(index));
        }
        let others = (0..self.nodes).filter(|other| *other != index);
        match node.role {
            Role::Primary(primary_state) => {
                if world.inputs_left > 0 {
                    steps.push(Step::Input(index));
                }
                steps.extend([
                    Step::Release(index),
                    Step::ProposeRemoval(index),
                    Step::ProposeAddition(index),
                ]);
                let set = world.view_of(node).in_sync;
                let plans =
                    set.without(index).subsets().filter(|lost| *lost != primary_state.leaving);
                steps.extend(plans.map(|lost| Step::PlanRemoval(index, lost)));
                steps.extend(others.map(|joining| Step::Admit { primary: index, joining }));
            }
            Role::Backup { .. } => {
                steps.extend([
                    Step::Deliver(index),
                    Step::Freeze(index),
                    Step::ProposeTakeover(index),
                ]);
                steps.extend(others.map(|from| Step::ShareLog { from, to: index }));
            }
            Role::Spare => {}
        }
        let later = node.epoch + 1..=world.epoch;
        steps.extend(later.map(|epoch| Step::Learn(index, epoch)));
    }

    fn apply(&self, world: &mut World, step: Step) -> Option<()> {
        match step {
            Step::Crash(index) => {
                world.nodes[index] = None;
                world.crashes_left -= 1;
            }
            Step::Input(index) => world.apply_input(index)?,
            Step::Deliver(index) => self.deliver(world, index)?,
            Step::Confirm(index) => world.receive_confirmation(index)?,
            Step::Release(index) => self.release(world, index)?,
            Step::Freeze(index) => self.freeze(world, index)?,
            Step::ShareLog { from, to } => self.share_log(world, from, to)?,
            Step::ProposeTakeover(index) => self.propose_takeover(world, index)?,
            Step::PlanRemoval(index, lost) => self.plan_removal(world, index, lost)?,
            Step::ProposeRemoval(index) => self.propose_removal(world, index)?,
            Step::Admit { primary, joining } => self.admit(world, primary, joining)?,
            Step::ProposeAddition(index) => self.propose_addition(world, index)?,
            Step::Commit(index) => world.commit(index)?,
            Step::Learn(index, epoch) => world.learn(index, epoch)?,
        }
        Some(())
    }
}

impl Model for Majority {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::formed(self.nodes, self.in_sync, self.crashes, self.inputs)]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        for index in 0..self.nodes {
            if let Some(node) = &world.nodes[index] {
                self.steps_of(world, index, node, steps);
            }
            steps.extend(world.confirmations[index].map(|_| Step::Confirm(index)));
            steps.extend(world.requests[index].map(|_| Step::Commit(index)));
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = *world;
        self.apply(&mut next, step)?;
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Majority>> {
        vec![
            Property::always("no two answers contradict each other", |_, world: &World| {
                !world.conflict
            }),
            Property::always("who takes over has all that was told", |_, world: &World| {
                !world.lost
            }),
            Property::always("only a member of the in-sync set takes over", |_, world: &World| {
                !world.usurped
            }),
            Property::sometimes(
                "a backup takes over with what another gave",
                |_, world: &World| world.completed,
            ),
            Property::sometimes(
                "a backup is left out, and the service goes on",
                |_, world: &World| world.served_after_removal,
            ),
            Property::sometimes("a node is counted in, and takes over", |model, world: &World| {
                let joined = |index: usize| index >= model.in_sync && world.is_primary(index);
                world.released.len() > 0 && (0..model.nodes).any(joined)
            }),
        ]
    }
}

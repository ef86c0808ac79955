//! A model of the majority commit rule (`quorum` in the configuration). Packets are released once a majority of the
//! in-sync set holds the log that they depend on, so a backup must collect the logs of other backups before it takes
//! over. See `member/majority.rs`, the worker's `WorkerLog`, and `replication::gate`.
//!
//! There are three or four nodes and a register like that of [`crate::Kind::Quorum`]. The model makes no timing
//! assumptions. A node may suspect another at any moment, and a message may arrive arbitrarily late, even after its
//! sender has crashed.
//!
//! The model omits restarts, drains, switchovers, and the loss of all nodes that hold the state. The implementation
//! also adds a node to the in-sync set only after the others have confirmed its first log position. That rule is
//! omitted too, because it prevents a deadlock and not data loss.
//!
//! Start reading at `state.rs`, then `rules.rs`.

mod rules;
mod state;

use std::fmt;

use stateright::{Model, Property};

pub use state::World;
use state::{Members, Node, Role};

/// A deliberately broken part of the majority commit rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum MajorityMutant {
    /// A backup proposes a takeover without collecting the logs of the other backups.
    TakesOverWithoutLogs,
    /// A frozen backup keeps confirming after it has shared its log.
    ConfirmsWhileFrozen,
    /// The primary removes backups before a majority of the remaining nodes holds all released inputs.
    RemovesTooEarly,
    /// During a removal, a majority of only the old set is enough to release packets.
    RemovesWithOldMajority,
    /// During a removal, a majority of only the new set is enough to release packets.
    RemovesWithNewMajority,
    /// A node is added to the in-sync set before it holds all released inputs.
    AdmitsTooEarly,
    /// During an admission, a majority of only the old set is enough to release packets.
    AdmitsWithOldMajority,
    /// During an admission, a majority of only the new set is enough to release packets.
    AdmitsWithNewMajority,
}

/// The cluster size and the bounds of the search.
#[derive(Debug, Clone, Copy)]
pub struct Majority {
    /// Number of nodes, 3 or 4.
    pub nodes: usize,
    /// Number of nodes, counted from the first, that start in sync. The others start without state.
    pub in_sync: usize,
    pub crashes: u8,
    /// Number of client inputs, at most 4.
    pub inputs: u8,
    /// The highest epoch that the register may reach, at most 5.
    pub epochs: u8,
    pub mutant: Option<MajorityMutant>,
}

/// A possible event. Nodes are identified by their index.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    Crash(usize),
    /// The primary logs and applies a client segment, and sends it to all backups.
    Input(usize),
    /// The node receives and confirms its primary's next input.
    Deliver(usize),
    /// The node's confirmation arrives.
    Confirm(usize),
    /// The primary sends the responses that its gate releases.
    Release(usize),
    /// The backup suspects its primary and stops confirming.
    Freeze(usize),
    /// A frozen backup shares its log with another backup.
    ShareLog {
        from: usize,
        to: usize,
    },
    ProposeTakeover(usize),
    /// The primary plans to remove these backups. An empty set cancels the plan.
    PlanRemoval(usize, Members),
    ProposeRemoval(usize),
    /// The primary transfers its state to a node that has none.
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
            Step::Input(node) => write!(f, "{} receives a segment", name(node)),
            Step::Deliver(node) => write!(f, "{} receives the next log entry", name(node)),
            Step::Confirm(node) => write!(f, "confirmation from {} arrives", name(node)),
            Step::Release(node) => write!(f, "{} releases responses", name(node)),
            Step::Freeze(node) => write!(f, "{} suspects its primary", name(node)),
            Step::ShareLog { from, to } => {
                write!(f, "{} shares its log with {}", name(from), name(to))
            }
            Step::ProposeTakeover(node) => write!(f, "{} proposes a takeover", name(node)),
            Step::PlanRemoval(node, lost) => write!(f, "{} plans to remove {lost:?}", name(node)),
            Step::ProposeRemoval(node) => write!(f, "{} proposes the planned removal", name(node)),
            Step::Admit { primary, joining } => {
                write!(f, "{} transfers its state to {}", name(primary), name(joining))
            }
            Step::ProposeAddition(node) => {
                write!(f, "{} proposes adding the joining node", name(node))
            }
            Step::Commit(node) => write!(f, "the register commits the proposal of {}", name(node)),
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
            Property::always("responses never contradict each other", |_, world: &World| {
                !world.conflict
            }),
            Property::always(
                "a node that takes over holds all released inputs",
                |_, world: &World| !world.lost,
            ),
            Property::always("only a member of the in-sync set takes over", |_, world: &World| {
                !world.usurped
            }),
            Property::sometimes(
                "a backup takes over using another backup's log",
                |_, world: &World| world.completed,
            ),
            Property::sometimes(
                "the service continues after a backup is removed",
                |_, world: &World| world.served_after_removal,
            ),
            Property::sometimes(
                "a node joins the in-sync set and takes over",
                |model, world: &World| {
                    let joined = |index: usize| index >= model.in_sync && world.is_primary(index);
                    world.released.len() > 0 && (0..model.nodes).any(joined)
                },
            ),
        ]
    }
}

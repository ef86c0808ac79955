//! A model of a register whose voters are rebuilt or restored. See `recovery.rs` in `controlplane/quorum`.
//!
//! There are two voting nodes, a witness and a learner. [`Voters`](crate::Voters) covers Raft, so a decision and an
//! admission are atomic here. Any step may never happen, which represents partitions and downtime. An announcement or a
//! heartbeat may be delayed for any time, but does not outlive its receiver's process.
//!
//! Restored voters can decide an epoch again before they meet the third one, and no rule can prevent that. The
//! properties therefore state that recovery itself does no harm, and that it ends every such fork.
//!
//! The model omits groups, which have independent epochs, and older releases, which never take part.

mod rules;

use stateright::{Model, Property};

use rules::{Harm, World};

/// The first two voters belong to the first two nodes.
const VOTERS: [usize; 3] = [0, 1, WITNESS];
const NODES: [usize; 3] = [0, 1, LEARNER];
const WITNESS: usize = 2;
const LEARNER: usize = 2;
/// Number of rounds without faults in which the cluster must recover.
const RECOVERY_ROUNDS: usize = 5;
/// A voter that needs more IDs is discarding its state in an endless loop.
const MAX_IDS: u8 = 10;

/// A deliberately broken rule of the recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum RecoveryMutant {
    /// A voter discards its state although another voter is unreachable.
    IgnoresAbsentVoter,
    /// A voter discards its state although a node holds connections.
    DiscardsDespiteHolder,
    /// Blank voters create a register although a node holds connections.
    CreatesDespiteHolder,
    /// Only voting nodes count as holders.
    IgnoresLearner,
    /// The new register starts with the next epoch, which the old one may have decided.
    SkipsNoEpoch,
    /// A voter keeps its state although a majority shares another.
    MinorityPersists,
    /// A voter counts toward a majority although its node knows a newer view.
    IgnoresNewerView,
    /// A leader admits voters although it expects to discard its own state.
    AlwaysAdmits,
}

/// The bounds of the search.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Recovery {
    /// Maximum number of disks that are erased, or restored to their initial state.
    #[arg(long, default_value_t = 2)]
    pub disk_losses: u8,
    #[arg(long, default_value_t = 1)]
    pub crashes: u8,
    /// Maximum number of announcements and heartbeats that arrive late.
    #[arg(long, default_value_t = 0)]
    pub delays: u8,
    /// Maximum number of states that are discarded although Raft could still make progress.
    #[arg(long, default_value_t = 0)]
    pub early_timeouts: u8,
    /// Maximum number of decided views.
    #[arg(long, default_value_t = 1)]
    pub views: u8,
    /// Mutant to enable, which deliberately breaks one rule.
    #[arg(long = "plant")]
    pub mutant: Option<RecoveryMutant>,
}

/// A possible event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    Crash(usize),
    CrashLearner,
    Erase(usize),
    Restore(usize),
    /// Two voters make the node the primary of the next epoch.
    Decide {
        node: usize,
        leader: usize,
        follower: usize,
    },
    CatchUp {
        leader: usize,
        follower: usize,
    },
    /// The other two voters admit this one.
    Admit(usize),
    /// The node adopts its voter's view.
    Refresh(usize),
    Heartbeat {
        from: usize,
        to: usize,
    },
    /// The node sends a heartbeat to the learner, which arrives at `Deliver`.
    DelayHeartbeat(usize),
    /// The receiver keeps the sender's current announcement until `Deliver`.
    DelayAnnouncements {
        from: usize,
        to: usize,
    },
    Deliver,
    Discard {
        voter: usize,
        absent: Option<usize>,
    },
    Create,
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..3).flat_map(|first| [1, 2].map(|offset| (first, (first + offset) % 3)))
}

impl Recovery {
    fn has_mutant(&self, mutant: RecoveryMutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Returns whether the cluster becomes whole once the faults end, if the operator follows the status. Only blank
    /// voters catch up in this run, because Raft cannot merge a fork.
    fn recovers(&self, world: &World) -> bool {
        let world = &mut world.clone();
        world.deliver();

        (0..RECOVERY_ROUNDS).any(|_| {
            world.spread_views();
            if self.is_blocked(world) {
                world.restart_holders();
                world.spread_views();
            }

            for voter in VOTERS {
                self.discard(world, voter, None);
            }
            self.create(world);
            for (leader, follower) in pairs() {
                self.admit(world, follower);
                if world.is_blank(follower) {
                    world.catch_up(leader, follower);
                }
            }
            world.is_whole()
        })
    }
}

impl Model for Recovery {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::formed()]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        let used = world.used;
        steps.extend([Step::Deliver, Step::Create, Step::Refresh(0), Step::Refresh(1)]);
        for voter in VOTERS {
            steps.extend([Step::Admit(voter), Step::Discard { voter, absent: None }]);
        }
        for (from, to) in pairs() {
            steps.push(Step::Heartbeat { from, to });
            steps.push(Step::CatchUp { leader: from, follower: to });
            steps.push(Step::Discard { voter: from, absent: Some(to) });
            if used.views < self.views {
                steps.extend(NODES.map(|node| Step::Decide { node, leader: from, follower: to }));
            }
        }

        if used.crashes < self.crashes {
            steps.extend(VOTERS.map(Step::Crash));
            steps.push(Step::CrashLearner);
        }
        if used.disk_losses < self.disk_losses {
            steps.extend(VOTERS.map(Step::Erase));
            steps.extend(VOTERS.map(Step::Restore));
        }
        if used.delays < self.delays {
            steps.extend([0, 1].map(Step::DelayHeartbeat));
            steps.extend(pairs().map(|(from, to)| Step::DelayAnnouncements { from, to }));
        }
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        match step {
            Step::Crash(voter) => {
                world.restart(voter);
                world.used.crashes += 1;
            }
            Step::CrashLearner => {
                world.restart_node(LEARNER);
                world.used.crashes += 1;
            }
            Step::Erase(voter) => world.erase(voter),
            Step::Restore(voter) => world.restore(voter),
            Step::Decide { node, leader, follower } => world.decide(node, leader, follower)?,
            Step::CatchUp { leader, follower } => world.catch_up(leader, follower)?,
            Step::Admit(voter) => self.admit(&mut world, voter)?,
            Step::Refresh(node) => world.refresh(node),
            Step::Heartbeat { from, to } => world.heartbeat(from, to),
            Step::DelayHeartbeat(from) => world.delay_heartbeat(from),
            Step::DelayAnnouncements { from, to } => self.delay_announcements(&mut world, from, to),
            Step::Deliver => world.deliver(),
            Step::Discard { voter, absent } => {
                self.discard(&mut world, voter, absent)?;
                world.used.early_timeouts += u8::from(self.can_progress(before, absent));
            }
            Step::Create => self.create(&mut world)?,
        }
        (world != *before && world.used.early_timeouts <= self.early_timeouts).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Recovery>> {
        vec![
            Property::always("a new register supersedes every primary", |_, world: &World| {
                world.harm != Some(Harm::ReusedEpoch)
            }),
            // A node that learns of its role only from a late message is deposed like any replaced primary.
            Property::always("a new register deposes no holder", |_, world: &World| {
                world.harm != Some(Harm::DeposedHolder) || world.used.delays > 0
            }),
            Property::always("a holder keeps its majority", |_, world: &World| {
                world.harm != Some(Harm::StrandedHolder) || world.used.delays > 0
            }),
            Property::always("a single loss needs no new register", |_, world: &World| {
                world.registers == 0
                    || world.used.disk_losses > 1
                    || world.was_restored
                    || world.used.early_timeouts > 0
            }),
            Property::always("the cluster recovers", |model: &Self, world: &World| {
                world.most_ids() <= MAX_IDS && model.recovers(world)
            }),
            Property::sometimes("a new register is whole", |_, world: &World| {
                world.registers > 0 && world.is_whole()
            }),
            Property::sometimes("a holder blocks the recovery", |model: &Self, world: &World| {
                model.is_blocked(world) && !model.can_progress(world, None)
            }),
            Property::sometimes("restored voters fork", |_, world: &World| world.is_forked()),
        ]
    }
}

//! A model of a running pair that gains a witness. See `new_register.rs`, `reconfigure.rs` and `startup.rs` in
//! `controlplane/src/member`, and `register/quorum.rs`.
//!
//! Nodes act on the last heartbeat that they received, which may be outdated, so short partitions are always possible.
//! Only a [`Step::Timeout`] lasts for `lone_start_ms`. The Raft register is correct, as [`crate::Voters`] checks, but may
//! respond late or never. That represents a failed or unreachable witness.
//!
//! The model omits backups, which [`crate::Cluster`] covers: it starts after the backup is drained, and ends with the
//! view that admits a new one. It also omits groups, fences and VIP probes. A planned restart is atomic.

mod rules;

use stateright::{Model, Property};

use rules::{Kind, Phase, World};

/// Number of rounds without faults in which the move must complete.
const RECOVERY_ROUNDS: usize = 20;

/// A deliberately broken rule of the move to a Raft register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum WitnessMutant {
    /// A node with a new register starts alone without evidence that its peer has left the pair.
    StartsWithoutEvidence,
    /// The old primary restarts before its successor has received the pair's last view.
    RestartsTooEarly,
    /// The successor still copies the pair's views while it serves.
    InheritsWhileServing,
    /// The register accepts only epoch 1 as its first view.
    RejectsInheritedEpoch,
    /// A node offers the change although the register has a view.
    SkipsProbe,
}

/// A view that the voters have kept from an earlier cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Leftover {
    /// The view is in their logs, but they have not saved it as applied.
    Logged,
    Applied,
}

/// The initial state and the bounds of the search.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Witness {
    #[arg(long)]
    pub leftover: Option<Leftover>,
    /// Start the witness, and any stopped node that has the Raft file, with `--init`.
    #[arg(long)]
    pub init: bool,
    /// Maximum number of crashes, each with or without the loss of the disk.
    #[arg(long, default_value_t = 2)]
    pub crashes: u8,
    /// Maximum number of times that a partition lasts for a node's `lone_start_ms`.
    #[arg(long, default_value_t = 0)]
    pub partitions: u8,
    /// Maximum number of heartbeats that arrive late.
    #[arg(long, default_value_t = 0)]
    pub delays: u8,
    /// Maximum number of times that an operator restores the pair's file on a node.
    #[arg(long, default_value_t = 0)]
    pub reverts: u8,
    /// Maximum number of planned restarts.
    #[arg(long, default_value_t = 3)]
    pub restarts: u8,
    /// The highest epoch of any view. The pair starts in epoch 2.
    #[arg(long, default_value_t = 6)]
    pub epochs: u8,
    /// Mutant to enable, which deliberately breaks one rule.
    #[arg(long = "plant")]
    pub mutant: Option<WitnessMutant>,
}

/// A possible event on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// A crashed node starts with its file.
    Start,
    /// An operator adds the witness to the file.
    Edit,
    /// The node loads that file, probes the witness, and offers the change.
    Offer,
    /// The node receives its peer's current heartbeat.
    Receive,
    /// The node acts on its peer's last heartbeat.
    Poll,
    /// The node restarts with the primary's configuration.
    Follow,
    RestartWithOffer,
    /// The voters create the register.
    Create,
    /// The node's proposal enters the Raft log, where it can outlive the node.
    Append,
    Commit,
    /// The node's voter publishes the decided view.
    Learn,
    Crash,
    LoseDisk,
    Revert,
    /// The primary aborts its switchover.
    Abort,
    /// The peer has been down or unreachable for `lone_start_ms`.
    Timeout,
    /// The peer sends a heartbeat, which arrives at `Deliver`.
    Delay,
    Deliver,
}

const PROGRESS: [Step; 11] = {
    use Step::*;
    [Start, Edit, Offer, Receive, Poll, Follow, RestartWithOffer, Create, Append, Commit, Learn]
};
const FAULTS: [Step; 7] = {
    use Step::*;
    [Crash, LoseDisk, Revert, Abort, Timeout, Delay, Deliver]
};

fn on_each_node(steps: &[Step]) -> impl Iterator<Item = (usize, Step)> {
    steps.iter().flat_map(|step| [(0, *step), (1, *step)])
}

impl Witness {
    fn has_mutant(&self, mutant: WitnessMutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Returns whether `goal` is reached once the faults end. The bounds do not apply to this run.
    fn reaches(&self, mut world: World, goal: impl Fn(&World) -> bool) -> bool {
        (0..RECOVERY_ROUNDS).any(|_| {
            for (index, step) in on_each_node(&PROGRESS) {
                self.apply(&mut world, index, step);
            }
            goal(&world)
        })
    }
}

impl World {
    fn primaries(&self) -> usize {
        self.nodes.iter().filter(|node| node.own.serves()).count()
    }

    fn is_settled_as(&self, kind: Kind) -> bool {
        self.primaries() == 1 && self.nodes.iter().all(|node| node.own.kind == kind)
    }

    /// Returns whether a pair serves, and the probe requires an operator to delete the register's state.
    fn is_refused(&self) -> bool {
        self.is_settled_as(Kind::Pair) && !self.is_unused()
    }

    fn has_state(&self) -> bool {
        self.nodes.iter().any(|node| node.has_state)
    }
}

impl Model for Witness {
    type State = World;
    type Action = (usize, Step);

    /// Node 0 has the higher rank, and either node may be the primary.
    fn init_states(&self) -> Vec<World> {
        vec![World::new(0, self.leftover), World::new(1, self.leftover)]
    }

    fn actions(&self, _: &World, steps: &mut Vec<(usize, Step)>) {
        steps.extend(on_each_node(&PROGRESS).chain(on_each_node(&FAULTS)));
    }

    fn next_state(&self, before: &World, (index, step): (usize, Step)) -> Option<World> {
        let mut world = *before;
        self.apply(&mut world, index, step)?;
        (world != *before).then_some(world)
    }

    fn within_boundary(&self, world: &World) -> bool {
        world.used.crashes <= self.crashes
            && world.used.partitions <= self.partitions
            && world.used.delays <= self.delays
            && world.used.reverts <= self.reverts
            && world.used.restarts <= self.restarts
            && world.nodes.iter().all(|node| node.own.view.epoch <= self.epochs)
    }

    fn properties(&self) -> Vec<Property<Witness>> {
        vec![
            Property::always("there is at most one primary", |_, world: &World| {
                world.primaries() <= 1 || world.has_split_pair
            }),
            Property::always("the state survives unless its holder fails", |_, world: &World| {
                world.has_state() || world.is_loss_excused || world.has_split_pair
            }),
            Property::always(
                "one primary remains after the faults end",
                |model: &Self, world: &World| {
                    world.primaries() <= 1 || model.reaches(*world, |it| it.primaries() == 1)
                },
            ),
            Property::always(
                "the move completes after the faults end",
                |model: &Self, world: &World| {
                    model.reaches(*world, |it| it.is_settled_as(Kind::Binding) || it.is_refused())
                },
            ),
            Property::sometimes("the state is moved despite a crash", |_, world: &World| {
                world.is_settled_as(Kind::Binding) && world.has_state() && world.used.crashes > 0
            }),
            Property::sometimes("the new register starts fresh", |_, world: &World| {
                world.is_settled_as(Kind::Binding) && !world.has_state()
            }),
            Property::sometimes("the successor serves without a register", |_, world: &World| {
                let mut nodes = world.nodes.iter();
                !world.is_created
                    && nodes.any(|it| it.own.phase == Phase::Primary && it.own.kind == Kind::New)
            }),
        ]
    }
}

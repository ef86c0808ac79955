//! A model of three voters that create a Raft register, and replace those that lose their disks. See `membership.rs`,
//! `roster.rs` and `voter.rs` in `controlplane/quorum`.
//!
//! The model makes no timing assumptions. A step between two voters may never happen, which represents any partition,
//! lost message or downtime. Announcements, appends and acknowledgments may be outdated, but an election is atomic. A
//! roster has two or three IDs, so every majority consists of a leader and one other voter.
//!
//! The model omits older releases, restored backups of a disk, and the contents of views. Compare-and-set is a function
//! of the applied entries, so voters that agree on the entries agree on the view of each epoch.

mod rules;

use stateright::{Model, Property};

use rules::{Change, World};

const NAMES: [usize; 3] = [0, 1, 2];
/// Number of rounds without faults in which the register must recover.
const RECOVERY_ROUNDS: usize = 12;

/// A deliberately broken rule for creating a register or replacing a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum VotersMutant {
    /// A blank voter keeps the ID of its predecessor.
    KeepsId,
    /// A majority of blank voters creates a register without `--init`.
    MajorityCreates,
    /// Any voter may create the register, regardless of the order of names.
    AnyVoterCreates,
    /// A voter does not vote until it has received a roster.
    BlankAbstains,
}

/// The initial state and the bounds of the search.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Voters {
    /// Start with blank voters instead of a register.
    #[arg(long)]
    pub blank: bool,
    /// Run each voter with `--init` until it loses its disk.
    #[arg(long)]
    pub init: bool,
    /// Expect to survive another disk loss once all voters report redundancy, even if a roster change is pending.
    #[arg(long)]
    pub trust_status: bool,
    #[arg(long, default_value_t = 1)]
    pub crashes: u8,
    #[arg(long, default_value_t = 1)]
    pub disk_losses: u8,
    /// Maximum number of appends that arrive late.
    #[arg(long, default_value_t = 0)]
    pub delays: u8,
    #[arg(long, default_value_t = 2)]
    pub elections: u8,
    /// Maximum number of proposed views.
    #[arg(long, default_value_t = 1)]
    pub views: u8,
    /// Mutant to enable, which deliberately breaks one rule.
    #[arg(long = "plant")]
    pub mutant: Option<VotersMutant>,
}

/// A possible event. Voters are identified by the index of their name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// The voter crashes, and restarts with its disk.
    Crash(usize),
    LoseDisk(usize),
    Announce {
        from: usize,
        to: usize,
    },
    /// The voter creates a register, possibly while another voter is unreachable.
    Create {
        by: usize,
        absent: Option<usize>,
    },
    Elect {
        leader: usize,
        voter: usize,
    },
    ProposeView(usize),
    /// The leader proposes the next step toward the ID that `voter` has announced.
    Replace {
        leader: usize,
        voter: usize,
    },
    /// The voter receives the leader's entries or snapshot.
    Append {
        leader: usize,
        voter: usize,
    },
    /// The leader sends an append, which arrives at `Deliver`.
    Delay {
        leader: usize,
        voter: usize,
    },
    Deliver,
    /// The leader receives the voter's acknowledgment.
    Commit {
        leader: usize,
        voter: usize,
    },
}

fn others(name: usize) -> [usize; 2] {
    [(name + 1) % 3, (name + 2) % 3]
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    NAMES.into_iter().flat_map(|name| others(name).map(|other| (name, other)))
}

impl Voters {
    fn has_mutant(&self, mutant: VotersMutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Returns whether all three voters become members once the faults end. The bounds do not apply to this run.
    fn recovers(&self, world: &World) -> bool {
        let world = &mut world.clone();
        pairs().for_each(|(from, to)| world.announce(from, to));
        self.create(world, 0, None);
        (0..RECOVERY_ROUNDS).any(|_| {
            for (leader, voter) in pairs() {
                if !world.has_current_leader() {
                    self.elect(world, leader, voter);
                }
                world.replace(leader, voter);
                self.append(world, leader, voter);
                world.commit(leader, voter);
            }
            world.has_current_leader() && world.is_redundant()
        })
    }
}

impl Model for Voters {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![if self.blank { World::default() } else { World::formed() }]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        let used = world.used;
        steps.push(Step::Deliver);
        for name in NAMES {
            steps.extend((used.crashes < self.crashes).then_some(Step::Crash(name)));
            steps.extend((used.disk_losses < self.disk_losses).then_some(Step::LoseDisk(name)));
            steps.extend((used.views < self.views).then_some(Step::ProposeView(name)));
            steps.push(Step::Create { by: name, absent: None });
        }
        for (from, to) in pairs() {
            steps
                .extend([Step::Announce { from, to }, Step::Create { by: from, absent: Some(to) }]);
            let (leader, voter) = (from, to);
            steps
                .extend((used.elections < self.elections).then_some(Step::Elect { leader, voter }));
            if world.voters[leader].is_leader {
                steps.extend((used.delays < self.delays).then_some(Step::Delay { leader, voter }));
                steps.extend([
                    Step::Replace { leader, voter },
                    Step::Append { leader, voter },
                    Step::Commit { leader, voter },
                ]);
            }
        }
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        match step {
            Step::Crash(name) => {
                world.restart(name);
                world.used.crashes += u8::from(world != *before);
            }
            Step::LoseDisk(name) => self.lose_disk(&mut world, name),
            Step::Announce { from, to } => world.announce(from, to),
            Step::Create { by, absent } => self.create(&mut world, by, absent)?,
            Step::Elect { leader, voter } => self.elect(&mut world, leader, voter)?,
            Step::ProposeView(leader) => {
                world.voters[leader].propose(Change::View(world.used.views))?;
                world.used.views += 1;
            }
            Step::Replace { leader, voter } => world.replace(leader, voter)?,
            Step::Append { leader, voter } => self.append(&mut world, leader, voter)?,
            Step::Delay { leader, voter } => {
                world.delayed = Some(world.message(leader, voter)?);
                world.used.delays += 1;
            }
            Step::Deliver => {
                let message = world.delayed.take()?;
                self.receive(&mut world, message)?;
            }
            Step::Commit { leader, voter } => world.commit(leader, voter)?,
        }
        (world != *before).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Voters>> {
        vec![
            Property::always("each epoch has one decision", |_, world: &World| {
                world.voters.iter().all(|it| world.decided.starts_with(it.disk.applied()))
            }),
            Property::always("a new leader has every decided view", |_, world: &World| !world.lost),
            Property::always("there is no second register", |_, world: &World| {
                pairs().all(|(a, b)| !world.voters[a].disk.is_foreign(&world.voters[b].disk))
            }),
            Property::always(
                "the register recovers unless it lost a majority",
                |model: &Self, world: &World| world.losses_overlap || model.recovers(world),
            ),
            Property::sometimes("a new register decides a view", |model: &Self, world: &World| {
                model.blank && world.decided.iter().any(|it| matches!(it.change, Change::View(_)))
            }),
            Property::sometimes("another leader completes a replacement", |_, world: &World| {
                world.decided.windows(3).any(|it| {
                    matches!(
                        (it[0].change, it[1].change, it[2].change),
                        (Change::Remove(_), Change::Elected(_), Change::Add(..))
                    )
                })
            }),
            Property::sometimes(
                "two voters are replaced in turn",
                |model: &Self, world: &World| {
                    let replaced = world.voters.iter().filter(|it| it.disk.id > 0).count();
                    !model.blank && replaced == 2 && world.is_redundant()
                },
            ),
        ]
    }
}

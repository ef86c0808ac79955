//! The state of the world at one moment.

use std::fmt;

use crate::member::Decision;

/// One run of a node: `2 * count + node`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Run(pub u8);

impl Run {
    pub fn new(node: usize, count: u8) -> Run {
        Run(count * 2 + node as u8)
    }

    pub fn node(self) -> usize {
        usize::from(self.0 & 1)
    }
}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", ["a", "b"][self.node()], self.0 / 2 + 1)
    }
}

/// The content of the register.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct View {
    pub epoch: u8,
    pub primary: Option<Run>,
    pub backup: Option<Run>,
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:", self.epoch)?;
        self.members().try_for_each(|run| write!(f, "{run:?}"))
    }
}

impl View {
    pub fn next(self, primary: Run, backup: Option<Run>) -> View {
        View { epoch: self.epoch + 1, primary: Some(primary), backup }
    }

    pub fn members(self) -> impl Iterator<Item = Run> {
        [self.primary, self.backup].into_iter().flatten()
    }

    pub fn has(self, run: Run) -> bool {
        self.members().any(|member| member == run)
    }
}

const MOST_INPUTS: usize = 4;

/// The inputs that made a state, in order: each has a number of its own, `2 * count + node`, where
/// the node is the one that took it from a client.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Inputs {
    ids: [u8; MOST_INPUTS],
    len: u8,
}

impl fmt::Debug for Inputs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.known())
    }
}

impl Inputs {
    fn known(&self) -> &[u8] {
        &self.ids[..usize::from(self.len)]
    }

    /// The node that took the first one.
    pub fn begun_by(&self) -> Option<usize> {
        self.known().first().map(|id| usize::from(id & 1))
    }

    pub fn len(&self) -> u8 {
        self.len
    }

    pub fn push(&mut self, id: u8) {
        self.ids[usize::from(self.len)] = id;
        self.len += 1;
    }

    pub fn first(&self, count: u8) -> Inputs {
        let mut first = Inputs::default();
        self.known().iter().take(usize::from(count)).for_each(|id| first.push(*id));
        first
    }

    pub fn begins_with(&self, other: &Inputs) -> bool {
        self.known().starts_with(other.known())
    }
}

/// Which log a batch or confirmation belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LogId {
    pub epoch: u8,
    pub primary: Run,
    pub backup: Run,
}

/// A node's phase: `controlplane::member::Phase`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Phase {
    Starting,
    /// Proposed a view that the partner has not acknowledged.
    Forming {
        partner: Run,
        log: u8,
    },
    Spare,
    Joining {
        primary: Run,
        log: u8,
        restored: bool,
    },
    Backup {
        primary: Run,
        log: u8,
    },
    With {
        backup: Run,
        log: u8,
    },
    /// Pair: the backup is removed and has not acknowledged it.
    Removing {
        backup: Run,
        log: u8,
    },
    /// Takes no input, since the backup will succeed it. With a quorum the register already names
    /// the backup.
    Yielding {
        backup: Run,
        log: u8,
    },
    /// Takes no input, and sends snapshots to a successor with another log version.
    Giving {
        partner: Run,
        log: u8,
    },
    Alone,
    Admitting {
        partner: Run,
        log: u8,
        closed_at: Option<u8>,
    },
}

impl Phase {
    pub fn is_primary(self) -> bool {
        use Phase::{Admitting, Alone, Removing, With};
        self.rests() || matches!(self, With { .. } | Removing { .. } | Alone | Admitting { .. })
    }

    /// Whether the primary has quiesced.
    pub fn rests(self) -> bool {
        matches!(self, Phase::Yielding { .. } | Phase::Giving { .. })
    }

    pub fn gate_is_open(self) -> bool {
        matches!(self, Phase::Alone | Phase::Admitting { closed_at: None, .. })
    }

    pub fn holds_state(self) -> bool {
        self.is_primary() || matches!(self, Phase::Backup { .. })
    }

    /// The log that `me` takes part in.
    pub fn log(self, me: Run) -> Option<LogId> {
        match self {
            Phase::Joining { primary, log, .. } | Phase::Backup { primary, log } => {
                Some(LogId { epoch: log, primary, backup: me })
            }
            Phase::With { backup, log }
            | Phase::Removing { backup, log }
            | Phase::Yielding { backup, log }
            | Phase::Giving { partner: backup, log }
            | Phase::Admitting { partner: backup, log, .. } => {
                Some(LogId { epoch: log, primary: me, backup })
            }
            Phase::Starting | Phase::Forming { .. } | Phase::Spare | Phase::Alone => None,
        }
    }
}

/// The state of its sender that a heartbeat reports: `controlplane::NodeState` with a few more
/// details.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Status {
    /// `pending`: it has asked to serve.
    Starting {
        pending: bool,
    },
    Forming,
    Spare,
    Joining {
        restored: bool,
    },
    Backup,
    Primary,
    Admits {
        partner: Run,
        log: u8,
    },
}

impl Status {
    pub fn is_primary(self) -> bool {
        matches!(self, Status::Primary | Status::Admits { .. })
    }

    /// `NodeState::holds_nothing`.
    pub fn holds_nothing(self) -> bool {
        matches!(self, Status::Starting { .. } | Status::Spare)
    }

    pub fn is_starting(self) -> bool {
        matches!(self, Status::Starting { .. })
    }
}

/// A heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Heartbeat {
    pub from: Run,
    /// The receiver's run.
    pub to: Run,
    pub status: Status,
    /// The sender's view, if it matters, and, in a pair, whether it waits to be acknowledged.
    pub view: View,
    pub pending: bool,
    /// Pair: the sender's count of its own stalls, and of the receiver's.
    pub stalls: u8,
    pub echo: u8,
    /// Quorum: sent before the receiver learned its current view, so it proves nothing about the
    /// runs in that view.
    pub stale: bool,
}

/// Why a change of the register was proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Why {
    /// Nobody holds the state: begin with an empty one.
    Afresh,
    TakeOver,
    Remove,
    Admit(Run),
    CountIn,
    /// The backup becomes primary: in a pair at once, with a quorum when this node has quiesced.
    HandOver,
    /// The joining node, which has restored the snapshots, becomes primary.
    Give,
    /// The switchover was cancelled.
    TakeBack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Proposal {
    pub view: View,
    pub why: Why,
}

/// How long a node has stalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stall {
    /// Longer than it takes to be suspected.
    Short,
    /// Receive queues overflowed.
    Long,
}

/// The node has stalled, and its peer has not confirmed the view since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Doubt {
    pub can_lapse: bool,
}

/// A fence command that has started, and whose outcome the node has not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fence {
    /// The decision that waits for it.
    pub decision: Decision,
    pub peer_is_off: bool,
}

/// A process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Node {
    pub run: Run,
    pub phase: Phase,
    /// The newest view that this node knows.
    pub view: View,
    /// The last heartbeat of the peer's newest run.
    pub peer: Option<Heartbeat>,
    /// Quorum: its undecided proposal.
    pub proposal: Option<Proposal>,
    pub state: Inputs,
    /// Inputs that the backup confirmed in this log.
    pub confirmed: u8,
    /// The last admission that this node accepted.
    pub tried: u8,
    pub stall: Option<Stall>,
    pub stalls: u8,
    pub doubt: Option<Doubt>,
    pub fence: Option<Fence>,
}

impl Node {
    pub fn new(run: Run) -> Node {
        Node {
            run,
            phase: Phase::Starting,
            view: View::default(),
            peer: None,
            proposal: None,
            state: Inputs::default(),
            confirmed: 0,
            tried: 0,
            stall: None,
            stalls: 0,
            doubt: None,
            fence: None,
        }
    }

    pub fn awake(&self) -> bool {
        self.stall.is_none()
    }

    /// Whether it sends clients the answers that its gate releases.
    pub fn serves(&self) -> bool {
        self.phase.is_primary() && self.awake() && self.doubt.is_none()
    }

    /// The state that `Member` reports in heartbeats, with `Member::is_pending`.
    pub fn status(&self) -> Status {
        match self.phase {
            Phase::Starting => {
                let alone = |proposal: Proposal| proposal.view.backup.is_none();
                Status::Starting {
                    pending: self.proposal.is_some_and(alone) || self.fence.is_some(),
                }
            }
            Phase::Forming { .. } => Status::Forming,
            Phase::Spare => Status::Spare,
            Phase::Joining { restored, .. } => Status::Joining { restored },
            Phase::Backup { .. } => Status::Backup,
            Phase::With { .. } | Phase::Removing { .. } | Phase::Yielding { .. } | Phase::Alone => {
                Status::Primary
            }
            Phase::Admitting { partner, log, .. } | Phase::Giving { partner, log } => {
                Status::Admits { partner, log }
            }
        }
    }

    pub fn peer_status(&self) -> Option<Status> {
        self.peer.map(|peer| peer.status)
    }

    /// `Peer::has_ended`: another run is known.
    pub fn knows_another_than(&self, run: Run) -> bool {
        self.peer.is_some_and(|peer| peer.from != run)
    }

    /// `Member::note_handed_over`: the register has `primary` in this node's place.
    pub fn stand_back(&mut self, view: View, primary: Run, can_follow: bool) {
        if view.has(self.run) && can_follow {
            self.phase = Phase::Backup { primary, log: view.epoch };
            self.doubt = None;
        } else {
            self.become_spare();
        }
    }

    /// `Member::receive_service`: the register has this node, a backup, as primary.
    pub fn receive_service(&mut self, view: View) {
        self.phase = match view.backup {
            Some(backup) => Phase::With { backup, log: view.epoch },
            None => Phase::Alone,
        };
        // The former primary holds the same state.
        self.confirmed = self.state.len();
    }

    /// A spare holds nothing.
    pub fn become_spare(&mut self) {
        self.phase = Phase::Spare;
        self.state = Inputs::default();
        self.confirmed = 0;
        self.doubt = None;
    }
}

/// The paths that are down in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Cut {
    pub link: bool,
    pub lan: bool,
}

/// Faults and inputs that have yet to come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Left {
    pub crashes: u8,
    pub stalls: u8,
    pub cuts: u8,
    pub losses: u8,
    pub withdrawals: u8,
    pub switchovers: u8,
    pub fences: u8,
    pub inputs: u8,
}

/// One node's heartbeats in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Heartbeats {
    /// The newest of its current run, which replaces earlier ones.
    pub now: Option<Heartbeat>,
    /// The last of its previous run.
    pub late: Option<Heartbeat>,
}

pub const MOST_EPOCHS: usize = 6;
/// One proposal for each run, alive or dead.
pub const MOST_REQUESTS: usize = 4;

/// The whole state. Messages are indexed by their sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct World {
    pub nodes: [Option<Node>; 2],
    /// Runs that each node has begun.
    pub started: [u8; 2],
    pub heartbeats: [Heartbeats; 2],
    /// The log that each node has sent. It may arrive at any time, never, or again.
    pub batches: [Option<(LogId, Inputs)>; 2],
    pub confirmations: [Option<(LogId, u8)>; 2],
    /// Quorum: the committed view of each epoch, the last one, and the undecided proposals.
    pub history: [View; MOST_EPOCHS],
    pub epoch: u8,
    pub requests: [Option<Proposal>; MOST_REQUESTS],
    pub cut: [Cut; 2],
    /// What clients know: every state that answers them must begin with this.
    pub answered: Inputs,
    /// The epoch in which a node began with an empty state. Answers of earlier primaries belong to
    /// connections that are gone.
    pub began: u8,
    /// Two answers disagreed.
    pub conflict: bool,
    /// A node began to serve without an input that clients know, while a node that held it was
    /// alive.
    pub lost: bool,
    /// A fault that can destroy the state has happened: a crash, a withdrawal, or the fence of a lone start.
    pub loss_is_excused: bool,
    /// A node outside the in-sync set took over.
    pub usurped: bool,
    /// A switchover completed.
    pub handed_over: bool,
    pub left: Left,
}

impl World {
    /// Two fresh nodes, before their first heartbeat.
    pub fn fresh(left: Left) -> World {
        World {
            nodes: [Some(Node::new(Run::new(0, 0))), Some(Node::new(Run::new(1, 0)))],
            started: [1, 1],
            heartbeats: [Heartbeats::default(); 2],
            batches: [None; 2],
            confirmations: [None; 2],
            history: [View::default(); MOST_EPOCHS],
            epoch: 0,
            requests: [None; MOST_REQUESTS],
            cut: [Cut::default(); 2],
            answered: Inputs::default(),
            began: 0,
            conflict: false,
            lost: false,
            loss_is_excused: false,
            usurped: false,
            handed_over: false,
            left,
        }
    }

    /// A pair in sync.
    pub fn formed(left: Left) -> World {
        let (a, b) = (Run::new(0, 0), Run::new(1, 0));
        let view = View::default().next(a, Some(b));
        let phases = [Phase::With { backup: b, log: 1 }, Phase::Backup { primary: a, log: 1 }];
        World::fresh(left).begun(view, phases)
    }

    /// One node serves alone, and the other one has come back.
    pub fn alone(left: Left) -> World {
        let view = View::default().next(Run::new(0, 0), None);
        World::fresh(left).begun(view, [Phase::Alone, Phase::Spare])
    }

    /// One node is about to count the other one in.
    pub fn joining(left: Left) -> World {
        let (a, b) = (Run::new(0, 0), Run::new(1, 0));
        let phases = [
            Phase::Admitting { partner: b, log: 1, closed_at: Some(0) },
            Phase::Joining { primary: a, log: 1, restored: true },
        ];
        let mut world = World::fresh(left).begun(View::default().next(a, None), phases);
        world.nodes[1].iter_mut().for_each(|node| node.tried = 1);
        world
    }

    fn begun(mut self, view: View, phases: [Phase; 2]) -> World {
        (self.history[1], self.epoch, self.began) = (view, 1, 1);
        let runs = [Run::new(0, 0), Run::new(1, 0)];
        for (at, node) in self.nodes.iter_mut().flatten().enumerate() {
            (node.phase, node.view) = (phases[at], view);
        }
        let status = self.nodes.map(|node| node.map_or(Status::Spare, |node| node.status()));
        for (at, node) in self.nodes.iter_mut().flatten().enumerate() {
            let (from, to, status) = (runs[1 - at], runs[at], status[1 - at]);
            let (pending, stalls, echo, stale) = (false, 0, 0, false);
            node.peer = Some(Heartbeat { from, to, status, view, pending, stalls, echo, stale });
        }
        self
    }

    pub fn crash(&mut self, at: usize) {
        if self.nodes[at].take().is_some() {
            self.heartbeats[at].late = self.heartbeats[at].now.take();
        }
    }

    pub fn is_cut(&self) -> bool {
        self.cut != [Cut::default(); 2]
    }

    pub fn committed(&self) -> View {
        self.history[usize::from(self.epoch)]
    }

    /// A client receives the node's answer to these inputs.
    pub fn answer(&mut self, at: usize, inputs: &Inputs) {
        if self.nodes[at].is_none_or(|node| node.view.epoch < self.began) {
            return;
        }
        if inputs.begins_with(&self.answered) {
            self.answered = *inputs;
        } else if !self.answered.begins_with(inputs) {
            self.conflict = true;
        }
    }
}

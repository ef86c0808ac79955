//! The global state of the two-node model.

use std::fmt;

use crate::member::Decision;

/// An incarnation of a node, encoded as `2 * count + node`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Incarnation(pub u8);

impl Incarnation {
    pub fn new(node: usize, count: u8) -> Incarnation {
        Incarnation(count * 2 + node as u8)
    }

    pub fn node(self) -> usize {
        usize::from(self.0 & 1)
    }
}

impl fmt::Debug for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", ["a", "b"][self.node()], self.0 / 2 + 1)
    }
}

/// The content of the register.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct View {
    pub epoch: u8,
    pub primary: Option<Incarnation>,
    pub backup: Option<Incarnation>,
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:", self.epoch)?;
        self.members().try_for_each(|incarnation| write!(f, "{incarnation:?}"))
    }
}

impl View {
    pub fn next(self, primary: Incarnation, backup: Option<Incarnation>) -> View {
        View { epoch: self.epoch + 1, primary: Some(primary), backup }
    }

    pub fn members(self) -> impl Iterator<Item = Incarnation> {
        [self.primary, self.backup].into_iter().flatten()
    }

    pub fn contains(self, incarnation: Incarnation) -> bool {
        self.members().any(|member| member == incarnation)
    }
}

const MAX_INPUTS: usize = 4;

/// The sequence of inputs that produced a state. Each input has the unique ID `2 * count + node`, where `node` is the
/// node that received it from a client.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Inputs {
    ids: [u8; MAX_INPUTS],
    len: u8,
}

impl fmt::Debug for Inputs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_slice())
    }
}

impl Inputs {
    fn as_slice(&self) -> &[u8] {
        &self.ids[..usize::from(self.len)]
    }

    /// Returns the node that received the first input.
    pub fn origin(&self) -> Option<usize> {
        self.as_slice().first().map(|id| usize::from(id & 1))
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
        self.as_slice().iter().take(usize::from(count)).for_each(|id| first.push(*id));
        first
    }

    pub fn starts_with(&self, other: &Inputs) -> bool {
        self.as_slice().starts_with(other.as_slice())
    }
}

/// Identifies the log that a batch or confirmation belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LogId {
    pub epoch: u8,
    pub primary: Incarnation,
    pub backup: Incarnation,
}

/// A node's phase. Models `controlplane::member::Phase`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Phase {
    Starting,
    /// The node has proposed a view that the partner has not acknowledged yet.
    Forming {
        partner: Incarnation,
        log: u8,
    },
    Spare,
    Joining {
        primary: Incarnation,
        log: u8,
        restored: bool,
    },
    Backup {
        primary: Incarnation,
        log: u8,
    },
    WithBackup {
        backup: Incarnation,
        log: u8,
    },
    /// The backup has been removed but has not acknowledged the removal yet. Occurs in pairs only.
    Removing {
        backup: Incarnation,
        log: u8,
    },
    /// The primary accepts no input because it is switching over to the backup. With a quorum, the register already
    /// names the backup as the primary.
    SwitchingOver {
        backup: Incarnation,
        log: u8,
    },
    /// The primary accepts no input and sends snapshots to a successor that has a different log version.
    SendingSnapshots {
        partner: Incarnation,
        log: u8,
    },
    Alone,
    Admitting {
        partner: Incarnation,
        log: u8,
        closed_at: Option<u8>,
    },
}

impl Phase {
    pub fn is_primary(self) -> bool {
        use Phase::{Admitting, Alone, Removing, WithBackup};
        self.is_quiesced()
            || matches!(self, WithBackup { .. } | Removing { .. } | Alone | Admitting { .. })
    }

    pub fn is_quiesced(self) -> bool {
        matches!(self, Phase::SwitchingOver { .. } | Phase::SendingSnapshots { .. })
    }

    pub fn gate_is_open(self) -> bool {
        matches!(self, Phase::Alone | Phase::Admitting { closed_at: None, .. })
    }

    pub fn holds_state(self) -> bool {
        self.is_primary() || matches!(self, Phase::Backup { .. })
    }

    /// Returns the log that `me` sends or receives.
    pub fn log(self, me: Incarnation) -> Option<LogId> {
        match self {
            Phase::Joining { primary, log, .. } | Phase::Backup { primary, log } => {
                Some(LogId { epoch: log, primary, backup: me })
            }
            Phase::WithBackup { backup, log }
            | Phase::Removing { backup, log }
            | Phase::SwitchingOver { backup, log }
            | Phase::SendingSnapshots { partner: backup, log }
            | Phase::Admitting { partner: backup, log, .. } => {
                Some(LogId { epoch: log, primary: me, backup })
            }
            Phase::Starting | Phase::Forming { .. } | Phase::Spare | Phase::Alone => None,
        }
    }
}

/// The sender's state as reported in a heartbeat. Models `controlplane::NodeState`, with some extra detail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Status {
    /// The node is starting. `pending` is set if it has proposed to serve.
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
    Admitting {
        partner: Incarnation,
        log: u8,
    },
}

impl Status {
    pub fn is_primary(self) -> bool {
        matches!(self, Status::Primary | Status::Admitting { .. })
    }

    /// Models `NodeState::holds_nothing`.
    pub fn holds_nothing(self) -> bool {
        matches!(self, Status::Starting { .. } | Status::Spare)
    }

    pub fn is_starting(self) -> bool {
        matches!(self, Status::Starting { .. })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Heartbeat {
    pub from: Incarnation,
    /// The receiver's incarnation.
    pub to: Incarnation,
    pub status: Status,
    /// The sender's view, if relevant. In a pair, `pending` is set while the view awaits acknowledgment.
    pub view: View,
    pub pending: bool,
    /// The sender's count of its own stalls. `echo` is its count of the receiver's stalls. Used in pairs only.
    pub stalls: u8,
    pub echo: u8,
    /// Whether the heartbeat was sent before the receiver learned its current view, in which case it proves nothing
    /// about the incarnations in that view. Used with a quorum only.
    pub stale: bool,
}

/// The reason for a proposed register change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reason {
    /// No node holds the state, so the service starts with an empty state.
    FreshStart,
    TakeOver,
    Remove,
    Admit(Incarnation),
    AddBackup,
    /// The backup becomes the primary: immediately in a pair, or once this node has quiesced with a quorum.
    Switchover,
    /// The joining node, which has restored the snapshots, becomes the primary.
    SnapshotSwitchover,
    /// The switchover was canceled.
    RevertSwitchover,
    Renew,
}

/// Models `Member::update_lease`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lease {
    Valid,
    Lapsed,
    /// The lease has lapsed, and the node has made a proposal since.
    Renewing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Proposal {
    pub view: View,
    pub reason: Reason,
}

/// The length of a stall.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stall {
    /// Long enough for the peer to suspect the node.
    Short,
    /// Long enough for the receive queues to overflow.
    Long,
}

/// The state of a node that has stalled and whose peer has not confirmed the view since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Quarantine {
    pub can_expire: bool,
}

/// A fence command that has started and whose result the node has not read yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fence {
    /// The decision that is waiting for the command.
    pub decision: Decision,
    pub peer_is_off: bool,
}

/// A running node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Node {
    pub incarnation: Incarnation,
    pub phase: Phase,
    /// The latest view known to this node.
    pub view: View,
    /// The most recent heartbeat from the peer's latest incarnation.
    pub peer: Option<Heartbeat>,
    /// The node's undecided proposal. Used with a quorum only.
    pub proposal: Option<Proposal>,
    pub state: Inputs,
    /// Number of inputs that the backup has confirmed in the current log.
    pub confirmed: u8,
    /// The epoch of the last admission that this node accepted.
    pub last_attempt: u8,
    pub stall: Option<Stall>,
    pub stalls: u8,
    pub quarantine: Option<Quarantine>,
    pub fence: Option<Fence>,
    pub lease: Lease,
}

impl Node {
    pub fn new(incarnation: Incarnation) -> Node {
        Node {
            incarnation,
            phase: Phase::Starting,
            view: View::default(),
            peer: None,
            proposal: None,
            state: Inputs::default(),
            confirmed: 0,
            last_attempt: 0,
            stall: None,
            stalls: 0,
            quarantine: None,
            fence: None,
            lease: Lease::Valid,
        }
    }

    pub fn is_running(&self) -> bool {
        self.stall.is_none()
    }

    /// Returns whether the node sends the responses that its gate releases to clients.
    pub fn serves(&self) -> bool {
        let is_suspended = self.lease != Lease::Valid && self.phase.gate_is_open();
        self.phase.is_primary() && self.is_running() && self.quarantine.is_none() && !is_suspended
    }

    /// Returns the state that `Member` reports in heartbeats, including `Member::is_pending`.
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
            Phase::WithBackup { .. }
            | Phase::Removing { .. }
            | Phase::SwitchingOver { .. }
            | Phase::Alone => Status::Primary,
            Phase::Admitting { partner, log, .. } | Phase::SendingSnapshots { partner, log } => {
                Status::Admitting { partner, log }
            }
        }
    }

    pub fn peer_status(&self) -> Option<Status> {
        self.peer.map(|peer| peer.status)
    }

    /// Returns whether a different incarnation of the peer is known. Models `Peer::has_ended`.
    pub fn is_superseded(&self, incarnation: Incarnation) -> bool {
        self.peer.is_some_and(|peer| peer.from != incarnation)
    }

    /// Steps down after the register has replaced this node with `primary`. Models `Member::finish_switchover`.
    pub fn step_down(&mut self, view: View, primary: Incarnation, can_follow: bool) {
        if view.contains(self.incarnation) && can_follow {
            self.phase = Phase::Backup { primary, log: view.epoch };
            self.quarantine = None;
        } else {
            self.become_spare();
        }
    }

    /// Promotes this backup after the register has made it the primary. Models `Member::become_successor`.
    pub fn become_successor(&mut self, view: View) {
        self.phase = match view.backup {
            Some(backup) => Phase::WithBackup { backup, log: view.epoch },
            None => Phase::Alone,
        };
        // The previous primary holds the same state.
        self.confirmed = self.state.len();
    }

    /// Becomes a spare and drops all state.
    pub fn become_spare(&mut self) {
        self.phase = Phase::Spare;
        self.state = Inputs::default();
        self.confirmed = 0;
        self.quarantine = None;
    }
}

/// The paths that are down in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Cut {
    pub link: bool,
    pub lan: bool,
}

/// The remaining number of faults and inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Budget {
    pub crashes: u8,
    pub stalls: u8,
    pub cuts: u8,
    pub losses: u8,
    pub withdrawals: u8,
    pub switchovers: u8,
    pub fences: u8,
    pub timeouts: u8,
    pub inputs: u8,
}

/// One node's heartbeats in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Heartbeats {
    /// The latest heartbeat from the node's current incarnation, which replaces earlier ones.
    pub now: Option<Heartbeat>,
    /// The last heartbeat from the node's previous incarnation.
    pub late: Option<Heartbeat>,
}

pub const MAX_EPOCHS: usize = 6;
/// Maximum number of undecided proposals: one for each incarnation, alive or dead.
pub const MAX_REQUESTS: usize = 4;

/// The global state. Messages in flight are indexed by sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct World {
    pub nodes: [Option<Node>; 2],
    /// Number of incarnations that each node has started.
    pub started: [u8; 2],
    pub heartbeats: [Heartbeats; 2],
    /// The log that each node has sent. It may be delivered at any time, more than once, or never.
    pub batches: [Option<(LogId, Inputs)>; 2],
    pub confirmations: [Option<(LogId, u8)>; 2],
    /// The committed view of each epoch. Like `epoch` and `requests`, this is used with a quorum only.
    pub history: [View; MAX_EPOCHS],
    pub epoch: u8,
    pub requests: [Option<Proposal>; MAX_REQUESTS],
    pub cut: [Cut; 2],
    /// The inputs whose responses clients have received. Any state that serves clients must start with these.
    pub released: Inputs,
    /// The epoch in which a node last started with an empty state. Responses from earlier primaries belong to
    /// connections that no longer exist.
    pub start_epoch: u8,
    /// Whether two responses contradicted each other.
    pub conflict: bool,
    /// Whether a node started serving without a released input while a node that held the input was still alive.
    pub lost: bool,
    /// Whether a fault that can destroy the state has occurred: a crash, a withdrawal, or fencing by a node starting
    /// alone.
    pub loss_allowed: bool,
    /// Whether a node has stopped waiting for a holder, which gives up the released input.
    pub has_given_up: bool,
    /// Whether a node outside the in-sync set took over.
    pub usurped: bool,
    /// Whether a switchover has completed.
    pub switched_over: bool,
    pub budget: Budget,
}

impl World {
    /// Returns a world with two fresh nodes that have not exchanged heartbeats yet.
    pub fn fresh(budget: Budget) -> World {
        World {
            nodes: [
                Some(Node::new(Incarnation::new(0, 0))),
                Some(Node::new(Incarnation::new(1, 0))),
            ],
            started: [1, 1],
            heartbeats: [Heartbeats::default(); 2],
            batches: [None; 2],
            confirmations: [None; 2],
            history: [View::default(); MAX_EPOCHS],
            epoch: 0,
            requests: [None; MAX_REQUESTS],
            cut: [Cut::default(); 2],
            released: Inputs::default(),
            start_epoch: 0,
            conflict: false,
            lost: false,
            loss_allowed: false,
            has_given_up: false,
            usurped: false,
            switched_over: false,
            budget,
        }
    }

    /// Returns a world with a pair that is in sync.
    pub fn formed(budget: Budget) -> World {
        let (a, b) = (Incarnation::new(0, 0), Incarnation::new(1, 0));
        let view = View::default().next(a, Some(b));
        let phases =
            [Phase::WithBackup { backup: b, log: 1 }, Phase::Backup { primary: a, log: 1 }];
        World::fresh(budget).with_view(view, phases)
    }

    /// Returns a world in which one node serves alone and the other has returned as a spare.
    pub fn alone(budget: Budget) -> World {
        let view = View::default().next(Incarnation::new(0, 0), None);
        World::fresh(budget).with_view(view, [Phase::Alone, Phase::Spare])
    }

    /// Returns a world in which the primary is about to add a joining node to the in-sync set.
    pub fn joining(budget: Budget) -> World {
        let (a, b) = (Incarnation::new(0, 0), Incarnation::new(1, 0));
        let phases = [
            Phase::Admitting { partner: b, log: 1, closed_at: Some(0) },
            Phase::Joining { primary: a, log: 1, restored: true },
        ];
        let mut world = World::fresh(budget).with_view(View::default().next(a, None), phases);
        world.nodes[1].iter_mut().for_each(|node| node.last_attempt = 1);
        world
    }

    fn with_view(mut self, view: View, phases: [Phase; 2]) -> World {
        (self.history[1], self.epoch, self.start_epoch) = (view, 1, 1);
        let incarnations = [Incarnation::new(0, 0), Incarnation::new(1, 0)];
        for (index, node) in self.nodes.iter_mut().flatten().enumerate() {
            (node.phase, node.view) = (phases[index], view);
        }
        let status = self.nodes.map(|node| node.map_or(Status::Spare, |node| node.status()));
        for (index, node) in self.nodes.iter_mut().flatten().enumerate() {
            let (from, to, status) =
                (incarnations[1 - index], incarnations[index], status[1 - index]);
            let (pending, stalls, echo, stale) = (false, 0, 0, false);
            node.peer = Some(Heartbeat { from, to, status, view, pending, stalls, echo, stale });
        }
        self
    }

    pub fn crash(&mut self, index: usize) {
        if self.nodes[index].take().is_some() {
            self.heartbeats[index].late = self.heartbeats[index].now.take();
        }
    }

    pub fn is_cut(&self) -> bool {
        self.cut != [Cut::default(); 2]
    }

    pub fn committed(&self) -> View {
        self.history[usize::from(self.epoch)]
    }

    /// Records that a client has received the node's response to these inputs.
    pub fn respond(&mut self, index: usize, inputs: &Inputs) {
        if self.nodes[index].is_none_or(|node| node.view.epoch < self.start_epoch) {
            return;
        }
        if inputs.starts_with(&self.released) {
            self.released = *inputs;
        } else if !self.released.starts_with(inputs) {
            self.conflict = true;
        }
    }
}

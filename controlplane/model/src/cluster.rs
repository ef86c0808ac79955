//! The model as seen by the checker: the actions enabled in each state, and their effects.

use std::fmt;

use stateright::{Model, Property};

use crate::member::Decision;
use crate::mutant::Mutant;
use crate::properties;
use crate::state::{Budget, Heartbeat, Incarnation, Node, Phase, Stall, Status, View, World};

/// The kind of register that the nodes share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Kind {
    /// Each node keeps a copy of the register, and the copies are exchanged in heartbeats.
    Pair,
    /// A pair in which a node powers off an unresponsive peer before continuing alone.
    Fenced,
    /// A single shared register, which may respond late or never.
    Quorum,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum InitialState {
    /// Both nodes have just started.
    Fresh,
    /// Both nodes are in sync.
    Formed,
    /// One node is the primary without a backup, and the other is a spare.
    Alone,
    /// One node is the primary, and the other has restored the snapshots but is not in sync yet.
    Joining,
}

/// A difference between the two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Mismatch {
    None,
    /// Node a has more workers than b, so it cannot follow b after a switchover.
    Workers,
    /// Neither node can apply the other's log, so a switchover uses snapshots.
    LogVersion,
}

/// Bounds on the faults and the inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Faults {
    pub begin: InitialState,
    pub mismatch: Mismatch,
    pub crashes: u8,
    /// Maximum number of stalls that are long enough for the peer to suspect the node. Applies to pairs only.
    pub stalls: u8,
    /// Maximum number of one-way failures of the link, and of the LAN if `lan` is set. Applies to pairs only.
    pub cuts: u8,
    pub lan: bool,
    /// Maximum number of heartbeats that are lost on all paths. Applies to pairs only.
    pub losses: u8,
    /// Maximum number of times that a backup diverges from the primary and withdraws.
    pub withdrawals: u8,
    /// Maximum number of switchovers requested by an operator.
    pub switchovers: u8,
    /// Maximum number of times that a fence command powers off a node. Any number of commands may fail.
    pub fences: u8,
    /// Maximum number of times that the holder timeout expires. Applies to a quorum only.
    pub timeouts: u8,
    /// Number of client inputs, at most 4.
    pub inputs: u8,
    /// The highest epoch that the register may reach.
    pub epochs: u8,
}

/// A model of two nodes with their network paths, register and clients.
#[derive(Debug, Clone, Copy)]
pub struct Cluster {
    pub kind: Kind,
    pub faults: Faults,
    pub mutant: Option<Mutant>,
}

/// A possible event. Nodes are identified by their index.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    Crash(usize),
    Start(usize),
    /// The backup withdraws because its state has diverged from the primary's.
    Withdraw(usize),
    Stall(usize),
    ExtendStall(usize),
    Resume(usize),
    CutLink {
        from: usize,
    },
    CutLan {
        from: usize,
    },
    Heal,
    /// The node's fence command powers off the peer.
    PowerOff(usize),
    /// The node reads the outcome of its fence command.
    EndFence(usize),
    SendHeartbeat(usize),
    /// The node's heartbeat arrives at its peer.
    ReceiveHeartbeat(usize),
    /// A heartbeat from the node's previous incarnation arrives.
    ReceiveLateHeartbeat(usize),
    /// The heartbeat is dropped because the stalled receiver's queue is full.
    Overrun(usize),
    /// The node's heartbeat is lost in the network.
    Lose(usize),
    Decide(usize, Decision),
    /// The proposal takes effect.
    Commit(View),
    /// The node learns the view of this epoch.
    Learn(usize, u8),
    /// The primary logs and applies a client segment, and sends the response through the gate.
    Input(usize),
    /// The log sent by the node arrives at its peer, which confirms it.
    Deliver(usize),
    /// The node's confirmation arrives.
    Confirm(usize),
}

impl fmt::Debug for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node: &usize| ["a", "b"][*node];
        match self {
            Action::Crash(node) => write!(f, "{} crashes", name(node)),
            Action::Start(node) => write!(f, "{} starts", name(node)),
            Action::Withdraw(node) => write!(f, "{} withdraws", name(node)),
            Action::Stall(node) => write!(f, "{} stalls", name(node)),
            Action::ExtendStall(node) => {
                write!(f, "{} stalls until its queues overflow", name(node))
            }
            Action::Resume(node) => write!(f, "{} resumes", name(node)),
            Action::CutLink { from } => write!(f, "link from {} is cut", name(from)),
            Action::CutLan { from } => write!(f, "LAN from {} is cut", name(from)),
            Action::Heal => write!(f, "all paths recover"),
            Action::PowerOff(node) => write!(f, "{} powers off its peer", name(node)),
            Action::EndFence(node) => write!(f, "fence command of {} exits", name(node)),
            Action::SendHeartbeat(node) => write!(f, "{} sends a heartbeat", name(node)),
            Action::ReceiveHeartbeat(from) => write!(f, "heartbeat from {} arrives", name(from)),
            Action::ReceiveLateHeartbeat(from) => {
                write!(f, "heartbeat from the previous incarnation of {} arrives", name(from))
            }
            Action::Overrun(from) => {
                write!(f, "heartbeat from {} is dropped by a full queue", name(from))
            }
            Action::Lose(from) => write!(f, "heartbeat from {} is lost", name(from)),
            Action::Decide(node, decision) => write!(f, "{} decides: {decision:?}", name(node)),
            Action::Commit(view) => write!(f, "register becomes {view:?}"),
            Action::Learn(node, epoch) => write!(f, "{} learns of epoch {epoch}", name(node)),
            Action::Input(node) => write!(f, "{} receives a segment", name(node)),
            Action::Deliver(from) => write!(f, "log from {} arrives", name(from)),
            Action::Confirm(from) => write!(f, "confirmation from {} arrives", name(from)),
        }
    }
}

impl Cluster {
    pub(crate) fn is_quorum(&self) -> bool {
        self.kind == Kind::Quorum
    }

    pub(crate) fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Models `Member::can_follow` for a log-based switchover.
    pub(crate) fn can_follow(&self, index: usize) -> bool {
        self.faults.mismatch != Mismatch::Workers || index == 1
    }

    pub(crate) fn uses_snapshots(&self) -> bool {
        self.faults.mismatch == Mismatch::LogVersion
    }

    fn actions_of(&self, world: &World, index: usize, actions: &mut Vec<Action>) {
        let Some(node) = &world.nodes[index] else {
            actions.push(Action::Start(index));
            return;
        };
        if world.budget.crashes > 0 {
            actions.push(Action::Crash(index));
        }
        if node.fence.is_some_and(|fence| !fence.peer_is_off) {
            actions.push(Action::PowerOff(index));
        }
        if !node.is_running() {
            let short = node.stall == Some(Stall::Short);
            actions.extend(short.then_some(Action::ExtendStall(index)));
            actions.push(Action::Resume(index));
            return;
        }
        if world.budget.stalls > 0 {
            actions.push(Action::Stall(index));
        }
        if world.budget.withdrawals > 0 && matches!(node.phase, Phase::Backup { .. }) {
            actions.push(Action::Withdraw(index));
        }
        actions.extend(node.fence.map(|_| Action::EndFence(index)));
        if node.serves() && !node.phase.is_quiesced() && world.budget.inputs > 0 {
            actions.push(Action::Input(index));
        }
        actions.push(Action::SendHeartbeat(index));
        let decisions = Decision::in_phase(node.phase).iter();
        actions.extend(decisions.map(|decision| Action::Decide(index, *decision)));
        if self.is_quorum() {
            let later = node.view.epoch + 1..=world.epoch;
            actions.extend(later.map(|epoch| Action::Learn(index, epoch)));
        }
    }

    fn apply(&self, world: &mut World, action: Action) -> Option<()> {
        match action {
            Action::Crash(index) => {
                world.crash(index);
                world.budget.crashes -= 1;
                world.loss_allowed = true;
            }
            Action::Start(index) => {
                let incarnation = Incarnation::new(index, world.started[index]);
                world.started[index] += 1;
                world.nodes[index] = Some(Node::new(incarnation));
            }
            Action::Withdraw(index) => {
                world.budget.withdrawals -= 1;
                world.loss_allowed = true;
                // As in `Member::withdraw`, the node withdraws even while its proposal is undecided.
                self.edit(world, index, Node::become_spare)?;
            }
            Action::Stall(index) => self.stall(world, index),
            Action::ExtendStall(index) => {
                world.nodes[index].as_mut()?.stall = Some(Stall::Long);
            }
            Action::Resume(index) => self.resume(world, index)?,
            Action::CutLink { from } => {
                world.cut[from].link = true;
                world.budget.cuts -= 1;
            }
            Action::CutLan { from } => {
                world.cut[from].lan = true;
                world.budget.cuts -= 1;
            }
            Action::Heal => world.cut = Default::default(),
            Action::PowerOff(index) => self.power_off(world, index)?,
            Action::EndFence(index) => self.end_fence(world, index)?,
            Action::SendHeartbeat(index) => self.send_heartbeat(world, index)?,
            Action::ReceiveHeartbeat(from) => {
                let heartbeat = world.heartbeats[from].now.take()?;
                self.receive_heartbeat(world, heartbeat)?;
            }
            Action::ReceiveLateHeartbeat(from) => {
                let heartbeat = world.heartbeats[from].late.take()?;
                self.receive_heartbeat(world, heartbeat)?;
            }
            Action::Overrun(from) => {
                world.heartbeats[from].now.take()?;
            }
            Action::Lose(from) => {
                world.heartbeats[from].now.take()?;
                world.budget.losses -= 1;
            }
            Action::Decide(index, decision) => self.decide(world, index, decision)?,
            Action::Commit(view) => self.commit(world, view)?,
            Action::Learn(index, epoch) => {
                self.learn(world, index, world.history[usize::from(epoch)])?;
            }
            Action::Input(index) => self.input(world, index)?,
            Action::Deliver(from) => self.deliver(world, from)?,
            Action::Confirm(from) => self.receive_confirmation(world, from)?,
        }
        Some(())
    }

    /// Sends a heartbeat with the node's current state, replacing any heartbeat that is still in flight.
    ///
    /// The heartbeat is addressed to the receiver's current incarnation. A heartbeat for any other incarnation would
    /// only make the sender known.
    pub(crate) fn send_heartbeat(&self, world: &mut World, index: usize) -> Option<()> {
        let node = world.nodes[index].as_ref()?;
        let receiver = world.nodes[1 - index].as_ref()?;
        let cut = world.cut[index];
        if cut.link && cut.lan {
            return None;
        }
        // The queue of a stalled node is full, so it keeps the earlier heartbeat.
        if receiver.stall == Some(Stall::Long) && world.heartbeats[index].now.is_some() {
            return None;
        }
        let quorum = self.is_quorum();
        let status = node.status();
        // With a quorum, a node can learn a newer view at any time, so most heartbeats can omit the view.
        let ends_join = matches!(receiver.phase, Phase::Joining { .. })
            && node.view.contains(receiver.incarnation)
            && !matches!(status, Status::Admitting { .. });
        let needs_view = !quorum || ends_join || matches!(status, Status::Forming | Status::Backup);
        let from_receiver = node.peer.filter(|peer| peer.from == receiver.incarnation);
        let heartbeat = Heartbeat {
            from: node.incarnation,
            to: receiver.incarnation,
            status,
            view: if needs_view { node.view } else { View::default() },
            pending: !quorum && node.phase_is_pending(),
            stalls: node.stalls,
            echo: from_receiver.map_or(0, |peer| peer.stalls),
            stale: false,
        };
        if receiver.peer == Some(heartbeat) && world.heartbeats[index].now.is_none() {
            // A duplicate heartbeat has no effect unless the receiver's state has changed in the meantime.
            let mut trial = *world;
            self.receive_heartbeat(&mut trial, heartbeat);
            if quorum || trial == *world {
                return None;
            }
        }
        world.heartbeats[index].now = Some(heartbeat);
        Some(())
    }

    fn receive_heartbeat(&self, world: &mut World, heartbeat: Heartbeat) -> Option<()> {
        let index = 1 - heartbeat.from.node();
        let node = world.nodes[index].as_mut().filter(|node| node.is_running())?;
        // As in `Peer::is_newer_incarnation`, an ended incarnation cannot echo a value that only its successor
        // received.
        let is_outdated = node.peer.is_some_and(|peer| peer.from > heartbeat.from);
        if heartbeat.to != node.incarnation
            || is_outdated && !self.has_mutant(Mutant::OldIncarnationReturns)
        {
            return Some(());
        }
        node.peer = Some(heartbeat);
        if self.is_quorum() {
            self.apply_heartbeat(world, index);
        } else {
            self.observe(world, index);
        }
        Some(())
    }
}

impl Model for Cluster {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let Faults { begin, crashes, stalls, cuts, losses, .. } = self.faults;
        let Faults { withdrawals, switchovers, fences, timeouts, inputs, .. } = self.faults;
        let budget = Budget {
            crashes,
            stalls,
            cuts,
            losses,
            withdrawals,
            switchovers,
            fences,
            timeouts,
            inputs,
        };
        vec![match begin {
            InitialState::Fresh => World::fresh(budget),
            InitialState::Formed => World::formed(budget),
            InitialState::Alone => World::alone(budget),
            InitialState::Joining => World::joining(budget),
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for index in 0..world.nodes.len() {
            self.actions_of(world, index, actions);
            if world.budget.cuts > 0 && !world.cut[index].link {
                actions.push(Action::CutLink { from: index });
            }
            if world.budget.cuts > 0 && self.faults.lan && !world.cut[index].lan {
                actions.push(Action::CutLan { from: index });
            }
        }
        if world.is_cut() {
            actions.push(Action::Heal);
        }
        for from in 0..world.nodes.len() {
            let heartbeats = world.heartbeats[from];
            // In a pair, heartbeats arrive in order.
            let queued = !self.is_quorum() && heartbeats.late.is_some();
            let deliverable = heartbeats
                .now
                .filter(|_| !queued || self.has_mutant(Mutant::OldIncarnationReturns));
            actions.extend(deliverable.map(|_| Action::ReceiveHeartbeat(from)));
            let is_stalled = |node: &Node| node.stall == Some(Stall::Long);
            let overruns = world.nodes[1 - from].as_ref().is_some_and(is_stalled);
            actions.extend(heartbeats.now.filter(|_| overruns).map(|_| Action::Overrun(from)));
            let can_lose = world.budget.losses > 0;
            actions.extend(heartbeats.now.filter(|_| can_lose).map(|_| Action::Lose(from)));
            actions.extend(heartbeats.late.map(|_| Action::ReceiveLateHeartbeat(from)));
            actions.extend(world.batches[from].map(|_| Action::Deliver(from)));
            actions.extend(world.confirmations[from].map(|_| Action::Confirm(from)));
        }
        let requests = world.requests.iter().flatten();
        actions.extend(requests.map(|request| Action::Commit(request.view)));
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = *world;
        self.apply(&mut next, action)?;
        next.prune_dead_messages();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Cluster>> {
        properties::all()
    }
}

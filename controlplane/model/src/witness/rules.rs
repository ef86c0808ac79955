//! The state of the nodes and the register, and its transitions. A transition returns `None` if it is not possible.

use crate::require;

use super::{Leftover, Step, Witness, WitnessMutant};

/// A node's index and incarnation.
type Id = (u8, u8);

/// Models `RegisterKind`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Kind {
    #[default]
    Pair,
    New,
    Binding,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Phase {
    Down,
    #[default]
    Starting,
    Spare,
    /// The node has restored the snapshots of the switchover that started in this view.
    Joining(View),
    Primary,
    SwitchingOver(Id),
    HandedOver,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct View {
    pub epoch: u8,
    primary: Option<Id>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Heartbeat {
    id: Id,
    pub kind: Kind,
    pub phase: Phase,
    pub view: View,
    pending: Option<View>,
    offers: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Node {
    /// The part of the node's state that its heartbeats report.
    pub own: Heartbeat,
    /// The peer's last heartbeat, and a later one that is still in flight.
    peer: Option<Heartbeat>,
    delayed: Option<Heartbeat>,
    is_inherited: bool,
    is_declared_new: bool,
    /// Whether the node runs its primary's configuration instead of its file.
    waits_for_all: bool,
    /// Whether the node holds the connections that existed at the start.
    pub has_state: bool,
    has_raft_file: bool,
    /// The view on its voter's disk.
    stored: Option<View>,
}

/// How often each bounded event has happened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Used {
    pub crashes: u8,
    pub partitions: u8,
    pub delays: u8,
    pub reverts: u8,
    pub restarts: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct World {
    pub nodes: [Node; 2],
    pub is_created: bool,
    /// The proposal that the Raft register will decide next.
    logged: Option<View>,
    decided: Option<View>,
    pub used: Used,
    /// Whether a node with the pair's register timed out in a partition, which a pair does not tolerate.
    pub has_split_pair: bool,
    /// Whether the primary crashed, or a crash or long partition hit the last step of the switchover.
    pub is_loss_excused: bool,
}

impl Heartbeat {
    pub fn serves(self) -> bool {
        matches!(self.phase, Phase::Primary | Phase::SwitchingOver(_))
    }

    fn holds_nothing(self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Spare | Phase::HandedOver)
    }
}

impl Node {
    fn enter(&mut self, phase: Phase) {
        self.own.phase = phase;
        self.has_state &= !self.own.holds_nothing();
    }

    fn restart(&mut self, uses_raft: bool) {
        let Node { own: Heartbeat { id: (index, incarnation), .. }, has_raft_file, stored, .. } =
            *self;
        *self = Node { has_raft_file, stored, ..Node::default() };
        self.own.id = (index, incarnation + 1);
        if uses_raft {
            self.own.kind = if stored.is_some() { Kind::Binding } else { Kind::New };
            self.own.view = stored.unwrap_or_default();
        }
    }

    /// Models `Member::propose`. A pair's register decides immediately, and the node then enters `phase`.
    fn propose(&mut self, primary: Id, phase: Phase) {
        let next = View { epoch: self.own.view.epoch + 1, primary: Some(primary) };
        if self.own.kind == Kind::Pair {
            self.own.view = next;
            self.enter(phase);
        } else {
            self.own.pending = Some(next);
        }
    }

    /// Models `Member::poll_change` and `Member::reconcile`.
    fn adopt(&mut self, view: View, is_inherited: bool) {
        (self.own.view, self.is_inherited) = (view, is_inherited);
        let is_named = view.primary == Some(self.own.id);
        let has_won = self.own.pending.take_if(|it| it.epoch != view.epoch + 1) == Some(view);
        if has_won || is_named && matches!(self.own.phase, Phase::Joining(_)) {
            self.enter(Phase::Primary);
        } else if self.own.serves() && !is_named {
            self.enter(Phase::Spare);
        }
    }

    /// Models `Member::awaits_holder`. `reply` is a heartbeat that was sent after the view became known.
    fn awaits_holder(&self, reply: Option<Heartbeat>) -> bool {
        let has_lost_state =
            |id| reply.is_some_and(|it| it.id != id || it.holds_nothing() && it.pending.is_none());
        let holder = self.own.view.primary.filter(|id| id.0 != self.own.id.0);
        self.own.kind != Kind::Pair && !holder.is_none_or(has_lost_state)
    }
}

impl World {
    pub fn new(primary: u8, leftover: Option<Leftover>) -> World {
        let view = View { epoch: 2, primary: Some((primary, 1)) };
        let beat = |index| {
            let phase = if index == primary { Phase::Primary } else { Phase::Spare };
            Heartbeat { id: (index, 1), phase, view, ..Heartbeat::default() }
        };
        let node = |index| {
            let (own, peer) = (beat(index), Some(beat(1 - index)));
            Node { own, peer, has_state: own.serves(), ..Node::default() }
        };
        let kept =
            |how| (leftover == Some(how)).then_some(View { epoch: 1, primary: Some((0, 0)) });
        let (logged, decided) = (kept(Leftover::Logged), kept(Leftover::Applied));
        World {
            nodes: [0, 1].map(node),
            is_created: leftover.is_some(),
            logged,
            decided,
            ..World::default()
        }
    }

    /// Models the check of `probe_witness`.
    pub fn is_unused(&self) -> bool {
        !self.is_created
    }
}

impl Witness {
    pub(super) fn apply(&self, world: &mut World, index: usize, step: Step) -> Option<()> {
        let (other, is_unused) = (world.nodes[1 - index], world.is_unused());
        let node = &mut world.nodes[index];
        let own = node.own;
        let (votes, is_peer_up) = (own.kind != Kind::Pair, other.own.phase != Phase::Down);
        require((own.phase == Phase::Down) == (step == Step::Start))?;
        match step {
            Step::Start => {
                node.restart(node.has_raft_file);
                node.is_declared_new = self.init && node.has_raft_file;
            }
            Step::Edit => node.has_raft_file = true,
            Step::Revert if node.has_raft_file => {
                (node.has_raft_file, node.own.offers) = (false, false);
                world.used.reverts += 1;
            }
            Step::Offer if node.has_raft_file && !votes => {
                node.own.offers = is_unused || self.has_mutant(WitnessMutant::SkipsProbe);
            }
            Step::Receive | Step::Delay if is_peer_up => {
                node.delayed = Some(other.own);
                match step {
                    Step::Delay => world.used.delays += 1,
                    _ => self.deliver(node)?,
                }
                // A heartbeat is addressed to one incarnation, so its sender has forgotten any earlier one.
                world.nodes[1 - index].peer.take_if(|it| it.id != own.id);
                world.nodes[1 - index].delayed.take_if(|it| it.id != own.id);
            }
            Step::Deliver => self.deliver(node)?,
            Step::Poll if own.pending.is_none() => self.poll(node, &other)?,
            Step::Timeout if own.pending.is_none() => {
                self.time_out(node)?;
                world.used.partitions += u8::from(is_peer_up);
                world.has_split_pair |= is_peer_up && !votes;
                world.is_loss_excused |= matches!(own.phase, Phase::Joining(_));
            }
            Step::Abort if own.serves() => node.enter(Phase::Primary),
            // Models `Member::follow_primary`.
            Step::Follow if matches!(own.phase, Phase::Spare | Phase::HandedOver) => {
                let primary =
                    node.peer.filter(|it| it.serves() && (it.kind != Kind::Pair) != votes)?;
                require(!(primary.offers && own.kind == Kind::New))?;
                node.restart(!votes);
                node.waits_for_all = votes;
                world.used.restarts += 1;
            }
            // Models `Member::selecting_primary`, and `Member::is_unused`, which ignores a briefly unreachable peer.
            Step::RestartWithOffer if own.offers && own.holds_nothing() => {
                let is_selected = node.peer.is_some_and(|it| it.serves() && it.offers);
                let is_needed = own.phase == Phase::HandedOver
                    && !self.has_mutant(WitnessMutant::RestartsTooEarly);
                require(is_selected || !node.waits_for_all && !is_needed)?;
                node.restart(true);
                world.used.restarts += 1;
            }
            Step::Create if votes => {
                world.is_created |= other.own.kind != Kind::Pair || node.is_declared_new
            }
            // Models `Log::compare_and_set`.
            Step::Append if world.is_created && world.logged.is_none() => {
                let is_first = world.decided.is_none()
                    && !self.has_mutant(WitnessMutant::RejectsInheritedEpoch);
                let next = world.decided.unwrap_or_default().epoch + 1;
                world.logged = own.pending.filter(|it| is_first || it.epoch == next);
            }
            Step::Commit if votes => world.decided = Some(world.logged.take()?),
            // Models `QuorumRegister::refresh`.
            Step::Learn if votes => {
                let view = world.decided?;
                (node.stored, node.own.kind) = (Some(view), Kind::Binding);
                if node.is_inherited || view.epoch > own.view.epoch {
                    node.adopt(view, false);
                }
            }
            Step::Crash | Step::LoseDisk => {
                let has_only_view = own.phase == Phase::HandedOver && other.own.view != own.view;
                world.is_loss_excused |= node.has_state || has_only_view;
                world.used.crashes += 1;
                node.stored.take_if(|_| step == Step::LoseDisk);
                node.restart(false);
                node.enter(Phase::Down);
            }
            _ => return None,
        }
        Some(())
    }

    /// Models `Member::observe_view_of` and `Member::resolve_view_conflict`.
    fn deliver(&self, node: &mut Node) -> Option<()> {
        let (own, beat) = (node.own, node.delayed.take()?);
        node.peer = Some(beat);
        if own.phase == Phase::Starting && own.pending.is_none() && beat.serves() {
            node.enter(Phase::Spare);
        }
        let is_idle = !own.serves() || self.has_mutant(WitnessMutant::InheritsWhileServing);
        let is_tie = beat.serves() && beat.view.epoch == own.view.epoch && beat.view != own.view;
        match (own.kind, beat.kind) {
            (Kind::New, Kind::Pair) if is_idle && own.pending.is_none() => {
                node.adopt(beat.view, true)
            }
            (Kind::New, Kind::New) if beat.view.epoch > own.view.epoch => {
                node.adopt(beat.view, true)
            }
            (Kind::New | Kind::Binding, Kind::Pair) => {}
            (Kind::Pair, Kind::New | Kind::Binding) if !beat.serves() => {}
            (Kind::Pair, _) if is_tie && own.serves() && own.id < beat.id => {
                node.propose(own.id, Phase::Primary)
            }
            (Kind::Pair, _) if is_tie => node.adopt(beat.view, false),
            _ if beat.view.epoch > own.view.epoch => node.adopt(beat.view, false),
            _ => {}
        }
        Some(())
    }

    /// Models `Member::poll` with a reachable peer.
    fn poll(&self, node: &mut Node, other: &Node) -> Option<()> {
        let (own, beat) = (node.own, node.peer?);
        let reply = (beat == other.own).then_some(beat);
        let is_admitted = beat.phase == Phase::SwitchingOver(own.id);
        match own.phase {
            Phase::Starting if !beat.serves() => {
                let has_left_the_pair = (own.kind, beat.kind) == (Kind::Pair, Kind::New);
                let is_fencing = own.kind == Kind::Pair && beat.pending.is_some();
                let outranks = own.id < beat.id && !is_fencing;
                require(beat.phase != Phase::Starting || has_left_the_pair || outranks)?;
                // With a pair's register, a start takes `lone_start_ms` or an acknowledgment.
                require(reply.is_some() || own.kind != Kind::Pair && beat.kind != Kind::Pair)?;
                self.start_alone(node, reply)?;
            }
            Phase::Spare if is_admitted && reply.is_some() && own.view.epoch >= beat.view.epoch => {
                (node.own.phase, node.has_state) = (Phase::Joining(beat.view), other.has_state);
            }
            // Models `Member::may_start_fresh`.
            Phase::Spare | Phase::HandedOver => {
                require(!beat.serves())?;
                require(match own.kind != Kind::Pair && own.view.primary.is_some() {
                    true => !node.awaits_holder(reply),
                    false => beat.phase == Phase::Starting && beat.pending.is_none(),
                })?;
                node.enter(Phase::Starting);
            }
            Phase::Joining(view) if !is_admitted || beat.view != view => node.enter(Phase::Spare),
            Phase::Primary if beat.phase == Phase::Spare => match (own.kind, beat.kind) {
                (Kind::Pair, Kind::New) if own.offers => {
                    node.propose(own.id, Phase::SwitchingOver(beat.id))
                }
                (Kind::New, Kind::New | Kind::Binding) => node.propose(own.id, Phase::Primary),
                _ => return None,
            },
            Phase::SwitchingOver(to) if beat.id != to => node.enter(Phase::Primary),
            Phase::SwitchingOver(to) if beat.phase == Phase::Joining(own.view) => {
                node.propose(to, Phase::HandedOver)
            }
            _ => return None,
        }
        Some(())
    }

    /// Models `Member::poll` after `lone_start_elapsed`.
    fn time_out(&self, node: &mut Node) -> Option<()> {
        match node.own.phase {
            Phase::Joining(_) => node.enter(Phase::Spare),
            Phase::Starting => self.start_alone(node, None)?,
            Phase::Spare | Phase::HandedOver if !node.awaits_holder(None) => {
                if node.own.kind == Kind::Pair {
                    node.own.view = View::default();
                }
                node.enter(Phase::Starting);
            }
            _ => return None,
        }
        Some(())
    }

    /// Models `Member::awaits_other_register` and the proposal that it guards.
    fn start_alone(&self, node: &mut Node, reply: Option<Heartbeat>) -> Option<()> {
        let may_succeed_a_pair = node.own.kind == Kind::New
            && node
                .peer
                .map_or(!node.is_declared_new, |it| it.kind == Kind::Pair || !it.holds_nothing())
            && !self.has_mutant(WitnessMutant::StartsWithoutEvidence);
        let may_be_succeeded = node.own.kind == Kind::Pair
            && node.peer.is_some_and(|it| it.kind == Kind::New && it.pending.is_some());
        require(!may_succeed_a_pair && !may_be_succeeded && !node.awaits_holder(reply))?;
        node.propose(node.own.id, Phase::Primary);
        Some(())
    }
}

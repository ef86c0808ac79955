//! The state of the voters and nodes, and its transitions. A transition returns `None` if it is not possible.

use crate::require;

use super::RecoveryMutant::{
    AlwaysAdmits, CreatesDespiteHolder, DiscardsDespiteHolder, IgnoresAbsentVoter, IgnoresLearner,
    IgnoresNewerView, MinorityPersists, SkipsNoEpoch,
};
use super::{LEARNER, NODES, Recovery, VOTERS, WITNESS, pairs};

/// The initial state of each voter, and the content of its backup.
const FIRST: State =
    State { origin: 0, roster: [0; 3], view: View { epoch: 1, primary: Some((0, 0)) } };

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct View {
    epoch: u8,
    /// The node and its incarnation.
    primary: Option<(u8, u8)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    origin: u8,
    roster: [u8; 3],
    view: View,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Voter {
    id: u8,
    last_id: u8,
    /// This is `None` on a blank voter.
    state: Option<State>,
    /// The highest epoch that this process has discarded.
    discarded_epoch: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Node {
    incarnation: u8,
    view: View,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Announcement {
    id: u8,
    state: Option<State>,
    epoch: u8,
    is_behind: bool,
    is_idle: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Delayed {
    Heartbeat(View),
    Announcement { from: usize, to: usize, last: Announcement },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Harm {
    ReusedEpoch,
    DeposedHolder,
    StrandedHolder,
}

/// How often each bounded event has happened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Used {
    pub disk_losses: u8,
    pub crashes: u8,
    pub delays: u8,
    pub early_timeouts: u8,
    pub views: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct World {
    voters: [Voter; 3],
    nodes: [Node; 3],
    delayed: Option<Delayed>,
    pub used: Used,
    /// The number of registers that recovery has created.
    pub registers: u8,
    pub was_restored: bool,
    pub harm: Option<Harm>,
}

impl Voter {
    fn view(&self) -> View {
        self.state.map(|state| state.view).unwrap_or_default()
    }

    fn become_blank(&mut self) {
        self.discarded_epoch = self.discarded_epoch.max(self.view().epoch);
        self.last_id += 1;
        self.id = self.last_id;
        self.state = None;
    }
}

impl Node {
    fn observe(&mut self, view: View) {
        if view.epoch > self.view.epoch {
            self.view = view;
        }
    }
}

impl World {
    pub fn formed() -> World {
        World {
            voters: [Voter { state: Some(FIRST), ..Voter::default() }; 3],
            nodes: [Node { incarnation: 0, view: FIRST.view }; 3],
            ..World::default()
        }
    }

    fn holds(&self, node: usize) -> bool {
        self.nodes[node].view.primary == Some((node as u8, self.nodes[node].incarnation))
    }

    fn has_holder(&self) -> bool {
        NODES.into_iter().any(|node| self.holds(node))
    }

    pub fn is_blank(&self, voter: usize) -> bool {
        self.voters[voter].state.is_none()
    }

    /// Returns whether all voters vote with the same state, and would accept any node's next proposal.
    pub fn is_whole(&self) -> bool {
        let Some(state) = self.voters[0].state else { return false };
        state.roster == self.voters.map(|voter| voter.id)
            && self.voters.iter().all(|voter| voter.state == Some(state))
            && self.nodes.iter().all(|node| node.view.epoch <= state.view.epoch)
    }

    pub fn most_ids(&self) -> u8 {
        self.voters.iter().map(|voter| voter.last_id).max().unwrap_or(0)
    }

    pub fn is_forked(&self) -> bool {
        let views = self.voters.map(|voter| voter.view());
        pairs().any(|(a, b)| views[a].epoch == views[b].epoch && views[a] != views[b])
    }

    pub fn restart_node(&mut self, node: usize) {
        self.nodes[node] =
            Node { incarnation: self.nodes[node].incarnation + 1, view: View::default() };
        if node == LEARNER {
            self.delayed.take_if(|delayed| matches!(delayed, Delayed::Heartbeat(_)));
        } else {
            self.refresh(node);
        }
    }

    pub fn restart(&mut self, voter: usize) {
        self.voters[voter].discarded_epoch = 0;
        self.delayed
            .take_if(|late| matches!(late, Delayed::Announcement { to, .. } if *to == voter));
        if voter != WITNESS {
            self.restart_node(voter);
        }
    }

    pub fn restart_holders(&mut self) {
        for node in NODES {
            match node {
                _ if !self.holds(node) => {}
                LEARNER => self.restart_node(node),
                _ => self.restart(node),
            }
        }
    }

    pub fn erase(&mut self, voter: usize) {
        self.voters[voter].become_blank();
        self.used.disk_losses += 1;
        self.restart(voter);
    }

    pub fn restore(&mut self, voter: usize) {
        self.voters[voter] = Voter { id: 0, state: Some(FIRST), ..self.voters[voter] };
        self.used.disk_losses += 1;
        self.was_restored = true;
        self.restart(voter);
    }

    pub fn refresh(&mut self, node: usize) {
        self.nodes[node].observe(self.voters[node].view());
    }

    pub fn heartbeat(&mut self, from: usize, to: usize) {
        let view = self.nodes[from].view;
        self.nodes[to].observe(view);
    }

    pub fn spread_views(&mut self) {
        (0..LEARNER).for_each(|node| self.refresh(node));
        pairs().for_each(|(from, to)| self.heartbeat(from, to));
    }

    pub fn delay_heartbeat(&mut self, from: usize) {
        self.delayed = Some(Delayed::Heartbeat(self.nodes[from].view));
        self.used.delays += 1;
    }

    pub fn deliver(&mut self) {
        if let Some(Delayed::Heartbeat(view)) = self.delayed.take() {
            self.nodes[LEARNER].observe(view);
        }
    }

    /// Returns the leader's state if the two voters are a majority, and the follower's state precedes it.
    fn quorum(&self, leader: usize, follower: usize) -> Option<State> {
        let state = self.voters[leader].state?;
        let is_listed = |voter: usize| state.roster[voter] == self.voters[voter].id;
        let precedes = |earlier: State| {
            earlier.origin == state.origin
                && (earlier.view == state.view || earlier.view.epoch < state.view.epoch)
                && VOTERS.into_iter().all(|voter| earlier.roster[voter] <= state.roster[voter])
        };
        require(is_listed(leader) && is_listed(follower))?;
        self.voters[follower].state.is_none_or(precedes).then_some(state)
    }

    fn has_quorum(&self) -> bool {
        pairs().any(|(leader, follower)| self.quorum(leader, follower).is_some())
    }

    pub fn catch_up(&mut self, leader: usize, follower: usize) -> Option<()> {
        self.voters[follower].state = Some(self.quorum(leader, follower)?);
        Some(())
    }

    pub fn decide(&mut self, node: usize, leader: usize, follower: usize) -> Option<()> {
        let mut state = self.quorum(leader, follower)?;
        let Node { incarnation, view } = self.nodes[node];
        require(view.epoch == state.view.epoch || state.view.epoch == 0)?;

        state.view = View { epoch: view.epoch + 1, primary: Some((node as u8, incarnation)) };
        self.voters[leader].state = Some(state);
        self.voters[follower].state = Some(state);
        self.used.views += 1;
        Some(())
    }

    fn admit(&mut self, voter: usize) -> Option<()> {
        let [leader, follower] = [1, 2].map(|offset| (voter + offset) % 3);
        let mut state = self.quorum(leader, follower)?;
        require(self.is_blank(voter) && self.voters[follower].state == Some(state))?;

        state.roster[voter] = self.voters[voter].id;
        self.voters[leader].state = Some(state);
        self.voters[follower].state = Some(state);
        Some(())
    }
}

impl Recovery {
    /// Models `Membership::summarize` and `Member::report_usage`.
    fn announcement(&self, world: &World, index: usize) -> Announcement {
        let voter = world.voters[index];
        let node_epoch = if index == WITNESS { 0 } else { world.nodes[index].view.epoch };
        // The heartbeat that shows a peer to be idle also carries its view.
        let is_seen_idle = |peer: usize| {
            !world.holds(peer) && world.nodes[peer].view.epoch <= node_epoch
                || peer == LEARNER && self.has_mutant(IgnoresLearner)
        };

        Announcement {
            id: voter.id,
            state: voter.state,
            epoch: node_epoch.max(voter.view().epoch).max(voter.discarded_epoch),
            is_behind: node_epoch > voter.view().epoch && !self.has_mutant(IgnoresNewerView),
            is_idle: index == WITNESS || NODES.into_iter().all(is_seen_idle),
        }
    }

    pub(super) fn delay_announcements(&self, world: &mut World, from: usize, to: usize) {
        world.delayed =
            Some(Delayed::Announcement { from, to, last: self.announcement(world, from) });
        world.used.delays += 1;
    }

    fn census(&self, world: &World, receiver: usize) -> [Announcement; 3] {
        VOTERS.map(|sender| match world.delayed {
            Some(Delayed::Announcement { from, to, last }) if (from, to) == (sender, receiver) => {
                last
            }
            _ => self.announcement(world, sender),
        })
    }

    /// Returns whether a timeout would be early, because Raft or a late message could still change something.
    pub(super) fn can_progress(&self, world: &World, absent: Option<usize>) -> bool {
        let mut next = world.clone();
        next.delayed.take_if(|delayed| matches!(delayed, Delayed::Announcement { .. }));
        for (leader, follower) in pairs() {
            if absent != Some(leader) && absent != Some(follower) {
                next.catch_up(leader, follower);
            }
            if absent.is_none() {
                self.admit(&mut next, follower);
            }
        }
        next != *world
    }

    /// Returns whether the status advises restarting a holder.
    pub(super) fn is_blocked(&self, world: &World) -> bool {
        shared_state(&self.census(world, 0)).is_none() && world.has_holder()
    }

    /// A leader that expects to discard its state admits no voter.
    pub(super) fn admit(&self, world: &mut World, voter: usize) -> Option<()> {
        let leader = (voter + 1) % 3;
        let expects_to_discard = self.discard(&mut world.clone(), leader, None).is_some();
        require(!expects_to_discard || self.has_mutant(AlwaysAdmits))?;
        world.admit(voter)
    }

    /// Models `Census::verdict`.
    pub(super) fn discard(
        &self,
        world: &mut World,
        voter: usize,
        absent: Option<usize>,
    ) -> Option<()> {
        let own = world.voters[voter].state?;
        require(absent.is_none() || self.has_mutant(IgnoresAbsentVoter))?;
        let mut census = self.census(world, voter);
        if let Some(absent) = absent {
            census[absent].state = None;
        }

        require(match shared_state(&census) {
            Some(shared) => shared != own && !self.has_mutant(MinorityPersists),
            None => {
                census.iter().all(|voter| voter.is_idle) || self.has_mutant(DiscardsDespiteHolder)
            }
        })?;

        let had_quorum = world.has_quorum();
        world.voters[voter].become_blank();
        if had_quorum && !world.has_quorum() && world.has_holder() {
            world.harm = Some(Harm::StrandedHolder);
        }
        Some(())
    }

    /// Models `Membership::new_register` on the first voter.
    pub(super) fn create(&self, world: &mut World) -> Option<()> {
        let census = self.census(world, 0);
        let known = census.iter().map(|voter| voter.epoch).max()?;
        let is_idle = census.iter().all(|voter| voter.is_idle);
        require(census.iter().all(|voter| voter.state.is_none()))?;
        require(known == 0 || is_idle || self.has_mutant(CreatesDespiteHolder))?;

        let epoch =
            if known == 0 { 0 } else { known + 2 - u8::from(self.has_mutant(SkipsNoEpoch)) };
        world.registers += 1;
        world.voters[0].state = Some(State {
            origin: world.registers,
            roster: census.map(|voter| voter.id),
            view: View { epoch, primary: None },
        });

        // Without a known view, this is the creation of a new cluster, which accepts any epoch.
        let mut later = world.clone();
        later.deliver();
        let outlasts = |node: usize| later.holds(node) && later.nodes[node].view.epoch >= epoch;
        if known > 0 && NODES.into_iter().any(outlasts) {
            world.harm = Some(Harm::ReusedEpoch);
        } else if known > 0 && world.has_holder() {
            world.harm = Some(Harm::DeposedHolder);
        }
        Some(())
    }
}

/// Models `Census::is_shared`.
fn shared_state(census: &[Announcement; 3]) -> Option<State> {
    let vote = |index: usize| {
        let voter = census[index];
        voter.state.filter(|state| state.roster[index] == voter.id && !voter.is_behind)
    };
    pairs().find_map(|(first, second)| vote(first).filter(|state| vote(second) == Some(*state)))
}

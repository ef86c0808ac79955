//! The rollout: a node's pending configuration changes, its drain, and the restarts that it performs by itself.
//!
//! The log carries most changes (`offers.rs`). For the others, the nodes restart while they hold no state:
//!
//! | primary | selected peer | other nodes |
//! |---|---|---|
//! | checks that the connections fit the offer, and selects a peer | | |
//! | | drains itself, and restarts with the offer | |
//! | switches over with portable snapshots | restores them under the new settings | |
//! | follows the new primary | | follow it too, one at a time |
//!
//! To *follow* a primary, a spare fetches its configuration and restarts with it. Its own file then becomes an offer.
//! If a change fails, the primary withdraws its offer, and the selected peer follows the primary again.
//!
//! With several groups, all of this applies to the first. Before a node restarts, it passes its other groups to the
//! first group's primary, and converts them to whatever that node runs. No group depends on a node's own file, so a fault
//! or another edit during a change cannot leave the groups with different configurations.
//!
//! In each step, the rollout derives its goal (`goal.rs`), advances through the stages (`stage.rs`), and gives each
//! member a [`Mandate`]. The caller executes the [`Action`]s, which need I/O.

mod generations;
mod goal;
mod history;
mod offers;
mod outcome;
mod progress;
mod stage;
mod status;
mod turns;

use std::sync::Arc;

use contract::MAX_PEERS;

use crate::backoff::Backoff;
use crate::events::Event;
use crate::fields::{Fields, FileState, RestartStage};
use crate::identity::{Digests, number_of};
use crate::member::{Mandate, Member, Standing, Successor};
use crate::node_state::NodeState;
use crate::register::Register;
use crate::role_command::{Accepted, RoleCommandError};

use goal::{Goal, Situation};
pub use history::{FileStamp, History};
pub use offers::Offer;
use offers::{Entry, Offers};
pub use outcome::Outcome;
use progress::Conflicts;
pub use progress::{OfferMismatch, ReloadView};
use stage::{Facts, Stage};

/// The time allowed for a peer's restart and the switchover to it.
const LEAD_TIMEOUT_US: u64 = 120_000_000;
/// How long a spare with a newer configuration waits for the primary to adopt it, before it follows the primary.
const CATCH_UP_US: u64 = 5_000_000;
/// How long a new process keeps its peers from restarting, unless it is receiving the state.
const REJOIN_US: u64 = 10_000_000;
/// How long a restart waits for the successor of a switchover to serve.
const SUCCESSOR_US: u64 = 1_000_000;

/// Work that the rollout needs from its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Pass the configuration to the workers, check that the connections fit it, and respond.
    CheckFit(Ticket, Target),
    /// Load the configuration and its files for a restart, and respond.
    Load(Ticket, Target),
    /// Offer the peer's configuration with [`Origin::Peer`], and then the file again. Respond only with a failure.
    Offer(Ticket, PeerConfig),
    /// Replace the process by one with this history, and the configuration that was loaded last.
    Restart(History),
    /// Write [`Node::history`](crate::Node::history) to disk.
    Store,
}

/// Identifies the action that a response belongs to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ticket(u64);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The offer with this number.
    Offer(u64),
    Peer(PeerConfig),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConfig {
    /// The peer's [`Identity::source`](crate::Identity::source).
    pub source: Arc<str>,
    /// The digests of the peer's configuration and files, which the caller must verify.
    pub digests: Digests,
    /// The digests of the peer's offer.
    pub offered: Option<Digests>,
    /// Whether this node's file is a later edit than that configuration.
    pub is_older_than_file: bool,
}

impl PeerConfig {
    /// Returns the [`Offer::number`] of the configuration.
    #[must_use]
    pub fn number(&self) -> u64 {
        number_of(self.digests)
    }
}

/// The reason for an offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The node runs another configuration than the file that it found at its start. No operator has asked for that
    /// file to take effect, so it waits even for the nodes that are down.
    Start(FileStamp),
    /// An operator has reloaded the file. With `force`, it counts as the newest edit on any node, and no longer
    /// waits for nodes that have left the service.
    Reload { file: FileStamp, force: bool },
    /// See [`Action::Offer`].
    Peer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DrainOwner {
    /// Only an operator's command or the end of the process ends this drain.
    Operator,
    Rollout,
}

/// The work toward one goal.
#[derive(Debug, Default)]
struct Attempt {
    goal: Option<Goal>,
    stage: Stage,
    since_us: u64,
    /// The outcome of the stage's work.
    outcome: Option<Result<(), String>>,
    source: Option<Arc<str>>,
    /// Why the last try failed.
    problem: Option<String>,
    backoff: Backoff,
}

#[derive(Debug, Default)]
pub(crate) struct Rollout {
    offers: Offers,
    conflicts: Conflicts,
    history: History,
    attempt: Attempt,
    ticket: Ticket,
    action: Option<Action>,
    /// The [key](History::key) of the history that the caller was last asked to store.
    stored: Option<([u64; 3], bool)>,
    drain: Option<DrainOwner>,
    tried_generation: u64,
    /// Why the last reload could not be completed on this node.
    reload_error: Option<String>,
    rejoins_until_us: u64,
    has_reported_outdated: bool,
    /// If an operator has forced the file, the peers that have been down since then.
    absent_since_force: Option<[bool; MAX_PEERS]>,
}

impl Rollout {
    pub fn new(history: History, now_us: u64) -> Rollout {
        Rollout { history, rejoins_until_us: now_us + REJOIN_US, ..Rollout::default() }
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    pub fn has_action(&self) -> bool {
        self.action.is_some() || self.stored != Some(self.history.key())
    }

    pub fn take_action(&mut self) -> Option<Action> {
        let key = Some(self.history.key());
        let must_store = std::mem::replace(&mut self.stored, key) != key;
        must_store.then_some(Action::Store).or_else(|| self.action.take())
    }

    pub fn respond(&mut self, ticket: Ticket, outcome: Result<(), String>) {
        if ticket == self.ticket {
            self.attempt.outcome = Some(outcome);
        }
    }

    /// Records a configuration that this node has loaded, so that its heartbeats offer it.
    pub fn offer<R: Register>(
        &mut self,
        now_us: u64,
        offer: Offer,
        origin: Origin,
        members: &mut [Member<R>],
    ) {
        let refusal = offer.refusal.clone();
        if offer.digests() == members[0].peers().identity().digests() {
            // The paths of files may have changed.
            for member in members.iter_mut() {
                member.peers_mut().change_source(offer.source.clone());
            }
        }

        let mut entry = match origin {
            Origin::Peer => {
                // The goal may have changed while the caller was loading the configuration.
                let Some(Goal::CatchUp { peer, generation, .. }) = self.attempt.goal else {
                    return;
                };
                self.tried_generation = generation;
                let peer = members[0].peers()[peer].name;
                members[0].log(now_us, Event::CatchingUp { peer });
                Entry::from_peer(offer, generation)
            }
            Origin::Start(file) => {
                self.history.note_file(file);
                Entry::found_at_start(offer, &self.history)
            }
            Origin::Reload { file, force } => {
                self.history.note_file(file);
                if force {
                    self.force_file(now_us, file, members[0].peers());
                }
                self.offers.keep_only_files();
                self.tried_generation = 0;
                Entry::reloaded(offer, &self.history, &members[0].standing())
            }
        };

        if !matches!(origin, Origin::Reload { force: true, .. }) {
            self.offers.inherit_awaited(&mut entry);
        }
        self.offers.add(now_us, entry);
        for member in members.iter_mut() {
            member.wake().expedite_heartbeat(now_us);
        }

        // A reload for another reason, such as a certificate, must not disturb a change in
        // progress. In the other stages, the attempt starts again with the node's current files.
        if !matches!(self.attempt.stage, Stage::Checking | Stage::HandingOver | Stage::Restarting) {
            self.attempt = Attempt::default();
        }

        if let Some(reason) = refusal {
            self.withdraw(now_us, reason, &mut members[0]);
        }
    }

    pub fn note_reload<R: Register>(
        &mut self,
        now_us: u64,
        error: Option<String>,
        first: &mut Member<R>,
    ) {
        self.reload_error.clone_from(&error);
        error.into_iter().for_each(|reason| first.log(now_us, Event::ReloadRefused { reason }));
    }

    fn withdraw<R: Register>(&mut self, now_us: u64, reason: String, first: &mut Member<R>) {
        self.offers.failure = Some(reason.clone());
        first.log(now_us, Event::ReloadFailed { reason });
    }

    /// Starts an operator's drain, unless a group could not be passed on now. Repeating the command repeats that check.
    pub fn drain<R: Register>(
        &mut self,
        now_us: u64,
        members: &mut [Member<R>],
    ) -> Result<Accepted, RoleCommandError> {
        if self.attempt.stage == Stage::Restarting {
            return Err(RoleCommandError::Busy);
        }
        members.iter().try_for_each(|member| member.can_leave(now_us))?;
        if self.drain == Some(DrainOwner::Operator) {
            return Ok(Accepted::NothingToDo);
        }
        self.set_drain(now_us, Some(DrainOwner::Operator), &mut members[0]);
        let began = members.iter_mut().filter_map(|member| {
            member.switch_over(now_us, None, crate::member::Tolerance::Leaving).ok()
        });
        Ok(began.reduce(|first, _| first).unwrap_or(Accepted::Done))
    }

    pub fn undrain<R: Register>(&mut self, now_us: u64, first: &mut Member<R>) -> Accepted {
        if self.drain != Some(DrainOwner::Operator) {
            return Accepted::NothingToDo;
        }
        self.set_drain(now_us, None, first);
        Accepted::Done
    }

    fn set_drain<R: Register>(
        &mut self,
        now_us: u64,
        owner: Option<DrainOwner>,
        first: &mut Member<R>,
    ) {
        if std::mem::replace(&mut self.drain, owner).is_some() != owner.is_some() {
            first.log(now_us, if owner.is_some() { Event::Drained } else { Event::Undrained });
        }
    }

    /// Adopts an offer in a group whose member has just made its decisions, if one is due.
    pub fn adopt<R: Register>(&mut self, now_us: u64, group: usize, members: &mut [Member<R>]) {
        let first = members[0].peers().identity().digests();
        let Some(entry) = self.offers.due(now_us, &members[group].standing(), first) else {
            return;
        };
        if group == 0 {
            self.history.adopt(entry.generation, !entry.is_from_peer);
        }
        members[group].adopt(now_us, &entry.offer);
        self.offers.note_adoption(group, entry.offer.digests());
    }

    /// Makes all other decisions, and updates the members' mandates.
    pub fn step<R: Register>(&mut self, now_us: u64, members: &mut [Member<R>]) {
        self.update_history(now_us, &mut members[0]);
        self.offers.note_awaited(now_us, &members[0].standing());
        if let Some(pending) = self.offers.pending(&members[0].standing()) {
            self.conflicts.fetch(pending, members[0].peers_mut());
        }
        while self.advance(now_us, members) {}
        if self.drain != Some(DrainOwner::Operator) {
            let drains = matches!(self.attempt.stage, Stage::Draining | Stage::Restarting);
            self.set_drain(now_us, drains.then_some(DrainOwner::Rollout), &mut members[0]);
        }
        self.instruct(now_us, members);
    }

    /// Makes at most one transition, and returns whether it did.
    fn advance<R: Register>(&mut self, now_us: u64, members: &mut [Member<R>]) -> bool {
        // The caller is about to replace the process, which no new goal can prevent.
        if self.attempt.stage == Stage::Restarting {
            return false;
        }

        // A restart would undo a promotion.
        let state = |it: Standing<'_>| if it.is_promoted { NodeState::Primary } else { it.state };
        let states = || members.iter().map(Member::standing).map(state);
        let first = &members[0].standing();
        let situation = Situation {
            now_us,
            first,
            pending: self.offers.pending(first),
            history: &self.history,
            tried_generation: self.tried_generation,
            serves: states().any(|state| state == NodeState::Primary),
            holds_nothing: states().all(NodeState::holds_nothing),
            is_drained_by_operator: self.drain == Some(DrainOwner::Operator),
        };

        let goal = situation.goal(self.attempt.goal);
        if goal != self.attempt.goal {
            self.attempt = Attempt { goal, ..Attempt::default() };
        }
        let Some(goal) = goal else { return false };

        let primary = match goal {
            Goal::RunOffer { primary, .. } => primary,
            _ => goal.source(),
        };
        let awaits_successor = members
            .iter()
            .filter_map(|member| member.standing().unconfirmed_since_us)
            .any(|since_us| now_us < since_us + SUCCESSOR_US);
        let mut facts = Facts {
            succeeded: None,
            serves: situation.serves,
            is_spare: situation.holds_nothing && states().all(|state| state != NodeState::Starting),
            awaits_successor,
            is_drained_by_operator: situation.is_drained_by_operator,
            has_turn: turns::may_restart(now_us, self.attempt.since_us, first.peers, primary),
            is_retry_due: self.attempt.backoff.is_due(now_us),
        };
        self.observe_work(now_us, goal, members);
        facts.succeeded = self.attempt.outcome.as_ref().map(Result::is_ok);

        let next = self.attempt.stage.next(goal, facts);
        if next == self.attempt.stage {
            return false;
        }
        self.enter(now_us, next, goal, &mut members[0]);
        true
    }

    /// Records the outcome of the stages whose work is done by the members.
    fn observe_work<R: Register>(&mut self, now_us: u64, goal: Goal, members: &mut [Member<R>]) {
        let attempt = &mut self.attempt;
        let (elapsed_us, number) =
            (now_us.saturating_sub(attempt.since_us), number_of(goal.digests()));
        match (attempt.stage, goal) {
            (Stage::Fetching, Goal::Follow { primary: peer, .. } | Goal::CatchUp { peer, .. }) => {
                let peers = members[0].peers_mut();
                match peers.take_source(peer) {
                    Some(Ok(source)) => attempt.source = Some(source),
                    Some(Err(_)) => attempt.outcome = Some(Err("it could not be fetched".into())),
                    None => {}
                }
                let theirs =
                    peers[peer].heartbeat().and_then(|beat| beat.fields.version.in_effect());
                let is_ahead = theirs.is_some() && self.history.version().in_effect() > theirs;
                if attempt.source.is_some() && !(is_ahead && elapsed_us < CATCH_UP_US) {
                    attempt.outcome = Some(Ok(()));
                }
            }
            (Stage::HandingOver, Goal::Lead { successor, .. })
                if elapsed_us > LEAD_TIMEOUT_US && members[0].standing().is_idle =>
            {
                let peer = members[0].peers()[successor].name;
                let reason =
                    format!("{peer} did not take over with the new configuration; see its log");
                attempt.outcome = Some(Err(reason));
            }
            _ => {
                let failures = members.iter_mut().filter_map(Member::take_failed_conversion);
                let failure = failures.filter(|(target, _)| *target == number).last();
                if let (Stage::HandingOver, Some((_, reason))) = (attempt.stage, failure) {
                    attempt.outcome = Some(Err(reason.into()));
                }
            }
        }
    }

    fn enter<R: Register>(&mut self, now_us: u64, stage: Stage, goal: Goal, first: &mut Member<R>) {
        let outcome = self.attempt.outcome.take();
        (self.attempt.stage, self.attempt.since_us) = (stage, now_us);
        self.ticket.0 += 1;
        let beat = goal.source().and_then(|peer| first.peers()[peer].heartbeat());
        let generation = beat.and_then(|beat| beat.fields.version.in_effect());
        let peer_config = beat.zip(self.attempt.source.clone()).map(|(beat, source)| PeerConfig {
            source,
            digests: goal.digests(),
            offered: beat.offered,
            is_older_than_file: self.history.file_generation()
                > generation.unwrap_or(self.history.version().generation),
        });
        let target = peer_config.map_or(Target::Offer(number_of(goal.digests())), Target::Peer);
        self.action = match (stage, goal, target) {
            (Stage::Checking, _, target) => Some(Action::CheckFit(self.ticket, target)),
            (Stage::Loading, Goal::CatchUp { .. }, Target::Peer(config)) => {
                Some(Action::Offer(self.ticket, config))
            }
            (Stage::Loading, _, target) => Some(Action::Load(self.ticket, target)),
            (Stage::Restarting, ..) => {
                let mut history = self.history.clone();
                match self.offers.pending(&first.standing()).filter(|_| goal.source().is_none()) {
                    Some(entry) => history.adopt(entry.generation, !entry.is_from_peer),
                    None => history.follow(generation),
                }
                Some(Action::Restart(history))
            }
            _ => None,
        };
        match (stage, outcome) {
            (Stage::Fetching, _) => {
                self.attempt.source = None;
                goal.source().into_iter().for_each(|peer| first.peers_mut().fetch_source(peer));
            }
            (Stage::Failed, Some(Err(reason))) => self.fail(now_us, goal, reason, first),
            _ => {}
        }
    }

    fn fail<R: Register>(
        &mut self,
        now_us: u64,
        goal: Goal,
        reason: String,
        first: &mut Member<R>,
    ) {
        self.attempt.backoff.record_failure(now_us);
        let Some(peer) = goal.source() else { return self.withdraw(now_us, reason, first) };
        // The cause may disappear without a reload, so the node keeps trying, but logs it only once.
        if self.attempt.problem.replace(reason.clone()).is_none() {
            let peer = first.peers()[peer].name;
            let event = match goal {
                Goal::CatchUp { .. } => Event::CannotCatchUp { peer, reason },
                _ => Event::CannotFollow { primary: peer, reason },
            };
            first.log(now_us, event);
        }
    }

    /// Gives each member its mandate for the current goal and stage.
    fn instruct<R: Register>(&mut self, now_us: u64, members: &mut [Member<R>]) {
        self.update_rejoin_timer(now_us, &members[0]);
        let first = members[0].standing();
        let fields = self.tagged_fields(now_us, &first);
        let running = first.peers.identity().digests();

        // Two nodes that must pass groups to each other would wait forever if both were drained.
        let standings = || members.iter().map(Member::standing);
        let is_drain_suspended = standings().any(|group| group.state == NodeState::Primary)
            && standings().any(|group| turns::must_accept(now_us, &group));

        // A peer that differs may serve all traffic and have no other groups.
        let first_differs = !first.state.holds_service()
            && first
                .peers
                .reachable(now_us)
                .any(|(_, beat)| !first.peers.differences(beat).is_empty());

        for (group, member) in members.iter_mut().enumerate() {
            let standing = member.standing();
            let offer = self.offers.by_log(&standing, running).or(self.offers.pending(&standing));
            let mandate = Mandate {
                drained: self.drain.is_some() && !is_drain_suspended,
                defers_start: group > 0 && first_differs,
                offered: offer.map(|entry| entry.offer.digests()),
                successor: self.successor(group, standing.state),
                cannot_follow: self.attempt.problem.is_some(),
                fields,
            };
            let manifests = offer.map(|entry| [&entry.offer.config, &entry.offer.content]);
            member.set_mandate(now_us, mandate, manifests);
        }
    }

    /// Extends the time for which a new process keeps its peers from restarting while it receives
    /// the state, and ends that time once it has joined or no longer needs to.
    fn update_rejoin_timer<R: Register>(&mut self, now_us: u64, first: &Member<R>) {
        let state = first.standing().state;
        if state.holds_service() || self.drain.is_some() || first.is_standby(now_us) {
            self.rejoins_until_us = 0;
        } else if state == NodeState::Joining && self.rejoins_until_us > 0 {
            self.rejoins_until_us = now_us + REJOIN_US;
        }
    }

    /// Returns the rollout's part of the heartbeats, which is the same in all groups.
    fn tagged_fields(&self, now_us: u64, first: &Standing<'_>) -> Fields {
        let Attempt { goal, stage, .. } = self.attempt;
        let is_rejoining = goal.is_none() && now_us < self.rejoins_until_us;
        let abandoned = self.offers.failure.as_ref().and_then(|_| self.offers.newest(first));
        Fields {
            abandoned: abandoned.map(|entry| entry.offer.number()),
            version: self.history.version(),
            file: self.file_state(first),
            reload_failed: self.reload_error.is_some() || self.offers.failure.is_some(),
            restart: if is_rejoining { RestartStage::Rejoining } else { stage.announced(goal) },
            ..Fields::default()
        }
    }

    /// Returns the peer to which the member of `group`, which is in `state`, must switch over.
    fn successor(&self, group: usize, state: NodeState) -> Option<Successor> {
        if state != NodeState::Primary {
            return None;
        }

        let is_approved = self.attempt.stage == Stage::HandingOver;
        match self.attempt.goal? {
            Goal::Lead { successor: peer, digests } if group == 0 => {
                Some(Successor { peer, converts_to: Some(digests), restarts: true, is_approved })
            }
            // Before a node restarts, it passes its other groups to the first group's primary.
            Goal::RunOffer { primary: Some(peer), .. } if group > 0 => {
                Some(Successor { peer, converts_to: None, restarts: false, is_approved })
            }
            Goal::Follow { primary: peer, digests } if group > 0 => {
                Some(Successor { peer, converts_to: Some(digests), restarts: false, is_approved })
            }
            _ => None,
        }
    }

    fn file_state(&self, first: &Standing<'_>) -> FileState {
        match self.offers.file() {
            Some(_) if self.history.is_file_outdated() => FileState::Outdated,
            Some(file) if file.offer.digests() != first.peers.identity().digests() => {
                FileState::Pending
            }
            _ => FileState::InEffect,
        }
    }
}

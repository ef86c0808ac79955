//! Keeps a group's [record of decisions](contract::decisions) on every node, and decides whether a node may act on it.
//!
//! Commands are merged in any order. The writers and marks cannot be merged, so only the *author* changes them, which is
//! a primary whose record is *current*. A change is *settled* once it is on the disks of the author and of all nodes
//! that follow its log, and its stamp is in a binding register. Only then do clients see its effects.
//!
//! A record is therefore current if any of these holds:
//!
//! - The node has followed an author's log since it copied that author's record.
//! - It covers the stamp in a binding register, or has the same writers.
//! - The register has no stamp, and the node has compared its record with those of all peers.
//! - The node of a pair was the last to serve, and its peer has been absent since.
//! - Neither the node nor a binding register has ever had a record.
//! - An operator has chosen a backend.

mod client_trust;
mod disk;

use std::sync::Arc;

use contract::decisions::{Command, Observation, Orders, Record, Stamp, Writers};
use contract::{MAX_PEERS, PeerIndex};

use crate::manifest::Manifest;
use crate::member::{Member, Standing};
use crate::node_state::NodeState;
use crate::peers::Peers;
use crate::peers::documents::{Claims, id_of};
use crate::register::{Register, RegisterKind, View};
pub use client_trust::ClientTrust;
pub(crate) use client_trust::TrustKeeper;
use disk::Disk;
pub use disk::{Stored, Write};

/// What each author adds to the version at first, so that it outranks any unsettled changes of its predecessor.
const TERM: u64 = 1 << 16;

/// How long a pool is held before that is logged. After a cold start, the peers' records arrive sooner.
const REPORT_AFTER_US: u64 = 1_500_000;

/// The progress of a group's record, for a command that waits for it.
#[derive(Debug, Clone)]
pub struct Progress {
    pub record: Record,
    /// The record is on this node's disk.
    pub is_written: bool,
    /// The in-sync and joining peers have stored it too.
    pub is_shared: bool,
    pub held_pools: Vec<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Keeper {
    stored: Stored,
    disk: Disk,
    /// The last record fetched from each peer, with its ID.
    copies: [Option<(u64, Record)>; MAX_PEERS],
    is_current: bool,
    is_author: bool,
    /// The disk may still have [`Stored::is_sole`], so no peer may continue the record.
    has_sole_mark: bool,
    /// The record is current only by an operator's choice, which says nothing about the client CAs.
    is_chosen: bool,
    /// A primary that keeps no record has served, and this node has not inherited its shards.
    has_missed_decisions: bool,
    /// The latest stamp that was settled.
    settled: Option<Stamp>,
    observation: Option<Observation>,
    commands: Vec<Command>,
    held_pools: Vec<String>,
    /// When to log the held pools.
    report_at_us: Option<u64>,
    /// Whether the peers, the disk and the workers have been given the record.
    is_published: bool,
    writers_digest: u64,
    orders: Arc<Orders>,
    has_new_orders: bool,
    /// The difference between the time since 1970 and the node's clock.
    unix_offset_us: u64,
}

/// The inputs of one step.
struct Situation<'a> {
    now_us: u64,
    standing: Standing<'a>,
    view: &'a View,
    /// The peers with which this node shares a log.
    has_log: [bool; MAX_PEERS],
}

impl Situation<'_> {
    fn has_binding_register(&self) -> bool {
        self.standing.register == RegisterKind::Binding && !self.standing.is_promoted
    }

    /// Returns the primary of the view, if it is a peer that is serving.
    fn primary(&self) -> Option<PeerIndex> {
        let peers = self.standing.peers;
        let (index, _) = peers.reachable(self.now_us).find(|(index, beat)| {
            beat.state == NodeState::Primary && peers[*index].id() == self.view.primary
        })?;
        Some(index)
    }

    /// Returns whether a peer has stored the record that this node announces.
    fn has_stored(&self, peer: PeerIndex) -> bool {
        let peers = self.standing.peers;
        let own = peers.documents.announcement.decisions;
        peers.announcement(self.now_us, peer).is_some_and(|it| it.is_stored && it.decisions == own)
    }

    /// Returns whether the nodes that could take over have stored the record. One of release 0.7.0 gets only the shards.
    fn is_shared(&self) -> bool {
        let peers = self.standing.peers;
        peers.indices().all(|peer| {
            let may_take_over =
                self.standing.in_sync[peer.as_usize()] || self.has_log[peer.as_usize()];
            let keeps_none = peers[peer].heartbeat().is_some_and(|it| it.is_from_last_release());
            !may_take_over || keeps_none || self.has_stored(peer)
        })
    }
}

impl<R: Register> Member<R> {
    fn situation(&self, now_us: u64) -> Situation<'_> {
        let has_log = self.directive().logs.map(|log| log.is_some());
        Situation { now_us, standing: self.standing(), view: self.view(), has_log }
    }
}

fn digest_of(writers: &Writers) -> u64 {
    let text = serde_json::to_vec(writers).expect("writers always serialize to JSON");
    id_of(blake3::hash(&text).as_bytes())
}

impl Keeper {
    pub fn new(stored: Stored, unix_offset_us: u64) -> Keeper {
        Keeper { has_sole_mark: stored.is_sole, stored, unix_offset_us, ..Keeper::default() }
    }

    /// Queues an observation for the next step.
    pub fn observe(&mut self, observation: Observation) {
        self.observation = Some(observation);
    }

    /// Queues an operator's command for the next step.
    pub fn give(&mut self, command: Command) {
        self.commands.push(command);
    }

    pub fn take_orders(&mut self) -> Option<Arc<Orders>> {
        std::mem::take(&mut self.has_new_orders).then(|| Arc::clone(&self.orders))
    }

    pub fn take_write(&mut self, group: usize) -> Option<Write> {
        let number = self.disk.take_request()?;
        Some(Write { group, stored: self.stored.clone(), number })
    }

    pub fn note_written(&mut self, now_us: u64, write: &Write) {
        self.disk.note_written(now_us, write);
    }

    /// Returns whether no node can have served since this one last followed a primary or compared its record.
    pub fn has_missed_nothing(&self) -> bool {
        self.is_current && !self.is_chosen
    }

    pub fn unix_us(&self, now_us: u64) -> u64 {
        now_us.wrapping_add(self.unix_offset_us)
    }

    pub fn held_pools(&self) -> &[String] {
        &self.held_pools
    }

    pub fn progress<R: Register>(&self, now_us: u64, member: &Member<R>) -> Progress {
        let is_up_to_date = self.commands.is_empty() && self.observation.is_none();
        Progress {
            record: self.stored.record.clone(),
            is_written: is_up_to_date && self.disk.is_written(),
            is_shared: is_up_to_date && member.situation(now_us).is_shared(),
            held_pools: self.held_pools.clone(),
        }
    }

    /// Updates the record. Returns its text if the peers need it. [`Self::settle`] must follow.
    pub fn decide<R: Register>(
        &mut self,
        now_us: u64,
        trust: &TrustKeeper,
        member: &Member<R>,
    ) -> Option<Manifest> {
        let situation = member.situation(now_us);
        let observation = self.observation.take();

        let mut has_changed = self.adopt(&situation);
        has_changed |= self.review(&situation, observation.as_ref());
        let held_pools = match observation {
            _ if situation.standing.state != NodeState::Primary => Some(Vec::new()),
            Some(mut observation) => {
                has_changed |= self.apply_writers(&situation, observation.writers);
                self.commands.splice(..0, observation.commands.drain(..));
                // The workers may not know yet that the record has become current.
                (self.orders.is_current == self.is_current).then_some(observation.held)
            }
            None => None,
        };
        for command in self.commands.drain(..) {
            self.stored.record.commands.give(command, now_us.wrapping_add(self.unix_offset_us));
            has_changed = true;
        }

        let is_alone = situation.standing.peers.reachable(now_us).next().is_none();
        let has_decisions = self.stored.record.stamp.version > 0 || trust.is_used();
        let knows_all = self.is_author && !(self.is_chosen && trust.refuses_clients());
        let is_sole = (self.stored.is_sole || has_decisions && knows_all)
            && situation.standing.register == RegisterKind::Pair
            && is_alone;
        if has_changed || is_sole != self.stored.is_sole {
            self.stored.is_sole = is_sole;
            self.disk.note_change(now_us);
        }
        if let Some(pools) = held_pools {
            self.note_held(now_us, pools);
        }

        self.is_published &= !has_changed;
        if self.is_published {
            return None;
        }

        let record = &self.stored.record;
        self.writers_digest = digest_of(&record.writers);
        let text = serde_json::to_string(record).expect("a record always serializes to JSON");
        Some(Manifest::new(text))
    }

    /// Takes the records that have arrived, and merges their commands.
    pub fn fetch(&mut self, now_us: u64, peers: &mut Peers) {
        for peer in peers.indices() {
            let Some((id, bytes)) = peers.poll_decisions(now_us, peer) else { continue };
            let Ok(record) = serde_json::from_slice::<Record>(&bytes) else { continue };

            let commands = &mut self.stored.record.commands;
            let before = commands.clone();
            commands.merge(&record.commands);
            if *commands != before {
                self.disk.note_change(now_us);
                self.is_published = false;
            }
            self.copies[peer.as_usize()] = Some((id, record));
        }
    }

    /// Returns the record that a peer announces, if it has arrived.
    fn record_of(&self, situation: &Situation<'_>, peer: PeerIndex) -> Option<&Record> {
        let peers = situation.standing.peers;
        let id = peers.announcement(situation.now_us, peer)?.decisions;
        match &self.copies[peer.as_usize()] {
            Some((known, record)) if *known == id => Some(record),
            _ => (id == peers.documents.announcement.decisions).then_some(&self.orders.record),
        }
    }

    /// Replaces the writers with the author's or, if there is none, with the best ones. Returns whether it has.
    fn adopt(&mut self, situation: &Situation<'_>) -> bool {
        let (peers, own) = (situation.standing.peers, &self.stored.record);
        let is_author =
            |peer: &_| peers.announcement(situation.now_us, *peer).is_some_and(|it| it.is_author);
        let rank = |record: &&Record| {
            (situation.view.decided.stamp().is_some_and(|stamp| record.covers(stamp)), record.stamp)
        };

        let best = match situation.primary().filter(is_author) {
            Some(author) => self.record_of(situation, author),
            None if self.is_current => None,
            None => {
                let others = peers.indices().filter_map(|peer| self.record_of(situation, peer));
                others.chain([own]).max_by_key(rank)
            }
        };
        let differs = |best: &&Record| {
            (best.stamp, best.base, &best.writers) != (own.stamp, own.base, &own.writers)
        };
        let Some(best) = best.filter(differs) else { return false };

        self.stored.record = Record { commands: own.commands.clone(), ..best.clone() };
        true
    }

    /// Decides whether the record is current, and starts an author's term. Returns whether the record has changed.
    fn review(&mut self, situation: &Situation<'_>, observation: Option<&Observation>) -> bool {
        let (state, was_author) = (situation.standing.state, self.is_author);
        let announced = |peer| situation.standing.peers.announcement(situation.now_us, peer);
        let primary = situation.primary();
        let keeps_none = primary.is_some_and(|peer| announced(peer).is_none());
        let has_copy = primary.is_some_and(|peer| {
            announced(peer).is_some_and(|it| it.is_author)
                && self
                    .record_of(situation, peer)
                    .is_some_and(|it| it.stamp == self.stored.record.stamp)
        });

        let has_choice = observation.is_some_and(|observed| observed.writers.is_some());
        let was_current = self.is_current;
        self.is_current = match state {
            NodeState::Primary => {
                was_current || has_choice || self.can_know(situation, observation)
            }
            NodeState::Joining if primary.is_some() => has_copy || keeps_none,
            NodeState::Joining | NodeState::Backup => self.is_current || has_copy,
            _ => false,
        };
        let misses_peer = situation.standing.peers.indices().any(|peer| announced(peer).is_none());
        self.is_chosen =
            self.is_current && misses_peer && (self.is_chosen || has_choice && !was_current);
        self.is_author = self.is_current && state == NodeState::Primary;
        self.has_missed_decisions = !self.is_current && (self.has_missed_decisions || keeps_none);

        let record = &mut self.stored.record;
        if keeps_none && state == NodeState::Joining {
            // The shards bring all decisions, and this node's own are from before a rollback.
            let has_any = !record.writers.pools.is_empty() || !record.commands.all().is_empty();
            record.writers.pools.clear();
            record.commands = Default::default();
            return has_any;
        }

        let begins_term = self.is_author && !was_author && !record.writers.pools.is_empty();
        if begins_term {
            self.advance(situation, TERM);
        }
        begins_term
    }

    /// Returns whether a primary that has not followed an author has a current record.
    fn can_know(&self, situation: &Situation<'_>, observation: Option<&Observation>) -> bool {
        let (peers, record) = (situation.standing.peers, &self.stored.record);
        let is_compared = |peer: PeerIndex| match peers.announcement(situation.now_us, peer) {
            Some(announced) => announced.is_stored && self.record_of(situation, peer).is_some(),
            None => peers.reachable(situation.now_us).any(|(other, _)| other == peer),
        };
        let has_compared_all = peers.indices().all(is_compared);
        if self.has_missed_decisions
            || !peers.reachable(situation.now_us).all(|(peer, _)| is_compared(peer))
        {
            return false;
        }

        // Without a register, an empty disk may as well belong to a machine that replaces another.
        let is_first = situation.has_binding_register()
            && record.stamp.version == 0
            && observation.is_some_and(|observed| !observed.held.is_empty());
        let decided = situation.view.decided;
        match decided.stamp() {
            Some(stamp) => {
                let is_same = decided.writers_digest == digest_of(&record.writers);
                (record.covers(stamp) || is_same)
                    && (situation.has_binding_register() || has_compared_all)
            }
            None => has_compared_all || self.stored.is_sole || is_first,
        }
    }

    /// Records the observed writers. Returns whether they are new.
    fn apply_writers(&mut self, situation: &Situation<'_>, writers: Option<Writers>) -> bool {
        let record = &mut self.stored.record;
        let Some(writers) = writers.filter(|new| self.is_author && *new != record.writers) else {
            return false;
        };

        record.writers = writers;
        let is_own = record.stamp.author == situation.standing.peers.identity().incarnation.0;
        self.advance(situation, if is_own { 1 } else { TERM });
        true
    }

    fn advance(&mut self, situation: &Situation<'_>, step: u64) {
        let record = &mut self.stored.record;
        let author = situation.standing.peers.identity().incarnation.0;
        let version = record.stamp.version.max(situation.view.decided.writers.version);
        record.stamp = Stamp { version: version.saturating_add(step), author };
        record.base = situation.view.decided.stamp();
    }

    /// Updates the workers' orders, and returns the record's state for the heartbeats and the register.
    pub fn settle<R: Register>(&mut self, now_us: u64, member: &Member<R>) -> Claims {
        let record = &self.stored.record;
        let situation = member.situation(now_us);
        let peers = situation.standing.peers;
        let is_stored = self.is_author && self.disk.is_done(now_us) && situation.is_shared();
        let needs_stamp = situation.has_binding_register()
            && record.stamp.author == peers.identity().incarnation.0;
        // If every node has the record, none can start with an earlier one.
        let is_everywhere = peers.indices().all(|peer| situation.has_stored(peer));
        if is_stored
            && (!needs_stamp || is_everywhere || situation.view.decided.writers == record.stamp)
        {
            self.settled = Some(record.stamp);
        }

        let is_new = !std::mem::replace(&mut self.is_published, true);
        let (is_current, is_settled) = (self.is_current, self.settled == Some(record.stamp));
        if is_new || (is_current, is_settled) != (self.orders.is_current, self.orders.is_settled) {
            self.orders = Arc::new(Orders { record: record.clone(), is_current, is_settled });
            self.has_new_orders = true;
        }

        self.has_sole_mark =
            self.stored.is_sole || self.has_sole_mark && !self.disk.is_done(now_us);
        Claims {
            stamp: (is_stored && needs_stamp).then_some((record.stamp, self.writers_digest)),
            is_stored: self.disk.is_done(now_us) && !self.stored.is_sole,
            is_author: self.is_author && !self.has_sole_mark,
        }
    }

    fn note_held(&mut self, now_us: u64, pools: Vec<String>) {
        if pools.iter().any(|pool| !self.held_pools.contains(pool)) {
            self.report_at_us = Some(now_us + REPORT_AFTER_US);
        }
        self.held_pools = pools;
    }

    /// Returns the held pools once, when they are due to be logged.
    pub fn take_report(&mut self, now_us: u64) -> &[String] {
        let is_due = self.report_at_us.take_if(|at_us| now_us >= *at_us).is_some();
        if is_due { &self.held_pools } else { &[] }
    }
}

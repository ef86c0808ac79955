//! One voter: Raft over views. It also pursues the change that its own node asks for.
//!
//! A change counts only if its epoch follows that of the decided view when its turn comes: this is
//! the compare of compare-and-set, and all voters come to the same result.
//!
//! The witness leads when it can, or without one a node that is not the primary. So a change takes
//! two round trips and one write on two disks side by side, even if the primary is gone. If no
//! leader is known, or the leader is the very backup that a primary removes, the node that wants
//! the change stands for election at once. It does not wait for Raft's election timeout, since its
//! failure detector has already decided who is gone.
//!
//! All groups share the log, and each may have a change pending. Then several nodes want changes at
//! once, so they use any leader that is not gone, and do not depose each other.

use std::collections::BTreeMap;
use std::fmt;

use contract::MAX_GROUPS;
use controlplane::{NodeName, View, register::Change};
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};
use slog::Logger;
use thiserror::Error;

use crate::log::{Log, LogError, Voters, entry_data};

/// Ticks between a leader's heartbeats.
const HEARTBEAT_TICKS: usize = 10;
/// The election timeout. It differs between voters, so split votes do not repeat.
const ELECTION_TICKS: usize = 50;
const ELECTION_STEP: usize = 15;
/// How long a voter that wants a change waits before it stands again.
const RETRY_TICKS: u64 = 4;
const RETRY_STEP: u64 = 3;
/// With groups all survivors need a leader at once. They stand so far apart, or they would split the vote.
const STAGGER_TICKS: u64 = 2;
/// How often a leader tries to hand over to the preferred one, and how recently it must have heard that one.
const TRANSFER_TICKS: u64 = 100;
const RECENT_TICKS: u64 = 15;
/// Bytes of entries in one message, beyond the first entry.
const MESSAGE_BYTES: u64 = 600;
/// Bytes of changes that may wait for a majority at a leader.
const UNCOMMITTED_BYTES: u64 = 8 * 1024;

/// Where a voter's memory survives a crash.
pub trait Disk {
    /// Returns when `memory` would be found after a crash, in place of what was saved before.
    ///
    /// # Errors
    /// It may be there or not; the voter must not vote any more.
    fn save(&mut self, data: &[u8]) -> std::io::Result<()>;
}

/// Why a voter cannot begin or go on.
#[derive(Debug, Error)]
pub enum VoterError {
    #[error("the register's state cannot be taken up: {0}")]
    Log(#[from] LogError),
    #[error("the register's state cannot be saved, so this voter votes no more: {0}")]
    Disk(#[from] std::io::Error),
    #[error("the register's library refuses: {0}")]
    Raft(#[from] raft::Error),
}

/// A voter's role in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Follower,
    Candidate,
    Leader,
}

/// Raft's state at one voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub role: Role,
    pub leader: Option<NodeName>,
    pub term: u64,
    /// Entries that are decided.
    pub commit: u64,
}

/// One voter. Its clock is [`Voter::tick`], 10 ms each.
pub struct Voter {
    raft: RawNode<Log>,
    pending: [Option<PendingChange>; MAX_GROUPS],
    /// For which group this voter stood for election last, and when.
    last_election: Option<(u8, u64)>,
    ticks: u64,
    retry_ticks: u64,
    /// When each other voter was heard last.
    last_seen: BTreeMap<NodeName, u64>,
}

/// A change that the own node asked for and that has no outcome yet.
struct PendingChange {
    change: Change,
    /// The term in which it was last given to a leader, be it this voter.
    proposed_in: Option<u64>,
    /// When to try again.
    next_at: u64,
    /// The last try was to pass it to the leader.
    forwarded: bool,
    /// Nothing was tried yet.
    fresh: bool,
}

impl fmt::Debug for Voter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Voter").field("raft_status", &self.raft_status()).finish_non_exhaustive()
    }
}

impl Voter {
    /// A voter with what it remembers; `None`: it never voted.
    ///
    /// # Errors
    /// The memory is none, or not this voter's.
    pub fn new(voters: Voters, data: Option<&[u8]>) -> Result<Voter, VoterError> {
        let rank = voters.rank();
        let id = Voters::id(voters.me());
        let log = match data {
            Some(data) => Log::decode(data, voters)?,
            None => Log::new(voters),
        };
        let election_tick = ELECTION_TICKS + rank * ELECTION_STEP;
        let config = Config {
            id,
            election_tick,
            min_election_tick: election_tick,
            max_election_tick: election_tick + 1,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: log.view_index(),
            max_size_per_msg: MESSAGE_BYTES,
            max_uncommitted_size: UNCOMMITTED_BYTES,
            pre_vote: true,
            ..Config::default()
        };
        let raft = RawNode::new(&config, log, &Logger::root(slog::Discard, slog::o!()))?;
        let retry_ticks = RETRY_TICKS + rank as u64 * RETRY_STEP;
        Ok(Voter {
            raft,
            pending: Default::default(),
            last_election: None,
            ticks: 0,
            retry_ticks,
            last_seen: BTreeMap::new(),
        })
    }

    /// What this voter remembers, as it would be saved.
    #[must_use]
    pub fn encode_state(&self) -> Vec<u8> {
        self.raft.store().encode()
    }

    /// The newest view of a group (below [`MAX_GROUPS`]) that this voter knows to be decided.
    #[must_use]
    pub fn view(&self, group: u8) -> &View {
        self.raft.store().view(group)
    }

    /// Whether it remembers anything of a group other than the first.
    pub(crate) fn has_groups(&self) -> bool {
        self.raft.store().has_groups()
    }

    #[must_use]
    pub fn raft_status(&self) -> RaftStatus {
        let raft = &self.raft.raft;
        RaftStatus {
            role: match raft.state {
                StateRole::Leader => Role::Leader,
                StateRole::Follower => Role::Follower,
                StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            },
            leader: self.raft.store().voters().name_of(raft.leader_id),
            term: raft.term,
            commit: raft.raft_log.committed,
        }
    }

    /// Ten milliseconds have passed.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.raft.tick();
        if self.ticks.is_multiple_of(TRANSFER_TICKS) {
            self.transfer_leadership();
        }
        self.drive_pending();
    }

    /// Takes a message that voter `from` sent. What cannot be right is dropped.
    pub fn receive(&mut self, from: NodeName, bytes: &[u8]) {
        let Ok(message) = Message::parse_from_bytes(bytes) else { return };
        if self.is_plausible(from, &message) {
            self.last_seen.insert(from, self.ticks);
            // A late or early message is no error: Raft retransmits.
            let _ignored = self.raft.step(message);
            self.drive_pending();
        }
    }

    fn is_plausible(&self, from: NodeName, message: &Message) -> bool {
        use MessageType::{
            MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse, MsgPropose,
            MsgRequestPreVote, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse,
            MsgSnapshot, MsgTimeoutNow,
        };
        let known = matches!(
            message.get_msg_type(),
            MsgAppend
                | MsgAppendResponse
                | MsgHeartbeat
                | MsgHeartbeatResponse
                | MsgPropose
                | MsgRequestPreVote
                | MsgRequestPreVoteResponse
                | MsgRequestVote
                | MsgRequestVoteResponse
                | MsgSnapshot
                | MsgTimeoutNow
        );
        let log = &self.raft.raft.raft_log;
        // A commit index beyond this log means that this voter has lost its state. It must not rejoin without it.
        let beyond = message.get_msg_type() == MsgHeartbeat && message.commit > log.last_index();
        let empty = message.get_msg_type() == MsgPropose && message.entries.is_empty();
        let addressed = message.to == self.raft.raft.id && message.from == Voters::id(from);
        known && addressed && !beyond && !empty
    }

    /// The own node asks for a change. It is pursued until a view of its epoch is decided, this
    /// one or another.
    pub fn propose(&mut self, group: u8, change: Change) {
        let log = self.raft.store();
        let is_contender = |node: &NodeName| {
            log.has_groups() && !is_presumed_failed(*node, log.view(group), &change.next)
        };
        let contenders = log.voters().nodes_before().filter(is_contender).count() as u64;
        let next_at = self.ticks + contenders * STAGGER_TICKS;
        let (proposed_in, forwarded, fresh) = (None, false, true);
        self.pending[usize::from(group)] =
            Some(PendingChange { change, proposed_in, next_at, forwarded, fresh });
        self.drive_pending();
    }

    fn drive_pending(&mut self) {
        (0..MAX_GROUPS as u8).for_each(|group| self.drive_group(group));
    }

    fn drive_group(&mut self, group: u8) {
        let (raft, log) = (&self.raft.raft, self.raft.store());
        let pending = &mut self.pending[usize::from(group)];
        pending.take_if(|pending| log.view(group).epoch >= pending.change.next.epoch);
        let Some(pending) = pending else { return };
        let entry = || entry_data(group, &pending.change.next);
        let term = raft.term;
        let is_new_term = pending.proposed_in != Some(term);
        if raft.state == StateRole::Leader {
            if is_new_term {
                let proposed = self.raft.propose(Vec::new(), entry());
                pending.proposed_in = proposed.is_ok().then_some(term);
            }
            return;
        }
        let leader = log.voters().name_of(raft.leader_id);
        let leader = leader
            .filter(|leader| !is_presumed_failed(*leader, log.view(group), &pending.change.next));
        let is_untried = leader.is_some() && is_new_term && (group > 0 || log.has_groups());
        if self.ticks < pending.next_at && !is_untried {
            return;
        }
        let is_preferred = leader.is_some() && leader == log.voters().preferred_leader(log.views());
        pending.forwarded = (is_untried || is_preferred && !pending.forwarded)
            && self.raft.propose(Vec::new(), entry()).is_ok();
        pending.next_at = self.ticks + self.retry_ticks;
        let fresh = std::mem::take(&mut pending.fresh);
        // A second election would end the one that runs for another group.
        let in_progress =
            |(other, started)| other != group && self.ticks < started + self.retry_ticks;
        if pending.forwarded {
            pending.proposed_in = Some(term);
        } else if !self.last_election.is_some_and(in_progress) {
            self.last_election = Some((group, self.ticks));
            self.start_election(fresh);
        }
    }

    /// Transfers leadership to the preferred leader, once that is able.
    fn transfer_leadership(&mut self) {
        let log = self.raft.store();
        let Some(preferred) = log.voters().preferred_leader(log.views()) else { return };
        let (id, raft) = (Voters::id(preferred), &self.raft.raft);
        let is_leader = raft.state == StateRole::Leader && raft.id != id;
        let reachable =
            self.last_seen.get(&preferred).is_some_and(|seen| self.ticks - seen <= RECENT_TICKS);
        let last = raft.raft_log.last_index();
        let caught_up = raft.prs().get(id).is_some_and(|progress| progress.matched == last);
        if is_leader && reachable && caught_up && self.pending.iter().all(Option::is_none) {
            self.raft.transfer_leader(id);
        }
    }

    /// Starts an election. Early attempts skip the pre-vote to save a round trip. Later ones must not, or they would
    /// keep deposing a working leader.
    fn start_election(&mut self, skip_pre_vote: bool) {
        let id = self.raft.raft.id;
        let _ignored = if skip_pre_vote && self.raft.raft.state == StateRole::Follower {
            // As if the leader had asked for it.
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgTimeoutNow);
            (message.from, message.to, message.term) = (id, id, self.raft.raft.term);
            self.raft.step(message)
        } else {
            self.raft.campaign()
        };
    }

    /// Does what is due: saves what must not be forgotten, then sends what depends on it.
    ///
    /// # Errors
    /// The disk failed. The voter must not be used any more.
    pub fn process_ready(
        &mut self,
        disk: &mut impl Disk,
        send: &mut impl FnMut(NodeName, &[u8]),
    ) -> Result<(), VoterError> {
        while self.raft.has_ready() {
            let mut ready = self.raft.ready();
            self.send(ready.take_messages(), send);
            if !ready.snapshot().is_empty() {
                self.raft.mut_store().restore(ready.snapshot())?;
            }
            let committed = ready.take_committed_entries();
            let log = self.raft.mut_store();
            log.append(ready.entries());
            if let Some(hard_state) = ready.hs() {
                log.hard_state = hard_state.clone();
            }
            committed.iter().for_each(|entry| log.apply(entry));
            if ready.must_sync() || !ready.snapshot().is_empty() {
                disk.save(&log.encode())?;
            }
            self.send(ready.take_persisted_messages(), send);
            let mut light = self.raft.advance(ready);
            let log = self.raft.mut_store();
            if let Some(commit) = light.commit_index() {
                log.hard_state.commit = commit;
            }
            light.take_committed_entries().iter().for_each(|entry| log.apply(entry));
            self.send(light.take_messages(), send);
            self.raft.advance_apply();
            self.drive_pending();
        }
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>, send: &mut impl FnMut(NodeName, &[u8])) {
        for message in messages {
            let Some(to) = self.raft.store().voters().name_of(message.to) else { continue };
            if let Ok(bytes) = message.write_to_bytes() {
                send(to, &bytes);
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                // If it is lost the next heartbeat shows it.
                self.raft.report_snapshot(message.to, SnapshotStatus::Finish);
            }
        }
    }
}

/// Whether the change takes `node` to be gone: a primary that is replaced, or a backup that its primary removes. A
/// backup that a new primary leaves out may well be alive.
fn is_presumed_failed(node: NodeName, view: &View, next: &View) -> bool {
    let contains = |view: &View| view.in_sync.iter().any(|other| other.name == node);
    let primary = view.primary_name();
    contains(view) && !contains(next) && (primary == next.primary_name() || primary == Some(node))
}

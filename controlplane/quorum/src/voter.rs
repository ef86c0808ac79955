//! A Raft voter that replicates views and drives the changes proposed by its local node.
//!
//! A committed change takes effect only if its epoch directly follows that of the decided view. This implements
//! compare-and-set, and all voters reach the same result.
//!
//! The preferred leader is the witness or, without one, a node that is not the primary. A change then takes two round
//! trips and one parallel write on two disks, even if the primary has failed. If no leader is known, or the leader is
//! the backup that a primary is removing, the proposing node starts an election immediately. It does not wait for
//! Raft's election timeout, because its failure detector has already identified the failed node.
//!
//! All groups share the log, and each may have a pending change. Several nodes may then propose changes at the same
//! time, so they use any leader that has not failed instead of deposing each other.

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

const HEARTBEAT_TICKS: usize = 10;
/// The base election timeout. Each voter adds a different offset, so that split votes do not repeat.
const ELECTION_TICKS: usize = 50;
const ELECTION_STEP: usize = 15;
/// The base delay before a voter with a pending change starts another election.
const RETRY_TICKS: u64 = 4;
const RETRY_STEP: u64 = 3;
/// Delay between the elections of different voters. With groups, all survivors would otherwise campaign simultaneously
/// and split the vote.
const STAGGER_TICKS: u64 = 2;
/// Interval between attempts to transfer leadership to the preferred leader, which must have been seen within
/// `RECENT_TICKS`.
const TRANSFER_TICKS: u64 = 100;
const RECENT_TICKS: u64 = 15;
/// Maximum size of the entries in one message, in bytes. The first entry is always included.
const MESSAGE_BYTES: u64 = 600;
/// Maximum size of the uncommitted entries on a leader, in bytes.
const UNCOMMITTED_BYTES: u64 = 8 * 1024;

/// Durable storage for a voter's state.
pub trait Disk {
    /// Replaces the saved state with `data`, and returns once the write is durable.
    ///
    /// # Errors
    /// After an error, the write may or may not have taken effect, and the voter must stop voting.
    fn save(&mut self, data: &[u8]) -> std::io::Result<()>;
}

#[derive(Debug, Error)]
pub enum VoterError {
    #[error("cannot load the register state: {0}")]
    Log(#[from] LogError),
    #[error("cannot save the register state, so this voter has stopped voting: {0}")]
    Disk(#[from] std::io::Error),
    #[error("Raft error in the register: {0}")]
    Raft(#[from] raft::Error),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Follower,
    Candidate,
    Leader,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub role: Role,
    pub leader: Option<NodeName>,
    pub term: u64,
    pub commit: u64,
}

/// A Raft voter. The caller must call [`Voter::tick`] every 10 ms.
pub struct Voter {
    raft: RawNode<Log>,
    pending: [Option<PendingChange>; MAX_GROUPS],
    /// The group and tick of the last election that this voter started.
    last_election: Option<(u8, u64)>,
    ticks: u64,
    retry_ticks: u64,
    /// The tick at which each other voter was last seen.
    last_seen: BTreeMap<NodeName, u64>,
}

/// An undecided change proposed by the local node.
struct PendingChange {
    change: Change,
    /// The term in which the change was last submitted to a leader, which may be this voter.
    proposed_in: Option<u64>,
    /// The tick of the next attempt.
    next_at: u64,
    /// Whether the last attempt forwarded the change to the leader.
    forwarded: bool,
    /// Whether no attempt has been made yet.
    fresh: bool,
}

impl fmt::Debug for Voter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Voter").field("raft_status", &self.raft_status()).finish_non_exhaustive()
    }
}

impl Voter {
    /// Creates a voter from its saved state, or from `None` if it has never voted.
    ///
    /// # Errors
    /// Returns an error if the saved state is invalid or belongs to another voter.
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

    #[must_use]
    pub fn encode_state(&self) -> Vec<u8> {
        self.raft.store().encode()
    }

    /// Returns the latest view of `group` that this voter knows to be decided. `group` must be less than
    /// [`MAX_GROUPS`].
    #[must_use]
    pub fn view(&self, group: u8) -> &View {
        self.raft.store().view(group)
    }

    /// Returns whether the log contains data for any group other than the first.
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

    /// Advances the clock by 10 ms.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.raft.tick();
        if self.ticks.is_multiple_of(TRANSFER_TICKS) {
            self.transfer_leadership();
        }
        self.drive_pending();
    }

    /// Handles a message from voter `from`. Invalid messages are dropped.
    pub fn receive(&mut self, from: NodeName, bytes: &[u8]) {
        let Ok(message) = Message::parse_from_bytes(bytes) else { return };
        if self.is_plausible(from, &message) {
            self.last_seen.insert(from, self.ticks);
            // An early or late message is not an error, because Raft retransmits.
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
        // A commit index beyond the local log means that this voter has lost its state, so it must not rejoin.
        let beyond = message.get_msg_type() == MsgHeartbeat && message.commit > log.last_index();
        let empty = message.get_msg_type() == MsgPropose && message.entries.is_empty();
        let addressed = message.to == self.raft.raft.id && message.from == Voters::id(from);
        known && addressed && !beyond && !empty
    }

    /// Proposes a change on behalf of the local node. The change is retried until any view with its epoch is decided.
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
        // A second election would abort the one that is in progress for another group.
        let in_progress =
            |(other, started)| other != group && self.ticks < started + self.retry_ticks;
        if pending.forwarded {
            pending.proposed_in = Some(term);
        } else if !self.last_election.is_some_and(in_progress) {
            self.last_election = Some((group, self.ticks));
            self.start_election(fresh);
        }
    }

    /// Transfers leadership to the preferred leader once it is reachable and has caught up.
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

    /// Starts an election. The first attempt skips the pre-vote to save a round trip. Later attempts must not, or they
    /// would keep deposing a healthy leader.
    fn start_election(&mut self, skip_pre_vote: bool) {
        let id = self.raft.raft.id;
        let _ignored = if skip_pre_vote && self.raft.raft.state == StateRole::Follower {
            // Simulate a leadership transfer, which bypasses the pre-vote.
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgTimeoutNow);
            (message.from, message.to, message.term) = (id, id, self.raft.raft.term);
            self.raft.step(message)
        } else {
            self.raft.campaign()
        };
    }

    /// Processes pending Raft output: persists the state, then sends the messages that depend on it.
    ///
    /// # Errors
    /// Returns an error if the disk write fails. The voter must not be used afterward.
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
                // If the snapshot is lost, the next heartbeat reveals that.
                self.raft.report_snapshot(message.to, SnapshotStatus::Finish);
            }
        }
    }
}

/// Returns whether the change presumes that `node` has failed: it is a primary being replaced, or a backup being
/// removed by its primary. A backup that a new primary excludes may still be alive.
fn is_presumed_failed(node: NodeName, view: &View, next: &View) -> bool {
    let contains = |view: &View| view.in_sync.iter().any(|other| other.name == node);
    let primary = view.primary_name();
    contains(view) && !contains(next) && (primary == next.primary_name() || primary == Some(node))
}

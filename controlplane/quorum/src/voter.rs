//! A Raft voter that replicates views and drives the changes proposed by its local node.
//!
//! A committed change takes effect only if its epoch directly follows that of the decided view. This implements
//! compare-and-set, and all voters reach the same result.
//!
//! The preferred leader is the witness or, without one, a node that is not the primary. A change then takes two round
//! trips and one parallel write on two disks, even if the primary has failed. If no leader is known, or the leader is
//! the backup that a primary is removing, the proposing node starts an election immediately. It does not wait for
//! Raft's election timeout, because its failure detector has already identified the failed node. A change that
//! excludes a node needs [one more round trip](crate::round_trip).
//!
//! All groups share the log, and each may have a pending change. Several nodes may then propose changes at the same
//! time, so they use any leader that has not failed instead of deposing each other.

use std::fmt;

use contract::MAX_GROUPS;
use controlplane::register::{
    Change, Health, Holder, QuorumChannels, QuorumRegister, Usage, thread::publish,
};
use controlplane::{NodeName, View};
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};
use slog::Logger;
use thiserror::Error;

use crate::log::{self, Log, LogError, entry_data};
use crate::membership::{Membership, PeerState};
use crate::recovery::{Obstacle, Recovery};
use crate::roster::derive_id;
use crate::round_trip::RoundTrip;
use crate::voters::Voters;

const HEARTBEAT_TICKS: usize = 10;
/// The base election timeout. Each voter adds a different offset, so that split votes do not repeat.
const ELECTION_TICKS: usize = 50;
const ELECTION_STEP: usize = 15;
/// The base delay before a voter with a pending change starts another election.
const RETRY_TICKS: u64 = 4;
const RETRY_STEP: u64 = 3;
/// The time for which a change is only forwarded, while the preferred leader keeps sending. Behind a full NIC, a round
/// trip takes longer than an attempt, so that each election would abort the previous one.
const PATIENCE_TICKS: u64 = 100;
const RESPONSIVE_TICKS: u64 = 25;
/// Delay between the elections of different voters. With groups, all survivors would otherwise campaign simultaneously
/// and split the vote.
const STAGGER_TICKS: u64 = 2;
/// Interval between attempts to transfer leadership to the preferred leader, which must have been seen within
/// `RECENT_TICKS`.
const TRANSFER_TICKS: u64 = 100;
const RECENT_TICKS: u64 = 15;
/// An idle voter saves its state at this interval, so that a failed disk is found before a takeover needs it.
const SAVE_TICKS: u64 = 500;
const SAVE_RETRY_TICKS: u64 = 100;
/// Maximum size of the entries in one message, in bytes. The first entry is always included.
const MESSAGE_BYTES: u64 = 600;
/// Maximum size of the uncommitted entries on a leader, in bytes.
const UNCOMMITTED_BYTES: u64 = 8 * 1024;

/// Durable storage for a voter's state.
pub trait Disk {
    /// Replaces the saved state with `data`, and returns once the write is durable.
    ///
    /// # Errors
    /// After an error, the write may or may not have taken effect, and the voter stops voting until one succeeds.
    fn save(&mut self, data: &[u8]) -> std::io::Result<()>;
}

#[derive(Debug, Error)]
pub enum VoterError {
    #[error("cannot load the register state: {0}")]
    Log(#[from] LogError),
    #[error(
        "cannot save the register state, so this voter has stopped voting until its disk works again: {0}"
    )]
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
    pub id: u64,
    /// Whether the register counts this voter's votes.
    pub is_member: bool,
    /// The format version in which the state is saved.
    pub state_version: u16,
}

/// A Raft voter. The caller must call [`Voter::tick`] every 10 ms.
pub struct Voter {
    raft: RawNode<Log>,
    pending: [Option<PendingChange>; MAX_GROUPS],
    /// The group and tick of the last election that this voter started.
    last_election: Option<(u8, u64)>,
    retry_ticks: u64,
    membership: Membership,
    recovery: Recovery,
    /// The ID that this voter takes if its state turns out to be outdated.
    spare_id: u64,
    is_outdated: bool,
    has_ticked: bool,
    next_save: u64,
}

/// An undecided change proposed by the local node.
struct PendingChange {
    change: Change,
    /// The test that must pass before the first attempt.
    round_trip: Option<RoundTrip>,
    /// The term in which the change was last submitted to a leader, which may be this voter.
    proposed_in: Option<u64>,
    /// The tick at which the node made the proposal.
    began_at: u64,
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
    /// Creates a voter from its saved state. Without one, the voter is blank, and the caller must save
    /// [its state](Self::encode_state) before it uses the voter. `random` must differ in each call.
    ///
    /// # Errors
    /// Returns an error if the saved state is invalid or belongs to another voter.
    pub fn new(voters: Voters, data: Option<&[u8]>, random: u64) -> Result<Voter, VoterError> {
        let retry_ticks = RETRY_TICKS + voters.rank() as u64 * RETRY_STEP;
        let (membership, id) = (Membership::new(voters.others()), derive_id(&random.to_le_bytes()));
        let log = match data {
            Some(data) => Log::decode(data, voters)?,
            None => Log::blank(voters, id),
        };
        Ok(Voter {
            raft: start_raft(log)?,
            pending: Default::default(),
            last_election: None,
            retry_ticks,
            membership,
            recovery: Recovery::default(),
            spare_id: derive_id(&id.to_le_bytes()),
            is_outdated: false,
            has_ticked: false,
            next_save: SAVE_TICKS,
        })
    }

    /// Records an operator's declaration that the register is new, so that a majority of the voters may create it.
    pub fn declare_new(&mut self) {
        self.membership.init = true;
    }

    #[must_use]
    pub fn health(&self) -> Health {
        self.membership.health(self.raft.store())
    }

    /// Returns what an operator must resolve before the voters can replace a register that has lost its majority.
    #[must_use]
    pub fn obstacle(&self) -> Option<Obstacle> {
        self.recovery.obstacle()
    }

    /// # Panics
    /// Panics if `name` is not one of the other voters.
    #[must_use]
    pub fn peer_state(&self, name: NodeName) -> PeerState {
        self.membership.state_of(self.raft.store(), name)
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

    /// Creates the interface between this voter and the local member of `group`.
    #[must_use]
    pub fn register(&self, group: u8) -> (QuorumRegister, QuorumChannels) {
        let (mut register, channels) = QuorumRegister::new(self.view(group).clone());
        let log = self.raft.store();
        if log.accepts_any_epoch(group) && log.voters().is_pair_with_witness() {
            register.mark_new(self.membership.init);
        }
        (register, channels)
    }

    /// Passes the decided views and the health of the register to the member of each group.
    pub fn publish(&self, channels: &[QuorumChannels]) {
        for (group, channels) in (0..).zip(channels) {
            publish(&channels.views, self.view(group));
            channels.set_health(self.health());
            channels.note_iteration();
        }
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
            leader: self.raft.store().roster().name_of(raft.leader_id),
            term: raft.term,
            commit: raft.raft_log.committed,
            id: raft.id,
            is_member: self.raft.store().is_member(),
            state_version: log::VERSION,
        }
    }

    /// Advances the clock by 10 ms. `usage` has the report of each group's member, and is empty on a witness.
    pub fn tick(&mut self, usage: &[Usage]) {
        self.membership.ticks += 1;
        self.has_ticked = true;

        let log = self.raft.store();
        self.membership.summarize(log, usage);
        self.membership.with_census(log, |census| self.recovery.tick(census));
        self.is_outdated |= self.recovery.must_discard() && !log.roster().is_blank();

        if self.membership.has_failed_disk {
            return;
        }
        self.raft.tick();
        if self.membership.ticks.is_multiple_of(TRANSFER_TICKS) {
            self.transfer_leadership();
        }
        self.drive_pending();
    }

    /// Handles a message from voter `from`, which must have been sent after this voter started. Invalid messages are
    /// dropped.
    pub fn receive(&mut self, from: NodeName, bytes: &[u8]) {
        let Some((sender, bytes)) = self.membership.receive(self.raft.store(), from, bytes) else {
            return;
        };
        let message = Message::parse_from_bytes(bytes).ok();
        let is_accepted = |message: &Message| {
            !self.membership.has_failed_disk && self.is_plausible(sender, message)
        };
        let Some(message) = message.filter(is_accepted) else { return };

        if RoundTrip::is_reply(&message) {
            let tests =
                self.pending.iter_mut().flatten().filter_map(|pending| pending.round_trip.as_mut());
            tests.for_each(|test| test.record(&message));
            return self.drive_pending();
        }

        // A leader reports only commits that this voter has confirmed, so the state may be a restored backup.
        let lacks_commit = message.get_msg_type() == MessageType::MsgHeartbeat
            && message.commit > self.raft.raft.raft_log.last_index();
        if lacks_commit {
            // If a restored majority already serves, that leader must discard its state instead.
            let is_in_use = self.membership.summary.holder == Holder::ThisNode
                && self.recovery.was_recently_shared();
            self.is_outdated |= !is_in_use;
        } else if !self.is_outdated {
            // An early or late message is not an error, because Raft retransmits.
            let _ignored = self.raft.step(message);
            self.drive_pending();
        }
    }

    fn is_plausible(&self, sender: u64, message: &Message) -> bool {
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
        let empty = message.get_msg_type() == MsgPropose && message.entries.is_empty();
        let addressed = message.to == self.raft.raft.id && message.from == sender;
        // A follower confirms its own commit index, which may exceed the log of a restored leader.
        let confirms_too_much = message.get_msg_type() == MsgAppendResponse
            && message.index > self.raft.raft.raft_log.last_index();
        known && addressed && !empty && !confirms_too_much
    }

    /// Proposes a change on behalf of the local node. The change is retried until any view with its epoch is decided.
    pub fn propose(&mut self, group: u8, change: Change) {
        let log = self.raft.store();
        let is_contender = |node: &NodeName| {
            log.has_groups() && !is_presumed_failed(*node, log.view(group), &change.next)
        };
        let contenders = log.voters().nodes_before().filter(is_contender).count() as u64;
        let next_at = self.membership.ticks + contenders * STAGGER_TICKS;

        let excludes_a_node = change.excludes_a_node_of(log.view(group));
        let round_trip = excludes_a_node.then(|| RoundTrip::new(self.membership.ticks));

        self.pending[usize::from(group)] = Some(PendingChange {
            change,
            round_trip,
            proposed_in: None,
            began_at: self.membership.ticks,
            next_at,
            forwarded: false,
            fresh: true,
        });
        self.drive_pending();
    }

    fn drive_pending(&mut self) {
        (0..MAX_GROUPS as u8).for_each(|group| self.drive_group(group));
    }

    /// Advances the pending change of `group`. A leader appends it to the log. Any other voter
    /// forwards it to the leader, or starts an election.
    fn drive_group(&mut self, group: u8) {
        let raft = &self.raft.raft;
        let log = self.raft.store();

        // A change ends once any view with its epoch is decided, even a competing one.
        let pending = &mut self.pending[usize::from(group)];
        pending.take_if(|pending| log.view(group).epoch >= pending.change.next.epoch);
        let Some(pending) = pending else { return };

        // Raft would let a voter without a roster elect itself.
        if !log.is_member() || self.membership.has_failed_disk {
            return;
        }

        pending.round_trip.take_if(|test| test.has_passed(log.roster().ids.len()));
        if pending.round_trip.is_some() {
            return;
        }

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

        // With groups, any live leader is tried once per term, and without delay, so that several
        // proposers do not depose each other.
        let leader = log.roster().name_of(raft.leader_id);
        let leader = leader
            .filter(|leader| !is_presumed_failed(*leader, log.view(group), &pending.change.next));
        let has_groups = group > 0 || log.has_groups();
        let is_untried = leader.is_some() && is_new_term && has_groups;
        if self.membership.ticks < pending.next_at && !is_untried {
            return;
        }

        // Even the preferred leader may have failed, so it gets only every other attempt, unless it is merely slow.
        let is_slow = self.membership.ticks < pending.began_at + PATIENCE_TICKS
            && leader.is_some_and(|name| self.membership.was_seen_within(name, RESPONSIVE_TICKS));
        let is_preferred = leader.is_some() && leader == log.voters().preferred_leader(log.views());
        let should_forward = is_untried || (is_preferred && (is_slow || !pending.forwarded));
        pending.forwarded = should_forward && self.raft.propose(Vec::new(), entry()).is_ok();
        pending.next_at = self.membership.ticks + self.retry_ticks;
        let is_first_attempt = std::mem::take(&mut pending.fresh);
        if pending.forwarded {
            pending.proposed_in = Some(term);
            return;
        }

        // A second election would abort the one that is in progress for another group.
        let is_electing = self.last_election.is_some_and(|(other, started)| {
            other != group && self.membership.ticks < started + self.retry_ticks
        });
        if !is_electing {
            self.last_election = Some((group, self.membership.ticks));
            self.start_election(is_first_attempt);
        }
    }

    /// Transfers leadership to the preferred leader once it is reachable and has caught up.
    fn transfer_leadership(&mut self) {
        let log = self.raft.store();
        let Some(preferred) = log.voters().preferred_leader(log.views()) else { return };
        let (Some(id), raft) = (log.roster().id_of(preferred), &self.raft.raft) else { return };
        let is_leader = raft.state == StateRole::Leader && raft.id != id;
        let reachable = self.membership.was_seen_within(preferred, RECENT_TICKS);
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
    /// After [`VoterError::Disk`], the voter takes no part in Raft until a later write succeeds. After any other error,
    /// it must not be used.
    pub fn process_ready(
        &mut self,
        disk: &mut impl Disk,
        send: &mut impl FnMut(NodeName, &[u8]),
    ) -> Result<(), VoterError> {
        let result = self.try_process_ready(disk, send);
        if let Err(VoterError::Disk(_)) = result {
            // Continue as after a crash that followed the write. Nothing is sent until the write has been repeated.
            let log = self.raft.store();
            self.raft = start_raft(Log::decode(&log.encode(), log.voters().clone())?)?;
            self.membership.has_failed_disk = true;
            self.next_save = self.membership.ticks + SAVE_RETRY_TICKS;
            self.pending.iter_mut().flatten().for_each(|pending| pending.proposed_in = None);
        }
        result
    }

    fn try_process_ready(
        &mut self,
        disk: &mut impl Disk,
        send: &mut impl FnMut(NodeName, &[u8]),
    ) -> Result<(), VoterError> {
        if std::mem::take(&mut self.has_ticked) {
            self.test_disk_if_due(disk)?;
            if !self.membership.has_failed_disk {
                self.update_membership(disk)?;
            }
            self.membership.announce(self.raft.store(), send);
        }

        self.send_probes(send);
        while !self.membership.has_failed_disk && self.raft.has_ready() {
            self.process_one_ready(disk, send)?;
            self.drive_pending();
        }
        Ok(())
    }

    fn send_probes(&mut self, send: &mut impl FnMut(NodeName, &[u8])) {
        let log = self.raft.store();
        let mut probes = Vec::new();
        for test in
            self.pending.iter_mut().flatten().filter_map(|pending| pending.round_trip.as_mut())
        {
            let others = log.roster().ids.values().copied().filter(|id| *id != log.id());
            probes.extend(test.take_probes(self.membership.ticks, log.id(), others));
        }
        self.send(probes, send);
    }

    /// Saves the state periodically, to detect that the disk has failed or recovered.
    fn test_disk_if_due(&mut self, disk: &mut impl Disk) -> Result<(), VoterError> {
        let is_due = self.membership.ticks >= self.next_save;
        let is_busy = self.pending.iter().any(Option::is_some) || self.raft.has_ready();

        // The write would delay a busy voter, but one with a failed disk cannot proceed without it.
        if is_due && (self.membership.has_failed_disk || !is_busy) {
            disk.save(&self.encode_state())?;
            self.membership.has_failed_disk = false;
            self.next_save = self.membership.ticks + SAVE_TICKS;
        }
        Ok(())
    }

    /// Stores one batch of Raft's output, sends its messages and applies its committed entries.
    fn process_one_ready(
        &mut self,
        disk: &mut impl Disk,
        send: &mut impl FnMut(NodeName, &[u8]),
    ) -> Result<(), VoterError> {
        let mut ready = self.raft.ready();
        let log = self.raft.mut_store();
        if !ready.snapshot().is_empty() {
            log.restore(ready.snapshot())?;
        }
        log.append(ready.entries());
        if let Some(hard_state) = ready.hs() {
            log.hard_state = hard_state.clone();
        }

        // Messages that do not depend on the write precede it, so that voters write in parallel.
        self.send(ready.take_messages(), send);
        if ready.must_sync() || !ready.snapshot().is_empty() {
            disk.save(&self.encode_state())?;
        }
        self.send(ready.take_persisted_messages(), send);

        // The completed write may commit further entries.
        let mut committed = ready.take_committed_entries();
        let mut light = self.raft.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.raft.mut_store().hard_state.commit = commit;
        }
        self.send(light.take_messages(), send);
        committed.extend(light.take_committed_entries());

        for entry in &committed {
            self.apply(entry, disk)?;
        }
        self.raft.advance_apply();
        Ok(())
    }

    fn update_membership(&mut self, disk: &mut impl Disk) -> Result<(), VoterError> {
        let (raft, log) = (&self.raft.raft, self.raft.store());
        if std::mem::take(&mut self.is_outdated) {
            self.replace_state(Log::blank(log.voters().clone(), self.spare_id), disk)?;
            self.spare_id = derive_id(&self.spare_id.to_le_bytes());
        } else if let Some(first) = self.membership.new_register(log) {
            self.replace_state(first, disk)?;
            self.start_election(true);
        } else if raft.state == StateRole::Leader
            && !raft.has_pending_conf()
            // Single steps are safe only once the leader has committed an entry of its own term.
            && raft.commit_to_current_term()
            // Otherwise, the voters could discard their states and readmit each other in turn.
            && !self.recovery.expects_to_discard()
            && let Some(step) = self.membership.next_step(log)
        {
            let _retried = self.raft.propose_conf_change(Vec::new(), step);
        }
        Ok(())
    }

    fn replace_state(&mut self, log: Log, disk: &mut impl Disk) -> Result<(), VoterError> {
        disk.save(&log.encode())?;
        self.raft = start_raft(log)?;
        self.pending.iter_mut().flatten().for_each(|pending| pending.proposed_in = None);
        Ok(())
    }

    fn apply(&mut self, entry: &Entry, disk: &mut impl Disk) -> Result<(), VoterError> {
        let Some(step) = self.raft.mut_store().apply(entry)? else { return Ok(()) };
        disk.save(&self.encode_state())?;
        self.raft.apply_conf_change(&step)?;
        if !self.raft.store().is_member() {
            // A removed leader would otherwise keep its role, but refuse all proposals.
            self.raft.raft.become_follower(self.raft.raft.term, raft::INVALID_ID);
        }
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>, send: &mut impl FnMut(NodeName, &[u8])) {
        for message in messages {
            let log = self.raft.store();
            let to = log.roster().name_of(message.to).or(self.membership.name_of(message.to));
            let Some(to) = to else { continue };
            let mut bytes = self.membership.announcement(log, to).encode();
            if message.write_to_vec(&mut bytes).is_ok() {
                send(to, &bytes);
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                // If the snapshot is lost, the next heartbeat reveals that.
                self.raft.report_snapshot(message.to, SnapshotStatus::Finish);
            }
        }
    }
}

fn start_raft(log: Log) -> raft::Result<RawNode<Log>> {
    let election_tick = ELECTION_TICKS + log.voters().rank() * ELECTION_STEP;
    let config = Config {
        id: log.id(),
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
    RawNode::new(&config, log, &Logger::root(slog::Discard, slog::o!()))
}

/// Returns whether the change presumes that `node` has failed: it is a primary being replaced, or a backup being
/// removed by its primary. A backup that a new primary excludes may still be alive.
fn is_presumed_failed(node: NodeName, view: &View, next: &View) -> bool {
    let contains = |view: &View| view.in_sync.iter().any(|other| other.name == node);
    let primary = view.primary_name();
    contains(view) && !contains(next) && (primary == next.primary_name() || primary == Some(node))
}

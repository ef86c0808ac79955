//! The primary's side: a log for each other node, up to three, and what all of them have confirmed.
//!
//! Each log has its own session, so a node that comes or goes does not disturb the others. A log is
//! identified by the epoch in which it began and the runs of both nodes; later changes of the
//! in-sync set do not restart it. An input is encoded once and appended to each log that packets
//! wait for, and to that of a joining node which already has the shard. The log with the least room
//! decides when the worker stops taking input.
//!
//! Batch numbers differ between the logs, so each packet in the gate carries the loop's LSN, and
//! leaves when the logs that it waits for are confirmed up to there. When a log ends, packets no
//! longer wait for it, but still for the others.

use replication::{
    GateMode, GateQueue, Lsn, PeerIndex, PeerLog, RecordKind, Votes, confirmed_by_all,
    held_by_majority,
};

use crate::io::Io;
use crate::nic::Nic;

use super::channel::Channel;
use super::transfer::StateTransfer;
use super::{PeerLogs, WorkerLog, is_same};

/// What a record costs in a batch beside its body, and a digest record as a whole.
const RECORD_BYTES: usize = replication::record::HEADER_BYTES;
const DIGEST_BYTES: usize = RECORD_BYTES + 8;

/// Where a record had no room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overflow {
    /// In a log that is waited for; never if [`room`](WorkerLog::room) was asked before.
    pub required: bool,
    /// In the one by which the shard was given to a node that joins.
    pub joining: bool,
}

impl<P> WorkerLog<P> {
    /// Begins to serve: ends the followed log and starts its own. Returns as [`change`](Self::change) does.
    pub fn begin<N: Nic>(
        &mut self,
        now_us: u64,
        logs: PeerLogs,
        mode: GateMode,
        io: &mut Io<N>,
    ) -> bool {
        self.retire(&mut io.recorder);
        self.transfer = None;
        self.watermarks.position = 0;
        self.change(now_us, logs, mode, io)
    }

    /// Applies changes to the logs, and returns whether there were any. An open gate releases all packets. No packet
    /// waits for a log that has ended, not even those already in the gate.
    pub fn change<N: Nic>(
        &mut self,
        now_us: u64,
        logs: PeerLogs,
        mode: GateMode,
        io: &mut Io<N>,
    ) -> bool {
        let old = self.logs;
        if old == logs && self.gate.mode() == mode {
            return false;
        }
        self.logs = logs;
        self.gate.set_mode(mode);
        for peer in PeerIndex::all() {
            self.change_peer(now_us, peer, old[peer.as_usize()], mode, io);
        }
        true
    }

    fn change_peer<N: Nic>(
        &mut self,
        now_us: u64,
        peer: PeerIndex,
        old: Option<PeerLog>,
        mode: GateMode,
        io: &mut Io<N>,
    ) {
        let log = self.logs[peer.as_usize()];
        let is_unchanged = is_same(old.as_ref(), log.as_ref());
        if !is_unchanged {
            self.retire_peer(peer, io);
        }
        let Some(log) = log else { return };
        if !is_unchanged {
            let channel = self.opener(io, peer, &log).outgoing(io.index);
            self.channels.push(channel);
        }
        let was_transferring = is_unchanged && old.is_some_and(|old| old.carries_state);
        if log.carries_state && !was_transferring {
            let rate = io.node.transfer_bytes_per_second;
            self.transfer = Some(StateTransfer::new(peer, now_us, rate));
        }
        // With an open gate no log counts.
        self.set_required(peer, log.required && mode == GateMode::Confirmed, io);
    }

    /// From here on nothing leaves that this log has not confirmed; or it is not waited for any more.
    fn set_required<N: Nic>(&mut self, peer: PeerIndex, required: bool, io: &mut Io<N>) {
        let WorkerLog { channels, transfer, watermarks, lsn, .. } = self;
        let channel = channels.iter_mut().find(|channel| channel.peer == peer);
        let Some(channel) = channel.filter(|channel| channel.required != required) else { return };
        channel.required = required;
        watermarks.due |= required;
        // With milestones, the node must also know its place in the log. It gets that at the end of this loop.
        let last = if watermarks.enabled { *lsn } else { channel.progress.last_closed() };
        match transfer.as_mut().filter(|transfer| transfer.to == peer) {
            Some(transfer) => transfer.set_required_after(required.then_some(last)),
            // What waits depends on input that this log will never have.
            None if required => {
                self.discard(&mut io.counters, &mut io.recorder);
            }
            None => {}
        }
    }

    fn retire_peer<N: Nic>(&mut self, peer: PeerIndex, io: &mut Io<N>) {
        if self.transfer.as_ref().is_some_and(|transfer| transfer.to == peer) {
            self.transfer = None;
        }
        if let Some(index) = self.channels.iter().position(|channel| channel.peer == peer) {
            self.channels.swap_remove(index).retire(&mut self.idle);
            io.recorder.log_ended(self.group);
        }
    }

    /// Bytes that a loop's record of `body_len` needs in each log, with all that may follow it in the same batch.
    #[inline]
    pub fn space_needed(&self, body_len: usize, shards: usize) -> usize {
        RECORD_BYTES + body_len + DIGEST_BYTES * shards + self.watermarks.reserved_bytes()
    }

    /// The log by which the state is given to a node that joins.
    pub fn joiner(&self) -> Option<(&StateTransfer, &Channel)> {
        let transfer = self.transfer.as_ref()?;
        let channel = self.channels.iter().find(|channel| channel.peer == transfer.to)?;
        Some((transfer, channel))
    }

    /// Bytes that certainly find room in all logs that are waited for; 0 when none is.
    #[inline]
    pub fn free_space(&self) -> usize {
        let required = self.channels.iter().filter(|channel| channel.required);
        required.map(|channel| channel.session.available_bytes()).min().unwrap_or(0)
    }

    /// Whether any log takes records of the shard at `place`.
    #[inline]
    pub fn needs_records(&self, index: usize) -> bool {
        let includes_shard = |transfer: &StateTransfer| transfer.includes(index);
        self.gate.mode() == GateMode::Confirmed
            || self.transfer.as_ref().is_some_and(includes_shard)
    }

    /// Appends a record of the shard at `place` to all logs that are waited for, and to that of a node which
    /// was given the shard.
    #[inline]
    pub fn append(
        &mut self,
        index: usize,
        shard: u16,
        kind: RecordKind,
        parts: &[&[u8]],
    ) -> Overflow {
        let recipient = self.transfer.as_ref().and_then(|transfer| transfer.recipient(index));
        let mut overflow = Overflow::default();
        for channel in &mut self.channels {
            if channel.required {
                overflow.required |= channel.session.append(shard, kind, parts).is_err();
            } else if recipient == Some(channel.peer) {
                overflow.joining |= channel.session.append(shard, kind, parts).is_err();
            }
        }
        overflow
    }

    /// Logs an input of the shard at `place`. False: there is no room for it, and it has to wait. A node that
    /// joins is never waited for: without room in its log the transfer fails.
    #[inline]
    pub fn record(&mut self, index: usize, shard: u16, kind: RecordKind, parts: &[&[u8]]) -> bool {
        let overflow = self.append(index, shard, kind, parts);
        if let (true, Some(transfer)) = (overflow.joining, &mut self.transfer) {
            transfer.fail();
        }
        if !overflow.required && self.gate.mode() == GateMode::Confirmed {
            self.watermarks.step();
        }
        !overflow.required
    }

    /// Closes the batches of this loop; says how many there were.
    pub fn close_batches(&mut self) -> u64 {
        if self.gate.mode() == GateMode::Confirmed {
            self.watermarks.append(&mut self.channels, self.lsn);
        }
        let mut closed = 0;
        for Channel { session, progress, .. } in &mut self.channels {
            if let Some(position) = session.close_batch() {
                progress.confirm(session.confirmed());
                progress.close(position, self.lsn);
                closed += 1;
            }
        }
        if closed > 0 {
            self.lsn = self.lsn.next();
        }
        closed
    }

    /// Up to where all that are waited for hold the log.
    pub fn confirmed_by_all(&self) -> Lsn {
        let required = self.channels.iter().filter(|channel| channel.required);
        confirmed_by_all(required.map(|channel| &channel.progress))
    }

    /// Up to where a majority holds the logs: of the in-sync set, and of the one that it is about to become.
    pub fn confirmed_by_majority(&self) -> Lsn {
        let mut logs = self.logs.iter().flatten();
        if !logs.any(|log| log.votes != Votes::NONE) {
            return self.confirmed_by_all();
        }
        let now = self.held_by(|votes| votes.now);
        now.min(self.held_by(|votes| votes.next))
    }

    fn held_by(&self, votes: impl Fn(Votes) -> bool) -> Lsn {
        let has_vote = |peer: &PeerIndex| {
            let log = self.logs[peer.as_usize()];
            log.is_some_and(|log| votes(log.votes))
        };
        let confirmed = |peer: PeerIndex| {
            let channel = self.channels.iter().find(|channel| channel.peer == peer);
            channel.map_or(Lsn::START, |channel| channel.progress.confirmed())
        };
        held_by_majority(PeerIndex::all().filter(has_vote).map(confirmed))
    }

    /// Whether backups can be left out: a majority of the rest holds all that has left.
    pub fn may_remove_backups(&self) -> bool {
        !self.gate.waits()
            || self.gate.last_released(GateQueue::Majority) <= self.held_by(|votes| votes.next)
    }

    /// A node that begins to count knows its place, and all others have come to that: what is
    /// before it nobody will ask for.
    pub fn all_have_reached(&self, lsn: Lsn) -> bool {
        let mut required = self.channels.iter().filter(|channel| channel.required);
        !self.watermarks.enabled || required.all(|channel| lsn <= channel.progress.confirmed())
    }
}

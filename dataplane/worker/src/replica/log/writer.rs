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
    GateMode, Lane, Lsn, PeerIndex, PeerLog, RecordKind, Votes, confirmed_by_all, held_by_majority,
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
pub(crate) struct Missed {
    /// In a log that is waited for; never if [`room`](WorkerLog::room) was asked before.
    pub counting: bool,
    /// In the one by which the shard was given to a node that joins.
    pub given: bool,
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
        self.milestones.place = 0;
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
            self.change_one(now_us, peer, old[peer.place()], mode, io);
        }
        true
    }

    fn change_one<N: Nic>(
        &mut self,
        now_us: u64,
        peer: PeerIndex,
        old: Option<PeerLog>,
        mode: GateMode,
        io: &mut Io<N>,
    ) {
        let log = self.logs[peer.place()];
        let goes_on = is_same(old.as_ref(), log.as_ref());
        if !goes_on {
            self.retire_one(peer, io);
        }
        let Some(log) = log else { return };
        if !goes_on {
            let channel = self.opening(io, peer, &log).outgoing(io.index);
            self.channels.push(channel);
        }
        let handed_over = goes_on && old.is_some_and(|old| old.carries_state);
        if log.carries_state && !handed_over {
            let rate = io.node.handover_bytes_per_second;
            self.transfer = Some(StateTransfer::new(peer, now_us, rate));
        }
        // With an open gate no log counts.
        self.count(peer, log.counts && mode == GateMode::Confirmed, io);
    }

    /// From here on nothing leaves that this log has not confirmed; or it is not waited for any more.
    fn count<N: Nic>(&mut self, peer: PeerIndex, counts: bool, io: &mut Io<N>) {
        let WorkerLog { channels, transfer, milestones, lsn, .. } = self;
        let channel = channels.iter_mut().find(|channel| channel.peer == peer);
        let Some(channel) = channel.filter(|channel| channel.counts != counts) else { return };
        channel.counts = counts;
        milestones.due |= counts;
        // With milestones, the node must also know its place in the log. It gets that at the end of this loop.
        let last = if milestones.on { *lsn } else { channel.progress.last_closed() };
        match transfer.as_mut().filter(|transfer| transfer.to == peer) {
            Some(transfer) => transfer.count(counts.then_some(last)),
            // What waits depends on input that this log will never have.
            None if counts => {
                self.discard(&mut io.counters, &mut io.recorder);
            }
            None => {}
        }
    }

    fn retire_one<N: Nic>(&mut self, peer: PeerIndex, io: &mut Io<N>) {
        if self.transfer.as_ref().is_some_and(|transfer| transfer.to == peer) {
            self.transfer = None;
        }
        if let Some(place) = self.channels.iter().position(|channel| channel.peer == peer) {
            self.channels.swap_remove(place).retire(&mut self.idle);
            io.recorder.log_ended(self.group);
        }
    }

    /// Bytes that a loop's record of `body_len` needs in each log, with all that may follow it in the same batch.
    #[inline]
    pub fn need(&self, body_len: usize, shards: usize) -> usize {
        RECORD_BYTES + body_len + DIGEST_BYTES * shards + self.milestones.need()
    }

    /// The log by which the state is given to a node that joins.
    pub fn joiner(&self) -> Option<(&StateTransfer, &Channel)> {
        let transfer = self.transfer.as_ref()?;
        let channel = self.channels.iter().find(|channel| channel.peer == transfer.to)?;
        Some((transfer, channel))
    }

    /// Bytes that certainly find room in all logs that are waited for; 0 when none is.
    #[inline]
    pub fn room(&self) -> usize {
        let required = self.channels.iter().filter(|channel| channel.counts);
        required.map(|channel| channel.session.room()).min().unwrap_or(0)
    }

    /// Whether any log takes records of the shard at `place`.
    #[inline]
    pub fn wants(&self, place: usize) -> bool {
        let has = |transfer: &StateTransfer| transfer.has(place);
        self.gate.mode() == GateMode::Confirmed || self.transfer.as_ref().is_some_and(has)
    }

    /// Appends a record of the shard at `place` to all logs that are waited for, and to that of a node which
    /// was given the shard.
    #[inline]
    pub fn append(
        &mut self,
        place: usize,
        shard: u16,
        kind: RecordKind,
        parts: &[&[u8]],
    ) -> Missed {
        let given = self.transfer.as_ref().and_then(|transfer| transfer.takes(place));
        let mut missed = Missed::default();
        for channel in &mut self.channels {
            if channel.counts {
                missed.counting |= channel.session.append(shard, kind, parts).is_err();
            } else if given == Some(channel.peer) {
                missed.given |= channel.session.append(shard, kind, parts).is_err();
            }
        }
        missed
    }

    /// Logs an input of the shard at `place`. False: there is no room for it, and it has to wait. A node that
    /// joins is never waited for: without room in its log the transfer fails.
    #[inline]
    pub fn record(&mut self, place: usize, shard: u16, kind: RecordKind, parts: &[&[u8]]) -> bool {
        let missed = self.append(place, shard, kind, parts);
        if let (true, Some(transfer)) = (missed.given, &mut self.transfer) {
            transfer.fail();
        }
        if !missed.counting && self.gate.mode() == GateMode::Confirmed {
            self.milestones.step();
        }
        !missed.counting
    }

    /// Closes the batches of this loop; says how many there were.
    pub fn close_batches(&mut self) -> u64 {
        if self.gate.mode() == GateMode::Confirmed {
            self.milestones.set(&mut self.channels, self.lsn);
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
        let counting = self.channels.iter().filter(|channel| channel.counts);
        confirmed_by_all(counting.map(|channel| &channel.progress))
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
            let log = self.logs[peer.place()];
            log.is_some_and(|log| votes(log.votes))
        };
        let confirmed = |peer: PeerIndex| {
            let channel = self.channels.iter().find(|channel| channel.peer == peer);
            channel.map_or(Lsn::START, |channel| channel.progress.confirmed())
        };
        held_by_majority(PeerIndex::all().filter(has_vote).map(confirmed))
    }

    /// Whether backups can be left out: a majority of the rest holds all that has left.
    pub fn may_part(&self) -> bool {
        !self.gate.waits() || self.gate.left(Lane::Majority) <= self.held_by(|votes| votes.next)
    }

    /// A node that begins to count knows its place, and all others have come to that: what is
    /// before it nobody will ask for.
    pub fn all_have_come_to(&self, lsn: Lsn) -> bool {
        let mut counting = self.channels.iter().filter(|channel| channel.counts);
        !self.milestones.on || counting.all(|channel| lsn <= channel.progress.confirmed())
    }
}

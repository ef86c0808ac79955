//! The primary's side of the log: one log for each of up to three peers, and their combined confirmations.
//!
//! Each log has its own session, so a node that joins or leaves does not affect the others. A log is identified by the
//! epoch in which it began and by the incarnations of both nodes; later changes to the in-sync set do not restart it. A
//! log is *required* if packets are gated on it. Each input is encoded once and appended to every required log, and to
//! the log of a joining node that already has the shard. The log with the least free space determines when the worker
//! stops accepting input.
//!
//! Batch numbers differ between the logs, so each packet in the gate is tagged with the LSN of its iteration. It is
//! released when the logs that it waits for are confirmed up to that LSN. When a log ends, packets wait only for the
//! remaining logs.

use contract::{GateMode, PeerIndex, PeerLog, Votes};
use engine::shard::MAX_DECISION_BYTES;
use replication::{GateQueue, Loan, Lsn, RecordKind, confirmed_by_all, held_by_majority};

use crate::io::Io;
use crate::nic::{Frame, Nic};
use crate::replica::encoding::TIME_BYTES;
use crate::replica::flood::tap;

use super::channel::Channel;
use super::throttle::Throttle;
use super::transfer::StateTransfer;
use super::{PeerLogs, WorkerLog, is_same};

/// Per-record overhead in a batch, and the total size of a digest record, in bytes.
const RECORD_BYTES: usize = replication::record::HEADER_BYTES;
const DIGEST_BYTES: usize = RECORD_BYTES + 8;
/// The maximum size of the record of decisions that may precede an input.
const DECISIONS_BYTES: usize = RECORD_BYTES + TIME_BYTES + MAX_DECISION_BYTES;

/// Identifies the logs in which a record did not fit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overflow {
    /// A required log was full. This cannot happen if [`free_space`](WorkerLog::free_space) was checked first.
    pub required: bool,
    /// The log to a joining node that already has the shard was full.
    pub joining: bool,
}

impl<F: Frame> WorkerLog<F> {
    /// Ends the followed log and starts this node's own logs.
    pub fn begin<N: Nic>(&mut self, now_us: u64, logs: PeerLogs, mode: GateMode, io: &mut Io<N>) {
        self.retire(&mut io.recorder);
        self.transfer = None;
        self.watermarks.position = 0;
        self.change(now_us, logs, mode, io);
    }

    /// Applies changes to the logs. An open gate releases all packets. Packets do
    /// not wait for a log that has ended, even if they are already in the gate.
    pub fn change<N: Nic>(&mut self, now_us: u64, logs: PeerLogs, mode: GateMode, io: &mut Io<N>) {
        let old = self.logs;
        if old == logs && self.gate.mode() == mode {
            return;
        }
        self.logs = logs;
        self.gate.set_mode(mode);
        for peer in PeerIndex::all() {
            self.change_peer(now_us, peer, old[peer.as_usize()], mode, io);
        }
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
            let logs = u64::from(io.workers) * u64::from(io.ports.lan.local.layout.groups);
            let throttle = Throttle::new(now_us, logs, io.node.detection_timeout_us);
            self.transfer = Some(StateTransfer::new(peer, now_us, rate, throttle));
        }
        // No log is required while the gate is open.
        self.set_required(peer, log.required && mode == GateMode::Confirmed, io);
    }

    /// Sets whether packets must wait for `peer` to confirm its log.
    fn set_required<N: Nic>(&mut self, peer: PeerIndex, required: bool, io: &mut Io<N>) {
        let WorkerLog { channels, transfer, watermarks, lsn, .. } = self;
        let channel = channels.iter_mut().find(|channel| channel.peer == peer);
        let Some(channel) = channel.filter(|channel| channel.required != required) else { return };
        channel.required = required;
        watermarks.due |= required;
        // With watermarks, the peer also needs its log position, which it receives at the end of this iteration.
        let last = if watermarks.enabled { *lsn } else { channel.progress.last_closed() };
        match transfer.as_mut().filter(|transfer| transfer.to == peer) {
            Some(transfer) => transfer.set_required_after(required.then_some(last)),
            // The gated packets depend on input that this log will never contain.
            None if required => {
                self.discard(&mut io.counters, &mut io.recorder);
            }
            None => {}
        }
    }

    fn retire_peer<N: Nic>(&mut self, peer: PeerIndex, io: &mut Io<N>) {
        if let Some(transfer) = self.transfer.take_if(|transfer| transfer.to == peer) {
            self.unsent = transfer.chunks;
        }
        if let Some(index) = self.channels.iter().position(|channel| channel.peer == peer) {
            self.channels.swap_remove(index).retire(&mut self.idle);
            io.recorder.log_ended(self.group);
        }
    }

    /// Returns the log space needed for a body of `body_len` bytes and for everything that may accompany it in its batch.
    #[inline]
    pub fn space_needed(&self, body_len: usize, shards: usize) -> usize {
        DECISIONS_BYTES
            + RECORD_BYTES
            + body_len
            + DIGEST_BYTES * shards
            + self.watermarks.reserved_bytes()
    }

    pub fn joiner(&self) -> Option<(&StateTransfer, &Channel)> {
        let transfer = self.transfer.as_ref()?;
        let channel = self.channels.iter().find(|channel| channel.peer == transfer.to)?;
        Some((transfer, channel))
    }

    /// Returns the number of bytes that are guaranteed to fit into every required log, or 0 if no log is required.
    #[inline]
    pub fn free_space(&self) -> usize {
        let required = self.channels.iter().filter(|channel| channel.required);
        required.map(|channel| channel.session.available_bytes()).min().unwrap_or(0)
    }

    /// Returns whether any log needs the records of the shard at `index`.
    #[inline]
    pub fn needs_records(&self, index: usize) -> bool {
        let includes_shard = |transfer: &StateTransfer| transfer.includes(index);
        self.gate.mode() == GateMode::Confirmed
            || self.transfer.as_ref().is_some_and(includes_shard)
    }

    /// Appends a record of the shard at `index` to all required logs, and to the log of a joining node that already has
    /// the shard. If `loan` is set, the required logs refer to the large parts instead of copying them.
    #[inline]
    pub fn append(
        &mut self,
        index: usize,
        shard: u16,
        kind: RecordKind,
        parts: &[&[u8]],
        loan: Option<Loan>,
    ) -> Overflow {
        let recipient = self.transfer.as_ref().and_then(|transfer| transfer.recipient(index));
        let mut overflow = Overflow::default();
        for channel in &mut self.channels {
            let (loan, is_full) = match channel.required {
                true => (loan, &mut overflow.required),
                false if recipient == Some(channel.peer) => (None, &mut overflow.joining),
                false => continue,
            };
            match channel.session.append_lent(shard, kind, parts, loan) {
                Ok(_) if kind == RecordKind::Input => {
                    channel.session.mark_tapped(parts, tap::locate)
                }
                Ok(_) => {}
                Err(_) => *is_full = true,
            }
        }
        overflow
    }

    /// Logs an input of the shard at `index`. The required logs must have [space](Self::free_space) for it. If
    /// a joining node's log is full, the state transfer fails.
    #[inline]
    pub fn record(
        &mut self,
        index: usize,
        shard: u16,
        kind: RecordKind,
        parts: &[&[u8]],
        loan: Option<Loan>,
    ) {
        let overflow = self.append(index, shard, kind, parts, loan);
        // The input has already been stepped, so continuing would release packets that no backup can reproduce.
        assert!(!overflow.required, "the log must have space for an input that was stepped");
        if let Some(transfer) = &mut self.transfer {
            transfer.charge(index, parts);
            if overflow.joining {
                transfer.fail();
            }
        }
        if self.gate.mode() == GateMode::Confirmed {
            self.watermarks.step();
        }
    }

    /// Closes this iteration's batches, and returns how many were closed.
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

    /// Returns the LSN up to which all required logs are confirmed.
    pub fn confirmed_by_all(&self) -> Lsn {
        let required = self.channels.iter().filter(|channel| channel.required);
        confirmed_by_all(required.map(|channel| &channel.progress))
    }

    /// Returns the LSN of the last batch, and the LSN up to which no takeover can undo the log. No batch may be open.
    pub fn logged_and_committed(&self) -> (Lsn, Lsn) {
        let logged = self.lsn.previous();
        match self.gate.mode() {
            GateMode::Confirmed => (logged, self.confirmed_by_all()),
            GateMode::Open => (logged, logged),
        }
    }

    /// Returns the LSN confirmed by a majority of both the current and the next in-sync set.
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

    /// Returns whether backups can be removed. A majority of the remaining nodes must have confirmed the log for all
    /// released packets.
    pub fn may_remove_backups(&self) -> bool {
        !self.gate.waits()
            || self.gate.last_released(GateQueue::Majority) <= self.held_by(|votes| votes.next)
    }

    /// Returns whether all required logs are confirmed up to `lsn`, or true if watermarks are disabled. Once this is
    /// true, a newly added peer knows its starting position in the log, so no peer will request earlier records.
    pub fn all_have_reached(&self, lsn: Lsn) -> bool {
        let mut required = self.channels.iter().filter(|channel| channel.required);
        !self.watermarks.enabled || required.all(|channel| lsn <= channel.progress.confirmed())
    }
}

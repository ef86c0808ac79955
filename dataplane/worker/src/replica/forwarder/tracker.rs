//! Tracks a shard's forwarded connections on the active node. This state is not replicated. The tracker logs only what
//! the shard and the next primary need, as [`ForwardChange`]s and reports.
//!
//! | module | responsibility |
//! |---|---|
//! | `state`, `phase` | the transition table, and the data of each state |
//! | `segments`, `track` | the verdict on a segment, and the sequence numbers |
//! | `opening`, `cookies` | the handshake, and backends that hold a connection only as a SYN cookie |
//! | `binding` | connections that began as relays |
//! | `timers`, `probes`, `resets` | what the node sends on its own |
//! | `proof`, `continuity` | entries that another primary may have replaced |
//! | `changes`, `traffic` | what is logged |
//! | `offload` | the exchange with the kernel's fast path |

mod binding;
mod changes;
mod continuity;
mod cookies;
mod offload;
mod opening;
mod phase;
mod probes;
mod proof;
mod resets;
mod segments;
mod state;
mod timers;
mod track;
mod traffic;

use std::collections::VecDeque;
use std::ops::Range;

use arrayvec::ArrayVec;
use engine::addr::Flow;
use engine::shard::{ForwardChange, Forwarded, ForwardedRef, Origin, Shard};
use engine::time::Instant;
use engine::wire::offsets::Offsets;
use replication::{GateQueue, Lsn};

use super::super::encoding::MAX_CHANGES;
use crate::flow_cache::Partition;
use crate::replica::stepper::Now;
use changes::Changes;
use offload::Offload;
use opening::SynCopies;
pub(super) use opening::SynPacket;
use phase::Phase;
pub(super) use probes::{Notice, Probe};
pub(super) use resets::Teardown;
pub(super) use segments::Disposition;
use state::State;
use timers::{AUDIT_DELAY_US, AUDIT_INTERVAL_US};
pub(super) use track::{BACKEND, CLIENT, Extent, Observed, between};
use track::{Confidence, Track};
pub(super) use traffic::Reports;

const REPORT_INTERVAL_US: u64 = 1_000_000;
pub(super) const NOTICES_PER_ITERATION: usize = 16;
/// The capacity of the list of expired timers. It lasts from one scan to the next.
const MAX_EXPIRED: usize = 64;

/// This node's tracking state for a shard's forwarded connections.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    tracks: Vec<Track>,
    /// IDs of closed connections, oldest first.
    lingering: VecDeque<u32>,
    copies: SynCopies,
    /// The late-bound connections whose step the backups may lack, in the order of the log.
    unconfirmed: [VecDeque<binding::Unconfirmed>; GateQueue::ALL.len()],
    proofs: proof::ProofCounts,
    offload: Option<Offload>,
    /// Whether most packets of open connections arrive only as [samples](super::mirror).
    is_sampled: bool,
    /// The shard time of the last poll.
    shard_now: Instant,
    /// Shard time minus local time, in wrapping arithmetic.
    clock_offset_us: u64,
    /// When this node last dropped a frame because it was overloaded.
    pub(super) frame_loss_us: Option<u64>,
    /// The last transparent connection to a backend that timed out, and its shard time.
    pub unanswered: Option<(Flow, Instant)>,
    /// Changes that have not been logged yet.
    pub(super) changes: Changes,
    /// Connections whose periodic report is due.
    reports_due: ArrayVec<u32, MAX_CHANGES>,
    /// The notices that a client is waiting for.
    pub(super) notices: ArrayVec<(u32, Notice), NOTICES_PER_ITERATION>,
    /// Connections whose timers have expired, oldest first.
    expired: ArrayVec<u32, MAX_EXPIRED>,
    /// The IDs among which further timers have expired. Connections that were opened together
    /// expire together, and would otherwise need many passes.
    unlisted: Range<u32>,
    /// The IDs among which aborted connections may still await their first reset.
    unreset: Range<usize>,
    /// The log position that aborted them.
    pub(super) resets_after: Option<Lsn>,
    /// The IDs of the inherited connections that the audit has not reached.
    unaudited: Range<usize>,
    next_audit_us: u64,
    audit_interval_us: u64,
    scan_index: usize,
    /// Whether the current pass over the table collects reports, and the earliest start of the next such pass.
    is_reporting: bool,
    next_reports_us: u64,
}

impl Tracker {
    /// Starts tracking when this node becomes active. The logged sequence numbers may be stale, and
    /// are corrected by the traffic. The group has `shards` shards, and the log continues at `lsn`.
    pub fn begin(
        &mut self,
        now: Now,
        shard: &Shard,
        shards: u16,
        lsn: Lsn,
        records: Option<Partition>,
        is_sampled: bool,
    ) {
        let (count, _) = shard.forwarded().entries();
        *self = Tracker {
            offload: records.map(Offload::new),
            is_sampled,
            shard_now: now.shard,
            clock_offset_us: now.shard.as_micros().wrapping_sub(now.local_us),
            unaudited: 0..count,
            next_audit_us: now.local_us + AUDIT_DELAY_US,
            audit_interval_us: AUDIT_INTERVAL_US * u64::from(shards),
            ..Tracker::default()
        };
        self.reserve(shard);

        for id in 0..count as u32 {
            let mut track =
                shard.forwarded().connection(id).map_or_else(Track::default, |connection| {
                    // The connection may have been active for a while after its last report.
                    let reported_us = now.shard.since_us(shard.forwarded().active_at(id));
                    let idle_us = reported_us.saturating_sub(2 * REPORT_INTERVAL_US);
                    Track::inherited(now.local_us, idle_us, &connection)
                });
            if let Some(connection) = shard.forwarded().get(id).filter(|entry| entry.is_unproven())
            {
                // Not even the late packets of a closed connection may pass without a proof.
                match connection.is_closed() {
                    true => track.abort(now.local_us),
                    false => track.phase.enter(now.local_us, State::Unproven),
                }
            }

            match track.state() {
                State::Unproven => self.unlisted = 0..count as u32,
                State::Binding if let Some(connection) = shard.forwarded().connection(id) => {
                    self.await_confirmation(&connection, lsn)
                }
                State::Closed => self.lingering.push_back(id),
                State::Aborted => self.unreset = 0..count,
                state if is_sampled && state.is_open() => track.start_sampling(),
                _ => {}
            }
            self.tracks.push(track);
        }
    }

    /// Reserves memory for the maximum number of connections that the shard can forward.
    pub fn reserve(&mut self, shard: &Shard) {
        let (_, capacity) = shard.forwarded().entries();
        self.tracks.reserve(capacity.saturating_sub(self.tracks.len()));
        self.lingering.reserve(capacity.saturating_sub(self.lingering.len()));
        for entries in &mut self.unconfirmed {
            entries.reserve(capacity.saturating_sub(entries.len()));
        }
        if capacity > 0 {
            self.copies.reserve();
        }
    }

    /// Returns the track of an ID that may never have been used.
    #[inline]
    fn track_mut(&mut self, id: u32) -> &mut Track {
        if self.tracks.len() <= id as usize {
            self.tracks.resize(id as usize + 1, Track::default());
        }
        &mut self.tracks[id as usize]
    }

    #[inline(always)]
    pub fn prefetch(&self, id: u32, prefetch: impl Fn(*const u8)) {
        if let Some(track) = self.tracks.get(id as usize) {
            prefetch(std::ptr::from_ref(track).cast());
        }
    }

    /// Tracks a segment that merely continues the stream, as most do. Returns false if it needs [`Tracker::observe`].
    #[inline(always)]
    pub(super) fn advance(
        &mut self,
        now_us: u64,
        origin: Origin,
        connection: &Forwarded,
        offsets: Option<&Offsets>,
        segment: Extent,
    ) -> bool {
        let Some(track) = self.tracks.get_mut(origin.id as usize) else { return false };
        if let Some(offload) = &mut self.offload {
            return offload.advance(now_us, origin, track, (connection, offsets), segment);
        }
        track.advance(now_us, origin.from_backend, segment)
    }

    /// Moves a connection to `state`, and queues the changes that the shard has not recorded yet.
    fn set_state(&mut self, now_us: u64, state: State, connection: &ForwardedRef<'_>) {
        let id = connection.id();
        let guards_cookie =
            self.tracks[id as usize].phase.expects_reply(now_us) && self.may_be_cookie(connection);
        let track = &mut self.tracks[id as usize];
        let before = track.state();
        track.phase.enter(now_us, state);
        if self.is_sampled && state.is_open() {
            track.start_sampling();
        }

        let is_settled = !connection.is_unproven()
            && connection.introduced_at().is_none()
            && !guards_cookie
            && track.is_steady();
        track.phase.set_shortcut(is_settled && !connection.is_half_open());

        // The previous primary may have seen the other FIN.
        if track.inherited && track.sees_backend() && state == State::HalfClosed && before != state
        {
            track.verify_soon(now_us);
        }

        if before.awaits_backend() && state == State::SynReceived {
            // The client is about to receive this backend's SYN-ACK, so no other backend may be tried.
            self.changes.remove(id, ForwardChange::is_retry);
            let now = Instant::from_micros(now_us.wrapping_add(self.clock_offset_us));
            if connection.record_syn_ack(now) {
                self.queue_change(id, ForwardChange::AcceptedSlowly);
            }
        }
        if state == State::Closed && before != state {
            return self.close(id, before);
        }
        let is_renewed = state == State::Established
            && self.tracks[id as usize].confidence == Confidence::Adopted;
        if is_renewed && connection.is_closed() && connection.can_reopen() {
            self.queue_change(id, ForwardChange::Reopened);
        }

        // A client's first data follows its ACK before the next step. The scan skips a connection
        // with the shortcut, so its changes must be in the queue.
        if self.report_state(id, connection) && is_settled {
            self.tracks[id as usize].phase.set_shortcut(true);
        }
    }

    /// Queues the state changes that the shard is missing for an open connection. Returns false if the queue is
    /// full, and the scan must retry.
    fn report_state(&mut self, id: u32, connection: &Forwarded) -> bool {
        let state = self.tracks[id as usize].state();
        let confirmation = if connection.is_half_open() {
            Some(ForwardChange::Established)
        } else {
            connection.is_unproven().then_some(ForwardChange::Proven)
        };
        if state.is_open()
            && let Some(change) = confirmation
            && !self.queue_change(id, change)
        {
            return false;
        }

        // A direct backend's FIN bypasses this node, so the connection stops counting at the client's FIN, as in IPVS.
        let is_released =
            state == State::HalfClosed && connection.is_direct() && !connection.is_closed();
        !is_released || self.queue_change(id, ForwardChange::Closed)
    }

    fn close(&mut self, id: u32, before: State) {
        let is_abandoned = before.is_handshake() && !self.tracks[id as usize].sees_backend();
        if (is_abandoned || self.holds_syn(id)) && self.queue_change(id, ForwardChange::Ended) {
            return;
        }
        // If this change cannot be queued, the connection is closed when it is removed.
        self.queue_change(id, ForwardChange::Closed);
        self.lingering.push_back(id);
    }

    fn start_verification(&mut self, now_us: u64, id: u32) {
        if self.tracks[id as usize].start_quick_probes(now_us) {
            self.queue_notice(id, Notice::QuickProbe);
        }
    }

    /// Queues a change for the log. Returns false if the queue is full.
    pub fn queue_change(&mut self, id: u32, change: ForwardChange) -> bool {
        let is_queued = self.changes.insert(id, change);
        if is_queued && is_removal(change) {
            self.forget(id);
        }
        is_queued
    }

    /// Returns whether the connection's removal is queued for the log.
    fn is_removed(&self, id: u32) -> bool {
        self.changes.has(id, is_removal)
    }

    /// Queues a notice. If the queue is full, the connection's timer raises the notice again later.
    fn queue_notice(&mut self, id: u32, notice: Notice) {
        if !self.notices.contains(&(id, notice)) {
            let _full = self.notices.try_push((id, notice));
        }
    }

    fn forget(&mut self, id: u32) {
        if let Some(track) = self.tracks.get_mut(id as usize) {
            track.phase = Phase::Vacant;
        }
        self.notices.retain(|(other, _)| *other != id);
        self.reports_due.retain(|other| *other != id);
    }

    /// Forgets a connection that the shard has removed, so that its queued changes cannot affect a reused ID.
    pub fn drop_connection(&mut self, id: u32) {
        self.forget(id);
        self.changes.remove(id, |_| true);
    }

    /// Records that a connection is being probed, and returns the probe for each endpoint.
    pub(super) fn probe(
        &mut self,
        now_us: u64,
        notice: Notice,
        connection: &ForwardedRef<'_>,
    ) -> [Option<Probe>; 2] {
        let may_probe_backend = self.may_probe_backend(connection);
        self.tracks[connection.id() as usize].probe(now_us, notice, may_probe_backend, connection)
    }
}

fn is_removal(change: ForwardChange) -> bool {
    matches!(change, ForwardChange::Ended | ForwardChange::Unanswered)
}

//! Tracks a shard's forwarded connections on the active node. This state is not replicated. The tracker logs only what
//! the shard and the next primary need, as [`ForwardChange`]s and reports.
//!
//! `state` contains the transition table, `track` the sequence number tracking, `probes` the timers, `opening` the
//! search for a backend, `traffic` the reports, and `offload` the exchange with the kernel's fast path.

mod offload;
mod opening;
mod phase;
mod probes;
mod segments;
mod state;
mod track;
mod traffic;

use std::collections::VecDeque;
use std::ops::Range;

use arrayvec::ArrayVec;
use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, Forwarded, ForwardedView, Origin, Shard};
use engine::time::Instant;
use engine::wire::plain::Plain;
use replication::Lsn;

use super::super::input::MAX_CHANGES;
use crate::flow_cache::Partition;
use offload::Offload;
use opening::SynCopies;
pub(super) use opening::SynPacket;
use phase::Phase;
use probes::QUICK_PROBES;
pub(super) use probes::{Notice, Probe};
pub(super) use segments::Disposition;
use state::State;
pub(super) use track::{BACKEND, CLIENT, Observed, between};
use track::{Track, UNKNOWN};

/// How long a closed connection is retained, in case the last ACK is lost.
const LINGER_US: u64 = 1_000_000;
const REPORT_INTERVAL_US: u64 = 1_000_000;
/// Maximum number of connections visited in one scan.
const SCAN_BATCH: usize = 256;
pub(super) const NOTICES_PER_ITERATION: usize = 16;

/// This node's tracking state for a shard's forwarded connections.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    tracks: Vec<Track>,
    /// IDs of closed connections, oldest first.
    lingering: VecDeque<u32>,
    copies: SynCopies,
    offload: Option<Offload>,
    /// Whether most packets of open connections arrive only as [samples](super::mirror).
    is_sampled: bool,
    /// The probes for each side of the connections that a command has ended. They wait until no node forwards the
    /// connection anymore, because the reply must get a RST.
    pub(super) final_probes: VecDeque<(Lsn, Forwarded, [Option<Probe>; 2])>,
    /// Changes that have not been logged yet.
    pub(super) changes: ArrayVec<(u32, ForwardChange), MAX_CHANGES>,
    /// Connections whose periodic report is due.
    reports_due: ArrayVec<u32, MAX_CHANGES>,
    notices: ArrayVec<(u32, Notice), NOTICES_PER_ITERATION>,
    /// IDs of the inherited connections that have not been probed yet.
    inherited: Range<usize>,
    scan_index: usize,
    /// Whether the current pass over the table collects reports, and the earliest start of the next such pass.
    is_reporting: bool,
    next_reports_us: u64,
}

impl Tracker {
    /// Starts tracking when this node becomes active. Probes all connections, because the logged state may be stale.
    pub fn begin(
        &mut self,
        now_us: u64,
        shard_now: Instant,
        shard: &Shard,
        records: Option<Partition>,
        is_sampled: bool,
    ) {
        let (count, _) = shard.forwarded_places();
        *self = Tracker {
            inherited: 0..count,
            offload: records.map(Offload::new),
            is_sampled,
            ..Tracker::default()
        };
        self.reserve(shard);
        for id in 0..count as u32 {
            let mut track = shard.forwarded_view(id).map_or_else(Track::default, |connection| {
                // The connection may have been active for a while after its last report.
                let idle_us = shard_now
                    .since_us(shard.forwarded_active_at(id))
                    .saturating_sub(2 * REPORT_INTERVAL_US);
                Track::inherited(now_us, idle_us, &connection)
            });
            if track.state() == State::Closed {
                self.lingering.push_back(id);
            }
            if is_sampled && track.state().is_open() {
                track.start_sampling();
            }
            self.tracks.push(track);
        }
    }

    /// Reserves memory for the maximum number of connections that the shard can forward.
    pub fn reserve(&mut self, shard: &Shard) {
        let (_, capacity) = shard.forwarded_places();
        self.tracks.reserve(capacity.saturating_sub(self.tracks.len()));
        self.lingering.reserve(capacity.saturating_sub(self.lingering.len()));
        if self.is_sampled {
            self.final_probes.reserve(capacity.saturating_sub(self.final_probes.len()));
        }
        if capacity > 0 {
            self.copies.reserve();
        }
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
        segment: &Plain<'_>,
    ) -> bool {
        let Some(track) = self.tracks.get_mut(origin.id as usize) else { return false };
        if let Some(offload) = &mut self.offload {
            return offload.advance(now_us, origin, track, connection, segment);
        }
        track.advance(now_us, origin.from_server, segment)
    }

    /// Moves a connection to `state`, and queues the changes that the shard has not recorded yet.
    fn set_state(&mut self, now_us: u64, state: State, connection: &ForwardedView<'_>) {
        let id = connection.id();
        let track = &mut self.tracks[id as usize];
        let before = track.state();
        track.phase.enter(now_us, state);
        if self.is_sampled && state.is_open() {
            track.start_sampling();
        }

        let is_logged = !connection.is_half_open() && connection.introduced_at().is_none();
        track.phase.set_shortcut(is_logged && track.is_steady());
        // The previous primary may have seen the other FIN.
        let may_be_last_fin = track.inherited
            && track.sees_backend()
            && state == State::HalfClosed
            && before != state;

        if before.awaits_backend() && state == State::SynReceived {
            // The client is about to receive this backend's SYN-ACK, so no other backend may be tried.
            self.changes.retain(|(other, change)| *other != id || !change.is_retry());
        }
        if state == State::Closed && before != state {
            return self.close(id, before);
        }
        if may_be_last_fin {
            self.start_verification(now_us, id);
        }
        self.report_state(id, connection);
    }

    /// Queues the state changes that the shard is missing for an open connection. The scan retries on a full queue.
    fn report_state(&mut self, id: u32, connection: &Forwarded) {
        let state = self.tracks[id as usize].state();
        if state.is_open()
            && connection.is_half_open()
            && !self.queue_change(id, ForwardChange::Established)
        {
            return;
        }
        // A direct backend's FIN bypasses this node, so the connection stops counting at the client's FIN, as in IPVS.
        if state == State::HalfClosed && connection.is_direct() && !connection.is_closed() {
            self.queue_change(id, ForwardChange::Closed);
        }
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
        let is_queued =
            self.changes.contains(&(id, change)) || self.changes.try_push((id, change)).is_ok();
        if is_queued && matches!(change, ForwardChange::Ended | ForwardChange::Unanswered) {
            self.forget(id);
        }
        is_queued
    }

    /// Returns whether the connection's removal is queued for the log.
    fn is_removed(&self, id: u32) -> bool {
        [ForwardChange::Ended, ForwardChange::Unanswered]
            .iter()
            .any(|change| self.changes.contains(&(id, *change)))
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
        self.changes.retain(|(other, _)| *other != id);
    }

    /// Runs the timers, and scans the next `scans` parts of the connection table.
    pub fn poll(&mut self, now_us: u64, shard: &Shard, scans: u64) {
        while let Some(&id) = self.lingering.front() {
            if let Phase::Closed { since } = self.tracks[id as usize].phase {
                let lingers =
                    since.age_us(now_us) < LINGER_US && self.lingering.len() <= shard.most_closed();
                if lingers || !self.queue_change(id, ForwardChange::Ended) {
                    break;
                }
            }
            self.lingering.pop_front();
        }
        self.poll_syn_copies(now_us, shard);
        if self.inherited.is_empty() {
            (0..scans).for_each(|_| self.scan(now_us, shard));
        }
    }

    fn scan(&mut self, now_us: u64, shard: &Shard) {
        for _ in 0..SCAN_BATCH.min(self.tracks.len()) {
            if self.notices.is_full() || self.reports_due.is_full() {
                return;
            }
            self.scan_index = (self.scan_index + 1) % self.tracks.len();
            if self.scan_index == 0 {
                self.is_reporting = now_us >= self.next_reports_us;
                if self.is_reporting {
                    self.next_reports_us = now_us + REPORT_INTERVAL_US;
                }
            }
            let (id, track) = (self.scan_index as u32, &mut self.tracks[self.scan_index]);
            if track.state() == State::Vacant {
                continue;
            }
            if let Some(offload) = &mut self.offload {
                offload.pull(now_us, id, track);
            }
            if track.is_report_due(self.is_reporting) && !self.reports_due.contains(&id) {
                self.reports_due.push(id);
            }
            let (due, may_lag) =
                (track.due(now_us, id, shard), self.is_reporting && !track.phase.has_shortcut());
            if let Some(notice) = due {
                self.queue_notice(id, notice);
            }
            if may_lag && let Some(connection) = shard.forwarded(id) {
                self.report_state(id, connection);
            }
        }
    }

    #[inline]
    pub fn has_notices(&self) -> bool {
        !self.notices.is_empty() || !self.inherited.is_empty()
    }

    pub(super) fn next_notice(&mut self) -> Option<(u32, Notice)> {
        let is_unprobed = |id: &usize| {
            let track = &self.tracks[*id];
            track.quick_left == QUICK_PROBES
                && !matches!(track.state(), State::Vacant | State::Closed)
        };
        self.notices
            .pop()
            .or_else(|| Some((self.inherited.find(is_unprobed)? as u32, Notice::QuickProbe)))
    }

    /// Records that a connection is being probed, and returns the probe for each endpoint.
    pub(super) fn probe(
        &mut self,
        now_us: u64,
        notice: Notice,
        connection: &ForwardedView<'_>,
    ) -> [Option<Probe>; 2] {
        self.tracks[connection.id() as usize].probe(now_us, notice, connection)
    }

    /// Returns RST sequence numbers and a probe for each endpoint of a connection that is about to be removed. If no
    /// number is exact, the endpoint replies to the probe, and the reply gets an exact RST like any unmatched segment.
    pub(super) fn abort(
        &self,
        id: u32,
        connection: &ForwardedView<'_>,
    ) -> [([Option<SeqNumber>; 2], Option<Probe>); 2] {
        let Some(track) =
            self.tracks.get(id as usize).filter(|track| !track.state().awaits_backend())
        else {
            return [([None; 2], None); 2];
        };
        [CLIENT, BACKEND].map(|side| {
            // A client that has not received the SYN-ACK retransmits its SYN and is assigned another backend.
            let is_known = side == BACKEND || !track.state().is_handshake();
            let replies_here = side == CLIENT || !connection.is_direct();
            let probe = Probe { also_with_timestamps: false, ..track.probe_for(side, connection) };
            let acked = track.expected_by(side, connection).filter(|_| is_known);
            // An endpoint that is delaying its ACK accepts a RST only after the data (RFC 5961, section 3.2).
            let sent = Some(track.endpoints[1 - side].sent).filter(|&sent| {
                !connection.is_direct()
                    && sent != UNKNOWN
                    && acked.is_some_and(|acked| sent.gt(acked))
            });
            ([acked, sent], replies_here.then_some(probe))
        })
    }

    /// Ends a connection that has timed out. Returns whether it still counted as open.
    pub(super) fn time_out(
        &mut self,
        now_us: u64,
        id: u32,
        connection: &Forwarded,
        shard: &Shard,
    ) -> bool {
        let is_open = !connection.is_closed();
        if is_open {
            self.tracks[id as usize].record_timeout_reason(now_us, shard.forwarded_patience(id).0);
        }
        self.queue_change(id, ForwardChange::Ended) && is_open
    }
}

//! Tracks a shard's forwarded connections on the active node. This state is not replicated. The tracker logs only what
//! the shard and the next primary need, as [`ForwardChange`]s and reports.
//!
//! `state` contains the transition table, `track` the sequence number tracking, `probes` the timers, `opening` the
//! search for a backend, `traffic` the reports, and `offload` the exchange with the kernel's fast path.

mod offload;
mod opening;
mod probes;
mod state;
mod track;
mod traffic;

use std::collections::VecDeque;
use std::ops::Range;

use arrayvec::ArrayVec;
use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, Forwarded, Origin, Shard};
use engine::time::Instant;
use engine::wire::icmp_error::{IcmpError, IcmpErrorKind};
use engine::wire::plain::Plain;
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;
use replication::Lsn;

use super::super::input::MAX_CHANGES;
use super::header::{self, Header};
use crate::flow_cache::{Partition, Progress};
use offload::Offload;
use opening::SynCopies;
pub(super) use opening::SynPacket;
pub(super) use probes::{Notice, Probe};
use probes::{PLACEHOLDER, QUICK_INTERVAL_US, QUICK_PROBES};
use state::{Action, Event, State};
pub(super) use track::{BACKEND, CLIENT, Observed, between};
use track::{Confidence, Tick, Track, UNKNOWN};

/// How long a closed connection is retained, in case the last ACK is lost.
const LINGER_US: u64 = 1_000_000;
const REPORT_INTERVAL_US: u64 = 1_000_000;
/// Maximum number of connections visited in one scan.
const SCAN_BATCH: usize = 256;
pub(super) const NOTICES_PER_ITERATION: usize = 16;

/// How the forwarder must handle a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    Forward,
    /// Send the PROXY header first, and then the segment.
    ForwardAfterHeader,
    /// Rewrite the ACK number, because it lies within the PROXY header, which is invisible to the client.
    ForwardWithFirstByteAcked,
    Drop,
    /// Queue the SYN for the shard's next step.
    Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    pub disposition: Disposition,
    /// If set, the node also sends the backend a RST with this sequence number.
    pub reset_backend: Option<SeqNumber>,
}

impl From<Disposition> for Verdict {
    fn from(disposition: Disposition) -> Verdict {
        Verdict { disposition, reset_backend: None }
    }
}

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
            let mut track = shard.forwarded(id).map_or_else(Track::default, |connection| {
                // The connection may have been active for a while after its last report.
                let idle_us = shard_now
                    .since_us(shard.forwarded_active_at(id))
                    .saturating_sub(2 * REPORT_INTERVAL_US);
                Track::inherited(now_us, idle_us, connection, &shard.forwarded_total(id))
            });
            if track.state == State::Closed {
                self.lingering.push_back(id);
            }
            if is_sampled && track.state.is_open() {
                track.confidence = Confidence::Sampled;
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
        track.advance(now_us, origin.from_server, connection.is_direct(), segment)
    }

    /// Tracks a segment whose checksums are valid, and decides how to handle it.
    #[inline(never)]
    pub(super) fn observe(
        &mut self,
        now_us: u64,
        origin: Origin,
        segment: &Segment<'_>,
        shard: &Shard,
    ) -> Verdict {
        let id = origin.id;
        if let (Some(offload), Some(track)) = (&mut self.offload, self.tracks.get_mut(id as usize))
        {
            offload.pull(now_us, id, track);
        }
        let verdict = self.decide(now_us, origin, segment, shard);
        if let (Some(offload), Some(track)) = (&mut self.offload, self.tracks.get_mut(id as usize))
            && let Some(connection) = shard.forwarded(id)
        {
            offload.push(now_us, id, track, connection);
        }
        verdict
    }

    #[inline(always)]
    fn decide(
        &mut self,
        now_us: u64,
        origin: Origin,
        segment: &Segment<'_>,
        shard: &Shard,
    ) -> Verdict {
        let id = origin.id;
        let (Some(connection), Some(track)) =
            (shard.forwarded(id), self.tracks.get_mut(id as usize))
        else {
            return Disposition::Drop.into();
        };
        let mut observed = Observed::of(origin.from_server, segment);
        let uploaded =
            shard.forwarded_total(id).bytes_in.saturating_add_signed(track.bytes[BACKEND]);
        let header = header::classify(&mut observed, connection, uploaded);
        // If a half-open connection is being removed, its client will receive a RST or open a new connection.
        let is_removed = track.state == State::Vacant && connection.is_half_open();
        if header == Header::Forged || is_removed && (origin.from_server || !segment.flags.syn()) {
            return Disposition::Drop.into();
        }
        if shard.outlasts_its_writer(connection)
            && !origin.from_server
            && !segment.flags.syn()
            && !segment.payload.is_empty()
        {
            return Disposition::Drop.into();
        }
        let (before, was_probed) = (track.state, track.endpoints[observed.from].unanswered);
        let event = track.observe(now_us, &observed, connection);
        let (state, action) = before.next(event);
        let mut verdict = Verdict::from(match header {
            Header::Precedes => Disposition::ForwardAfterHeader,
            Header::Unacknowledged => Disposition::ForwardWithFirstByteAcked,
            Header::Absent | Header::Acknowledged | Header::Forged => Disposition::Forward,
        });
        if segment.flags.rst() {
            verdict = self.reset_verdict(id, &observed, event, connection).unwrap_or(verdict);
        }
        let has_replied =
            was_probed && !self.tracks[id as usize].endpoints[observed.from].unanswered;
        if has_replied && observed.from == CLIENT && state.is_open() {
            // The client still has this connection, so any SYN that is waiting for it to end was forged or stale.
            self.take_held_syn(id);
        }
        self.set_state(now_us, id, state, connection);
        if header == Header::Acknowledged
            && state.is_open()
            && self.tracks[id as usize].endpoints[BACKEND].acked == observed.ack
        {
            self.queue_change(id, ForwardChange::HeaderTaken);
        }
        match action {
            Action::Forward => {}
            Action::Drop => return Disposition::Drop.into(),
            Action::Step if connection.is_direct() && state != State::Vacant => {
                return self.on_direct_syn_retransmit(now_us, id, shard).into();
            }
            Action::Step => return Disposition::Step.into(),
            Action::Replace => return self.replace(id).into(),
            Action::Challenge => return self.challenge(now_us, id, segment, connection).into(),
            // A RST in reply to a probe must not trigger further probes.
            Action::Verify if was_probed => {}
            Action::Verify => self.start_verification(now_us, id),
            Action::NextBackend => {
                self.on_refusal(now_us, id, shard);
                return Disposition::Drop.into();
            }
            Action::ClearPort => {
                self.on_port_in_use(id);
                return Verdict {
                    disposition: Disposition::Drop,
                    reset_backend: Some(segment.ack),
                };
            }
        }
        verdict
    }

    /// Tracks the numbers of a packet that the kernel of any node has forwarded.
    pub(super) fn observe_sample(
        &mut self,
        now_us: u64,
        origin: Origin,
        Progress { acked: ack, sent: end }: Progress,
        connection: &Forwarded,
    ) {
        let Some(track) =
            self.tracks.get_mut(origin.id as usize).filter(|track| track.state.is_open())
        else {
            return;
        };
        let observed =
            Observed { from: origin.from_server.into(), seq: end, end, ack, flags: Flags::ACK };
        let event = track.observe(now_us, &observed, connection);
        let (state, _) = track.state.next(event);
        self.set_state(now_us, origin.id, state, connection);
    }

    /// Overrides the verdict for a RST if the receiving endpoint would not accept its sequence number.
    fn reset_verdict(
        &self,
        id: u32,
        reset: &Observed,
        event: Event,
        connection: &Forwarded,
    ) -> Option<Verdict> {
        let track = &self.tracks[id as usize];
        if reset.seq == PLACEHOLDER {
            return Some(Disposition::Drop.into());
        }
        let expected = track.expected_by(BACKEND, connection);
        if reset.from != CLIENT || event != Event::Reset || expected == Some(reset.seq) {
            return None;
        }
        Some(match connection.is_direct() {
            // The RST is a reply to a probe. If the client has already closed, the backend does not need a RST.
            true => Verdict {
                disposition: Disposition::Drop,
                reset_backend: expected.filter(|_| track.state != State::HalfClosed),
            },
            // The backend may not have received the PROXY header.
            false => Verdict { disposition: Disposition::Forward, reset_backend: expected },
        })
    }

    /// Moves a connection to `state`, and queues the changes that the shard has not recorded yet.
    fn set_state(&mut self, now_us: u64, id: u32, state: State, connection: &Forwarded) {
        let track = &mut self.tracks[id as usize];
        let before = std::mem::replace(&mut track.state, state);
        if before.is_handshake() && state.is_open() {
            // Backdate the last probe, so that the first verification starts immediately.
            (track.probed, track.probes) = (Tick::ago(now_us, 2 * QUICK_INTERVAL_US), 0);
        }
        if self.is_sampled && state.is_open() {
            track.confidence = Confidence::Sampled;
        }
        let may_be_last_fin = track.inherited && state == State::HalfClosed && before != state;
        let is_logged = !connection.is_half_open() && connection.introduced_at().is_none();
        track.has_shortcut = is_logged && track.is_steady(connection.is_direct());
        if before.awaits_backend() && state == State::SynReceived {
            // The client is about to receive this backend's SYN-ACK, so no other backend may be tried.
            self.changes.retain(|(other, change)| *other != id || !change.is_retry());
        }
        if state == State::Closed && before != state {
            return self.close(now_us, id, before, connection);
        }
        if may_be_last_fin && !connection.is_direct() {
            self.start_verification(now_us, id);
        }
        self.report_state(id, connection);
    }

    /// Queues the state changes that the shard is missing for an open connection. The scan retries on a full queue.
    fn report_state(&mut self, id: u32, connection: &Forwarded) {
        let state = self.tracks[id as usize].state;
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

    fn close(&mut self, now_us: u64, id: u32, before: State, connection: &Forwarded) {
        self.tracks[id as usize].probed = Tick::at(now_us);
        let is_abandoned = before.is_handshake() && connection.is_direct();
        if (is_abandoned || self.holds_syn(id)) && self.queue_change(id, ForwardChange::Ended) {
            return;
        }
        // If this change cannot be queued, the connection is closed when it is removed.
        self.queue_change(id, ForwardChange::Closed);
        self.lingering.push_back(id);
    }

    /// Removes a connection ahead of the step that processes a new SYN from the same port.
    fn replace(&mut self, id: u32) -> Disposition {
        self.take_held_syn(id);
        self.queue_change(id, ForwardChange::Ended);
        Disposition::Step
    }

    /// Handles a SYN from the port of a connection that may still be open at both endpoints.
    fn challenge(
        &mut self,
        now_us: u64,
        id: u32,
        syn: &Segment<'_>,
        connection: &Forwarded,
    ) -> Disposition {
        let track = &mut self.tracks[id as usize];
        let is_released = connection.is_direct() && track.state == State::HalfClosed;
        if is_released && track.backend_seems_closed() {
            return self.replace(id);
        }
        // A NAT that has reused the port may drop the probes.
        if track.client_ignores_probes() {
            if is_released || track.state.is_handshake() {
                return self.replace(id);
            }
            if connection.is_direct() {
                // Let the backend decide. The client's next segment reveals the outcome.
                (track.confidence, track.inherited, track.has_shortcut) =
                    (Confidence::Learning, false, false);
                return Disposition::Forward;
            }
        }
        self.hold_syn(now_us, id, syn);
        self.start_verification(now_us, id);
        Disposition::Drop
    }

    fn start_verification(&mut self, now_us: u64, id: u32) {
        if self.tracks[id as usize].start_quick_probes(now_us) {
            self.queue_notice(id, Notice::QuickProbe);
        }
    }

    /// Tracks an ICMP error about a packet sent to a backend. Returns whether the error rejects the client's SYN.
    pub fn observe_error(
        &mut self,
        now_us: u64,
        id: u32,
        error: &IcmpError,
        shard: &Shard,
    ) -> bool {
        let (Some(connection), Some(track)) =
            (shard.forwarded(id), self.tracks.get_mut(id as usize))
        else {
            return false;
        };
        let is_about_syn =
            error.seq + 1 + connection.header().len() as u32 == connection.first_byte();
        let is_awaited = track.state.awaits_backend() || track.may_await_backend();
        if !is_about_syn || !is_awaited || matches!(error.kind, IcmpErrorKind::TooBig { .. }) {
            return false;
        }
        if let (state, Action::NextBackend) = track.state.next(Event::Refusal) {
            track.state = state;
            self.on_refusal(now_us, id, shard);
        }
        true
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
            (track.state, track.has_shortcut) = (State::Vacant, false);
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
            let track = &self.tracks[id as usize];
            if track.state == State::Closed {
                let lingers = track.probed.age_us(now_us) < LINGER_US
                    && self.lingering.len() <= shard.most_closed();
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
            if track.state == State::Vacant {
                continue;
            }
            if let Some(offload) = &mut self.offload {
                offload.pull(now_us, id, track);
            }
            if track.is_report_due(self.is_reporting) && !self.reports_due.contains(&id) {
                self.reports_due.push(id);
            }
            let (due, may_lag) =
                (track.due(now_us, id, shard), self.is_reporting && !track.has_shortcut);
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
                && !matches!(track.state, State::Vacant | State::Closed)
        };
        self.notices
            .pop()
            .or_else(|| Some((self.inherited.find(is_unprobed)? as u32, Notice::QuickProbe)))
    }

    /// Records that a connection is being probed, and returns the probe for each endpoint.
    pub(super) fn probe(
        &mut self,
        now_us: u64,
        id: u32,
        notice: Notice,
        shard: &Shard,
    ) -> [Option<Probe>; 2] {
        let track = &mut self.tracks[id as usize];
        let is_due = track.state != State::Closed && !track.state.awaits_backend();
        let Some(connection) = shard.forwarded(id).filter(|_| is_due) else { return [None; 2] };
        track.probe(now_us, notice, connection, &shard.forwarded_patience(id).1)
    }

    /// Returns RST sequence numbers and a probe for each endpoint of a connection that is about to be removed. If no
    /// number is exact, the endpoint replies to the probe, and the reply gets an exact RST like any unmatched segment.
    pub(super) fn abort(
        &self,
        id: u32,
        connection: &Forwarded,
    ) -> [([Option<SeqNumber>; 2], Option<Probe>); 2] {
        let Some(track) =
            self.tracks.get(id as usize).filter(|track| !track.state.awaits_backend())
        else {
            return [([None; 2], None); 2];
        };
        [CLIENT, BACKEND].map(|side| {
            // A client that has not received the SYN-ACK retransmits its SYN and is assigned another backend.
            let is_known = side == BACKEND || !track.state.is_handshake();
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

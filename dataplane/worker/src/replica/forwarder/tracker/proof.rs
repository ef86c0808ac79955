//! Verifies a connection that comes from [outdated state](engine::shard::outdated) before it carries data again.
//!
//! Another primary may have reused either port, so the two endpoints may belong to different connections. The node
//! probes both, and compares their segments. The proof is that the backend expects exactly the client's sequence
//! number. The opposite direction need only be plausible, and would prove little: a backend derives its initial
//! sequence number from the previous connection on the same port (RFC 1122 4.2.2.13).
//!
//! A client with data in flight provides the proof by retransmitting, but it may first need an ACK that it has missed.
//! So the backend's bare ACKs pass if the numbers are close. Nothing else does.

use engine::seq::SeqNumber;
use engine::shard::{EndReason, ForwardChange, ForwardedRef};
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;

use super::Tracker;
use super::phase::{Phase, Tick, Unproven};
use super::probes::{Notice, Probe, QUICK_INTERVAL_US};
use super::segments::{Disposition, Verdict};
use super::track::{BACKEND, CLIENT, MAX_WINDOW, Observed, Reset, Track, is_near};
use crate::counters::Counters;

/// One contradiction does not end a connection, because a segment may be forged, or a firewall may reject a probe.
const MAX_CONTRADICTIONS: u8 = 3;
/// The least time that the endpoints get to reply.
const MIN_WAIT_US: u64 = 5_000_000;
/// The least time to wait for a retransmission. Linux backs off to 120 s.
const RETRANSMISSION_WAIT_US: u64 = 130_000_000;

/// The outcomes that the worker's counters do not include yet.
#[derive(Debug, Default)]
pub(super) struct ProofCounts {
    confirmed: u64,
    pub ended: u64,
}

/// What a segment reveals about an unproven connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    None,
    /// The endpoints' numbers differ by no more than the data that may be in flight.
    Plausible,
    Proof,
    Contradiction,
    /// An endpoint has certainly lost the connection.
    Refutation,
}

impl Track {
    pub fn due_while_unproven(
        &self,
        now_us: u64,
        unproven: &Unproven,
        connection: &ForwardedRef<'_>,
    ) -> Option<Notice> {
        if unproven.contradictions >= MAX_CONTRADICTIONS {
            return Some(Notice::Abort);
        }
        if unproven.probes == 0 {
            return Some(Notice::QuickProbe);
        }

        let waited_us = unproven.first_probed_at.age_us(now_us);
        if waited_us > self.proof_timeout_us(connection) {
            return Some(Notice::Abort);
        }
        let backoff_us = if self.quick_left > 0 { 0 } else { waited_us / 4 };
        let is_due = unproven.probed_at.age_us(now_us) >= backoff_us.max(QUICK_INTERVAL_US);
        is_due.then_some(Notice::QuickProbe)
    }

    /// An unreachable endpoint gets as much time as on any other connection.
    fn proof_timeout_us(&self, connection: &ForwardedRef<'_>) -> u64 {
        let keepalive = connection.keepalive();
        let keepalive_us = keepalive.idle_us + keepalive.interval_us * u64::from(keepalive.probes);
        let usual_us = keepalive_us.min(connection.idle_timeout_us().unwrap_or(u64::MAX));

        let have_replied = self.endpoints.iter().all(|endpoint| endpoint.seen);
        usual_us.max(if have_replied { RETRANSMISSION_WAIT_US } else { MIN_WAIT_US })
    }

    /// Records a round of probes for an unproven connection, and returns them.
    pub fn request_proof(
        &mut self,
        now_us: u64,
        connection: &ForwardedRef<'_>,
    ) -> [Option<Probe>; 2] {
        let Phase::Unproven(unproven) = &mut self.phase else { return [None; 2] };
        if unproven.probes == 0 {
            unproven.first_probed_at = Tick::at(now_us);
        }
        unproven.probed_at = Tick::at(now_us);
        unproven.probes = unproven.probes.checked_add(1).unwrap_or(2);
        let round = unproven.probes;
        self.quick_left = 0;

        [CLIENT, BACKEND].map(|side| {
            let is_ignored = std::mem::replace(&mut self.endpoints[side].unanswered, true);
            let (expected, ack) = self.presumed_numbers(side, connection);

            // Some TCP stacks ignore a stale ACK, but reply to one for unsent data (RFC 9293 3.10.7.4).
            let lead = if is_ignored && round.is_multiple_of(2) { MAX_WINDOW } else { 0 };
            Some(Probe { seq: expected - 1, ack: ack + lead, also_with_timestamps: is_ignored })
        })
    }

    /// Returns the sequence and ACK numbers that an endpoint probably expects. A firewall may require recent ones, but
    /// those of another client's connection must not be disclosed.
    fn presumed_numbers(
        &self,
        side: usize,
        connection: &ForwardedRef<'_>,
    ) -> (SeqNumber, SeqNumber) {
        let logged = connection.reported().acked;
        let own = self.endpoints[side];
        let other = self.endpoints[1 - side];

        let is_same_connection =
            is_near(other.acked, logged[1 - side]) || own.seen && is_near(other.acked, own.sent);
        if !other.seen || !is_same_connection {
            return (own.acked, logged[1 - side]);
        }
        (if own.seen { own.acked } else { other.sent }, other.acked)
    }

    /// Records an ACK's numbers, and compares them with the other endpoint's.
    fn weigh_ack(&mut self, segment: &Observed) -> Evidence {
        let sender = &mut self.endpoints[segment.from];
        sender.acked = segment.ack;
        sender.sent = segment.seq;
        sender.seen = true;
        sender.unanswered = false;
        sender.reset = Reset::None;

        let [client, backend] = self.endpoints;
        if !client.seen || !backend.seen {
            return Evidence::None;
        }

        let is_download_plausible = (backend.sent - client.acked).unsigned_abs() < MAX_WINDOW;
        if !is_download_plausible || !is_near(client.sent, backend.acked) {
            self.endpoints.iter_mut().for_each(|endpoint| endpoint.seen = false);
            return Evidence::Contradiction;
        }

        let is_exact =
            client.sent == backend.acked || segment.from == CLIENT && segment.end == backend.acked;
        if is_exact { Evidence::Proof } else { Evidence::Plausible }
    }

    fn weigh_reset(&mut self, reset: &Observed, connection: &ForwardedRef<'_>) -> Evidence {
        let other = self.endpoints[1 - reset.from];
        let probe_acks = [other.acked, connection.reported().acked[1 - reset.from]];
        if !probe_acks.iter().any(|&ack| reset.seq == ack || reset.seq == ack + MAX_WINDOW) {
            return Evidence::None;
        }

        let sender = &mut self.endpoints[reset.from];
        sender.reset = Reset::Reply;
        sender.seen = false;
        sender.unanswered = false;

        let is_exact = other.seen && reset.seq == other.acked;
        if is_exact { Evidence::Refutation } else { Evidence::Contradiction }
    }
}

impl Tracker {
    /// Handles a segment of an unproven connection. Returns `None` if the segment proves the connection.
    #[cold]
    pub(super) fn examine(
        &mut self,
        now_us: u64,
        observed: &Observed,
        segment: &Segment<'_>,
        connection: &ForwardedRef<'_>,
    ) -> Option<Verdict> {
        let id = connection.id();
        let Observed { from, flags, seq, end, .. } = *observed;
        let track = &mut self.tracks[id as usize];
        let Phase::Unproven(unproven) = track.phase else { return None };
        let is_refuted = unproven.contradictions >= MAX_CONTRADICTIONS;

        let evidence = if flags.rst() {
            track.weigh_reset(observed, connection)
        } else if flags.ack() && !flags.syn() && !is_refuted {
            track.weigh_ack(observed)
        } else {
            Evidence::None
        };

        let [client, backend] = track.endpoints;
        if from == CLIENT && flags.syn() && !flags.ack() && seq + 1 != connection.first_byte() {
            self.hold_syn(now_us, id, segment);
        }

        // A NAT that has reused the client's port may drop the probes.
        let is_client_gone =
            client.reset != Reset::None || client.unanswered && unproven.probes > 1;
        let is_replaced = (is_client_gone || is_refuted) && self.holds_syn(id);
        if is_replaced || client.reset != Reset::None && backend.reset != Reset::None {
            return Some(self.remove_unproven(id));
        }

        match evidence {
            Evidence::Proof => {
                self.confirm(now_us, 1 - from, connection);
                return None;
            }
            Evidence::Contradiction => self.contradict(id, 1),
            Evidence::Refutation => self.contradict(id, MAX_CONTRADICTIONS),
            Evidence::None | Evidence::Plausible => {}
        }

        // An endpoint that sends more than a reply is waiting, so the probes must not back off.
        let is_bare = seq == end && !flags.rst();
        let track = &mut self.tracks[id as usize];
        track.quick_left |= u8::from(!is_bare);
        if let Phase::Unproven(unproven) = &track.phase
            && let Some(notice) = track.due_while_unproven(now_us, unproven, connection)
        {
            self.queue_notice(id, notice);
        }

        let passes = evidence == Evidence::Plausible && from == BACKEND && is_bare;
        Some(if passes { Disposition::Forward } else { Disposition::Drop }.into())
    }

    /// Continues as after a takeover in which the endpoint `earlier` has already sent a segment.
    fn confirm(&mut self, now_us: u64, earlier: usize, connection: &ForwardedRef<'_>) {
        let id = connection.id();
        let track = &mut self.tracks[id as usize];
        let seq = track.endpoints[earlier].sent;
        let ack = track.endpoints[earlier].acked;

        *track = Track::inherited(now_us, 0, connection);
        let segment = Observed { from: earlier, seq, end: seq, ack, flags: Flags::ACK };
        track.observe(now_us, &segment, connection);

        self.notices.retain(|(other, _)| *other != id);
        self.proofs.confirmed += 1;
    }

    fn contradict(&mut self, id: u32, weight: u8) {
        let track = &mut self.tracks[id as usize];
        let Phase::Unproven(unproven) = &mut track.phase else { return };

        unproven.contradictions = unproven.contradictions.saturating_add(weight);
        if unproven.contradictions >= MAX_CONTRADICTIONS {
            let has_client_reset = track.endpoints[CLIENT].reset != Reset::None;
            track.reason =
                if has_client_reset { EndReason::ClientReset } else { EndReason::BackendReset };
        }
    }

    /// Removes a connection that its client no longer has. If the queue is full, the next probes lead here again.
    fn remove_unproven(&mut self, id: u32) -> Verdict {
        let backend = self.tracks[id as usize].endpoints[BACKEND];
        if self.queue_change(id, ForwardChange::Ended) {
            self.tracks[id as usize].reason = EndReason::Closed;
            self.proofs.ended += 1;
        }

        let reset_backend = (backend.reset == Reset::None).then_some(backend.acked);
        Verdict { disposition: Disposition::Drop, resets: [None, reset_backend] }
    }

    #[inline]
    pub fn count_proofs(&mut self, counters: &mut Counters) {
        let ProofCounts { confirmed, ended } = std::mem::take(&mut self.proofs);
        counters.remembered_confirmed += confirmed;
        counters.remembered_ended += ended;
    }
}

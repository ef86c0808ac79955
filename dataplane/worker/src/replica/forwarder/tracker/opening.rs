//! Finds a backend that accepts a client's SYN. The node keeps a copy of the SYN, so the client need not retransmit it.

use std::collections::VecDeque;

use arrayvec::ArrayVec;
use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, ForwardedRef, LOSS_RECOVERY_US, MAX_EXCUSED_US, Origin, Shard};
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;
use engine::wire::{Checksums, edit, ipv6};

use super::phase::{Opening, Phase, Tick};
use super::probes::Notice;
use super::state::State;
use super::track::{CLIENT, Confidence, Track};
use super::{Disposition, Tracker};

const MAX_COPIES: usize = 1024;
const MAX_CHALLENGED: usize = 64;
/// Maximum size of a copy: an IP header without options, and a TCP header with the maximum option length.
const COPY_BYTES: usize = ipv6::HEADER_LEN + 60;
/// The SYN retransmission interval (RFC 6298 2.1).
const RETRANSMIT_US: u64 = 1_000_000;
/// How long a challenged SYN waits for the older connection to end.
const CHALLENGE_US: u64 = 2_000_000;
/// After this many replies from older connections, a SYN is retransmitted only by its timer.
const MAX_PORT_CONFLICTS: u8 = 16;

/// A SYN packet without its payload.
pub(in crate::replica::forwarder) type SynPacket = ArrayVec<u8, COPY_BYTES>;

#[derive(Debug)]
struct SynCopy {
    id: u32,
    /// Distinguishes the connection from a later one with the same ID.
    first_byte: SeqNumber,
    due_us: u64,
    packet: SynPacket,
}

#[derive(Debug, Default)]
pub(super) struct SynCopies {
    /// SYNs that are waiting for a backend's reply, oldest first.
    sent: VecDeque<SynCopy>,
    /// Lower bound on the due time of all entries in `sent`.
    next_due_us: u64,
    /// SYNs that are waiting for an older connection from the same port to end.
    challenged: VecDeque<SynCopy>,
}

impl SynCopy {
    fn of(id: u32, syn: &Segment<'_>, due_us: u64) -> Option<SynCopy> {
        let headers = &syn.packet[..syn.packet.len() - syn.payload.len()];
        let mut packet = SynPacket::try_from(headers).ok()?;
        if !syn.payload.is_empty() {
            let (ip_len, tcp_len) = edit::header_lens(&packet);
            if ip_len + tcp_len != packet.len() {
                return None;
            }
            edit::set_extent(&mut packet, ip_len, syn.seq, syn.flags.without(Flags::FIN), 0);
        }
        Some(SynCopy { id, first_byte: syn.seq + 1, due_us, packet })
    }

    /// Returns whether the copy's connection is still waiting for a backend.
    fn is_pending(&self, tracks: &[Track], shard: &Shard) -> bool {
        let track = &tracks[self.id as usize];
        (track.state().awaits_backend() || track.may_await_backend())
            && shard
                .forwarded()
                .get(self.id)
                .is_some_and(|entry| entry.first_byte() == self.first_byte)
    }
}

impl SynCopies {
    pub fn reserve(&mut self) {
        self.sent.reserve(MAX_COPIES - self.sent.len());
        self.challenged.reserve(MAX_CHALLENGED - self.challenged.len());
    }

    fn position(&self, id: u32, first_byte: SeqNumber) -> Option<usize> {
        self.sent.iter().rposition(|copy| (copy.id, copy.first_byte) == (id, first_byte))
    }

    /// Sets the timer of a connection's SYN copy, and returns the copy.
    fn schedule(&mut self, connection: &ForwardedRef<'_>, due_us: u64) -> Option<&SynPacket> {
        let at = self.position(connection.id(), connection.first_byte())?;
        self.sent[at].due_us = due_us;
        self.next_due_us = self.next_due_us.min(due_us);
        Some(&self.sent[at].packet)
    }
}

/// Appends a copy, and evicts the oldest one if the queue is full.
fn push_bounded(queue: &mut VecDeque<SynCopy>, capacity: usize, copy: SynCopy) {
    if queue.len() == capacity {
        queue.pop_front();
    }
    queue.push_back(copy);
}

impl Opening {
    /// Returns the time of the SYN's retransmission or of the connect timeout, whichever is earlier.
    fn next_due_us(&self, now_us: u64, connection: &ForwardedRef<'_>) -> u64 {
        match self.remaining_us(now_us, connection) {
            0 => now_us + RETRANSMIT_US,
            remaining_us => now_us + remaining_us.min(RETRANSMIT_US),
        }
    }

    /// Returns the time that the current backend still has to respond.
    fn remaining_us(&self, now_us: u64, connection: &ForwardedRef<'_>) -> u64 {
        connection.connect_timeout_us().saturating_sub(self.waiting_since.age_us(now_us))
    }
}

impl Tracker {
    fn opening(&mut self, id: u32) -> Option<&mut Opening> {
        match &mut self.tracks.get_mut(id as usize)?.phase {
            Phase::Opening(opening) => Some(opening),
            _ => None,
        }
    }

    /// Starts tracking the connections that a step has opened for `packets`, and keeps copies of their SYNs.
    pub fn track_opened<'p>(
        &mut self,
        now_us: u64,
        shard: &Shard,
        packets: impl Iterator<Item = &'p [u8]>,
    ) {
        for syn in packets.filter_map(|packet| Segment::parse(packet, Checksums::Trusted).ok()) {
            if syn.flags.syn()
                && !syn.flags.ack()
                && let Some(Origin { id, from_backend: false }) = shard.forwarded().find(&syn)
                && let Some(connection) = shard.forwarded().connection(id)
            {
                self.track_syn(now_us, &connection, &syn);
            }
        }
    }

    fn track_syn(&mut self, now_us: u64, connection: &ForwardedRef<'_>, syn: &Segment<'_>) {
        let id = connection.id();
        if connection.first_byte() != syn.seq + 1
            || !connection.is_half_open()
            || connection.is_late_bound()
            || self.is_removed(id)
        {
            return;
        }

        let track = self.track_mut(id);
        let end = syn.seq + syn.len_seq();
        let is_new = track.state() == State::Vacant;
        if is_new {
            *track = Track::opened(now_us, connection, end);
        } else if track.state().awaits_backend() || track.may_await_backend() {
            track.endpoints[CLIENT].sent = track.endpoints[CLIENT].sent.max(end);
        } else {
            return;
        }

        if track.sees_backend() && (is_new || self.copies.position(id, syn.seq + 1).is_none()) {
            self.keep_copy(now_us, connection, syn);
        }
    }

    fn keep_copy(&mut self, now_us: u64, connection: &ForwardedRef<'_>, syn: &Segment<'_>) {
        let Some(opening) = self.opening(connection.id()) else { return };

        // There was no copy to send, so this may be the first SYN that the current backend receives.
        opening.waiting_since = Tick::at(now_us);
        let due_us = opening.next_due_us(now_us, connection);
        if let Some(copy) = SynCopy::of(connection.id(), syn, due_us) {
            self.copies.next_due_us = self.copies.next_due_us.min(due_us);
            push_bounded(&mut self.copies.sent, MAX_COPIES, copy);
        }
    }

    /// Handles a rejected SYN.
    pub(super) fn on_refusal(&mut self, now_us: u64, connection: &ForwardedRef<'_>) {
        if self.opening(connection.id()).is_some() {
            self.report_failure(now_us, connection.id(), connection.after_failure());
        }
    }

    fn report_failure(&mut self, now_us: u64, id: u32, change: ForwardChange) {
        let track = &mut self.tracks[id as usize];
        track.confidence = Confidence::Complete;
        track.quick_left = 0;
        self.abandon_backend(now_us, id, change);
    }

    pub fn pause(&mut self, now_us: u64, connection: &ForwardedRef<'_>, pause_us: u64) {
        self.tracks[connection.id() as usize].phase.enter(now_us, State::Refused);
        self.copies.schedule(connection, now_us + pause_us);
    }

    fn abandon_backend(&mut self, now_us: u64, id: u32, change: ForwardChange) {
        if self.queue_change(id, change)
            && let Some(opening) = self.opening(id)
        {
            opening.waiting_since = Tick::at(now_us);
        }
    }

    /// Handles a backend that has an older connection from the same port, usually in TIME-WAIT. The caller resets that
    /// connection, which frees the port on Linux. If the backend ignores the RST (RFC 1337), another port is tried.
    pub(super) fn on_port_in_use(&mut self, id: u32) {
        let Some(opening) = self.opening(id) else { return };
        opening.port_conflicts = opening.port_conflicts.saturating_add(1);
        match opening.port_conflicts {
            conflicts if conflicts > MAX_PORT_CONFLICTS => {}
            conflicts if conflicts % 2 == 1 => self.queue_notice(id, Notice::Syn),
            _ => drop(self.queue_change(id, ForwardChange::PortInUse)),
        }
    }

    /// Handles a retransmitted SYN on a direct connection. The backend's reply bypasses this node, so a client that
    /// still retransmits after the connect timeout is the only sign that the backend has not replied.
    pub(super) fn on_direct_syn_retransmit(
        &mut self,
        now_us: u64,
        connection: &ForwardedRef<'_>,
    ) -> Disposition {
        let Some(opening) = self.opening(connection.id()) else { return Disposition::Step };
        opening.syn_at = Tick::at(now_us);
        if opening.remaining_us(now_us, connection) > 0 {
            return Disposition::Step;
        }

        let change = connection.after_timeout(self.shard_now);
        self.abandon_backend(now_us, connection.id(), change);
        if change.is_retry() { Disposition::Step } else { Disposition::Drop }
    }

    /// Holds a SYN until the older connection from the same port has ended.
    pub(super) fn hold_syn(&mut self, now_us: u64, id: u32, syn: &Segment<'_>) {
        let challenged = &mut self.copies.challenged;
        challenged.retain(|copy| copy.id != id);
        if let Some(copy) = SynCopy::of(id, syn, now_us + CHALLENGE_US) {
            push_bounded(challenged, MAX_CHALLENGED, copy);
        }
    }

    pub(super) fn holds_syn(&self, id: u32) -> bool {
        self.copies.challenged.iter().any(|copy| copy.id == id)
    }

    /// Removes and returns the SYN that was waiting for this connection's removal.
    pub fn take_held_syn(&mut self, id: u32) -> Option<SynPacket> {
        let at = self.copies.challenged.iter().position(|copy| copy.id == id)?;
        Some(self.copies.challenged.remove(at)?.packet)
    }

    /// Returns the copy of a connection's SYN for retransmission, and restarts its timer.
    pub fn retransmit_syn(
        &mut self,
        now_us: u64,
        connection: &ForwardedRef<'_>,
    ) -> Option<SynPacket> {
        let due_us = self.opening(connection.id())?.next_due_us(now_us, connection);
        self.copies.schedule(connection, due_us).cloned()
    }

    /// Removes and returns the copy of the SYN of a connection that the shard has removed.
    pub fn take_syn(&mut self, id: u32, first_byte: SeqNumber) -> Option<SynPacket> {
        let at = self.copies.position(id, first_byte)?;
        Some(self.copies.sent.remove(at)?.packet)
    }

    pub(super) fn poll_syn_copies(&mut self, now_us: u64, shard: &Shard) {
        let Tracker { copies, tracks, .. } = self;
        while copies.challenged.pop_front_if(|copy| copy.due_us <= now_us).is_some() {}
        while copies.sent.pop_front_if(|copy| !copy.is_pending(tracks, shard)).is_some() {}
        if now_us < copies.next_due_us {
            return;
        }

        copies.sent.retain(|copy| copy.is_pending(tracks, shard));
        // A copy remains due until it is sent or obsolete, so it is retried if a queue is full.
        copies.next_due_us = copies.sent.iter().map(|copy| copy.due_us).min().unwrap_or(u64::MAX);
        for at in 0..self.copies.sent.len() {
            let SynCopy { id, due_us, .. } = self.copies.sent[at];
            if self.changes.is_full() || self.notices.is_full() {
                return;
            }
            if due_us <= now_us
                && let Some(connection) = shard.forwarded().connection(id)
            {
                self.time_out_syn(now_us, &connection);
            }
        }
    }

    fn time_out_syn(&mut self, now_us: u64, connection: &ForwardedRef<'_>) {
        let id = connection.id();
        if self.changes.has(id, |_| true) {
            return;
        }
        let since_loss_us = self.frame_loss_us.map_or(u64::MAX, |at_us| now_us - at_us);
        let Some(opening) = self.opening(id) else { return };

        // This node may have dropped the backend's reply.
        let is_excused = since_loss_us < LOSS_RECOVERY_US
            && opening.waiting_since.age_us(now_us)
                < connection.connect_timeout_us() + MAX_EXCUSED_US;

        if opening.state == State::Refused {
            opening.state = State::SynSent;
            self.abandon_backend(now_us, id, ForwardChange::NextRound);
        } else if is_excused && since_loss_us < RETRANSMIT_US {
            // Both endpoints retransmit anyway, and more SYNs would add to the overload.
            self.copies.schedule(connection, now_us + RETRANSMIT_US);
        } else if !is_excused && opening.remaining_us(now_us, connection) == 0 {
            opening.state = State::SynSent;
            if connection.is_transparent() {
                self.unanswered = Some((connection.backend, self.shard_now));
            }
            self.report_failure(now_us, id, connection.after_timeout(self.shard_now));
        } else {
            self.queue_notice(id, Notice::Syn);
        }
    }
}

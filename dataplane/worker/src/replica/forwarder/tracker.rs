//! What the serving node sees of a shard's forwarded connections. It is this node's own, and begins anew after a
//! takeover. The little that the shard has to know is logged, as [`ForwardChange`]s:
//!
//! | what it sees | what it logs |
//! |---|---|
//! | the client acknowledges its server's SYN | established |
//! | each end has acknowledged the other's FIN, or one has sent a RST | closed; ended after [`LINGER_US`] |
//! | no data for the service's `idle_timeout_s`, or no answer to several probes | ended |
//! | no answer of the client to its server for [`HANDSHAKE_US`] | ended |
//! | the server answers the SYN with a RST, or not in time | refused, if there is another one to be tried |
//! | the last one answers with a RST, too, within `connect_timeout_ms` | next round, after a pause |
//! | it answers with an ACK: it has an older connection from that port | port in use |
//! | it has acknowledged the PROXY header that goes before the client's first byte | header taken |

mod direct;
mod opening;
mod traffic;

use std::collections::VecDeque;
use std::ops::Range;

use arrayvec::ArrayVec;
use engine::config::Keepalive;
use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, Forwarded, Origin, Shard};
use engine::wire::plain::Plain;
use engine::wire::tcp::Flags;

use super::super::input::MAX_CHANGES;
use crate::nic::RxChecksum;
use opening::{MOST_COPIES, SynCopy};
use traffic::Traffic;

/// For so long a connection stays when it is over: the last ACK may be lost, and the FIN come again.
const LINGER_US: u64 = 1_000_000;
/// For so long a client may leave its server without an answer: Linux repeats a SYN-ACK for 63 s.
const HANDSHAKE_US: u64 = 65_000_000;
/// For so long the end of a closed connection may answer probes: Linux is in TIME-WAIT for 60 s, anew with each.
const TIME_WAIT_US: u64 = 65_000_000;
/// A number is accepted within this distance of the expected one. That much may be in flight; few guesses hit it.
const REACH: u32 = 1 << 24;
/// Connections in one scan.
const LOOKED_AT: usize = 256;
/// Connections that one loop probes or resets.
pub(super) const NOTICES_PER_LOOP: usize = 16;
/// The sequence number of a probe when the real ones are unknown. The rare end that expects it ignores the ACK.
const PROBE: SeqNumber = SeqNumber(0x8000_5a5a);
/// No sender has more in flight (RFC 7323 2.3), so an ACK that lies this far back acknowledges nothing new.
const MOST_IN_FLIGHT: u32 = 1 << 30;
/// How many probes before a reset carry an unconfirmed ACK. Some TCPs and firewalls drop an old one.
const LAST_PROBES: u8 = 2;

/// There is such a connection.
const KNOWN: u16 = 1;
/// Its server has not answered yet.
const AWAITED: u16 = 1 << 1;
/// Its client has not answered the server yet.
const HALF_OPEN: u16 = 1 << 2;
/// It is over.
const DONE: u16 = 1 << 3;
/// Its server may still lack the PROXY header.
const NEEDS_HEADER: u16 = 1 << 4;
/// A FIN has come from the client; one place higher: from the server.
const FIN: u16 = 1 << 5;
/// The client was asked whether it is there, and has not answered; one place higher: the server.
const PROBED: u16 = 1 << 7;
/// The client has said nothing since a takeover, and what it has acknowledged is a guess from what the server says;
/// one place higher: the server.
const GUESSED: u16 = 1 << 9;
/// No data has come since this node serves: the connection may have been closed before.
const INHERITED: u16 = 1 << 11;

/// What this node knows of a connection: one line of the cache.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(64))]
struct Track {
    flags: u16,
    /// Probes since an end has answered none.
    probes: u8,
    /// When the last data came, in units of 1024 µs.
    used: u32,
    /// When it began here, or its ends were probed last.
    probed: u32,
    /// What each end has acknowledged last, the client first.
    acked: [SeqNumber; 2],
    /// The number behind each end's FIN.
    fins: [SeqNumber; 2],
    traffic: Traffic,
}

/// The fields of a segment that the tracker needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observed {
    pub origin: Origin,
    pub seq: SeqNumber,
    /// The number behind it.
    pub end: SeqNumber,
    pub ack: SeqNumber,
    pub flags: Flags,
}

impl Observed {
    #[inline(always)]
    fn of_plain(origin: Origin, segment: &Plain<'_>) -> Observed {
        let flags = if segment.fin() { Flags::ACK | Flags::FIN } else { Flags::ACK };
        let (seq, len) = (segment.seq(), segment.payload.len() as u32 + u32::from(segment.fin()));
        Observed { origin, seq, end: seq + len, ack: segment.ack(), flags }
    }
}

/// What becomes of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Passes,
    /// It concerns nobody but this node.
    Ends,
    /// It comes from a client whose server may not know who that is: a PROXY header goes first.
    Follows,
    /// It comes from a server that lacks that header. The client does not know of it.
    Lacks,
}

/// What to send to the ends of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// An ACK that they have to answer.
    Probe,
    /// A RST.
    Reset,
    /// Nothing: they know that it is over.
    Nothing,
}

/// What this node knows of a shard's forwarded connections.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    /// By the connections' numbers.
    tracks: Vec<Track>,
    /// Over, and since when.
    leaving: VecDeque<(u32, u64)>,
    /// SYNs that wait for their server's answer, and those that pause until the next round; the oldest first.
    copies: VecDeque<SynCopy>,
    paused: VecDeque<SynCopy>,
    /// Waits to be logged.
    pub(super) changes: ArrayVec<(u32, ForwardChange), MAX_CHANGES>,
    /// The first connection that the next look is for.
    next: usize,
    /// Of the connections that there were at a takeover: those whose ends were not probed yet.
    inherited: Range<usize>,
    /// Probes and resets that are due.
    notices: ArrayVec<(u32, Notice), NOTICES_PER_LOOP>,
    /// What they have carried is to be logged.
    carriers: ArrayVec<u32, MAX_CHANGES>,
}

fn flags_of(connection: &Forwarded) -> u16 {
    let needs_header = if connection.introduced_at().is_some() { NEEDS_HEADER } else { 0 };
    let done = if connection.is_closed() { DONE } else { 0 };
    KNOWN | needs_header | done | if connection.is_half_open() { HALF_OPEN } else { 0 }
}

fn clock(now_us: u64) -> u32 {
    (now_us >> 10) as u32
}

impl Track {
    fn new(now_us: u64, flags: u16) -> Track {
        Track { flags, used: clock(now_us), probed: clock(now_us), ..Track::default() }
    }

    /// How long after one probe the next may come, if both ends have answered.
    fn silence_us(&self, keepalive: &Keepalive) -> u64 {
        // Another node may have seen one FIN or both, and each probe would keep an end in TIME-WAIT.
        let least = if self.flags & (INHERITED | FIN | FIN << 1) == 0 { 0 } else { TIME_WAIT_US };
        keepalive.idle_us.max(least)
    }

    fn since_us(now_us: u64, at: u32) -> u64 {
        u64::from(clock(now_us).wrapping_sub(at)) << 10
    }
}

impl Tracker {
    /// This node serves from now on: it knows nothing of the connections that there are. `missed`: their ends may
    /// have sent what nobody forwarded.
    pub fn begin(&mut self, now_us: u64, shard: &Shard, missed: bool) {
        let places = shard.forwarded_places();
        *self = Tracker { inherited: 0..if missed { places.0 } else { 0 }, ..Tracker::default() };
        self.make_room(shard);
        for id in 0..places.0 as u32 {
            let flags =
                shard.forwarded(id).map_or(0, |connection| flags_of(connection) | INHERITED);
            self.tracks.push(Track::new(now_us, flags));
            if flags & DONE != 0 {
                self.leaving.push_back((id, now_us));
            }
        }
    }

    /// Takes the memory for as many connections as the shard can forward.
    pub fn make_room(&mut self, shard: &Shard) {
        let (_, most) = shard.forwarded_places();
        self.tracks.reserve(most.saturating_sub(self.tracks.len()));
        self.leaving.reserve(most.saturating_sub(self.leaving.len()));
        let copies = if most > 0 { MOST_COPIES } else { 0 };
        self.copies.reserve(copies.saturating_sub(self.copies.len()));
        self.paused.reserve(copies.saturating_sub(self.paused.len()));
    }

    /// Has the cache fetch what there is of a connection.
    #[inline(always)]
    pub fn fetch(&self, id: u32, prefetch: impl Fn(*const u8)) {
        if let Some(track) = self.tracks.get(id as usize) {
            prefetch(std::ptr::from_ref(track).cast());
        }
    }

    /// Notes a plain segment that changes nothing about its connection, as nearly all do. False: it is another one.
    #[inline(always)]
    pub fn note_plain(
        &mut self,
        now_us: u64,
        origin: Origin,
        connection: &Forwarded,
        segment: &Plain<'_>,
        shard: &Shard,
    ) -> bool {
        let Some(track) = self.tracks.get_mut(origin.id as usize) else { return false };
        if track.flags != KNOWN || segment.fin() {
            return false;
        }
        if connection.is_direct() {
            track.hear(now_us, &Observed::of_plain(origin, segment), shard);
        } else {
            if !segment.payload.is_empty() {
                track.used = clock(now_us);
            }
            track.acknowledge(origin, segment.ack(), shard);
        }
        true
    }

    /// Notes any other plain segment. A broken FIN must not close the connection.
    #[inline(never)]
    pub fn note_unverified(
        &mut self,
        now_us: u64,
        origin: Origin,
        packet: &[u8],
        checksum: RxChecksum,
        shard: &Shard,
    ) -> Fate {
        match Plain::read(packet) {
            Some(segment)
                if !segment.fin() || checksum == RxChecksum::Good || segment.is_sound() =>
            {
                self.note(now_us, Observed::of_plain(origin, &segment), shard)
            }
            _ => Fate::Passes,
        }
    }

    /// Notes any segment.
    #[inline(never)]
    pub fn note(&mut self, now_us: u64, observed: Observed, shard: &Shard) -> Fate {
        let Origin { id, from_server } = observed.origin;
        if shard.forwarded(id).is_some_and(Forwarded::is_direct) {
            return self.note_direct(now_us, observed, shard);
        }
        if observed.flags.rst() && observed.seq == PROBE {
            // An end answers a probe like this in SYN-SENT, or without a connection. That counts as no answer.
            return Fate::Ends;
        }
        let introduced_at = shard.forwarded(id).and_then(Forwarded::introduced_at);
        let known = self.tracks.get_mut(id as usize).filter(|track| track.flags != 0);
        // Without flags, its end waits to be logged.
        let Some(track) = known else { return Fate::Passes };
        let (from, to) = (usize::from(from_server), usize::from(!from_server));
        track.flags &= !(PROBED << from);
        if observed.end != observed.seq {
            track.used = clock(now_us);
            if !observed.flags.fin() {
                track.flags &= !INHERITED;
            }
        }
        if track.flags & AWAITED != 0 && from_server {
            if observed.flags.rst() {
                return self.note_refusal(now_us, id, shard);
            }
            if !observed.flags.syn() {
                self.report(id, ForwardChange::PortInUse);
                return Fate::Ends;
            }
            track.flags &= !AWAITED;
            // The client hears of this server, so it gets no other one.
            self.changes.retain(|(other, change)| *other != id || !change.is_retry());
            // What the client is about to acknowledge.
            track.acked[to] = observed.end;
        }
        // After a takeover this node does not know what is expected.
        let is_near = |number: SeqNumber, expected: SeqNumber| {
            expected == SeqNumber::default() || number.distance(expected).unsigned_abs() < REACH
        };
        // The sender of a forged SYN does not know the server's number.
        let answers = !from_server
            && track.flags & (AWAITED | HALF_OPEN) == HALF_OPEN
            && observed.flags.ack()
            && !observed.flags.rst()
            && is_near(observed.ack, track.acked[from]);
        if answers && self.changes.try_push((id, ForwardChange::Established)).is_ok() {
            track.flags &= !HALF_OPEN;
        }
        if observed.flags.ack() {
            track.acknowledge_any(&observed, shard);
            if track.acked[to] == SeqNumber::default() && !observed.flags.rst() {
                track.acked[to] = observed.seq;
                track.flags |= GUESSED << to;
            }
        }
        if observed.flags.fin() {
            track.fins[from] = observed.end;
            track.flags |= FIN << from;
            track.blame(&observed);
        }
        let closed = track.flags & (FIN | FIN << 1 | GUESSED | GUESSED << 1) == FIN | FIN << 1
            && track.acked[0].ge(track.fins[1])
            && track.acked[1].ge(track.fins[0]);
        let reset = observed.flags.rst() && is_near(observed.seq, track.acked[to]);
        let first =
            introduced_at.filter(|_| track.flags & NEEDS_HEADER != 0 && observed.flags.ack());
        if (closed || reset) && track.flags & DONE == 0 {
            if reset {
                track.blame(&observed);
            }
            self.close(now_us, id);
        }
        match first {
            None => Fate::Passes,
            // If the header is lost, the client sends its first byte again: it misses the acknowledgment.
            Some(first) if !from_server && observed.seq.le(first) => Fate::Follows,
            Some(_) if !from_server => Fate::Passes,
            Some(first) if observed.ack.lt(first) => Fate::Lacks,
            Some(_) => {
                if self.changes.try_push((id, ForwardChange::HeaderTaken)).is_ok() {
                    self.tracks[id as usize].flags &= !NEEDS_HEADER;
                }
                Fate::Passes
            }
        }
    }

    /// A connection is over. If that finds no room in the log now, its removal says so.
    fn close(&mut self, now_us: u64, id: u32) {
        let track = &mut self.tracks[id as usize];
        track.flags = track.flags & !AWAITED | DONE;
        self.leaving.push_back((id, now_us));
        self.report(id, ForwardChange::Closed);
    }

    /// Whether a client's SYN is for the next step, as all are whose server has not answered. Where the old
    /// connection is over the client gets a new one.
    pub fn leaves_to_step(&mut self, id: u32) -> bool {
        let flags = self.tracks.get(id as usize).map_or(0, |track| track.flags);
        if flags & DONE != 0 {
            self.report(id, ForwardChange::Ended);
        }
        flags == 0 || flags & (AWAITED | NEEDS_HEADER | DONE) != 0
    }

    /// Queues a change for the log. Without room it is detected again later.
    pub fn report(&mut self, id: u32, what: ForwardChange) {
        let is_new = !self.changes.contains(&(id, what));
        let ends = matches!(what, ForwardChange::Ended | ForwardChange::Unanswered);
        if is_new && self.changes.try_push((id, what)).is_ok() && ends {
            self.forget(id);
        }
    }

    fn forget(&mut self, id: u32) {
        if let Some(track) = self.tracks.get_mut(id as usize) {
            track.flags = 0;
        }
        self.notices.retain(|(other, _)| *other != id);
    }

    /// The shard has ended a connection by itself: what waits to be logged is not about the next one with its number.
    pub fn drop_connection(&mut self, id: u32) {
        self.forget(id);
        self.changes.retain(|(other, _)| *other != id);
    }

    /// Handles timeouts. `all`: also scans for silent connections.
    pub fn look(&mut self, now_us: u64, shard: &Shard, all: bool) {
        while let Some(&(id, since_us)) = self.leaving.front() {
            let stays = now_us < since_us + LINGER_US && self.leaving.len() <= shard.most_closed();
            if stays || self.changes.is_full() {
                break;
            }
            self.leaving.pop_front();
            if self.tracks[id as usize].flags & DONE != 0 {
                self.report(id, ForwardChange::Ended);
            }
        }
        self.look_at_copies(now_us, shard);
        self.end_pauses(now_us);
        if !all || !self.notices.is_empty() {
            return;
        }
        for _ in 0..LOOKED_AT.min(self.tracks.len()) {
            if self.notices.is_full() {
                return;
            }
            self.next = (self.next + 1) % self.tracks.len();
            let id = self.next as u32;
            self.note_carrier(now_us, id);
            if let Some(what) = self.due(now_us, id, shard) {
                self.notices.push((id, what));
            }
        }
    }

    /// The notice that is due for a silent connection.
    fn due(&self, now_us: u64, id: u32, shard: &Shard) -> Option<Notice> {
        let track = &self.tracks[id as usize];
        let silent_us = Track::since_us(now_us, track.used);
        if track.flags == 0 || track.flags & DONE != 0 || silent_us < LINGER_US {
            return None;
        }
        if shard.forwarded(id).is_some_and(Forwarded::is_direct) {
            return track.due_direct(now_us, shard.forwarded_patience(id));
        }
        let (idle_us, keepalive) = shard.forwarded_patience(id);
        let probed_us = Track::since_us(now_us, track.probed);
        if track.flags & HALF_OPEN != 0 {
            // A client that waits for its server knows of no connection yet: it is not probed.
            let patience_us = shard.prospects(id).map_or(0, |(patience_us, _)| patience_us);
            return (probed_us > patience_us.max(HANDSHAKE_US)).then_some(Notice::Reset);
        }
        if idle_us.is_some_and(|most| silent_us > most) {
            return Some(Notice::Reset);
        }
        // The probe at a takeover may have outdated numbers, which some ends ignore.
        if track.flags & (PROBED | PROBED << 1) == 0 || track.flags & INHERITED != 0 {
            return (silent_us >= keepalive.idle_us && probed_us >= track.silence_us(&keepalive))
                .then_some(Notice::Probe);
        }
        let gone = track.probes >= keepalive.probes;
        let what = if gone { Notice::Reset } else { Notice::Probe };
        (probed_us >= keepalive.interval_us).then_some(what)
    }

    /// Whether any notice is due.
    #[inline]
    pub fn has_notices(&self) -> bool {
        !self.notices.is_empty() || !self.inherited.is_empty()
    }

    /// The next notice, and its connection.
    pub fn next_notice(&mut self) -> Option<(u32, Notice)> {
        let due = self.notices.pop();
        let is_open = |id: &usize| self.tracks[*id].flags & (KNOWN | AWAITED | DONE) == KNOWN;
        due.or_else(|| Some((self.inherited.find(is_open)? as u32, Notice::Probe)))
    }

    /// The ends of a connection are being probed. Returns the number and the acknowledgment for each, the client
    /// first: one byte too old (RFC 9293 3.8.4), if that is known.
    ///
    /// Many TCPs accept the ACK of a probe. So it covers only what the other end has acknowledged, except as the last
    /// resort before a reset.
    pub fn probe(&mut self, now_us: u64, id: u32, shard: &Shard) -> [(SeqNumber, SeqNumber); 2] {
        let unknown = [(PROBE, PROBE); 2];
        let Some(track) = self.tracks.get_mut(id as usize) else { return unknown };
        if track.flags & (PROBED | PROBED << 1) == 0 {
            track.probes = 0;
        }
        track.probes += 1;
        if Track::since_us(now_us, track.probed) >= TIME_WAIT_US {
            track.flags &= !INHERITED;
        }
        track.flags |= PROBED | PROBED << 1;
        track.probed = clock(now_us);
        // Firewalls drop made-up numbers, so those that the last primary has reported come before them.
        let known = [track.acked, shard.forwarded_acked(id)]
            .into_iter()
            .find(|acked| !acked.contains(&SeqNumber::default()));
        let Some(acked) = known else { return unknown };
        let is_direct = shard.forwarded(id).is_some_and(Forwarded::is_direct);
        let (_, keepalive) = shard.forwarded_patience(id);
        let is_last = track.probes > keepalive.probes.saturating_sub(LAST_PROBES).max(1);
        [(0, 1), (1, 0)].map(|(to, other)| {
            // A direct backend's ACKs do not pass here: only what the client has sent is known.
            let is_unconfirmed = track.flags & GUESSED << other != 0 || is_direct && to == 0;
            let back = if is_unconfirmed && !is_last { MOST_IN_FLIGHT } else { 0 };
            (acked[to] - 1, acked[other] - back)
        })
    }

    /// What each end expects next, the client first, if that is known. A client that has not answered its server
    /// may know nothing of it.
    pub fn expected(&self, id: u32) -> [Option<SeqNumber>; 2] {
        let Some(track) = self.tracks.get(id as usize) else { return [None; 2] };
        let [client, server] =
            track.acked.map(|acked| Some(acked).filter(|&acked| acked != SeqNumber::default()));
        [client.filter(|_| track.flags & HALF_OPEN == 0), server]
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use engine::config::Config;
    use engine::content::Content;

    use super::*;

    fn segment_from(from_server: bool, seq: u32, ack: u32, flags: Flags) -> Observed {
        let (seq, ack) = (SeqNumber(seq), SeqNumber(ack));
        let end = seq + u32::from(flags.fin());
        Observed { origin: Origin { id: 0, from_server }, seq, end, ack, flags }
    }

    /// After a takeover, of which both ends were told.
    fn inherited() -> (Tracker, Shard) {
        let shard = Shard::new(0, Arc::new(Config::default()), Arc::new(Content::default()));
        let mut tracker = Tracker::default();
        tracker.tracks.push(Track::new(0, KNOWN));
        assert_eq!(tracker.probe(0, 0, &shard), [(PROBE, PROBE); 2]);
        (tracker, shard)
    }

    /// Some TCPs ignore an ACK of what they have not said yet, whatever its number is.
    #[test]
    fn what_one_end_says_is_enough_to_ask_the_other_with_its_numbers() {
        let (mut tracker, shard) = inherited();
        tracker.note(0, segment_from(false, 1000, 7000, Flags::ACK), &shard);
        assert_eq!(tracker.probe(0, 0, &shard)[1], (SeqNumber(999), SeqNumber(7000)));
    }

    /// Bytes before the client's segment may have been lost with the former primary.
    #[test]
    fn guessed_ack_is_neither_reported_nor_sent_before_the_last_probes() {
        let (mut tracker, shard) = inherited();
        tracker.note(0, segment_from(false, 1000, 7000, Flags::ACK), &shard);
        tracker.note(0, segment_from(false, 1000, 7100, Flags::ACK), &shard);
        assert_eq!(tracker.report_of(0).unwrap().acked, [SeqNumber(7100), SeqNumber::default()]);
        let most = shard.forwarded_patience(0).1.probes;
        let acks: Vec<_> = (1..most).map(|_| tracker.probe(0, 0, &shard)[0].1).collect();
        let (first, last) = acks.split_at(acks.len() - usize::from(LAST_PROBES));
        assert!(
            !first.is_empty() && first.iter().all(|ack| *ack == SeqNumber(1000) - MOST_IN_FLIGHT)
        );
        assert_eq!(last, [SeqNumber(1000); 2]);
    }

    #[test]
    fn a_fin_from_before_a_takeover_is_not_taken_for_acknowledged() {
        let (mut tracker, shard) = inherited();
        let fin = Flags::ACK | Flags::FIN;
        tracker.note(0, segment_from(false, 1001, 7001, Flags::ACK), &shard);
        tracker.note(0, segment_from(false, 1000, 7001, fin), &shard);
        tracker.note(0, segment_from(true, 7000, 1000, fin), &shard);
        assert!(tracker.leaving.is_empty());
        tracker.note(0, segment_from(true, 7001, 1001, Flags::ACK), &shard);
        assert_eq!(tracker.leaving.len(), 1);
    }

    /// Each probe would keep both ends in TIME-WAIT, and the connection here.
    #[test]
    fn after_a_takeover_one_silence_outlasts_time_wait() {
        let (mut tracker, shard) = inherited();
        let keepalive = Keepalive { idle_us: 3_000_000, interval_us: 1_000_000, probes: 6 };
        tracker.tracks[0].flags |= INHERITED;
        tracker.probe(1_000_000, 0, &shard);
        assert_eq!(tracker.tracks[0].silence_us(&keepalive), TIME_WAIT_US);
        tracker.probe(67_000_000, 0, &shard);
        assert_eq!(tracker.tracks[0].silence_us(&keepalive), 3_000_000);
    }
}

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
/// A number is believed if it lies so far at most from what is expected: as much may be on its way. Few guesses
/// hit that.
const REACH: u32 = 1 << 24;
/// Connections that one look is for.
const LOOKED_AT: usize = 256;
/// Connections whose ends hear of this node in one loop.
pub(super) const TOLD_PER_LOOP: usize = 16;
/// The number in a probe of a connection whose numbers are unknown. Next to none expects it, and who does ignores
/// an ACK like this.
const PROBE: SeqNumber = SeqNumber(0x8000_5a5a);

/// There is such a connection.
const KNOWN: u16 = 1;
/// Its server has not said anything yet.
const AWAITED: u16 = 1 << 1;
/// Its client has not answered the server yet.
const HALF_OPEN: u16 = 1 << 2;
/// It is over.
const DONE: u16 = 1 << 3;
/// Its server may not know yet who the client is.
const STRANGE: u16 = 1 << 4;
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
    marks: u16,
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

/// What a segment says, as far as it matters here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Word {
    pub origin: Origin,
    pub seq: SeqNumber,
    /// The number behind it.
    pub end: SeqNumber,
    pub ack: SeqNumber,
    pub flags: Flags,
}

impl Word {
    #[inline(always)]
    fn of_plain(origin: Origin, segment: &Plain<'_>) -> Word {
        let flags = if segment.fin() { Flags::ACK | Flags::FIN } else { Flags::ACK };
        let (seq, len) = (segment.seq(), segment.payload.len() as u32 + u32::from(segment.fin()));
        Word { origin, seq, end: seq + len, ack: segment.ack(), flags }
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

/// What the ends of a connection have to be told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Telling {
    /// An ACK that they have to answer.
    Probe,
    /// That it is over.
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
    /// Who has to be told something.
    telling: ArrayVec<(u32, Telling), TOLD_PER_LOOP>,
    /// What they have carried is to be logged.
    carriers: ArrayVec<u32, MAX_CHANGES>,
}

fn marks_of(connection: &Forwarded) -> u16 {
    let strange = if connection.introduced_at().is_some() { STRANGE } else { 0 };
    let done = if connection.is_closed() { DONE } else { 0 };
    KNOWN | strange | done | if connection.is_half_open() { HALF_OPEN } else { 0 }
}

fn clock(now_us: u64) -> u32 {
    (now_us >> 10) as u32
}

impl Track {
    fn new(now_us: u64, marks: u16) -> Track {
        Track { marks, used: clock(now_us), probed: clock(now_us), ..Track::default() }
    }

    /// How long after one probe the next may come, if both ends have answered.
    fn silence_us(&self, keepalive: &Keepalive) -> u64 {
        // Another node may have seen one FIN or both, and each probe would keep an end in TIME-WAIT.
        let least = if self.marks & (INHERITED | FIN | FIN << 1) == 0 { 0 } else { TIME_WAIT_US };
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
            let marks =
                shard.forwarded(id).map_or(0, |connection| marks_of(connection) | INHERITED);
            self.tracks.push(Track::new(now_us, marks));
            if marks & DONE != 0 {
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
        if track.marks != KNOWN || segment.fin() {
            return false;
        }
        if connection.is_direct() {
            track.hear(now_us, &Word::of_plain(origin, segment), shard);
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
                self.note(now_us, Word::of_plain(origin, &segment), shard)
            }
            _ => Fate::Passes,
        }
    }

    /// Notes any segment.
    #[inline(never)]
    pub fn note(&mut self, now_us: u64, word: Word, shard: &Shard) -> Fate {
        let Origin { id, from_server } = word.origin;
        if shard.forwarded(id).is_some_and(Forwarded::is_direct) {
            return self.note_direct(now_us, word, shard);
        }
        if word.flags.rst() && word.seq == PROBE {
            // Who waits for a SYN-ACK answers a probe like this, and waits on. So does who knows of no
            // connection: that counts as no answer.
            return Fate::Ends;
        }
        let introduced_at = shard.forwarded(id).and_then(Forwarded::introduced_at);
        let known = self.tracks.get_mut(id as usize).filter(|track| track.marks != 0);
        // Without marks its end waits to be logged.
        let Some(track) = known else { return Fate::Passes };
        let (from, to) = (usize::from(from_server), usize::from(!from_server));
        track.marks &= !(PROBED << from);
        if word.end != word.seq {
            track.used = clock(now_us);
            if !word.flags.fin() {
                track.marks &= !INHERITED;
            }
        }
        if track.marks & AWAITED != 0 && from_server {
            if word.flags.rst() {
                return self.note_refusal(now_us, id, shard);
            }
            if !word.flags.syn() {
                self.report(id, ForwardChange::PortInUse);
                return Fate::Ends;
            }
            track.marks &= !AWAITED;
            // The client hears of this server, so it gets no other one.
            self.changes.retain(|(other, change)| *other != id || !change.is_retry());
            // What the client is about to acknowledge.
            track.acked[to] = word.end;
        }
        // After a takeover this node does not know what is expected.
        let is_near = |number: SeqNumber, expected: SeqNumber| {
            expected == SeqNumber::default() || number.distance(expected).unsigned_abs() < REACH
        };
        // Who has forged the SYN does not know the server's number.
        let answers = !from_server
            && track.marks & (AWAITED | HALF_OPEN) == HALF_OPEN
            && word.flags.ack()
            && !word.flags.rst()
            && is_near(word.ack, track.acked[from]);
        if answers && self.changes.try_push((id, ForwardChange::Established)).is_ok() {
            track.marks &= !HALF_OPEN;
        }
        if word.flags.ack() {
            track.acknowledge_any(&word, shard);
            if track.acked[to] == SeqNumber::default() && !word.flags.rst() {
                track.acked[to] = word.seq;
                track.marks |= GUESSED << to;
            }
        }
        if word.flags.fin() {
            track.fins[from] = word.end;
            track.marks |= FIN << from;
            track.blame(&word);
        }
        let closed = track.marks & (FIN | FIN << 1 | GUESSED | GUESSED << 1) == FIN | FIN << 1
            && track.acked[0].ge(track.fins[1])
            && track.acked[1].ge(track.fins[0]);
        let reset = word.flags.rst() && is_near(word.seq, track.acked[to]);
        let first = introduced_at.filter(|_| track.marks & STRANGE != 0 && word.flags.ack());
        if (closed || reset) && track.marks & DONE == 0 {
            if reset {
                track.blame(&word);
            }
            self.close(now_us, id);
        }
        match first {
            None => Fate::Passes,
            // If the header is lost, the client sends its first byte again: it misses the acknowledgment.
            Some(first) if !from_server && word.seq.le(first) => Fate::Follows,
            Some(_) if !from_server => Fate::Passes,
            Some(first) if word.ack.lt(first) => Fate::Lacks,
            Some(_) => {
                if self.changes.try_push((id, ForwardChange::HeaderTaken)).is_ok() {
                    self.tracks[id as usize].marks &= !STRANGE;
                }
                Fate::Passes
            }
        }
    }

    /// A connection is over. If that finds no room in the log now, its removal says so.
    fn close(&mut self, now_us: u64, id: u32) {
        let track = &mut self.tracks[id as usize];
        track.marks = track.marks & !AWAITED | DONE;
        self.leaving.push_back((id, now_us));
        self.report(id, ForwardChange::Closed);
    }

    /// Whether a client's SYN is for the next step, as all are whose server has not answered. Where the old
    /// connection is over the client gets a new one.
    pub fn leaves_to_step(&mut self, id: u32) -> bool {
        let marks = self.tracks.get(id as usize).map_or(0, |track| track.marks);
        if marks & DONE != 0 {
            self.report(id, ForwardChange::Ended);
        }
        marks == 0 || marks & (AWAITED | STRANGE | DONE) != 0
    }

    /// Has something about a connection logged. Without room it is seen again.
    pub fn report(&mut self, id: u32, what: ForwardChange) {
        let is_new = !self.changes.contains(&(id, what));
        let ends = matches!(what, ForwardChange::Ended | ForwardChange::Unanswered);
        if is_new && self.changes.try_push((id, what)).is_ok() && ends {
            self.forget(id);
        }
    }

    fn forget(&mut self, id: u32) {
        if let Some(track) = self.tracks.get_mut(id as usize) {
            track.marks = 0;
        }
        self.telling.retain(|(other, _)| *other != id);
    }

    /// The shard has ended a connection by itself: what waits to be logged is not about the next one with its
    /// number.
    pub fn drop_connection(&mut self, id: u32) {
        self.forget(id);
        self.changes.retain(|(other, _)| *other != id);
    }

    /// Looks for what time brings. `all`: at those too that may be silent.
    pub fn look(&mut self, now_us: u64, shard: &Shard, all: bool) {
        while let Some(&(id, since_us)) = self.leaving.front() {
            let stays = now_us < since_us + LINGER_US && self.leaving.len() <= shard.most_closed();
            if stays || self.changes.is_full() {
                break;
            }
            self.leaving.pop_front();
            if self.tracks[id as usize].marks & DONE != 0 {
                self.report(id, ForwardChange::Ended);
            }
        }
        self.look_at_copies(now_us, shard);
        self.end_pauses(now_us);
        if !all || !self.telling.is_empty() {
            return;
        }
        for _ in 0..LOOKED_AT.min(self.tracks.len()) {
            if self.telling.is_full() {
                return;
            }
            self.next = (self.next + 1) % self.tracks.len();
            let id = self.next as u32;
            self.note_carrier(now_us, id);
            if let Some(what) = self.due(now_us, id, shard) {
                self.telling.push((id, what));
            }
        }
    }

    /// What the ends of a silent connection have to be told now.
    fn due(&self, now_us: u64, id: u32, shard: &Shard) -> Option<Telling> {
        let track = &self.tracks[id as usize];
        let silent_us = Track::since_us(now_us, track.used);
        if track.marks == 0 || track.marks & DONE != 0 || silent_us < LINGER_US {
            return None;
        }
        if shard.forwarded(id).is_some_and(Forwarded::is_direct) {
            return track.due_direct(now_us, shard.forwarded_patience(id));
        }
        let (idle_us, keepalive) = shard.forwarded_patience(id);
        let probed_us = Track::since_us(now_us, track.probed);
        if track.marks & HALF_OPEN != 0 {
            // A client that waits for its server knows of no connection yet: it is not probed.
            let patience_us = shard.prospects(id).map_or(0, |(patience_us, _)| patience_us);
            return (probed_us > patience_us.max(HANDSHAKE_US)).then_some(Telling::Reset);
        }
        if idle_us.is_some_and(|most| silent_us > most) {
            return Some(Telling::Reset);
        }
        // The probe at a takeover may have outdated numbers, which some ends ignore.
        if track.marks & (PROBED | PROBED << 1) == 0 || track.marks & INHERITED != 0 {
            return (silent_us >= keepalive.idle_us && probed_us >= track.silence_us(&keepalive))
                .then_some(Telling::Probe);
        }
        let gone = track.probes >= keepalive.probes;
        let what = if gone { Telling::Reset } else { Telling::Probe };
        (probed_us >= keepalive.interval_us).then_some(what)
    }

    /// Whether the ends of any connection have to be told something.
    #[inline]
    pub fn has_telling(&self) -> bool {
        !self.telling.is_empty() || !self.inherited.is_empty()
    }

    /// The next connection whose ends have to be told something.
    pub fn next_telling(&mut self) -> Option<(u32, Telling)> {
        let due = self.telling.pop();
        let is_open = |id: &usize| self.tracks[*id].marks & (KNOWN | AWAITED | DONE) == KNOWN;
        due.or_else(|| Some((self.inherited.find(is_open)? as u32, Telling::Probe)))
    }

    /// The ends of a connection are being probed. Returns the number and the acknowledgment for each, the client
    /// first: one byte too old (RFC 9293 3.8.4), if that is known.
    pub fn probe(&mut self, now_us: u64, id: u32, shard: &Shard) -> [(SeqNumber, SeqNumber); 2] {
        let unknown = [(PROBE, PROBE); 2];
        let Some(track) = self.tracks.get_mut(id as usize) else { return unknown };
        if track.marks & (PROBED | PROBED << 1) == 0 {
            track.probes = 0;
        }
        track.probes += 1;
        if Track::since_us(now_us, track.probed) >= TIME_WAIT_US {
            track.marks &= !INHERITED;
        }
        track.marks |= PROBED | PROBED << 1;
        track.probed = clock(now_us);
        // Firewalls drop made-up numbers, so those that the last primary has reported come before them.
        let known = [track.acked, shard.forwarded_acked(id)]
            .into_iter()
            .find(|acked| !acked.contains(&SeqNumber::default()));
        known.map_or(unknown, |[client, server]| [(client - 1, server), (server - 1, client)])
    }

    /// What each end expects next, the client first, if that is known. A client that has not answered its server
    /// may know nothing of it.
    pub fn expected(&self, id: u32) -> [Option<SeqNumber>; 2] {
        let Some(track) = self.tracks.get(id as usize) else { return [None; 2] };
        let [client, server] =
            track.acked.map(|acked| Some(acked).filter(|&acked| acked != SeqNumber::default()));
        [client.filter(|_| track.marks & HALF_OPEN == 0), server]
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use engine::config::Config;
    use engine::content::Content;

    use super::*;

    fn says(from_server: bool, seq: u32, ack: u32, flags: Flags) -> Word {
        let (seq, ack) = (SeqNumber(seq), SeqNumber(ack));
        let end = seq + u32::from(flags.fin());
        Word { origin: Origin { id: 0, from_server }, seq, end, ack, flags }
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
        tracker.note(0, says(false, 1000, 7000, Flags::ACK), &shard);
        let expected =
            [(6999, 1000), (999, 7000)].map(|(seq, ack)| (SeqNumber(seq), SeqNumber(ack)));
        assert_eq!(tracker.probe(0, 0, &shard), expected);
    }

    #[test]
    fn a_fin_from_before_a_takeover_is_not_taken_for_acknowledged() {
        let (mut tracker, shard) = inherited();
        let fin = Flags::ACK | Flags::FIN;
        tracker.note(0, says(false, 1001, 7001, Flags::ACK), &shard);
        tracker.note(0, says(false, 1000, 7001, fin), &shard);
        tracker.note(0, says(true, 7000, 1000, fin), &shard);
        assert!(tracker.leaving.is_empty());
        tracker.note(0, says(true, 7001, 1001, Flags::ACK), &shard);
        assert_eq!(tracker.leaving.len(), 1);
    }

    /// Each probe would keep both ends in TIME-WAIT, and the connection here.
    #[test]
    fn after_a_takeover_one_silence_outlasts_time_wait() {
        let (mut tracker, shard) = inherited();
        let keepalive = Keepalive { idle_us: 3_000_000, interval_us: 1_000_000, probes: 6 };
        tracker.tracks[0].marks |= INHERITED;
        tracker.probe(1_000_000, 0, &shard);
        assert_eq!(tracker.tracks[0].silence_us(&keepalive), TIME_WAIT_US);
        tracker.probe(67_000_000, 0, &shard);
        assert_eq!(tracker.tracks[0].silence_us(&keepalive), 3_000_000);
    }
}

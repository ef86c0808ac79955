//! What forwarded connections carry, as this node sees it. All is read off acknowledgments, so data that is sent
//! again counts once, and what both ends have acknowledged before a takeover is not lost.

use std::mem;

use arrayvec::ArrayVec;
use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, ForwardReport, Origin, Shard, Why};
use engine::tcp::State;

use super::{
    AWAITED, DONE, FIN, GUESSED, HALF_OPEN, KNOWN, MAX_CHANGES, Observed, PROBED, Track, Tracker,
    clock,
};

/// A connection that goes on is reported so often at most.
const REPORT_US: u64 = 1_000_000;

/// What a connection has carried since the last report.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    /// Bytes that each end has acknowledged, the client first. Fewer than none, if an older ACK came last.
    acked: [i64; 2],
    /// When the last report was; 0: there was none.
    reported: u32,
    why: Why,
}

/// What this node says of a connection in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrackStatus {
    pub state: State,
    /// Since data came last.
    pub idle_us: u64,
    /// Bytes from the client and to it that were not reported.
    pub bytes: [u64; 2],
}

impl Track {
    /// An end acknowledges what it has got.
    #[inline(always)]
    pub fn acknowledge(&mut self, origin: Origin, ack: SeqNumber, shard: &Shard) {
        let end = usize::from(origin.from_server);
        let known = mem::replace(&mut self.acked[end], ack);
        let is_known = known != SeqNumber::default() && self.flags & GUESSED << end == 0;
        let known = if is_known { known } else { inherited(origin, ack, shard) };
        self.traffic.acked[end] += i64::from(ack.distance(known));
    }

    /// The same if the other end may have closed: a FIN has a number, but is no byte.
    pub fn acknowledge_any(&mut self, observed: &Observed, shard: &Shard) {
        let (from, to) =
            (usize::from(observed.origin.from_server), usize::from(!observed.origin.from_server));
        let closes = |track: &Track| {
            track.flags & (FIN << to | GUESSED << from) == FIN << to
                && track.acked[from] != SeqNumber::default()
                && track.acked[from].ge(track.fins[to])
        };
        let before = closes(self);
        self.acknowledge(observed.origin, observed.ack, shard);
        self.flags &= !(GUESSED << from);
        self.traffic.acked[from] -= i64::from(closes(self)) - i64::from(before);
    }

    /// Notes the FIN of a client whose server answers it directly: it has a number, but is no byte.
    pub fn discount_fin(&mut self) {
        self.traffic.acked[1] -= 1;
    }

    /// Notes which end closes the connection or resets it.
    pub fn blame(&mut self, observed: &Observed) {
        let why = match (observed.flags.rst(), observed.origin.from_server) {
            (true, false) => Why::ClientReset,
            (true, true) => Why::ServerReset,
            (false, false) => Why::ClientClosed,
            (false, true) => Why::ServerClosed,
        };
        self.traffic.why = self.traffic.why.or(why);
    }

    /// Whether it has carried bytes since the last report, or has numbers that the next primary needs for its probes.
    fn has_news(&self) -> bool {
        self.bytes() != [0; 2] || self.traffic.reported == 0 && self.flags == KNOWN
    }

    /// Bytes from the client and to it since the last report.
    fn bytes(&self) -> [u64; 2] {
        let [client, server] = self.traffic.acked.map(|bytes| u64::try_from(bytes).unwrap_or(0));
        [server, client]
    }
}

/// What an end had acknowledged when another node reported it.
#[cold]
fn inherited(origin: Origin, ack: SeqNumber, shard: &Shard) -> SeqNumber {
    let known = shard.forwarded_acked(origin.id)[usize::from(origin.from_server)];
    if known == SeqNumber::default() { ack } else { known }
}

impl Tracker {
    /// Notes a connection that goes on, if the shard should hear of it.
    pub(super) fn note_carrier(&mut self, now_us: u64, id: u32) {
        let track = &self.tracks[id as usize];
        let is_due = Track::since_us(now_us, track.traffic.reported) >= REPORT_US;
        if track.flags != 0 && is_due && track.has_news() {
            // Without room, a later scan finds it again.
            let _full = self.carriers.try_push(id);
        }
    }

    /// Whether there may be anything to report.
    #[inline]
    pub fn has_reports(&self) -> bool {
        !self.carriers.is_empty() || !self.changes.is_empty()
    }

    /// Connections to be reported before their end is logged, and others that carry something.
    pub fn take_reporters(&mut self) -> [ArrayVec<u32, MAX_CHANGES>; 2] {
        let ends = self
            .changes
            .iter()
            .filter(|(_, change)| matches!(change, ForwardChange::Ended | ForwardChange::Closed));
        [ends.map(|(id, _)| *id).collect(), mem::take(&mut self.carriers)]
    }

    /// The news of a connection, if there are any.
    pub fn report_of(&self, id: u32) -> Option<ForwardReport> {
        let track = self.tracks.get(id as usize)?;
        let why = track.traffic.why;
        let [bytes_in, bytes_out] = track.bytes();
        // The next primary would put a guess into its probes, as if it had been acknowledged.
        let is_guess = |end| track.flags & GUESSED << end != 0;
        let acked =
            [0, 1].map(|end| if is_guess(end) { SeqNumber::default() } else { track.acked[end] });
        let report = ForwardReport { bytes_in, bytes_out, acked, why };
        (track.has_news() || why != Why::Unknown).then_some(report)
    }

    /// The reports are logged.
    pub fn note_reported(&mut self, now_us: u64, reports: &[(u32, ForwardReport)]) {
        for (id, report) in reports {
            if let Some(track) = self.tracks.get_mut(*id as usize) {
                let [client, server] = &mut track.traffic.acked;
                *client -= report.bytes_out as i64;
                *server -= report.bytes_in as i64;
                (track.traffic.reported, track.traffic.why) = (clock(now_us).max(1), Why::Unknown);
            }
        }
    }

    /// Notes why this node ends a connection itself.
    pub fn blame_silence(&mut self, now_us: u64, id: u32, shard: &Shard) {
        let (idle_us, _) = shard.forwarded_patience(id);
        let Some(track) = self.tracks.get_mut(id as usize) else { return };
        let silent_us = Track::since_us(now_us, track.used);
        let why = if track.flags & HALF_OPEN != 0 {
            Why::ClientSilent
        } else if idle_us.is_some_and(|most| silent_us > most) {
            Why::Limit
        } else if track.flags & PROBED != 0 {
            Why::ClientSilent
        } else {
            Why::ServerSilent
        };
        track.traffic.why = track.traffic.why.or(why);
    }

    /// A connection's status, if this node knows it.
    pub fn status(&self, now_us: u64, id: u32) -> Option<TrackStatus> {
        let track = self.tracks.get(id as usize).filter(|track| track.flags != 0)?;
        let has = |flags| track.flags & flags != 0;
        let state = if has(DONE) {
            State::TimeWait
        } else if has(FIN | FIN << 1) {
            State::Closing
        } else if has(AWAITED) {
            State::SynSent
        } else if has(HALF_OPEN) {
            State::SynReceived
        } else {
            State::Established
        };
        Some(TrackStatus {
            state,
            idle_us: Track::since_us(now_us, track.used),
            bytes: track.bytes(),
        })
    }
}

const _: () = assert!(size_of::<Track>() == 64);

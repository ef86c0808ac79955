//! Connections whose server has not answered yet. A copy of the client's SYN goes to the next server, so the client
//! need not repeat it.

use std::collections::VecDeque;

use arrayvec::ArrayVec;
use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, Origin, Shard};
use engine::wire::segment::Segment;
use engine::wire::{Checksums, ipv6};

use super::{AWAITED, Fate, KNOWN, Track, Tracker, flags_of};

/// SYNs of which there is a copy; others come again by themselves.
pub(super) const MOST_COPIES: usize = 1024;
/// Longest of them: both headers with all options, and no data.
const COPY_BYTES: usize = ipv6::HEADER_LEN + 60;
/// Times that a copy is used in one round.
const MOST_REPEATS: u8 = 8;
/// Time between two rounds of servers, as with relays.
const PAUSE_US: u64 = 250_000;

/// A copy of a SYN whose server has not answered.
#[derive(Debug)]
pub(super) struct SynCopy {
    id: u32,
    /// What the server has to acknowledge: a later connection may have the same number.
    next: SeqNumber,
    at_us: u64,
    repeats: u8,
    packet: ArrayVec<u8, COPY_BYTES>,
}

impl Tracker {
    /// Notes the connections that a step has made of SYNs, and keeps copies of these.
    pub fn note_step<'p>(
        &mut self,
        now_us: u64,
        shard: &Shard,
        packets: impl Iterator<Item = &'p [u8]>,
    ) {
        for packet in packets {
            let Ok(segment) = Segment::parse(packet, Checksums::Trusted) else { continue };
            if !segment.flags.syn() || segment.flags.ack() {
                continue;
            }
            let Some(Origin { id, from_server: false }) = shard.forwarded_of(&segment) else {
                continue;
            };
            if self.tracks.len() <= id as usize {
                self.tracks.resize(id as usize + 1, Track::default());
            }
            let track = &mut self.tracks[id as usize];
            if track.flags != 0 {
                continue;
            }
            let connection = shard.forwarded(id);
            if let Some(connection) = connection.filter(|connection| connection.is_direct()) {
                // Nobody hears its server's answer.
                *track = Track::new(now_us, flags_of(connection));
                track.acked[1] = segment.seq + 1;
                continue;
            }
            let next = segment.seq + 1;
            *track = Track::new(now_us, AWAITED | connection.map_or(KNOWN, flags_of));
            // What the server has to answer.
            track.acked[1] = next;
            let mut packet = ArrayVec::new();
            if packet.try_extend_from_slice(segment.packet).is_ok() {
                keep(&mut self.copies, SynCopy { id, next, at_us: now_us, repeats: 0, packet });
            }
        }
    }

    /// A server has answered a SYN with a RST. The client only gets that when its time is over.
    pub(super) fn note_refusal(&mut self, now_us: u64, id: u32, shard: &Shard) -> Fate {
        let (patience_us, has_next) = shard.prospects(id).unwrap_or_default();
        if has_next {
            self.report(id, ForwardChange::Refused);
            return Fate::Ends;
        }
        if Track::since_us(now_us, self.tracks[id as usize].probed) + PAUSE_US > patience_us {
            self.report(id, ForwardChange::Unanswered);
            return Fate::Passes;
        }
        if let Some(copy) = self.take_copy(id) {
            keep(&mut self.paused, SynCopy { at_us: now_us, ..copy });
        }
        Fate::Ends
    }

    /// Begins the next round for clients whose pause is over.
    pub(super) fn end_pauses(&mut self, now_us: u64) {
        while !self.changes.is_full()
            && let Some(copy) = self.paused.pop_front_if(|copy| copy.at_us + PAUSE_US <= now_us)
        {
            if self.awaits(&copy) {
                self.report(copy.id, ForwardChange::NextRound);
                keep(&mut self.copies, SynCopy { at_us: now_us, repeats: 0, ..copy });
            }
        }
    }

    /// Whether the connection of this SYN still waits for a server.
    fn awaits(&self, copy: &SynCopy) -> bool {
        let track = &self.tracks[copy.id as usize];
        track.flags & AWAITED != 0 && track.acked[1] == copy.next
    }

    fn take_copy(&mut self, id: u32) -> Option<SynCopy> {
        let place = self.copies.iter().rposition(|copy| copy.id == id && self.awaits(copy))?;
        self.copies.remove(place)
    }

    /// Finds servers that have not answered in time.
    pub(super) fn look_at_copies(&mut self, now_us: u64, shard: &Shard) {
        while let Some(copy) = self.copies.front() {
            let prospects = self.awaits(copy).then(|| shard.prospects(copy.id)).flatten();
            let Some((patience_us, has_next)) = prospects else {
                self.copies.pop_front();
                continue;
            };
            if now_us < copy.at_us + patience_us || self.changes.is_full() {
                return;
            }
            let id = copy.id;
            if has_next {
                return self.report(id, ForwardChange::Refused);
            }
            self.report(id, ForwardChange::Unanswered);
            self.copies.pop_front();
        }
    }

    /// The copy of a connection's SYN, to be used once more.
    pub fn repeat(&mut self, now_us: u64, id: u32) -> Option<ArrayVec<u8, COPY_BYTES>> {
        let mut copy = self.take_copy(id)?;
        copy.repeats += 1;
        copy.at_us = now_us;
        let packet = copy.packet.clone();
        if copy.repeats < MOST_REPEATS {
            self.copies.push_back(copy);
        }
        Some(packet)
    }
}

/// Appends a copy. Where there are too many the oldest goes: its client repeats the SYN itself.
fn keep(copies: &mut VecDeque<SynCopy>, copy: SynCopy) {
    if copies.len() == MOST_COPIES {
        copies.pop_front();
    }
    copies.push_back(copy);
}

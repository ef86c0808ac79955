//! Sends new frames, singly, in bundles or with references, and retransmits lost ones.

use std::ops::Range;

use super::payload::Parts;
use super::{Sender, SessionCounters};
use crate::frame::{Frames, MAX_BUNDLE_BYTES};
use crate::loans::Loans;

/// Maximum number of frames in a bundle. With an MTU of 1500, this is enough for [`MAX_BUNDLE_BYTES`].
pub(super) const MAX_BUNDLE_FRAMES: usize = 48;

/// Returns a function that emits a range of frames in full.
fn in_full(
    loans: &Loans<impl AsRef<[u8]>>,
    emit: &mut impl FnMut(&Frames<'_>) -> bool,
) -> impl FnMut(&Sender, Range<u64>) -> bool {
    |sender, frames| {
        let (sequence, is_bundle) = (frames.start, frames.end - frames.start > 1);
        let batch_end = sender.slots[sender.index(frames.end - 1)].batch_end;
        let bundled_bytes = is_bundle.then_some(sender.payload_bytes as u16);
        let mut parts = Parts::new();
        sender.gather(frames, loans, &mut parts);
        emit(&Frames { sequence, batch_end, bundled_bytes, has_references: false, parts: &parts })
    }
}

impl Sender {
    /// Returns whether [`poll`](Self::poll) has frames to send for the first time.
    pub(in crate::session) fn has_new(&self) -> bool {
        self.unsent < self.finished.min(self.limit) && self.flight.has_room()
    }

    pub(in crate::session) fn may_bundle(&self, now_us: u64) -> bool {
        self.bundling.as_ref().is_some_and(|bundling| bundling.is_allowed(now_us))
    }

    pub(in crate::session) fn next_deadline_us(&self) -> Option<u64> {
        if self.has_new() {
            return Some(0);
        }
        let timer_us = self.timer_us.map(|from_us| from_us + self.rtt.timeout_us(self.backoff));
        let missing_us = (self.missing > 0).then_some(self.missing_due_us);
        [timer_us, missing_us].into_iter().flatten().min()
    }

    /// Sends the frames that are due: first lost frames, then new frames, then retransmissions after a timeout. `emit`
    /// returns `false` if it cannot accept a frame right now.
    pub(in crate::session) fn poll(
        &mut self,
        now_us: u64,
        loans: &Loans<impl AsRef<[u8]>>,
        counters: &mut SessionCounters,
        emit: &mut impl FnMut(&Frames<'_>) -> bool,
    ) {
        if self.oldest == self.unsent && self.unsent < self.finished {
            let index = self.index(self.unsent);
            self.slots[index].due_since_us.get_or_insert(now_us);
        }
        let all_accepted = self.send_missing(now_us, counters, &mut in_full(loans, emit))
            && self.send_new(now_us, loans, counters, emit);
        if !all_accepted {
            return;
        }
        let pending = self.oldest < self.finished;
        match self.timer_us {
            // Frames are pending but none is in flight, so the peer has granted no credit. Its credit update may be
            // lost, so start the timer to send a probe.
            None if pending => self.timer_us = Some(now_us),
            Some(from_us) if now_us >= from_us + self.rtt.timeout_us(self.backoff) => {
                self.timer_us = Some(now_us);
                self.backoff = self.backoff.saturating_add(1);
                counters.timeouts += 1;
                self.send_on_timeout(now_us, counters, &mut in_full(loans, emit));
            }
            _ => {}
        }
    }

    fn send_missing(
        &mut self,
        now_us: u64,
        counters: &mut SessionCounters,
        send: &mut impl FnMut(&Sender, Range<u64>) -> bool,
    ) -> bool {
        if self.missing == 0 || now_us < self.missing_due_us {
            return true;
        }
        let delay_us = self.rtt.loss_delay_us();
        let mut next_due_us = u64::MAX;
        for sequence in self.oldest..self.unsent {
            let slot = self.slots[self.index(sequence)];
            if !slot.missing {
                continue;
            }
            let due_us = slot.sent_us.saturating_add(delay_us);
            let is_new_repair = slot.is_tapped && !slot.is_repaired && sequence > self.oldest;
            if is_new_repair && !self.flight.has_room_for_repair() {
                next_due_us = next_due_us.min(now_us + delay_us);
            } else if now_us < due_us {
                next_due_us = next_due_us.min(due_us);
            } else if !self.send_one(now_us, sequence, counters, send) {
                return false;
            }
        }
        self.missing_due_us = next_due_us;
        true
    }

    fn send_new(
        &mut self,
        now_us: u64,
        loans: &Loans<impl AsRef<[u8]>>,
        counters: &mut SessionCounters,
        emit: &mut impl FnMut(&Frames<'_>) -> bool,
    ) -> bool {
        while self.has_new() {
            let tapped = self.next_tapped(now_us).unwrap_or(u64::MAX);
            let sent = if tapped == self.unsent
                && let Some(sent) = self.send_references(now_us, loans, counters, emit)
            {
                sent
            } else {
                let send = &mut in_full(loans, emit);
                self.may_bundle(now_us) && self.send_bundle(now_us, tapped, counters, send)
                    || self.send_one(now_us, self.unsent, counters, send)
            };
            if !sent {
                return false;
            }
        }
        true
    }

    /// Sends the next new frames of one batch, below `end`, as a bundle. Returns `false` if there is only one, or
    /// `send` refuses.
    fn send_bundle(
        &mut self,
        now_us: u64,
        end: u64,
        counters: &mut SessionCounters,
        send: &mut impl FnMut(&Sender, Range<u64>) -> bool,
    ) -> bool {
        let (first, mut count, mut bytes) = (self.unsent, 0, 0);
        for sequence in (first..self.finished.min(self.limit).min(end)).take(MAX_BUNDLE_FRAMES) {
            let slot = &self.slots[self.index(sequence)];
            bytes += slot.length as usize;
            count += u64::from(bytes <= MAX_BUNDLE_BYTES);
            if bytes > MAX_BUNDLE_BYTES || slot.batch_end {
                break;
            }
        }
        if count < 2 || !send(self, first..first + count) {
            return false;
        }
        (first..first + count).for_each(|sequence| self.record_sent(now_us, sequence, counters));
        self.slots[self.index(first + count / 2)].marks_datagram = true;
        self.bundling.iter_mut().for_each(|bundling| bundling.on_sent(now_us));
        counters.bundles_sent += 1;
        true
    }

    /// Handles a timeout by sending the oldest frame, whose loss blocks all later ones, and the newest frame, whose
    /// arrival makes the peer report all gaps immediately.
    fn send_on_timeout(
        &mut self,
        now_us: u64,
        counters: &mut SessionCounters,
        send: &mut impl FnMut(&Sender, Range<u64>) -> bool,
    ) {
        let newest = self.unsent.saturating_sub(1);
        let sent = self.send_one(now_us, self.oldest, counters, send);
        if sent && newest > self.oldest && !self.slots[self.index(newest)].held {
            self.send_one(now_us, newest, counters, send);
        }
    }

    fn send_one(
        &mut self,
        now_us: u64,
        sequence: u64,
        counters: &mut SessionCounters,
        send: &mut impl FnMut(&Sender, Range<u64>) -> bool,
    ) -> bool {
        let sent = send(self, sequence..sequence + 1);
        if sent {
            self.record_sent(now_us, sequence, counters);
        }
        sent
    }

    pub(super) fn record_sent(
        &mut self,
        now_us: u64,
        sequence: u64,
        counters: &mut SessionCounters,
    ) {
        let index = self.index(sequence);
        let slot = &mut self.slots[index];
        slot.sent_us = now_us;
        slot.sends = slot.sends.saturating_add(1);
        self.missing -= usize::from(std::mem::take(&mut slot.missing));
        if sequence == self.unsent {
            slot.due_since_us.get_or_insert(now_us);
            self.unsent += 1;
            match slot.is_tapped {
                true => self.flight.tapped_bytes += u64::from(slot.length),
                false => self.flight.on_sent(slot.length.into()),
            }
            counters.frames_sent += 1;
            counters.bytes_sent += u64::from(slot.length);
            if sequence == self.oldest {
                self.timer_us = Some(now_us);
            }
        } else {
            counters.frames_retransmitted += 1;
            if slot.is_tapped && !std::mem::replace(&mut slot.is_repaired, true) {
                self.flight.repaired_bytes += u64::from(slot.length);
            }
        }
    }
}

//! How a connection ends whose server answers the client without us. This node sees what the client sends alone:
//!
//! | what it sees of the client | when the connection is over |
//! |---|---|
//! | a RST | after [`LINGER_US`](super::LINGER_US) |
//! | a FIN, and that it has acknowledged the server's | after [`CLOSED_US`] |
//! | a FIN, and it answers a probe with a RST: it has closed the connection | at once |
//! | a FIN alone: it may still wait for the server's last words | after [`HALF_CLOSED_US`] of silence |
//! | nothing behind its SYN | after [`OPENING_US`]: if it was not forged it comes again |
//! | no answer to several probes, or no news for the service's `idle_timeout_s` | then |

use engine::config::Keepalive;
use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, Origin, Shard};

use super::{
    DONE, FIN, Fate, HALF_OPEN, INHERITED, MOST_IN_FLIGHT, Notice, Observed, PROBE, PROBED, REACH,
    Track, Tracker, clock,
};

/// The last ACK may be lost, and the server's FIN come again.
const CLOSED_US: u64 = 2_000_000;
/// LVS waits as long.
const HALF_CLOSED_US: u64 = 120_000_000;
/// In that time a server has repeated its SYN-ACK three times.
const OPENING_US: u64 = 10_000_000;

impl Track {
    /// Notes the numbers of a client's segment: what it expects next, and what its server does.
    #[inline(always)]
    pub(super) fn hear(&mut self, now_us: u64, observed: &Observed, shard: &Shard) {
        if observed.ack != self.acked[0] || observed.end != observed.seq {
            self.used = clock(now_us);
        }
        if observed.ack != self.acked[0] {
            self.fins[0] = self.acked[0];
            self.acknowledge(observed.origin, observed.ack, shard);
        }
        // The server's acknowledgments do not come here, so what the client has sent counts.
        self.acknowledge(Origin { from_server: true, ..observed.origin }, observed.end, shard);
    }

    /// Whether the client has acknowledged a single number last. That is a FIN, next to always.
    fn has_server_closed(&self) -> bool {
        self.fins[0] != SeqNumber::default() && self.acked[0].distance(self.fins[0]) == 1
    }

    /// The notice that is due for a silent connection.
    pub(super) fn due_direct(
        &self,
        now_us: u64,
        (idle_us, keepalive): (Option<u64>, Keepalive),
    ) -> Option<Notice> {
        let silent_us = Track::since_us(now_us, self.used);
        let probed_us = Track::since_us(now_us, self.probed);
        if self.flags & HALF_OPEN != 0 {
            return (silent_us.min(probed_us) > OPENING_US).then_some(Notice::Nothing);
        }
        if idle_us.is_some_and(|most| silent_us > most) {
            return Some(Notice::Reset);
        }
        let was_probed = self.flags & PROBED != 0;
        if self.flags & FIN != 0 {
            let most = if self.has_server_closed() { CLOSED_US } else { HALF_CLOSED_US };
            // Asked once: a client in TIME-WAIT stays there for longer each time.
            let was_asked = self.probed.wrapping_sub(self.used).cast_signed() > 0;
            return match silent_us > most {
                true => Some(Notice::Nothing),
                false => (!self.has_server_closed() && !was_asked).then_some(Notice::Probe),
            };
        }
        // The probe at a takeover may have outdated numbers, which some clients ignore.
        if !was_probed || self.flags & INHERITED != 0 {
            return (silent_us >= keepalive.idle_us && probed_us >= self.silence_us(&keepalive))
                .then_some(Notice::Probe);
        }
        let what = if self.probes >= keepalive.probes { Notice::Reset } else { Notice::Probe };
        (probed_us >= keepalive.interval_us).then_some(what)
    }
}

impl Tracker {
    /// Notes a client's segment.
    pub(super) fn note_direct(&mut self, now_us: u64, observed: Observed, shard: &Shard) -> Fate {
        let (id, flags) = (observed.origin.id, observed.flags);
        let known = self.tracks.get_mut(id as usize).filter(|track| track.flags != 0);
        // Without flags, its end waits to be logged.
        let Some(track) = known else { return Fate::Passes };
        let was_probed = track.flags & PROBED != 0;
        track.flags &= !(PROBED | PROBED << 1);
        if flags.rst() {
            let expected = track.acked[1];
            let is_near = expected == SeqNumber::default()
                || observed.seq.distance(expected).unsigned_abs() < REACH;
            let answers_probe = observed.seq == PROBE || observed.seq == expected - MOST_IN_FLIGHT;
            if answers_probe || was_probed && is_near && track.flags & FIN != 0 {
                // It knows of no connection: it has closed it, or waits for a SYN-ACK.
                if track.flags & HALF_OPEN == 0 {
                    self.report(id, ForwardChange::Ended);
                }
                return Fate::Ends;
            }
            if is_near && track.flags & DONE == 0 {
                track.blame(&observed);
                self.close(now_us, id);
            }
            return Fate::Passes;
        }
        if flags.syn() || !flags.ack() {
            return Fate::Passes;
        }
        // A client in TIME-WAIT replies to probes too, and a half-closed one still receives. Only its own bytes show
        // that its FIN has not passed an earlier primary.
        if observed.end != observed.seq && !flags.fin() {
            track.flags &= !INHERITED;
        }
        track.hear(now_us, &observed, shard);
        if flags.fin() && track.flags & FIN == 0 {
            track.flags |= FIN;
            track.discount_fin();
            track.blame(&observed);
        }
        // Nobody else answers the server's SYN.
        let answers = track.flags & HALF_OPEN != 0;
        if answers && self.changes.try_push((id, ForwardChange::Established)).is_ok() {
            track.flags &= !HALF_OPEN;
        }
        Fate::Passes
    }

    /// Whether the client has finished sending.
    pub fn is_closing(&self, id: u32) -> bool {
        self.tracks.get(id as usize).is_some_and(|track| track.flags & FIN != 0)
    }

    /// A repeated SYN ends a connection that its client has closed. It selects the next backend, if there is one and
    /// the current one has had enough time to respond.
    pub fn note_repeated_syn(&mut self, now_us: u64, id: u32, shard: &Shard) {
        if self.is_closing(id) {
            return self.report(id, ForwardChange::Ended);
        }
        let Some(track) = self.tracks.get_mut(id as usize) else { return };
        let since_us = Track::since_us(now_us, track.probed);
        let is_late = track.flags & HALF_OPEN != 0
            && shard
                .prospects(id)
                .is_some_and(|(patience_us, has_next)| has_next && since_us >= patience_us);
        if is_late {
            track.probed = clock(now_us);
            self.report(id, ForwardChange::Refused);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{KNOWN, TIME_WAIT_US};
    use super::*;

    /// That probe may have made-up numbers, which some clients ignore.
    #[test]
    fn unanswered_probe_of_a_takeover_starts_no_countdown() {
        let keepalive = Keepalive { idle_us: 3_000_000, interval_us: 1_000_000, probes: 6 };
        let track = Track::new(0, KNOWN | INHERITED | PROBED);
        assert_eq!(track.due_direct(TIME_WAIT_US - 1_000_000, (None, keepalive)), None);
        assert_eq!(
            track.due_direct(TIME_WAIT_US + 1_000_000, (None, keepalive)),
            Some(Notice::Probe)
        );
    }
}

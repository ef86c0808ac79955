//! Lets the guard predict how a step would handle a segment of an existing connection.

use super::{Shard, State};
use crate::tcp::validate::{Validation, reopens, validate};
use crate::time::Instant;
use crate::wire::segment::Segment;

impl Shard {
    /// Returns whether the shard has been flooded with unacceptable segments in the current second. If so, the caller
    /// should [screen](crate::guard::Guard::screen_known) further segments before logging them.
    #[inline]
    #[must_use]
    pub fn is_beset(&self, now: Instant) -> bool {
        self.shared.challenges.is_flooded(now, &self.config)
    }

    /// Returns how a step at `now` would classify a [looked-up](Self::look_up) segment if it were processed first.
    pub(crate) fn validate(&self, now: Instant, segment: &Segment<'_>) -> Validation {
        let Some(tcb) = self.slots.tcb(segment.slot_hint) else { return Validation::Acceptable };
        match tcb.state {
            State::Closed | State::SynSent => Validation::Acceptable,
            State::TimeWait if reopens(tcb, segment, self.config.tcp.timestamps) => {
                Validation::Acceptable
            }
            _ => validate(tcb, &self.shared, &self.config, self.now.max(now), segment),
        }
    }

    /// Returns whether a [looked-up](Self::look_up) segment would replace a connection in TIME-WAIT.
    pub(crate) fn would_reopen(&self, segment: &Segment<'_>) -> bool {
        let old = self.slots.tcb(segment.slot_hint).filter(|tcb| tcb.state == State::TimeWait);
        old.is_some_and(|tcb| reopens(tcb, segment, self.config.tcp.timestamps))
    }

    /// Returns whether `ack` returns a SYN cookie whose connection has already ended.
    pub(crate) fn has_spent(&self, ack: &Segment<'_>) -> bool {
        self.spent_cookies.contains(ack, self.now)
    }

    /// Returns whether a step at `now` may still send a challenge ACK (RFC 5961 7).
    pub(crate) fn may_challenge(&self, now: Instant) -> bool {
        !self.shared.challenges.is_exhausted(self.now.max(now))
    }
}

#[cfg(test)]
mod tests;

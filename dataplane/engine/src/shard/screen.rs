//! For the guard: predicts how a step would treat a segment of a known connection.

use super::{Shard, State};
use crate::tcp::validate::{Validation, reopens, validate};
use crate::time::Instant;
use crate::wire::segment::Segment;

impl Shard {
    /// Whether the shard is flooded with unacceptable segments in this second. If so,
    /// [screen](crate::guard::Guard::screen_known) further ones before logging them.
    #[inline]
    #[must_use]
    pub fn is_beset(&self, now: Instant) -> bool {
        self.shared.challenges.is_flooded(now, &self.config)
    }

    /// How a step at `now` would judge a [looked-up](Self::look_up) segment, if it came first.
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

    /// Whether a step at `now` may still send a challenge (RFC 5961 7).
    pub(crate) fn may_challenge(&self, now: Instant) -> bool {
        !self.shared.challenges.is_exhausted(self.now.max(now))
    }
}

#[cfg(test)]
mod tests;

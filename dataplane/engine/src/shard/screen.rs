//! For the guard: predicts how a step would treat a segment of a known connection.

use super::{Shard, State};
use crate::tcp::judge::{Judgement, judge, reopens};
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
    pub(crate) fn judge(&self, now: Instant, segment: &Segment<'_>) -> Judgement {
        let Some(tcb) = self.slots.tcb(segment.place) else { return Judgement::Acceptable };
        match tcb.state {
            State::Closed | State::SynSent => Judgement::Acceptable,
            State::TimeWait if reopens(tcb, segment, self.config.tcp.timestamps) => {
                Judgement::Acceptable
            }
            _ => judge(tcb, &self.shared, &self.config, self.now.max(now), segment),
        }
    }

    /// Whether a step at `now` may still send a challenge (RFC 5961 7).
    pub(crate) fn may_challenge(&self, now: Instant) -> bool {
        !self.shared.challenges.is_used_up(self.now.max(now))
    }
}

#[cfg(test)]
mod tests;

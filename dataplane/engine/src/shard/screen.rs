//! For the guard: what the step would make of a segment of a connection, without the step.

use super::{Shard, State};
use crate::tcp::judge::{Judgement, judge, reopens};
use crate::time::Instant;
use crate::wire::segment::Segment;

impl Shard {
    /// Whether so many segments of connections were worth nothing in this second that each further
    /// one should be [screened](crate::guard::Guard::screen_known) before it is logged. A flood is
    /// meant: in peace nobody is asked.
    #[inline]
    #[must_use]
    pub fn is_beset(&self, now: Instant) -> bool {
        self.shared.challenges.is_flooded(now, &self.config)
    }

    /// What a step at `now` would make of a segment that was [looked up](Self::look_up) and has a
    /// connection, if it were the step's first one of that.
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

//! Lets the guard predict how a step would handle a segment.

use super::Shard;
use crate::group::view;
use crate::guard::Forecast;
use crate::time::Instant;

impl Shard {
    /// Returns whether the shard has been flooded with unacceptable segments in the current second. If so, the caller
    /// should [screen](crate::guard::Guard::screen_known) further segments before logging them.
    #[inline]
    #[must_use]
    pub fn is_under_attack(&self, now: Instant) -> bool {
        self.shared.challenges.is_flooded(now, &self.config)
    }

    #[inline(always)]
    pub(crate) fn forecast(&self) -> Forecast<'_> {
        let Shard { now, shared, spent_cookies, forwarding, .. } = self;
        let shard = view!(self, self.relays.queues());
        Forecast { now: *now, shard, shared, spent_cookies, forwarding }
    }
}

#[cfg(test)]
mod tests;

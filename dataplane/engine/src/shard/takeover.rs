//! Takeover handling in a shard.

use super::{Shard, context};
use crate::egress::Egress;
use crate::time::Instant;

impl Shard {
    /// Records that this node took over from a failed primary at `now`. Does not advance shard time. A switchover is
    /// lossless and does not need this call.
    pub fn take_over(&mut self, now: Instant) {
        self.shared.took_over_at = Some(self.now.max(now));
    }

    /// Makes every connection send its first unacknowledged segment or an ACK after a takeover, starting with the most
    /// recently active. Each call emits at most as many packets as a step, so call it until
    /// [`kicks_next`](Self::kicks_next) returns `None`. A connection that sends during an intervening step is kicked in
    /// that step.
    ///
    /// Every replica must make the same sequence of calls.
    pub fn kick<E: Egress>(&mut self, now: Instant, egress: &mut E) {
        self.now = self.now.max(now);
        if let Some(mut round) = self.kick.advance(self.now, &mut self.slots) {
            let mut budget = self.config.max_packets_per_step;
            while budget > 0
                && let Some(id) = self.kick.pop(&mut round, &self.slots)
            {
                let mut context = context!(self);
                let Some(slot) = self.slots.get_mut(id) else { continue };
                context.charge_to(&slot.tcb);
                // Any output after the first packet is deferred to the next step.
                let mut quota = 1;
                let more = slot.send(id, &mut context, egress, &mut quota);
                budget -= 1 - quota;
                self.finish_send(id, more);
            }
        }
        self.kick.end_if_done();
        self.shared.digest.fold(self.now.as_micros());
    }

    /// Returns the rank of the next [`kick`](Self::kick) call, or `None` if no kick is in progress. The rank is 0 while
    /// connections are being sorted, then increases by one for each doubling of idle time.
    #[must_use]
    pub fn kicks_next(&self) -> Option<u16> {
        self.kick.next_rank(&self.slots)
    }
}

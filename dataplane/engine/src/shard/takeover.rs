//! A shard's part in a takeover.

use super::{Shard, context};
use crate::egress::Egress;
use crate::time::Instant;

impl Shard {
    /// This node, which has held the shard as a backup, serves from `now` on, since the node that
    /// served has died. Not for a switchover, at which nobody misses anything. The time of the last
    /// step stays what it is.
    pub fn take_over(&mut self, now: Instant) {
        self.shared.took_over_at = Some(self.now.max(now));
    }

    /// Takeover: has every connection send at once what its peer may be waiting for, the most
    /// recently active first: the first unacknowledged segment, or an ACK. One call does a portion,
    /// and emits as much as one step may; it is to be repeated while there are
    /// [more](Self::kicks_next). Steps may come between; connections that have something to do then
    /// have their kick with it.
    ///
    /// Each call counts: a replica must be given all of them.
    pub fn kick<E: Egress>(&mut self, now: Instant, egress: &mut E) {
        self.now = self.now.max(now);
        if let Some(mut round) = self.kick.advance(self.now, &mut self.slots) {
            let mut budget = self.config.max_packets_per_step;
            while budget > 0
                && let Some(id) = self.kick.pop(&mut round, &self.slots)
            {
                self.send_kick(id, egress, &mut budget);
            }
        }
        self.kick.end_if_done();
        self.shared.digest.fold(self.now.as_micros());
    }

    /// Whom the next call of [`kick`](Self::kick) is for: the longer these have been idle, the
    /// higher, a step for each octave; 0 as long as that is not known. `None`: no kick is under
    /// way.
    #[must_use]
    pub fn kicks_next(&self) -> Option<u16> {
        self.kick.next_rank(&self.slots)
    }

    /// One packet and no more: whatever else it has to send waits until all are kicked, or for its
    /// turn in the next step.
    fn send_kick<E: Egress>(&mut self, id: u32, egress: &mut E, budget: &mut u32) {
        let mut context = context!(self);
        let Some(slot) = self.slots.get_mut(id) else { return };
        context.charge_to(&slot.tcb);
        let mut quota = 1;
        let more = slot.send(id, &mut context, egress, &mut quota);
        *budget -= 1 - quota;
        self.settle(id, more);
    }
}

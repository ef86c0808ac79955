//! A shard's part in a takeover.

use super::{Shard, context};
use crate::egress::Egress;
use crate::time::Instant;

impl Shard {
    /// Notes that this node serves from `now` on because the primary died. A switchover loses
    /// nothing and needs no call. Shard time does not advance.
    pub fn take_over(&mut self, now: Instant) {
        self.shared.took_over_at = Some(self.now.max(now));
    }

    /// After a takeover, makes every connection send its first unacknowledged segment or an ACK,
    /// the most recently active first. Each call emits as much as a step; repeat it while there are
    /// [more](Self::kicks_next). A connection that sends in a step meanwhile is kicked there.
    ///
    /// A replica must repeat every call.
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

    /// The rank of the next [`kick`](Self::kick) call: 0 while sorting, then one higher for each
    /// doubling of idle time. `None` if no kick is in progress.
    #[must_use]
    pub fn kicks_next(&self) -> Option<u16> {
        self.kick.next_rank(&self.slots)
    }

    /// Sends one packet. Any further output waits for the next step.
    fn send_kick<E: Egress>(&mut self, id: u32, egress: &mut E, budget: &mut u32) {
        let mut context = context!(self);
        let Some(slot) = self.slots.get_mut(id) else { return };
        context.charge_to(&slot.tcb);
        let mut quota = 1;
        let more = slot.send(id, &mut context, egress, &mut quota);
        *budget -= 1 - quota;
        self.finish_send(id, more);
    }
}

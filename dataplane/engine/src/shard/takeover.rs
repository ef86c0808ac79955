//! Takeover handling in a shard.

use super::{Shard, context};
use crate::egress::Egress;

impl Shard {
    pub(super) fn kick<E: Egress>(&mut self, egress: &mut E) {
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

    /// Returns the rank of the next [kick](super::Input::Kick), or `None` if no kick is in progress. The rank is 0 while
    /// connections are being sorted, then increases by one for each doubling of idle time.
    #[must_use]
    pub fn kicks_next(&self) -> Option<u16> {
        self.kick.next_rank(&self.slots)
    }
}

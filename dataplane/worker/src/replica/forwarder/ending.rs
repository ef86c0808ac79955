//! Logs an input that terminates forwarded connections, such as a command or a new writer.
//!
//! Their packets stop at once. The shard keeps them as *aborted* until the tracker has reset their
//! endpoints, which can take seconds, so a new primary finishes the work after a failover.

use engine::shard::{Input, OpenClient, Shard};

use crate::io::Io;
use crate::nic::Nic;
use crate::replica::encoding::body_len;
use crate::replica::stepper::{Now, Stepper};

impl<N: Nic> Stepper<N> {
    /// Like [`log_and_step`](Self::log_and_step), for an input that terminates the forwarded
    /// connections that match `ends`.
    #[cold]
    pub(in crate::replica) fn log_and_end(
        &mut self,
        index: usize,
        now: Now,
        input: Input<'_>,
        io: &mut Io<N>,
        ends: impl Fn(&Shard, u32) -> bool,
    ) -> bool {
        let (entries, _) = self.shards.slots[index].shard.forwarded().entries();
        let is_ready = self.has_capacity(index, body_len(input), true, io)
            && self.shards.budget.admits_pass(entries);
        if !is_ready {
            return false;
        }

        let slot = &mut self.shards.slots[index];
        slot.tracker.resets_after = Some(self.log.lsn);
        for id in 0..entries as u32 {
            if ends(&slot.shard, id) {
                slot.tracker.abort(now.local_us, id);
            }
        }
        self.log_and_step(index, now, input, io)
    }

    /// Like [`log_and_end`](Self::log_and_end), for a few clients of any kind.
    pub(in crate::replica) fn log_disconnect(
        &mut self,
        index: usize,
        now: Now,
        clients: &[OpenClient],
        io: &mut Io<N>,
    ) -> bool {
        let input = Input::Disconnect(clients);
        if !self.has_capacity(index, body_len(input), true, io) {
            return false;
        }

        let slot = &mut self.shards.slots[index];
        for id in clients.iter().filter_map(|client| slot.shard.forwarded_id(client)) {
            slot.tracker.resets_after = Some(self.log.lsn);
            slot.tracker.abort(now.local_us, id);
        }
        self.log_and_step(index, now, input, io)
    }
}

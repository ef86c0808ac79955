//! ICMP errors that concern a connection.

use std::ops::Range;

use contract::Path;
use engine::hash::flow_hash;
use engine::shard::Input;
use engine::wire::icmp_error::IcmpError;

use crate::io::Io;
use crate::nic::{Frame, Nic};

use crate::replica::stepper::{Now, Stepper};

impl<N: Nic> Stepper<N> {
    /// Queues an ICMP error for its shard. ICMP errors are easy to forge, so only those that the shard would act on are
    /// logged, and at a limited rate.
    pub fn queue_icmp_error(
        &mut self,
        now_us: u64,
        path: Path,
        frame: N::Frame,
        packet: Range<usize>,
        io: &mut Io<N>,
    ) {
        if !self.ownership.forwards() {
            io.counters.drop_not_serving += 1;
            return;
        }
        let Ok(error) = IcmpError::parse(&frame.bytes()[packet.clone()]) else {
            io.counters.drop_icmp_error += 1;
            return;
        };
        let shard = self.shards.of_hash(flow_hash(&error.flow));
        let owner = self.shards.owner_of(shard);
        if owner != io.index {
            return io.hand_off(owner, path, frame);
        }
        if self.ownership.only_forwards()
            && !self.shards.slot_mut(shard).is_some_and(|slot| slot.expects_error(now_us, &error))
        {
            io.counters.drop_not_serving += 1;
            return;
        }
        if let Some(slot) = self.shards.slot_mut(shard)
            && slot
                .forward_icmp_error(now_us, self.ownership.source, &error, (frame, packet), io)
                .is_none()
        {
            return;
        }
        let limit = &mut io.limits.icmp_errors;
        let queued = self.shards.slot_mut(shard).is_some_and(|slot| {
            slot.shard.connections().accepts_error(&error)
                && limit.allows(now_us)
                && slot.errors.try_push(error).is_ok()
        });
        io.counters.icmp_errors += u64::from(queued);
        io.counters.drop_icmp_error += u64::from(!queued);
    }

    /// Logs and processes the queued ICMP errors. Returns true if some are blocked by back-pressure.
    pub(super) fn process_icmp_errors(&mut self, now: Now, io: &mut Io<N>) -> bool {
        for index in 0..self.shards.slots.len() {
            while let Some(error) = self.shards.slots[index].errors.first().copied() {
                if !self.log_and_step(index, now, Input::Icmp(&error), io) {
                    return true;
                }
                self.shards.slots[index].errors.remove(0);
            }
        }
        false
    }
}

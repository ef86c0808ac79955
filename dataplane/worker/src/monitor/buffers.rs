//! Warns when a shard's buffers run low.

use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::Replica;

const POLL_INTERVAL_US: u64 = 1_000_000;
const EVENT_INTERVAL_US: u64 = 60_000_000;

#[derive(Default)]
pub(crate) struct BufferWatch {
    next_poll_us: u64,
}

impl BufferWatch {
    /// Only the active node warns, because a backup's buffers mirror the primary's.
    pub fn poll<N: Nic>(&mut self, now_us: u64, replica: &Replica<N>, io: &mut Io<N>) {
        if now_us < self.next_poll_us || !replica.ownership.serves() {
            return;
        }
        self.next_poll_us = now_us + POLL_INTERVAL_US;

        let mut slots = replica.shards.slots.iter();
        if let Some(shortage) = slots.find_map(|slot| slot.shard.buffer_shortage()) {
            let event = Event::BuffersLow {
                service: shortage.service,
                is_service_limit: shortage.is_service_limit,
            };
            io.events.emit_for_group(replica.ownership.group, now_us, event);
            self.next_poll_us = now_us + EVENT_INTERVAL_US;
        }
    }
}

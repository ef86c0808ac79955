//! Sends the packets that have waited in the gate.

use arrayvec::ArrayVec;
use engine::egress::MAX_GSO_PARTS;
use replication::GateQueue;

use crate::io::{Io, Ports};
use crate::nic::Nic;

use crate::replica::Stepper;
use crate::replica::routed::Routed;

impl<N: Nic> Stepper<N> {
    /// Releases the gated packets and the late-bound connections whose log has been confirmed.
    #[inline]
    pub fn release(&mut self, now_us: u64, routed: Option<&mut Routed<N::Frame>>, io: &mut Io<N>) {
        if !self.log.gate.is_empty() {
            if io.ports.lan.free_space() < self.log.gate.len() {
                return;
            }
            self.release_packets(now_us, routed, io);
        }
        self.open_confirmed(now_us, io);
    }

    fn release_packets(
        &mut self,
        now_us: u64,
        routed: Option<&mut Routed<N::Frame>>,
        io: &mut Io<N>,
    ) {
        let Io { ports: Ports { lan, .. }, counters, recorder, rings, .. } = io;
        let by_all = self.log.confirmed_by_all();
        let needs_majority = self.log.gate.len_of(GateQueue::Majority) > 0;
        let by_majority = if needs_majority { self.log.confirmed_by_majority() } else { by_all };
        let (gate, slots) = (&mut self.log.gate, &mut self.shards.slots);
        let offloads = lan.nic.offloads();
        let mut holder = routed.filter(|_| self.log.holds_syns);
        for (queue, confirmed) in [(GateQueue::All, by_all), (GateQueue::Majority, by_majority)] {
            let released = gate.release(queue, confirmed, |mut held| {
                if let Some(info) = held.info
                    && let Some(slot) = slots.get_mut(info.shard())
                    && let Some(update) = slot.last_sent.record_sent(&info)
                {
                    held.update_header(update, offloads);
                }
                let Some((index, lease)) = held.payload else {
                    return match &mut holder {
                        Some(routed) if held.is_syn() => routed.hold_syn(held, counters),
                        _ => lan.send_ip(now_us, held.frame, held.remote, counters),
                    };
                };
                let mut leases = slots[usize::from(index)].shard.leases();
                let payload: ArrayVec<_, MAX_GSO_PARTS> = leases.payload(lease).collect();
                lan.send_gathered(now_us, (held.frame, &payload), held.remote, rings, counters);
                drop(payload);
                leases.end_through(lease);
            });
            recorder.released(self.ownership.group, queue, released);
        }
    }

    /// Ends the leases of packets that were dropped instead of released.
    pub fn end_unused_leases(&mut self) {
        if self.log.gate.is_empty() {
            self.shards.slots.iter_mut().for_each(|slot| slot.shard.leases().end_all());
        }
    }
}

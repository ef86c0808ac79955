//! The end of a takeover: kicks the connections, and measures when the first packet and the last kick were sent.

use super::steps::{Kind, StepOutcome};
use crate::clock::Clock;
use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::shards::Shards;
use crate::replica::stepper::{Now, Stepper};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Takeover {
    serving_since_us: Option<u64>,
    pub first_packet_us: Option<u64>,
    /// Number of shards that have finished kicking.
    kicked_shards: usize,
    /// Number of kicks that the shards had sent before the takeover.
    kicks_before: u64,
    /// Total number of frames queued for the LAN NIC when the last shard finished.
    frames: Option<u64>,
    /// The time at which the NIC accepted the last of those frames.
    pub last_kick_us: Option<u64>,
}

impl Takeover {
    pub fn begin<F>(now_us: u64, shards: &Shards<F>) -> Takeover {
        let finished = shards.slots.iter().filter(|slot| slot.next_kick_rank().is_none());
        Takeover {
            serving_since_us: Some(now_us),
            kicked_shards: finished.count(),
            kicks_before: kicks_sent(shards),
            ..Takeover::default()
        }
    }

    pub fn kick_again<F>(&mut self, shards: &mut Shards<F>) {
        shards.slots.iter_mut().for_each(|slot| slot.kick_due = true);
        self.kicked_shards = 0;
    }

    #[inline]
    pub fn is_kicking<F>(&self, shards: &Shards<F>) -> bool {
        self.kicked_shards < shards.slots.len()
    }

    /// Kicks the next batch of connections after a takeover, so that no client has to wait for its retransmission
    /// timer. Each iteration picks the shard whose next connections were active most recently. Active connections
    /// therefore go first across all shards, and new client segments are processed between batches. Returns whether any
    /// kicks were pending.
    pub(super) fn kick_next<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        let slots = &stepper.shards.slots;
        if !self.is_kicking(&stepper.shards) {
            return false;
        }
        let next =
            (0..slots.len()).filter_map(|index| Some((slots[index].next_kick_rank()?, index)));
        let Some((_, index)) = next.min() else { return false };
        if stepper.step_shard(index, now, Kind::Kick, io) == StepOutcome::Stepped {
            let slot = &stepper.shards.slots[index];
            self.kicked_shards += usize::from(slot.next_kick_rank().is_none());
        }
        true
    }

    /// Records when the first service packet was sent, and when the NIC accepted the last kick. `holds_packet` is true
    /// if a service packet was queued for transmission in this iteration.
    pub fn record_sent<N: Nic, C: Clock>(
        &mut self,
        stepper: &Stepper<N>,
        holds_packet: bool,
        clock: &mut C,
        io: &mut Io<N>,
    ) {
        let Some(since_us) = self.serving_since_us else { return };
        if holds_packet && self.first_packet_us.is_none() {
            let at_us = clock.now_us();
            self.first_packet_us = Some(at_us);
            let after_us = at_us.saturating_sub(since_us);
            io.events.emit_for_group(
                stepper.ownership.group,
                at_us,
                Event::FirstPacket { after_us },
            );
        }
        if self.last_kick_us.is_none() {
            self.record_last_kick(stepper, since_us, clock, io);
        }
    }

    fn record_last_kick<N: Nic, C: Clock>(
        &mut self,
        stepper: &Stepper<N>,
        since_us: u64,
        clock: &mut C,
        io: &mut Io<N>,
    ) {
        if self.is_kicking(&stepper.shards) || !stepper.log.gate.is_empty() {
            return;
        }
        let queued = io.counters.lan_tx_frames;
        let frames = *self.frames.get_or_insert(queued);
        if queued - (io.ports.lan.waiting() as u64) < frames {
            return;
        }
        let at_us = clock.now_us();
        self.last_kick_us = Some(at_us);
        let kicked = kicks_sent(&stepper.shards) - self.kicks_before;
        if kicked > 0 {
            let after_us = at_us.saturating_sub(since_us);
            io.events.emit_for_group(
                stepper.ownership.group,
                at_us,
                Event::LastKick { after_us, kicked },
            );
        }
    }

    /// Returns whether this node is active but has not yet sent its first service packet.
    pub fn awaits_first_packet(&self) -> bool {
        self.serving_since_us.is_some() && self.first_packet_us.is_none()
    }
}

fn kicks_sent<F>(shards: &Shards<F>) -> u64 {
    shards.slots.iter().map(|slot| slot.shard.stats().kicks).sum()
}

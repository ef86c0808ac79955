//! The one way in which a primary changes a shard: it checks for room, logs the input, and steps.

use engine::shard::{Arrival, Shard};
use engine::time::Instant;
use engine::wire::ethernet::Mac;
use replication::GateMode;

use crate::io::Io;
use crate::nic::Nic;

use super::Replica;
use super::early::LastSent;
use super::egress::{FrameEgress, Held, Way};
use super::input::Input;
use super::log::WorkerLog;
use super::shards::{Slot, Waiting};

/// The time of a loop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub shard: Instant,
    pub local_us: u64,
}

/// All that a step of one shard changes.
pub(super) struct Step<'a, N: Nic> {
    place: usize,
    source: Mac,
    shard: &'a mut Shard,
    last_sent: &'a mut LastSent,
    touched: &'a mut bool,
    log: &'a mut WorkerLog<Held<N::Frame>>,
}

impl<N: Nic> Step<'_, N> {
    /// Logs the input and steps the shard. False: the log has no room, and nothing changed.
    #[inline(always)]
    pub fn run<'i>(
        self,
        now: Now,
        input: Input<'i, impl Iterator<Item = Arrival<'i>> + Clone>,
        io: &mut Io<N>,
    ) -> bool {
        let Step { place, source, shard, last_sent, touched, log } = self;
        let index = shard.index();
        if log.wants(place)
            && !input.encode(now.shard, |kind, parts| log.record(place, index, kind, parts))
        {
            return false;
        }
        let way = match log.gate.mode() {
            GateMode::Confirmed => Way::Gate(&mut log.gate, log.lsn),
            GateMode::Open => Way::Port,
        };
        let (lan, counters, now_us) = (&mut io.ports.lan, &mut io.counters, now.local_us);
        counters.steps += 1;
        let mut egress =
            FrameEgress { lan, source, way, shard: place, last_sent, now_us, counters };
        let parsed = input.step(now.shard, shard, &mut egress);
        debug_assert_eq!(parsed, Ok(()), "segments were parsed when they came in");
        *touched = true;
        true
    }
}

impl<N: Nic> Replica<N> {
    /// Logs an input and steps the shard at `place`. False: the input has to wait for room.
    pub(super) fn log_and_step(
        &mut self,
        place: usize,
        now: Now,
        input: Input<'_>,
        io: &mut Io<N>,
    ) -> bool {
        self.has_room(place, input.body_len(), input.sends(), io)
            && self.step_of(place).0.run(now, input, io)
    }

    /// The next step of the shard at `place`, and the segments that wait for it.
    #[inline(always)]
    pub(super) fn step_of(&mut self, place: usize) -> (Step<'_, N>, &[Waiting<N::Frame>]) {
        let Slot { shard, last_sent, touched, waiting, .. } = &mut self.shards.slots[place];
        (
            Step {
                place,
                source: self.presence.source,
                shard,
                last_sent,
                touched,
                log: &mut self.log,
            },
            waiting,
        )
    }

    /// Whether the log has room for a record, and gate and port for the packets of a step that `sends`.
    #[inline]
    pub(super) fn has_room(&self, place: usize, body_len: usize, sends: bool, io: &Io<N>) -> bool {
        let (log, slots, lan) = (&self.log, &self.shards.slots, &io.ports.lan);
        let most = if sends { self.config.shard.max_packets_per_step as usize } else { 0 };
        match log.gate.mode() {
            GateMode::Confirmed => {
                log.room() >= log.need(body_len, slots.len())
                    && log.gate.room() >= most
                    && (!slots[place].last_sent.is_on() || lan.room() >= most)
            }
            GateMode::Open => lan.room() >= most,
        }
    }
}

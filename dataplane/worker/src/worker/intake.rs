//! Receives from the LAN, so that its ring does not overflow under load.
//!
//! | load | what an iteration does |
//! |---|---|
//! | normal | It processes one burst. |
//! | a full burst of forwarded packets | It processes a few more bursts. |
//! | several full bursts in a row | It also reads ahead, which measures the queue, since few drivers report its length. |
//! | the read-ahead queue is full | It drains the NIC. The shards' segments go to their [backlogs](crate::replica::primary::backlog), and all other frames are processed at once. |
//!
//! With a reduced burst size, a primary always reads ahead, and takes that many frames from the queue. The driver still
//! gets full bursts, because some receive nothing into a smaller space.

use std::collections::VecDeque;

use arrayvec::ArrayVec;

use super::Worker;
use crate::control_plane::ControlPlane;
use crate::nic::{BURST, Frame, Nic};
use crate::replica::Replica;

/// A NIC may end a burst of GSO frames at this size.
const FULL_BURST_BYTES: usize = 96 << 10;
const FULL_BURSTS_BEFORE_READING_AHEAD: u32 = 4;
/// The bursts that one iteration takes if all of their frames are forwarded, so that they share its fixed cost.
const FORWARDED_BURSTS: usize = 4;
/// The capacity of the read-ahead queue, which is half of the smallest usual ring.
const READ_AHEAD_FRAMES: usize = 512;
/// A GSO frame counts as this many, because its pool is small.
const GSO_WEIGHT: usize = 4;
/// The bursts that one iteration drains at most. The rest of the loop must keep running under a flood.
const DRAIN_BURSTS: usize = 64;
/// Draining also ends when it has produced this many frames to send.
const DRAIN_OUTPUT_FRAMES: usize = 8 * BURST;
/// Interval at which the LAN is still polled for heartbeats while a change of roles holds up the input.
const BLOCKED_POLL_US: u64 = 200;

type Burst<F> = ArrayVec<F, BURST>;

pub(super) struct Intake<F> {
    ahead: VecDeque<F>,
    /// The sum of the [`weight`] of the frames in `ahead`.
    weight: usize,
    /// The number of consecutive bursts that were full, and partly for the shards.
    full_bursts: u32,
    pub burst_size: usize,
    /// The number of segments that the shards had processed before the last burst.
    segments: u64,
    polled_us: u64,
}

impl<F: Frame> Intake<F> {
    pub fn new(burst_size: usize) -> Intake<F> {
        let ahead = VecDeque::with_capacity(READ_AHEAD_FRAMES + BURST);
        let mut intake =
            Intake { ahead, weight: 0, full_bursts: 0, burst_size, segments: 0, polled_us: 0 };
        intake.restart_count();
        intake
    }

    /// A reduced burst size counts as permanent load, so that the usual path needs no check for it.
    fn restart_count(&mut self) {
        self.full_bursts =
            if self.burst_size < BURST { FULL_BURSTS_BEFORE_READING_AHEAD } else { 0 };
    }

    fn take_burst(&mut self, limit: usize, into: &mut Burst<F>) {
        let mut bytes = 0;
        // The constant bound spares the check of the capacity for each frame.
        while into.len() < limit.min(BURST)
            && bytes < FULL_BURST_BYTES
            && let Some(frame) = self.ahead.pop_front()
        {
            bytes += frame.bytes().len();
            self.weight -= weight(&frame);
            into.push(frame);
        }
    }
}

fn weight(frame: &impl Frame) -> usize {
    if frame.rx_mss().is_some() { GSO_WEIGHT } else { 1 }
}

impl<N: Nic, S: ControlPlane> Worker<N, S> {
    /// Returns whether there were any frames.
    #[inline(always)]
    pub(super) fn receive_on_lan(&mut self, now_us: u64, frames: &mut Burst<N::Frame>) -> bool {
        if !self.may_poll_lan(now_us) {
            return false;
        }

        let is_loaded = self.intake.full_bursts >= FULL_BURSTS_BEFORE_READING_AHEAD
            || !self.intake.ahead.is_empty()
            || self.any(Replica::is_diverting);
        if is_loaded {
            return self.receive_under_load(now_us, frames);
        }

        let forwarded = self.io.counters.forwarded;
        let has_received = self.receive_burst(now_us, frames);
        for bursts in 1..FORWARDED_BURSTS {
            if self.io.counters.forwarded - forwarded < (bursts * BURST) as u64 {
                break;
            }
            self.deliver_control_frames(now_us);
            self.receive_burst(now_us, frames);
        }
        has_received
    }

    #[inline(always)]
    fn receive_burst(&mut self, now_us: u64, frames: &mut Burst<N::Frame>) -> bool {
        self.io.ports.lan_idle = self.io.ports.lan.receive(now_us, frames, &mut self.io.counters);
        let count = frames.len();
        if count == 0 {
            self.intake.full_bursts = 0;
            return false;
        }

        // Forwarded frames never wait for a shard, so reading ahead would only slow down a burst without others.
        let segments = self.io.counters.segments;
        let stepped = segments - std::mem::replace(&mut self.intake.segments, segments);
        let is_full = self.process_burst(now_us, frames) && stepped > 0;
        self.intake.full_bursts = if is_full { self.intake.full_bursts + 1 } else { 0 };
        true
    }

    #[inline(never)]
    fn receive_under_load(&mut self, now_us: u64, frames: &mut Burst<N::Frame>) -> bool {
        self.intake.restart_count();
        // Only a node that serves has backlogs, and a backup must know when a flooded frame arrived.
        let reads_ahead = !self.any(Replica::is_diverting)
            && self.any(|replica| replica.stepper.has_backlogs(&replica.directive));
        if reads_ahead && self.read_ahead(now_us, frames) {
            self.groups.iter_mut().for_each(|group| group.replica.start_diverting());
        }

        let is_diverting = self.any(Replica::is_diverting);
        let bursts = if is_diverting { DRAIN_BURSTS } else { 1 };
        let limit = if reads_ahead && !is_diverting { self.intake.burst_size } else { BURST };
        let max_output = self.io.ports.lan.waiting() + DRAIN_OUTPUT_FRAMES;

        let mut has_received = false;
        let mut is_behind = true;
        for _ in 0..bursts {
            self.intake.take_burst(limit, frames);
            if frames.is_empty() && limit == BURST {
                self.io.ports.lan.receive(now_us, frames, &mut self.io.counters);
            }
            if frames.is_empty() {
                is_behind = false;
                break;
            }

            has_received = true;
            self.process_burst(now_us, frames);
            self.deliver_control_frames(now_us);
            if self.io.ports.lan.waiting() >= max_output {
                break;
            }
        }

        for group in &mut self.groups {
            group.replica.stepper.shards.overload.is_behind = is_behind;
        }
        self.io.ports.lan_idle = self.intake.ahead.is_empty() && !self.any(Replica::is_diverting);
        has_received
    }

    /// Moves the NIC's frames to the read-ahead queue. Returns whether that is full.
    fn read_ahead(&mut self, now_us: u64, frames: &mut Burst<N::Frame>) -> bool {
        let intake = &mut self.intake;
        while intake.weight < READ_AHEAD_FRAMES {
            self.io.ports.lan.receive(now_us, frames, &mut self.io.counters);
            if frames.is_empty() {
                return false;
            }
            intake.weight += frames.iter().map(weight).sum::<usize>();
            intake.ahead.extend(frames.drain(..));
        }
        true
    }

    /// Passes a burst to the groups. Returns whether it was full.
    #[inline(always)]
    fn process_burst(&mut self, now_us: u64, frames: &mut Burst<N::Frame>) -> bool {
        let is_full = frames.is_full();
        let bytes_before = self.io.counters.lan_rx_bytes;
        self.io.counters.lan_rx_frames += frames.len() as u64;
        if self.blocks {
            self.moderation.observe(now_us, frames);
        }

        match &mut *self.groups {
            [only] => only.receive_burst(now_us, frames, &mut self.io),
            _ => self.steer(now_us, frames),
        }
        is_full || self.io.counters.lan_rx_bytes - bytes_before >= FULL_BURST_BYTES as u64
    }

    /// Returns whether to poll the LAN. Otherwise, frames remain in the NIC's queue.
    #[inline(always)]
    fn may_poll_lan(&mut self, now_us: u64) -> bool {
        if self.lan_pause_us(now_us) > 0 {
            return false;
        }
        let should_poll = !self.any(|replica| !replica.can_accept_burst())
            || now_us.saturating_sub(self.intake.polled_us) >= BLOCKED_POLL_US;
        if should_poll {
            self.intake.polled_us = now_us;
        }
        should_poll
    }
}

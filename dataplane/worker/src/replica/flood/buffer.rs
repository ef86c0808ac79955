//! The flood buffer holds recent client frames on an inactive node. The switch floods them to both nodes, and they are
//! stored unmodified after a single check of the destination MAC address. After a takeover, the node reinjects the
//! frames that are missing from the log, so clients need not retransmit them. The buffer is bounded by age and count.
//! The oldest frame is evicted first, because it is the most likely to be in the log.
//!
//! This module also converts shard time to the local clock. It uses the minimum difference between a record's time and
//! its arrival, because a backlog can only increase that difference. It allows for 200 ppm of drift, and for a clock
//! jump after a long gap between two iterations.
//!
//! It also detects a switch that does not flood: the log contains client segments, but this node receives none.

use std::collections::VecDeque;
use std::ops::Range;

use engine::time::Instant;
use replication::tap::Origin;

use super::tap::TapIndex;
use crate::FloodLimits;
use crate::nic::Frame;

/// Maximum drift between two clocks, as a divisor: one part in 5,000 is 200 ppm.
const DRIFT_DIVISOR: u64 = 5_000;
/// Maximum time that a frame may wait on the primary, in the NIC or for log space, before it is logged. A frame that
/// arrived less than this long before the last record may be missing from the log, and is checked by its fingerprint
/// instead (`logged_packets.rs`).
pub(crate) const SLACK_US: u64 = 10_000;
/// Upper bound on a normal iteration, excluding the planned wait after it. A longer gap may indicate a clock jump.
pub(crate) const LONG_GAP_US: u64 = 2_000;
/// Time allowed for draining the frames that the NIC has queued during a long gap.
const DRAIN_US: u64 = 2_000;
/// If client segments are logged for this long while none is received locally, the switch is assumed not to flood.
const FLOOD_TIMEOUT_US: u64 = 1_000_000;

/// Maximum number of buffered GSO segments, which is half of the port's GSO frame pool.
const MAX_GSO_FRAMES: usize = 256;
/// The log refers to recent frames, so older ones are not worth a long iteration.
const MAX_INDEXED_AT_ONCE: u64 = 2048;

/// A bounded queue of frames with their arrival times.
#[derive(Debug)]
pub(crate) struct FloodBuffer<F> {
    frames: VecDeque<(u64, F)>,
    /// The numbers of the frames that have not been indexed. They are indexed only once the log refers to any bytes.
    unindexed: Range<u64>,
    index: TapIndex,
    /// Arrival times of the most recent GSO segments.
    gso_arrivals_us: VecDeque<u64>,
    /// The buffer's limits, or `None` if buffering is disabled.
    limits: Option<FloodLimits>,
    /// The period from the start of the last long gap until the NIC's queue has been drained.
    backlog_us: Range<u64>,
    /// Progress of the reinjection after a takeover.
    pub reinjection: Reinjection,
}

/// Statistics on the buffered frames processed since a takeover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reinjection {
    pub frames: u64,
    /// Number of frames dropped because they were already in the log.
    pub logged: u64,
    /// The start time of the reinjection; `None` before it starts and after it has been reported.
    pub since_us: Option<u64>,
}

impl<F> FloodBuffer<F> {
    pub fn new(limits: Option<FloodLimits>) -> FloodBuffer<F> {
        let frames = VecDeque::with_capacity(limits.map_or(0, |limits| limits.frames));
        let gso_arrivals_us = VecDeque::with_capacity(limits.map_or(0, |_| MAX_GSO_FRAMES));
        FloodBuffer {
            frames,
            unindexed: 1..1,
            index: TapIndex::new(limits.map_or(0, |limits| limits.frames)),
            gso_arrivals_us,
            limits,
            backlog_us: 0..0,
            reinjection: Reinjection::default(),
        }
    }

    pub fn is_enabled(&self) -> bool {
        self.limits.is_some()
    }

    pub fn capacity(&self) -> usize {
        self.limits.map_or(0, |limits| limits.frames)
    }

    pub fn len(&self) -> usize {
        self.frames.len()
    }

    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Records that the NIC was not polled for `gap_us` before `now_us`.
    pub fn record_gap(&mut self, now_us: u64, gap_us: u64) {
        self.backlog_us = self.earliest_arrival_us(now_us - gap_us)..now_us + DRAIN_US;
    }

    /// Returns the earliest possible arrival time of a frame that is read at `now_us`. A later estimate would make a
    /// frame that is already in the log appear new.
    pub fn earliest_arrival_us(&self, now_us: u64) -> u64 {
        if self.backlog_us.contains(&now_us) { self.backlog_us.start } else { now_us }
    }

    /// Appends a frame that arrived at `at_us`. Returns whether an older frame was evicted.
    pub fn push(&mut self, at_us: u64, frame: F) -> bool {
        let Some(limits) = self.limits else { return false };
        let full = self.frames.len() >= limits.frames;
        if full {
            self.frames.pop_front();
        }
        self.frames.push_back((at_us, frame));
        self.unindexed.end += 1;
        full
    }

    /// Frees capacity for a GSO segment that arrived at `at_us`. Returns the number of older frames evicted.
    pub fn reserve_gso(&mut self, at_us: u64) -> u64 {
        let mut dropped = 0;
        if self.gso_arrivals_us.len() == MAX_GSO_FRAMES
            && let Some(oldest_us) = self.gso_arrivals_us.pop_front()
        {
            while self.frames.pop_front_if(|(at_us, _)| *at_us <= oldest_us).is_some() {
                dropped += 1;
            }
        }
        self.gso_arrivals_us.push_back(at_us);
        dropped
    }

    /// Removes and returns the oldest frame.
    pub fn take(&mut self) -> Option<(u64, F)> {
        self.frames.pop_front()
    }

    /// Puts a frame from [`take`](Self::take) back at the front of the queue.
    pub fn put_back(&mut self, at_us: u64, frame: F) {
        self.frames.push_front((at_us, frame));
    }

    pub fn expire(&mut self, now_us: u64) {
        let Some(limits) = self.limits else { return };
        while self.frames.front().is_some_and(|(at_us, _)| *at_us + limits.max_age_us < now_us) {
            self.frames.pop_front();
        }
    }

    pub fn clear(&mut self) {
        self.frames.clear();
        self.reinjection = Reinjection::default();
    }
}

impl<F: Frame> FloodBuffer<F> {
    /// Fills `out` with the payload that starts at `origin`. Returns `false` if the buffer lacks some of it.
    pub fn read(&mut self, origin: Origin, out: &mut [u8]) -> bool {
        let Range { start, end } = self.unindexed;
        let oldest = end - self.frames.len() as u64;
        let frame = |number: u64| self.frames[(number - oldest) as usize].1.bytes();
        for number in start.max(oldest).max(end.saturating_sub(MAX_INDEXED_AT_ONCE))..end {
            self.index.insert(number, frame(number));
        }
        self.unindexed.start = end;
        self.index.read(origin, out, oldest, frame)
    }
}

/// The offset from a shard's logged time to the local clock. The least delayed record gives the best estimate.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClockOffset {
    /// The minimum of local time minus shard time (in wrapping arithmetic), and the local time at which it was seen.
    min: Option<(u64, u64)>,
    /// Upper bound on how far the local clock may have jumped since then.
    jump_us: u64,
}

impl ClockOffset {
    /// Updates the estimate with a record of shard time `logged` that is applied at `local_us`.
    pub fn update(&mut self, local_us: u64, logged: Instant) {
        let offset_us = local_us.wrapping_sub(logged.as_micros());
        let is_less = self.min.is_none_or(|(min_us, seen_us)| {
            let drift_us = local_us.saturating_sub(seen_us) / DRIFT_DIVISOR;
            is_before(offset_us, min_us.wrapping_add(drift_us).wrapping_add(self.jump_us))
        });
        if is_less {
            *self = ClockOffset { min: Some((offset_us, local_us)), jump_us: 0 };
        }
    }

    /// Records that the local clock advanced by `gap_us` between two readings, because of either a stall or a clock
    /// jump. The next record shows which.
    pub fn allow_jump(&mut self, gap_us: u64) {
        self.jump_us = self.jump_us.saturating_add(gap_us);
    }

    /// Returns a lower bound on the primary's shard time at `local_us`, or `None` before the first record.
    pub fn shard_time(&self, local_us: u64) -> Option<Instant> {
        let (offset_us, _) = self.min?;
        let time_us = local_us.wrapping_sub(offset_us);
        (!is_before(time_us, 0)).then(|| Instant::from_micros(time_us))
    }

    /// Returns the latest possible local time for the end of a log whose last record has the time `last`. Returns 0 if
    /// no record has been applied.
    pub fn log_end_us(&self, last: Instant) -> u64 {
        let Some((offset_us, _)) = self.min else { return 0 };
        let local_us = last.as_micros().wrapping_add(offset_us).wrapping_add(self.jump_us);
        if is_before(local_us, 0) { 0 } else { local_us }
    }
}

fn is_before(a: u64, b: u64) -> bool {
    a.wrapping_sub(b) > u64::MAX / 2
}

/// Detects whether the switch floods client frames. If it does, this node receives the segments that the primary logs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FloodDetector {
    received_us: Option<u64>,
    missing_since_us: Option<u64>,
    ignored_us: Option<u64>,
    /// The switch does not flood, but sends the service's frames to a single port.
    pub not_flooded: bool,
}

impl FloodDetector {
    pub fn ignore_until(&mut self, logged_us: Option<u64>) {
        (self.ignored_us, self.missing_since_us) = (logged_us, None);
    }

    /// Updates the detector with the times at which client frames were last received and last logged. Returns true when
    /// it first detects that the switch does not flood.
    pub fn update(&mut self, received_us: Option<u64>, logged_us: Option<u64>) -> bool {
        if received_us != self.received_us {
            *self = FloodDetector { received_us, ..FloodDetector::default() };
            return false;
        }
        let Some(logged_us) =
            logged_us.filter(|logged_us| Some(*logged_us) > received_us.max(self.ignored_us))
        else {
            return false;
        };
        let since_us = *self.missing_since_us.get_or_insert(logged_us);
        let not_flooded = logged_us.saturating_sub(since_us) >= FLOOD_TIMEOUT_US;
        not_flooded && !std::mem::replace(&mut self.not_flooded, not_flooded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: FloodLimits = FloodLimits { max_age_us: 100, frames: 3 };

    fn drain(buffer: &mut FloodBuffer<char>) -> String {
        std::iter::from_fn(|| buffer.take()).map(|(_, frame)| frame).collect()
    }

    #[test]
    fn frames_read_just_after_a_gap_date_from_its_start() {
        let mut buffer = FloodBuffer::<char>::new(Some(KEEP));
        assert_eq!(buffer.earliest_arrival_us(1_000), 1_000);
        buffer.record_gap(50_000, 49_000);
        assert_eq!(buffer.earliest_arrival_us(50_100), 1_000);
        // A second gap starts before the queue is drained.
        buffer.record_gap(60_000, 9_800);
        assert_eq!(buffer.earliest_arrival_us(60_000), 1_000);
        assert_eq!(buffer.earliest_arrival_us(60_000 + DRAIN_US), 60_000 + DRAIN_US);
    }

    #[test]
    fn oldest_frame_is_evicted_when_full() {
        let mut buffer = FloodBuffer::new(Some(KEEP));
        let evicted: Vec<_> = (0..).zip("abcd".chars()).map(|(at, c)| buffer.push(at, c)).collect();
        assert_eq!(evicted, [false, false, false, true]);
        assert_eq!(drain(&mut buffer), "bcd");
    }

    #[test]
    fn frames_expire_and_are_returned_in_order() {
        let mut buffer = FloodBuffer::new(Some(KEEP));
        for (at, frame) in [(10, 'a'), (50, 'b'), (60, 'c')] {
            buffer.push(at, frame);
        }
        buffer.expire(110);
        let (at_us, frame) = buffer.take().unwrap();
        assert_eq!((at_us, frame), (10, 'a'));
        buffer.put_back(at_us, frame);
        buffer.expire(151);
        assert_eq!(drain(&mut buffer), "c");
    }

    #[test]
    fn disabled_buffer_stores_nothing() {
        let mut buffer = FloodBuffer::new(None);
        assert!(!buffer.push(1, 'a') && buffer.is_empty() && !buffer.is_enabled());
    }

    #[test]
    fn offset_follows_the_least_delayed_record() {
        // The local clock is 1 s ahead, and the minimum record delay is 30 µs.
        let mut offset = ClockOffset::default();
        let logged = Instant::from_micros;
        assert_eq!(offset.log_end_us(logged(5_000_000)), 0);
        for (delay_us, at_us) in [(90, 2_000_000), (30, 2_000_100), (700, 2_000_200)] {
            offset.update(1_000_000 + at_us + delay_us, logged(at_us));
        }
        assert_eq!(offset.log_end_us(logged(3_000_000)), 4_000_030);
        // A backlog does not change the offset, but a difference within the drift allowance does.
        offset.update(3_500_000 + 250, logged(2_500_000));
        assert_eq!(offset.log_end_us(logged(2_500_000)), 3_500_030);
        offset.update(12_000_000 + 600, logged(11_000_000));
        assert_eq!(offset.log_end_us(logged(11_000_000)), 12_000_600);
    }

    #[test]
    fn offset_grows_when_the_local_clock_jumps() {
        let logged = Instant::from_micros;
        let mut offset = ClockOffset::default();
        offset.update(1_000_030, logged(0));
        offset.allow_jump(50_000);
        assert_eq!(
            offset.log_end_us(logged(10)),
            1_050_040,
            "the estimate should allow for a clock jump"
        );
        offset.update(1_045_090, logged(5_000));
        assert_eq!(
            offset.log_end_us(logged(5_000)),
            1_045_090,
            "the estimate should reflect a jump of 40 ms"
        );
        // After the jump is resolved, a backlog no longer changes the offset.
        offset.update(1_070_000, logged(6_000));
        assert_eq!(offset.log_end_us(logged(6_000)), 1_046_090);
    }

    #[test]
    fn offset_may_be_negative() {
        let mut offset = ClockOffset::default();
        offset.update(20_000, Instant::from_micros(9_000_000_000));
        assert_eq!(offset.log_end_us(Instant::from_micros(9_000_000_000)), 20_000);
        assert_eq!(offset.log_end_us(Instant::from_micros(8_000_000_000)), 0);
    }

    #[test]
    fn switch_that_does_not_flood_is_reported_once() {
        let mut flooding = FloodDetector::default();
        assert!(!flooding.update(None, None));
        // A record may arrive shortly before the flooded copies of its frames.
        assert!(!flooding.update(None, Some(10)));
        assert!(!flooding.update(Some(60), Some(10)) && !flooding.not_flooded);
        // The clients were idle for an hour.
        assert!(!flooding.update(Some(60), Some(3_600_000_000)));
        assert!(!flooding.update(Some(60), Some(3_600_900_000)) && !flooding.not_flooded);
        assert!(flooding.update(Some(60), Some(3_601_000_000)) && flooding.not_flooded);
        assert!(!flooding.update(Some(60), Some(3_602_000_000)) && flooding.not_flooded);
        assert!(
            !flooding.update(Some(3_603_000_000), Some(3_602_000_000)) && !flooding.not_flooded
        );
    }
}

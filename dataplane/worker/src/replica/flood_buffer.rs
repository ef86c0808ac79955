//! The frames that clients sent lately, on a node that does not serve. The switch floods them to
//! both nodes; they are kept as they came, after one comparison of the destination MAC. At a
//! takeover the node takes in those that the log lacks, so clients need not send them again.
//! Bounded by time and by number; the oldest frame goes first, since the log most likely has it.
//!
//! Also translates shard time to the local clock: by the least difference between a record's time
//! and its arrival, since a backlog only makes the difference larger. 200 ppm are allowed for
//! drift, and after a long gap between two loops a leap of the clock.
//!
//! Also detects a switch that does not flood: the log has segments of clients, and this node receives none.

use std::collections::VecDeque;
use std::ops::Range;

use engine::time::Instant;

use crate::config::FloodLimits;

/// How far apart two clocks may drift: one part in so many, which is 200 ppm.
const DRIFT_DIVISOR: u64 = 5_000;
/// How long a frame may have waited on the primary, in its card or for room in the log, before it
/// was logged: so much before the last record's time, it may be that the log lacks it. What it
/// does have of that is known by itself (`logged_packets.rs`).
pub(crate) const SLACK_US: u64 = 10_000;
/// Loops and the sleep between them are shorter than this. After a longer gap, the clock may have leapt.
pub(crate) const LONG_GAP_US: u64 = 2_000;
/// Time to drain the frames that the NIC has queued during a long gap.
const DRAIN_US: u64 = 2_000;
/// The log had segments for so long while none of them was heard: the switch does not flood.
const FLOOD_TIMEOUT_US: u64 = 1_000_000;

/// Long segments that are kept at most: half of what the port has frames for.
const MAX_GSO_FRAMES: usize = 256;

/// The frames, each with the time at which it came.
#[derive(Debug)]
pub(crate) struct FloodBuffer<F> {
    frames: VecDeque<(u64, F)>,
    /// When the last long segments came.
    gso_arrivals_us: VecDeque<u64>,
    /// None: nothing is kept.
    limits: Option<FloodLimits>,
    /// From the start of the last long gap until the NIC's queue has been drained after it.
    backlog_us: Range<u64>,
    /// Since when, and with what result, what was kept is taken in.
    pub reinjection: Reinjection,
}

/// What became of kept frames since a takeover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reinjection {
    /// Taken in.
    pub frames: u64,
    /// In the log already.
    pub logged: u64,
    /// When the replay began; `None` before that, and once it is reported.
    pub since_us: Option<u64>,
}

impl<F> FloodBuffer<F> {
    pub fn new(limits: Option<FloodLimits>) -> FloodBuffer<F> {
        let frames = VecDeque::with_capacity(limits.map_or(0, |limits| limits.frames));
        let gso_arrivals_us = VecDeque::with_capacity(limits.map_or(0, |_| MAX_GSO_FRAMES));
        FloodBuffer {
            frames,
            gso_arrivals_us,
            limits,
            backlog_us: 0..0,
            reinjection: Reinjection::default(),
        }
    }

    /// Whether anything is ever kept.
    pub fn is_enabled(&self) -> bool {
        self.limits.is_some()
    }

    /// Frames that are kept at most.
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

    /// The earliest time at which a frame that is read at `now_us` can have arrived. A later estimate
    /// would make a frame that the log covers look new.
    pub fn earliest_arrival_us(&self, now_us: u64) -> u64 {
        if self.backlog_us.contains(&now_us) { self.backlog_us.start } else { now_us }
    }

    /// Keeps a frame that came at `at_us`; says whether an older one had to go for it.
    pub fn push(&mut self, at_us: u64, frame: F) -> bool {
        let Some(limits) = self.limits else { return false };
        let full = self.frames.len() >= limits.frames;
        if full {
            self.frames.pop_front();
        }
        self.frames.push_back((at_us, frame));
        full
    }

    /// Makes room for a long segment that came at `at_us`; says how many older frames had to go for it.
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

    /// The oldest frame.
    pub fn take(&mut self) -> Option<(u64, F)> {
        self.frames.pop_front()
    }

    /// Gives back what was [taken](Self::take) and could not be used yet.
    pub fn put_back(&mut self, at_us: u64, frame: F) {
        self.frames.push_front((at_us, frame));
    }

    /// Drops what came too long before `now_us`.
    pub fn expire(&mut self, now_us: u64) {
        let Some(limits) = self.limits else { return };
        while self.frames.front().is_some_and(|(at_us, _)| *at_us + limits.max_age_us < now_us) {
            self.frames.pop_front();
        }
    }

    /// Drops everything.
    pub fn clear(&mut self) {
        self.frames.clear();
        self.reinjection = Reinjection::default();
    }
}

/// The offset from a shard's logged time to the local clock. The least delayed record gives the best estimate.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClockOffset {
    /// Local time less the shard's, in wrapping arithmetic, and when that was seen.
    min: Option<(u64, u64)>,
    /// How far the local clock may have leapt since then.
    jump_us: u64,
}

impl ClockOffset {
    /// A record of shard time `logged` is applied at `local_us`.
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

    /// The local clock went on by `gap_us` at once: either nobody read it for so long, or it leapt.
    /// The next record tells.
    pub fn allow_jump(&mut self, gap_us: u64) {
        self.jump_us = self.jump_us.saturating_add(gap_us);
    }

    /// A lower bound of the primary's shard time at `local_us`. `None` before the first record.
    pub fn shard_time(&self, local_us: u64) -> Option<Instant> {
        let (offset_us, _) = self.min?;
        let time_us = local_us.wrapping_sub(offset_us);
        (!is_before(time_us, 0)).then(|| Instant::from_micros(time_us))
    }

    /// The end of a log whose last record has time `last`, on the local clock: the latest that it
    /// can be. Zero where no record has told.
    pub fn log_end_us(&self, last: Instant) -> u64 {
        let Some((offset_us, _)) = self.min else { return 0 };
        let local_us = last.as_micros().wrapping_add(offset_us).wrapping_add(self.jump_us);
        if is_before(local_us, 0) { 0 } else { local_us }
    }
}

fn is_before(a: u64, b: u64) -> bool {
    a.wrapping_sub(b) > u64::MAX / 2
}

/// Whether the switch floods what clients send: then this node hears what its primary logs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FloodDetector {
    received_us: Option<u64>,
    missing_since_us: Option<u64>,
    ignored_us: Option<u64>,
    /// It does not: it sends what is for the service to one port.
    pub not_flooded: bool,
}

impl FloodDetector {
    /// Segments that were logged up to this time prove nothing.
    pub fn ignore_until(&mut self, logged_us: Option<u64>) {
        (self.ignored_us, self.missing_since_us) = (logged_us, None);
    }

    /// Clients were last heard, and the log last had segments of theirs, at these times. Says
    /// whether it has just become clear that the switch does not flood.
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
        // The local clock is 1 s ahead; records take 30 µs at best.
        let mut offset = ClockOffset::default();
        let logged = Instant::from_micros;
        assert_eq!(offset.log_end_us(logged(5_000_000)), 0);
        for (delay_us, at_us) in [(90, 2_000_000), (30, 2_000_100), (700, 2_000_200)] {
            offset.update(1_000_000 + at_us + delay_us, logged(at_us));
        }
        assert_eq!(offset.log_end_us(logged(3_000_000)), 4_000_030);
        // A backlog tells nothing; a difference that clocks may come to have does.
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
        assert_eq!(offset.log_end_us(logged(10)), 1_050_040, "it may have leapt");
        offset.update(1_045_090, logged(5_000));
        assert_eq!(offset.log_end_us(logged(5_000)), 1_045_090, "it has, by 40 ms");
        // A backlog tells nothing again.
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
        // A record may be a moment ahead of its frames.
        assert!(!flooding.update(None, Some(10)));
        assert!(!flooding.update(Some(60), Some(10)) && !flooding.not_flooded);
        // Nothing was said for an hour.
        assert!(!flooding.update(Some(60), Some(3_600_000_000)));
        assert!(!flooding.update(Some(60), Some(3_600_900_000)) && !flooding.not_flooded);
        assert!(flooding.update(Some(60), Some(3_601_000_000)) && flooding.not_flooded);
        assert!(!flooding.update(Some(60), Some(3_602_000_000)) && flooding.not_flooded);
        assert!(
            !flooding.update(Some(3_603_000_000), Some(3_602_000_000)) && !flooding.not_flooded
        );
    }
}

//! HyStart++ (RFC 9406) ends the initial slow start when the RTT rises, before the bottleneck queue overflows. A phase
//! of slower growth, conservative slow start, confirms the rise.
//!
//! The increase per ACK is not limited (L in RFC 9406 4.3). Receivers that coalesce segments acknowledge dozens at a
//! time, and a limit would defeat slow start for them.

use super::Acked;
use crate::seq::SeqNumber;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

/// Parameters of the RTT increase threshold (MIN_RTT_THRESH, MAX_RTT_THRESH, MIN_RTT_DIVISOR).
const MIN_THRESHOLD_US: u32 = 4_000;
const MAX_THRESHOLD_US: u32 = 16_000;
const RTT_DIVISOR: u32 = 8;
/// The number of RTT samples required per round (N_RTT_SAMPLE).
const MIN_SAMPLES: u8 = 8;
/// The growth divisor of conservative slow start, and its length in rounds (CSS_GROWTH_DIVISOR, CSS_ROUNDS).
const CONSERVATIVE_DIVISOR: u32 = 4;
const CONSERVATIVE_ROUNDS: u8 = 5;
const NONE: u32 = u32::MAX;

/// The HyStart++ state variables (RFC 9406 4.2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HyStart {
    /// SND.NXT at the start of the round (windowEnd).
    round_end: SeqNumber,
    /// The minimum RTTs of the previous round and the current round, in microseconds.
    last_min_us: u32,
    min_us: u32,
    /// cssBaselineMinRtt, or [`NONE`] in standard slow start.
    baseline_us: u32,
    samples: u8,
    /// The number of conservative slow start rounds started so far.
    rounds: u8,
    started: bool,
}

impl Default for HyStart {
    fn default() -> HyStart {
        HyStart {
            round_end: SeqNumber(0),
            last_min_us: NONE,
            min_us: NONE,
            baseline_us: NONE,
            samples: 0,
            rounds: 0,
            started: false,
        }
    }
}

impl HyStart {
    /// Updates the state for an ACK and returns the window increase in bytes.
    #[inline]
    pub(super) fn growth(&mut self, acked: &Acked) -> u32 {
        // Data that ends exactly at `round_end` was sent before the round began.
        if !self.started || acked.una.gt(self.round_end) {
            self.begin_round(acked.nxt);
        }
        if acked.sample_us > 0 {
            self.min_us = self.min_us.min(acked.sample_us);
            self.samples = self.samples.saturating_add(1);
        }
        let conservative = self.rounds > 0;
        if self.samples >= MIN_SAMPLES {
            self.check_rtt_increase();
        }
        if conservative { acked.bytes / CONSERVATIVE_DIVISOR } else { acked.bytes }
    }

    /// Returns whether the RTT stayed elevated through all rounds of conservative slow start.
    #[inline]
    pub(super) fn is_done(&self) -> bool {
        self.rounds > CONSERVATIVE_ROUNDS
    }

    fn begin_round(&mut self, nxt: SeqNumber) {
        self.started = true;
        self.round_end = nxt;
        self.last_min_us = self.min_us;
        self.min_us = NONE;
        self.samples = 0;
        self.rounds += u8::from(self.rounds > 0);
    }

    fn check_rtt_increase(&mut self) {
        if self.rounds == 0 {
            let threshold_us =
                (self.last_min_us / RTT_DIVISOR).clamp(MIN_THRESHOLD_US, MAX_THRESHOLD_US);
            if self.min_us >= self.last_min_us.saturating_add(threshold_us) && self.min_us != NONE {
                self.baseline_us = self.min_us;
                self.rounds = 1;
            }
        } else if self.min_us < self.baseline_us {
            // The RTT increase was only jitter, so resume standard slow start.
            self.baseline_us = NONE;
            self.rounds = 0;
        }
    }
}

impl Snapshot for HyStart {
    fn save(&self, out: &mut Writer<'_>) {
        for number in [self.round_end.0, self.last_min_us, self.min_us, self.baseline_us] {
            out.u32(number);
        }
        out.u8(self.samples);
        out.u8(self.rounds);
        out.bool(self.started);
    }

    fn restore(input: &mut Reader<'_>) -> Result<HyStart, SnapshotError> {
        Ok(HyStart {
            round_end: SeqNumber(input.u32("HyStart round end")?),
            last_min_us: input.u32("minimum RTT of the previous round")?,
            min_us: input.u32("minimum RTT of the current round")?,
            baseline_us: input.u32("baseline RTT")?,
            samples: input.u8("RTT sample count")?,
            rounds: input.u8("conservative slow start round count")?.min(CONSERVATIVE_ROUNDS),
            started: input.bool("HyStart started flag")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Acknowledges one round of ten 1000-byte segments with an RTT of `sample_us`. Returns the window increase.
    fn grow(hystart: &mut HyStart, round: u32, sample_us: u32) -> u32 {
        let seq_at = |segments: u32| SeqNumber(segments * 1000);
        (1..=10)
            .map(|segment| {
                let (una, nxt) = (seq_at(round * 10 + segment), seq_at(round * 10 + segment + 9));
                let acked = Acked { bytes: 1000, sample_us, una, nxt, ..Acked::default() };
                hystart.growth(&acked)
            })
            .sum()
    }

    #[test]
    fn slow_start_ends_after_five_rounds_of_higher_rtt() {
        let mut hystart = HyStart::default();
        assert_eq!(
            (grow(&mut hystart, 0, 40_000), grow(&mut hystart, 1, 44_000)),
            (10_000, 10_000)
        );
        // The threshold is 44 ms / 8 = 5.5 ms. The increase is detected at the eighth sample of the round.
        let sums: Vec<u32> = (2..7).map(|round| grow(&mut hystart, round, 50_000)).collect();
        assert!(sums[0] < 10_000 && sums[1..] == [2500; 4], "{sums:?}");
        assert!(!hystart.is_done());
        grow(&mut hystart, 7, 50_000);
        assert!(hystart.is_done());
    }

    #[test]
    fn jitter_slows_growth_only_temporarily() {
        let mut hystart = HyStart::default();
        for (round, sample_us) in [(0, 40_000), (1, 50_000), (2, 41_000)] {
            grow(&mut hystart, round, sample_us);
        }
        assert_eq!(grow(&mut hystart, 3, 42_000), 10_000);
    }

    #[test]
    fn jitter_on_a_short_path_is_ignored() {
        let mut hystart = HyStart::default();
        for round in 0..20 {
            assert_eq!(grow(&mut hystart, round, 300 + 150 * round), 10_000);
        }
    }
}

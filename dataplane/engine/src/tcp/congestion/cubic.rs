//! CUBIC (RFC 9438) in integer arithmetic. Times are in units of 1/1024 s, and windows are in bytes.

use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::time::Instant;

/// beta_cubic = 0.7 as a fraction of 1024 (RFC 9438 4.6).
const BETA: u64 = 717;
/// C = 0.4 as a fraction of 1024 (RFC 9438 4.1).
const C: i64 = 410;
/// alpha_cubic = 3 (1 - beta_cubic) / (1 + beta_cubic) = 9/17 (RFC 9438 4.3). The RFC raises it to 1 once W_est reaches
/// cwnd_prior. Linux does not, and we follow Linux for fairness.
const ALPHA: (u64, u64) = (9, 17);
/// The bound on |t - K|, in 1/1024 s, which keeps its cube within 64 bits.
const MAX_TIME: i64 = 1 << 16;

/// CUBIC's state since the last congestion event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cubic {
    /// W_max: the window just before the last reduction, adjusted for fast convergence. 0 until first set.
    w_max: u32,
    /// cwnd_prior: the window before the last reduction.
    prior: u32,
    /// W_est: the estimated window of an equivalent Reno flow.
    estimate: u32,
    /// Acknowledged bytes not yet applied to W_est.
    acked: u32,
    /// Accumulated window growth of less than one byte, scaled by the window.
    credit: u32,
    /// The start of the current congestion avoidance stage, or `None` until its first ACK.
    epoch: Option<Instant>,
    /// K: the time from the start of the epoch until the window reaches W_max, in 1/1024 s.
    k: u32,
}

impl Cubic {
    /// Returns the window increase for `bytes` acknowledged in congestion avoidance (RFC 9438 4.2 to 4.5).
    pub(super) fn growth(
        &mut self,
        now: Instant,
        cwnd: u32,
        bytes: u32,
        mss: u16,
        srtt_us: u32,
    ) -> u32 {
        let epoch = match self.epoch {
            Some(epoch) => epoch,
            None => self.start_epoch(now, cwnd, mss),
        };
        self.grow_estimate(cwnd, bytes, mss);
        // RFC 9438 4.2: the target is the curve's value one RTT from now, clamped to [cwnd, 1.5 cwnd].
        let elapsed_us = now.since_us(epoch).saturating_add(u64::from(srtt_us));
        let target = self.curve(elapsed_us, mss).clamp(u64::from(cwnd), u64::from(cwnd) * 3 / 2);
        // RFC 9438 4.3: in the Reno-friendly region the window is W_est.
        let reno = self.estimate.saturating_sub(cwnd);
        let window = u64::from(cwnd.max(1));
        let credit = u64::from(self.credit) + (target - u64::from(cwnd)) * u64::from(bytes);
        let cubic = credit / window;
        self.credit = (credit % window) as u32;
        reno.max(u32::try_from(cubic).unwrap_or(u32::MAX)).min(cwnd / 2 + u32::from(mss))
    }

    /// Records a loss and returns the new threshold. Applies fast convergence (RFC 9438 4.6, 4.7).
    pub(super) fn reduce(&mut self, cwnd: u32) -> u32 {
        self.prior = cwnd;
        self.w_max = if cwnd < self.w_max { scaled(cwnd, (1024 + BETA) / 2) } else { cwnd };
        self.restart();
        scaled(cwnd, BETA)
    }

    /// Undoes a spurious reduction. Returns the prior window, which becomes the plateau again.
    pub(super) fn undo(&mut self) -> u32 {
        self.w_max = self.w_max.max(self.prior);
        self.restart();
        self.prior
    }

    /// Ends the current epoch. The next ACK in congestion avoidance starts a new one (RFC 9438 4.2, 4.8).
    pub(super) fn restart(&mut self) {
        self.epoch = None;
        self.credit = 0;
    }

    fn start_epoch(&mut self, now: Instant, cwnd: u32, mss: u16) -> Instant {
        self.epoch = Some(now);
        self.estimate = cwnd;
        self.acked = 0;
        self.credit = 0;
        // RFC 9438 4.8, 4.10: without a preceding reduction, the curve starts at its plateau.
        if self.w_max <= cwnd {
            self.w_max = cwnd;
            self.prior = self.prior.max(cwnd);
        }
        // K = cbrt((W_max - cwnd) / C), in segments and seconds. Scaling the cube by 2^30 yields K in 1/1024 s.
        let distance = u128::from(self.w_max - cwnd);
        let cube = ((distance * 1024) << 30) / u128::from(C.unsigned_abs() * u64::from(mss.max(1)));
        self.k = cube_root(u64::try_from(cube).unwrap_or(u64::MAX));
        now
    }

    /// Increases W_est by alpha * segments_acked / cwnd (RFC 9438 4.3).
    fn grow_estimate(&mut self, cwnd: u32, bytes: u32, mss: u16) {
        self.acked = self.acked.saturating_add(bytes);
        let (numerator, denominator) = ALPHA;
        let increase = u64::from(self.acked) * u64::from(mss) * numerator
            / (u64::from(cwnd.max(1)) * denominator);
        if increase > 0 {
            self.acked = 0;
            self.estimate =
                self.estimate.saturating_add(u32::try_from(increase).unwrap_or(u32::MAX));
        }
    }

    /// Returns W_cubic(t) = C (t - K)^3 + W_max (RFC 9438 4.2 (Figure 1)), in bytes.
    fn curve(&self, elapsed_us: u64, mss: u16) -> u64 {
        let elapsed = i64::try_from(elapsed_us / 1000).unwrap_or(i64::MAX).min(1 << 40);
        let t = (elapsed * 1024 / 1000 - i64::from(self.k)).clamp(-MAX_TIME, MAX_TIME);
        // t^3 is scaled by 2^30 and C by 2^10. Of the total 2^40, 2^10 is divided out before multiplying.
        let delta = ((t * t * t) >> 10) * C / (1 << 15) * i64::from(mss) / (1 << 15);
        u64::try_from(i64::from(self.w_max) + delta).unwrap_or(0)
    }
}

impl Snapshot for Cubic {
    fn save(&self, out: &mut Writer<'_>) {
        for number in [self.w_max, self.prior, self.estimate, self.acked] {
            out.u32(number);
        }
        out.u32(self.credit);
        out.option_u64(self.epoch.map(Instant::as_micros));
        out.u32(self.k);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Cubic, SnapshotError> {
        Ok(Cubic {
            w_max: input.u32("W_max")?,
            prior: input.u32("cwnd_prior")?,
            estimate: input.u32("W_est")?,
            acked: input.u32("acknowledged bytes")?,
            credit: input.u32("window credit")?,
            epoch: input.option_u64("CUBIC epoch")?.map(Instant::from_micros),
            k: input.u32("K")?,
        })
    }
}

fn scaled(window: u32, factor: u64) -> u32 {
    u32::try_from(u64::from(window) * factor / 1024).unwrap_or(u32::MAX)
}

/// Returns the integer cube root, rounded down. Computes it bit by bit, starting from the most significant.
fn cube_root(value: u64) -> u32 {
    let mut root = 0_u64;
    for bit in (0..21).rev() {
        let candidate = root | 1 << bit;
        if candidate * candidate * candidate <= value {
            root = candidate;
        }
    }
    u32::try_from(root).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MSS: u16 = 1000;

    proptest! {
        #[test]
        fn cube_root_rounds_down(value in 0_u64..(1 << 62)) {
            let root = u64::from(cube_root(value));
            prop_assert!(root.pow(3) <= value);
            prop_assert!((root + 1).pow(3) > value || root == (1 << 21) - 1);
        }
    }

    /// RFC 9438 4.2: after a reduction, the window returns to W_max in K seconds.
    #[test]
    fn window_returns_to_w_max_after_k() {
        let mut cubic = Cubic::default();
        let mut cwnd = cubic.reduce(1_000_000);
        assert_eq!(cwnd, 700_195);
        // K = cbrt(300 / 0.4) = 9.09 s. The RTT is 100 ms, and a full window is acknowledged in each round trip.
        let mut reached_s = None;
        for round in 0..120_u64 {
            let now = Instant::from_micros(round * 100_000);
            for _ in 0..10 {
                cwnd += cubic.growth(now, cwnd, cwnd / 10, MSS, 100_000);
            }
            if cwnd >= 995_000 && reached_s.is_none() {
                reached_s = Some(round / 10);
            }
        }
        assert!(matches!(reached_s, Some(5..=9)), "{reached_s:?}");
        assert!(cwnd < 1_100_000, "{cwnd}");
    }

    /// The rate stays the same beyond the pre-reduction window, which is reached after 11 round trips.
    #[test]
    fn short_rtt_grows_by_alpha_segments_per_rtt() {
        let mut cubic = Cubic::default();
        let start = cubic.reduce(20_000);
        let mut cwnd = start;
        for round in 0..40_u64 {
            cwnd += cubic.growth(Instant::from_micros(round * 1000), cwnd, cwnd, MSS, 1000);
        }
        assert!((34_500..35_500).contains(&cwnd), "{cwnd}");
    }

    #[test]
    fn fast_convergence_lowers_w_max() {
        let mut cubic = Cubic::default();
        cubic.reduce(1_000_000);
        cubic.reduce(800_000);
        assert!((679_000..=681_000).contains(&cubic.w_max), "{}", cubic.w_max);
    }
}

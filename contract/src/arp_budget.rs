//! Limits the rate of ARP frames. With dynamic ARP inspection, common switches disable a port above 15 per second.

/// This leaves room for the kernel's own requests.
const FRAMES_PER_SECOND: usize = 13;

#[derive(Debug, Clone, Default)]
pub struct ArpBudget {
    /// When each of the last frames stops counting, in ascending order.
    expiries_us: [u64; FRAMES_PER_SECOND],
}

impl ArpBudget {
    /// Returns the earliest time at which `frames` more may be sent. A larger number needs the whole budget.
    #[must_use]
    pub fn available_us(&self, frames: usize) -> u64 {
        self.expiries_us[frames.clamp(1, FRAMES_PER_SECOND) - 1]
    }

    pub fn record(&mut self, now_us: u64, frames: usize) {
        let frames = frames.min(FRAMES_PER_SECOND);
        self.expiries_us.rotate_left(frames);
        self.expiries_us[FRAMES_PER_SECOND - frames..].fill(now_us + 1_000_000);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_second_has_more_frames_than_the_budget() {
        let (mut budget, mut sent) = (ArpBudget::default(), Vec::new());
        for now_us in (0..5_000_000).step_by(10_000) {
            if now_us >= budget.available_us(3) {
                budget.record(now_us, 3);
                sent.extend([now_us; 3]);
            }
        }
        assert_eq!(sent.len(), 5 * 12);
        assert!(
            sent.windows(FRAMES_PER_SECOND + 1)
                .all(|run| run[FRAMES_PER_SECOND] - run[0] >= 1_000_000)
        );
    }
}

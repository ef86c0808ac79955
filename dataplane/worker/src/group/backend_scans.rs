//! Paces the periodic work that visits every backend, so that large pools do not keep an idle worker busy.

/// Up to this many backends are visited in every round of housekeeping.
const UNPACED_BACKENDS: usize = 64;
const PAUSE_PER_BACKEND_US: u64 = 40;
/// A check's result reaches the shards at most this much later.
const MAX_PAUSE_US: u64 = 100_000;

#[derive(Debug, Default)]
pub(super) struct BackendScans {
    next_us: u64,
}

impl BackendScans {
    pub fn is_due(&self, now_us: u64) -> bool {
        now_us >= self.next_us
    }

    /// Starts the pause after a scan that has found nothing to change.
    pub fn pause(&mut self, now_us: u64, backends: usize) {
        let paced = backends.saturating_sub(UNPACED_BACKENDS) as u64;
        self.next_us = now_us + MAX_PAUSE_US.min(paced * PAUSE_PER_BACKEND_US);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_pools_are_scanned_less_often() {
        for (backends, expected) in [(10, 1_000), (564, 50), (3_000, 10), (60_000, 10)] {
            let mut scans = BackendScans::default();
            let mut per_second = 0;
            for now_us in (0..1_000_000).step_by(1_000) {
                if scans.is_due(now_us) {
                    per_second += 1;
                    scans.pause(now_us, backends);
                }
            }
            assert_eq!(per_second, expected, "{backends} backends");
        }
    }
}

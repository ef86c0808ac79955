//! Selects the replication link for datagrams to a peer. Applies only if both nodes have two links.
//!
//! Heartbeats are sent on all paths at the same time, whereas the log and its confirmations use one link. The receiver
//! measures the delay, and the sender selects the link. Once a heartbeat has arrived on one path, the other paths are
//! known to lag, no matter how slow, busy or stalled the sender is. [`Delays`] tracks this lag. Each heartbeat reports
//! the links that have lagged for longer than 3.5 heartbeat intervals, capped at half the detection timeout minus one
//! interval.
//!
//! The sender's [`LinkSelector`] switches links when the active link lags, the other link does not, and the log is not
//! making progress either (heartbeats may merely be stuck in a long queue). It switches back only when it has to. As a
//! result, a one-way failure affects only that direction, one working direction per link is enough, and a flapping link
//! causes only one switch. The nodes need not agree on a link, because each always receives on both.
//!
//! For membership purposes, the links form a single path, which is up as long as either link is.

use contract::{Link, MAX_LINKS, Path};

/// Maximum lag of a link, in half heartbeat intervals. This tolerates three consecutive lost heartbeats.
const MAX_LAG_HALF_HEARTBEATS: u64 = 7;

/// Returns how long a link may lag another path before it is considered lost. At typical heartbeat rates, detecting and
/// reporting the loss takes less than half the detection timeout.
#[must_use]
pub fn max_lag_us(heartbeat_us: u64, detection_timeout_us: u64) -> u64 {
    let limit_us = MAX_LAG_HALF_HEARTBEATS * heartbeat_us / 2;
    limit_us.min((detection_timeout_us / 2).saturating_sub(heartbeat_us)).max(heartbeat_us)
}

/// Tracks when each path started to lag another path.
#[derive(Debug, Default)]
pub struct Delays {
    newest: [u64; Path::ALL.len()],
    since_us: [Option<u64>; Path::ALL.len()],
}

impl Delays {
    /// Records the arrival of message `seq` on `path`. A path that delivers old messages is slow rather than lost, so
    /// its lag is measured from the last arrival.
    pub fn record_arrival(&mut self, now_us: u64, path: Path, seq: u64) {
        let index = path.index();
        self.newest[index] = self.newest[index].max(seq);
        self.since_us[index] = None;
        let newest = self.newest.iter().max().copied().unwrap_or(0);
        for (path_seq, since_us) in self.newest.iter().zip(&mut self.since_us) {
            if *path_seq < newest {
                since_us.get_or_insert(now_us);
            }
        }
    }

    /// Restarts all lag measurements after a local stall.
    pub fn restart(&mut self, now_us: u64) {
        self.since_us.iter_mut().flatten().for_each(|since_us| *since_us = now_us);
    }

    /// Returns which links have lagged for longer than `max_lag_us`.
    #[must_use]
    pub fn lagging(&self, now_us: u64, max_lag_us: u64) -> [bool; MAX_LINKS] {
        Link::ALL.map(|link| {
            let since_us = self.since_us[Path::Link(link).index()];
            since_us.is_some_and(|since_us| now_us.saturating_sub(since_us) > max_lag_us)
        })
    }
}

/// Selects the active link. It switches only when that link fails, so a flapping link causes only one change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkSelector {
    active: Link,
}

impl LinkSelector {
    #[must_use]
    pub fn active(self) -> Link {
        self.active
    }

    /// Switches links if the peer reports only the active link as `lagging`, unless the log is still `progressing`, in
    /// which case heartbeats may merely be stuck in a long queue. Returns whether the link changed.
    pub fn update(&mut self, lagging: [bool; MAX_LINKS], progressing: bool) -> bool {
        let other = self.active.other();
        let switch = lagging[self.active.index()] && !lagging[other.index()] && !progressing;
        if switch {
            self.active = other;
        }
        switch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Path = Path::Link(Link::First);
    const SECOND: Path = Path::Link(Link::Second);
    const HEARTBEAT: u64 = 5_000;
    const MAX_LAG: u64 = 17_500;

    /// Delivers heartbeat `seq` on `paths` at its scheduled time, and returns that time.
    fn beat(delays: &mut Delays, seq: u64, paths: &[Path]) -> u64 {
        let now_us = seq * HEARTBEAT;
        for (late_us, path) in paths.iter().enumerate() {
            delays.record_arrival(now_us + late_us as u64, *path, seq);
        }
        now_us
    }

    #[test]
    fn link_switch_fits_in_half_detection_timeout() {
        for (heartbeat_us, timeout_us, expected_us) in [
            (5_000, 50_000, 17_500),
            (5_000, 500_000, 17_500),
            (5_000, 40_000, 15_000),
            (12_500, 50_000, 12_500),
        ] {
            let max_lag_us = max_lag_us(heartbeat_us, timeout_us);
            assert_eq!(max_lag_us, expected_us);
            assert!(max_lag_us + 2 * heartbeat_us <= timeout_us);
        }
    }

    #[test]
    fn lost_link_lags_other_paths() {
        let mut delays = Delays::default();
        let mut now_us = 0;
        for seq in 1..=10 {
            now_us = beat(&mut delays, seq, &[SECOND, FIRST, Path::Lan]);
            assert_eq!(
                delays.lagging(now_us + 2, 0),
                [false, false],
                "all paths deliver within 2 µs"
            );
        }
        for seq in 11..=14 {
            assert_eq!(delays.lagging(now_us + HEARTBEAT, MAX_LAG), [false, false], "seq {seq}");
            now_us = beat(&mut delays, seq, &[SECOND, Path::Lan]);
        }
        assert_eq!(delays.lagging(now_us + HEARTBEAT, MAX_LAG), [true, false]);
        now_us = beat(&mut delays, 15, &[SECOND, FIRST, Path::Lan]);
        assert_eq!(delays.lagging(now_us + 2, MAX_LAG), [false, false]);
    }

    #[test]
    fn three_consecutive_lost_heartbeats_are_tolerated() {
        let mut delays = Delays::default();
        for seq in 1..100 {
            let paths = if seq % 4 == 0 { [FIRST, SECOND] } else { [SECOND, Path::Lan] };
            let now_us = beat(&mut delays, seq, &paths);
            assert_eq!(delays.lagging(now_us + HEARTBEAT - 1, MAX_LAG), [false, false], "{seq}");
        }
    }

    #[test]
    fn silence_on_all_paths_marks_no_link_as_lagging() {
        let mut delays = Delays::default();
        let now_us = beat(&mut delays, 1, &[FIRST, SECOND, Path::Lan]);
        assert_eq!(delays.lagging(now_us + 1_000_000, MAX_LAG), [false, false]);
    }

    #[test]
    fn both_lost_links_lag_the_lan() {
        let mut delays = Delays::default();
        (1..=9).for_each(|seq| {
            beat(&mut delays, seq, &[Path::Lan]);
        });
        assert_eq!(delays.lagging(9 * HEARTBEAT, MAX_LAG), [true, true]);
    }

    #[test]
    fn slow_link_is_not_lost() {
        let mut delays = Delays::default();
        for seq in 20..100 {
            delays.record_arrival(seq * HEARTBEAT, SECOND, seq);
            delays.record_arrival(seq * HEARTBEAT, FIRST, seq - 10);
            assert_eq!(delays.lagging((seq + 1) * HEARTBEAT, MAX_LAG), [false, false]);
        }
    }

    #[test]
    fn local_stall_restarts_lag_measurement() {
        let mut delays = Delays::default();
        beat(&mut delays, 1, &[SECOND]);
        delays.restart(1_000_000);
        assert_eq!(delays.lagging(1_000_000 + MAX_LAG, MAX_LAG), [false, false]);
        assert_eq!(delays.lagging(1_000_001 + MAX_LAG, MAX_LAG), [true, false]);
    }

    #[test]
    fn link_changes_only_if_other_link_is_better() {
        use Link::{First, Second};
        for (active, lagging, progressing, expected) in [
            (First, [false, false], false, First),
            (First, [true, false], false, Second),
            (First, [true, false], true, First),
            (First, [false, true], false, First),
            (First, [true, true], false, First),
            (Second, [false, false], false, Second),
            (Second, [true, false], false, Second),
            (Second, [false, true], false, First),
            (Second, [false, true], true, Second),
            (Second, [true, true], false, Second),
        ] {
            let mut selector = LinkSelector { active };
            assert_eq!(selector.update(lagging, progressing), active != expected);
            assert_eq!(selector.active(), expected, "{active:?} {lagging:?} {progressing}");
        }
    }
}

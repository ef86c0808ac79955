//! Chooses one of two replication links for the datagrams to a peer. Only for nodes that both have
//! two links.
//!
//! Heartbeats leave on all paths at once; the log and its confirmations use one link. The receiver
//! measures, the sender decides. A node that received a heartbeat on one path knows that the other
//! paths are behind, however slow, busy or frozen the sender is. [`Delays`] keeps count of that. Each
//! heartbeat tells the sender which links have been behind for too long: 3.5 heartbeat intervals,
//! but at most half the detection timeout less an interval.
//!
//! The sender's [`LinkSelector`] leaves its link when that one is behind, the other one is not, and the
//! log does not flow there either: heartbeats may only wait behind a long queue. It does not go
//! back before it must. So a link that fails in one direction is left in that direction only, two
//! links that carry one direction each are enough, and a link that flaps is left once. The nodes
//! need not agree, since each receives on both links at any time.
//!
//! For membership the links are one path: it is alive while one of them is.

use contract::{Link, MAX_LINKS, Path};

/// How far a link may be behind, in half heartbeat intervals: three heartbeats in a row may be missing.
const MAX_LAG_HALF_HEARTBEATS: u64 = 7;

/// How long a link may be behind another path before it counts as lost. At usual heartbeat rates, detecting and
/// reporting that takes less than half the detection timeout.
#[must_use]
pub fn max_lag_us(heartbeat_us: u64, detection_timeout_us: u64) -> u64 {
    let limit_us = MAX_LAG_HALF_HEARTBEATS * heartbeat_us / 2;
    limit_us.min((detection_timeout_us / 2).saturating_sub(heartbeat_us)).max(heartbeat_us)
}

/// Since when each path is behind another one.
#[derive(Debug, Default)]
pub struct Delays {
    newest: [u64; Path::ALL.len()],
    since_us: [Option<u64>; Path::ALL.len()],
}

impl Delays {
    /// Message `seq` came on `path`. A path that brings old messages is slow, not lost: it counts
    /// from the last of them.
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

    /// After a local stall, delays count from now.
    pub fn restart(&mut self, now_us: u64) {
        self.since_us.iter_mut().flatten().for_each(|since_us| *since_us = now_us);
    }

    /// The links that are behind for longer than `max_lag_us`.
    #[must_use]
    pub fn lagging(&self, now_us: u64, max_lag_us: u64) -> [bool; MAX_LINKS] {
        Link::ALL.map(|link| {
            let since_us = self.since_us[Path::Link(link).index()];
            since_us.is_some_and(|since_us| now_us.saturating_sub(since_us) > max_lag_us)
        })
    }
}

/// The link in use. It changes only when it fails, so a flapping link causes one change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkSelector {
    active: Link,
}

impl LinkSelector {
    /// The link that is taken now.
    #[must_use]
    pub fn active(self) -> Link {
        self.active
    }

    /// Leaves the link if the peer reports only this one as `lagging`, unless the log still `progressing`: heartbeats may wait
    /// in a long queue. Returns whether the link changed.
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

    /// Heartbeat `seq`, sent at its time, on these paths.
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
            assert_eq!(delays.lagging(now_us + 2, 0), [false, false], "all is there after 2 µs");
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

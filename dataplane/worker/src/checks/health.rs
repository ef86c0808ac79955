//! Derives the health of a backend from consecutive check results.

use engine::shard::MAX_EXCUSED_US;

use super::PoolCheck;
use super::fault::Fault;

/// A backend is erratic if a new result lasts for no more than this number of checks.
const BRIEF_STREAK: u8 = 2;
/// The number of equal results after which a backend no longer counts as erratic.
const STEADY_STREAK: u8 = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Health {
    /// Whether the backend is up, or `None` before the first result.
    pub is_up: Option<bool>,
    /// Time of the last state change.
    pub since_us: u64,
    pub fault: Option<Fault>,
    /// How long the last check took to pass or fail.
    pub duration_us: Option<u64>,
    /// The shards have a state for this backend from another node, which a single result must not override.
    pub needs_confirmation: bool,
    /// The state follows from `rise` or `fall` consecutive results.
    is_confirmed: bool,
    last_passed: bool,
    /// Number of consecutive results that equal the last one.
    streak: u8,
    /// When the backend began to behave that way, at the latest.
    streak_since_us: u64,
    /// The result has changed at least once.
    has_changed: bool,
    /// The result has recently changed back and forth, so the nodes may disagree by chance.
    is_erratic: bool,
    /// The time of the first timeout that was excused since a check last passed.
    excused_since_us: Option<u64>,
}

impl Health {
    /// Records a check result. The first sets the state immediately; later changes are subject to `rise` and `fall`.
    pub fn record(&mut self, now_us: u64, result: Result<(), Fault>, check: &PoolCheck) {
        let passed = result.is_ok();
        if passed {
            self.excused_since_us = None;
        }
        self.fault = result.err().or(self.fault);
        if std::mem::replace(&mut self.last_passed, passed) != passed || self.streak == 0 {
            self.is_erratic |= self.has_changed && self.streak <= BRIEF_STREAK;
            self.has_changed = self.streak > 0;
            let waited_us =
                if result == Err(Fault::NoResponse) { check.connect_timeout_us() } else { 0 };
            (self.streak, self.streak_since_us) = (0, now_us.saturating_sub(waited_us));
        }
        self.streak = self.streak.saturating_add(1);
        self.is_erratic &= self.streak < STEADY_STREAK;
        let is_decisive = self.streak >= if passed { check.rise } else { check.fall };
        self.is_confirmed |= is_decisive;
        if self.is_up.is_none_or(|is_up| is_decisive && is_up != passed) {
            (self.is_up, self.since_us) = (Some(passed), now_us);
        }
    }

    /// Returns whether another failure would mark the backend as down.
    pub fn would_go_down(&self, check: &PoolCheck) -> bool {
        let failures = if self.last_passed { 1 } else { self.streak.saturating_add(1) };
        self.is_up.is_none_or(|is_up| is_up && failures >= check.fall)
    }

    /// Returns whether to ignore a check that has timed out while this node was losing frames.
    pub fn excuse_timeout(&mut self, now_us: u64) -> bool {
        now_us < *self.excused_since_us.get_or_insert(now_us) + MAX_EXCUSED_US
    }

    /// Returns the last result if it has lasted for so long that every other node must have seen it too. The comparison
    /// of the nodes adds its own delay, so this does not wait for the last of `fall` results.
    pub fn settled(&self, now_us: u64, check: &PoolCheck) -> Option<bool> {
        let lag_us = check.every_us.max(check.timeout_us) + check.timeout_us;
        let is_repeated = !self.is_erratic && self.streak >= check.fall.saturating_sub(1).max(2);
        (is_repeated && now_us >= self.streak_since_us + lag_us).then_some(self.last_passed)
    }

    /// Returns whether the last result contradicts the state.
    pub fn is_changing(&self) -> bool {
        self.is_up == Some(!self.last_passed)
    }

    /// Returns whether the shards should treat the backend as up, or `None` if they should keep their state.
    pub fn verdict(&self) -> Option<bool> {
        self.is_up.filter(|_| self.is_confirmed || !self.needs_confirmation)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::check;
    use super::*;

    #[test]
    fn erratic_backend_settles_only_after_a_long_streak() {
        let check = check(super::super::CheckKind::Connect);
        let after = |results: &str| {
            let mut health = Health::default();
            for result in results.chars() {
                health.record(0, if result == '+' { Ok(()) } else { Err(Fault::Refused) }, &check);
            }
            health.settled(u64::MAX, &check)
        };
        assert_eq!(after("-+++---+++"), Some(true));
        assert_eq!(after("+++--+++++"), None);
        assert_eq!(after("+++-+++-----"), None);
        assert_eq!(after("+++-++++++++++--"), Some(false));
    }

    #[test]
    fn result_settles_once_it_has_outlasted_a_peers_next_check() {
        let mut check = check(super::super::CheckKind::Connect);
        (check.every_us, check.timeout_us) = (2_000_000, 2_000_000);
        let (ok, refused, silent) = (Ok(()), Err(Fault::Refused), Err(Fault::NoResponse));
        let (mut health, mut now_us) = (Health::default(), 0);
        let settled = [refused, refused, refused, ok, ok, ok, silent, silent].map(|result| {
            now_us += check.every_us;
            health.record(now_us, result, &check);
            health.settled(now_us, &check)
        });
        assert_eq!(settled, [None, None, Some(false), None, None, Some(true), None, Some(false)]);
    }

    #[test]
    fn first_check_sets_state_then_rise_and_fall_apply() {
        let check = check(super::super::CheckKind::Connect);
        let after = |results: &str| {
            let mut health = Health::default();
            for (at_us, result) in (1..).zip(results.chars()) {
                let result = if result == '+' { Ok(()) } else { Err(Fault::Refused) };
                health.record(at_us, result, &check);
            }
            (health.is_up, health.since_us)
        };
        assert_eq!(after(""), (None, 0));
        assert_eq!(after("+"), (Some(true), 1));
        assert_eq!(after("-"), (Some(false), 1));
        assert_eq!(after("+--+--"), (Some(true), 1));
        assert_eq!(after("+---"), (Some(false), 4));
        assert_eq!(after("-+-+"), (Some(false), 1));
        assert_eq!(after("-++"), (Some(true), 3));
    }
}

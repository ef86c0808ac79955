//! What the checks of one server add up to.

use super::config::PoolCheck;
use super::fault::Fault;

/// What is held of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Health {
    /// Whether it serves, once that is known.
    pub is_up: Option<bool>,
    /// When that became known.
    pub since_us: u64,
    /// Why it failed last.
    pub fault: Option<Fault>,
    /// Checks in a row that say otherwise.
    streak: u8,
}

impl Health {
    /// Takes the result of a check. The first one decides at once, later ones as the pool's `rise` and `fall` say.
    pub fn record(&mut self, now_us: u64, result: Result<(), Fault>, check: &PoolCheck) {
        let passed = result.is_ok();
        self.fault = result.err().or(self.fault);
        if self.is_up == Some(passed) {
            self.streak = 0;
            return;
        }
        self.streak = self.streak.saturating_add(1);
        let needed = if passed { check.rise } else { check.fall };
        if self.is_up.is_none() || self.streak >= needed {
            (self.is_up, self.since_us, self.streak) = (Some(passed), now_us, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::check;
    use super::*;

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

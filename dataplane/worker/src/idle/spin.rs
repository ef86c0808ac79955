//! Decides whether to keep polling for a moment before blocking, like Linux's haltpoll governor.
//!
//! Blocking and waking up takes tens of microseconds, so polling is faster if the next frame is imminent. But if that
//! frame must come from a process on the same core, polling only delays it. A worker therefore polls only as long as
//! doing so has mostly found work.

const POLL_US: u64 = 100;
/// The credit that a period of polling costs if it finds no work. One that does earns 1.
const FAILURE_COST: u32 = 4;
const MAX_CREDIT: u32 = 16;
/// Without credit, one in this many idle periods is a trial. It is prime, so that it does not follow a traffic pattern.
const TRIAL_INTERVAL: u32 = 31;

#[derive(Debug, Default)]
pub(crate) struct Spin {
    credit: u32,
    periods: u32,
    state: State,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Busy,
    Polling {
        until_us: u64,
    },
    Blocking,
}

impl Spin {
    pub fn on_work(&mut self) {
        if let State::Polling { .. } = std::mem::take(&mut self.state) {
            self.credit = MAX_CREDIT.min(self.credit + 1);
        }
    }

    /// Returns whether an idle worker should poll again instead of blocking.
    pub fn continues(&mut self, now_us: u64) -> bool {
        match self.state {
            State::Busy => {
                self.periods = (self.periods + 1) % TRIAL_INTERVAL;
                self.state = match self.credit > 0 || self.periods == 0 {
                    true => State::Polling { until_us: now_us + POLL_US },
                    false => State::Blocking,
                };
            }
            State::Polling { until_us } if now_us >= until_us => {
                (self.state, self.credit) =
                    (State::Blocking, self.credit.saturating_sub(FAILURE_COST));
            }
            State::Polling { .. } | State::Blocking => {}
        }
        self.state != State::Blocking
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns in how many of 100 idle periods of `gap_us` the worker polled.
    fn polled_periods(spin: &mut Spin, gap_us: u64) -> usize {
        let mut polls = || {
            spin.on_work();
            let polls = spin.continues(0);
            assert_eq!(spin.continues(gap_us), polls && gap_us < POLL_US);
            polls
        };
        (0..100).filter(|_| polls()).count()
    }

    #[test]
    fn polls_only_while_that_finds_work() {
        let spin = &mut Spin::default();
        assert!(polled_periods(spin, 50) >= 69);
        assert_eq!(polled_periods(spin, 50), 100);
        assert!(polled_periods(spin, 500) < 10);
    }
}

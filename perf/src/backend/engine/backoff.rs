//! Idle backoff for the poll loop.

use std::num::NonZeroU64;
use std::time::Duration;

use hw_profiles::{Idle, IdleStrategy};

/// Timer slack: the maximum time by which a sleep may overrun.
const TIMER_SLACK_NS: u64 = 1000;
/// Wakeup latency. The loop does not sleep if it could not wake up before the next deadline.
const WAKE_UP_NS: u64 = 50_000;

/// Spins, yields or sleeps as configured in the hardware profile, but never sleeps past a deadline.
#[derive(Debug, Clone)]
pub(super) struct IdleBackoff {
    idle: Idle,
    empty_polls: u32,
}

/// The action to take after an empty poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IdleAction {
    Spin,
    Yield,
    Sleep,
}

impl IdleBackoff {
    pub fn new(idle: Idle) -> IdleBackoff {
        // A failure is harmless: sleeps just take 50 µs longer.
        let _slack = rustix::thread::set_current_timer_slack(NonZeroU64::new(TIMER_SLACK_NS));
        IdleBackoff { idle, empty_polls: 0 }
    }

    /// Resets the backoff after a poll that found work.
    #[inline]
    pub fn reset(&mut self) {
        self.empty_polls = 0;
    }

    /// Backs off after an empty poll. `left_ns` is the time until the next deadline.
    #[inline]
    pub fn wait(&mut self, left_ns: u64) {
        match self.choose(left_ns) {
            IdleAction::Spin => std::hint::spin_loop(),
            IdleAction::Yield => std::thread::yield_now(),
            IdleAction::Sleep => {
                std::thread::sleep(Duration::from_micros(self.idle.sleep_us.into()))
            }
        }
    }

    fn choose(&mut self, left_ns: u64) -> IdleAction {
        self.empty_polls = self.empty_polls.saturating_add(1);
        let yield_until = self.idle.spin_polls.saturating_add(self.idle.yield_polls);
        let sleep_ns = u64::from(self.idle.sleep_us) * 1000 + WAKE_UP_NS;
        match self.idle.strategy {
            IdleStrategy::Spin => IdleAction::Spin,
            _ if self.empty_polls <= self.idle.spin_polls => IdleAction::Spin,
            IdleStrategy::Sleep if self.empty_polls > yield_until && sleep_ns < left_ns => {
                IdleAction::Sleep
            }
            _ => IdleAction::Yield,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backoff(strategy: IdleStrategy) -> IdleBackoff {
        IdleBackoff::new(Idle {
            strategy,
            spin_polls: 1,
            yield_polls: 1,
            sleep_us: 30,
            coalesce_us: 0,
        })
    }

    #[test]
    fn spins_then_yields_then_sleeps_until_reset() {
        let mut backoff = backoff(IdleStrategy::Sleep);
        let actions: Vec<_> = (0..3).map(|_| backoff.choose(u64::MAX)).collect();
        assert_eq!(actions, [IdleAction::Spin, IdleAction::Yield, IdleAction::Sleep]);
        backoff.reset();
        assert_eq!(backoff.choose(u64::MAX), IdleAction::Spin);
    }

    #[test]
    fn does_not_sleep_past_a_deadline() {
        let mut backoff = backoff(IdleStrategy::Sleep);
        backoff.empty_polls = 10;
        assert_eq!(
            (backoff.choose(80_000), backoff.choose(80_001)),
            (IdleAction::Yield, IdleAction::Sleep)
        );
    }

    #[test]
    fn strategy_limits_the_backoff() {
        for (strategy, last) in
            [(IdleStrategy::Spin, IdleAction::Spin), (IdleStrategy::Yield, IdleAction::Yield)]
        {
            let mut backoff = backoff(strategy);
            assert_eq!((0..9).map(|_| backoff.choose(u64::MAX)).last(), Some(last));
        }
    }
}

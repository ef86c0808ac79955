//! The behavior of the poll loop when it is idle, or so lightly loaded that a pause would yield a larger burst. The
//! hardware profile sets the strategy, and the next deadline limits every pause.

pub(crate) mod moderation;
pub(crate) mod sharing;
pub(crate) mod spin;
pub(crate) mod waker;

use std::time::Duration;

use hw_profiles::{Idle, IdleStrategy};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Idler {
    idle: Idle,
    empty_polls: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IdleAction {
    Spin,
    Yield,
    /// Busy-waits without giving up the core.
    Wait(Duration),
    Sleep(Duration),
    /// Blocks until there is work.
    Block,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    Nothing,
    /// A small burst. A short pause will make the next burst larger.
    Few,
    /// A single packet, which may be latency-sensitive, or a full burst.
    Urgent,
}

impl Idler {
    pub fn new(idle: Idle) -> Idler {
        Idler { idle, empty_polls: 0 }
    }

    /// Returns the action to take after an iteration that ended at `now_us` with the given load. `deadline_us` is the
    /// next time at which work is due.
    pub fn decide(&mut self, load: Load, now_us: u64, deadline_us: Option<u64>) -> IdleAction {
        let left_us = deadline_us.map_or(u64::MAX, |at| at.saturating_sub(now_us));
        if load != Load::Nothing {
            self.empty_polls = 0;
            let pause_us = left_us.min(self.idle.coalesce_us.into());
            return match (load, self.idle.strategy) {
                (Load::Few, _) if pause_us == 0 => IdleAction::Spin,
                (Load::Few, IdleStrategy::Sleep) => {
                    IdleAction::Sleep(Duration::from_micros(pause_us))
                }
                (Load::Few, _) => IdleAction::Wait(Duration::from_micros(pause_us)),
                _ => IdleAction::Spin,
            };
        }
        self.empty_polls = self.empty_polls.saturating_add(1);
        let yield_until = self.idle.spin_polls.saturating_add(self.idle.yield_polls);
        match self.idle.strategy {
            IdleStrategy::Spin => IdleAction::Spin,
            _ if self.empty_polls <= self.idle.spin_polls => IdleAction::Spin,
            IdleStrategy::Yield => IdleAction::Yield,
            IdleStrategy::Sleep if self.empty_polls <= yield_until => IdleAction::Yield,
            IdleStrategy::Sleep => IdleAction::Block,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idler(strategy: IdleStrategy) -> Idler {
        Idler::new(Idle { strategy, spin_polls: 1, yield_polls: 1, sleep_us: 50, coalesce_us: 10 })
    }

    #[test]
    fn spins_then_yields_then_blocks_until_work_arrives() {
        let mut idler = idler(IdleStrategy::Sleep);
        let actions: Vec<_> = (0..3).map(|_| idler.decide(Load::Nothing, 0, None)).collect();
        assert_eq!(actions, [IdleAction::Spin, IdleAction::Yield, IdleAction::Block]);
        assert_eq!(idler.decide(Load::Urgent, 0, None), IdleAction::Spin);
        assert_eq!(idler.decide(Load::Nothing, 0, None), IdleAction::Spin);
    }

    #[test]
    fn strategy_limits_the_backoff() {
        for (strategy, last) in
            [(IdleStrategy::Spin, IdleAction::Spin), (IdleStrategy::Yield, IdleAction::Yield)]
        {
            let mut idler = idler(strategy);
            let actions = (0..9).map(|_| idler.decide(Load::Nothing, 0, None));
            assert_eq!(actions.last(), Some(last));
        }
    }

    #[test]
    fn pauses_after_small_bursts_but_not_single_packets() {
        let pause = Duration::from_micros(10);
        let mut sleeper = idler(IdleStrategy::Sleep);
        assert_eq!(sleeper.decide(Load::Few, 0, None), IdleAction::Sleep(pause));
        assert_eq!(sleeper.decide(Load::Urgent, 0, None), IdleAction::Spin);
        let mut spinner = idler(IdleStrategy::Spin);
        assert_eq!(spinner.decide(Load::Few, 0, None), IdleAction::Wait(pause));
        let before = IdleAction::Wait(Duration::from_micros(3));
        assert_eq!(spinner.decide(Load::Few, 100, Some(103)), before);
        assert_eq!(spinner.decide(Load::Few, 100, Some(90)), IdleAction::Spin);
    }
}

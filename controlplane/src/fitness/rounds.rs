//! Turns the rounds of path probes, which run about once per second, into results that the nodes can compare.
//!
//! An item that neither passes nor fails is unknown, and makes no node unfit. Every change leads through that state,
//! so the nodes may notice a shared failure, or its end, at different times.

use std::collections::VecDeque;

use contract::Outcomes;

use super::{PathResults, Served};

/// A result counts once it has lasted for this many rounds, so that a firewall reload goes unnoticed.
const LASTING_ROUNDS: usize = 3;
/// For how many rounds real traffic outranks the probes. A failure takes as long to count, so this adds no delay.
const TRAFFIC_ROUNDS: usize = 5;
/// For how long a reply shows that a gateway works. No node reports a dead gateway sooner.
const FRESH_US: u64 = 3_500_000;

#[derive(Debug, Clone, Copy, Default)]
pub struct Round {
    pub is_blocked: bool,
    pub services: Outcomes,
    pub backends: Outcomes,
    pub mtu: Outcomes,
    pub traffic: Traffic,
}

/// The items of each test that new connections have shown to work, and those that real clients cannot use.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    pub services: Outcomes,
    pub backends: Outcomes,
    pub checks: Outcomes,
    /// Clients exhaust a limit on the SYNs to the backends, which can starve the checks of idle pools too.
    pub is_rate_limited: bool,
}

/// A host's neighbor cache entry for a gateway.
#[derive(Debug, Clone, Copy)]
pub struct GatewayEntry {
    /// The host has no link-layer address for the gateway, so it cannot send through it.
    pub has_failed: bool,
    /// The time since the gateway's last reply.
    pub silent_us: u64,
}

impl GatewayEntry {
    /// Returns whether the gateway works, if that is known. Each host keeps the entry of a dead gateway for a random
    /// time (RFC 4861 6.3.2), so a valid entry proves nothing.
    #[must_use]
    pub fn works(self) -> Option<bool> {
        if self.has_failed { Some(false) } else { (self.silent_us <= FRESH_US).then_some(true) }
    }
}

/// The last rounds, newest first.
#[derive(Debug, Default)]
pub struct Rounds(VecDeque<Round>);

impl Rounds {
    /// Adds a round, and returns the results that have lasted.
    pub fn add(&mut self, round: Round) -> PathResults {
        self.0.push_front(round);
        self.0.resize(TRAFFIC_ROUNDS, Round::default());

        let is_rate_limited = self.0.iter().any(|round| round.traffic.is_rate_limited);
        PathResults {
            is_blocked: self.0.iter().take(LASTING_ROUNDS).all(|round| round.is_blocked),
            services: self.lasting(|round| round.services),
            backends: self.lasting(|round| round.backends),
            mtu: self.lasting(|round| round.mtu),
            served: Served {
                services: self.served(|traffic| traffic.services),
                backends: self.served(|traffic| traffic.backends),
                checks: if is_rate_limited {
                    u32::MAX
                } else {
                    self.served(|traffic| traffic.checks)
                },
            },
        }
    }

    fn lasting(&self, test: fn(&Round) -> Outcomes) -> Outcomes {
        let rounds = || self.0.iter().take(LASTING_ROUNDS).map(test);
        Outcomes {
            failed: rounds().fold(u32::MAX, |all, round| all & round.failed),
            passed: rounds().fold(u32::MAX, |all, round| all & round.passed & !round.failed),
        }
    }

    fn served(&self, test: fn(&Traffic) -> Outcomes) -> u32 {
        let rounds = || self.0.iter().map(|round| test(&round.traffic));
        let passed = rounds().fold(0, |any, round| any | round.passed);
        rounds().fold(passed, |served, round| served & !round.failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result after each round. An item passes (`+`), fails (`-`) or is unknown (`?`).
    fn results(series: &str, result: fn(PathResults) -> (u32, u32)) -> String {
        let mut rounds = Rounds::default();
        let add = |sign| {
            let services = Outcomes { failed: (sign == '-').into(), passed: (sign == '+').into() };
            let traffic = Traffic { services, ..Traffic::default() };
            match result(rounds.add(Round { services, traffic, ..Round::default() })) {
                (1, _) => '-',
                (_, 1) => '+',
                _ => '?',
            }
        };
        series.chars().map(add).collect()
    }

    #[test]
    fn every_change_leads_through_the_unknown_state() {
        let probes = |results: PathResults| (results.services.failed, results.services.passed);
        assert_eq!(results("+++---+-+++?", probes), "??+??-????+?");
    }

    #[test]
    fn traffic_counts_until_it_is_old_or_clients_are_cut_off() {
        let served = |results: PathResults| (0, results.served.services);
        assert_eq!(results("+?????+-+++++", served), "+++++?+?????+");
    }
}

//! Decides from a backend's totals whether it fails real clients. The evidence is counted in
//! connections rather than in seconds, so that the rule holds at any rate.

use std::time::{Duration, Instant};

const MIN_FAILURES: u64 = 3;
/// A backend is failing if at least one of this many connections fails.
const ONE_IN: u64 = 5;
/// The evidence is discarded after this many connections.
const WINDOW: u64 = 20;
/// Longer than a cooldown, after which the next client tries the backend again.
const RECOVERY: Duration = Duration::from_secs(15);
/// A backend that gets no more clients cannot prove its recovery.
const EXPIRY: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    pub accepted: u64,
    /// Attempts that were refused or timed out.
    pub failed: u64,
    /// Accepted connections that the backend ended abnormally without a response.
    pub unserved: u64,
}

impl Outcomes {
    fn since(self, earlier: Outcomes) -> Outcomes {
        Outcomes {
            accepted: self.accepted - earlier.accepted,
            failed: self.failed - earlier.failed,
            unserved: self.unserved - earlier.unserved,
        }
    }

    fn failures(self) -> u64 {
        self.failed + self.unserved
    }

    fn attempts(self) -> u64 {
        self.failed + self.accepted.max(self.unserved)
    }

    fn describe(self) -> String {
        let (failed, unserved, attempts) = (self.failed, self.unserved, self.attempts());
        match failed >= unserved {
            true => format!("refused or ignored {failed} of {attempts} connection attempts"),
            false => format!("ended {unserved} of {attempts} connections without a response"),
        }
    }
}

#[derive(Debug, Default)]
pub struct Verdict {
    /// The totals before the current evidence.
    basis: Outcomes,
    /// When the evidence last showed a failing backend, and that evidence in words.
    failure: Option<(Instant, String)>,
}

impl Verdict {
    pub fn problem(&self) -> Option<&str> {
        self.failure.as_ref().map(|(_, problem)| problem.as_str())
    }

    /// Returns whether the backend has begun or ceased to fail.
    pub fn update(&mut self, now: Instant, totals: Outcomes) -> bool {
        let new = totals.since(self.basis);
        let was_failing = self.failure.is_some();
        let enough = if was_failing { 1 } else { MIN_FAILURES };

        if new.failures() >= enough && new.failures() * ONE_IN >= new.attempts() {
            // A single client that tries a failing backend again would understate the problem.
            let earlier = self.failure.take().filter(|_| new.failures() < MIN_FAILURES);
            self.failure = Some((now, earlier.map_or_else(|| new.describe(), |(_, text)| text)));
            self.basis = totals;
        } else if let Some((since, _)) = self.failure {
            if now - since >= if new.accepted > 0 { RECOVERY } else { EXPIRY } {
                self.failure = None;
                self.basis = totals;
            }
        } else if new.attempts() >= WINDOW {
            self.basis = totals;
        }
        was_failing != self.failure.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds the outcomes of each second, and returns the seconds in which the verdict changed.
    fn changes(seconds: u64, outcomes: impl Fn(u64) -> [u64; 3]) -> Vec<u64> {
        let (start, mut verdict) = (Instant::now(), Verdict::default());
        let mut totals = Outcomes::default();
        let has_changed = |second: &u64| {
            let [accepted, failed, unserved] = outcomes(*second);
            totals.accepted += accepted;
            totals.failed += failed;
            totals.unserved += unserved;
            verdict.update(start + Duration::from_secs(*second), totals)
        };
        (0..seconds).filter(has_changed).collect()
    }

    #[test]
    fn rare_clients_reveal_a_failing_backend() {
        assert_eq!(changes(600, |second| [0, u64::from(second % 100 == 0), 0]), [200]);
    }

    #[test]
    fn backend_that_resets_every_client_is_failing() {
        assert_eq!(changes(60, |_| [2, 0, 2]), [1]);
    }

    #[test]
    fn occasional_failures_of_a_busy_backend_are_tolerated() {
        assert_eq!(changes(600, |_| [100, 3, 1]), [0; 0]);
    }

    #[test]
    fn verdict_ends_after_a_success_or_expires() {
        let refusals = |second| if second == 0 { 5 } else { 0 };
        assert_eq!(changes(600, |second| [u64::from(second == 3), refusals(second), 0]), [0, 15]);
        assert_eq!(changes(600, |second| [0, refusals(second), 0]), [0, 300]);
    }
}

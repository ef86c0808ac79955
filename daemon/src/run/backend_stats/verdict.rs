//! Decides from a backend's totals whether it fails real clients. The evidence is counted in
//! connections rather than in seconds, so that the rules hold at any rate.

use std::time::{Duration, Instant};

const MIN_FAILED: u64 = 3;
/// A backend is failing if at least one of this many attempts fails.
const ONE_IN: u64 = 5;
/// The evidence about attempts is discarded after this many.
const WINDOW: u64 = 20;
/// A healthy backend may drop scanners, so it must leave this many clients unserved, and serve none meanwhile.
const MIN_UNSERVED: u64 = 5;
/// Longer than a cooldown, after which the next client tries the backend again.
const RECOVERY: Duration = Duration::from_secs(15);
/// A backend that gets no more clients cannot prove its recovery.
const EXPIRY: Duration = Duration::from_secs(300);

/// The counters of [`BackendStats`](engine::backend_stats::BackendStats) with the same names.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub accepted: u64,
    pub failed: u64,
    pub dropped: u64,
    pub ignored: u64,
    pub responses: u64,
}

#[derive(Debug)]
struct Failure {
    /// When the evidence last showed it.
    at: Instant,
    totals: Totals,
    /// Whether only a response proves the recovery, because the backend does accept connections.
    needs_response: bool,
    problem: String,
}

#[derive(Debug, Default)]
pub struct Verdict {
    /// The totals before the current window of attempts.
    window: Totals,
    /// The totals before the current series of connections without a response.
    series: Totals,
    failure: Option<Failure>,
}

impl Verdict {
    pub fn problem(&self) -> Option<&str> {
        self.failure.as_ref().map(|failure| failure.problem.as_str())
    }

    /// Returns whether the backend has begun or ceased to fail.
    pub fn update(&mut self, now: Instant, totals: Totals) -> bool {
        let was_failing = self.failure.is_some();
        let refusals = self.review_attempts(totals);
        let silence = self.review_responses(totals);

        let needs_response = refusals.is_none();
        if let Some(problem) = refusals.or(silence) {
            // The first evidence is kept, because a single further client would understate the problem.
            let earlier = self.failure.take().filter(|old| old.needs_response == needs_response);
            let problem = earlier.map_or(problem, |earlier| earlier.problem);
            self.failure = Some(Failure { at: now, totals, needs_response, problem });
        }

        self.failure.take_if(|failure| {
            let has_served = totals.responses > failure.totals.responses
                || !failure.needs_response && totals.accepted > failure.totals.accepted;
            now - failure.at >= if has_served { RECOVERY } else { EXPIRY }
        });
        was_failing != self.failure.is_some()
    }

    fn review_attempts(&mut self, totals: Totals) -> Option<String> {
        let failed = totals.failed - self.window.failed;
        let attempts = failed + totals.accepted - self.window.accepted;
        let enough = if self.failure.is_some() { 1 } else { MIN_FAILED };

        let is_failing = failed >= enough && failed * ONE_IN >= attempts;
        if is_failing || attempts >= WINDOW {
            self.window = totals;
        }
        is_failing.then(|| format!("refused or ignored {failed} of {attempts} connection attempts"))
    }

    fn review_responses(&mut self, totals: Totals) -> Option<String> {
        if totals.responses > self.series.responses {
            self.series = totals;
        }
        // Some protocols have no responses.
        let ignored = if totals.responses > 0 { totals.ignored - self.series.ignored } else { 0 };
        let unserved = ignored + totals.dropped - self.series.dropped;

        (unserved >= MIN_UNSERVED).then(|| {
            self.series = totals;
            format!("sent no response on {unserved} connections in a row")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `add` for each second of ten minutes, and returns the seconds in which the verdict changed.
    fn changes(add: impl Fn(u64, &mut Totals)) -> Vec<u64> {
        let (start, mut verdict) = (Instant::now(), Verdict::default());
        let mut totals = Totals::default();
        let has_changed = |second: &u64| {
            add(*second, &mut totals);
            verdict.update(start + Duration::from_secs(*second), totals)
        };
        (0..600).filter(has_changed).collect()
    }

    #[test]
    fn rare_clients_reveal_a_refusing_backend() {
        assert_eq!(changes(|second, totals| totals.failed = second / 100 + 1), [200]);
    }

    #[test]
    fn backend_that_drops_every_client_fails_until_it_responds() {
        let add = |second, totals: &mut Totals| {
            totals.accepted += 1;
            *if second < 100 { &mut totals.dropped } else { &mut totals.responses } += 1;
        };
        assert_eq!(changes(add), [4, 114]);
    }

    #[test]
    fn missing_responses_count_only_if_the_protocol_has_any() {
        let add = |responses| {
            move |second, totals: &mut Totals| {
                *totals = Totals { accepted: second, ignored: second, responses, ..*totals };
            }
        };
        assert_eq!([changes(add(0)), changes(add(1))], [vec![], vec![5]]);
    }

    #[test]
    fn scanners_and_occasional_failures_are_tolerated() {
        let add = |second: u64, totals: &mut Totals| {
            totals.accepted += 100;
            totals.failed += 3;
            totals.dropped += 1;
            totals.responses += u64::from(second.is_multiple_of(4));
        };
        assert_eq!(changes(add), [0; 0]);
    }

    #[test]
    fn verdict_ends_after_a_success_or_expires() {
        let add = |accepted| {
            move |second, totals: &mut Totals| {
                (totals.failed, totals.accepted) = (5, if second < 3 { 0 } else { accepted });
            }
        };
        assert_eq!([changes(add(1)), changes(add(0))], [[0, 15], [0, 300]]);
    }
}

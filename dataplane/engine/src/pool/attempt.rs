//! Decides how a client gets a backend. Relaying and forwarding only execute the [`Decision`].
//!
//! A client tries several backends in a *round*. If all of them fail, one may be restarting, so
//! another round follows after a pause. By default, the connect timeout limits the rounds, and each
//! round counts its tries from zero. With [`PoolSettings::retries`], the count continues, and is
//! the only limit.
//!
//! A backend that does not respond may merely be busy. That must not cost a sticky client its
//! session, so its first timeouts start a new round at once, which begins with its own backend.
//!
//! If only a health check may [move the client](Detour), the rounds last longer, so that the check can fail first.

use super::{Choice, Pool};
use crate::settings::{Detour, PoolMode, PoolSettings};

/// Maximum number of backends in a round, unless retries are counted.
const MAX_TRIES: u8 = 3;
/// The number of connect timeouts for which a client waits for its own backend, unless retries are counted.
const PATIENT_TIMEOUTS: u64 = 3;
const PAUSE_US: u64 = 250_000;
/// The pause if retries are counted. It is HAProxy's, so that the same count covers the same outage.
const COUNTED_PAUSE_US: u64 = 1_000_000;

/// The progress of a client's search for a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attempt {
    /// The index of the backend with which the current round began.
    pub first: u16,
    tries: u8,
}

/// The settings of a pool that limit a client's attempts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryRules {
    retries: Option<u8>,
    is_sticky: bool,
    /// Whether some backend could take the client once a health check has failed, but not before.
    awaits_check: bool,
    pub connect_timeout_us: u64,
    pub queue_us: u64,
}

/// The circumstances of a decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Situation {
    pub trigger: Trigger,
    pub rules: RetryRules,
    /// The time since the client's first try.
    pub elapsed_us: u64,
    /// Whether the client is being moved from a backend that it has lost.
    pub is_failing_over: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The client is new, or its last try has failed.
    NeedsBackend,
    PauseEnded,
    /// The client is in the queue, and a backend may have capacity.
    QueueMoved,
}

/// A request for a backend, which the caller passes to the pool.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Selection {
    /// The backend that the balancing algorithm chooses.
    NewRound,
    NextInRound(Attempt, RetryRules),
    Only(u16),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// `attempt` includes this try. It replaces the client's once the connection has been opened.
    Connect {
        backend: u16,
        attempt: Attempt,
        is_retry: bool,
    },
    Pause {
        duration_us: u64,
    },
    Queue,
    Fail,
}

impl Attempt {
    /// Decides what the client does next. `select` reserves the backend that it returns.
    #[inline]
    pub fn decide(
        &mut self,
        situation: Situation,
        mut select: impl FnMut(Selection) -> Choice,
    ) -> Decision {
        let Situation { trigger, rules, elapsed_us, is_failing_over } = situation;
        let is_counted = rules.retries.is_some();
        let has_paused = trigger == Trigger::PauseEnded;
        let is_retry = has_paused || self.has_tried();
        if has_paused && !is_counted {
            self.tries = 0;
        }

        let starts_round =
            has_paused || !self.has_tried() || is_counted && trigger == Trigger::QueueMoved;
        let selection =
            if starts_round { Selection::NewRound } else { Selection::NextInRound(*self, rules) };
        let choice = select(selection);
        match choice {
            Choice::Backend(backend) => {
                let first = if starts_round { backend } else { self.first };
                let attempt = Attempt { first, tries: self.tries.saturating_add(1) };
                return Decision::Connect { backend, attempt, is_retry };
            }
            Choice::Full if !is_failing_over || rules.queue_us > 0 => return Decision::Queue,
            // A round without any available backend uses up a retry too.
            Choice::Unavailable if has_paused && is_counted => {
                self.tries = self.tries.saturating_add(1);
            }
            Choice::Full | Choice::Unavailable => {}
        }

        // A new client is refused at once, so that it can turn to another server.
        if (is_retry || is_failing_over)
            && let Some(duration_us) = self.pause_us(rules, elapsed_us)
        {
            return Decision::Pause { duration_us };
        }

        // Unresponsive backends have used up the connect timeout, but the lost one may be back.
        if is_failing_over
            && choice == Choice::Unavailable
            && (1..=MAX_TRIES).contains(&self.tries)
            && select(Selection::Only(self.first)).backend().is_some()
        {
            let attempt = Attempt { first: self.first, tries: MAX_TRIES + 1 };
            return Decision::Connect { backend: self.first, attempt, is_retry };
        }
        Decision::Fail
    }

    /// Returns the pause before another round, or `None` if the rules allow no more.
    pub fn pause_us(self, rules: RetryRules, elapsed_us: u64) -> Option<u64> {
        let timeouts = if rules.awaits_check { PATIENT_TIMEOUTS } else { 1 };
        let is_allowed = match rules.retries {
            None => elapsed_us.saturating_add(PAUSE_US) <= timeouts * rules.connect_timeout_us,
            Some(retries) => self.tries <= retries,
        };
        is_allowed.then_some(rules.pause_us())
    }

    /// Returns whether a try that has timed out is followed by [`Trigger::PauseEnded`].
    pub fn repeats_after_timeout(self, rules: RetryRules, elapsed_us: u64) -> bool {
        let timeout_us = rules.connect_timeout_us;
        rules.is_sticky
            && rules.retries.is_none()
            && self.tries == 1
            && elapsed_us.saturating_add(timeout_us / 2) < PATIENT_TIMEOUTS * timeout_us
    }

    /// Returns a round in which only `backend` has been tried.
    pub fn after_trying(backend: u16) -> Attempt {
        Attempt { first: backend, tries: 1 }
    }

    /// Returns this round, with its first backend counted as tried.
    pub fn begun(self) -> Attempt {
        Attempt { tries: self.tries.max(1), ..self }
    }

    pub fn has_tried(self) -> bool {
        self.tries > 0
    }

    pub fn from_stored(first: u16, tries: u8) -> Attempt {
        Attempt { first, tries }
    }

    pub fn stored_tries(self) -> u8 {
        self.tries
    }
}

impl RetryRules {
    pub fn of(pool: &PoolSettings) -> RetryRules {
        let counts_retries = matches!(pool.mode, PoolMode::Relay | PoolMode::Forward);
        RetryRules {
            retries: pool.retries.filter(|_| counts_retries),
            is_sticky: pool.is_sticky(),
            awaits_check: match pool.detour() {
                Detour::AfterCheck => true,
                Detour::InRotation => pool.backends.iter().any(|backend| backend.backup),
                Detour::Any | Detour::Never => false,
            },
            connect_timeout_us: pool.connect_timeout_us,
            queue_us: pool.queue_us,
        }
    }

    /// Returns the time between two rounds.
    pub fn pause_us(self) -> u64 {
        match self.retries {
            None => PAUSE_US,
            Some(_) => COUNTED_PAUSE_US.min(self.connect_timeout_us),
        }
    }
}

impl Pool {
    /// Returns the next backend in a round whose tries have all failed.
    pub fn next_in_round(&self, attempt: Attempt, rules: RetryRules) -> Choice {
        let Attempt { first, tries: failed } = attempt;
        let round_len = || self.backends.iter().filter(|backend| backend.is_eligible()).count();
        let position = match rules.retries {
            None if failed < MAX_TRIES => failed,
            Some(retries) if failed <= retries => (usize::from(failed) % round_len().max(1)) as u8,
            _ => 0,
        };
        if position == 0 { Choice::Unavailable } else { self.next_after(first, position) }
    }

    /// Returns a substitute for a backend that has no free source port, after `skipped` others have
    /// had none either. As with a full backend, backup backends do not step in.
    pub fn substitute_for(&self, exhausted: u16, skipped: usize) -> Choice {
        if self.detour == Detour::Never {
            return Choice::Unavailable;
        }

        let count = self.backends.len();
        let in_rotation = self.in_rotation();
        let others = (1..count).map(|step| (usize::from(exhausted) + step) % count);
        let mut usable = others.filter(|&index| {
            in_rotation(&self.backends[index]) && self.backends[index].has_capacity()
        });
        usable.nth(skipped).map(|index| index as u16).into()
    }
}

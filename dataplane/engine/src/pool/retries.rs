//! Decides what follows a failed connection to a backend, for relayed and forwarded clients alike.
//!
//! A client tries several backends in a *round*. If all of them fail, one may be restarting, so another round follows
//! after a pause. By default, the connect timeout limits the rounds, and each round counts its attempts from zero. With
//! [`PoolSettings::retries`], the count continues, and is the only limit.

use super::{Choice, Pool};
use crate::settings::{PoolMode, PoolSettings};

/// Maximum number of backends in a round, unless retries are counted.
pub(crate) const MAX_TRIES: u8 = 3;
const PAUSE_US: u64 = 250_000;
/// The pause if retries are counted. It is HAProxy's, so that the same count covers the same outage.
const COUNTED_PAUSE_US: u64 = 1_000_000;

impl Pool {
    /// Returns the next backend in the round that began with `first`, after `failed` attempts.
    pub fn next_in_round(&self, retries: Option<u8>, first: u16, failed: u8) -> Choice {
        let round_len = || self.backends.iter().filter(|backend| backend.is_eligible()).count();
        let position = match retries {
            None if failed < MAX_TRIES => failed,
            Some(retries) if failed <= retries => (usize::from(failed) % round_len().max(1)) as u8,
            _ => 0,
        };
        if position == 0 { Choice::Unavailable } else { self.next_after(first, position) }
    }
}

impl PoolSettings {
    pub(crate) fn counted_retries(&self) -> Option<u8> {
        self.retries.filter(|_| matches!(self.mode, PoolMode::Relay | PoolMode::Forward))
    }

    /// Returns the pause before another round, or `None` if the client must be reset. `elapsed_us` is the time since
    /// its first attempt.
    pub(crate) fn retry_pause_us(&self, failed: u8, elapsed_us: u64) -> Option<u64> {
        match self.counted_retries() {
            None => {
                (elapsed_us.saturating_add(PAUSE_US) <= self.connect_timeout_us).then_some(PAUSE_US)
            }
            Some(retries) => {
                (failed <= retries).then_some(COUNTED_PAUSE_US.min(self.connect_timeout_us))
            }
        }
    }
}

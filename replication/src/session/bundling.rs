//! Decides whether to send bundles, which carry several frames in one datagram that exceeds the MTU.
//!
//! A bundle is lost if a firewall drops its segments. The sender therefore starts with a single trial bundle, and
//! returns to trials if several bundles in a row are lost. Retransmissions are never bundled, so the log does not depend
//! on bundles being delivered.

/// Number of consecutive lost bundles after which only trials are sent.
const MAX_LOSSES: u32 = 4;
/// Bounds of the interval between trials, which doubles after each one.
const MIN_TRIAL_INTERVAL_US: u64 = 10_000;
const MAX_TRIAL_INTERVAL_US: u64 = 10_000_000;

#[derive(Debug)]
pub(super) struct Bundling {
    losses: u32,
    next_trial_us: u64,
    trial_interval_us: u64,
}

impl Bundling {
    /// The state for a path on which no bundle has been delivered yet.
    pub(super) const UNTESTED: Bundling =
        Bundling { losses: MAX_LOSSES, next_trial_us: 0, trial_interval_us: MIN_TRIAL_INTERVAL_US };

    pub(super) fn is_allowed(&self, now_us: u64) -> bool {
        self.losses < MAX_LOSSES || now_us >= self.next_trial_us
    }

    pub(super) fn on_sent(&mut self, now_us: u64) {
        if self.losses >= MAX_LOSSES {
            self.next_trial_us = now_us + self.trial_interval_us;
            self.trial_interval_us = (2 * self.trial_interval_us).min(MAX_TRIAL_INTERVAL_US);
        }
    }

    pub(super) fn on_delivered(&mut self) {
        *self = Bundling { losses: 0, ..Bundling::UNTESTED };
    }

    pub(super) fn on_lost(&mut self) {
        self.losses = self.losses.saturating_add(1);
    }
}

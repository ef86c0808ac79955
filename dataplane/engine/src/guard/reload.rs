//! Configuration reload for the guard.

use std::sync::Arc;

use super::Guard;
use crate::renumbering::match_services;
use crate::settings::Settings;
use crate::time::Instant;

impl Guard {
    /// Switches to new services and limits. Counters are carried over, and outstanding cookies remain valid.
    pub fn apply_settings(&mut self, config: &Arc<Settings>, now: Instant) {
        let mut new = Guard::new(config, self.admitted.capacity());
        for (guard, index) in new.services.iter_mut().zip(match_services(config, &self.config)) {
            let Some(index) = index else { continue };
            let previous = &self.services[usize::from(index)];
            guard.counters = previous.counters;
            if previous.cookies.has_outstanding(now) {
                guard.cookies.assume_outstanding(now);
            }
        }
        new.own_rates = std::mem::take(&mut self.own_rates);
        new.admitted.append(&mut self.admitted);
        new.replicated_time = self.replicated_time;
        *self = new;
    }
}

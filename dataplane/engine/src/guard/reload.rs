//! The guard's part of a reload.

use std::sync::Arc;

use super::Guard;
use crate::config::Config;
use crate::renumbering::match_services;
use crate::time::Instant;

impl Guard {
    /// Switches to new services and limits. Counters follow the service's name, and outstanding
    /// cookies stay valid.
    pub fn reload(&mut self, config: &Arc<Config>, now: Instant) {
        let mut new = Guard::new(config, self.fresh.capacity());
        for (guard, index) in new.services.iter_mut().zip(match_services(config, &self.config)) {
            let Some(index) = index else { continue };
            let known = &self.services[usize::from(index)];
            guard.counters = known.counters;
            if known.cookies.are_out(now) {
                guard.cookies.may_be_out(now);
            }
        }
        if config.sources == self.config.sources {
            new.sources = self.sources.take();
        }
        new.fresh.append(&mut self.fresh);
        *self = new;
    }
}

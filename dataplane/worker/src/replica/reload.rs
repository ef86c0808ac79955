//! Configuration reloads. Each worker receives new settings before the control plane offers them to other nodes. Once
//! all in-sync nodes have them, the primary logs the settings number for each shard, and the shard uses the settings
//! from that record on. If a takeover interrupts this, the next primary logs the records for the remaining shards.
//!
//! A new backend gets no client until it has passed its health check. If that would leave a pool without a backend, the
//! primary runs the new checks first, and serves with the old settings meanwhile.
//!
//! A node that joins later has only the current files. It can still follow downloads of older files, because a backup
//! does not need their contents. It aborts those downloads before its first step as a primary.

use std::sync::Arc;

use engine::pool::unchecked;
use engine::settings::Settings;
use engine::shard::Input;
use engine::time::Instant;

use crate::checks::Findings;
use crate::config::GroupConfig;
use crate::io::Io;
use crate::loaded_settings::LoadedSettings;
use crate::nic::Nic;

use super::Replica;
use super::primary::backup_backends::pools_on_backups;
use super::primary::early::LastSent;
use super::primary::step::Now;
use super::shards::{FOREIGN_SETTINGS, Shards, Slot};

/// How long a reload may wait for the first results of its health checks, unless they are allowed to be slower.
const FIRST_RESULTS_US: u64 = 2_000_000;

/// The directive's settings, until the worker has switched to them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Upcoming {
    number: u64,
    since_us: u64,
}

impl Upcoming {
    pub fn new(now_us: u64, number: u64) -> Upcoming {
        Upcoming { number, since_us: now_us }
    }
}

impl<F> Shards<F> {
    /// Frees older settings once all shards use the current ones.
    pub(super) fn drop_old_settings(&mut self) {
        if self.slots.iter().all(|slot| slot.settings == self.known.current) {
            self.known.drop_older();
        }
    }
}

impl<F> Slot<F> {
    /// Updates the slot's unreplicated state after its shard has switched to new settings.
    pub(super) fn apply_settings(&mut self, now: Instant, number: u64, config: &Arc<Settings>) {
        self.guard.apply_settings(config, now);
        self.tracker.reserve(&self.shard);
        if !self.last_sent.is_enabled() {
            self.last_sent = LastSent::new(config);
        }
        // Queued commands refer to backends by their old indices.
        self.commands.clear();
        self.settings = number;
    }
}

impl<N: Nic> Replica<N> {
    /// Registers settings that later log records may refer to.
    pub fn register_settings(&mut self, settings: Arc<LoadedSettings>) {
        self.shards.known.add(settings);
    }

    pub fn upcoming_checks(&self) -> Option<&Arc<Findings>> {
        Some(&self.shards.known.find(self.upcoming?.number)?.checks)
    }

    /// Switches to the upcoming settings, unless they still wait for their checks and that is not `urgent`. Returns
    /// whether the worker now has the directive's settings.
    pub fn switch_when_checked(&mut self, now_us: u64, urgent: bool) -> bool {
        let Some(Upcoming { number, since_us }) = self.upcoming else { return true };
        let waits = |checks: &Arc<Findings>| {
            now_us < since_us + checks.first_results_us().max(FIRST_RESULTS_US)
                && checks.lacks_results()
        };
        if urgent || !self.upcoming_checks().is_some_and(waits) {
            self.upcoming = None;
            self.change_settings(number);
        }
        self.upcoming.is_none()
    }

    /// Switches the node to the settings with this number. Existing shards switch when the change is logged.
    fn change_settings(&mut self, number: u64) {
        let Some(settings) = self.shards.known.find(number) else { return };
        let (shard, content) = (Arc::clone(&settings.config), Arc::clone(&settings.content));
        let checks = Arc::clone(&settings.checks);
        self.tls.configure(&shard.services);
        self.config = GroupConfig { shard, content, checks };
        self.has_writers = self.config.has_writers();
        // Existing connections, on any worker, may use ports on which the new settings have no service.
        self.mailbox.keep_ports();
        self.shards.known.current = number;
        self.shards.drop_old_settings();
        self.preallocated = None;
        self.settings_due = true;
    }

    /// Replaces the worker's shards, and preserves the known settings.
    pub(super) fn replace_shards(&mut self, shards: Shards<N::Frame>) {
        let known = std::mem::take(&mut self.shards.known);
        self.shards = shards;
        for slot in &mut self.shards.slots {
            slot.settings = known.current;
            slot.shard.membership().share_clients(&self.ledger);
        }
        self.shards.known = known;
    }

    /// Switches all shards of a primary to the current settings, and aborts downloads whose files are missing. Returns
    /// false if some shards must wait for a later iteration. They must not be stepped until this succeeds.
    pub(super) fn sync_settings(&mut self, now: Now, io: &mut Io<N>) -> bool {
        let settings = self.settings_to_log();
        let unchecked = match &settings {
            Some(new) => unchecked::bitmap(&new.config, new.checks.not_passed()),
            None => Vec::new(),
        };

        for index in 0..self.shards.slots.len() {
            loop {
                let shard = &self.shards.slots[index].shard;
                let Some(service) = shard.services_without_files().next() else { break };
                if !self.log_and_step(index, now, Input::EndDownloads(service), io) {
                    return false;
                }
            }

            let Some(settings) = &settings else { continue };
            if self.shards.slots[index].settings == settings.number {
                continue;
            }
            let had_clients = self.shards.slots[index].shard.pools().has_sticky_clients();
            let on_backups = pools_on_backups(&self.shards.slots[index].shard);
            if !self.log_and_step(index, now, settings.as_input(&unchecked), io) {
                return false;
            }
            self.shards.slots[index].apply_settings(now.shard, settings.number, &settings.config);
            self.shards.slots[index].leave_backups(&on_backups, settings);

            // Dropping the sticky clients of all shards at once could delay the heartbeats.
            if had_clients {
                return false;
            }
        }

        self.settings_due = false;
        self.decisions.note_change();
        // A pool that the reload has added must get its marks before its first client.
        self.next_staleness_us = 0;
        self.shards.drop_old_settings();
        true
    }

    /// Returns the settings that the shards must use, or `None` if they keep their initial ones.
    fn settings_to_log(&self) -> Option<Arc<LoadedSettings>> {
        let Shards { slots, known, .. } = &self.shards;
        if let Some(current) = known.find(known.current) {
            return Some(Arc::clone(current));
        }

        // The initial settings have no number that a backup would know, but a converted shard has
        // no backup yet.
        let is_converted = slots.iter().any(|slot| slot.settings == FOREIGN_SETTINGS);
        if !is_converted {
            return None;
        }
        let GroupConfig { shard: config, content, checks } = self.config.clone();
        Some(Arc::new(LoadedSettings { number: 0, config, content, checks }))
    }
}

//! Configuration reloads. Each worker receives new settings before the control plane offers them to other nodes. Once
//! all in-sync nodes have them, the primary logs the settings number for each shard, and the shard uses the settings
//! from that record on. If a takeover interrupts this, the next primary logs the records for the remaining shards.
//!
//! Large shards switch in separate iterations, so that heartbeats and forwarded packets pass in between.
//!
//! A new backend gets no client until it has passed its health check. If that would leave a pool without a backend, the
//! primary runs the new checks first, and serves with the old settings meanwhile.
//!
//! A node that joins later has only the current files. It can still follow downloads of older files, because a backup
//! does not need their contents. It aborts those downloads before its first step as a primary.

use std::sync::Arc;

use engine::ledger::Ledger;
use engine::pool::unchecked;
use engine::settings::Settings;
use engine::shard::Input;
use engine::time::Instant;

use super::Stepper;
use crate::checks::Findings;
use crate::config::GroupConfig;
use crate::io::Io;
use crate::loaded_settings::LoadedSettings;
use crate::nic::Nic;

use super::Replica;
use super::primary::backup_backends::pools_on_backups;
use super::primary::early::LastSent;
use super::shards::{FOREIGN_SETTINGS, Shards, Slot};
use crate::replica::stepper::Now;

/// How long a reload may wait for the first results of its health checks, unless they are allowed to be slower.
const FIRST_RESULTS_US: u64 = 2_000_000;

/// The directive's settings, until the worker has switched to them.
#[derive(Clone, Copy, Debug)]
struct Upcoming {
    number: u64,
    since_us: u64,
}

#[derive(Debug)]
pub(crate) struct Reload {
    upcoming: Option<Upcoming>,
    /// Some shards may need to switch to new settings before their next step.
    pub(super) is_due: bool,
    /// The last call of [`sync`](Self::sync) has left shards for the next iteration, because its time was up.
    has_yielded: bool,
    /// Whether the current settings have a pool with a single writer or a standby.
    pub has_writers: bool,
}

impl Reload {
    pub fn new(config: &GroupConfig) -> Reload {
        Reload {
            upcoming: None,
            is_due: false,
            has_yielded: false,
            has_writers: config.has_writers(),
        }
    }

    pub(super) fn announce(&mut self, now_us: u64, number: u64) {
        self.upcoming = Some(Upcoming { number, since_us: now_us });
    }

    /// Returns whether the shards have been switching since the last call, and may therefore disagree on the indices of
    /// services and pools.
    pub fn take_yield(&mut self) -> bool {
        std::mem::take(&mut self.has_yielded)
    }

    /// Switches all shards of a primary to the current settings, and aborts downloads whose files are missing. Returns
    /// false if some shards must wait for a later iteration. They must not be stepped until this succeeds.
    pub(super) fn sync<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        let settings = stepper.shards.settings_to_log(&stepper.config);
        let unchecked = match &settings {
            Some(new) => unchecked::bitmap(&new.config, new.checks.not_passed()),
            None => Vec::new(),
        };

        for index in 0..stepper.shards.slots.len() {
            loop {
                let shard = &stepper.shards.slots[index].shard;
                let Some(service) = shard.services_without_files().next() else { break };
                if !stepper.log_and_step(index, now, Input::EndDownloads(service), io) {
                    return false;
                }
            }

            let Some(settings) = &settings else { continue };
            if stepper.shards.slots[index].settings == settings.number {
                continue;
            }
            let had_clients = stepper.shards.slots[index].shard.pools().has_sticky_clients();
            let on_backups = pools_on_backups(&stepper.shards.slots[index].shard, settings);
            // The entries of the connection log have the old indices.
            stepper.shards.emit_connection_log(io);
            if !stepper.log_and_step(index, now, settings.as_input(&unchecked), io) {
                return false;
            }
            stepper.shards.slots[index].apply_settings(
                now.shard,
                settings.number,
                &settings.config,
            );
            stepper.shards.slots[index].leave_backups(&on_backups, settings);
            stepper.shards.slots[index].shard.set_stats(Some(Arc::clone(&settings.checks.stats)));

            stepper.shards.charge_reload(index);
            if stepper.shards.budget.is_spent() {
                self.has_yielded = true;
                return false;
            }
            // Dropping the sticky clients of all shards at once could delay the heartbeats.
            if had_clients {
                return false;
            }
        }

        self.is_due = false;
        stepper.shards.drop_old_settings();
        true
    }
}

impl<F> Shards<F> {
    /// Accounts for the reload that the shard at `index` has just applied.
    pub(super) fn charge_reload(&mut self, index: usize) {
        self.budget.charge(self.slots[index].shard.reload_work());
    }

    /// Frees older settings once all shards use the current ones.
    pub(super) fn drop_old_settings(&mut self) {
        if self.slots.iter().all(|slot| slot.settings == self.known.current) {
            self.known.drop_older();
        }
    }

    /// Replaces the worker's shards, and preserves the known settings.
    pub(super) fn replace(&mut self, shards: Shards<F>, ledger: &Arc<Ledger>) {
        let known = std::mem::take(&mut self.known);
        *self = shards;
        for slot in &mut self.slots {
            slot.settings = known.current;
            slot.shard.membership().share_clients(ledger);
        }
        self.known = known;
    }

    /// Returns the settings that the shards must use, or `None` if they keep their initial ones.
    fn settings_to_log(&self, config: &GroupConfig) -> Option<Arc<LoadedSettings>> {
        let Shards { slots, known, .. } = self;
        if let Some(current) = known.find(known.current) {
            return Some(Arc::clone(current));
        }

        // The initial settings have no number that a backup would know, but a converted shard has
        // no backup yet.
        let is_converted = slots.iter().any(|slot| slot.settings == FOREIGN_SETTINGS);
        if !is_converted {
            return None;
        }
        let GroupConfig { shard: config, content, checks } = config.clone();
        Some(Arc::new(LoadedSettings { number: 0, config, content, checks }))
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
    pub fn upcoming_checks(&self) -> Option<&Arc<Findings>> {
        Some(&self.stepper.shards.known.find(self.reload.upcoming?.number)?.checks)
    }

    /// Switches to the upcoming settings, unless they still wait for their checks and that is not `urgent`. Returns
    /// whether the worker now has the directive's settings.
    pub fn switch_when_checked(&mut self, now_us: u64, urgent: bool) -> bool {
        let Some(Upcoming { number, since_us }) = self.reload.upcoming else { return true };
        let waits = |checks: &Arc<Findings>| {
            now_us < since_us + checks.first_results_us().max(FIRST_RESULTS_US)
                && checks.lacks_results()
        };
        if urgent || !self.upcoming_checks().is_some_and(waits) {
            self.reload.upcoming = None;
            self.change_settings(number);
        }
        self.reload.upcoming.is_none()
    }

    /// Switches the node to the settings with this number. Existing shards switch when the change is logged.
    fn change_settings(&mut self, number: u64) {
        let Some(settings) = self.stepper.shards.known.find(number) else { return };
        let (shard, content) = (Arc::clone(&settings.config), Arc::clone(&settings.content));
        let checks = Arc::clone(&settings.checks);
        self.tls.configure(&shard.services);
        self.stepper.config = GroupConfig { shard, content, checks };
        self.reload.has_writers = self.stepper.config.has_writers();
        // Existing connections, on any worker, may use ports on which the new settings have no service.
        self.mailbox.keep_ports();
        self.stepper.shards.known.current = number;
        self.stepper.shards.drop_old_settings();
        self.preallocated = None;
        self.reload.is_due = true;
    }
}

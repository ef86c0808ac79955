//! Reloads. Each worker gets to know settings before the control plane offers them to other nodes. When all
//! nodes in sync have them, the primary logs their number to each shard, which goes on by them from that
//! record on. So a takeover between two records leaves no doubt: the next primary logs the rest.
//!
//! A node that joins later has only today's files. It can follow downloads of older ones, since a backup does not need
//! their bytes. Before its first step as a primary it ends them.

use std::sync::Arc;

use engine::time::Instant;

use crate::config::GroupConfig;
use crate::io::Io;
use crate::nic::Nic;
use crate::settings::Settings;

use super::Replica;
use super::early::LastSent;
use super::input::Input;
use super::shards::{Shards, Slot};
use super::step::Now;

impl<F> Shards<F> {
    /// Frees older settings once all shards use the current ones.
    pub(super) fn drop_old_settings(&mut self) {
        if self.slots.iter().all(|slot| slot.settings == self.known.current) {
            self.known.drop_older();
        }
    }
}

impl<F> Slot<F> {
    /// The shard goes by these settings now, and so does what is around it.
    pub(super) fn apply_settings(&mut self, now: Instant, settings: &Settings) {
        self.guard.reload(&settings.config, now);
        self.tracker.reserve(&self.shard);
        if !self.last_sent.is_enabled() {
            self.last_sent = LastSent::new(&settings.config);
        }
        // They name servers by the places that these had before.
        self.commands.clear();
        self.settings = settings.number;
    }
}

impl<N: Nic> Replica<N> {
    /// Gets to know settings that may come in the log.
    pub fn register_settings(&mut self, settings: Arc<Settings>) {
        self.shards.known.add(settings);
    }

    /// The node goes by other settings from now on; the shards that it has follow in the log.
    pub(super) fn change_settings(&mut self, number: u64) {
        let Some(settings) = self.shards.known.find(number) else { return };
        let (shard, content) = (Arc::clone(&settings.config), Arc::clone(&settings.content));
        let checks = Arc::clone(&settings.checks);
        let pool_options = Arc::clone(&settings.pool_options);
        self.config = GroupConfig { shard, pool_options, content, checks };
        // No new service may listen where connections are, of this worker or another.
        self.mailbox.keep_ports();
        self.shards.known.current = number;
        self.shards.drop_old_settings();
        self.preallocated = None;
        self.settings_due = true;
    }

    /// Puts other shards in the place of those that there are.
    pub(super) fn replace_shards(&mut self, shards: Shards<N::Frame>) {
        let known = std::mem::take(&mut self.shards.known);
        self.shards = shards;
        for slot in &mut self.shards.slots {
            slot.settings = known.current;
        }
        self.shards.known = known;
    }

    /// A primary: has all shards go by the node's settings, and ends what it lacks the files for. False: some
    /// have to wait for room, and must not make another step before.
    pub(super) fn sync_settings(&mut self, now: Now, io: &mut Io<N>) -> bool {
        let known = &self.shards.known;
        let settings = known.find(known.current).cloned();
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
            if !self.log_and_step(index, now, Input::Settings(settings), io) {
                return false;
            }
            self.shards.slots[index].apply_settings(now.shard, settings);
        }
        self.settings_due = false;
        self.shards.drop_old_settings();
        true
    }
}

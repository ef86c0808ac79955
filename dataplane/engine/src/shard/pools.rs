//! Applies the inputs that change a pool's backends or its writer.

use super::Shard;
use crate::egress::Egress;
use crate::group::{PoolUpdate, view};
use crate::relay::{BackendChange, BackendUpdate};

impl Shard {
    pub(super) fn update_backend<E: Egress>(&mut self, command: &BackendUpdate, egress: &mut E) {
        if usize::from(command.pool) >= self.pools.len() {
            return;
        }
        if let BackendChange::Address(new) = command.change {
            self.separate_addresses(command.pool, command.backend, new);
        }
        self.relays().backend_changed(command);
        if command.ends {
            self.forwarding().end_matching(|entry, pools| entry.is_ended_by(command, pools));
        }
        self.send_all(egress, self.config.max_packets_per_step);
    }

    pub(super) fn update_pool<E: Egress>(&mut self, update: &PoolUpdate, egress: &mut E) {
        if usize::from(update.pool) >= self.pools.len() {
            return;
        }
        if update.writer.is_some() {
            let pool = &mut self.pools[usize::from(update.pool)];
            (pool.writer, pool.has_used_writer) = (update.writer, false);
            pool.is_unrecorded |= self.config.pools[usize::from(update.pool)].needs_record();
            self.group.restart_election(&view!(self, self.relays.queues()), update.pool.into());
            self.relays().end_legs(|slots, _, id| update.displaces_leg(slots, id));
            self.forwarding().end_matching(|entry, _| entry.is_displaced_by(update));
        }

        self.relays().wake_first(update.pool.into());
        self.relays().set_overtaker(update.overtaker);
        self.send_all(egress, self.config.max_packets_per_step);
        self.relays().set_overtaker(None);
    }
}

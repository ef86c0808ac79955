//! The parts of a snapshot that belong to relays and their pools.

use std::collections::BTreeMap;

use super::{RelayContext, Relays};
use crate::connections::Slots;
use crate::pool::{Pool, ReplayCounts, is_removed};
use crate::service::relay::Mode;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::tcb::TcbFlags;

impl Relays {
    pub fn save_clients(&self, pools: &[Pool], slots: &Slots, out: &mut Writer<'_>) {
        // The base format does not count draining legs. A section adds them.
        let mut draining = BTreeMap::new();
        for (_, relay) in slots.draining() {
            *draining.entry((relay.pool(), relay.own_backend)).or_insert(0) += 1;
        }
        for (index, pool) in pools.iter().enumerate() {
            pool.save(|backend| *draining.get(&(Some(index), backend)).unwrap_or(&0), out);
        }
        self.clients.save(slots, out);
    }

    pub fn save_journal_ids(&self, pools: &[Pool], out: &mut Writer<'_>) {
        pools.iter().for_each(|pool| pool.counts.replay.save(out));
        pools.iter().for_each(|pool| pool.save_replay_causes(out));
        self.replays.save_ids(out);
    }

    pub fn save_mirror_ids(&self, pools: &[Pool], out: &mut Writer<'_>) {
        pools.iter().for_each(|pool| pool.save_staleness(out));
        self.replays.standbys.save_ids(out);
    }
}

impl RelayContext<'_> {
    pub fn restore_clients(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        self.pools.iter_mut().try_for_each(|pool| pool.restore(input))?;
        self.clients.restore(self.slots, input)
    }

    pub fn restore_journal_ids(
        &mut self,
        input: &mut Reader<'_>,
    ) -> Result<Vec<u32>, SnapshotError> {
        for pool in self.pools.iter_mut() {
            pool.counts.replay = ReplayCounts::restore(input)?;
        }
        self.pools.iter_mut().try_for_each(|pool| pool.restore_replay_causes(input))?;
        input.ids(self.slots.all().len())
    }

    pub fn restore_journal(
        &mut self,
        id: u32,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        self.replays.restore_entry(id, self.slots, &mut self.shared.buffers.blocks, input)
    }

    pub fn restore_mirror_ids(
        &mut self,
        input: &mut Reader<'_>,
    ) -> Result<Vec<u32>, SnapshotError> {
        self.pools.iter_mut().try_for_each(|pool| pool.restore_staleness(input))?;
        input.ids(self.slots.all().len())
    }

    pub fn restore_mirror(&mut self, id: u32, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        self.replays.standbys.restore_entry(id, self.slots, &mut self.shared.buffers.blocks, input)
    }

    pub fn restore_standby_input(&mut self, section: &[u8]) -> Result<(), SnapshotError> {
        self.replays.standbys.restore_section(self.slots, section)
    }

    pub fn restore_draining(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        while input.remaining() > 0 {
            let id = input.u32("draining leg")?;
            let leg = self.slots.leg(id).filter(|(_, it)| it.is_detached());
            leg.ok_or_else(|| input.invalid("draining leg", id.into()))?.1.is_draining = true;
        }
        Ok(())
    }

    /// Derives what a snapshot does not store: each relay's mode, the side of each detached leg, the draining legs'
    /// share of the backends' counts, the counts of removed backends, and the flow of each client's backend.
    pub fn finish_restore(&mut self) {
        for id in 0..self.slots.all().len() as u32 {
            let Some((tcb, relay)) = self.slots.leg(id) else { continue };
            relay.mode = self.replays.implied_mode(id).unwrap_or(Mode::Plain);
            if relay.is_detached() && tcb.has(TcbFlags::ACTIVE) {
                relay.restore_as_backend();
            }
            if (relay.is_draining || relay.occupies_backend() && is_removed(relay.own_backend))
                && let Some(pool) = relay.pool().and_then(|pool| self.pools.get_mut(pool))
                && let Some(counts) = pool.backend(relay.own_backend)
            {
                counts.connections = counts.connections.saturating_add(1);
            }
            self.note_flow(id);
        }

        for connection in self.forwarded.open().filter(|connection| is_removed(connection.index)) {
            if let Some(pool) = self.pools.get_mut(usize::from(connection.pool))
                && let Some(counts) = pool.backend(connection.index)
            {
                counts.connections += 1;
            }
        }
    }
}

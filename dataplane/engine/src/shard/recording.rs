//! Withholds the effects of a new writer or a stale mark until the node has recorded it, as the gate withholds a packet
//! until a backup has its cause. A new writer gets no client, and a stateful standby pool sends nothing to its clients.

use super::Shard;
use crate::connections::connections;
use crate::egress::Egress;
use crate::pool::Pool;
use crate::service::relay::Side;
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::tcp::State;

impl Shard {
    pub(super) fn await_record(&mut self, index: u16, keeps_writer: bool) {
        let Some(pool) = self.pools.get_mut(usize::from(index)) else { return };

        pool.is_unrecorded = true;
        pool.has_used_writer |= keeps_writer && pool.writer.is_some();
        self.group.touch(index.into());
    }

    pub(super) fn confirm_record<E: Egress>(&mut self, index: u16, egress: &mut E) {
        if usize::from(index) >= self.pools.len() {
            return;
        }

        self.shared.work.charge(self.slots.all().len() as u64 * crate::work::ENTRY);
        for id in 0..self.slots.all().len() as u32 {
            if self.slots.pool_of(id) == Some(index.into()) && self.awaits_record(id) {
                connections!(self).enqueue(id);
            }
        }
        self.pools[usize::from(index)].is_unrecorded = false;
        self.relays().wake_first(index.into());
        self.send_all(egress, self.config.max_packets_per_step);
    }

    /// Returns whether a connection is a client that [`Self::confirm_record`] will schedule.
    #[inline]
    pub(super) fn awaits_record(&self, id: u32) -> bool {
        let Some(relay) = self.slots.relay(id) else { return false };
        relay.pool().and_then(|pool| self.pools.get(pool)).is_some_and(|pool| pool.is_unrecorded)
            && !relay.is_attached(Side::Backend)
            && self.slots.tcb(id).is_some_and(|tcb| tcb.state != State::Closed)
    }

    /// Returns whether a connection is a client whose responses may come from only one backend, although the other is
    /// not recorded as stale yet.
    #[inline]
    pub(super) fn withholds_output(&self, id: u32) -> bool {
        self.awaits_record(id)
            && self.slots.pool_of(id).is_some_and(|pool| self.config.pools[pool].is_stateful())
    }
}

pub(super) fn save_unrecorded(pools: &[Pool], out: &mut Writer<'_>) {
    unrecorded(pools).for_each(|pool| out.u16(pool));
}

pub(super) fn restore_unrecorded(pools: &mut [Pool], body: &[u8]) -> Result<(), SnapshotError> {
    let (input, what) = (&mut Reader::new(body), "unrecorded pool");
    while input.remaining() > 0 {
        let index = input.u16(what)?;
        let pool = pools.get_mut(usize::from(index));
        pool.ok_or_else(|| input.invalid(what, index.into()))?.is_unrecorded = true;
    }
    Ok(())
}

pub(super) fn unrecorded(pools: &[Pool]) -> impl Iterator<Item = u16> {
    (0..).zip(pools).filter(|(_, pool)| pool.is_unrecorded).map(|(index, _)| index)
}

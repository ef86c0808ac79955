//! The shard's part in the [automatic sizing](crate::tcp::sizing) of buffers: quotas, reports and snapshots.

use std::sync::Arc;

use super::Shard;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::context;
use crate::tcp::sizing::{self, WindowSizing};
use crate::tcp::tcb::TcbFlags;

/// A shortage of buffers, which slows down the connections that hold the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferShortage {
    /// The affected service that holds the most buffers.
    pub service: u16,
    /// Whether the service's own limit is the cause, rather than the size of the shard.
    pub is_service_limit: bool,
}

impl Shard {
    /// Reports if at least three quarters of the buffers that a service may use are taken.
    #[must_use]
    pub fn buffer_shortage(&self) -> Option<BufferShortage> {
        let blocks = &self.shared.buffers.blocks;
        let affected = (0..self.config.services.len()).filter(|&service| blocks.is_low(service));
        let largest = affected.max_by_key(|&service| blocks.used_by(service))?;
        Some(BufferShortage {
            service: self.files.current_version(largest as u16),
            is_service_limit: blocks.is_own_limit_tighter(largest),
        })
    }

    /// Returns the [quota](sizing::receive_quota) of a relay's leg if memory is low.
    #[inline]
    pub(super) fn receive_quota(&mut self, id: u32) -> Option<usize> {
        let relay = self.slots.relay(id)?;
        let source = self.slots.tcb(id)?;
        if !self.shared.buffers.blocks.is_low(source.service.into()) {
            return None;
        }
        // A client's first bytes may be needed to select its pool, and a detached leg has no receiver.
        if relay.other().is_none() && (relay.pool().is_none() || relay.is_detached()) {
            return None;
        }

        let target = relay.other().and_then(|other| self.slots.tcb(other));
        let target = target.filter(|target| target.has(TcbFlags::ACCEPTED));
        Some(sizing::receive_quota(source, target, &context!(self)))
    }

    pub(super) fn save_windows(&self, out: &mut Writer<'_>) {
        for (id, leg) in self.slots.live().filter(|(_, leg)| leg.sizing != WindowSizing::OFF) {
            out.u32(id);
            leg.sizing.save(out);
        }
    }

    pub(super) fn restore_windows(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        let what = "leg with an automatic window";
        while input.remaining() > 0 {
            let id = input.u32(what)?;
            let (leg, _) = self.slots.leg(id).ok_or_else(|| input.invalid(what, id.into()))?;
            leg.sizing = WindowSizing::restore(input)?;
        }
        Ok(())
    }

    /// The last release rejects unknown fields in a stored service, so these are stored apart from it.
    pub(super) fn save_fixed_buffers(&self, out: &mut Writer<'_>) {
        for (index, service) in (0..=u16::MAX).zip(&self.config.services) {
            if service.fixes_send_buffer || service.fixes_recv_buffer {
                out.u16(index);
                out.bool(service.fixes_send_buffer);
                out.bool(service.fixes_recv_buffer);
            }
        }
    }

    pub(super) fn restore_fixed_buffers(
        &mut self,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        let what = "service with fixed buffers";
        let services = &mut Arc::make_mut(&mut self.config).0.services;
        while input.remaining() > 0 {
            let index = input.u16(what)?;
            let Some(service) = services.get_mut(usize::from(index)) else {
                return Err(input.invalid(what, index.into()));
            };
            service.fixes_send_buffer = input.bool(what)?;
            service.fixes_recv_buffer = input.bool(what)?;
        }
        Ok(())
    }
}

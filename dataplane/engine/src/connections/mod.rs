//! The connections that terminate in a shard, and the tables that must change whenever one is added or removed.

mod admission;
mod deferred;
mod ended;
mod lists;
mod migration;
mod scheduler;
mod slots;
pub(crate) mod slow_readers;
mod usage;

pub(crate) use crate::connection_log::ConnectionLog;
pub(crate) use admission::{Rejected, refusal};
pub(crate) use deferred::save_deferred;
pub use ended::End;
pub(crate) use ended::{close_reason, end};
pub(crate) use lists::List;
pub(crate) use scheduler::Scheduler;
pub(crate) use slots::{NONE, Slot, Slots};
pub use usage::{Evictions, Refusal, Refusals, ServiceUse};
pub(crate) use usage::{Usage, source_id};

use crate::addr::Flow;
use crate::group::Group;
use crate::retired::Files;
use crate::service::relay::EndReason;
use crate::service::{ByteStream, ServiceState};
use crate::settings::Settings;
use crate::snapshot::{Reader, SnapshotError};
use crate::tcp::stream::Stream;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Shared, context, path, sizing, timers};
use crate::time::Instant;
use crate::wire::icmp_error::IcmpError;

/// Mutable access to those tables.
pub(crate) struct Connections<'a> {
    pub now: Instant,
    pub config: &'a Settings,
    pub files: &'a mut Files,
    pub shared: &'a mut Shared,
    pub slots: &'a mut Slots,
    pub scheduler: &'a mut Scheduler,
    pub usage: &'a mut Usage,
    pub group: &'a mut Group,
    pub log: &'a mut ConnectionLog,
}

/// Borrows [`Connections`] from fields with the same names. Unlike a method, this leaves the other fields usable.
macro_rules! connections {
    ($owner:ident) => {
        $crate::connections::Connections {
            now: $owner.now,
            config: &$owner.config,
            files: &mut $owner.files,
            shared: &mut $owner.shared,
            slots: &mut $owner.slots,
            scheduler: &mut $owner.scheduler,
            usage: &mut $owner.usage,
            group: &mut $owner.group,
            log: &mut $owner.log,
        }
    };
}
pub(crate) use connections;

impl Connections<'_> {
    #[inline]
    fn is_full(&self) -> bool {
        self.slots.table().len() >= self.config.max_connections as usize
    }

    /// If no slot is free, returns the oldest connection in TIME-WAIT. The caller must remove it.
    #[inline]
    pub fn recycle(&mut self) -> Option<u32> {
        let oldest =
            Some(self.usage.time_waits().oldest).filter(|&id| self.is_full() && id != NONE)?;
        self.shared.counters.time_wait_recycled += 1;
        Some(oldest)
    }

    /// Stores and schedules a connection, unless no slot is free.
    #[inline(always)]
    pub fn insert(&mut self, tcb: Tcb) -> Option<u32> {
        if self.is_full() {
            return None;
        }
        let kind = &self.config.services[usize::from(tcb.service)].kind;
        self.files.enter(tcb.service);
        let id = self.slots.insert(tcb, ServiceState::new(kind));
        self.scheduler.push(id, self.slots.tcb_mut(id)?);
        Some(id)
    }

    /// Opens a connection on an unused flow (RFC 9293 3.10.1), unless no slot is free.
    pub fn open(&mut self, flow: Flow, service: u16) -> Option<u32> {
        let mut tcb = Tcb::active(flow, self.now, self.config, service);
        sizing::begin(&mut tcb, &context!(self));
        let id = self.insert(tcb)?;
        self.shared.counters.active_opens += 1;
        Some(id)
    }

    /// Resets a connection.
    pub fn abort(&mut self, id: u32) {
        if let Some(tcb) = self.slots.tcb_mut(id) {
            Stream::new(tcb, context!(self)).abort();
            self.scheduler.push(id, tcb);
        }
    }

    #[inline]
    pub fn enqueue(&mut self, id: u32) {
        if let Some(tcb) = self.slots.tcb_mut(id) {
            self.scheduler.push(id, tcb);
        }
    }

    #[inline]
    pub fn wake_starved(&mut self) {
        if self.scheduler.has_starved() {
            self.scheduler.wake_starved(self.slots, &mut context!(self));
        }
    }

    pub fn receive_error(&mut self, error: &IcmpError) {
        let Some(id) = self.slots.find_flow(&error.flow) else { return };
        let mut context = context!(self);
        let Some(slot) = self.slots.get_mut(id) else { return };
        path::on_icmp_error(&mut slot.tcb, &mut context, error);
        self.enqueue(id);
    }

    /// Returns the [quota](sizing::receive_quota) of a relay's leg if memory is low.
    #[inline]
    pub fn receive_quota(&mut self, id: u32) -> Option<usize> {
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

    /// Stops counting a connection against the limits of the shard and the group, if it is a counted client.
    #[inline]
    pub fn uncount(&mut self, id: u32) {
        if let Some(tcb) = self.slots.tcb_mut(id).filter(|tcb| tcb.has(TcbFlags::COUNTED)) {
            self.usage.uncount(self.config, tcb);
            let service = self.files.current_version(tcb.service);
            self.group.release_client(self.config, service, tcb.source());
        }
    }

    /// Frees a connection's memory and slot. The connection must not be in the run queue.
    #[inline]
    pub fn free(&mut self, id: u32) {
        let mut context = context!(self);
        let Some(tcb) = self.slots.tcb_mut(id) else { return };
        context.charge_to(tcb);
        timers::release_buffers(tcb, &mut context);
        self.shared.tls.remove(id);
        self.scheduler.cancel(id, tcb);
        self.files.leave(tcb.service);
        self.uncount(id);
        self.usage.unlist_half_open(self.slots, id);
        self.usage.unlist_time_wait(self.slots, id);
        self.slots.remove(id);
    }

    /// Reads a connection from a snapshot into the next slot.
    pub fn restore_slot(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        let (config, files) = (self.config, &*self.files);
        let mut tcb = crate::tcp::save::restore(config, files, self.shared, input)?;
        let has = |file, offset, len| files.contain_range(tcb.service, file, offset, len);
        let service = ServiceState::restore(input, has)?;
        if !service.is_of(&config.services[usize::from(tcb.service)].kind) {
            return Err(input.invalid("service kind", tcb.service.into()));
        }
        // Both flags are set again when the lists are restored.
        tcb.clear(TcbFlags::IN_TIME_WAIT_LIST | TcbFlags::HALF_OPEN);
        if tcb.has(TcbFlags::COUNTED) {
            self.usage.count(self.config, &mut tcb);
        }
        self.files.enter(tcb.service);
        self.slots.insert(tcb, service);
        Ok(())
    }

    /// Runs expired timers until the work budget is spent.
    #[inline(always)]
    pub fn fire_timers(&mut self) {
        let evictions = self.shared.counters.silent_evictions;

        while let Some(id) = self.scheduler.pop_expired(self.now) {
            self.slots.share_progress(id, self.now);
            let mut context = context!(self);
            let Some(slot) = self.slots.get_mut(id) else { continue };
            context.charge_to(&slot.tcb);
            slot.tcb.deadlines.armed = timers::NEVER;
            timers::fire(&mut slot.tcb, &mut slot.service, &mut context);
            self.scheduler.push(id, &mut slot.tcb);
            if slot.tcb.has(TcbFlags::IDLE) {
                self.slots.record_idle(id);
            }
            self.shared.work.charge(crate::work::CONNECTION);

            // An evicted connection frees its buffers later in the step, which may spare the next one.
            if self.shared.counters.silent_evictions != evictions {
                return self.slots.set_end_reason(id, EndReason::Limit);
            }
            if self.shared.work.is_spent() {
                return;
            }
        }
    }
}

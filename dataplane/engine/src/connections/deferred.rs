//! Continues the work that did not fit into the [budget](crate::work) of an earlier step.
//!
//! A connection with [`TcbFlags::DEFERRED`] stays in the run queue, and gets at most one turn in each step. Its receive
//! window does not advance in the meantime, so its peer is slowed down and loses nothing.

use super::{Connections, Slot, Slots, context};
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::TcbFlags;
use crate::tcp::{State, tls};
use crate::work::Work;

/// The interval at which deferred work is retried while no block is free.
const RETRY_US: u64 = 10_000;

impl Connections<'_> {
    /// Gives a connection one turn for its deferred work.
    #[cold]
    pub fn resume(&mut self, id: u32) {
        let mut context = context!(self);
        let Some(Slot { tcb, service }) = self.slots.get_mut(id) else { return };
        tcb.clear(TcbFlags::DEFERRED);
        if matches!(tcb.state, State::Closed | State::TimeWait) {
            return;
        }
        context.charge_to(tcb);
        context.shared.counters.deferred_turns += 1;
        let turn = context.shared.work.begin_turn();
        dispatch(Event::Data, tcb, service, &mut context, &[]);
        if tcb.has(TcbFlags::TLS) {
            tls::resume(tcb, service, &mut context);
        }
        context.shared.work.end_turn(turn);
    }

    /// Schedules the next turn of a connection that still has deferred work.
    #[cold]
    pub fn schedule_turn(&mut self, id: u32) {
        let Some(tcb) = self.slots.tcb_mut(id) else { return };
        if self.shared.buffers.blocks.free() > 0 {
            self.scheduler.push(id, tcb);
        } else {
            self.scheduler.arm(id, tcb, self.now.plus_us(RETRY_US));
        }
    }

    pub fn restore_deferred(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        self.shared.work = Work::new(input.u32("spent work")?);
        for id in input.ids(self.slots.all().len())? {
            let tcb = self.slots.tcb_mut(id);
            tcb.ok_or_else(|| input.invalid("deferred slot", id.into()))?.set(TcbFlags::DEFERRED);
        }
        Ok(())
    }
}

/// Writes the body of a snapshot section, which is empty unless work is in progress.
pub(crate) fn save_deferred(slots: &Slots, work: &Work, out: &mut Writer<'_>) {
    let deferred = slots.live().filter(|(_, tcb)| tcb.has(TcbFlags::DEFERRED));
    let ids: Vec<u32> = deferred.map(|(id, _)| id).collect();
    if work.spent() > 0 || !ids.is_empty() {
        out.u32(work.spent());
        out.ids(&ids);
    }
}

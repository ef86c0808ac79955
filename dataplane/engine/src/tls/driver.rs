//! Drives the TLS handshakes of a shard's clients. A service is not involved with a connection until its handshake has
//! completed.

use crate::connections::{Scheduler, Slot, Slots, Usage};
use crate::retired::Files;
use crate::service::ByteStream;
use crate::service::relay::EndReason;
use crate::settings::{Settings, TlsSettings};
use crate::tcp::stream::{Event, Stream, dispatch};
use crate::tcp::tcb::TcbFlags;
use crate::tcp::timers::NEVER;
use crate::tcp::{Shared, State, context, tls};
use crate::time::Instant;
use crate::tls::inbound::Inbound;
use crate::tls::outbound::Outbound;
use crate::tls::queues::Stage;
use crate::tls::table::{Phase, Session};
use crate::tls::{
    Established, Handshake, HandshakeResult, MAX_HANDSHAKE_BYTES, Outcome, TlsFailure,
};

/// The receive window during a handshake. The margin keeps it open until the handshake's size limit is reached.
const HANDSHAKE_WINDOW_BYTES: u32 = 2 * MAX_HANDSHAKE_BYTES as u32;
/// A client that has not responded to the server's messages for this long counts as idle.
const RESPONSE_US: u64 = 2_000_000;
/// A client that closes after it has been queued for this long has given up.
const GIVING_UP_US: u64 = 1_000_000;
/// How long an incomplete record may hold memory that other connections need.
const STALLED_RECORD_US: u64 = 1_000_000;
/// The minimum time between two searches for stalled records.
const SWEEP_INTERVAL_US: u64 = 100_000;
/// The work of that search for each slot.
const SWEEP_COST: u64 = 16 * crate::work::ENTRY;

/// The parts of a shard that handshakes use.
pub(crate) struct Handshakes<'a> {
    pub now: Instant,
    pub config: &'a Settings,
    pub files: &'a Files,
    pub shared: &'a mut Shared,
    pub slots: &'a mut Slots,
    pub scheduler: &'a mut Scheduler,
    pub usage: &'a mut Usage,
}

impl Handshakes<'_> {
    /// Prepares a new client connection for a handshake if its service uses TLS.
    #[inline]
    pub fn offer(&mut self, id: u32, service: u16) {
        if let Some(options) = self.config.services[usize::from(service)].tls
            && let Some(tcb) = self.slots.tcb_mut(id)
        {
            tcb.slot = id;
            tcb.set(TcbFlags::HANDSHAKING);
            let phase = Phase::Handshaking(Handshake::new(options));
            self.shared.tls.insert(id, Session { phase, details: None, failure: None });
        }
    }

    /// Processes a connection with [`TcbFlags::HANDSHAKING`] before it sends. Returns whether it needs more input.
    #[inline(never)]
    pub fn advance(&mut self, id: u32) -> bool {
        let Some(tcb) = self.slots.tcb_mut(id).filter(|tcb| tcb.has(TcbFlags::ACCEPTED)) else {
            return false;
        };
        let (service, is_closed) =
            (tcb.service, matches!(tcb.state, State::Closed | State::TimeWait));
        let Some(&Handshake { began_at, options, is_ready, .. }) = self.shared.tls.handshake(id)
        else {
            // The handshake has failed, and the client is being sent the alert.
            self.shared.buffers.blocks.charge_to(service);
            tcb.recv.clear(&mut self.shared.buffers.blocks);
            return false;
        };
        if is_closed {
            self.end_handshake(id, TlsFailure::Closed);
            return false;
        }
        if began_at.is_none() {
            tcb.deadlines.service = self.now.plus_us(options.handshake_us);
            tcb.rcv_limit = tcb.rcv_limit.max(HANDSHAKE_WINDOW_BYTES);
            self.shared.tls.update(id, service, |handshake| handshake.began_at = Some(self.now));
            self.enforce_limit(service, options);
        } else if self.has_left_queue(id) {
            self.slots.tcb_mut(id).into_iter().for_each(|tcb| tcb.set(TcbFlags::CLOSING));
            self.end_handshake(id, TlsFailure::Closed);
        }
        !is_ready
    }

    /// Resets the handshakes that must [give way](super::queues) to a new one.
    fn enforce_limit(&mut self, service: u16, options: TlsSettings) {
        let (queues, max) = (&self.shared.tls.queues, options.max_handshakes);
        let stepped = queues.excess(service, Stage::Stepped, max);
        let victims = [
            queues.excess(service, Stage::Idle, max),
            stepped.filter(|&id| self.is_unresponsive(id)),
        ];

        for id in victims.into_iter().flatten() {
            self.usage.evictions[usize::from(service)].tls_overload += 1;
            self.abort_handshake(id, TlsFailure::Overload);
        }
    }

    /// Returns whether a client's response to the first step is overdue.
    fn is_unresponsive(&self, id: u32) -> bool {
        let both = self.slots.tcb(id).zip(self.shared.tls.handshake(id));
        both.is_some_and(|(tcb, handshake)| {
            // The first step has restarted the timer.
            let remaining_us = tcb.deadlines.service.since_us(self.now);
            !handshake.is_ready && remaining_us + RESPONSE_US <= handshake.options.handshake_us
        })
    }

    /// Returns whether a queued client has given up, so that its signature would be wasted.
    fn has_left_queue(&self, id: u32) -> bool {
        let both = self.slots.tcb(id).zip(self.shared.tls.handshake(id));
        both.is_some_and(|(tcb, handshake)| {
            Stage::of(handshake) == Stage::Queued
                && tcb.has(TcbFlags::FIN_RECEIVED | TcbFlags::RESET_HELD)
                && handshake.began_at.is_some_and(|at| self.now.since_us(at) >= GIVING_UP_US)
        })
    }

    /// Requests the next step once the client has sent a complete record.
    pub fn await_record(&mut self, id: u32) {
        let Some((tcb, handshake)) = self.slots.tcb(id).zip(self.shared.tls.handshake(id)) else {
            return;
        };
        match handshake.has_record(&tcb.recv, &self.shared.buffers.blocks) {
            Ok(true) => {
                self.shared.tls.update(id, tcb.service, |handshake| handshake.is_ready = true)
            }
            Ok(false) if !tcb.has(TcbFlags::FIN_RECEIVED | TcbFlags::RESET_HELD) => {}
            Ok(false) => {
                self.slots.tcb_mut(id).into_iter().for_each(|tcb| tcb.set(TcbFlags::CLOSING));
                self.end_handshake(id, TlsFailure::Closed);
            }
            Err(failure) => self.abort_handshake(id, failure),
        }
    }

    pub fn finish_step(&mut self, id: u32, result: &HandshakeResult) {
        let Some(tcb) = self.slots.tcb_mut(id) else { return };
        let (service, processed) = (tcb.service, result.processed);
        if !tcb.state.can_send()
            || tcb.has(TcbFlags::CLOSING)
            || processed as usize > tcb.recv.len()
        {
            return self.abort_handshake(id, TlsFailure::Closed);
        }
        self.shared.buffers.blocks.charge_to(service);
        self.shared.digest.fold_bytes(&result.output);
        if tcb.send.push_bytes(&mut self.shared.buffers, &result.output) < result.output.len() {
            return self.abort_handshake(id, TlsFailure::Memory);
        }

        if let Some(handshake) = self.shared.tls.handshake(id)
            && Stage::of(handshake) == Stage::Queued
        {
            // The time in the queue does not count against the client.
            tcb.deadlines.service = self.now.plus_us(handshake.options.handshake_us);
            self.shared.tls.queues.end_turn(service);
        }

        match &result.outcome {
            Outcome::Continue(recorded) => self.shared.tls.update(id, service, |handshake| {
                (handshake.is_ready, handshake.steps) = (false, handshake.steps.saturating_add(1));
                (handshake.processed, handshake.recorded) = (processed, recorded.clone());
            }),
            Outcome::Established(established) => self.establish(id, processed, established),
            Outcome::Failed(failure) if result.output.is_empty() => {
                self.abort_handshake(id, *failure)
            }
            // A RST could make the client discard the alert.
            Outcome::Failed(failure) => {
                tcb.set(TcbFlags::CLOSING);
                self.end_handshake(id, *failure);
            }
        }
    }

    /// Starts the record layer and the service, and delivers what the client has sent after the handshake.
    fn establish(&mut self, id: u32, processed: u32, established: &Established) {
        let mut context = context!(self);
        let Some(Slot { tcb, service }) = self.slots.get_mut(id) else { return };
        let Established { send, receive, details } = established.clone();
        let inbound = Inbound::new(receive, context.now);
        let phase = Phase::Established(inbound, Outbound::new(send, tcb.send.len() as u32));
        let (sessions, pool) = (&mut context.shared.tls, &mut context.shared.buffers.blocks);
        sessions.enter(id, tcb.service, phase, pool);
        sessions.counts.handshakes += 1;
        sessions.counts.resumed += u64::from(details.is_resumed);
        if let Some(session) = sessions.get_mut(id) {
            session.details = Some(Box::new(details));
        }
        let mut records = std::mem::take(&mut tcb.recv);
        records.consume(pool, processed as usize);
        tcb.clear(TcbFlags::HANDSHAKING);
        tcb.set(TcbFlags::TLS);
        tcb.deadlines.service = NEVER;
        tcb.rcv_limit = tcb.rcv_limit.min(context.service(tcb).recv_buffer_bytes);
        tls::hold_fin(tcb);
        dispatch(Event::Accept, tcb, service, &mut context, &[]);
        tls::receive_chain(tcb, service, &mut context, records);
        tls::resume(tcb, service, &mut context);
    }

    fn abort_handshake(&mut self, id: u32, failure: TlsFailure) {
        self.end_handshake(id, failure);
        self.abort(id);
    }

    /// Ends a handshake. A client that closes without sending anything, such as a port monitor, is not a failure.
    pub fn end_handshake(&mut self, id: u32, failure: TlsFailure) {
        if self
            .slots
            .tcb(id)
            .is_some_and(|tcb| failure != TlsFailure::Closed || !tcb.recv.is_empty())
        {
            self.shared.tls.record_failure(id, failure);
        }
        self.discard_handshake(id);
    }

    /// Ends a handshake without counting a failure.
    pub fn discard_handshake(&mut self, id: u32) {
        let mut context = context!(self);
        let Some(tcb) = self.slots.tcb_mut(id) else { return };
        context.charge_to(tcb);
        tcb.recv.clear(&mut context.shared.buffers.blocks);
        tls::release(tcb, &mut context);
        if tcb.has(TcbFlags::RESET_HELD) {
            tcb.drop_silently();
        }
    }

    /// Called when `service` has run out of blocks. Resets handshakes and connections with stalled records until they
    /// hold at most a quarter of the blocks. Otherwise they could starve all other connections and deadlock each other.
    #[cold]
    pub fn sweep_stalled_records(&mut self, service: u16) {
        if self.now < self.shared.tls.next_sweep || self.shared.tls.live().next().is_none() {
            return;
        }
        self.shared.tls.next_sweep = self.now.plus_us(SWEEP_INTERVAL_US);
        let pool = &mut self.shared.buffers.blocks;
        pool.charge_to(service);
        // A service that has used up its share has not taken the memory of the others.
        let is_shard_full = pool.free() == pool.unused();
        let allowance = if is_shard_full { pool.capacity() } else { pool.allowance() };
        let stalled_blocks = |this: &Self, id: u32| {
            let tcb = this.slots.tcb(id).filter(|tcb| is_shard_full || tcb.service == service);
            let is_stalled =
                |inbound: &Inbound| this.now.since_us(inbound.record_at) >= STALLED_RECORD_US;
            match tcb {
                Some(tcb) if tcb.has(TcbFlags::HANDSHAKING) => tcb.blocks(&this.shared.buffers),
                Some(_) if this.shared.tls.inbound(id).is_some_and(is_stalled) => {
                    this.shared.tls.blocks(id, &this.shared.buffers.blocks)
                }
                _ => 0,
            }
        };
        let ids = 0..self.slots.all().len() as u32;
        self.shared.work.charge(ids.len() as u64 * SWEEP_COST);
        let mut held: u32 = ids.clone().map(|id| stalled_blocks(self, id)).sum();
        for id in ids {
            let blocks = stalled_blocks(self, id);
            if blocks > 0 && held > allowance / 4 {
                held -= blocks;
                self.shared.tls.record_failure(id, TlsFailure::Memory);
                self.slots.set_end_reason(id, EndReason::Limit);
                self.abort(id);
            }
        }
    }

    /// Resets a connection.
    fn abort(&mut self, id: u32) {
        if let Some(tcb) = self.slots.tcb_mut(id) {
            Stream::new(tcb, context!(self)).abort();
            self.scheduler.push(id, tcb);
        }
    }
}

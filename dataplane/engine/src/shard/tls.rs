//! Drives the TLS handshakes of a shard's clients. A service is not involved with a connection until its handshake has
//! completed.

use std::sync::Arc;

use super::clients::ProxyStatus;
use super::{ConnectionId, Shard, Slot, Why, context};
use crate::egress::Egress;
use crate::settings::CommitRule;
use crate::snapshot::{Reader, SnapshotError, Writer, ensure};
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::TcbFlags;
use crate::tcp::timers::NEVER;
use crate::tcp::{State, tls};
use crate::time::Instant;
use crate::tls::inbound::Inbound;
use crate::tls::outbound::Outbound;
use crate::tls::table::{Phase, Session};
use crate::tls::{
    Details, Established, Handshake, HandshakeId, HandshakeRequest, HandshakeResult,
    MAX_HANDSHAKE_BYTES, Outcome, Secret, TicketKey, TlsCounts, TlsFailure,
};

/// The receive window during a handshake. The margin keeps it open until the handshake's size limit is reached.
const HANDSHAKE_WINDOW_BYTES: u32 = 2 * MAX_HANDSHAKE_BYTES as u32;
/// How long an incomplete record may hold memory that other connections need.
const STALLED_RECORD_US: u64 = 1_000_000;
/// The minimum time between two searches for stalled records.
const SWEEP_INTERVAL_US: u64 = 100_000;
/// The work of that search for each slot.
const SWEEP_COST: u64 = 16 * crate::work::ENTRY;

impl Shard {
    /// Returns the properties of a connection's TLS session, if its handshake has completed.
    #[must_use]
    pub fn tls_details(&self, id: ConnectionId) -> Option<&Details> {
        self.shared.tls.get(id.0)?.details.as_deref()
    }

    #[must_use]
    pub fn tls_counts(&self) -> &TlsCounts {
        &self.shared.tls.counts
    }

    #[must_use]
    pub fn handshakes_in_progress(&self) -> usize {
        self.shared.tls.handshakes_in_progress()
    }

    /// Returns the keys for session tickets, newest first.
    #[must_use]
    pub fn ticket_keys(&self) -> &[TicketKey] {
        &self.shared.tls.ticket_keys
    }

    /// Adds a key for session tickets. Of the existing keys, only the newest is kept. Replicated like a
    /// [`step`](Self::step).
    pub fn add_ticket_key(&mut self, now: Instant, secret: &Secret<[u8; 32]>) {
        self.now = self.now.max(now);
        let keys = &mut self.shared.tls.ticket_keys;
        keys.truncate(keys.capacity() - 1);
        keys.insert(0, TicketKey { secret: secret.clone(), added_at: self.now });
    }

    /// Returns whether [`next_handshake`](Self::next_handshake) has a request.
    #[inline]
    #[must_use]
    pub fn has_handshake(&self) -> bool {
        self.shared.tls.has_ready()
    }

    /// Returns the most urgent handshake step. It stays pending until its result is
    /// [applied](Self::apply_handshake), so a new primary continues where the old one stopped.
    #[must_use]
    pub fn next_handshake(&self) -> Option<HandshakeRequest> {
        self.handshake_request(self.pending_handshakes().next()?)
    }

    /// Returns all pending handshake steps, most urgent first.
    pub fn pending_handshakes(&self) -> impl Iterator<Item = HandshakeId> {
        self.shared.tls.ready().filter_map(|slot| {
            let handshake = self.shared.tls.handshake(slot)?;
            Some(HandshakeId { slot, began_at: handshake.began_at?, step: handshake.steps })
        })
    }

    /// Returns the request for a step, unless the step is no longer pending.
    #[must_use]
    pub fn handshake_request(&self, id: HandshakeId) -> Option<HandshakeRequest> {
        let (tcb, handshake) = (self.slots.tcb(id.slot)?, self.pending_handshake(id)?);
        let service = &self.config.services[usize::from(tcb.service)].name;
        Some(handshake.request(id, service, &tcb.recv, &self.shared.buffers.blocks))
    }

    /// Returns whether the result of an earlier request is still needed. This compares all inputs of the step, because
    /// the ID may have been reused if the shard has been replaced in the meantime.
    #[must_use]
    pub fn awaits_handshake(&self, request: &HandshakeRequest) -> bool {
        let pending = self.slots.tcb(request.id.slot).zip(self.pending_handshake(request.id));
        pending.is_some_and(|(tcb, handshake)| {
            self.config.services[usize::from(tcb.service)].name == request.service
                && handshake.recorded == request.recorded
                && tcb.recv.starts_with(&self.shared.buffers.blocks, &request.records)
        })
    }

    fn pending_handshake(&self, id: HandshakeId) -> Option<&Handshake> {
        self.shared.tls.handshake(id.slot).filter(|handshake| {
            handshake.is_ready
                && (handshake.began_at, handshake.steps) == (Some(id.began_at), id.step)
        })
    }

    /// Applies the result of a handshake step, unless it is outdated. Replicated like a [`step`](Self::step).
    pub fn apply_handshake<E: Egress>(
        &mut self,
        now: Instant,
        result: &HandshakeResult,
        egress: &mut E,
    ) {
        self.now = self.now.max(now);
        if self.pending_handshake(result.id).is_some() {
            self.finish_step(result.id.slot, result);
            self.enqueue(result.id.slot);
        }
        let mut budget = self.config.max_packets_per_step;
        self.send_all(egress, &mut budget);
    }

    fn finish_step(&mut self, id: u32, result: &HandshakeResult) {
        let Some(tcb) = self.slots.tcb_mut(id) else { return };
        let (service, processed) = (tcb.service, result.processed);
        if !tcb.state.can_send()
            || tcb.has(TcbFlags::CLOSING)
            || processed as usize > tcb.recv.len()
        {
            return self.abort_handshake(id, TlsFailure::Closed);
        }
        self.shared.buffers.blocks.bill(service);
        self.shared.digest.fold_bytes(&result.output);
        if tcb.send.push_bytes(&mut self.shared.buffers, &result.output) < result.output.len() {
            return self.abort_handshake(id, TlsFailure::Memory);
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

    /// Prepares a new client connection for a handshake if its service uses TLS.
    #[inline]
    pub(super) fn offer_tls(&mut self, id: u32, service: u16) {
        if let Some(options) = self.config.services[usize::from(service)].tls
            && let Some(tcb) = self.slots.tcb_mut(id)
        {
            tcb.slot = id;
            tcb.set(TcbFlags::HANDSHAKING);
            let phase = Phase::Handshaking(Handshake::new(options));
            self.shared.tls.insert(id, Session { phase, details: None, failure: None });
        }
    }

    /// Processes a connection with [`TcbFlags::HANDSHAKING`] before it sends.
    #[inline(never)]
    pub(super) fn advance_handshake(&mut self, id: u32) {
        let Some(tcb) = self.slots.tcb_mut(id).filter(|tcb| tcb.has(TcbFlags::ACCEPTED)) else {
            return;
        };
        let (service, is_closed) =
            (tcb.service, matches!(tcb.state, State::Closed | State::TimeWait));
        let Some(&Handshake { began_at, options, is_ready, .. }) = self.shared.tls.handshake(id)
        else {
            // The handshake has failed, and the client is being sent the alert.
            self.shared.buffers.blocks.bill(service);
            return tcb.recv.clear(&mut self.shared.buffers.blocks);
        };
        if is_closed {
            return self.end_handshake(id, TlsFailure::Closed);
        }
        // Only the released setters allow this combination. It could reuse a nonce after a takeover.
        if self.config.services[usize::from(service)].commit == CommitRule::Early {
            return self.abort_handshake(id, TlsFailure::Interrupted);
        }
        if began_at.is_none() {
            tcb.deadlines.service = self.now.plus_us(options.handshake_us);
            tcb.rcv_limit = tcb.rcv_limit.max(HANDSHAKE_WINDOW_BYTES);
            self.shared.tls.update(id, service, |handshake| handshake.began_at = Some(self.now));
            if let Some(oldest) = self.shared.tls.excess(service, options.max_handshakes) {
                self.abort_handshake(oldest, TlsFailure::Overload);
            }
        }
        if !is_ready && self.has_proxy_header(id) {
            self.await_record(id);
        }
    }

    /// Consumes the PROXY header that a downstream proxy sends before the handshake. Returns false if the header is
    /// incomplete or invalid.
    fn has_proxy_header(&mut self, id: u32) -> bool {
        let Some(service) = self.routing_service(id) else { return true };
        let config = Arc::clone(&self.config);
        let clients = &config.services[service].clients;
        let status = self.clients.read_proxy_header(&mut self.slots, context!(self), id, clients);
        if status == ProxyStatus::Invalid {
            self.reject_unrouted(id, Why::ProxyRefused);
            self.end_handshake(id, TlsFailure::Protocol);
        }
        status == ProxyStatus::Done
    }

    /// Requests the next step once the client has sent a complete record.
    fn await_record(&mut self, id: u32) {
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

    fn abort_handshake(&mut self, id: u32, failure: TlsFailure) {
        self.end_handshake(id, failure);
        self.abort(id);
    }

    /// Ends a handshake. A client that closes without sending anything, such as a port monitor, is not a failure.
    fn end_handshake(&mut self, id: u32, failure: TlsFailure) {
        let mut context = context!(self);
        let Some(tcb) = self.slots.tcb_mut(id) else { return };
        context.charge_to(tcb);
        if failure != TlsFailure::Closed || !tcb.recv.is_empty() {
            context.shared.tls.record_failure(id, failure);
        }
        tcb.recv.clear(&mut context.shared.buffers.blocks);
        tls::release(tcb, &mut context);
        if tcb.has(TcbFlags::RESET_HELD) {
            tcb.drop_silently();
        }
    }

    /// Called when `service` has run out of blocks. Resets handshakes and connections with stalled records until they
    /// hold at most a quarter of the blocks. Otherwise they could starve all other connections and deadlock each other.
    #[cold]
    pub(super) fn sweep_stalled_records(&mut self, service: u16) {
        if self.now < self.shared.tls.next_sweep || self.shared.tls.live().next().is_none() {
            return;
        }
        self.shared.tls.next_sweep = self.now.plus_us(SWEEP_INTERVAL_US);
        let pool = &mut self.shared.buffers.blocks;
        pool.bill(service);
        let is_shard_full = pool.free() == pool.unused();
        let allowance = if is_shard_full { pool.capacity() } else { pool.allowance() };
        let stalled_blocks = |shard: &Shard, id: u32| {
            let tcb = shard.slots.tcb(id).filter(|tcb| is_shard_full || tcb.service == service);
            let is_stalled =
                |inbound: &Inbound| shard.now.since_us(inbound.record_at) >= STALLED_RECORD_US;
            match tcb {
                Some(tcb) if tcb.has(TcbFlags::HANDSHAKING) => tcb.blocks(&shard.shared.buffers),
                Some(_) if shard.shared.tls.inbound(id).is_some_and(is_stalled) => {
                    shard.tls_blocks(id)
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
                self.slots.set_end_reason(id, Why::Limit);
                self.abort(id);
            }
        }
    }

    /// Returns the number of blocks that hold a connection's incomplete record.
    pub(super) fn tls_blocks(&self, id: u32) -> u32 {
        let inbound = self.shared.tls.inbound(id);
        inbound.map_or(0, |inbound| inbound.partial.blocks(&self.shared.buffers.blocks))
    }

    pub(super) fn relist_handshakes(&mut self) {
        self.shared.tls.relist(|id| Some(self.slots.tcb(id)?.service));
    }

    /// Checks that each session matches its connection.
    pub(super) fn check_tls(&self) -> Result<(), &'static str> {
        for (id, tcb) in self.slots.live() {
            let (is_handshaking, is_open) =
                (tcb.has(TcbFlags::HANDSHAKING), tcb.has(TcbFlags::TLS));
            let is_valid = match self.shared.tls.get(id).map(|session| &session.phase) {
                None | Some(Phase::Ended) => !is_open && tcb.framing == 0,
                Some(Phase::Handshaking(handshake)) => {
                    is_handshaking
                        && !is_open
                        && tcb.framing == 0
                        && handshake.processed as usize <= tcb.recv.len()
                        && (handshake.began_at.is_none() || tcb.has(TcbFlags::ACCEPTED))
                }
                Some(Phase::Established(_, outbound)) => {
                    let (queued, is_closing) = (tcb.send.len(), tcb.has(TcbFlags::CLOSING));
                    is_open
                        && !tcb.has(TcbFlags::HANDSHAKING | TcbFlags::AHEAD | TcbFlags::SYN_UNACKED)
                        && outbound.matches(queued, tcb.queue_sent().into())
                        && (outbound.framed_len()..=outbound.wire_len(queued, is_closing))
                            .contains(&tcb.queue_len())
                }
            };
            ensure(is_valid, "TLS session")?;
        }
        let has_connections = self.shared.tls.live().all(|(id, _)| self.slots.tcb(id).is_some());
        ensure(has_connections && self.shared.tls.owns_all_records(), "set of TLS sessions")
    }

    pub(super) fn save_tls(&self, out: &mut Writer<'_>) {
        let sessions = &self.shared.tls;
        sessions.save_shared(out);
        out.u32(sessions.live().count() as u32);
        for (id, session) in sessions.live() {
            let Some(tcb) = self.slots.tcb(id) else { continue };
            out.u32(id);
            out.u8((tcb.flags.bits() >> u32::BITS) as u8);
            out.u64(tcb.framing);
            sessions.save_session(session, &self.shared.buffers.blocks, out);
        }
    }

    pub(super) fn restore_tls(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        let (sessions, pool) = (&mut self.shared.tls, &mut self.shared.buffers.blocks);
        sessions.reserve(&self.config);
        sessions.restore_shared(input)?;
        for _ in 0..input.u32("TLS session count")? {
            let id = input.u32("TLS session slot")?;
            let tcb = self
                .slots
                .tcb_mut(id)
                .filter(|tcb| !tcb.has(TcbFlags::ACTIVE) && sessions.get(id).is_none());
            let tcb = tcb.ok_or_else(|| input.invalid("TLS session slot", id.into()))?;
            tcb.slot = id;
            tcb.set(TcbFlags::from_bits_truncate(u64::from(input.u8("TLS flags")?) << u32::BITS));
            tcb.framing = input.u64("TLS framing")?;
            pool.bill(tcb.service);
            sessions.restore_session(id, pool, input)?;
        }
        self.relist_handshakes();
        Ok(())
    }
}

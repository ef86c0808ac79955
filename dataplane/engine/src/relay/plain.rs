//! Plain relays. Before a leg sends, received blocks are moved between the legs in both directions.
//!
//! The end of one leg affects the other as follows:
//!
//! | event on one leg | effect on the other leg |
//! |---|---|
//! | receives a FIN | sends a FIN after all preceding data |
//! | fails to connect | tries the next backend, repeats the attempts later, and is finally reset |
//! | receives a RST, times out or is idle | [is opened](super::linger) if necessary, delivers all preceding data, then is reset |
//! | is terminated by a command or a limit | is reset immediately, and queued data is dropped |
//! | ends after the peer's FIN | delivers all received data, however long that takes |

use super::opening::age_ms;
use crate::connections::{End, NONE, Slots, end};
use crate::relay::RelayContext;
use crate::service::relay::{EndReason, Phase, Side};
use crate::sticky::Holder;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{State, context, sizing};

#[inline(always)]
fn has_input(leg: &Tcb) -> bool {
    !leg.recv.is_empty() || leg.has(TcbFlags::INPUT_ENDED)
}

#[inline(always)]
fn is_connecting(slots: &Slots, leg: u32) -> bool {
    slots.tcb(leg).is_some_and(|leg| leg.state == State::SynSent)
}

/// Returns whether both legs are established, and neither has anything to pass on.
#[inline(always)]
pub(super) fn is_idle(slots: &Slots, id: u32) -> bool {
    let is_quiet =
        |id| slots.tcb(id).is_some_and(|it| !has_input(it) && it.state == State::Established);
    is_quiet(id)
        && slots.relay(id).is_some_and(|relay| {
            (relay.is_accepted || relay.side != Side::Backend)
                && relay.other().is_some_and(is_quiet)
        })
}

impl RelayContext<'_> {
    #[inline]
    pub(super) fn advance_plain(&mut self, id: u32) {
        let Some((tcb, relay)) = self.slots.leg(id) else { return };
        let is_closed = matches!(tcb.state, State::Closed | State::TimeWait);
        match (relay.other(), relay.side) {
            (Some(_), _) if is_closed => self.detach(id),
            // The client keeps its data until the backend accepts, in case another backend must be tried.
            (Some(_), Side::Backend) if !relay.is_accepted => {}
            (Some(other), _) => {
                if is_connecting(self.slots, other) {
                    return self.withhold_ack(id);
                }
                self.transfer(id, other);
                self.transfer(other, id);
            }
            (None, _) if relay.is_detached() => self.end_detached(id),
            (None, Side::Backend) => {}
            (None, _) if tcb.has(TcbFlags::ACCEPTED) && !is_closed => {
                self.open_leg(id);
                self.withhold_ack(id);
            }
            (None, _) => {}
        }
    }

    /// Records that the backend has accepted this leg's connection.
    #[cold]
    pub(super) fn record_accepted(&mut self, id: u32) {
        let now = self.now;
        let Some((_, relay)) = self.slots.leg(id) else { return };
        relay.is_accepted = true;
        let client = relay.other;
        let backend = relay.own_backend;
        if let Some((tcb, relay)) = self.slots.leg(client) {
            let holder = Holder::Relayed(client);
            self.group.complete_detour(
                &mut self.shared.digest,
                holder,
                relay.attempt.first,
                backend,
            );
            relay.waited_ms = age_ms(tcb, now);
            if tcb.state == State::Closed {
                self.scheduler.push(client, tcb);
            }
        }
        if let Some((pool, backend)) = self.slots.backend_of(id, id) {
            self.record_success(pool, backend);
        }
        if let Some(client) = self.note_connected(id) {
            self.details.setup(client).complete();
            self.log_start(client);
        }
    }

    /// Moves as much data as fits from one leg's receive queue to the other leg's send queue.
    pub(super) fn transfer(&mut self, from: u32, to: u32) {
        let Some((source, target)) = self.slots.pair_mut(from, to) else { return };
        let is_closed = matches!(source.state, State::Closed | State::TimeWait);
        // A backend leg in SYN-SENT still accepts the remaining data of a client that has closed.
        let accepts_data = target.state.can_send() || is_closed && target.state == State::SynSent;
        if !has_input(source) || !accepts_data || target.has(TcbFlags::CLOSING) {
            return;
        }

        let mut context = context!(self);
        context.charge_to(source);
        // A closed source is about to be removed, so its data must be moved regardless of the limit.
        let min_limit = sizing::min_send_limit(context.service(target));
        let takes_all = is_closed || target.send.len() + source.recv.len() as u64 <= min_limit;
        let limit = if takes_all { u64::MAX } else { sizing::send_limit(target, &context) };
        let space = limit.saturating_sub(target.send.len());
        let buffers = &mut context.shared.buffers;
        let moved = target.send.take_blocks(buffers, &mut source.recv, space);

        // The FIN is passed on only behind the last byte.
        let sends_fin = source.has(TcbFlags::INPUT_ENDED) && source.recv.is_empty();
        target.set_to(TcbFlags::CLOSING, sends_fin);
        if moved > 0 {
            sizing::on_relayed(source, &mut context, moved, |cx| sizing::demand(target, cx));
            sizing::prepare_for_response(target, source, &context);
        }
        if moved == 0 && !sends_fin {
            return;
        }

        let from_client =
            self.slots.relay(to).is_some_and(|relay| relay.is_attached(Side::Backend));
        if moved > 0 {
            if let Some(backend) = self.counts_of(from, to) {
                let bytes =
                    if from_client { &mut backend.bytes_to } else { &mut backend.bytes_from };
                *bytes += moved as u64;
            }
            // The source's window may have opened. Skip a closed leg, because its removal may be in progress.
            if !is_closed {
                self.enqueue(from);
            }
        }
        if sends_fin {
            let (client, reason) = if from_client {
                (from, EndReason::ClientClosed)
            } else {
                (to, EndReason::BackendClosed)
            };
            self.slots.set_end_reason(client, reason);
        }
        self.enqueue(to);
    }

    /// Detaches a leg that has ended, or is being removed, from its partner.
    pub(super) fn detach_plain(&mut self, id: u32) {
        let now = self.now;
        let Some((tcb, relay)) = self.slots.leg(id) else { return };
        let Some(other) = relay.other() else { return };

        let fin_received = tcb.has(TcbFlags::INPUT_ENDED);
        let opened = tcb.has(TcbFlags::ACCEPTED);
        let refused = relay.is_attached(Side::Backend) && !opened;
        let has_timed_out = relay.timer_fired;
        let backend_failed = relay.is_attached(Side::Backend) && opened && !fin_received;
        let end = self.slots.tcb(id).and_then(|tcb| end(tcb, now, self.config));

        self.sample_path(id, false);
        self.sample_path(other, false);

        // A backend leg that is still connecting is useless if its client sent no data.
        let worth_draining = self.slots.has(other, TcbFlags::ACCEPTED)
            || self.slots.tcb(id).is_some_and(|tcb| !tcb.recv.is_empty());
        let drain_then_reset =
            worth_draining && !refused && !fin_received && self.delivers_before_reset(id, end);
        if fin_received || drain_then_reset {
            self.transfer(id, other);
        }

        if backend_failed {
            let reason = match end {
                Some(End::TimedOut) => EndReason::BackendSilent,
                Some(End::Aborted) => EndReason::Limit,
                _ => EndReason::BackendReset,
            };
            self.slots.set_end_reason(other, reason);
        }
        if let Some((pool, backend)) = self.slots.backend_of(id, id) {
            if refused {
                self.record_failure(pool, backend);
            }
            self.release_backend(pool, backend);
        }
        if let Some((_, relay)) = self.slots.leg(id) {
            relay.detach();
        }

        let Some((tcb, relay)) = self.slots.leg(other) else { return };
        if refused {
            // The client retries once this leg has freed its slot.
            relay.other = NONE;
            if has_timed_out {
                self.handle_connect_timeout(other);
            }
            return self.enqueue(other);
        }
        relay.is_draining = relay.is_attached(Side::Backend);
        relay.detach();

        // A leg that has both sent and received a FIN completes its close without intervention.
        let closed = tcb.has(TcbFlags::FIN_SENT) && tcb.has(TcbFlags::FIN_RECEIVED);
        if !fin_received && !closed {
            if drain_then_reset {
                relay.detach_for_reset();
            } else {
                self.abort_leg(other);
            }
        }
        self.enqueue(other);
    }

    /// Returns whether a leg that has ended without a FIN still passes on the data it has received.
    #[inline(always)]
    fn delivers_before_reset(&self, id: u32, end: Option<End>) -> bool {
        matches!(end, Some(End::Reset | End::TimedOut))
            || self.slots.has(id, TcbFlags::IDLE)
            || self.shared.tls.has_client_fault(id)
    }

    fn release_backend(&mut self, pool: usize, backend: u16) {
        if let Some(counts) = self.pools[pool].backend(backend) {
            counts.connections -= 1;
        }
        self.wake_first(pool);
    }

    /// Stops counting a backend leg that has outlived its client and has now ended.
    pub(super) fn finish_draining(&mut self, id: u32) {
        if let Some((_, relay)) = self.slots.leg(id)
            && std::mem::take(&mut relay.is_draining)
            && let (Some(pool), backend) = (relay.pool(), relay.own_backend)
        {
            self.release_backend(pool, backend);
        }
    }

    pub(super) fn abort_leg(&mut self, id: u32) {
        if let Some((_, relay)) = self.slots.leg(id) {
            relay.detach();
        }
        self.abort(id);
    }

    /// Ends a leg whose partner is gone. The RST is delayed until the peer has acknowledged all data, because an
    /// earlier RST would discard that data.
    pub(super) fn end_detached(&mut self, id: u32) {
        let mut context = context!(self);
        let Some((tcb, relay)) = self.slots.leg(id) else { return };
        // Discard a backend's data, because the backend may block on writing before it reads more. Leave a client's
        // data unread, because it will never be delivered.
        if tcb.state == State::TimeWait || tcb.has(TcbFlags::ACTIVE) && !tcb.recv.is_empty() {
            context.charge_to(tcb);
            let unread = tcb.recv.len();
            tcb.recv.clear(&mut context.shared.buffers.blocks);
            sizing::on_relayed(tcb, &mut context, unread, |_| u64::MAX);
        }
        let all_acknowledged = if relay.phase == Phase::Resetting {
            tcb.unsent() == 0 && tcb.snd_una == tcb.snd_nxt
        } else {
            !tcb.has(TcbFlags::FIN_RECEIVED) && tcb.fin_acknowledged()
        };
        if !all_acknowledged || tcb.state == State::TimeWait {
            return;
        }
        // With replay or after a `close_notify`, give the client time to read and close, because a RST could discard
        // the end of its response.
        let may_wait = relay.phase == Phase::Detached && !relay.timer_fired && tcb.recv.is_empty();
        if may_wait && (tcb.has(TcbFlags::CLOSE_NOTIFIED) || self.replays.coverage(id).is_some()) {
            let until = self.now.plus_us(self.config.tcp.fin_wait_2_us);
            tcb.deadlines.service = tcb.deadlines.service.min(until);
        } else {
            self.abort_leg(id);
        }
    }
}

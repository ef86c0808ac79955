//! Lingering clients. A client may send data and a RST before any backend has accepted its connection. The data may
//! have been acknowledged, so the closed leg keeps its slot and goes through routing, queueing and retries like an open
//! one. The timeouts of those phases bound its lifetime.

use crate::connections::{End, Slots, close_reason, end};
use crate::relay::RelayContext;
use crate::relay::replay::Replays;
use crate::service::relay::{Phase, Side};
use crate::tcp::tcb::TcbFlags;
use crate::tcp::timers::{self, Deadlines};
use crate::tcp::{State, context};

/// Returns whether a connection is a closed client leg whose data is waiting for a backend.
#[inline]
pub(super) fn lingers(slots: &Slots, replays: &Replays, id: u32) -> bool {
    let Some((tcb, relay)) = slots.tcb(id).zip(slots.relay(id)) else { return false };
    if tcb.state != State::Closed || tcb.recv.is_empty() || tcb.has(TcbFlags::HANDSHAKING) {
        return false;
    }
    match relay.phase {
        Phase::Attached if relay.side == Side::Client => {
            let is_accepted = slots.has(relay.other, TcbFlags::ACCEPTED);
            !replays.standbys.has_started(id).unwrap_or(is_accepted)
        }
        Phase::Queued => !relay.timer_fired,
        Phase::Reading | Phase::Pausing => true,
        Phase::Attached | Phase::Detached | Phase::Resetting => false,
    }
}

impl RelayContext<'_> {
    /// Frees everything but the data of a client that [lingers], and looks for a backend. Returns false
    /// if the connection must end instead, because this node has aborted it.
    #[cold]
    pub(super) fn linger(&mut self, id: u32) -> bool {
        let mut context = context!(self);
        let Some((tcb, relay)) = self.slots.leg(id) else { return false };
        context.charge_to(tcb);
        if end(tcb, context.now, context.config) == Some(End::Aborted)
            && !context.shared.tls.has_client_fault(id)
        {
            tcb.recv.clear(&mut context.shared.buffers.blocks);
            return false;
        }
        relay.end_reason = relay.end_reason.or(close_reason(tcb, context.now, context.config));
        let unread = std::mem::take(&mut tcb.recv);
        timers::release_buffers(tcb, &mut context);
        (tcb.recv, tcb.snd_una) = (unread, tcb.snd_nxt);
        let Deadlines { service, armed, .. } = tcb.deadlines;
        tcb.deadlines = Deadlines { service, armed, ..Deadlines::default() };
        if relay.other().is_none() {
            self.open_leg(id);
        }
        true
    }
}

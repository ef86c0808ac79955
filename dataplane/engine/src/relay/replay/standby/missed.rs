//! The staleness rule: a backend becomes stale when it misses client bytes, responds to them differently, or refuses a
//! connection and so may have restarted.
//!
//! The end of a connection is not evidence by itself. A backend that is dropped from an idle connection stays current
//! until the connection carries more data, and bytes that neither backend has taken are missed by neither.

use super::table::Mirror;
use super::{Protection, ReplayCause, Role};
use crate::connections::{End, end};
use crate::relay::RelayContext;
use crate::relay::replay::standby::stale::{is_stale, mark_others, mark_refusing, mark_stale};
use crate::relay::replay::transfer::{accepts_data, is_closed};
use crate::service::relay::{EndReason, Relay};
use crate::tcp::tcb::TcbFlags;

/// What a connection knows about the other backend after its mirror has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Twin {
    /// On a client: the other backend was dropped while both were idle, so it lacks any further output.
    Idle,
    /// On a leg whose client has ended: the leg in this slot is delivering the same data.
    Draining(u32),
    /// On a leg whose client has ended: the other backend has failed to take the data.
    Failed,
}

impl Mirror {
    /// Returns whether a backend that is being dropped must match the other one's output. Output is a response only
    /// if the client has sent data, and a response that the client has canceled may end at any point.
    pub(super) fn owes_response(&self, role: Role, cause: ReplayCause) -> bool {
        let leg = self.leg(role);
        let is_canceled = cause == role.lost() && leg.fin && self.comparison.is_canceled(role);
        self.has_input && (leg.lacks_input || !is_canceled)
    }
}

impl Mirror {
    /// Returns whether a backend has not acknowledged all data that its mirror has forwarded.
    pub(super) fn lacks_input(&self, cx: &RelayContext<'_>, role: Role) -> bool {
        let leg = self.leg(role);
        let tcb = leg.id.and_then(|id| cx.slots.tcb(id));
        self.has_input && (leg.lacks_input || tcb.is_some_and(|tcb| !tcb.send.is_empty()))
    }

    /// Applies the rule to a backend that a mirror is about to drop.
    pub(super) fn guard_dropped(
        &self,
        cx: &mut RelayContext<'_>,
        client: u32,
        role: Role,
        cause: ReplayCause,
    ) {
        let Some(pool) = cx.slots.pool_of(client).filter(|_| self.owes_response(role, cause))
        else {
            return;
        };
        if self.comparison.is_idle() && !self.lacks_input(cx, role) {
            cx.replays.standbys.entry(client).twin = Some(Twin::Idle);
        } else {
            mark_stale(cx, pool, self.leg(role).backend, cause);
        }
    }

    /// Applies the rule to client data that a mirror has just forwarded.
    pub(super) fn guard_forwarded(&mut self, cx: &mut RelayContext<'_>, client: u32) {
        self.has_input = true;
        // While the client is protected, the backend that is still connected may fail to take the data too.
        let is_dropped = cx.replays.standbys.protection(client) != Some(Protection::Protected);
        for leg in self.legs.iter_mut().filter(|leg| leg.id.is_none()) {
            leg.lacks_input = true;
            if let Some(pool) = cx.slots.pool_of(client).filter(|_| is_dropped) {
                mark_stale(cx, pool, leg.backend, ReplayCause::MissedWrite);
            }
        }
    }
}

/// Applies the rule to a client that has only one backend. If that backend is stale, the client is reset.
pub(super) fn guard_unprotected(cx: &mut RelayContext<'_>, client: u32) {
    let Some(cause) = cx.replays.standbys.protection(client).and_then(Protection::cause) else {
        return;
    };
    let Some(id) = cx.slots.relay(client).and_then(Relay::other) else { return };
    let Some((pool, own)) = cx.slots.backend_of(client, id) else { return };
    let Some((tcb, leg)) = cx.slots.tcb(client).zip(cx.slots.tcb(id)) else { return };
    if is_stale(cx, pool, own) {
        let is_open = !is_closed(leg);
        cx.slots.set_end_reason(client, EndReason::BackendDisabled);
        if is_open {
            cx.abort(id);
        }
    } else if !tcb.recv.is_empty() && accepts_data(leg) {
        mark_others(cx, pool, own, ReplayCause::MissedWrite);
    } else if !leg.recv.is_empty() && cx.replays.standbys.take_twin(client).is_some() {
        mark_others(cx, pool, own, cause);
    }
}

/// Applies the rule to a leg whose backend may have refused the connection.
pub(super) fn guard_refused(cx: &mut RelayContext<'_>, id: u32) {
    let Some(tcb) = cx.slots.tcb(id) else { return };
    if tcb.has(TcbFlags::ACTIVE)
        && end(tcb, cx.now, cx.config) == Some(End::Refused)
        && let Some((pool, backend)) = cx.slots.backend_of(id, id)
    {
        mark_refusing(cx, pool, backend);
    }
}

/// Applies the rule to a leg whose client has ended, once the leg has delivered the last data or has failed.
pub(super) fn guard_drained(cx: &mut RelayContext<'_>, id: u32) {
    let Some((tcb, relay)) = cx.slots.leg(id) else { return };
    let is_delivered = tcb.send.is_empty();
    if !tcb.has(TcbFlags::ACTIVE) || !is_delivered && !is_closed(tcb) {
        return;
    }
    let (pool, backend) = (relay.pool().unwrap_or(usize::MAX), relay.backend.take());
    match (cx.replays.standbys.take_twin(id), backend) {
        (Some(Twin::Draining(other)), _) => {
            cx.replays.standbys.entry(other).twin = (!is_delivered).then_some(Twin::Failed);
        }
        (Some(Twin::Failed), Some(own)) if is_delivered => {
            mark_others(cx, pool, own, ReplayCause::MissedWrite);
        }
        (None, Some(own)) if !is_delivered => mark_stale(cx, pool, own, ReplayCause::MissedWrite),
        _ => {}
    }
}

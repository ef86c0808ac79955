//! The staleness rule: a backend becomes stale when it misses client bytes, responds to them differently, or refuses a
//! connection and so may have restarted.
//!
//! The end of a connection is not evidence by itself. A backend that is dropped from an idle connection stays current
//! until the connection carries more data, and bytes that neither backend has taken are missed by neither.

use super::table::Mirror;
use super::{Protection, ReplayCause, Role};
use crate::connections::{End, end};
use crate::relay::RelayContext;
use crate::relay::replay::transfer::{accepts_data, is_closed};
use crate::service::relay::{Relay, Why};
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

impl RelayContext<'_> {
    /// Returns whether a backend has not acknowledged all data that its mirror has forwarded.
    pub(super) fn lacks_input(&self, mirror: &Mirror, role: Role) -> bool {
        let leg = mirror.leg(role);
        let tcb = leg.id.and_then(|id| self.slots.tcb(id));
        mirror.has_input && (leg.lacks_input || tcb.is_some_and(|tcb| !tcb.send.is_empty()))
    }

    /// Applies the rule to a backend that a mirror is about to drop.
    pub(super) fn guard_dropped(
        &mut self,
        client: u32,
        mirror: &Mirror,
        role: Role,
        cause: ReplayCause,
    ) {
        let Some(pool) = self.slots.pool_of(client).filter(|_| mirror.owes_response(role, cause))
        else {
            return;
        };
        if mirror.comparison.is_idle() && !self.lacks_input(mirror, role) {
            self.replays.standbys.entry(client).twin = Some(Twin::Idle);
        } else {
            self.mark_stale(pool, mirror.leg(role).backend, cause);
        }
    }

    /// Applies the rule to client data that a mirror has just forwarded.
    pub(super) fn guard_forwarded(&mut self, client: u32, mirror: &mut Mirror) {
        mirror.has_input = true;
        // While the client is protected, the backend that is still connected may fail to take the data too.
        let is_dropped = self.replays.standbys.protection(client) != Some(Protection::Protected);
        for leg in mirror.legs.iter_mut().filter(|leg| leg.id.is_none()) {
            leg.lacks_input = true;
            if let Some(pool) = self.slots.pool_of(client).filter(|_| is_dropped) {
                self.mark_stale(pool, leg.backend, ReplayCause::MissedWrite);
            }
        }
    }

    /// Applies the rule to a client that has only one backend. If that backend is stale, the client is reset.
    pub(super) fn guard_unprotected(&mut self, client: u32) {
        let Some(cause) = self.replays.standbys.protection(client).and_then(Protection::cause)
        else {
            return;
        };
        let Some(id) = self.slots.relay(client).and_then(Relay::other) else { return };
        let Some((pool, own)) = self.slots.backend_of(client, id) else { return };
        let Some((tcb, leg)) = self.slots.tcb(client).zip(self.slots.tcb(id)) else { return };
        if self.is_stale(pool, own) {
            let is_open = !is_closed(leg);
            self.slots.set_end_reason(client, Why::Ordered);
            if is_open {
                self.abort(id);
            }
        } else if !tcb.recv.is_empty() && accepts_data(leg) {
            self.mark_others(pool, own, ReplayCause::MissedWrite);
        } else if !leg.recv.is_empty() && self.replays.standbys.take_twin(client).is_some() {
            self.mark_others(pool, own, cause);
        }
    }

    /// Applies the rule to a leg whose backend may have refused the connection.
    pub(super) fn guard_refused(&mut self, id: u32) {
        let Some(tcb) = self.slots.tcb(id) else { return };
        if tcb.has(TcbFlags::ACTIVE)
            && end(tcb, self.now, self.config) == Some(End::Refused)
            && let Some((pool, backend)) = self.slots.backend_of(id, id)
        {
            self.mark_refusing(pool, backend);
        }
    }

    /// Applies the rule to a leg whose client has ended, once the leg has delivered the last data or has failed.
    pub(super) fn guard_drained(&mut self, id: u32) {
        let Some((tcb, relay)) = self.slots.leg(id) else { return };
        let is_delivered = tcb.send.is_empty();
        if !tcb.has(TcbFlags::ACTIVE) || !is_delivered && !is_closed(tcb) {
            return;
        }
        let (pool, backend) = (relay.pool().unwrap_or(usize::MAX), relay.backend.take());
        match (self.replays.standbys.take_twin(id), backend) {
            (Some(Twin::Draining(other)), _) => {
                self.replays.standbys.entry(other).twin = (!is_delivered).then_some(Twin::Failed);
            }
            (Some(Twin::Failed), Some(own)) if is_delivered => {
                self.mark_others(pool, own, ReplayCause::MissedWrite);
            }
            (None, Some(own)) if !is_delivered => {
                self.mark_stale(pool, own, ReplayCause::MissedWrite)
            }
            _ => {}
        }
    }
}

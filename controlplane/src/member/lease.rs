//! The primary's side of the [holder timeout](super::holders). This applies only with a binding register.
//!
//! While a peer is unresponsive, the primary renews its view periodically. That restarts the peer's timeout, even if
//! the register is the only connection between the two.
//!
//! A primary without backups keeps serving if it merely cannot reach the register. But once it has been paused or
//! without a network for almost the timeout, a peer may have replaced it. It then sends nothing until a renewal succeeds.

use crate::events::Event;
use crate::fitness::Test;
use crate::register::{Proposal, Register, RegisterKind, View};

use super::change::Intent;
use super::{Member, Phase, Serving};

#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When this node proposed the last change that it has won.
    renewed_us: u64,
    /// Since when the node has been without a network.
    absent_since_us: Option<u64>,
    /// Only a change that is proposed afterward ends this, so it also covers a takeover that was decided during a pause.
    has_lapsed: bool,
    /// The lease has lapsed, and no backup stops this primary from serving.
    pub is_suspended: bool,
}

impl Lease {
    pub fn note_won(&mut self, proposed_us: u64) {
        self.renewed_us = proposed_us;
    }
}

impl<R: Register> Member<R> {
    /// `gap_us` is the time since the previous poll.
    pub(super) fn update_lease(&mut self, now_us: u64, gap_us: u64) {
        let is_alone = matches!(self.phase, Phase::Primary(serving) if serving.backups.is_empty());
        let since_us = self.lease.absent_since_us.unwrap_or(now_us.saturating_sub(gap_us));
        let is_old = |at_us: u64| now_us > at_us + self.config.lease_us();
        self.lease.has_lapsed = self.register.kind() == RegisterKind::Binding
            && is_old(self.lease.renewed_us)
            && (self.lease.has_lapsed || is_old(since_us));
        let is_suspended = is_alone && self.lease.has_lapsed;
        if !std::mem::replace(&mut self.lease.is_suspended, is_suspended) && is_suspended {
            self.events.push(now_us, Event::LeaseLapsed);
        }
        self.lease.absent_since_us = self.fitness.own.faults.has(Test::Lan).then_some(since_us);
    }

    /// Proposes the current view again if that is due, and returns whether it did.
    pub(super) fn try_renewal(&mut self, now_us: u64, serving: Serving) -> bool {
        let since_us = self.lease.renewed_us.max(self.role_since_us);
        let is_due = self.lease.is_suspended
            || now_us > since_us + self.config.lease_us() * 2 / 5
                && self.register.kind() == RegisterKind::Binding
                && self.register.health().has_majority
                && self.peers.iter().any(|peer| peer.is_silent(now_us));
        if is_due {
            self.propose(now_us, &serving.backups.ids(), Intent::Renew);
        }
        is_due
    }

    /// Records in the register that the connections have ended, if this node was their only holder. Returns false while
    /// the register has yet to decide. The node must have stopped for good.
    pub fn record_stop(&mut self) -> bool {
        self.register.refresh();
        let view = self.register.view();
        // Any other pending change may pass the connections on.
        let is_settled = self
            .pending_change
            .as_ref()
            .is_none_or(|change| matches!(change.intent, Intent::Renew));
        if self.register.kind() != RegisterKind::Binding
            || self.register.is_learner()
            || !is_settled
            || view.in_sync[..] != [self.me]
        {
            return true;
        }
        let next = View { epoch: view.epoch.next(), ..View::default() };
        self.register.compare_and_set(next.epoch.previous(), &next) == Proposal::Won
    }
}

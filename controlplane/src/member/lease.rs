//! The primary's side of the [holder timeout](super::holders). This applies only with a binding register.
//!
//! While a peer may not be receiving its heartbeats, the primary renews its view periodically. That restarts the peer's
//! timeout, even if the register is the only connection between the two.
//!
//! A primary without backups keeps serving if it merely cannot reach the register, because its announcements restart
//! that timeout too. But once it has been paused, blocked or without a network for almost the timeout, a peer may have
//! replaced it. It is then silent until a renewal succeeds.
//!
//! This assumes that a running peer receives the announcements or sees the renewals, and that the clocks run at about
//! the same rate.

use crate::events::{Event, EventQueue};
use crate::peers::Peer;
use crate::register::RegisterKind;

use super::holders::LONG_TIMEOUT_US;
use super::{Context, Phase};

#[derive(Debug, Default)]
pub(super) struct Lease {
    length_us: u64,
    /// When this node proposed the last change that it has won.
    renewed_us: u64,
    /// Since when the peers may have had no sign that this node can serve.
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

    /// `timeout_us` is the shortest holder timeout of all nodes, and `gap_us` is the time since the previous poll.
    pub fn update(
        &mut self,
        context: &Context<'_>,
        timeout_us: u64,
        gap_us: u64,
        is_absent: bool,
        events: &mut EventQueue,
    ) {
        let now_us = context.now_us;
        self.length_us = timeout_us * 5 / 6;

        let since_us = self.absent_since_us.unwrap_or(now_us.saturating_sub(gap_us));
        let is_old = |at_us: u64| now_us > at_us + self.length_us;
        self.has_lapsed = context.register == RegisterKind::Binding
            && is_old(self.renewed_us)
            && (self.has_lapsed || is_old(since_us));

        let is_alone =
            matches!(context.phase, Phase::Primary(serving) if serving.backups.is_empty());
        let is_suspended = is_alone && self.has_lapsed;
        if is_suspended && !self.is_suspended {
            events.push(now_us, Event::LeaseLapsed);
        }
        self.is_suspended = is_suspended;

        // In routed mode, announcements may not reach the peers, and the router would use both primaries at once.
        let needs_renewals = context.config.withdrawal_us.is_some() && timeout_us < LONG_TIMEOUT_US;
        let is_unnoticed = needs_renewals && may_be_missed(context);
        self.absent_since_us = (is_absent || is_unnoticed).then_some(since_us);
    }

    /// Returns whether a primary must propose its view again.
    pub fn is_renewal_due(&self, context: &Context<'_>) -> bool {
        let since_us = self.renewed_us.max(context.role.since_us);
        self.is_suspended
            || context.now_us > since_us + self.length_us * 2 / 5
                && context.register == RegisterKind::Binding
                && context.quorum.has_majority
                && may_be_missed(context)
    }
}

/// Returns whether some peer may not be receiving this node's heartbeats.
fn may_be_missed(context: &Context<'_>) -> bool {
    let misses = |peer: &Peer| peer.is_silent(context.now_us) || peer.is_deaf(context.now_us);
    context.peers.iter().any(misses)
}

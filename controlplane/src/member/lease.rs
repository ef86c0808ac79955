//! The primary's side of the [holder timeout](super::holders). This applies only with a binding register.
//!
//! While a peer may not be receiving its heartbeats, the primary renews its view periodically. That restarts the peer's
//! timeout, even if the register is the only connection between the two.
//!
//! A primary without backups keeps serving if it merely cannot reach the register, because its announcements restart
//! that timeout too. But once it has been paused, blocked or without a network for almost the timeout, a peer may have
//! replaced it. It is then silent until a renewal succeeds.
//!
//! That assumes that a running peer receives the announcements or sees the renewals. Two writers would lose data, so a
//! pool with a single writer or a stateful standby does not rely on it, and stops once the role has gone unconfirmed for
//! the length of the lease. Both rules need clocks that run at about the same rate.

use crate::events::{Event, EventQueue};
use crate::peers::Peer;
use crate::register::RegisterKind;

use super::timing::{ANNOUNCEMENT_US, LONG_TIMEOUT_US, lease_us, renewal_us};
use super::{Context, Phase};

#[derive(Debug, Default)]
pub(super) struct Lease {
    length_us: u64,
    /// When this node proposed the last change that it has won.
    renewed_us: u64,
    /// When this node was last serving by an operator's declaration.
    promoted_us: u64,
    /// Since when the peers may have had no sign that this node can serve.
    absent_since_us: Option<u64>,
    /// Only a change that is proposed afterward ends this, so it also covers a takeover that was decided during a pause.
    has_lapsed: bool,
    /// The lease has lapsed, and no backup stops this primary from serving.
    pub is_suspended: bool,
    /// See [`Directive::stops_writers`](contract::Directive::stops_writers).
    pub stops_writers: bool,
}

/// What the other parts have found out about this node's standing.
#[derive(Debug, Clone, Copy)]
pub(super) struct Evidence {
    /// The shortest holder timeout of all nodes.
    pub timeout_us: u64,
    /// The time since the previous poll.
    pub gap_us: u64,
    pub is_absent: bool,
    pub has_rival: bool,
}

impl Lease {
    pub fn note_won(&mut self, proposed_us: u64) {
        self.renewed_us = proposed_us;
    }

    /// Returns the last time at which the register or all peers are known to have accepted this node's role.
    pub fn confirmed_us(&self, context: &Context<'_>) -> u64 {
        self.renewed_us.max(context.echoed_us())
    }

    pub fn update(&mut self, context: &Context<'_>, evidence: Evidence, events: &mut EventQueue) {
        let Evidence { timeout_us, gap_us, is_absent, has_rival } = evidence;
        let now_us = context.now_us;
        self.length_us = lease_us(timeout_us);

        // A peer that receives no heartbeats counts from the last announcement.
        let began_us = now_us.saturating_sub(gap_us);
        let noticed_us =
            context.echoed_us().clamp(began_us.saturating_sub(ANNOUNCEMENT_US), began_us);
        let since_us = self.absent_since_us.unwrap_or(noticed_us);

        // The operator's declaration replaces the lease.
        if context.role.is_promoted() {
            self.promoted_us = now_us;
        }
        let applies = context.register == RegisterKind::Binding && !context.role.is_promoted();
        let is_old = |at_us: u64| now_us > at_us + self.length_us;
        let has_expired = is_old(self.renewed_us) && (self.has_lapsed || is_old(since_us));
        self.has_lapsed = applies && (has_expired || has_rival);

        let is_alone =
            matches!(context.phase, Phase::Primary(serving) if serving.backups.is_empty());
        let is_suspended = is_alone && self.has_lapsed;
        if is_suspended && !self.is_suspended {
            events.push(now_us, Event::LeaseLapsed);
        }
        self.is_suspended = is_suspended;

        let stops_writers = applies
            && is_alone
            && context.report.has_writers
            && is_old(self.confirmed_us(context).max(self.promoted_us));
        if stops_writers && !self.stops_writers && !is_suspended {
            events.push(now_us, Event::WritersStopped);
        }
        self.stops_writers = stops_writers;

        // In routed mode, announcements may not reach the peers, and the router would use both primaries at once.
        let needs_renewals = context.config.withdrawal_us.is_some() && timeout_us < LONG_TIMEOUT_US;
        let is_unnoticed = needs_renewals && context.may_be_missed();
        self.absent_since_us = (is_absent || is_unnoticed).then_some(since_us);
    }

    /// Returns whether a primary must propose its view again.
    pub fn is_renewal_due(&self, context: &Context<'_>) -> bool {
        let since_us = self.renewed_us.max(context.role.since_us);
        self.is_suspended
            || self.stops_writers
            || context.now_us > since_us + renewal_us(self.length_us)
                && context.register == RegisterKind::Binding
                && context.quorum.has_majority
                && context.may_be_missed()
    }
}

impl Context<'_> {
    /// Returns whether some peer may not be receiving this node's heartbeats.
    pub fn may_be_missed(&self) -> bool {
        self.peers.iter().any(|peer| peer.is_silent(self.now_us) || peer.is_deaf(self.now_us))
    }

    /// Returns the time up to which every peer is known to have received this node's heartbeats.
    fn echoed_us(&self) -> u64 {
        self.peers.iter().map(Peer::echo_sent_us).min().unwrap_or(self.now_us)
    }
}

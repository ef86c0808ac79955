//! Whether this node may still act in its role, and whether another node may still hold the connections.

use crate::events::EventQueue;
use crate::register::RegisterKind;

use super::health::Health;
use super::holders::Holders;
use super::lease::{Evidence, Lease};
use super::quarantine::Quarantine;
use super::rival::Rival;
use super::silence::Silence;
use super::timing::BLOCKED_US;
use super::{Activity, Context, Facts, Partner, Phase, Serving};

#[derive(Debug)]
pub(super) struct Tenure {
    pub holders: Holders,
    pub lease: Lease,
    pub rival: Rival,
    pub quarantine: Quarantine,
    /// Whether the gate waits for a partner that no longer confirms the log.
    pub is_gate_stuck: bool,
    /// `None` if this node may send everything that its role implies.
    pub silence: Option<Silence>,
}

impl Tenure {
    pub fn new(now_us: u64) -> Tenure {
        Tenure {
            holders: Holders::new(now_us),
            lease: Lease::default(),
            rival: Rival::default(),
            quarantine: Quarantine::default(),
            is_gate_stuck: false,
            silence: None,
        }
    }

    /// Runs both sides of the holder timeout: this node's wait for its peers, and theirs for this node. `gap_us` is the
    /// time since the previous poll.
    pub fn update(
        &mut self,
        context: &Context<'_>,
        health: &Health,
        gap_us: u64,
        events: &mut EventQueue,
    ) {
        self.is_gate_stuck = is_gate_stuck(context);

        let is_out_of_sync = match context.phase {
            Phase::Starting | Phase::Spare(_) | Phase::Joining(_) => true,
            Phase::Backup(_) => context.role.is_frozen(),
            Phase::Forming(_) | Phase::Primary(_) => context.role.is_promoted(),
        };
        let is_candidate =
            is_out_of_sync && !health.isolation.is_cut_off() && !context.mandate.drained;
        self.holders.update(context, is_candidate, events);

        self.rival.update(context, self.lease.confirmed_us(context));

        let is_absent = health.isolation.is_conclusive(context)
            || health.lan.is_cut_off(context)
            || self.waiting_since_us(context).is_some()
            || health.yields_to_spare(context);
        let evidence = Evidence {
            timeout_us: self.holders.shortest_timeout_us(context),
            gap_us,
            is_absent,
            has_rival: self.rival.is_seen(),
        };
        self.lease.update(context, evidence, events);
    }

    /// Returns whether clients have waited too long for this node's role change.
    pub fn is_stuck(&self, context: &Context<'_>) -> bool {
        self.waiting_since_us(context)
            .is_some_and(|since_us| context.now_us > since_us + BLOCKED_US)
    }

    /// Returns since when this node has been waiting for a role change, unless it serves regardless of the outcome.
    fn waiting_since_us(&self, context: &Context<'_>) -> Option<u64> {
        let serves_anyway = context.phase.serving().is_some_and(|serving| {
            serving.backups.is_empty()
                && !matches!(serving.activity, Activity::SwitchingOver(_))
                && !self.lease.is_suspended
                && !self.is_gate_stuck
        });

        let proposed_us = context.pending.map(|change| change.since_us);
        proposed_us.or(context.role.frozen_since_us).filter(|_| !serves_anyway)
    }
}

fn is_gate_stuck(context: &Context<'_>) -> bool {
    let has_stopped = |partner: Partner| {
        let peer = &context.peers[partner.index];
        peer.has_ended(partner.id)
            || peer.is_silent(context.now_us)
            || peer.heartbeat().is_some_and(|beat| beat.state.holds_nothing())
            || context.log_overdue_us(partner).is_some()
    };

    context.phase.serving().is_some_and(|serving| {
        serving.logs().any(|(partner, required)| required && has_stopped(partner))
    })
}

impl Facts<'_> {
    pub fn is_quarantined(&self) -> bool {
        self.tenure.quarantine.is_active()
    }

    /// Returns whether a peer may have continued without this node during a stall. Only a binding register makes it safe
    /// to act nonetheless.
    pub fn may_have_missed_a_view(&self) -> bool {
        self.is_quarantined() && !self.is_binding()
    }

    /// Returns whether this node can neither serve nor change its role. See `silence.rs`.
    pub fn is_blocked(&self) -> bool {
        self.is_binding()
            && (self.tenure.is_stuck(self)
                || self.health.isolation.has_failed()
                || self.health.yields_to_spare(self))
    }

    /// Returns whether this primary must propose its view again now.
    pub fn must_renew(&self, serving: Serving) -> bool {
        let (isolation, lease) = (&self.health.isolation, &self.tenure.lease);
        let is_settled = self.pending.is_none()
            && !self.role.is_promoted()
            && matches!(
                serving.activity,
                Activity::Idle | Activity::Admitting { gated: false, .. }
            );

        // A node that cannot serve lets a peer replace it. If it is merely in doubt, it must not stay suspended.
        let yields = self.health.yields_to_spare(self)
            || isolation.is_conclusive(self)
            || isolation.has_failed() && !lease.is_suspended && !lease.stops_writers;
        let has_decisions = self.register == RegisterKind::Binding
            && self.quorum.has_majority
            && self.peers.documents.update(self.view.decided) != self.view.decided;
        is_settled && !yields && (has_decisions || lease.is_renewal_due(self))
    }
}

//! Probes the VIPs before a node starts without a predecessor (RFC 5227 2.1).

use super::timing::CONFLICT_HOLD_US;
use super::{Context, Facts, Phase};

/// Several probes fit into the lone-start time, so that a lost one does not start a second primary.
const PROBES_PER_LONE_START: u64 = 4;
const PROBES_PER_COLD_START: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct VipProbe {
    /// When this node became ready for a cold start, and began to probe.
    since_us: u64,
    is_active: bool,
}

impl VipProbe {
    /// Stops probing, unless a rule continues in this poll. Probes also continue while a lossy peer comes and goes.
    pub fn update(&mut self, facts: &Facts<'_>) {
        if !self.is_active {
            self.since_us = facts.now_us;
        }
        self.is_active &= matches!(facts.phase, Phase::Starting)
            && facts.pending.is_none()
            && !facts.health.isolation.has_failed()
            && !facts.tenure.holders.is_waiting(facts);
    }

    /// Continues to probe, and returns whether the VIPs are unused and the backends have been checked.
    pub fn may_cold_start(&mut self, context: &Context<'_>) -> bool {
        let Context { now_us, report, .. } = *context;
        let is_ready = !report.awaits_checks && !report.holds_shards;
        let Some(probe_us) = context.config.vip_probe_us else { return is_ready };

        self.is_active = true;
        is_ready
            && now_us >= self.since_us.max(context.peers.stall_end_us()) + probe_us
            && report.conflict_us.is_none_or(|at_us| now_us > at_us + CONFLICT_HOLD_US)
    }

    pub fn is_running(&self, phase: &Phase) -> bool {
        self.is_active && phase.state().holds_nothing()
    }

    /// Returns how often to probe. That also happens while the lone-start timer runs, because a peer whose heartbeats do
    /// not arrive, or cannot be decrypted, is detected only by these probes.
    pub fn interval_us(&self, context: &Context<'_>) -> Option<u64> {
        if self.is_running(context.phase) {
            return context.config.vip_probe_us.map(|probe_us| probe_us / PROBES_PER_COLD_START);
        }
        let has_no_role = matches!(context.phase, Phase::Starting | Phase::Spare(_));
        (has_no_role && context.peers.all_are_silent(context.now_us))
            .then_some(context.config.lone_start_us / PROBES_PER_LONE_START)
    }
}

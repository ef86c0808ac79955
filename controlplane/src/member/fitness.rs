//! Acts on the nodes' [fitness](crate::fitness): an unfit primary switches over to a backup that is less impaired.
//!
//! The switchover is an ordinary one, so both nodes stay in sync and nothing is lost. Between equally impaired nodes,
//! nothing moves. An unfit backup still takes over from a dead primary, unless a better one does so first.

use crate::backoff::Backoff;
use crate::events::{Event, EventQueue};
use crate::fitness::{Impairment, Test};
use crate::node_state::NodeState;

use super::timing::{
    FITNESS_LEAD_US, FLAP_MEMORY_US, HOLD_DOWN_US, NETWORK_LEAD_US, SHORT_HOLD_DOWN_US,
};
use super::{Facts, Partner, Serving};

/// Limits the rate of the switchovers that unfitness causes.
#[derive(Debug, Default)]
pub(super) struct Damping {
    /// Delays each further attempt, until the node has been fit.
    backoff: Backoff,
    /// When the last switchover made this node the primary.
    arrived_us: Option<u64>,
    last_attempt_us: Option<u64>,
    /// Since when a backup has been fitter than this primary.
    backup_fitter_since_us: Option<u64>,
    /// The number of recent switchovers for a partial impairment, and the time of the last one.
    partial: (u32, u64),
}

impl Damping {
    /// Returns a backup to switch over to, if this primary is impaired, and that backup is less so.
    pub fn poll(
        &mut self,
        facts: &Facts<'_>,
        serving: Serving,
        events: &mut EventQueue,
    ) -> Option<Partner> {
        let now_us = facts.now_us;
        // The timer is cleared here, and restored below only if a backup is still fitter.
        let since_us = self.backup_fitter_since_us.take().unwrap_or(now_us);
        let has_lost_lan = facts.health.lan.is_proven_lost(facts.report);
        let faults = facts.health.faults().with(Test::Lan, has_lost_lan);
        let impairment = faults.impairment();
        // Despite its name, `lan_watch` controls all fitness switchovers.
        if impairment == Impairment::None || !facts.config.lan_watch || facts.is_quarantined() {
            return None;
        }

        // The timer keeps running if packet loss takes a path down for a moment.
        let is_fitter =
            |backup: Partner| facts.peers[backup.index].faults().impairment() < impairment;
        self.backup_fitter_since_us = serving.backups.iter().any(is_fitter).then_some(since_us);
        let partner = facts.fitter_backup(serving, impairment, has_lost_lan)?;

        // The backup may be about to find the same fault, so it must stay fitter for some time.
        let lead_us = if faults.has(Test::Networks) {
            NETWORK_LEAD_US + facts.config.heartbeat_us
        } else {
            FITNESS_LEAD_US
        };
        let is_certain = has_lost_lan || now_us >= since_us + lead_us;
        if !is_certain
            || self.is_held_down(now_us, impairment)
            || !self.try_attempt(now_us, impairment)
        {
            return None;
        }

        let to = partner.id.name;
        let event =
            if has_lost_lan { Event::LanSwitchover { to } } else { Event::UnfitSwitchover { to } };
        events.push(now_us, event);
        Some(partner)
    }

    pub fn note_impairment(&mut self, impairment: Impairment) {
        if impairment == Impairment::None {
            self.backoff.forget_failures();
        }
    }

    /// Starts the hold-down period after a switchover to this node.
    pub fn start_hold_down(&mut self, now_us: u64) {
        self.arrived_us = Some(now_us);
        self.backoff.end_delay();
        self.backup_fitter_since_us = None;
    }

    /// A node that replaces a failed primary has not made the roles flap, so it may pass the service on at once.
    pub fn end_hold_down(&mut self) {
        self.arrived_us = None;
    }

    fn is_held_down(&self, now_us: u64, impairment: Impairment) -> bool {
        let may_flap = self.last_attempt_us.is_some_and(|at_us| now_us < at_us + FLAP_MEMORY_US);
        let is_urgent = impairment == Impairment::Total && !may_flap;
        let hold_down_us = if is_urgent { SHORT_HOLD_DOWN_US } else { HOLD_DOWN_US };
        self.arrived_us.is_some_and(|at_us| now_us < at_us + hold_down_us)
    }

    fn try_attempt(&mut self, now_us: u64, impairment: Impairment) -> bool {
        let (count, last_us) = self.partial;
        let count = if now_us > last_us + FLAP_MEMORY_US { 0 } else { count };
        // A retry of a failed switchover does not make the roles flap.
        let is_retry = count > 0 && self.arrived_us.is_none_or(|at_us| at_us < last_us);
        let is_partial = impairment == Impairment::Partial && !is_retry;
        let is_recent = count > 0 && now_us < last_us + (HOLD_DOWN_US << count.min(8));
        if !self.backoff.is_due(now_us) || is_partial && is_recent {
            return false;
        }
        if is_partial {
            self.partial = (count + 1, now_us);
        }
        self.backoff.record_failure(now_us);
        self.last_attempt_us = Some(now_us);
        true
    }
}

impl Facts<'_> {
    /// Returns the least impaired backup that can serve, if it is fitter than this node, which
    /// `impairment` and `has_lost_lan` describe.
    fn fitter_backup(
        &self,
        serving: Serving,
        impairment: Impairment,
        has_lost_lan: bool,
    ) -> Option<Partner> {
        let is_better = |backup: &Partner| {
            let peer = &self.peers[backup.index];
            let is_eligible = peer
                .heartbeat()
                .is_some_and(|beat| beat.state == NodeState::Backup && !beat.silent);
            let (link_up, lan_up) = self.peers.two_way_paths(backup.index, self.now_us);
            let lan_works = (lan_up && !has_lost_lan)
                || self.health.lan.works_on_peer(self.peers, backup.index);
            is_eligible
                && !peer.lacks_register()
                && link_up
                && lan_works
                && peer.faults().impairment() < impairment
        };

        let candidates = serving.backups.iter().filter(is_better);
        candidates.min_by_key(|backup| self.peers[backup.index].faults().impairment())
    }
}

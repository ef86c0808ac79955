//! The spare role: joining a primary, or serving once no other node can.
//!
//! The register decides who serves, and being in sync decides only what is kept. A *survivor* is a spare whose workers
//! remember connections or operator commands. It starts alone, because a pair forms only from empty shards.

use crate::events::{Event, EventQueue};
use crate::message::Heartbeat;
use crate::node_state::NodeState;

use super::isolation::Connectivity;
use super::vip_probe::VipProbe;
use super::{Decision, Facts};

impl Facts<'_> {
    /// Returns whether no node holds the connections, so that this spare may serve. A binding register can prove this,
    /// whereas a pair relies on its peer's heartbeats or on a timeout.
    pub fn is_service_vacant(&self) -> bool {
        let beats = || self.peers.reachable(self.now_us).map(|(_, beat)| beat);

        let is_vacant = if self.is_binding() && self.view.epoch.0 > 0 {
            self.tenure.holders.possible(self).is_none()
        } else {
            // A spare with an older view may have been admitted since.
            let is_idle = |beat: &&Heartbeat| {
                let is_current = beat.state == NodeState::Starting || beat.view == *self.view;
                beat.state.holds_nothing() && !beat.pending && is_current
            };
            beats().filter(is_idle).count() == self.peers.iter().count()
                || self.tenure.holders.lone_start_elapsed(self)
        };

        // A peer may serve under another register, or after a promotion.
        let is_served = beats().any(|beat| {
            beat.state == NodeState::Primary && !beat.is_blocked() || beat.is_promoted()
        });
        is_vacant && !is_served && !self.mandate.drained
    }

    /// Starts as a survivor, or else as if the node had been restarted.
    pub fn fill_vacancy(&self, probe: &mut VipProbe, events: &mut EventQueue) -> Option<Decision> {
        // The workers have yet to report what they remember.
        if self.report.holds_shards {
            return None;
        }

        // A peer with another configuration aligns itself afterward, but only a cold start can choose between registers.
        if self.report.remembers && !self.awaits_other_register() {
            return self.start_as_survivor(probe).filter(|_| !self.mandate.defers_start);
        }

        events.push(self.now_us, Event::FreshStart { epoch: self.view.epoch });
        Some(Decision::StartFresh)
    }

    fn start_as_survivor(&self, probe: &mut VipProbe) -> Option<Decision> {
        // In a pair, no register chooses between two survivors.
        let precedes = |(index, beat): (_, &Heartbeat)| {
            beat.state != NodeState::Spare || beat.drained || self.peers.outranks(index, beat)
        };
        let has_precedence = self.is_binding() || self.peers.reachable(self.now_us).all(precedes);
        if !probe.may_cold_start(self) || !has_precedence {
            return None;
        }

        // A primary that returns must yield, unless it may have been this node that was unplugged.
        let resets_view = self.peers.all_are_silent(self.now_us)
            && self.health.isolation.result() != Some(Connectivity::Proven);
        Some(Decision::Survive { resets_view })
    }
}

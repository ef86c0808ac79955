//! Promotion, in which an operator declares that the other machines are down, so that this node serves without a majority.
//!
//! The node cannot know whether a peer has continued without it. It therefore becomes a spare first, and keeps only what
//! any [survivor](super::spare) keeps. It then serves ahead of the register, whose voters stay unchanged, and proposes
//! itself until a majority returns. If the operator was wrong, it yields to the primary that the register names, or to
//! a [rival](super::rival).
//!
//! The register does not know of a promotion, so two nodes can serve at once if either was only paused. That endangers
//! only forwarded connections, because the promoted node has dropped the relayed ones.

use crate::events::SpareReason;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::View;
use crate::role_command::RoleCommandError;

use super::decision::{Decision, Intent};
use super::timing::LISTEN_US;
use super::vip_probe::VipProbe;
use super::{Facts, Phase, RoleState};

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the poll loop must not allocate")]
pub(super) enum Promotion {
    /// The node is a spare, and probes the VIPs.
    Requested,
    /// The node serves as if the register had this view.
    Serving(View),
}

impl RoleState {
    /// Returns the view under which this node serves ahead of the register, if it does.
    pub fn assumed_view(&self) -> Option<&View> {
        match self.promotion.as_ref()? {
            Promotion::Requested => None,
            Promotion::Serving(view) => Some(view),
        }
    }
}

impl Facts<'_> {
    /// Checks an operator's request for a promotion. Returns `None` if there is nothing to do.
    pub fn requested_promotion(&self) -> Result<Option<Decision>, RoleCommandError> {
        let is_primary = matches!(self.phase, Phase::Primary(_));
        let is_stuck = self.tenure.is_stuck(self);
        if is_primary && self.tenure.silence.is_none() && !is_stuck {
            return self.promotion_while_serving();
        }
        self.check_promotion()?;

        // An ordinary change would keep the relayed connections.
        if self.pending.is_some() && !is_stuck {
            return Err(RoleCommandError::Busy);
        }
        Ok(Some(Decision::RequestPromotion))
    }

    /// A primary that serves has missed nothing, so it keeps all connections. The promotion lets it continue without
    /// renewals, and lets peers with empty disks create a register.
    fn promotion_while_serving(&self) -> Result<Option<Decision>, RoleCommandError> {
        let is_alone = self.phase.serving().is_some_and(|serving| serving.logs().next().is_none());
        if !is_alone || self.quorum.has_majority || self.role.is_promoted() {
            return Ok(None);
        }
        self.check_promotion()?;
        Ok(Some(Decision::ServePromoted))
    }

    fn check_promotion(&self) -> Result<(), RoleCommandError> {
        if self.mandate.drained {
            return Err(RoleCommandError::PeerDrained { peer: self.me.name });
        }

        let knows_less = !self.phase.state().holds_service() && !self.role.is_promoted();
        let is_preferable = |beat: &Heartbeat| {
            beat.state == NodeState::Primary
                || beat.is_promoted()
                || beat.state == NodeState::Backup && knows_less
        };
        if let Some((index, _)) =
            self.peers.reachable(self.now_us).find(|(_, beat)| is_preferable(beat))
        {
            return Err(RoleCommandError::PeerRunning { peer: self.peers[index].name });
        }

        match self.announced_us() {
            Some(at_us) if self.now_us < at_us + LISTEN_US => Err(RoleCommandError::VipInUse),
            _ => Ok(()),
        }
    }

    /// Replaces all other decisions during a promotion.
    pub fn poll_promotion(&self, probe: &mut VipProbe) -> Option<Decision> {
        if let Some(assumed) = self.role.assumed_view() {
            // The operator's declaration does not cover a view that this node did not know.
            let is_unchanged = self.view.epoch < assumed.epoch;
            let may_confirm = is_unchanged || !self.tenure.holders.is_waiting(self);
            return may_confirm.then_some(Decision::alone(Intent::ConfirmPromotion));
        }
        if self.check_promotion().is_err() {
            return Some(Decision::BecomeSpare(SpareReason::PeerServing));
        }
        probe.may_cold_start(self).then_some(Decision::ServePromoted)
    }

    /// Returns whether this node must drop its state because of its own promotion, or that of a peer.
    pub fn is_overruled(&self) -> bool {
        let view = self.view;
        let assumed = self.role.assumed_view();

        self.peers.reachable(self.now_us).any(|(index, beat)| {
            let peer = self.peers[index].id();
            let serves = beat.state == NodeState::Primary && !beat.is_blocked();
            match assumed {
                Some(_) if beat.is_promoted() => serves && !self.peers.outranks(index, beat),
                Some(assumed) => serves && view.primary == peer && view.epoch >= assumed.epoch,
                None => {
                    beat.is_promoted()
                        && !self.phase.state().holds_nothing()
                        && peer.is_some_and(|peer| view.has(peer))
                }
            }
        })
    }
}

//! Promotion, in which an operator declares that the other machines are down, so that this node serves without a majority.
//!
//! The node cannot know whether a peer has continued without it. It therefore becomes a spare first, and keeps only what
//! any [survivor](super::spare) keeps. It then serves ahead of the register, whose voters stay unchanged, and proposes
//! itself until a majority returns. If the operator was wrong, it yields to the primary that the register names.
//!
//! The register does not know of a promotion, so two nodes can serve at once if either was only paused. That endangers
//! only forwarded connections, because the promoted node has dropped the relayed ones.

use contract::Report;

use crate::events::{Event, SpareReason};
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::register::{Register, View};
use crate::role_command::{Accepted, RoleCommandError};

use super::change::Intent;
use super::silence::LISTEN_US;
use super::{Member, Phase, Serving, context};

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the poll loop must not allocate")]
pub(super) enum Promotion {
    /// The node is a spare, and probes the VIPs.
    Requested,
    /// The node serves as if the register had this view.
    Serving(View),
}

impl Promotion {
    pub fn view(&self) -> Option<&View> {
        match self {
            Promotion::Requested => None,
            Promotion::Serving(view) => Some(view),
        }
    }
}

impl<R: Register> Member<R> {
    /// Starts a promotion, or fails without changing anything.
    pub fn promote(&mut self, now_us: u64) -> Result<Accepted, RoleCommandError> {
        let is_primary = matches!(self.phase, Phase::Primary(_));
        let is_stuck = self.is_stuck(now_us);
        if is_primary && self.last_poll.silence.is_none() && !is_stuck {
            return Ok(Accepted::NothingToDo);
        }
        self.check_promotion(now_us, &self.last_poll.report)?;

        // An ordinary change would keep the relayed connections.
        if self.pending_change.is_some() && !is_stuck {
            return Err(RoleCommandError::Busy);
        }

        self.start_promotion(now_us);
        Ok(Accepted::Done)
    }

    /// Returns the view under which this node serves ahead of the register, if it does.
    pub(super) fn assumed_view(&self) -> Option<&View> {
        self.promotion.as_ref().and_then(Promotion::view)
    }

    pub(super) fn start_promotion(&mut self, now_us: u64) {
        // The outcome of a running fence command must still be collected.
        if !self.register.has_fence() || self.register.cancel_fence() {
            self.pending_change = None;
        }
        self.become_spare(now_us, SpareReason::Promoted);
        self.promotion = Some(Promotion::Requested);
    }

    fn check_promotion(&self, now_us: u64, report: &Report) -> Result<(), RoleCommandError> {
        if self.mandate.drained {
            return Err(RoleCommandError::PeerDrained { peer: self.me.name });
        }

        let knows_less = !self.state().holds_service() && self.promotion.is_none();
        let is_preferable = |beat: &Heartbeat| {
            beat.state == NodeState::Primary
                || beat.is_promoted()
                || beat.state == NodeState::Backup && knows_less
        };
        if let Some((index, _)) = self.peers.reachable(now_us).find(|(_, beat)| is_preferable(beat))
        {
            return Err(RoleCommandError::PeerRunning { peer: self.peers[index].name });
        }

        let announced_us = report.served_elsewhere_us.max(report.conflict_us);
        match announced_us {
            Some(at_us) if now_us < at_us + LISTEN_US => Err(RoleCommandError::VipInUse),
            _ => Ok(()),
        }
    }

    /// Replaces all other decisions during a promotion.
    pub(super) fn poll_promotion(&mut self, now_us: u64, report: &Report, probe_since_us: u64) {
        if let Some(Promotion::Serving(assumed)) = &self.promotion {
            // The operator's declaration does not cover a view that this node did not know.
            let is_unchanged = self.register.view().epoch < assumed.epoch;
            if is_unchanged || !self.holders.is_waiting(context!(self, now_us)) {
                self.propose(now_us, &[], Intent::ConfirmPromotion);
            }
        } else if self.check_promotion(now_us, report).is_err() {
            self.become_spare(now_us, SpareReason::PeerServing);
        } else if self.may_cold_start(now_us, probe_since_us) {
            self.enter(now_us, Phase::Primary(Serving::default()));
            self.promotion = Some(Promotion::Serving(self.register.view().next(self.me, &[])));
            self.events.push(now_us, Event::Promoted);
        }
    }

    /// Returns whether this node must drop its state because of its own promotion, or that of a peer.
    pub(super) fn is_overruled(&self, now_us: u64) -> bool {
        let view = self.register.view();
        let assumed = self.assumed_view();

        self.peers.reachable(now_us).any(|(index, beat)| {
            let peer = self.peers[index].id();
            let serves = beat.state == NodeState::Primary && !beat.is_blocked();
            match assumed {
                Some(_) if beat.is_promoted() => serves && !self.peers.outranks(index, beat),
                Some(assumed) => serves && view.primary == peer && view.epoch >= assumed.epoch,
                None => {
                    beat.is_promoted()
                        && !self.state().holds_nothing()
                        && peer.is_some_and(|peer| view.has(peer))
                }
            }
        })
    }
}

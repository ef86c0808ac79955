//! Tracks the incarnations that may still hold connections.
//!
//! A view outlives the incarnations that it names. With a binding register, a node starts fresh only after every
//! incarnation in the in-sync set is proven to have ended or to hold no state. The proof is a peer's reply to a message
//! sent after the view became known, showing either a new incarnation, or no state and no pending proposal to serve
//! alone. Any other incarnation with this node's own name is known to have ended.
//!
//! After a power cut, that proof may never come. A node therefore also starts fresh after the *holder timeout*, provided
//! that it has reached the register throughout, the view has not changed, and nothing has responded for a VIP.
//! `lease.rs` describes how a holder that is still running reacts.

use arrayvec::ArrayVec;
use contract::{Epoch, Incarnation, Report};

use crate::events::Event;
use crate::identity::NodeId;
use crate::register::{Holder, MAX_IN_SYNC, Register, RegisterKind, Usage};

use super::{Member, Phase};

#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The epoch of the newest view, and when this node learned of it.
    view_epoch: Epoch,
    view_since_us: u64,
    /// When the holder timeout expires, while it is running or has expired.
    gives_up_us: Option<u64>,
    has_given_up: bool,
    /// The incarnation that this node last logged as waiting for.
    awaited: Option<NodeId>,
    /// Incarnations that an operator has declared dead.
    assumed_ended: ArrayVec<Incarnation, MAX_IN_SYNC>,
}

impl Holders {
    pub fn new(now_us: u64) -> Holders {
        Holders { view_since_us: now_us, ..Holders::default() }
    }

    /// Returns the time until the holder timeout expires, if it is running.
    pub fn left_us(&self, now_us: u64) -> Option<u64> {
        self.gives_up_us.map(|at_us| at_us.saturating_sub(now_us))
    }
}

impl<R: Register> Member<R> {
    /// Records when this node first learned of the current view.
    pub(super) fn note_view(&mut self, now_us: u64) {
        let epoch = self.register.view().epoch;
        if epoch != self.holders.view_epoch {
            self.holders.view_epoch = epoch;
            self.holders.view_since_us = now_us;
            self.dirty = true;
            if self
                .peers
                .reachable(now_us)
                .any(|(_, beat)| beat.fields.is_some_and(|fields| fields.proposal.is_some()))
            {
                self.peers.expedite_heartbeat(now_us);
            }
        }
    }

    /// Tells this node's voter what would be lost if the register were replaced.
    pub(super) fn report_usage(&mut self, now_us: u64) {
        let peers = self.peers.iter().count();
        let holder = if !self.state().holds_nothing() {
            Holder::ThisNode
        } else if self.peers.reachable(now_us).any(|(_, beat)| !beat.state.holds_nothing()) {
            Holder::Peer
        } else if self.peers.reachable(now_us).count() < peers {
            Holder::Unknown
        } else {
            Holder::Nobody
        };

        // The first register of a pair must continue the pair's view, instead of superseding it.
        let may_be_of_pair =
            self.register.is_inherited() || self.register.kind() == RegisterKind::New && peers == 1;
        let epoch = if may_be_of_pair { Epoch(0) } else { self.register.view().epoch };
        self.register.set_usage(Usage { holder, epoch });
    }

    /// Runs the holder timeout.
    pub(super) fn time_holders(&mut self, now_us: u64, report: &Report) {
        let had_given_up = std::mem::take(&mut self.holders.has_given_up);
        let is_stateless = matches!(self.phase, Phase::Starting { .. } | Phase::Spare(_));
        let is_responsive = |node: &NodeId| {
            self.peers.peer_of(*node).is_some_and(|peer| !peer.is_silent(now_us))
                && !self.has_lost_state(node)
        };
        let applies = is_stateless
            && self.register.health().has_majority
            && !self.mandate.drained
            && self.unlisted_holder().is_none()
            && !self.peers.saw_unknown_key(now_us)
            && !self.register.view().in_sync.iter().any(is_responsive);
        let holder = self.possible_holder().filter(|_| applies && self.register.is_binding());
        let (Some(holder), Some(timeout_us)) = (holder, self.config.holder_timeout_us) else {
            self.holders.gives_up_us = None;
            return;
        };
        let signs =
            [report.conflict_us, report.served_elsewhere_us, Some(self.peers.stall_end_us())];
        let since_us = signs.into_iter().flatten().fold(self.holders.view_since_us, u64::max);
        let at_us =
            self.holders.gives_up_us.unwrap_or(now_us + timeout_us).max(since_us + timeout_us);
        (self.holders.gives_up_us, self.holders.has_given_up) = (Some(at_us), now_us >= at_us);
        if self.holders.has_given_up && !had_given_up {
            self.events.push(now_us, Event::GaveUpHolder { holder });
        }
    }

    /// Returns an incarnation that may still hold the connections: the register names it, and there is no proof that it
    /// has ended or dropped them.
    ///
    /// Only a reply to a message sent after the view became known counts as proof, because an incarnation seen earlier
    /// may predate the one in the view.
    pub(super) fn possible_holder(&self) -> Option<NodeId> {
        let own = |node: &NodeId| node.name == self.me.name;
        self.register
            .view()
            .in_sync
            .iter()
            .copied()
            .find(|node| !own(node) && !self.has_lost_state(node) && !self.holders.has_given_up)
    }

    /// Returns a member of the view that is missing from this node's file. Its heartbeats are rejected, so its silence
    /// proves nothing.
    pub(super) fn unlisted_holder(&self) -> Option<NodeId> {
        self.register.view().in_sync.iter().copied().find(|node| {
            node.name != self.me.name
                && self.peers.index_of(node.name).is_none()
                && !self.has_lost_state(node)
        })
    }

    /// Returns whether the incarnation `node` has provably lost its state.
    pub(super) fn has_lost_state(&self, node: &NodeId) -> bool {
        let proven = self.peers.peer_of(*node).is_some_and(|peer| {
            let stateless =
                peer.heartbeat().is_some_and(|beat| beat.state.holds_nothing() && !beat.pending);
            let is_fresh = peer.echo_sent_us() >= self.holders.view_since_us;
            is_fresh && (peer.has_ended(*node) || stateless)
        });
        self.holders.assumed_ended.contains(&node.incarnation) || proven
    }

    /// Returns whether an unresponsive incarnation may hold connections, which prevents a fresh start. Always false in
    /// a pair.
    pub(super) fn awaits_holder(&self) -> bool {
        self.register.is_binding() && self.possible_holder().is_some()
    }

    /// Logs that this node is waiting for a possible holder, once per incarnation.
    pub(super) fn log_holder(&mut self, now_us: u64) {
        if !self.register.is_binding()
            || !self.lone_start_elapsed(now_us)
            || self.peers.saw_unknown_key(now_us)
        {
            return;
        }
        let holder = self.possible_holder();
        if holder != self.holders.awaited {
            self.holders.awaited = holder;
            if let Some(holder) = holder {
                let left_us = self.holders.left_us(now_us);
                self.events.push(now_us, Event::AwaitingHolder { holder, left_us });
            }
        }
    }

    /// Treats `incarnation` as dead without proof, so that this node stops waiting for it and can start fresh.
    pub fn assume_ended(&mut self, incarnation: Incarnation) {
        // The list has capacity for a whole in-sync set.
        let _full = self.holders.assumed_ended.try_push(incarnation);
    }
}

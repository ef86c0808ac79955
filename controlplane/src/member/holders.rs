//! Tracks the incarnations that may still hold connections.
//!
//! A view outlives the incarnations that it names. With a binding register, a node starts fresh only after every
//! incarnation in the in-sync set is proven to have ended or to hold no state. The proof is a peer's reply to a message
//! sent after the view became known, showing either a new incarnation, or no state and no pending proposal to serve
//! alone. Any other incarnation with this node's own name is known to have ended.
//!
//! If a machine has died, that proof may never come. A node therefore also starts fresh after the *holder timeout*, provided
//! that it has reached the register throughout, the view has not changed, and nothing has responded for a VIP.
//! A holder that reports itself as blocked counts as unresponsive. `lease.rs` describes how a holder that is still running reacts.

use arrayvec::ArrayVec;
use contract::{Epoch, Incarnation};

use crate::events::{Event, EventQueue};
use crate::identity::NodeId;
use crate::message::Heartbeat;
use crate::node_state::NodeState;
use crate::peers::Peer;
use crate::register::MAX_IN_SYNC;

use super::timing::{LONG_TIMEOUT_US, MIN_CEILINGS, WRITERS_TIMEOUT_US};
use super::{Context, Phase};

#[derive(Debug, Default)]
pub(super) struct Holders {
    /// When the LAN port became able to receive, or `u64::MAX` while it negotiates its first carrier.
    pub listens_since_us: u64,
    /// The holder timeout that currently applies. `None` is unlimited.
    timeout_us: Option<u64>,
    /// The epoch of the newest view, and when this node learned of it.
    view_epoch: Epoch,
    view_since_us: u64,
    /// When the holder timeout expires, while it is running or has expired.
    gives_up_us: Option<u64>,
    has_given_up: bool,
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

    /// Records when this node first learned of the view of `epoch`. Returns whether it is new.
    pub fn note_view(&mut self, now_us: u64, epoch: Epoch) -> bool {
        let is_new = epoch != self.view_epoch;
        if is_new {
            self.view_epoch = epoch;
            self.view_since_us = now_us;
        }
        is_new
    }

    pub fn timeout_us(&self) -> Option<u64> {
        self.timeout_us
    }

    /// Returns the shortest timeout of this node and its peers, up to [`LONG_TIMEOUT_US`].
    pub fn shortest_timeout_us(&self, context: &Context<'_>) -> u64 {
        let beats = context.peers.iter().filter_map(Peer::heartbeat);
        let timeouts =
            beats.map(|beat| u64::from(beat.fields.availability.holder_timeout_ms) * 1_000);
        timeouts.chain(self.timeout_us).fold(LONG_TIMEOUT_US, u64::min)
    }

    pub fn has_given_up(&self) -> bool {
        self.has_given_up
    }

    /// Runs the holder timeout. `is_candidate` means that this node could serve, but cannot take over.
    pub fn update(&mut self, context: &Context<'_>, is_candidate: bool, events: &mut EventQueue) {
        let Context { now_us, report, .. } = *context;
        let had_given_up = std::mem::take(&mut self.has_given_up);
        self.timeout_us = applicable_timeout_us(context);

        let holder = if is_candidate { self.unresponsive(context) } else { None };
        let (Some(holder), Some(timeout_us)) = (holder, self.timeout_us) else {
            self.gives_up_us = None;
            return;
        };

        let signs =
            [report.conflict_us, report.served_elsewhere_us, Some(context.peers.stall_end_us())];
        let since_us = signs.into_iter().flatten().fold(self.view_since_us, u64::max);
        let at_us = self.gives_up_us.unwrap_or(now_us + timeout_us).max(since_us + timeout_us);
        self.gives_up_us = Some(at_us);
        self.has_given_up = now_us >= at_us;
        if self.has_given_up && !had_given_up {
            events.push(now_us, Event::GaveUpHolder { holder });
        }
    }

    /// Returns the holder for which the timeout runs, if its conditions are met.
    fn unresponsive(&self, context: &Context<'_>) -> Option<NodeId> {
        let is_responsive = |node: &NodeId| {
            let peer = context.peers.peer_of(*node).filter(|peer| !peer.is_silent(context.now_us));
            let may_serve = |beat: &Heartbeat| {
                (beat.state.holds_service() || beat.state == NodeState::Forming)
                    && !beat.is_blocked()
            };
            peer.and_then(Peer::heartbeat).is_some_and(may_serve)
                && !self.has_lost_state(context, node)
        };
        let applies = context.is_binding()
            && context.quorum.has_majority
            && self.unlisted(context).is_none()
            && !context.peers.may_have_rejected_peer(context.now_us)
            && !context.view.in_sync.iter().any(is_responsive);

        match context.phase {
            _ if !applies => None,
            // Even a primary that has ended may have proposed to add this node.
            Phase::Joining(primary) => Some(primary.id),
            _ => self.possible(context),
        }
    }

    /// Returns whether there has been no sign of any peer for so long that this node may start alone.
    pub fn lone_start_elapsed(&self, context: &Context<'_>) -> bool {
        let Context { now_us, config, peers, report, .. } = *context;

        // After a boot, an appliance's switch ports may still block, and a fence could hit a peer that is booting too.
        let is_oriented = context.view.epoch.0 > 0
            || peers.iter().any(|peer| peer.id().is_some())
            || config.shared_path && !context.has_fence;
        let short_us =
            self.timeout_us.filter(|timeout_us| is_oriented && *timeout_us < LONG_TIMEOUT_US);
        let wait_us = config.lone_start_us.min(short_us.unwrap_or(u64::MAX));

        // A peer that cannot receive keeps introducing itself. A binding register makes it safe to ignore that.
        let alone_since_us = match context.is_binding() && !peers.may_have_rejected_peer(now_us) {
            true => {
                peers.iter().filter_map(Peer::last_seen_us).fold(peers.stall_end_us(), u64::max)
            }
            false => peers.alone_since_us(),
        };
        let since_us =
            alone_since_us.max(report.served_elsewhere_us.unwrap_or(0)).max(self.listens_since_us);
        peers.all_are_silent(now_us) && now_us.saturating_sub(since_us) > wait_us
    }

    /// Returns an incarnation that may still hold the connections: the register names it, and there is no proof that it
    /// has ended or dropped them.
    ///
    /// Only a reply to a message sent after the view became known counts as proof, because an incarnation seen earlier
    /// may predate the one in the view.
    pub fn possible(&self, context: &Context<'_>) -> Option<NodeId> {
        let own = |node: &NodeId| node.name == context.me.name;
        context
            .view
            .in_sync
            .iter()
            .copied()
            .find(|node| !own(node) && !self.has_lost_state(context, node) && !self.has_given_up)
    }

    /// Returns a member of the view that is missing from this node's file. Its heartbeats are rejected, so its silence
    /// proves nothing.
    pub fn unlisted(&self, context: &Context<'_>) -> Option<NodeId> {
        context.view.in_sync.iter().copied().find(|node| {
            node.name != context.me.name
                && context.peers.index_of(node.name).is_none()
                && !self.has_lost_state(context, node)
        })
    }

    /// Returns whether the incarnation `node` has provably lost its state.
    pub fn has_lost_state(&self, context: &Context<'_>, node: &NodeId) -> bool {
        let proven = context.peers.peer_of(*node).is_some_and(|peer| {
            let stateless =
                peer.heartbeat().is_some_and(|beat| beat.state.holds_nothing() && !beat.pending);
            let is_fresh = peer.echo_sent_us() >= self.view_since_us;
            is_fresh && (peer.has_ended(*node) || stateless)
        });
        self.assumed_ended.contains(&node.incarnation) || proven
    }

    /// Returns whether an unresponsive incarnation may hold connections, which prevents a fresh start. Always false in
    /// a pair.
    pub fn is_waiting(&self, context: &Context<'_>) -> bool {
        context.is_binding() && self.possible(context).is_some()
    }

    /// Returns whether an operator should know that this node waits. A short timeout needs no action.
    pub fn is_wait_notable(&self, context: &Context<'_>) -> bool {
        let ends_soon = self.timeout_us.is_some_and(|timeout_us| timeout_us < LONG_TIMEOUT_US)
            && self.gives_up_us.is_some();
        context.is_binding()
            && self.lone_start_elapsed(context)
            && !ends_soon
            && !context.peers.may_have_rejected_peer(context.now_us)
    }

    /// Treats `incarnation` as dead without proof, so that this node stops waiting for it and can start fresh.
    pub fn assume_ended(&mut self, incarnation: Incarnation) {
        // The list has capacity for a whole in-sync set.
        let _full = self.assumed_ended.try_push(incarnation);
    }
}

/// Returns the configured timeout, unless it is short and that would be unsafe.
fn applicable_timeout_us(context: &Context<'_>) -> Option<u64> {
    let configured_us = context.config.holder_timeout_us?;
    if configured_us >= LONG_TIMEOUT_US {
        return Some(configured_us);
    }

    // The holder may have chosen another writer, or marked one as stale.
    if context.report.has_writers {
        return Some(WRITERS_TIMEOUT_US);
    }
    Some(configured_us.max(MIN_CEILINGS * context.config.detection_ceiling_us))
}

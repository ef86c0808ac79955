//! The runs that may still hold connections.
//!
//! A view outlives the runs that it names. Where the register binds all nodes, a node starts afresh
//! only when every run in the in-sync set is proven to have ended or to hold nothing. The proof is
//! a peer's answer to a message that was sent after the view was known: the peer has another run
//! now, or reports that it holds nothing and has not asked to serve alone. A run under this node's
//! own name has ended.

use arrayvec::ArrayVec;
use contract::{Epoch, Incarnation};

use crate::events::Event;
use crate::identity::NodeId;
use crate::register::{MAX_IN_SYNC, Register};

use super::Member;

#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The epoch of the newest view, and when this node learned of it.
    view_epoch: Epoch,
    view_since_us: u64,
    /// The log has reported that this node waits for that run.
    awaited: Option<NodeId>,
    /// An operator vouches that these runs have ended.
    assumed_ended: ArrayVec<Incarnation, MAX_IN_SYNC>,
}

impl Holders {
    pub fn new(now_us: u64) -> Holders {
        Holders { view_since_us: now_us, ..Holders::default() }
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
        }
    }

    /// A run that may hold the connections, as far as anybody can know: the register names it,
    /// and nothing proves that it has ended or dropped them.
    ///
    /// Only a sign of a peer that answers something that was sent after the view was known proves
    /// anything: a run that was heard before may be older than the one in the view.
    pub(super) fn possible_holder(&self) -> Option<NodeId> {
        let own = |node: &NodeId| node.name == self.me.name;
        self.register
            .view()
            .in_sync
            .iter()
            .copied()
            .find(|node| !own(node) && !self.has_lost_state(node))
    }

    /// Whether that run has provably lost its state.
    pub(super) fn has_lost_state(&self, node: &NodeId) -> bool {
        let proven = self.peers.peer_of(*node).is_some_and(|peer| {
            let stateless =
                peer.heartbeat().is_some_and(|beat| beat.state.holds_nothing() && !beat.pending);
            let is_fresh = peer.echo_sent_us() >= self.holders.view_since_us;
            is_fresh && (peer.has_ended(*node) || stateless)
        });
        self.holders.assumed_ended.contains(&node.incarnation) || proven
    }

    /// Whether a silent run may hold connections, which forbids a fresh start. A pair cannot know, and never waits.
    pub(super) fn awaits_holder(&self) -> bool {
        self.register.is_binding() && self.possible_holder().is_some()
    }

    /// Logs, once for each run, that this node waits for it.
    pub(super) fn log_holder(&mut self, now_us: u64) {
        if !self.register.is_binding() || !self.lone_start_elapsed(now_us) {
            return;
        }
        let holder = self.possible_holder();
        if holder != self.holders.awaited {
            self.holders.awaited = holder;
            if let Some(holder) = holder {
                self.events.push(now_us, Event::AwaitingHolder { holder });
            }
        }
    }

    /// Treats `incarnation` as dead without proof. A node that waits for it then starts afresh.
    pub fn assume_ended(&mut self, incarnation: Incarnation) {
        // The list has room for a whole in-sync set.
        let _full = self.holders.assumed_ended.try_push(incarnation);
    }
}

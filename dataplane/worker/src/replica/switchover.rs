//! A switchover, at the node that gives the service away. It quiesces: it makes no more steps until
//! all that it logged is confirmed and all its packets have left. Then it follows the other node's
//! log with the shards that it has.
//!
//! Segments that still arrive wait. As soon as the other node serves, this one forwards them to
//! that node's own MAC address. A segment that came to a node's own MAC was forwarded already: it
//! is not forwarded again, and its source MAC is not learned.
//!
//! A card without a cable takes no frames. So while the LAN is in doubt, quiescing does not wait
//! for the card and drops what is queued.

use engine::wire::ethernet::Mac;
use replication::PeerIndex;

use super::{Replica, State};
use crate::io::port::is_addressed_to;
use crate::io::{Io, Ports};
use crate::nic::{Frame, Nic};

impl<N: Nic> Replica<N> {
    /// Whether the clients' frames are meant to come here: this node serves, is about to, or did a moment ago.
    pub fn expects_frames(&self) -> bool {
        let follows = matches!(self.state, State::Spare | State::Joining | State::Following);
        !follows || self.holds_segments || self.directive.forward_to.is_some()
    }

    /// Whether it has stopped stepping. Pending kicks and settings finish first, on this node.
    pub(super) fn is_quiescing(&self) -> bool {
        let settled = self.kicks.shards >= self.shards.slots.len() && !self.settings_due;
        self.directive.quiesce != 0 && settled
    }

    /// A loop without a step: earlier steps get their digests, and new input waits.
    pub(super) fn run_quiesced(&mut self, now_us: u64, io: &mut Io<N>) {
        self.blocked = true;
        // A card without a cable takes nothing: what waits for it is lost as on the wire.
        if self.directive.probe_lan {
            io.ports.lan.drop_service_frames(Some(self.ownership.group), &mut io.counters);
        }
        self.continue_transfer(now_us, io);
        self.end_batch(io);
    }

    /// The order to quiesce that is carried out, 0 for none.
    pub fn completed_quiesce(&self, io: &Io<N>) -> u32 {
        let quiesced = self.ownership.serves() && self.is_quiescing() && self.log.is_settled();
        let drained =
            || self.directive.probe_lan || !io.ports.lan.has_backlog_of(self.ownership.group);
        if quiesced && drained() && !io.handoffs_left { self.directive.quiesce } else { 0 }
    }

    /// From serving to following, with the same shards: the other node goes on where this one stopped, and logs that.
    pub(super) fn become_backup(&mut self, io: &mut Io<N>) {
        self.leave_service(io);
        for slot in &mut self.shards.slots {
            slot.errors.clear();
            slot.commands.clear();
            slot.touched = false;
            slot.kick_due = false;
        }
        self.log.transfer = None;
        self.follow_log(Some(0), io);
        self.state = State::Following;
        // What comes before the other node serves is for it, or for this one if that fails.
        self.holds_segments = true;
        self.blocked = true;
    }

    /// A segment that comes while this node does not serve: it goes on to the node that does, or
    /// waits for the first step if this one is about to, or is dropped.
    pub fn receive_while_inactive(
        &mut self,
        now_us: u64,
        hash: u32,
        port: u16,
        frame: N::Frame,
        io: &mut Io<N>,
    ) {
        let silent = self.ownership.is_silent();
        if let Some(peer) = self.directive.forward_to.filter(|_| !silent) {
            return forward_to_peer(now_us, self.ownership.vmac, peer, frame, io);
        }
        let is_taking_over = matches!(self.state, State::Applying { .. } | State::Ready);
        let should_queue = self.holds_segments || is_taking_over && !silent;
        if !should_queue || !self.may_be_ours(port) {
            io.counters.drop_not_serving += 1;
            return;
        }
        self.route(hash, frame, io);
    }

    /// What waited for that node to serve.
    pub(super) fn forward_queued(&mut self, now_us: u64, peer: PeerIndex, io: &mut Io<N>) {
        self.holds_segments = false;
        self.blocked = false;
        for slot in &mut self.shards.slots {
            slot.screened = 0;
            for waiting in std::mem::take(&mut slot.waiting) {
                forward_to_peer(now_us, self.ownership.vmac, peer, waiting.frame, io);
            }
        }
    }
}

/// Sends a segment on to the peer's own MAC address. One that came to ours was passed on already.
fn forward_to_peer<N: Nic>(
    now_us: u64,
    vmac: Mac,
    peer: PeerIndex,
    frame: N::Frame,
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, .. } = io;
    let to = lan.net.peers.get(peer.as_usize()).copied();
    // A frame that the first group has dispatched may take one more hop.
    let dispatched = lan.local.layout.shares_addresses() && frame.bytes()[6..12] == vmac.0;
    let Some(to) = to.filter(|_| is_addressed_to(&frame, vmac) || dispatched) else {
        counters.drop_not_serving += 1;
        return;
    };
    lan.forward(now_us, frame, lan.local.mac, to, counters);
    counters.passed_on += 1;
}

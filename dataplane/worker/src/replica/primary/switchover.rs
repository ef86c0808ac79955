//! The outgoing primary's side of a switchover. The node first quiesces: it stops stepping and waits until its whole
//! log is confirmed and all its packets have been sent. It then keeps its shards and follows the new primary's log.
//!
//! Segments that arrive in the meantime are queued. As soon as the new primary is active, this node forwards them to
//! the new primary's own MAC address. A segment addressed to a node's own MAC address has already been forwarded, so it
//! is not forwarded again, and its source MAC address is not learned.
//!
//! A NIC without a carrier accepts no frames. If the LAN is suspected to be down, quiescing therefore drops the queued
//! frames instead of waiting for the NIC.

use contract::PeerIndex;
use engine::wire::ethernet::Mac;

use crate::io::port::is_addressed_to;
use crate::io::{Io, Ports};
use crate::nic::{Frame, Nic};
use crate::replica::{Replica, State, Stepper};

/// How long an old primary queues segments for its successor. Older ones have been retransmitted (RFC 6298 2.1).
const HOLD_US: u64 = 1_000_000;

impl<N: Nic> Replica<N> {
    /// Returns whether client frames are expected here, because this node is active, is about to be, or recently was.
    pub fn expects_frames(&self) -> bool {
        let follows = matches!(self.state, State::Spare | State::Joining | State::Following);
        !follows || self.holds_until_us.is_some() || self.directive.forward_to.is_some()
    }

    /// Returns whether stepping has stopped for a switchover. Pending kicks, settings changes and deferred work are
    /// completed first.
    pub(in crate::replica) fn is_quiescing(&self) -> bool {
        let settled = !self.takeover.is_kicking(&self.stepper.shards) && !self.reload.is_due;
        self.directive.quiesce != 0 && settled && !self.is_finishing_work()
    }

    /// Returns whether the shards must finish their deferred work before a switchover by snapshot, because an earlier
    /// release cannot continue it. Without a carrier, the steps could be blocked indefinitely.
    pub(super) fn is_finishing_work(&self) -> bool {
        let Stepper { shards, log, .. } = &self.stepper;
        self.directive.quiesce != 0
            && !self.directive.probe_lan
            && log.transfer.as_ref().is_some_and(|it| it.is_sending() && !it.includes(0))
            && shards.slots.iter().any(|slot| slot.shard.has_deferred_work())
    }

    /// Runs an iteration without stepping: logs the digests of earlier steps, and leaves new input queued.
    pub(super) fn run_quiesced(&mut self, now_us: u64, io: &mut Io<N>) {
        self.blocked = true;
        // A NIC without a carrier never drains its queue, so drop the frames as if they were lost on the wire.
        if self.directive.probe_lan {
            io.ports.lan.drop_service_frames(Some(self.stepper.ownership.group), &mut io.counters);
        }
        self.stepper.continue_transfer(now_us, &self.directive, true, io);
        self.stepper.end_batch(io);
    }

    /// Returns the number of the quiesce command that has been completed, or 0 if there is none.
    pub fn completed_quiesce(&self, io: &Io<N>) -> u32 {
        let quiesced =
            self.stepper.ownership.serves() && self.is_quiescing() && self.stepper.log.is_settled();
        let drained = || {
            self.directive.probe_lan || !io.ports.lan.has_backlog_of(self.stepper.ownership.group)
        };
        if quiesced && drained() && !io.handoffs_left { self.directive.quiesce } else { 0 }
    }

    /// Turns the primary into a backup that keeps its shards. The new primary's log starts from the same state.
    pub(in crate::replica) fn become_backup(&mut self, now_us: u64, io: &mut Io<N>) {
        self.leave_service(io);
        for slot in &mut self.stepper.shards.slots {
            slot.errors.clear();
            slot.commands.clear();
            slot.touched = false;
            slot.kick_due = false;
        }
        self.stepper.log.transfer = None;
        self.follow_log(Some(0), io);
        self.state = State::Following;
        // Queue segments for the new primary until it is active, or for this node if the switchover fails.
        self.holds_until_us = Some(now_us + HOLD_US);
        self.blocked = true;
    }

    /// Handles a segment that arrives while this node is inactive. The segment is forwarded to the active node, queued
    /// if this node is about to become active, or dropped.
    pub fn receive_while_inactive(
        &mut self,
        now_us: u64,
        hash: u32,
        port: Option<u16>,
        frame: N::Frame,
        io: &mut Io<N>,
    ) {
        if self.stepper.ownership.only_forwards() {
            return self.stepper.forward_while_silent(now_us, hash, frame, io);
        }

        let silent = self.stepper.ownership.is_silent();
        if let Some(peer) = self.directive.forward_to.filter(|_| !silent) {
            return forward_to_peer(now_us, self.stepper.ownership.vmac, peer, frame, io);
        }
        let is_taking_over = matches!(self.state, State::Applying { .. } | State::Ready);
        // Behind a router, a new primary is silent until it learns that the route exists.
        let may_serve = !silent || io.ports.lan.net.router.is_some();
        let should_queue = self.holds_until_us.is_some() || is_taking_over && may_serve;
        if !should_queue || !self.may_be_ours(port) {
            io.counters.drop_not_serving += 1;
            return;
        }
        self.stepper.route(hash, frame, &self.directive, io);
    }

    /// Forwards the segments that were queued until `peer` became active.
    pub(in crate::replica) fn forward_queued(
        &mut self,
        now_us: u64,
        peer: PeerIndex,
        io: &mut Io<N>,
    ) {
        let vmac = self.stepper.ownership.vmac;
        self.release_queued(|frame| forward_to_peer(now_us, vmac, peer, frame, io));
    }

    /// Drops the queued segments if they have not been forwarded in time, as happens after a stall of either node. A
    /// later takeover would otherwise step them.
    pub fn expire_queued(&mut self, now_us: u64, io: &mut Io<N>) {
        if self.holds_until_us.is_some_and(|until_us| now_us > until_us) {
            self.release_queued(|_| io.counters.drop_not_serving += 1);
        }
    }

    fn release_queued(&mut self, mut handle: impl FnMut(N::Frame)) {
        self.holds_until_us = None;
        self.blocked = false;
        for slot in &mut self.stepper.shards.slots {
            slot.screened = 0;
            for waiting in std::mem::take(&mut slot.waiting) {
                handle(waiting.frame);
            }
        }
    }
}

/// Forwards a segment to the peer's own MAC address. Drops the segment if a peer has already forwarded it to this node,
/// unless the first group only dispatched it.
fn forward_to_peer<N: Nic>(
    now_us: u64,
    vmac: Mac,
    peer: PeerIndex,
    frame: N::Frame,
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, .. } = io;
    let to = lan.net.peers.get(peer.as_usize()).copied();
    // A frame that the first group has dispatched may be forwarded once more.
    let dispatched = lan.local.layout.shares_addresses() && frame.bytes()[6..12] == vmac.0;
    let Some(to) = to.filter(|_| is_addressed_to(&frame, vmac) || dispatched) else {
        counters.drop_not_serving += 1;
        return;
    };
    lan.prepare_passing(to);
    lan.forward(now_us, frame, lan.passing_source(), to, counters);
    counters.passed_on += 1;
}

//! Routed mode, in which a router may send any packet to any node.
//!
//! The kernel forwards what its [mirror](super::forwarder::Mirror) of the shards covers. All other packets enter one
//! queue. The primary takes them from there as if they came from its LAN, and any other node [passes](passing) them to
//! the primary. While there is none, they wait.
//!
//! A passed frame is addressed to the node's own MAC address, and is not passed again. The only exception is a
//! switchover, in which the old primary hands its queue to its successor.

use std::collections::VecDeque;
use std::ops::Range;

use arrayvec::ArrayVec;
use contract::{Path, PeerIndex};
use engine::wire::ethernet;

use super::Replica;
use super::Stepper;
use super::primary::egress::Held;
use super::shards::Shards;
use crate::counters::Counters;
use crate::io::held::weight_of;
use crate::io::passing::{self, Kind};
use crate::io::port::is_addressed_to;
use crate::io::{Io, Ownership};
use crate::nic::{BURST, Frame, Nic};

/// The capacity of the queue, and the most SYNs that are held.
const MAX_FRAMES: usize = 1024;
/// An older packet has been retransmitted (RFC 6298 2.1).
const MAX_AGE_US: u64 = 1_000_000;

pub(crate) struct Routed<F> {
    pub(super) key: passing::Key,
    /// The frames for the primary, with their arrival times.
    queue: VecDeque<(u64, F)>,
    weight: usize,
    /// When the shards last took input. None of their waiting frames is older.
    served_us: u64,
    held_syns: VecDeque<Held<F>>,
    pub(super) next_scan_us: u64,
}

impl<F: Frame> Routed<F> {
    pub fn new(secret: &[u8]) -> Routed<F> {
        Routed {
            key: passing::Key::new(secret),
            queue: VecDeque::with_capacity(MAX_FRAMES),
            weight: 0,
            served_us: 0,
            held_syns: VecDeque::with_capacity(MAX_FRAMES),
            next_scan_us: 0,
        }
    }

    fn insert(&mut self, index: usize, now_us: u64, frame: F, counters: &mut Counters) {
        if self.weight + weight_of(&frame) > MAX_FRAMES {
            counters.drop_back_pressure += 1;
        } else {
            self.weight += weight_of(&frame);
            self.queue.insert(index, (now_us, frame));
        }
    }

    fn pop(&mut self) -> Option<F> {
        let (_, frame) = self.queue.pop_front()?;
        self.weight -= weight_of(&frame);
        Some(frame)
    }

    fn expire(&mut self, now_us: u64, counters: &mut Counters) {
        while self.queue.front().is_some_and(|(at_us, _)| now_us > at_us + MAX_AGE_US) {
            self.pop();
            counters.drop_not_serving += 1;
        }
    }

    pub(super) fn hold_syn(&mut self, syn: Held<F>, counters: &mut Counters) {
        match self.held_syns.len() {
            MAX_FRAMES => counters.drop_back_pressure += 1,
            _ => self.held_syns.push_back(syn),
        }
    }

    /// Queues a frame for the primary.
    pub fn push(&mut self, now_us: u64, frame: F, ownership: &Ownership, counters: &mut Counters) {
        if ownership.trusted {
            self.insert(self.queue.len(), now_us, frame, counters);
        } else {
            // After a stall, the age of a frame is unknown.
            counters.drop_role_ended += 1;
        }
    }

    /// Returns the input that the shards have not processed to the queue, because this node is no longer the primary.
    pub(super) fn requeue_input(&mut self, shards: &mut Shards<F>, counters: &mut Counters) {
        counters.drop_role_ended += self.held_syns.drain(..).len() as u64;
        for slot in &mut shards.slots {
            slot.screened = 0;
            for waiting in slot.waiting.drain(..).rev() {
                self.insert(0, self.served_us, waiting.frame, counters);
            }
        }
    }

    /// Handles the datagram at `payload` within `frame`.
    pub fn receive<N: Nic<Frame = F>>(
        &mut self,
        stepper: &mut Stepper<N>,
        now_us: u64,
        path: Path,
        frame: F,
        payload: Range<usize>,
        io: &mut Io<N>,
    ) {
        let (kind, body) = match self.key.open(&frame.bytes()[payload]) {
            None => return io.counters.drop_unauthentic += 1,
            Some((Kind::Samples { shard }, _))
                if !stepper.ownership.in_service || shard >= stepper.config.shard.shards =>
            {
                return;
            }
            Some((Kind::Samples { shard }, samples)) => {
                return match stepper.shards.slot_mut(shard) {
                    Some(slot) => io.counters.samples_in += slot.track_samples(now_us, samples),
                    None => io.hand_off(stepper.shards.owner_of(shard), path, frame),
                };
            }
            Some(opened) => opened,
        };
        // The shards retain frames, for which the link's pool is too small.
        let lan = &mut io.ports.lan;
        let is_long = body.len() > ethernet::HEADER_LEN + usize::from(lan.nic.mtu());
        let copy = if is_long { lan.nic.allocate_gso() } else { lan.nic.allocate() };
        let Some(mut copy) = copy else { return io.counters.drop_no_frame += 1 };
        let own = lan.local.mac.0;
        if !(copy.append(&own) && copy.append(body.get(own.len()..).unwrap_or_default())) {
            return io.counters.drop_too_long += 1;
        }
        if let Kind::UnfinishedFrame { mss } = kind {
            copy.set_unfinished(mss);
        }
        io.counters.passed_in += 1;
        self.push(now_us, copy, &stepper.ownership, &mut io.counters);
    }
}

impl<N: Nic> Replica<N> {
    /// Drops the expired frames, and returns a burst of the others if this node can serve them.
    pub fn take_queued(&mut self, now_us: u64, io: &mut Io<N>) -> ArrayVec<N::Frame, BURST> {
        let count = if self.takes_queued() { BURST } else { 0 };
        let Some(routed) = &mut self.routed else { return ArrayVec::new() };
        routed.expire(now_us, &mut io.counters);
        (0..count).map_while(|_| routed.pop()).collect()
    }

    fn takes_queued(&self) -> bool {
        self.stepper.ownership.serves() && !self.is_quiescing() && self.can_accept_burst()
    }

    /// Returns whether any SYN must wait, or is still waiting.
    pub(super) fn holds_syns(&self) -> bool {
        self.stepper.log.holds_syns
            || self.routed.as_ref().is_some_and(|routed| !routed.held_syns.is_empty())
    }

    /// Returns the primary, unless the link has too much to send already.
    fn passes_to(&self, io: &Io<N>) -> Option<PeerIndex> {
        self.directive.routed?.passes_to.filter(|_| io.ports.links[0].backlog() < 2 * BURST)
    }

    /// Does this iteration's work for routed mode. Returns whether there was any, or more is pending.
    #[inline(never)]
    pub fn poll_routed(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let recipient = self.passes_to(io);
        let Some(routed) = &mut self.routed else { return false };
        let is_busy = routed.scan_mirrors(&mut self.stepper, recipient, now_us, io);

        let (primary, takes_queued) = (self.passes_to(io), self.takes_queued());
        let Some(routed) = &mut self.routed else { return false };
        let Io { ports, counters, .. } = io;
        if self.stepper.ownership.serves() && !self.stepper.log.holds_syns {
            for syn in routed.held_syns.drain(..) {
                ports.lan.send_ip(now_us, syn.frame, syn.remote, counters);
            }
        }
        if takes_queued {
            routed.served_us = now_us;
        }
        routed.expire(now_us, counters);
        let has_frames = !routed.queue.is_empty();
        let Some(primary) = primary else { return is_busy || has_frames && takes_queued };
        for _ in 0..BURST {
            let Some(frame) = routed.pop() else { break };
            if !is_addressed_to(&frame, self.stepper.ownership.vmac)
                && self.directive.forward_to != Some(primary)
            {
                counters.drop_not_serving += 1;
                continue;
            }
            let kind = match frame.needs_offload() {
                true => Kind::UnfinishedFrame { mss: frame.rx_mss() },
                false => Kind::Frame,
            };
            let is_sent = ports.links[0].send_passed(
                now_us,
                primary,
                &routed.key,
                (kind, frame.bytes()),
                counters,
            );
            counters.passed_on += u64::from(is_sent);
        }
        is_busy || has_frames
    }

    pub fn routed_deadline_us(&self) -> Option<u64> {
        self.routed
            .as_ref()
            .filter(|_| self.stepper.has_forwarded())
            .map(|routed| routed.next_scan_us)
    }
}

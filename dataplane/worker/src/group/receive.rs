//! Dispatches each received frame to the component that handles it.

use arrayvec::ArrayVec;
use contract::Path;
use engine::addr::Addr;
use engine::shard::{Shard, TablePosition, prefetch_connections};
use engine::wire::ethernet;
use engine::wire::plain::Plain;

use crate::io::classify::{Class, classify, common_case_segment, is_for_service};
use crate::io::port::is_addressed_to;
use crate::io::{ControlFrame, Io, MAIN_WORKER};
use crate::mailbox::worker_of_channel;
use crate::nic::{BURST, Frame, Nic, RxChecksum, vlan};
use crate::replica::flood::{FRAMES_PER_ITERATION, NextBuffered};
use crate::replica::shards::Waiting;
use crate::replica::{Replica, State};

use super::Group;

/// The receive paths that are enabled for frames from the service LAN.
#[derive(Clone, Copy, Debug)]
struct RxMode {
    /// Whether client frames go to the flood buffer because another node is active.
    buffers: bool,
    /// Whether common-case segments skip classification, which requires this node to be active.
    common_case: bool,
}

impl<N: Nic> Group<N> {
    /// Passes client frames on to the node that is active for this group, if the switch delivers them all to this node.
    /// This needs no connection state and is not logged. Other frames are left in `frames`.
    pub(crate) fn dispatch(
        &self,
        now_us: u64,
        frames: &mut ArrayVec<N::Frame, BURST>,
        io: &mut Io<N>,
    ) {
        let Some(from) = io.dispatches_from.filter(|_| !self.replica.expects_frames()) else {
            return;
        };
        let lan = &mut io.ports.lan;
        let Some(&to) =
            self.replica.directive.primary.and_then(|peer| lan.net.peers.get(peer.as_usize()))
        else {
            return;
        };
        for frame in frames.take() {
            if is_addressed_to(&frame, self.replica.stepper.ownership.vmac) {
                io.counters.lan_rx_bytes += frame.bytes().len() as u64;
                io.counters.passed_on += 1;
                lan.forward(now_us, frame, from, to, &mut io.counters);
            } else {
                frames.push(frame);
            }
        }
    }

    /// Processes a burst received on the service LAN.
    #[inline(never)]
    pub(crate) fn receive_burst(
        &mut self,
        now_us: u64,
        frames: &mut ArrayVec<N::Frame, BURST>,
        io: &mut Io<N>,
    ) {
        let buffers = self.replica.is_buffering();
        let common_case =
            !buffers && self.replica.stepper.ownership.serves() && !self.replica.stops_pools();
        let mode = RxMode { buffers, common_case };
        let first = self.replica.stepper.shards.slots.first();
        if common_case && first.is_some_and(|slot| slot.shard.connections().is_large()) {
            self.prefetch_connections(frames);
        }
        let selected = io.ports.lan.tap.as_ref().map_or(0, |tap| tap.select(frames));
        if selected != 0 {
            self.capture(now_us, mode, selected, frames, io);
        } else if common_case && self.replica.stepper.has_forwarded() {
            self.forward_burst(now_us, frames, io);
        } else if common_case {
            self.receive_served(now_us, frames, io);
        } else {
            frames.drain(..).for_each(|frame| self.receive_lan_frame(now_us, mode, frame, io));
        }
    }

    /// Processes a burst while this node serves. The constant mode removes two branches for each frame.
    #[inline(never)]
    fn receive_served(
        &mut self,
        now_us: u64,
        frames: &mut ArrayVec<N::Frame, BURST>,
        io: &mut Io<N>,
    ) {
        let mode = RxMode { buffers: false, common_case: true };
        for frame in frames.drain(..) {
            self.receive_lan_frame(now_us, mode, frame, io);
        }
    }

    /// Processes a burst and captures the frames in the `selected` bitmask.
    #[cold]
    fn capture(
        &mut self,
        now_us: u64,
        mode: RxMode,
        selected: u32,
        frames: &mut ArrayVec<N::Frame, BURST>,
        io: &mut Io<N>,
    ) {
        for (index, frame) in frames.drain(..).enumerate() {
            let before = io.counters;
            let is_selected = selected >> index & 1 != 0;
            if let Some(tap) = io.ports.lan.tap.as_mut().filter(|_| is_selected) {
                tap.now_ns = io.recorder.began_ns();
                tap.received(frame.bytes());
            }
            self.receive_lan_frame(now_us, mode, frame, io);
            if let Some(tap) = io.ports.lan.tap.as_mut().filter(|_| is_selected) {
                tap.handled(io.counters.dropped_since(&before));
            }
        }
    }

    #[inline(always)]
    fn receive_lan_frame(&mut self, now_us: u64, mode: RxMode, frame: N::Frame, io: &mut Io<N>) {
        io.counters.lan_rx_bytes += frame.bytes().len() as u64;
        if mode.buffers && is_for_service(frame.bytes(), self.replica.stepper.ownership.vmac) {
            self.replica.mailbox.record_clients_seen(now_us);
            let at_us = self.replica.flood.buffer.earliest_arrival_us(now_us);
            return self.replica.flood.buffer_frame(at_us, frame, io);
        }
        let checksum = frame.rx_checksum();
        let unhandled = if mode.common_case {
            self.receive_common_case(frame, checksum, io)
        } else {
            Some(frame)
        };
        if let Some(frame) = unhandled {
            self.receive_frame(now_us, Path::Lan, frame, checksum, io);
        }
    }

    /// Processes some frames from the flood buffer, or drops expired ones. Returns whether any were pending.
    pub(crate) fn drain_flood_buffer(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let Replica { state, stepper, flood, .. } = &mut self.replica;
        if !stepper.ownership.serves() {
            if *state != State::Serving {
                flood.buffer.expire(now_us);
            }
            return false;
        }
        if flood.buffer.is_empty() {
            flood.end_reinjection(stepper.ownership.group, now_us, io);
            return false;
        }

        for _ in 0..FRAMES_PER_ITERATION {
            match self.replica.flood.next_buffered(&mut self.replica.stepper.shards, io) {
                NextBuffered::None => break,
                NextBuffered::Done => {}
                NextBuffered::Frame(frame, checksum) => {
                    self.receive_frame(now_us, Path::Lan, frame, checksum, io)
                }
            }
        }
        true
    }

    /// Processes a burst of the frames that have waited for this node as the primary. Returns whether there were any.
    #[inline(never)]
    pub(crate) fn receive_queued(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let mut frames = self.replica.take_queued(now_us, io);
        let is_busy = !frames.is_empty();
        self.receive_burst(now_us, &mut frames, io);
        is_busy
    }

    /// Prefetches the connection state for a burst, so that the cache misses overlap.
    fn prefetch_connections(&self, frames: &[N::Frame]) {
        let shards = &self.replica.stepper.shards;
        let mut lookups: ArrayVec<(&Shard, TablePosition), BURST> = ArrayVec::new();
        for frame in frames {
            let packet = frame.bytes().get(ethernet::HEADER_LEN..).unwrap_or_default();
            if let Some(segment) = Plain::read(packet)
                && let Some(slot) = shards.slot(shards.of_hash(segment.hash()))
            {
                lookups.push((
                    &slot.shard,
                    slot.shard.connections().seek(&segment, N::Frame::prefetch),
                ));
            }
        }
        prefetch_connections(lookups.iter().copied(), N::Frame::prefetch);
    }

    /// Processes a burst while there are forwarded connections, whose common-case segments are sent
    /// immediately.
    #[inline(never)]
    fn forward_burst(
        &mut self,
        now_us: u64,
        frames: &mut ArrayVec<N::Frame, BURST>,
        io: &mut Io<N>,
    ) {
        let candidates = self.replica.stepper.find_forwarded(frames, &io.ports.lan.local);
        for (frame, candidate) in frames.drain(..).zip(&candidates) {
            let len = frame.bytes().len() as u64;
            let unhandled = match *candidate {
                Some(candidate) => {
                    self.replica.stepper.forward_candidate(now_us, frame, candidate, io)
                }
                None => Some(frame),
            };
            match unhandled {
                None => io.counters.lan_rx_bytes += len,
                Some(frame) => self.receive_unforwarded(now_us, frame, io),
            }
        }
    }

    /// Handles a frame that was not forwarded. Not inlined, to keep the loop in `forward_burst` small.
    #[inline(never)]
    fn receive_unforwarded(&mut self, now_us: u64, frame: N::Frame, io: &mut Io<N>) {
        self.receive_lan_frame(now_us, RxMode { buffers: false, common_case: true }, frame, io);
    }

    /// Queues a common-case segment for a connection of a local shard. Returns the frame in any
    /// other case.
    #[inline(always)]
    fn receive_common_case(
        &mut self,
        mut frame: N::Frame,
        checksum: RxChecksum,
        io: &mut Io<N>,
    ) -> Option<N::Frame> {
        let replica = &mut self.replica;
        let Some(segment) = common_case_segment(
            frame.bytes(),
            checksum,
            &replica.stepper.ownership.vmac,
            &io.ports.lan.local,
        ) else {
            return Some(frame);
        };
        let shards = &replica.stepper.shards;
        let found = shards.index_of(shards.of_hash(segment.hash())).and_then(|index| {
            Some((index, shards.slots.get(index)?.shard.connections().find_plain(&segment)?))
        });
        let Some((index, connection)) = found else { return Some(frame) };

        let end = ethernet::HEADER_LEN + segment.packet.len();
        frame.truncate(end);
        replica.stepper.accept(index, Waiting { frame, slot: connection }, &replica.directive, io);
        None
    }

    /// Classifies a frame and passes it to the matching handler.
    pub(crate) fn receive_frame(
        &mut self,
        now_us: u64,
        path: Path,
        mut frame: N::Frame,
        checksum: RxChecksum,
        io: &mut Io<N>,
    ) {
        strip_priority(&mut frame);

        let replica = &mut self.replica;
        let class = classify(frame.bytes(), checksum, &io.ports.at(path).local);
        // A frame that a peer has passed on is addressed to the node, and has not crossed this host.
        if let Class::Segment { is_syn: true, ref packet, .. } = class
            && io.syns.is_open()
            && (replica.routed.is_none() || is_addressed_to(&frame, replica.stepper.ownership.vmac))
        {
            io.syns.record(&frame.bytes()[packet.clone()], replica.stepper.ownership.serves());
        }

        match class {
            Class::Drop(reason) => reason.count(&mut io.counters),
            Class::Arp(packet) => {
                io.handle_arp(&mut replica.stepper.ownership, now_us, path, &packet)
            }
            Class::Neighbor { from, service, message } => {
                let ownership = &mut replica.stepper.ownership;
                io.handle_neighbor_message(ownership, now_us, path, from, service, &message);
            }
            Class::ListenerQuery => io.report_groups(&replica.stepper.ownership, path),

            // In routed mode, any node may receive the service's packets.
            Class::Segment { .. } | Class::IcmpError { .. } | Class::Icmp { service: true }
                if let Some(routed) = &mut replica.routed
                    && !replica.stepper.ownership.serves() =>
            {
                routed.push(now_us, frame, &replica.stepper.ownership, &mut io.counters)
            }
            Class::Passed { payload } => match &mut replica.routed {
                Some(routed) => {
                    routed.receive(&mut replica.stepper, now_us, path, frame, payload, io)
                }
                None => io.counters.drop_udp_port += 1,
            },
            Class::Icmp { service } => {
                io.handle_icmp(&replica.stepper.ownership, now_us, path, frame, service)
            }
            Class::IcmpError { packet } => {
                replica.stepper.queue_icmp_error(now_us, path, frame, packet, io)
            }

            Class::Control { source, payload, .. } => {
                observe_peer(now_us, path, source, &frame, io);
                if io.index != MAIN_WORKER {
                    return io.hand_off(MAIN_WORKER, path, frame);
                }
                let group = replica.stepper.ownership.group.into();
                io.control_frames.push(ControlFrame { group, path, frame, payload });
            }
            Class::Session { peer, channel, payload, bundle, .. } => {
                let owner = worker_of_channel(channel, io.workers);
                if owner != io.index {
                    return io.hand_off(owner, path, frame);
                }
                let datagram = &mut frame.bytes_mut()[payload];
                let dropped = &mut io.counters.drop_session_datagram;
                replica.stepper.log.receive(now_us, (peer, channel), datagram, bundle, dropped);
            }

            Class::ToNode { flow, packet } => self.monitor.receive(&flow, packet, frame, io),
            Class::Segment { hash, flow, port, packet, .. } => {
                frame.truncate(packet.end);
                if !replica.stepper.ownership.serves() {
                    replica.receive_while_inactive(now_us, hash, port, frame, io);
                } else if !replica.may_be_ours(port) {
                    io.refuse_segment(&replica.stepper.ownership, now_us, &frame, packet);
                } else if let Some(frame) = replica.unless_stopped(hash, frame, io)
                    && let Some(frame) =
                        replica.stepper.forward_any(now_us, (hash, &flow), frame, io)
                {
                    replica.stepper.route(hash, frame, &replica.directive, io);
                }
            }
        }
    }
}

fn observe_peer<N: Nic>(now_us: u64, path: Path, source: Addr, frame: &N::Frame, io: &mut Io<N>) {
    let Ok((link, packet)) = ethernet::Header::parse(frame.bytes()) else { return };
    let port = io.ports.at(path);
    if let Some(peer) = port.net.peers.iter().position(|peer| *peer == source) {
        port.peers_seen_us[peer] = Some(now_us);
        port.observe(now_us, packet, link.source, &mut io.counters);
    }
}

/// Removes a priority tag, which is an IEEE 802.1Q tag with VLAN ID 0.
#[inline]
pub(crate) fn strip_priority(frame: &mut impl Frame) {
    vlan::strip(frame, 0);
}

//! Merges the frames of all networks into one stream, and distributes the outgoing frames.

use std::sync::Arc;

use arrayvec::ArrayVec;
use engine::wire::ethernet::{self, ETHERTYPE_IPV6, Mac};
use engine::wire::{icmpv6, ipv6};

use super::network_of;
use super::{Attachment, Heading, LAN, MAX_NETWORKS, Topology};
use crate::capture::Tap;
use crate::counters::{Counter, Counters};
use crate::nic::{BURST, Frame, Nic, vlan};

/// A NIC that accepts no frame for this long is stuck. Its frames are then dropped, because all
/// networks and the heartbeats share one transmit queue.
const STUCK_US: u64 = 2_000;
/// Some drivers receive nothing into a smaller space.
const MIN_RECEIVE: usize = 8;
/// The ICMPv6 type of a multicast listener report (RFC 3810 5.2).
const LISTENER_REPORT: u8 = 143;

type Burst<N> = ArrayVec<<N as Nic>::Frame, BURST>;

/// NIC 0 belongs to the port, which passes it in as `lan`.
#[derive(Debug)]
pub(crate) struct Multiplexer<N> {
    topology: Arc<Topology>,
    /// The peer to which received frames were last passed on.
    pub peer: Option<Mac>,
    /// The NICs from index 1.
    pub further: Vec<N>,
    /// The NIC that was polled first last time. They take turns, so that a flood starves none.
    first_polled: usize,
    refuses_since_us: [Option<u64>; MAX_NETWORKS],
    /// The time of the last poll.
    now_us: u64,
    dropped_stuck: u64,
    dropped_unroutable: u64,
}

impl<N: Nic> Multiplexer<N> {
    pub fn new(topology: Arc<Topology>, further: Vec<N>) -> Multiplexer<N> {
        Multiplexer {
            topology,
            peer: None,
            further,
            first_polled: 0,
            refuses_since_us: [None; MAX_NETWORKS],
            now_us: 0,
            dropped_stuck: 0,
            dropped_unroutable: 0,
        }
    }

    fn nic<'a>(&'a mut self, lan: &'a mut N, index: usize) -> &'a mut N {
        if index == 0 { lan } else { &mut self.further[index - 1] }
    }

    pub fn add_drops(&self, counters: &mut Counters) {
        counters.drop_port_stuck += self.dropped_stuck;
        counters.drop_wrong_network += self.dropped_unroutable;
        for nic in &self.further {
            nic.add_drops(counters);
        }
    }

    /// Receives untagged frames from all networks. Returns whether that has drained the NICs.
    #[inline(never)]
    pub fn receive(
        &mut self,
        now_us: u64,
        lan: &mut N,
        into: &mut Burst<N>,
        mut tap: Option<&mut Tap>,
        counters: &mut Counters,
    ) -> bool {
        let nics = 1 + self.further.len();
        self.now_us = now_us;
        self.first_polled = (self.first_polled + 1) % nics;

        let mut is_drained = true;
        for nic in (self.first_polled..nics).chain(0..self.first_polled) {
            if into.remaining_capacity() < MIN_RECEIVE {
                return false;
            }
            let mut earlier = 0..into.len();
            self.nic(lan, nic).receive(into);
            is_drained &= !into.is_full();

            into.retain(|frame| {
                earlier.next().is_some() || self.admit(nic, frame, tap.as_deref_mut(), counters)
            });
        }
        is_drained
    }

    /// Removes a frame's tag, and returns whether the frame has arrived on its own network.
    #[inline]
    fn admit(
        &self,
        nic: usize,
        frame: &mut N::Frame,
        tap: Option<&mut Tap>,
        counters: &mut Counters,
    ) -> bool {
        let tag = vlan::id_of(frame.bytes());
        if let Some(vlan) = tag {
            frame.strip_vlan(vlan);
            // A second tag would hide the addresses, and the worker removes a priority tag.
            if vlan::id_of(frame.bytes()).is_some() {
                counters.drop_vlan += 1;
                return false;
            }
        }

        // VLAN 0 only carries a priority (IEEE 802.1Q).
        let arrival = Attachment { nic, vlan: tag.filter(|vlan| *vlan != 0) };
        let networks = self.topology.networks();
        let network = network_of(&self.topology, frame.bytes(), Heading::Inbound);
        if network.is_some_and(|network| networks[network].attachment == arrival) {
            return true;
        }

        let Some(network) = networks.iter().position(|network| network.attachment == arrival)
        else {
            counters.drop_vlan += 1;
            return false;
        };
        if listener_message(frame.bytes()) == Some(icmpv6::MULTICAST_LISTENER_QUERY) {
            return true;
        }

        // Every network has broadcasts and multicasts that concern only other hosts.
        let reason = if frame.bytes().first().is_some_and(|byte| byte & 1 == 0) {
            counters.drop_wrong_network += 1;
            Counter::drop_wrong_network
        } else {
            counters.drop_not_for_us += 1;
            Counter::drop_not_for_us
        };
        if let Some(tap) = tap {
            tap.rejected(network, frame.bytes(), reason);
        }
        false
    }

    #[inline]
    fn attachment_of(&self, frame: &[u8]) -> Option<Attachment> {
        let is_passed_on = self.peer.is_some_and(|peer| frame.starts_with(&peer.0));
        let heading = if is_passed_on { Heading::Inbound } else { Heading::Outbound };
        let network = network_of(&self.topology, frame, heading)?;
        Some(self.topology.networks()[network].attachment)
    }

    /// Sends each frame on its network. Those that a working NIC has not accepted remain in `burst`.
    #[inline(never)]
    pub fn transmit(&mut self, lan: &mut N, burst: &mut Burst<N>) {
        let mut parts = [const { ArrayVec::new_const() }; MAX_NETWORKS];
        for mut frame in burst.drain(..) {
            if listener_message(frame.bytes()) == Some(LISTENER_REPORT) {
                self.copy_to_further_networks(lan, frame.bytes());
            }
            match self.attachment_of(frame.bytes()) {
                Some(to) if to.vlan.is_none_or(|vlan| frame.insert_vlan(vlan)) => {
                    parts[to.nic].push(frame);
                }
                _ => self.dropped_unroutable += 1,
            }
        }

        for (nic, part) in parts.iter_mut().enumerate().filter(|(_, part)| !part.is_empty()) {
            self.transmit_on(lan, nic, part);
            for mut frame in part.drain(..) {
                if let Some(vlan) = vlan::id_of(frame.bytes()) {
                    frame.strip_vlan(vlan);
                }
                burst.push(frame);
            }
        }
    }

    fn transmit_on(&mut self, lan: &mut N, nic: usize, frames: &mut Burst<N>) {
        let offered = frames.len();
        self.nic(lan, nic).transmit(frames);

        let since_us = &mut self.refuses_since_us[nic];
        if frames.len() < offered {
            *since_us = None;
        } else if self.now_us >= *since_us.get_or_insert(self.now_us) + STUCK_US {
            self.dropped_stuck += offered as u64;
            frames.clear();
        }
    }

    /// A listener report has only link-local addresses, and every network's switch needs it.
    #[cold]
    fn copy_to_further_networks(&mut self, lan: &mut N, report: &[u8]) {
        for network in LAN + 1..self.topology.networks().len() {
            let to = self.topology.networks()[network].attachment;
            let Some(mut copy) = lan.allocate() else { return };

            if copy.append(report) && to.vlan.is_none_or(|vlan| copy.insert_vlan(vlan)) {
                self.nic(lan, to.nic).transmit(&mut ArrayVec::from_iter([copy]));
            }
        }
    }
}

/// Returns the ICMPv6 type of a multicast frame with the hop-by-hop header of MLD (RFC 3810 5).
#[inline]
fn listener_message(frame: &[u8]) -> Option<u8> {
    let (link, packet) = ethernet::Header::parse(frame).ok()?;
    let has_options = link.ethertype == ETHERTYPE_IPV6 && packet.get(6) == Some(&0);
    if !has_options || link.destination.is_unicast() {
        return None;
    }

    match *packet.get(ipv6::HEADER_LEN..)?.first_chunk::<9>()? {
        [ipv6::PROTOCOL_ICMPV6, 0, .., kind] => Some(kind),
        _ => None,
    }
}

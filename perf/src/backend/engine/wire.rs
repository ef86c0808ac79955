//! Transmit path from the shard to the NIC. Adds headers and checksums, and queues frames while the NIC is full.

use std::collections::VecDeque;

use arrayvec::ArrayVec;
use engine::egress::{Egress, Outgoing, PlainOutgoing};
use engine::wire::ethernet::{self, Mac};
use worker::frames::{common_case_frame, gso_frame, segment_frame};
use worker::nic::BURST;
use worker::{Frame, Nic};

use super::neighbor::NeighborMessage;
use super::sharing::Sharing;

/// Maximum number of frames queued for the NIC. The shard sends no data while frames are queued, so only responses to
/// unmatched segments can approach this limit.
const MAX_BACKLOG: usize = 16_384;

/// The transmit side of a NIC.
#[derive(Debug)]
pub(super) struct Wire<N: Nic> {
    pub nic: N,
    /// Present if other threads use the same device.
    pub sharing: Option<Sharing<N::Frame>>,
    burst: ArrayVec<N::Frame, BURST>,
    backlog: VecDeque<N::Frame>,
    /// EtherType of the IP version in use.
    ethertype: u16,
    /// Ethernet header for frames to the next hop.
    link_header: [u8; ethernet::HEADER_LEN],
    /// Number of packets dropped because the mbuf pool was empty or the backlog was full.
    pub lost: u64,
}

impl<N: Nic> Wire<N> {
    /// Creates the transmit path for IPv6 if `ipv6` is true, and for IPv4 otherwise.
    pub fn new(nic: N, sharing: Option<Sharing<N::Frame>>, ipv6: bool) -> Wire<N> {
        let ethertype = if ipv6 { ethernet::ETHERTYPE_IPV6 } else { ethernet::ETHERTYPE_IPV4 };
        let mut wire = Wire {
            nic,
            sharing,
            ethertype,
            burst: ArrayVec::new(),
            backlog: VecDeque::new(),
            link_header: [0; ethernet::HEADER_LEN],
            lost: 0,
        };
        wire.set_destination(Mac::BROADCAST);
        wire
    }

    /// Sets the destination MAC address for subsequent packets.
    pub fn set_destination(&mut self, destination: Mac) {
        let (source, ethertype) = (self.nic.mac(), self.ethertype);
        self.link_header = ethernet::Header { destination, source, ethertype }.to_bytes();
    }

    /// Returns whether the transmit queue is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.burst.is_empty()
    }

    /// Passes as many queued frames to the NIC as it accepts.
    #[inline]
    pub fn transmit(&mut self) {
        while !self.burst.is_empty() {
            match &self.sharing {
                None => self.nic.transmit(&mut self.burst),
                Some(sharing) => sharing.transmit(&mut self.nic, &mut self.burst),
            }
            if !self.burst.is_empty() {
                return;
            }
            while !self.burst.is_full()
                && let Some(frame) = self.backlog.pop_front()
            {
                self.burst.push(frame);
            }
        }
    }

    /// Sends an ARP or neighbor discovery message.
    pub fn send_neighbor_message(&mut self, message: &NeighborMessage) {
        let (source, ethertype, destination) =
            (self.nic.mac(), message.ethertype, message.destination);
        let header = ethernet::Header { destination, source, ethertype };
        let Some(mut frame) = self.nic.allocate() else {
            self.lost += 1;
            return;
        };
        if frame.append(&header.to_bytes()) && frame.append(&message.packet) {
            self.push(frame);
        }
    }

    #[inline]
    fn push(&mut self, frame: N::Frame) {
        if self.burst.is_full() && self.backlog.is_empty() {
            self.transmit();
        }
        if self.backlog.is_empty() && !self.burst.is_full() {
            self.burst.push(frame);
        } else if self.backlog.len() < MAX_BACKLOG {
            self.backlog.push_back(frame);
        } else {
            self.lost += 1;
        }
    }

    /// Returns the source and destination MAC addresses for TCP segments.
    #[inline]
    fn macs(&self) -> (Mac, Mac) {
        let mac = |at: usize| Mac(std::array::from_fn(|byte| self.link_header[at + byte]));
        (mac(6), mac(0))
    }
}

impl<N: Nic> Egress for Wire<N> {
    const WANTS_PAYLOAD: bool = true;

    #[inline]
    fn emit(&mut self, packet: &Outgoing<'_>) {
        let macs = self.macs();
        match segment_frame(&mut self.nic, packet, macs) {
            Some(frame) => self.push(frame),
            // TCP will retransmit the segment as if it had been lost on the wire.
            None => self.lost += 1,
        }
    }

    fn emit_gso(&mut self, packet: &Outgoing<'_>, mss: u16) {
        let macs = self.macs();
        match gso_frame(&mut self.nic, packet, macs, mss) {
            Some(frame) => self.push(frame),
            None => packet.cut(mss, |segment| self.emit(segment)),
        }
    }

    #[inline]
    fn emit_plain<const WORDS: usize>(&mut self, packet: &PlainOutgoing<'_, WORDS>) {
        match common_case_frame(&mut self.nic, packet, |link| *link = self.link_header) {
            Some(frame) => self.push(frame),
            None => self.lost += 1,
        }
    }
}

//! From the shard's packets to the card: headers, checksums, and a queue for what the card has no
//! room for.

use std::collections::VecDeque;

use arrayvec::ArrayVec;
use engine::egress::{Egress, Outgoing, PlainOutgoing};
use engine::wire::ethernet::{self, Mac};
use worker::frames::{fast_path_frame, gso_frame, segment_frame};
use worker::nic::BURST;
use worker::{Frame, Nic};

use super::neighbor::NeighborMessage;

/// The most frames that wait for the card. The shard sends nothing while any waits, so only answers
/// to stray segments can come close.
const MAX_BACKLOG: usize = 16_384;

/// The sending side of a card.
#[derive(Debug)]
pub(super) struct Wire<N: Nic> {
    pub nic: N,
    burst: ArrayVec<N::Frame, BURST>,
    backlog: VecDeque<N::Frame>,
    /// The EtherType of our IP version.
    ethertype: u16,
    /// To the next hop.
    link_header: [u8; ethernet::HEADER_LEN],
    /// Packets that got no frame: the pool was empty, or the backlog full.
    pub lost: u64,
}

impl<N: Nic> Wire<N> {
    /// `ipv6`: packets are of that version, and not of IPv4.
    pub fn new(nic: N, ipv6: bool) -> Wire<N> {
        let ethertype = if ipv6 { ethernet::ETHERTYPE_IPV6 } else { ethernet::ETHERTYPE_IPV4 };
        let mut wire = Wire {
            nic,
            ethertype,
            burst: ArrayVec::new(),
            backlog: VecDeque::new(),
            link_header: [0; ethernet::HEADER_LEN],
            lost: 0,
        };
        wire.set_destination(Mac::BROADCAST);
        wire
    }

    /// Packets go to this neighbour from now on.
    pub fn set_destination(&mut self, destination: Mac) {
        let (source, ethertype) = (self.nic.mac(), self.ethertype);
        self.link_header = ethernet::Header { destination, source, ethertype }.to_bytes();
    }

    /// Whether no frame waits for the card.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.burst.is_empty()
    }

    /// Hands frames to the card, as far as it takes them.
    #[inline]
    pub fn transmit(&mut self) {
        while !self.burst.is_empty() {
            self.nic.transmit(&mut self.burst);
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

    /// Sends an ARP or neighbour discovery message.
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

    /// Source and destination of segments.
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
            // TCP retransmits it, as after a loss on the wire.
            None => self.lost += 1,
        }
    }

    fn emit_long(&mut self, packet: &Outgoing<'_>, mss: u16) {
        let macs = self.macs();
        match gso_frame(&mut self.nic, packet, macs, mss) {
            Some(frame) => self.push(frame),
            None => packet.cut(mss, |segment| self.emit(segment)),
        }
    }

    #[inline]
    fn emit_plain<const WORDS: usize>(&mut self, packet: &PlainOutgoing<'_, WORDS>) {
        match fast_path_frame(&mut self.nic, packet, |link| *link = self.link_header) {
            Some(frame) => self.push(frame),
            None => self.lost += 1,
        }
    }
}

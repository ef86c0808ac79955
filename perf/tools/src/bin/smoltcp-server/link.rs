//! Adapts a NIC to a smoltcp device. smoltcp handles IP and TCP. This module handles Ethernet and ARP, which is cheaper
//! when there is only one neighbor.

use std::net::Ipv4Addr;

use arrayvec::ArrayVec;
use dpdk::{Mbuf, Mempool, QueuePair, RxQueue, TxQueue};
use engine::wire::arp;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, HEADER_LEN, Header, Mac};
use smoltcp::phy::{self, Device, DeviceCapabilities, Medium};
use smoltcp::time::Instant;

/// Maximum number of frames per receive or transmit call.
const BURST: usize = 64;

/// A NIC with a single neighbor, since a memif link is point-to-point.
#[derive(Debug)]
pub struct Link {
    rx: RxQueue,
    received: ArrayVec<Mbuf, BURST>,
    /// Number of frames in `received` that smoltcp has consumed.
    consumed: usize,
    sender: Sender,
    mac: Mac,
    address: Ipv4Addr,
    mtu: usize,
}

#[derive(Debug)]
struct Sender {
    tx: TxQueue,
    pool: Mempool,
    /// Empty frames, allocated in bursts.
    spare: ArrayVec<Mbuf, BURST>,
    burst: ArrayVec<Mbuf, BURST>,
    /// Ethernet header for frames to the neighbor.
    header: [u8; HEADER_LEN],
}

impl Link {
    pub fn new(queues: QueuePair, pool: Mempool, mac: Mac, address: Ipv4Addr, mtu: u16) -> Link {
        let (spare, burst) = (ArrayVec::new(), ArrayVec::new());
        let header = header(Mac::BROADCAST, mac, ETHERTYPE_IPV4);
        Link {
            rx: queues.rx,
            received: ArrayVec::new(),
            consumed: 0,
            sender: Sender { tx: queues.tx, pool, spare, burst, header },
            mac,
            address,
            mtu: mtu.into(),
        }
    }

    /// Transmits the frames that smoltcp has written, and receives the next burst once the previous one is consumed.
    #[inline]
    pub fn exchange(&mut self) {
        self.sender.flush();
        if self.consumed == self.received.len() {
            dpdk::free_burst(&mut self.received);
            self.consumed = 0;
            self.rx.receive(&mut self.received);
        }
    }
}

impl Device for Link {
    type RxToken<'a> = Packet<'a>;
    type TxToken<'a> = TxSlot<'a>;

    #[inline]
    fn receive(&mut self, _now: Instant) -> Option<(Packet<'_>, TxSlot<'_>)> {
        // Leave a frame queued until there is space for its response.
        while self.consumed < self.received.len() && self.sender.has_capacity() {
            let frame = self.received[self.consumed].data();
            self.consumed += 1;
            let Ok((header, packet)) = Header::parse(frame) else { continue };
            match header.ethertype {
                ETHERTYPE_IPV4 => return Some((Packet(packet), TxSlot(&mut self.sender))),
                ETHERTYPE_ARP => self.sender.reply_to_arp(packet, self.mac, self.address),
                _ => {}
            }
        }
        None
    }

    #[inline]
    fn transmit(&mut self, _now: Instant) -> Option<TxSlot<'_>> {
        self.sender.has_capacity().then_some(TxSlot(&mut self.sender))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = self.mtu;
        capabilities
    }
}

impl Sender {
    #[inline]
    fn has_capacity(&mut self) -> bool {
        if self.burst.is_full() {
            self.flush();
        }
        (!self.spare.is_empty() || self.pool.allocate_burst(&mut self.spare))
            && !self.burst.is_full()
    }

    #[inline]
    fn flush(&mut self) {
        if !self.burst.is_empty() {
            self.tx.transmit(&mut self.burst);
        }
    }

    /// Replies to an ARP request and learns the neighbor's MAC address from it.
    #[cold]
    fn reply_to_arp(&mut self, packet: &[u8], mac: Mac, address: Ipv4Addr) {
        let Ok(query) = arp::Packet::parse(packet) else { return };
        let needs_reply = query.operation == arp::Operation::Request && query.target_ip == address;
        let Some(mut frame) = self.spare.pop().filter(|_| needs_reply) else { return };
        let neighbor = query.sender_mac;
        self.header = header(neighbor, mac, ETHERTYPE_IPV4);
        let header = header(neighbor, mac, ETHERTYPE_ARP);
        frame.extend_from_slice(&header);
        frame.extend_from_slice(&query.reply(mac).to_bytes());
        self.burst.push(frame);
    }
}

fn header(destination: Mac, source: Mac, ethertype: u16) -> [u8; HEADER_LEN] {
    Header { destination, source, ethertype }.to_bytes()
}

/// A received packet.
#[derive(Debug)]
pub struct Packet<'a>(&'a [u8]);

impl phy::RxToken for Packet<'_> {
    #[inline]
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(self.0)
    }
}

/// Capacity to transmit one packet: an empty frame and a slot in the burst.
#[derive(Debug)]
pub struct TxSlot<'a>(&'a mut Sender);

impl phy::TxToken for TxSlot<'_> {
    #[inline]
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, write: F) -> R {
        let mut frame = self.0.spare.pop();
        let buffer = frame.as_mut().and_then(|frame| frame.append(HEADER_LEN + len));
        // The fallback is never used: `has_capacity` guarantees a frame, and the MTU guarantees that the packet fits.
        let Some(buffer) = buffer else { return write(&mut vec![0; len]) };
        let (header, packet) = buffer.split_at_mut(HEADER_LEN);
        header.copy_from_slice(&self.0.header);
        let result = write(packet);
        self.0.burst.extend(frame);
        result
    }
}

//! Corrections of smoltcp, made on the frames that a host receives and sends.
//!
//! Each one removes a stall or reset that smoltcp causes by itself. The tests show that with two
//! hosts and no node between them. Nodes and checkers see only corrected frames from a host, and
//! a received frame is corrected after the checkers have seen it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use smoltcp::iface::SocketSet;
use smoltcp::socket::tcp::{Socket, State};
use smoltcp::socket::{AnySocket, Socket as Any};

use super::{Address, neighbor};
use crate::check::segment::{AddrPort, flags};
use crate::plan::{VMAC, is_vip};
use crate::wire::{Header, fix_tcp};

/// So many requests in a row for one neighbor show that it is unreachable.
const MAX_NEIGHBOR_REQUESTS: u32 = 5;
/// Duplicate ACKs cycle through so many windows. Two are too few, since smoltcp skips the probes among them.
const WINDOW_VARIANTS: u16 = 7;

/// The state that the corrections need, for one host.
#[derive(Debug, Default)]
pub(super) struct Corrections {
    connections: Vec<Sender>,
    /// The MAC address to which the last segment for each peer went.
    next_hops: BTreeMap<IpAddr, [u8; 6]>,
    /// The neighbor that was last requested, and how often in a row.
    requested: Option<(IpAddr, u32)>,
}

/// The sending direction of one connection.
#[derive(Debug)]
struct Sender {
    /// The local and the remote end.
    endpoints: (AddrPort, AddrPort),
    /// The number after the highest one that was sent.
    sent: u32,
    /// The highest acknowledgment that arrived.
    acked: u32,
    /// The number of the FIN, and how many ACKs of everything before it have arrived.
    fin: Option<(u32, u16)>,
}

fn is_before(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() < 0
}

impl Corrections {
    /// Corrects a frame before smoltcp receives it.
    pub fn receive(&mut self, frame: &mut [u8]) {
        let Some(header) = Header::verified(frame) else { return };
        self.refresh_next_hop(frame, &header);
        let endpoints = (header.destination, header.source);
        let Some(sender) = self.connections.iter_mut().find(|it| it.endpoints == endpoints) else {
            return;
        };
        if !header.has(flags::ACK) {
            return;
        }
        let mut window = header.window;
        if is_before(sender.acked, header.ack) && !is_before(sender.sent, header.ack) {
            sender.acked = header.ack;
            // A zero window stops smoltcp's retransmissions, and in LAST-ACK it ignores the update that follows.
            window = window.max(u16::from(header.ack != sender.sent));
        }
        // After three duplicate ACKs smoltcp never retransmits a FIN without data. So these become
        // window updates.
        if let Some((_, acks)) = sender.fin.as_mut().filter(|(fin, _)| *fin == header.ack) {
            window -= (*acks % WINDOW_VARIANTS).min(window / 2);
            *acks = acks.wrapping_add(1);
        }
        if window != header.window {
            frame[header.at + 14..][..2].copy_from_slice(&window.to_be_bytes());
            fix_tcp(frame);
        }
    }

    /// smoltcp drops an ACK, or a fast retransmission and its timer, if it must resolve the next hop
    /// first. Only frames from the same MAC address refresh its entry, but with direct forwarding or
    /// a flooding switch, frames return from another. Frames from a VIP at its VMAC stay as they are.
    fn refresh_next_hop(&self, frame: &mut [u8], header: &Header) {
        let is_vmac = is_vip(header.source.0) && frame[6..9] == VMAC.0[..3];
        if let Some(mac) = self.next_hops.get(&header.source.0).filter(|_| !is_vmac) {
            frame[6..12].copy_from_slice(mac);
        }
    }

    /// Corrects a frame that smoltcp has sent.
    pub fn send(&mut self, frame: &mut [u8]) {
        let Some(header) = Header::read(frame) else { return };
        self.next_hops.extend(frame.first_chunk().map(|mac| (header.destination.0, *mac)));
        let (endpoints, end) = ((header.source, header.destination), header.end());
        if header.has(flags::SYN) {
            self.connections.retain(|sender| sender.endpoints != endpoints);
            self.connections.push(Sender { endpoints, sent: end, acked: header.seq, fin: None });
        }
        let Some(sender) = self.connections.iter_mut().find(|it| it.endpoints == endpoints) else {
            return;
        };
        if header.has(flags::RST) {
            return;
        }
        if is_before(sender.sent, end) {
            sender.sent = end;
        }
        if header.has(flags::FIN) {
            sender.fin.get_or_insert((end.wrapping_sub(1), 0));
        }
        // After a timeout smoltcp rewinds SND.NXT, and sends its ACKs with that number. Its peer
        // discards them as old (RFC 9293 3.10.7.4). If both ends do so, neither ever advances.
        if end == header.seq && is_before(header.seq, sender.acked) {
            frame[header.at + 4..][..4].copy_from_slice(&sender.acked.to_be_bytes());
            fix_tcp(frame);
        }
    }

    /// Adds the neighbor requests that smoltcp withholds. It sends one per second for the whole
    /// host, and the first socket with an unreachable peer takes them all.
    pub fn add_requests(
        &mut self,
        local: Address,
        sockets: &SocketSet<'static>,
        sent: &mut Vec<Vec<u8>>,
    ) {
        let Some(target) = sent.iter().find_map(|frame| neighbor::requested(frame)) else {
            return;
        };
        let count = self.requested.filter(|(last, _)| *last == target).map_or(1, |(_, n)| n + 1);
        self.requested = Some((target, count));
        if count.is_multiple_of(MAX_NEIGHBOR_REQUESTS) {
            let endpoints =
                sockets.iter().filter_map(|(_, any)| Socket::downcast(any)?.remote_endpoint());
            let peers: BTreeSet<_> = endpoints.map(|end| IpAddr::from(end.addr)).collect();
            let others = peers.into_iter().filter(|peer| *peer != target);
            sent.extend(others.map(|peer| neighbor::request(local, peer)));
        }
    }
}

/// Whether a frame is a SYN for a connection that exists. smoltcp would give it to the first
/// listening socket, which then resets that connection. RFC 9293 3.10.7.4 leaves it unchanged.
pub(super) fn is_duplicate_syn(frame: &[u8], sockets: &SocketSet<'static>) -> bool {
    let is_syn = |header: &Header| header.has(flags::SYN) && !header.has(flags::ACK);
    let Some(syn) = Header::read(frame).filter(is_syn) else { return false };
    let has_connection = |socket: &Any<'static>| {
        Socket::downcast(socket).is_some_and(|socket| {
            let remote = socket.remote_endpoint().map(|end| (IpAddr::from(end.addr), end.port));
            remote == Some(syn.source) && !matches!(socket.state(), State::Closed | State::TimeWait)
        })
    };
    sockets.iter().any(|(_, socket)| has_connection(socket))
}

#[cfg(test)]
mod tests;

//! Workarounds for bugs in smoltcp, applied to the frames that a host receives and sends.
//!
//! Each correction prevents a stall or reset that smoltcp causes on its own, as the tests show with two directly
//! connected hosts. Outgoing frames are corrected before nodes and checkers see them, and incoming frames after the
//! checkers have seen them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use smoltcp::iface::SocketSet;
use smoltcp::socket::tcp::{Socket, State};
use smoltcp::socket::{AnySocket, Socket as Any};

use super::{Address, neighbor};
use crate::check::segment::{AddrPort, flags};
use crate::plan::{VMAC, is_vip};
use crate::wire::{Header, fix_length, fix_tcp};

/// Number of consecutive requests after which a neighbor is considered unreachable.
const MAX_NEIGHBOR_REQUESTS: u32 = 5;
/// Number of window values that duplicate ACKs cycle through. Two are not enough, because smoltcp skips any probes
/// among the ACKs.
const WINDOW_VARIANTS: u16 = 7;

/// Per-host state for the corrections.
#[derive(Debug, Default)]
pub(super) struct Corrections {
    connections: Vec<Sender>,
    /// The destination MAC address of the last segment sent to each peer.
    next_hops: BTreeMap<IpAddr, [u8; 6]>,
    /// The most recently requested neighbor, and the number of consecutive requests for it.
    requested: Option<(IpAddr, u32)>,
}

/// The sending direction of one connection.
#[derive(Debug)]
struct Sender {
    /// The local and remote endpoints.
    endpoints: (AddrPort, AddrPort),
    /// One past the highest sequence number sent.
    sent: u32,
    /// The highest acknowledgment number received.
    acked: u32,
    /// The sequence number of the FIN, and the number of received ACKs that cover everything except the FIN.
    fin: Option<(u32, u16)>,
    /// The headers of the latest segment, without the options of a SYN.
    headers: Vec<u8>,
    /// Whether the peer has acknowledged the SYN.
    is_synchronized: bool,
}

fn is_before(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() < 0
}

fn without_options(frame: &[u8], header: &Header) -> Vec<u8> {
    let mut headers = frame[..header.at + 20].to_vec();
    headers[header.at + 12] = 5 << 4;
    headers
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
            sender.is_synchronized = true;
            // A zero window stops smoltcp's retransmissions, and in LAST-ACK it ignores the update that follows.
            window = window.max(u16::from(header.ack != sender.sent));
        } else if header.ack == sender.acked && is_before(header.ack.wrapping_add(1), sender.sent) {
            // The same happens after a fast retransmission beyond a zero window. One byte would be a window probe.
            window = window.max(1);
        }
        // After three duplicate ACKs, smoltcp never retransmits a FIN without data. Turn these ACKs into window
        // updates.
        if let Some((_, acks)) = sender.fin.as_mut().filter(|(fin, _)| *fin == header.ack) {
            window -= (*acks % WINDOW_VARIANTS).min(window / 2);
            *acks = acks.wrapping_add(1);
        }
        if window != header.window {
            frame[header.at + 14..][..2].copy_from_slice(&window.to_be_bytes());
            fix_tcp(frame);
        }
    }

    /// Rewrites the source MAC address so that smoltcp refreshes its neighbor entry. smoltcp drops an ACK, or a fast
    /// retransmission and its timer, if it must resolve the next hop first. Only frames from the same MAC address
    /// refresh the entry, but with direct forwarding or a flooding switch, replies come from a different address.
    /// Frames from a VIP's VMAC are left unchanged.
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
            self.connections.push(Sender {
                endpoints,
                sent: end,
                acked: header.seq,
                fin: None,
                headers: without_options(frame, &header),
                is_synchronized: false,
            });
        }
        let Some(sender) = self.connections.iter_mut().find(|it| it.endpoints == endpoints) else {
            return;
        };
        if header.has(flags::RST) {
            return;
        }
        if !header.has(flags::SYN) {
            sender.headers.clear();
            sender.headers.extend(&frame[..frame.len() - header.payload_len]);
        }
        if is_before(sender.sent, end) {
            sender.sent = end;
        }
        if header.has(flags::FIN) {
            sender.fin.get_or_insert((end.wrapping_sub(1), 0));
        }
        // After a timeout, smoltcp rewinds SND.NXT and sends its ACKs with that sequence number. The peer discards them
        // as old (RFC 9293 3.10.7.4). If both endpoints do this, the connection deadlocks.
        if end == header.seq && is_before(header.seq, sender.acked) {
            frame[header.at + 4..][..4].copy_from_slice(&sender.acked.to_be_bytes());
            fix_tcp(frame);
        }
    }

    /// Returns the challenge ACK for a SYN that belongs to a synchronized connection (RFC 5961 4.2).
    pub fn challenge(&self, syn: &[u8]) -> Option<Vec<u8>> {
        let syn = Header::read(syn)?;
        let endpoints = (syn.destination, syn.source);
        let sender = self.connections.iter().find(|it| it.endpoints == endpoints)?;

        let mut ack = sender.is_synchronized.then(|| sender.headers.clone())?;
        ack[syn.at + 4..][..4].copy_from_slice(&sender.sent.to_be_bytes());
        ack[syn.at + 13] = flags::ACK;
        fix_length(&mut ack);
        Some(ack)
    }

    /// Adds the neighbor requests that smoltcp suppresses. It sends only one request per second for the whole host, so
    /// the first socket with an unreachable peer starves all other sockets.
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

/// Returns whether a frame is a SYN for an existing connection. smoltcp would pass it to the first listening socket,
/// which would reset that connection. RFC 9293 3.10.7.4 requires the connection to be unaffected.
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

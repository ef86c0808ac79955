//! Carries a link's packets through a UDP socket of the host, so that routing and firewalls treat them as any others.
//!
//! The IP payload of a packet, which may be a 64 KB [bundle](crate::io::bundle), is cut into fragments that fit
//! almost any path. Each is a UDP datagram with this header, in network byte order:
//!
//! ```text
//! | version (1) | IP protocol | packet number | packet length | fragment offset | fragment length |
//! | u8          | u8          | u16           | u16           | u16             | u16             |
//! ```
//!
//! With UDP GSO and GRO, the kernels pass all fragments of a packet at once. The receiver builds a new IP header, so
//! the link's addresses are private to each node. The payload is authenticated later, as on any link.
//!
//! Each worker has its own socket, and all of them share one port. The upper six bits of the packet number identify a
//! *stream*, which is the sending worker, and the receiving kernel chooses a socket by them. Every stream is valid on
//! every socket, so a release that has only one socket and counts through all packet numbers interoperates.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};

use arrayvec::ArrayVec;
use engine::wire::ethernet::{self, Mac};
use engine::wire::{ipv4, ipv6, udp};
use nix::sys::socket::{setsockopt, sockopt};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg_addr};
use socket2::{Domain, Socket, Type};

use super::{BURST, Frame, Offloads};
use crate::counters::Counters;

pub const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
/// The outer UDP checksum replaces the inner ones.
pub const OFFLOADS: Offloads =
    Offloads { tx_ipv4_checksum: true, tx_tcp_checksum: true, tso: true, ipv4_only: false };

const VERSION: u8 = 1;
const HEADER_LEN: usize = 10;
const INNER_HEADERS_LEN: usize = ethernet::HEADER_LEN + ipv4::HEADER_LEN;
/// Overlay networks often drop datagrams above the minimum MTU of IPv6 silently, although the heartbeats arrive.
const DATAGRAM_LEN: usize = 1280 - ipv6::HEADER_LEN - udp::HEADER_LEN;
const FRAGMENT_LEN: usize = DATAGRAM_LEN - HEADER_LEN;
/// A receiver accepts fragments of this length or more, so a packet has at most 64.
const MIN_FRAGMENT_LEN: usize = 1024;
const MAX_FRAGMENTS: usize = 64;
const MAX_UDP_PAYLOAD: usize = 65_507;
/// Limits on the work of one burst.
const BURST_FRAGMENTS: usize = 4 * MAX_FRAGMENTS;
const BURST_BYTES: usize = 120 << 10;
const DEFAULT_HOP_LIMIT: u32 = 64;
const STREAMS: u16 = 64;
const NUMBERS_PER_STREAM: u16 = 1024;
/// The number of a peer's streams whose fragments can be interleaved on one socket without a loss.
const PARTIALS_PER_PEER: usize = 4;

/// Opens one socket per worker on `address`.
///
/// # Errors
/// Fails if the host does not have the address, or if another program uses the port.
pub fn bind(address: SocketAddr, workers: u16) -> io::Result<Vec<UdpSocket>> {
    let open = |worker| {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        socket.set_reuse_port(workers > 1)?;
        socket.bind(&address.into())?;
        socket.set_nonblocking(true)?;
        // GRO would merge the fragments of different streams, unless their hop limits differ.
        let stream = u32::from(worker % STREAMS);
        match address {
            _ if stream == 0 => {}
            SocketAddr::V4(_) => socket.set_ttl_v4(DEFAULT_HOP_LIMIT + stream)?,
            SocketAddr::V6(_) => socket.set_unicast_hops_v6(DEFAULT_HOP_LIMIT + stream)?,
        }
        Ok(socket.into())
    };
    let sockets: Vec<UdpSocket> = (0..workers).map(open).collect::<io::Result<_>>()?;
    if workers > 1 {
        steer_by_stream(&sockets[0], workers)?;
    }
    Ok(sockets)
}

/// Makes the kernel pass a datagram to the socket whose position in its group is the stream modulo `sockets`.
fn steer_by_stream(socket: &UdpSocket, sockets: u16) -> io::Result<()> {
    use libc::{BPF_A, BPF_ABS, BPF_ALU, BPF_DIV, BPF_H, BPF_K, BPF_LD, BPF_MOD, BPF_RET};
    let mut program = [
        (BPF_LD | BPF_H | BPF_ABS, 2),
        (BPF_ALU | BPF_DIV | BPF_K, NUMBERS_PER_STREAM),
        (BPF_ALU | BPF_MOD | BPF_K, sockets),
        (BPF_RET | BPF_A, 0),
    ]
    .map(|(code, k)| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k: k.into() });
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    Ok(setsockopt(socket, sockopt::AttachReusePortCbpf, &program)?)
}

#[derive(Debug)]
pub struct Tunnel<F> {
    socket: UdpSocket,
    own: Ipv4Addr,
    peers: Vec<Peer<F>>,
    /// This is 1 if the path does not support UDP GSO.
    fragments_per_call: usize,
    /// The number of the last packet sent.
    sent: u16,
    buffer: Box<[u8]>,
    /// The fragments in `buffer` that have not been processed, and the index of their sender.
    unread: (Range<usize>, usize),
    invalid: u64,
    refused: u64,
}

#[derive(Debug)]
struct Peer<F> {
    inner: Ipv4Addr,
    outer: SocketAddr,
    /// The incomplete packets, oldest first, and at most one per stream.
    partials: ArrayVec<Partial<F>, PARTIALS_PER_PEER>,
}

#[derive(Debug)]
struct Partial<F> {
    packet_number: u16,
    packet_len: u16,
    frame: F,
    /// One bit for each received fragment.
    received: u64,
    missing_bytes: usize,
}

impl<F: Frame> Tunnel<F> {
    /// Creates a worker's tunnel on its [socket](bind). Each peer has an address on the link, and that of its socket.
    pub fn new(
        worker: u16,
        socket: UdpSocket,
        own: Ipv4Addr,
        peers: impl IntoIterator<Item = (Ipv4Addr, SocketAddr)>,
    ) -> Tunnel<F> {
        let _unsupported = setsockopt(&socket, sockopt::UdpGroSegment, &true);
        let mut tunnel = Tunnel {
            socket,
            own,
            peers: peers
                .into_iter()
                .map(|(inner, outer)| Peer { inner, outer, partials: ArrayVec::new() })
                .collect(),
            fragments_per_call: 1,
            sent: worker % STREAMS * NUMBERS_PER_STREAM,
            buffer: vec![0; 1 << 16].into(),
            unread: (0..0, 0),
            invalid: 0,
            refused: 0,
        };
        tunnel.set_gso(true);
        tunnel
    }

    /// Replaces the IP addresses of the peers' sockets.
    pub fn set_peers(&mut self, hosts: &[IpAddr]) {
        self.peers.iter_mut().zip(hosts).for_each(|(peer, host)| peer.outer.set_ip(*host));
    }

    pub fn add_drops(&self, counters: &mut Counters) {
        counters.drop_session_datagram += self.invalid;
        counters.drop_nic_refused += self.refused;
    }

    /// Returns the socket, unless fragments are pending that it would not signal.
    #[must_use]
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.unread.0.is_empty().then(|| self.socket.as_fd())
    }

    /// Sends all frames. One that the kernel refuses is lost, so that an unreachable peer cannot block the others.
    pub fn transmit(&mut self, burst: &mut ArrayVec<F, BURST>) {
        for frame in burst.drain(..) {
            let mut result = self.send(frame.bytes());
            // GSO needs checksum offload, and datagrams that fit the path's MTU.
            if self.fragments_per_call > 1
                && matches!(result, Err(Errno::IO | Errno::INVAL | Errno::MSGSIZE))
            {
                self.set_gso(false);
                result = self.send(frame.bytes());
                // A blackhole route causes the same error.
                if result.is_err() {
                    self.set_gso(true);
                }
            }
            self.refused += u64::from(result.is_err());
        }
    }

    fn set_gso(&mut self, is_wanted: bool) {
        let size = if is_wanted { DATAGRAM_LEN as i32 } else { 0 };
        let has_gso = setsockopt(&self.socket, sockopt::UdpGsoSegment, &size).is_ok() && is_wanted;
        self.fragments_per_call = if has_gso { MAX_UDP_PAYLOAD / DATAGRAM_LEN } else { 1 };
    }

    fn send(&mut self, frame: &[u8]) -> Result<(), Errno> {
        let (headers, payload) = frame.split_at_checked(INNER_HEADERS_LEN).ok_or(Errno::PROTO)?;
        let ip = &headers[ethernet::HEADER_LEN..];
        let (protocol, destination) = (ip[9], &ip[16..]);
        let peer = self.peers.iter().find(|peer| peer.inner.octets() == destination);
        let to = peer.ok_or(Errno::HOSTUNREACH)?.outer;
        self.sent = self.sent / NUMBERS_PER_STREAM * NUMBERS_PER_STREAM
            + self.sent.wrapping_add(1) % NUMBERS_PER_STREAM;
        let mut fragments = ArrayVec::<_, MAX_FRAGMENTS>::new();
        for (index, bytes) in payload.chunks(FRAGMENT_LEN).enumerate() {
            let (kind, offset) = (u16::from_be_bytes([VERSION, protocol]), index * FRAGMENT_LEN);
            let header = [kind, self.sent, payload.len() as u16, offset as u16, bytes.len() as u16];
            fragments.push((header.map(u16::to_be_bytes), bytes));
        }
        for call in fragments.chunks(self.fragments_per_call) {
            let parts = call.iter().flat_map(|(header, bytes)| [header.as_flattened(), bytes]);
            let parts: ArrayVec<_, { 2 * MAX_FRAGMENTS }> = parts.map(IoSlice::new).collect();
            sendmsg_addr(
                &self.socket,
                &to,
                &parts,
                &mut SendAncillaryBuffer::default(),
                SendFlags::empty(),
            )?;
        }
        Ok(())
    }

    /// Receives a burst. `allocate` returns an empty frame with space for the given number of bytes.
    pub fn receive(
        &mut self,
        into: &mut ArrayVec<F, BURST>,
        mut allocate: impl FnMut(usize) -> Option<F>,
    ) {
        let mut bytes = 0;
        for _ in 0..BURST_FRAGMENTS {
            if into.is_full()
                || self.unread.0.is_empty() && (bytes >= BURST_BYTES || self.read().is_err())
            {
                return;
            }
            match self.take_fragment(into, &mut allocate) {
                Some(len) => bytes += len,
                None => (self.unread.0, self.invalid) = (0..0, self.invalid + 1),
            }
        }
    }

    fn read(&mut self) -> io::Result<()> {
        let (len, from) = self.socket.recv_from(&mut self.buffer)?;
        let sender = self.peers.iter().position(|peer| peer.outer.ip() == from.ip());
        self.unread = sender.map_or((0..0, 0), |sender| (0..len, sender));
        Ok(())
    }

    /// Adds the next fragment to its packet, and returns its length. Returns `None` if it is unusable.
    fn take_fragment(
        &mut self,
        into: &mut ArrayVec<F, BURST>,
        allocate: impl FnOnce(usize) -> Option<F>,
    ) -> Option<usize> {
        let (unread, sender) = &mut self.unread;
        let (header, rest) = self.buffer[unread.clone()].split_first_chunk::<HEADER_LEN>()?;
        let field_at = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
        let packet_number = field_at(2);
        let packet_len = field_at(4);
        let offset = usize::from(field_at(6));
        let fragment_len = usize::from(field_at(8));

        // An ICMP reply could echo bytes that overlapping fragments have left unwritten.
        let [VERSION, protocol @ (ipv4::PROTOCOL_TCP | ipv4::PROTOCOL_UDP), ..] = *header else {
            return None;
        };
        let frame_len = packet_len.checked_add(INNER_HEADERS_LEN as u16)?;
        let bytes = rest.get(..fragment_len)?;
        unread.start += HEADER_LEN + fragment_len;

        let peer = &mut self.peers[*sender];
        let mut partial = match peer.take_partial(packet_number, packet_len) {
            Some(partial) => partial,
            None => {
                let mut frame = allocate(frame_len.into())?;
                let ip =
                    ipv4::Header { source: peer.inner, destination: self.own, protocol, ttl: 1 };
                write_inner_headers(frame.grow(frame_len.into())?, ip, packet_len);
                let missing_bytes = packet_len.into();
                Partial { packet_number, packet_len, frame, received: 0, missing_bytes }
            }
        };
        partial.add_fragment(offset, bytes)?;

        if partial.missing_bytes == 0 {
            into.push(partial.frame);
        } else {
            if peer.partials.is_full() {
                peer.partials.remove(0);
            }
            peer.partials.push(partial);
        }
        Some(fragment_len)
    }
}

impl<F> Peer<F> {
    /// Removes and returns an incomplete packet. Any other packet of the same stream is dropped.
    #[inline(always)]
    fn take_partial(&mut self, packet_number: u16, packet_len: u16) -> Option<Partial<F>> {
        let stream = packet_number / NUMBERS_PER_STREAM;
        let is_in_stream =
            |partial: &Partial<F>| partial.packet_number / NUMBERS_PER_STREAM == stream;
        let index = self.partials.iter().position(is_in_stream)?;

        let partial = self.partials.remove(index);
        let is_same = partial.packet_number == packet_number && partial.packet_len == packet_len;
        is_same.then_some(partial)
    }
}

impl<F: Frame> Partial<F> {
    /// Stores a fragment, unless it is a duplicate. Returns `None` if it does not fit the packet.
    #[inline(always)]
    fn add_fragment(&mut self, offset: usize, bytes: &[u8]) -> Option<()> {
        let bit = 1 << (offset / MIN_FRAGMENT_LEN);
        if self.received & bit == 0 {
            let payload = &mut self.frame.bytes_mut()[INNER_HEADERS_LEN..];
            payload.get_mut(offset..offset + bytes.len())?.copy_from_slice(bytes);
            self.received |= bit;
            self.missing_bytes = self.missing_bytes.checked_sub(bytes.len())?;
        }
        Some(())
    }
}

/// Writes the Ethernet and IP headers, which the tunnel does not carry.
#[inline(always)]
fn write_inner_headers(frame: &mut [u8], ip: ipv4::Header, payload_len: u16) {
    let link =
        ethernet::Header { destination: MAC, source: MAC, ethertype: ethernet::ETHERTYPE_IPV4 };
    frame[..ethernet::HEADER_LEN].copy_from_slice(&link.to_bytes());
    frame[ethernet::HEADER_LEN..INNER_HEADERS_LEN].copy_from_slice(&ip.to_bytes(payload_len));
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::nic::memory::MemoryFrame;

    const OWN: Ipv4Addr = Ipv4Addr::new(241, 0, 0, 1);
    const PEER: Ipv4Addr = Ipv4Addr::new(241, 0, 0, 2);

    /// Returns a tunnel that is its own peer.
    fn looped() -> Tunnel<MemoryFrame> {
        let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
        let address = socket.local_addr().unwrap();
        Tunnel::new(0, socket, OWN, [(PEER, address)])
    }

    fn send(tunnel: &mut Tunnel<MemoryFrame>, payload: &[u8]) {
        let ip = ipv4::Header { source: OWN, destination: PEER, protocol: 17, ttl: 1 };
        tunnel.send(&[&[0; 14], &ip.to_bytes(payload.len() as u16)[..], payload].concat()).unwrap();
    }

    fn next_payload(tunnel: &mut Tunnel<MemoryFrame>) -> Vec<u8> {
        let (mut frames, deadline) = (ArrayVec::new(), Instant::now() + Duration::from_secs(10));
        while frames.is_empty() && Instant::now() < deadline {
            tunnel.receive(&mut frames, |len| Some(MemoryFrame::new(Vec::new(), len, ())));
        }
        let ip =
            ipv4::Packet::parse(&frames[0].bytes[14..], engine::wire::Checksums::Verify).unwrap();
        assert_eq!((ip.header.source, ip.header.destination, frames.len()), (PEER, OWN, 1));
        ip.payload.to_vec()
    }

    #[test]
    fn error_that_gso_has_not_caused_leaves_it_on() {
        let mut tunnel = looped();
        // Like a blackhole route, this port makes the kernel return EINVAL.
        tunnel.peers[0].outer.set_port(0);
        let ip = ipv4::Header { source: OWN, destination: PEER, protocol: 17, ttl: 1 };
        let frame = MemoryFrame::new([&[0; 14], &ip.to_bytes(1)[..], &[0]].concat(), 64, ());
        tunnel.transmit(&mut [frame].into_iter().collect());
        assert!(tunnel.refused == 1 && tunnel.fragments_per_call > 1);
    }

    #[test]
    fn packets_of_any_length_arrive_unchanged() {
        let mut tunnel = looped();
        for len in [1, 1221, 1222, 1223, 2444, 65_400] {
            let payload: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            send(&mut tunnel, &payload);
            assert_eq!(next_payload(&mut tunnel), payload);
        }
    }

    #[test]
    fn each_worker_receives_its_own_stream() {
        let address = looped().socket.local_addr().unwrap();
        let tunnel = |(worker, socket)| Tunnel::new(worker, socket, OWN, [(PEER, address)]);
        let mut tunnels = Vec::from_iter((0..).zip(bind(address, 3).unwrap()).map(tunnel));
        for _ in 0..2 * NUMBERS_PER_STREAM {
            for (worker, tunnel) in (0..).zip(&mut tunnels) {
                send(tunnel, &[worker; 3000]);
                assert_eq!(next_payload(tunnel), [worker; 3000]);
            }
        }
    }

    #[test]
    fn interleaved_streams_are_reassembled() {
        let mut tunnel = looped();
        for (stream, offset) in [(1, 0), (2, 0), (1, 1024), (2, 1024)] {
            let header =
                [0x111, stream * NUMBERS_PER_STREAM, 2048, offset, 1024].map(u16::to_be_bytes);
            let datagram = [header.as_flattened(), &[stream as u8; 1024]].concat();
            tunnel.socket.send_to(&datagram, tunnel.peers[0].outer).unwrap();
            if offset > 0 {
                assert_eq!(next_payload(&mut tunnel), [stream as u8; 2048]);
            }
        }
    }

    #[test]
    fn reordered_and_duplicated_fragments_are_reassembled_and_invalid_ones_counted() {
        let mut tunnel = looped();
        let send = |header: [u16; 5], bytes: &[u8]| {
            let datagram = [header.map(u16::to_be_bytes).as_flattened(), bytes].concat();
            tunnel.socket.send_to(&datagram, tunnel.peers[0].outer).unwrap();
        };
        let invalid = [
            [0x211, 1, 1, 0, 1],
            [0x101, 1, 1, 0, 1],
            [0x111, 1, 2, 0, 2],
            [0x111, 1, 1, 65_535, 1],
            [0x111, 1, 65_535, 0, 1],
        ];
        invalid.into_iter().for_each(|header| send(header, &[0]));
        for (offset, byte) in [(1024, 2), (1024, 2), (0, 1)] {
            send([0x111, 7, 2048, offset, 1024], &[byte; 1024]);
        }
        assert_eq!(next_payload(&mut tunnel), [[1; 1024], [2; 1024]].concat());
        assert_eq!(tunnel.invalid, invalid.len() as u64);
    }
}

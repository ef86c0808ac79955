//! Sends control messages and the log to peers, as UDP datagrams or as [bundles](crate::io::bundle).

use contract::{Path, PeerIndex};
use engine::addr::{Addr, Endpoint, Flow};
use engine::hash::port_for;
use engine::wire::ethernet::{self, Mac};
use engine::wire::segment::ip_header_len;
use engine::wire::{ipv4, ipv6, tcp, udp};
use replication::OutgoingFrame;

use super::Port;
use crate::counters::Counters;
use crate::io::frames::{fill_checksums, supports_tso};
use crate::io::{MAIN_WORKER, bundle, passing};
use crate::nic::{Frame, Nic};

/// On a link, a datagram's flow hash modulo this number is its channel. It exceeds every NIC's RSS table.
pub const LINK_HASH_MODULUS: u16 = 4096;
/// The lowest port that is not reserved for a well-known service (RFC 6335 6).
const MIN_SOURCE_PORT: u16 = 1024;
/// Maximum combined length of the Ethernet, IP and UDP headers of an outgoing datagram.
const MAX_DATAGRAM_HEADER_LEN: usize = ethernet::HEADER_LEN + ipv6::HEADER_LEN + udp::HEADER_LEN;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination {
    pub peer: PeerIndex,
    pub port: u16,
    /// The session channel, which determines the peer's receive queue.
    pub channel: u16,
}

impl Destination {
    pub fn control(peer: PeerIndex, port: u16) -> Destination {
        Destination { peer, port, channel: MAIN_WORKER }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UdpChecksum {
    Filled,
    /// The checksum is zero, meaning absent (RFC 768). Only for IPv4, and for payloads with their own checksum.
    Zero,
}

impl<N: Nic> Port<N> {
    /// Sends a control message. On a link, it overtakes the queued log.
    pub fn send_control(
        &mut self,
        now_us: u64,
        to: Destination,
        bytes: &[u8],
        counters: &mut Counters,
    ) {
        let (fill, queued) = (|frame: &mut N::Frame| frame.append(bytes), self.waiting());
        self.send_udp(now_us, to, UdpChecksum::Filled, bytes.len(), fill, counters);
        if self.local.path != Path::Lan && queued > 0 && self.waiting() > queued {
            self.expedite_newest();
        }
    }

    /// Sends a log datagram, which is assembled and sealed directly in the NIC's frame buffer. Returns `false` if it
    /// cannot be sent now.
    pub fn send_sealed(
        &mut self,
        now_us: u64,
        to: Destination,
        sending: OutgoingFrame<'_>,
        counters: &mut Counters,
    ) -> bool {
        let (is_bundle, len) = (sending.is_bundle(), sending.datagram_bytes());
        let fill = |frame: &mut N::Frame| frame.grow(len).map(|out| sending.write(out)).is_some();
        match is_bundle {
            true => self.send_bundle(now_us, to, fill, counters),
            // The authentication tag is stronger than the UDP checksum, so the checksum is omitted.
            false => self.send_udp(now_us, to, UdpChecksum::Zero, len, fill, counters),
        }
    }

    /// Passes a frame or samples to a peer. The datagram may exceed the MTU, because the link's tunnel fragments it.
    pub fn send_passed(
        &mut self,
        now_us: u64,
        peer: PeerIndex,
        key: &passing::Key,
        (kind, body): (passing::Kind, &[u8]),
        counters: &mut Counters,
    ) -> bool {
        let to = Destination { peer, port: passing::PORT, channel: MAIN_WORKER };
        let len = passing::HEADER_LEN + body.len();
        let fill =
            |frame: &mut N::Frame| frame.grow(len).map(|out| key.seal(kind, body, out)).is_some();
        self.send_udp(now_us, to, UdpChecksum::Zero, len, fill, counters)
    }

    /// Returns the maximum datagram payload for `peer`, in bytes. Both nodes compute the same value, because they use
    /// the same IP version with each other.
    pub fn max_datagram(&self, peer: PeerIndex) -> usize {
        usize::from(self.nic.mtu()).saturating_sub(self.ip_header_len(peer) + udp::HEADER_LEN)
    }

    /// Returns whether the NIC can segment bundles for `peer`.
    pub fn sends_bundles(&self, peer: PeerIndex) -> bool {
        let ip_len = self.ip_header_len(peer);
        supports_tso(self.nic.offloads().for_ip_header(ip_len), self.mss(ip_len))
    }

    fn ip_header_len(&self, peer: PeerIndex) -> usize {
        self.net.peers.get(peer.as_usize()).map_or(ipv6::HEADER_LEN, |peer| ip_header_len(*peer))
    }

    fn mss(&self, ip_len: usize) -> u16 {
        self.nic.mtu().saturating_sub((ip_len + tcp::HEADER_LEN) as u16)
    }

    /// Returns the endpoints for a destination. On a link, the source port makes the peer's NIC deliver the datagram to
    /// the worker that handles its channel.
    fn flow_to(&self, to: Destination) -> Option<Flow> {
        let remote = Endpoint::new(*self.net.peers.get(to.peer.as_usize())?, to.port);
        let own = self.net.own_address_for(remote.addr)?.address;
        let port = match self.local.path {
            Path::Lan => to.port,
            Path::Link(_) => steering_port(to.channel, own, remote),
        };
        Some(Flow { local: Endpoint::new(own, port), remote })
    }

    pub(super) fn send_bundle(
        &mut self,
        now_us: u64,
        to: Destination,
        fill: impl FnOnce(&mut N::Frame) -> bool,
        counters: &mut Counters,
    ) -> bool {
        let Some(flow) = self.flow_to(to) else { return false };
        let Some(mut frame) = self.nic.allocate_gso() else {
            counters.bundles_without_buffer += 1;
            return false;
        };
        let ip_len = ip_header_len(flow.local.addr);
        let header_len = ip_len + tcp::HEADER_LEN;
        if !frame.append(&self.ethernet_header(flow.local.addr))
            || frame.grow(header_len).is_none()
            || !fill(&mut frame)
        {
            counters.drop_too_long += 1;
            return false;
        }
        let (header, payload) = frame.bytes_mut()[ethernet::HEADER_LEN..].split_at_mut(header_len);
        let len = payload.len() as u16;
        self.bundles = self.bundles.wrapping_add(1);
        bundle::header(flow, self.bundles, len).emit(len, header);
        let offloads = self.nic.offloads().for_ip_header(ip_len);
        let mss = Some(self.mss(ip_len)).filter(|mss| len > *mss);
        if let Some(request) = fill_checksums(header, ip_len, &[payload], offloads, mss) {
            frame.request_tx_checksum(request);
        }
        self.send_ip(now_us, frame, flow.remote.addr, counters);
        true
    }

    /// Sends a datagram whose payload of at most `max_len` bytes is appended by `fill`. Returns `false` without sending
    /// if no frame is available, the payload does not fit, or the source or destination address is missing.
    fn send_udp(
        &mut self,
        now_us: u64,
        to: Destination,
        sum: UdpChecksum,
        max_len: usize,
        fill: impl FnOnce(&mut N::Frame) -> bool,
        counters: &mut Counters,
    ) -> bool {
        let Some(flow) = self.flow_to(to) else { return false };
        let frame = if max_len <= self.max_datagram(to.peer) {
            self.nic.allocate()
        } else if to.port == passing::PORT {
            self.nic.allocate_gso()
        } else {
            counters.drop_too_long += 1;
            return false;
        };
        let Some(mut frame) = frame else {
            counters.drop_no_frame += 1;
            return false;
        };
        let mut header = [0; MAX_DATAGRAM_HEADER_LEN];
        let header_len = ethernet::HEADER_LEN + ip_header_len(flow.local.addr) + udp::HEADER_LEN;
        let header = &mut header[..header_len];
        if !frame.append(header) || !fill(&mut frame) {
            counters.drop_too_long += 1;
            return false;
        }
        let (link, rest) = header.split_at_mut(ethernet::HEADER_LEN);
        link.copy_from_slice(&self.ethernet_header(flow.local.addr));
        emit_udp(flow, sum, &frame.bytes()[header_len..], rest);
        frame.bytes_mut()[..header_len].copy_from_slice(header);
        self.send_ip(now_us, frame, flow.remote.addr, counters);
        true
    }

    /// Returns the Ethernet header for a packet from `source`. The destination is filled in when it is sent.
    fn ethernet_header(&self, source: Addr) -> [u8; ethernet::HEADER_LEN] {
        let ethertype = match source.is_ipv4() {
            true => ethernet::ETHERTYPE_IPV4,
            false => ethernet::ETHERTYPE_IPV6,
        };
        let (destination, source) = (Mac::default(), self.local.mac);
        ethernet::Header { destination, source, ethertype }.to_bytes()
    }
}

/// Returns a source port for which the flow hash selects `channel`.
fn steering_port(channel: u16, own: Addr, remote: Endpoint) -> u16 {
    let port = port_for(channel, own, remote);
    if port >= MIN_SOURCE_PORT { port } else { port_for(channel + LINK_HASH_MODULUS, own, remote) }
}

fn emit_udp(Flow { local, remote }: Flow, sum: UdpChecksum, payload: &[u8], out: &mut [u8]) {
    let ports = (local.port, remote.port);
    match (local.addr.as_ipv4(), remote.addr.as_ipv4()) {
        (Some(source), Some(destination)) => {
            let (protocol, ttl) = (ipv4::PROTOCOL_UDP, ipv4::DEFAULT_TTL);
            let ip = ipv4::Header { source, destination, protocol, ttl };
            match sum {
                UdpChecksum::Filled => {
                    udp::emit(&ip, ports, &[payload], out);
                }
                UdpChecksum::Zero => emit_without_checksum(&ip, ports, payload.len(), out),
            }
        }
        // The UDP checksum is mandatory in IPv6 (RFC 8200 8.1).
        _ => {
            let ip = ipv6::Header {
                source: local.addr.octets().into(),
                destination: remote.addr.octets().into(),
                protocol: ipv6::PROTOCOL_UDP,
                hop_limit: ipv6::DEFAULT_HOP_LIMIT,
                traffic_class: 0,
                flow_label: 0,
            };
            udp::emit_ipv6(&ip, ports, &[payload], out);
        }
    }
}

fn emit_without_checksum(ip: &ipv4::Header, ports: (u16, u16), len: usize, out: &mut [u8]) {
    let udp_len = u16::try_from(udp::HEADER_LEN + len)
        .expect("the caller checked the length against the MTU");
    out[..ipv4::HEADER_LEN].copy_from_slice(&ip.to_bytes(udp_len));
    let udp = &mut out[ipv4::HEADER_LEN..];
    udp[0..2].copy_from_slice(&ports.0.to_be_bytes());
    udp[2..4].copy_from_slice(&ports.1.to_be_bytes());
    udp[4..6].copy_from_slice(&udp_len.to_be_bytes());
    udp[6..8].fill(0);
}

#[cfg(test)]
mod tests {
    use engine::hash::flow_hash;

    use super::*;

    #[test]
    fn source_port_steers_to_the_channel_and_is_unreserved() {
        for (own, peer) in [("10.78.0.1", "10.78.0.2"), ("fd78::2", "fd78::7:1")] {
            let (own, peer): (Addr, Addr) = (own.parse().unwrap(), peer.parse().unwrap());
            for channel in 0..1024 {
                let remote = Endpoint::new(peer, 7701 + channel);
                let local = Endpoint::new(own, steering_port(channel, own, remote));
                assert_eq!(flow_hash(&Flow { local, remote }) as u16 % LINK_HASH_MODULUS, channel);
                assert!(local.port >= MIN_SOURCE_PORT, "{local:?}");
            }
        }
    }
}

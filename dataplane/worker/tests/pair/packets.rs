//! Builds the frames and packets that the tests inject. Their default sender is the test host.

use std::net::{Ipv4Addr, Ipv6Addr};

use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::ethernet::{
    ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, HEADER_LEN, Header, Mac,
};
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len};
use engine::wire::tcp::{Flags, Options};
use engine::wire::{Checksums, arp, checksum, ipv4, ipv6};

use crate::world::{VIP, VIP_V6};

pub const TEST_HOST: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 77);
pub const TEST_HOST_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x77);
pub const TEST_HOST_MAC: Mac = Mac([2, 0, 0, 0, 7, 7]);
const ROUTER_MAC: Mac = Mac([2, 0, 0, 0, 8, 1]);

pub fn frame(destination: Mac, ethertype: u16, packet: &[u8]) -> Vec<u8> {
    let header = Header { destination, source: TEST_HOST_MAC, ethertype };
    [&header.to_bytes()[..], packet].concat()
}

/// Replaces the source address of a frame.
pub fn sent_from(mac: Mac, frame: &[u8]) -> Vec<u8> {
    [&frame[..6], &mac.0, &frame[12..]].concat()
}

pub fn arp_request(target: Ipv4Addr) -> Vec<u8> {
    arp_request_from(TEST_HOST_MAC, TEST_HOST, target)
}

pub fn arp_request_from(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    frame(Mac::BROADCAST, ETHERTYPE_ARP, &arp::Packet::request(mac, sender, target).to_bytes())
}

pub fn icmp_packet(source: Ipv4Addr, destination: Ipv4Addr, mut message: Vec<u8>) -> Vec<u8> {
    let sum = checksum::checksum(&message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let header = ipv4::Header { source, destination, protocol: ipv4::PROTOCOL_ICMP, ttl: 64 };
    [&header.to_bytes(message.len() as u16)[..], &message].concat()
}

pub fn echo_request(destination: Ipv4Addr) -> Vec<u8> {
    icmp_packet(TEST_HOST, destination, vec![8, 0, 0, 0, 0, 1, 0, 1])
}

pub fn icmpv6_frame(
    to: Mac,
    (source, destination): (Ipv6Addr, Ipv6Addr),
    hop_limit: u8,
    message: &[u8],
) -> Vec<u8> {
    let (protocol, len) = (ipv6::PROTOCOL_ICMPV6, message.len() as u16);
    let header =
        ipv6::Header { source, destination, protocol, hop_limit, traffic_class: 0, flow_label: 0 };
    let mut packet = [&header.to_bytes(len)[..], message].concat();
    packet[42..44].fill(0);
    let mut sum = checksum::pseudo_header_ipv6(packet[8..].first_chunk().unwrap(), protocol, len);
    sum.add(&packet[40..]);
    packet[42..44].copy_from_slice(&sum.checksum().to_be_bytes());
    frame(to, ETHERTYPE_IPV6, &packet)
}

/// Builds the ICMP "fragmentation needed" error that a router sends for an oversized frame from the VIP (RFC 1191 4).
pub fn fragmentation_needed(oversized: &[u8], mtu: usize) -> Vec<u8> {
    let (link, quoted) = Header::parse(oversized).unwrap();
    let message = [&[3, 4, 0, 0], &(mtu as u32).to_be_bytes(), &quoted[..28]].concat();
    let error = icmp_packet([10, 77, 0, 254].into(), VIP, message);
    sent_from(ROUTER_MAC, &frame(link.source, ETHERTYPE_IPV4, &error))
}

/// Builds an ICMPv6 "packet too big" error (RFC 4443 3.2), which quotes as much of the packet as fits in 1280 bytes.
pub fn packet_too_big(oversized: &[u8], mtu: usize) -> Vec<u8> {
    let (link, packet) = Header::parse(oversized).unwrap();
    let quoted = &packet[..packet.len().min(1232)];
    let message = [&[2, 0, 0, 0], &(mtu as u32).to_be_bytes(), quoted].concat();
    let addresses = ("fe80::254".parse().unwrap(), VIP_V6);
    sent_from(ROUTER_MAC, &icmpv6_frame(link.source, addresses, 64, &message))
}

/// Returns the flow from a port of the test host to a port of the VIP.
pub fn client_flow(from: u16, to: u16) -> Flow {
    Flow { local: Endpoint::new(TEST_HOST, from), remote: Endpoint::new(VIP, to) }
}

pub fn emit_segment(header: &SegmentHeader, payload: &[u8]) -> Vec<u8> {
    let mut bytes = [0; MAX_HEADER_LEN];
    let len = header.emit(payload.len() as u16, &mut bytes);
    checksum::finish_tcp(&mut bytes[..len], ip_header_len(header.flow.local.addr), &[payload]);
    [&bytes[..len], payload].concat()
}

/// Builds a segment from `flow.local` to `flow.remote`.
pub fn packet(
    flow: Flow,
    flags: Flags,
    (seq, ack): (SeqNumber, SeqNumber),
    data: &[u8],
) -> Vec<u8> {
    let header = SegmentHeader { flow, seq, ack, flags, window: 1000, options: Options::default() };
    emit_segment(&header, data)
}

pub fn syn(port: u16) -> Vec<u8> {
    syn_from(4000, port)
}

pub fn syn_from(from: u16, port: u16) -> Vec<u8> {
    packet(client_flow(from, port), Flags::SYN, (SeqNumber(1), SeqNumber(0)), &[])
}

/// Builds a segment of the connection that `syn(7)` opens.
pub fn client_segment(seq: u32, ack: SeqNumber, data: &[u8]) -> Vec<u8> {
    packet(client_flow(4000, 7), Flags::ACK, (SeqNumber(seq), ack), data)
}

/// Like `client_segment`, but with the given flags and without data.
pub fn segment_with_flags(flags: Flags, seq: u32, ack: SeqNumber) -> Vec<u8> {
    packet(client_flow(4000, 7), flags, (SeqNumber(seq), ack), &[])
}

/// Returns the valid TCP segments among `frames`.
pub fn tcp_segments(frames: &[Vec<u8>]) -> impl Iterator<Item = Segment<'_>> {
    frames.iter().filter_map(|frame| Segment::parse(&frame[HEADER_LEN..], Checksums::Verify).ok())
}

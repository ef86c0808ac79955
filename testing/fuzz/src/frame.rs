//! Fuzzes every wire format parser with arbitrary frames. The first byte selects whether lengths and checksums are
//! fixed first, since most mutations would otherwise fail those checks. Emitted packets must parse back unchanged, and
//! verifying checksums may only reject additional packets.

use engine::wire::icmp_error::{IcmpError, IcmpErrorKind};
use engine::wire::segment::{
    MAX_HEADER_LEN, RESET_LEN, Segment, SegmentHeader, ip_header_len, reset_for,
};
use engine::wire::{
    Checksums, Malformed, arp, checksum, ethernet, icmpv4, icmpv6, ipv4, ipv6, mld, ndp, udp,
};

use crate::packets;

pub fn run(input: &[u8]) {
    let Some((&mode, bytes)) = input.split_first() else { return };
    let mut frame = bytes.to_vec();
    if mode & 1 == 1 && frame.len() > ethernet::HEADER_LEN {
        packets::fix(&mut frame[ethernet::HEADER_LEN..]);
    }
    let Ok((header, packet)) = ethernet::Header::parse(&frame) else { return };
    assert_eq!(header.to_bytes(), frame[..ethernet::HEADER_LEN]);
    // Run every parser regardless of the EtherType, because dispatching on it is the worker's job.
    arp(packet);
    ipv4(packet);
    ipv6(packet);
    icmp(packet);
    icmp_error(packet);
}

fn arp(bytes: &[u8]) {
    if let Ok(packet) = arp::Packet::parse(bytes) {
        assert_eq!(packet.to_bytes(), bytes[..arp::PACKET_LEN]);
        let reply = packet.reply(packet.sender_mac);
        assert_eq!(arp::Packet::parse(&reply.to_bytes()), Ok(reply));
    }
}

fn ipv4(bytes: &[u8]) {
    let verified = ipv4::Packet::parse(bytes, Checksums::Verify);
    let trusted = ipv4::Packet::parse(bytes, Checksums::Trusted);
    assert_consistent(&verified, &trusted);
    let Ok(ip) = trusted else { return };
    assert!(ip.bytes.len() <= bytes.len() && ip.payload.len() + 20 <= ip.bytes.len());
    let as_udp = udp::Datagram::parse(&ip, Checksums::Trusted);
    assert_consistent(&udp::Datagram::parse(&ip, Checksums::Verify), &as_udp);
    as_udp.iter().for_each(|datagram| emit_udp(&ip.header, datagram));
    let segment = Segment::parse(bytes, Checksums::Trusted);
    assert_consistent(&Segment::parse(bytes, Checksums::Verify), &segment);
    segment.iter().for_each(tcp);
}

fn ipv6(bytes: &[u8]) {
    let Ok(ip) = ipv6::Packet::parse(bytes) else { return };
    assert!(ip.bytes.len() <= bytes.len() && ip.payload.len() + 40 <= ip.bytes.len());
    let as_udp = udp::Datagram::parse_ipv6(&ip, Checksums::Trusted);
    assert_consistent(&udp::Datagram::parse_ipv6(&ip, Checksums::Verify), &as_udp);
    let segment = Segment::parse(bytes, Checksums::Trusted);
    assert_consistent(&Segment::parse(bytes, Checksums::Verify), &segment);
    segment.iter().for_each(tcp);
    let message = ndp::Message::parse(&ip, Checksums::Trusted);
    assert_consistent(&ndp::Message::parse(&ip, Checksums::Verify), &message);
    message.iter().for_each(neighbor);
    assert_consistent(
        &mld::check_query(&ip, Checksums::Verify),
        &mld::check_query(&ip, Checksums::Trusted),
    );
}

/// Asserts that a neighbor discovery message round-trips.
fn neighbor(message: &ndp::Message) {
    let packet = match *message {
        ndp::Message::Solicitation(solicitation) if solicitation.source_mac.is_some() => {
            solicitation.to_bytes(ipv6::solicited_node(solicitation.target.into()))
        }
        ndp::Message::Advertisement(advert) if advert.target_mac.is_some() => {
            advert.to_bytes("fd77::9".parse().expect("the address literal is valid"))
        }
        _ => return,
    };
    let ip = ipv6::Packet::parse(&packet).expect("the emitted packet should parse");
    assert_eq!(ndp::Message::parse(&ip, Checksums::Verify), Ok(*message));
}

/// Asserts that checksum verification changes a result only by rejecting a bad checksum.
fn assert_consistent<T: PartialEq + std::fmt::Debug>(
    verified: &Result<T, Malformed>,
    trusted: &Result<T, Malformed>,
) {
    assert!(verified == trusted || *verified == Err(Malformed::Checksum));
}

fn emit_udp(ip: &ipv4::Header, datagram: &udp::Datagram<'_>) {
    let ports = (datagram.source_port, datagram.destination_port);
    let mut out = vec![0; ipv4::HEADER_LEN + udp::HEADER_LEN];
    if datagram.payload.len() > 1472 {
        return;
    }
    udp::emit(ip, ports, &[datagram.payload], &mut out);
    out.extend_from_slice(datagram.payload);
    let ip = ipv4::Packet::parse(&out, Checksums::Verify).expect("the emitted packet should parse");
    assert_eq!(udp::Datagram::parse(&ip, Checksums::Verify), Ok(*datagram));
}

fn tcp(segment: &Segment<'_>) {
    let options = segment.options.clone();
    let header = SegmentHeader {
        flow: engine::addr::Flow { local: segment.flow.remote, remote: segment.flow.local },
        seq: segment.seq,
        ack: segment.ack,
        flags: segment.flags,
        window: segment.window,
        options,
    };
    let mut out = [0; MAX_HEADER_LEN];
    let len = header.emit(0, &mut out);
    checksum::finish_tcp(&mut out[..len], ip_header_len(header.flow.local.addr), &[]);
    let reparsed =
        Segment::parse(&out[..len], Checksums::Verify).expect("the emitted segment should parse");
    assert_eq!((reparsed.flow, reparsed.hash), (segment.flow, segment.hash));
    assert_eq!(
        (reparsed.seq, reparsed.ack, reparsed.flags),
        (segment.seq, segment.ack, segment.flags)
    );
    let mut reset = [0; RESET_LEN];
    let len = reset_for(segment, &mut reset);
    assert_eq!(len == 0, segment.flags.rst(), "every segment except a RST should trigger a RST");
    if len > 0 {
        let reset =
            Segment::parse(&reset[..len], Checksums::Verify).expect("the emitted RST should parse");
        assert!(reset.flags.rst() && reset.flow.local == segment.flow.remote);
    }
}

/// Asserts that a packet parsed as an ICMP error really is one, and that it quotes a valid flow.
fn icmp_error(bytes: &[u8]) {
    let Ok(error) = IcmpError::parse(bytes) else { return };
    assert!(error.flow.local.addr.is_same_version(&error.flow.remote.addr));
    assert_eq!(error.flow.local.addr.is_ipv4(), bytes[0] >> 4 == 4);
    assert_ne!(error.kind, IcmpErrorKind::TooBig { mtu: 0 });
    let is_error = match bytes[0] >> 4 {
        4 => ipv4::Packet::parse(bytes, Checksums::Verify).map(|ip| icmpv4::is_error(ip.payload)),
        _ => ipv6::Packet::parse(bytes).map(|ip| icmpv6::is_error(ip.payload[0])),
    };
    assert_eq!(is_error, Ok(true));
    assert!(
        Segment::parse(bytes, Checksums::Trusted).is_err(),
        "an ICMP error must not also parse as a segment"
    );
}

fn icmp(bytes: &[u8]) {
    let mut packet = bytes.to_vec();
    match icmpv4::reply_in_place(&mut packet) {
        Ok(len) => {
            let reply = ipv4::Packet::parse(&packet[..len], Checksums::Verify);
            let reply = reply.expect("the emitted reply should parse");
            assert_eq!(checksum::checksum(reply.payload), 0);
            assert_eq!(icmpv4::reply_in_place(&mut packet), Err(Malformed::Protocol));
        }
        Err(_) => {
            assert_eq!(packet, bytes, "packets other than echo requests must not be modified")
        }
    }
    let mut packet = bytes.to_vec();
    match icmpv6::reply_in_place(&mut packet) {
        Ok(len) => {
            let reply =
                ipv6::Packet::parse(&packet[..len]).expect("the emitted reply should parse");
            assert!(icmpv6::message(&reply, Checksums::Verify).is_ok());
            assert_eq!(icmpv6::reply_in_place(&mut packet), Err(Malformed::Protocol));
        }
        Err(_) => {
            assert_eq!(packet, bytes, "packets other than echo requests must not be modified")
        }
    }
}

use etherparse::{PacketBuilder, TcpHeader};
use proptest::prelude::*;

use self::Family::{V4, V6};
use super::*;
use crate::addr::Addr;
use crate::wire::tcp::{Flags, Options, Timestamps};

const CLIENT: [u8; 4] = [192, 0, 2, 1];
const SERVER: [u8; 4] = [192, 0, 2, 2];
const CLIENT_V6: [u8; 16] = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 1).octets();
const SERVER_V6: [u8; 16] = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 2).octets();

#[derive(Clone, Copy, Debug)]
enum Family {
    V4,
    V6,
}

fn flow(family: Family) -> Flow {
    let [server, client] = match family {
        V4 => [SERVER, CLIENT].map(Addr::from_ipv4_octets),
        V6 => [SERVER_V6, CLIENT_V6].map(Addr::from_octets),
    };
    Flow { local: Endpoint::new(server, 80), remote: Endpoint::new(client, 40_000) }
}

/// Builds a packet from the client with etherparse.
fn packet(family: Family, payload: &[u8], edit: impl FnOnce(&mut TcpHeader)) -> Vec<u8> {
    let mut tcp = TcpHeader::new(40_000, 80, 1_000, 500);
    edit(&mut tcp);
    let mut bytes = Vec::new();
    let ip = match family {
        V4 => PacketBuilder::ipv4(CLIENT, SERVER, 64),
        V6 => PacketBuilder::ipv6(CLIENT_V6, SERVER_V6, 64),
    };
    ip.tcp_header(tcp).write(&mut bytes, payload).unwrap();
    bytes
}

fn parse(packet: &[u8]) -> Result<Segment<'_>, Malformed> {
    Segment::parse(packet, Checksums::Verify)
}

#[test]
fn parses_etherparse_packets() {
    for family in [V4, V6] {
        let bytes = packet(family, b"hello", |tcp| {
            (tcp.syn, tcp.fin, tcp.ack, tcp.acknowledgment_number) = (true, true, true, 77);
            tcp.set_options(&[etherparse::TcpOptionElement::Timestamp(5, 6)]).unwrap();
        });
        let padded = [&bytes[..], &[0; 9]].concat();
        let segment = parse(&padded).unwrap();
        assert_eq!(segment.flow, flow(family));
        assert_eq!(segment.hash, flow_hash(&segment.flow));
        assert_eq!((segment.seq.0, segment.ack.0, segment.window), (1_000, 77, 500));
        assert_eq!(segment.flags, Flags::SYN | Flags::FIN | Flags::ACK);
        assert_eq!(segment.options.timestamps, Some(Timestamps { value: 5, echo: 6 }));
        assert_eq!((segment.payload, segment.packet), (&b"hello"[..], &bytes[..]));
        assert_eq!(segment.len_seq(), 7);
    }
}

#[test]
fn flipped_bit_is_detected_unless_checksum_is_trusted() {
    for family in [V4, V6] {
        let valid = packet(family, b"odd", |_| {});
        // Skip the length and version fields, which cause different errors, and IPv6's traffic class, flow label and
        // hop limit, which may change in transit.
        for at in 8..valid.len() {
            let mut bytes = valid.clone();
            bytes[at] ^= 0x01;
            assert!(parse(&bytes).is_err(), "byte {at}");
        }
        let mut bytes = valid;
        *bytes.last_mut().unwrap() ^= 0x01;
        assert_eq!(parse(&bytes), Err(Malformed::Checksum));
        assert!(Segment::parse(&bytes, Checksums::Trusted).is_ok());
    }
}

#[test]
fn non_host_addresses_are_rejected() {
    let mapped = Ipv4Addr::from(CLIENT).to_ipv6_mapped().octets();
    let all_nodes = ipv6::ALL_NODES.octets();
    for (family, at, octets) in [
        (V4, 12, &[0; 4][..]),
        (V4, 12, &[255; 4]),
        (V4, 12, &[224, 0, 0, 1]),
        (V4, 16, &[239, 1, 1, 1]),
        (V4, 16, &[255; 4]),
        (V6, 8, &[0; 16]),
        (V6, 8, &all_nodes),
        (V6, 24, &all_nodes),
        (V6, 8, &mapped),
        (V6, 24, &mapped),
    ] {
        let mut bytes = packet(family, b"", |_| {});
        bytes[at..at + octets.len()].copy_from_slice(octets);
        let parsed = Segment::parse(&bytes, Checksums::Trusted);
        assert_eq!(parsed, Err(Malformed::Address), "{octets:?}");
    }
}

#[test]
fn other_protocols_and_short_headers_are_rejected() {
    let mut bytes = packet(V4, b"", |_| {});
    bytes[9] = 17;
    assert_eq!(Segment::parse(&bytes, Checksums::Trusted), Err(Malformed::Protocol));
    for (offset, expected) in [(4, Malformed::HeaderLength), (6, Malformed::HeaderLength)] {
        let mut bytes = packet(V4, b"", |_| {});
        bytes[32] = offset << 4;
        assert_eq!(Segment::parse(&bytes, Checksums::Trusted), Err(expected));
    }
}

proptest! {
    #[test]
    fn emitted_packets_agree_with_etherparse(
        seq: u32, ack: u32, window: u16, ts: Option<(u32, u32)>,
        parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..100), 0..4)
    ) {
        let payload = parts.concat();
        let timestamps = ts.map(|(value, echo)| Timestamps { value, echo });
        for family in [V4, V6] {
            let (flow, flags) = (flow(family), Flags::ACK | Flags::PSH);
            let options = Options { timestamps, ..Options::default() };
            let (seq, ack) = (SeqNumber(seq), SeqNumber(ack));
            let header = SegmentHeader { flow, seq, ack, flags, window, options };
            let mut bytes = [0xaa; MAX_HEADER_LEN];
            let len = header.emit(payload.len() as u16, &mut bytes);
            let ip_len = ip_header_len(flow.local.addr);
            // Checksum offload to a NIC must produce the same result.
            let mut offloaded = bytes[..len].to_vec();
            let pseudo = checksum::pseudo_header_sum(&offloaded, ip_len, payload.len() as u16);
            checksum::put_tcp_checksum(&mut offloaded, ip_len, pseudo);
            let by_nic = checksum::checksum(&[&offloaded[ip_len..], &payload].concat());
            let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
            checksum::finish_tcp(&mut bytes[..len], ip_len, &parts);
            let bytes = [&bytes[..len], &payload].concat();

            let (tcp, data) = TcpHeader::from_slice(&bytes[ip_len..]).unwrap();
            if let V4 = family {
                let (ip, _) = etherparse::Ipv4Header::from_slice(&bytes).unwrap();
                prop_assert_eq!(ip.calc_header_checksum(), ip.header_checksum);
                prop_assert_eq!((ip.source, ip.destination, ip.header_len()), (SERVER, CLIENT, ip_len));
                prop_assert_eq!(tcp.calc_checksum_ipv4(&ip, data).unwrap(), tcp.checksum);
            } else {
                let (ip, rest) = etherparse::Ipv6Header::from_slice(&bytes).unwrap();
                prop_assert_eq!((ip.source, ip.destination), (SERVER_V6, CLIENT_V6));
                prop_assert_eq!(usize::from(ip.payload_length), rest.len());
                prop_assert_eq!(ip.flow_label.value(), flow_label(&flow));
                prop_assert_eq!(tcp.calc_checksum_ipv6(&ip, data).unwrap(), tcp.checksum);
            }
            prop_assert_eq!((tcp.sequence_number, tcp.acknowledgment_number), (seq.0, ack.0));
            prop_assert_eq!(tcp.checksum, by_nic);
            prop_assert_eq!(data, &payload[..]);
            let parsed = parse(&bytes).unwrap();
            prop_assert_eq!((parsed.seq, parsed.payload), (header.seq, data));
            prop_assert_eq!(parsed.options, header.options);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(
        mut bytes in prop::collection::vec(any::<u8>(), 0..200), shape in any::<Option<u8>>()
    ) {
        // Purely random bytes would rarely get past the IP header.
        if let (Some(shape), true) = (shape, bytes.len() >= 40) {
            let len = bytes.len() as u8;
            bytes[..12].copy_from_slice(&[0x45, 0, 0, len, 0, 0, 0, 0, 64, 6, 0, 0]);
            (bytes[12], bytes[16], bytes[32]) = (10, 10, shape);
        }
        if let (Some(shape), true) = (shape, bytes.len() >= 80 && bytes[13] % 2 == 0) {
            let len = bytes.len() as u8 - 40;
            bytes[..9].copy_from_slice(&[0x60, 0, 0, 0, 0, len, 6, 64, 0xfd]);
            (bytes[24], bytes[52]) = (0xfd, shape);
        }
        if let Ok(segment) = Segment::parse(&bytes, Checksums::Trusted) {
            let mut out = [0; RESET_LEN];
            let len = reset_for(&segment, &mut out);
            prop_assert_eq!(len == 0, segment.flags.rst());
        }
    }
}

/// Returns the sequence number, acknowledgment number and flags of the RST for a packet.
fn reset(packet: &[u8]) -> Option<(u32, u32, Flags)> {
    let segment = parse(packet).unwrap();
    let mut out = [0xaa; RESET_LEN];
    let len = reset_for(&segment, &mut out);
    (len > 0).then(|| {
        let reset = parse(&out[..len]).unwrap();
        assert_eq!(len == RESET_LEN, !segment.flow.local.addr.is_ipv4());
        assert_eq!(reset.flow, Flow { local: segment.flow.remote, remote: segment.flow.local });
        (reset.seq.0, reset.ack.0, reset.flags)
    })
}

#[test]
fn resets_follow_rfc_9293_section_3_10_7_1() {
    for family in [V4, V6] {
        let acked =
            packet(family, b"data", |tcp| (tcp.ack, tcp.acknowledgment_number) = (true, 77));
        assert_eq!(reset(&acked), Some((77, 0, Flags::RST)));
        let syn = packet(family, b"", |tcp| tcp.syn = true);
        assert_eq!(reset(&syn), Some((0, 1_001, Flags::RST | Flags::ACK)));
        let data = packet(family, b"data", |tcp| tcp.fin = true);
        assert_eq!(reset(&data), Some((0, 1_005, Flags::RST | Flags::ACK)));
        assert_eq!(reset(&packet(family, b"", |tcp| tcp.rst = true)), None);
    }
}

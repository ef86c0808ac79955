use proptest::prelude::*;

use super::*;
use crate::digest::Digest;
use crate::hash::flow_hash;
use crate::wire::Checksums;
use crate::wire::checksum::{finish_ipv4, finish_tcp, pseudo_header_sum, put_tcp_checksum};
use crate::wire::edit;
use crate::wire::segment::{Segment, SegmentHeader, allow_marks, ip_header_len, set_ttl_and_dscp};
use crate::wire::tcp::Options;

/// Generates arbitrary header fields, and whether the packet is ECN-capable.
fn fields() -> impl Strategy<Value = (Fields, bool)> {
    let numbers: [BoxedStrategy<u32>; 4] = std::array::from_fn(|_| any::<u32>().boxed());
    (numbers, any::<u16>(), any::<bool>(), any::<u8>(), 0u8..64, any::<bool>()).prop_map(
        |([seq, ack, value, echo], window, push, ttl, dscp, ecn_capable)| {
            let flags = if push { Flags::ACK | Flags::PSH } else { Flags::ACK };
            let traffic_class = dscp << 2 | if ecn_capable { 0b10 } else { 0 };
            let timestamps = Timestamps { value, echo };
            let (seq, ack) = (SeqNumber(seq), SeqNumber(ack));
            let fields =
                Fields { seq, ack, flags, window, timestamps, payload_len: 0, ttl, traffic_class };
            (fields, ecn_capable)
        },
    )
}

fn flow(ipv4: bool) -> impl Strategy<Value = Flow> {
    let endpoint = move || {
        (any::<[u8; 16]>(), any::<u16>()).prop_map(move |(mut octets, port)| {
            octets[0] = 0x20;
            let [a, b, c, d, ..] = octets;
            let v4 = Addr::from_ipv4_octets([a, b, c, d]);
            Endpoint::new(if ipv4 { v4 } else { Addr::from_octets(octets) }, port)
        })
    };
    (endpoint(), endpoint()).prop_map(|(local, remote)| Flow { local, remote })
}

/// Builds the same header with the general path, with zeroed checksums.
fn general(flow: Flow, fields: &Fields, ecn_capable: bool, has_timestamps: bool) -> Vec<u8> {
    let Fields { seq, ack, flags, window, timestamps, payload_len, ttl, traffic_class } = *fields;
    let timestamps = has_timestamps.then_some(timestamps);
    let options = Options { timestamps, ..Options::default() };
    let mut bytes = vec![0; crate::wire::segment::MAX_HEADER_LEN];
    let header = SegmentHeader { flow, seq, ack, flags, window, options };
    let len = header.emit(payload_len, &mut bytes);
    if ecn_capable {
        allow_marks(&mut bytes);
    }
    set_ttl_and_dscp(&mut bytes, ttl, traffic_class >> 2);
    bytes.truncate(len);
    bytes
}

fn check<const WORDS: usize>(
    flow: Flow,
    (fields, ecn_capable): (Fields, bool),
    payload: [&[u8]; 2],
    corrupt_at: usize,
) -> Result<(), TestCaseError> {
    let payload_len = (payload[0].len() + payload[1].len()) as u16;
    let fields = Fields { payload_len, ..fields };
    let has_timestamps = PlainHeader::<WORDS>::HAS_TIMESTAMPS;
    let written = |header: PlainHeader<WORDS>| {
        let mut bytes = vec![0; PlainHeader::<WORDS>::LEN];
        header.write(&mut bytes);
        bytes
    };
    let header = PlainHeader::<WORDS>::new(&flow, &fields);
    let mut expected = general(flow, &fields, ecn_capable, has_timestamps);
    prop_assert_eq!(&written(header), &expected);
    let mut by_words = Digest::default();
    let mut by_bytes = Digest::default();
    by_words.fold_words(header.words());
    by_bytes.fold_bytes(&expected);
    prop_assert_eq!(by_words, by_bytes);

    let header = header.identified();
    edit::identify(&mut expected, ip_header_len(flow.local.addr));
    prop_assert_eq!(&written(header), &expected);
    let ip_len = ip_header_len(flow.local.addr);
    let mut for_nic = expected.clone();
    let sum = pseudo_header_sum(&for_nic, ip_len, payload_len);
    put_tcp_checksum(&mut for_nic, ip_len, sum);
    prop_assert_eq!(&written(header.with_pseudo_sum(payload_len)), &for_nic);
    if flow.local.addr.is_ipv4() {
        finish_ipv4(&mut for_nic[..ip_len]);
    }
    let both = header.with_pseudo_sum(payload_len).with_ip_checksum();
    prop_assert_eq!(&written(both), &for_nic);

    finish_tcp(&mut expected, ip_len, &payload);
    prop_assert_eq!(&written(header.with_checksums(&payload)), &expected);
    read(
        flow,
        &fields,
        has_timestamps,
        &[&expected[..], payload[0], payload[1]].concat(),
        corrupt_at,
    )
}

/// Checks that the packet parses to the written fields, and that a flipped bit is detected.
fn read(
    flow: Flow,
    fields: &Fields,
    has_timestamps: bool,
    packet: &[u8],
    corrupt_at: usize,
) -> Result<(), TestCaseError> {
    let plain = Plain::read(packet).expect("packet is a common-case segment");
    let reversed = Flow { local: flow.remote, remote: flow.local };
    prop_assert!(plain.is_sound() && plain.is_of(&reversed));
    prop_assert_eq!(plain.is_of(&flow), flow == reversed);
    prop_assert_eq!((plain.flow(), plain.hash()), (reversed, flow_hash(&flow)));
    prop_assert_eq!((plain.seq(), plain.ack()), (fields.seq, fields.ack));
    prop_assert_eq!(plain.window(), fields.window);
    prop_assert_eq!(plain.timestamps(), has_timestamps.then_some(fields.timestamps));
    if let Ok(segment) = Segment::parse(packet, Checksums::Verify) {
        prop_assert_eq!(plain.segment(), segment);
    }
    let mut packet = packet.to_vec();
    let at = corrupt_at % packet.len();
    packet[at] ^= 0x10;
    let valid = Plain::read(&packet).is_some_and(|plain| plain.is_sound());
    // No checksum covers the first word of an IPv6 header or its hop limit.
    prop_assert!(!valid || !flow.local.addr.is_ipv4() && matches!(at, 0..4 | 7));
    Ok(())
}

proptest! {
    #[test]
    fn ipv4_common_case_matches_general_path(
        flow in flow(true), generated in fields(), corrupt_at: usize,
        data in prop::collection::vec(any::<u8>(), 0..700), split: usize,
    ) {
        let (first, second) = data.split_at(split % (data.len() + 1));
        check::<{ header_words(true, true) }>(flow, generated, [first, second], corrupt_at)?;
        check::<{ header_words(true, false) }>(flow, generated, [first, second], corrupt_at)?;
    }

    #[test]
    fn ipv6_common_case_matches_general_path(
        flow in flow(false), generated in fields(), corrupt_at: usize,
        data in prop::collection::vec(any::<u8>(), 0..700), split: usize,
    ) {
        let (first, second) = data.split_at(split % (data.len() + 1));
        check::<{ header_words(false, true) }>(flow, generated, [first, second], corrupt_at)?;
        check::<{ header_words(false, false) }>(flow, generated, [first, second], corrupt_at)?;
    }

    /// Any packet that the common-case parser accepts must parse as the same ordinary segment on
    /// the general path.
    #[test]
    fn common_case_parser_accepts_only_ordinary_segments(
        flow in flow(true), generated in fields(), changes in prop::collection::vec((0usize..72, any::<u8>()), 1..4),
    ) {
        let mut packet = general(flow, &Fields { payload_len: 20, ..generated.0 }, generated.1, true);
        packet.extend([7; 20]);
        changes.iter().for_each(|(at, byte)| packet[*at] = *byte);
        if let (Some(plain), Ok(segment)) =
            (Plain::read(&packet), Segment::parse(&packet, Checksums::Trusted))
        {
            prop_assert_eq!(segment.flags.without(Flags::PSH | Flags::FIN), Flags::ACK);
            prop_assert_eq!(plain.fin(), segment.flags.fin());
            prop_assert_eq!(plain.segment(), segment);
        }
    }
}

#[test]
fn ipv4_mapped_address_does_not_match_ipv4_flow() {
    let endpoint = |last, port| Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, last]), port);
    let flow = Flow { local: endpoint(1, 7), remote: endpoint(2, 4000) };
    let mut packet = vec![0; 60];
    packet[0] = 0x60;
    packet[4..8].copy_from_slice(&[0, 20, ipv6::PROTOCOL_TCP, 64]);
    packet[8..24].copy_from_slice(&flow.remote.addr.octets());
    packet[24..40].copy_from_slice(&flow.local.addr.octets());
    packet[40..44].copy_from_slice(&[4000u16.to_be_bytes(), 7u16.to_be_bytes()].concat());
    packet[52..54].copy_from_slice(&[0x50, Flags::ACK.0]);
    let plain = Plain::read(&packet).unwrap();
    assert_eq!(plain.flow(), flow);
    assert!(!plain.is_of(&flow));
}

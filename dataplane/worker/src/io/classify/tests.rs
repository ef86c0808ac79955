use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::segment::{MAX_HEADER_LEN, SegmentHeader, ip_header_len};
use engine::wire::{checksum, tcp};
use proptest::prelude::*;

use super::*;

const NODE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const OTHER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 3);
const PEER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 9);
const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
const VMAC: Mac = Mac([2, 0, 0, 0, 0, 0x64]);
const CLIENT_MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 9);
const NODE_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 1);
const VIP_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x64);

fn local(path: Path) -> Local {
    let vips = if path == Path::Lan {
        [Addr::from(VIP), Addr::from(VIP_V6)].into_iter().collect()
    } else {
        ArrayVec::new()
    };
    let link_local = ipv6::link_local(MAC);
    let own = [NODE.into(), NODE_V6.into(), link_local.into()].into_iter().collect();
    let (link_local, peers) =
        (Some(link_local), [OTHER, PEER].map(Addr::from).into_iter().collect());
    Local {
        path,
        mac: MAC,
        vmac: VMAC,
        layout: crate::Layout { groups: 1, split: crate::Split::Hash, shards: 1 },
        own,
        link_local,
        peers,
        vips,
        control_port: 7400,
    }
}

fn frame(destination: Mac, ethertype: u16, packet: &[u8]) -> Vec<u8> {
    let header = ethernet::Header { destination, source: CLIENT_MAC, ethertype };
    [&header.to_bytes()[..], packet].concat()
}

fn segment(source: impl Into<Addr>, destination: impl Into<Addr>) -> Vec<u8> {
    let flow = Flow { local: Endpoint::new(source, 40_000), remote: Endpoint::new(destination, 7) };
    let header = SegmentHeader {
        flow,
        seq: SeqNumber(1),
        ack: SeqNumber(0),
        flags: tcp::Flags::SYN,
        window: 1000,
        options: tcp::Options::default(),
    };
    let mut packet = vec![0; MAX_HEADER_LEN];
    let len = header.emit(0, &mut packet);
    packet.truncate(len);
    checksum::finish_tcp(&mut packet, ip_header_len(flow.local.addr), &[]);
    packet
}

fn datagram(source: Ipv4Addr, port: u16) -> Vec<u8> {
    let ip = ipv4::Header {
        source,
        destination: NODE,
        protocol: ipv4::PROTOCOL_UDP,
        ttl: ipv4::DEFAULT_TTL,
    };
    let mut packet = vec![0; 28];
    udp::emit(&ip, (7400, port), &[b"hello"], &mut packet);
    packet.extend_from_slice(b"hello");
    packet
}

fn classify_lan(bytes: &[u8]) -> Class {
    classify(bytes, RxChecksum::Unknown, &local(Path::Lan))
}

#[test]
fn segment_range_excludes_ethernet_padding() {
    let packet = segment(CLIENT, VIP);
    let mut bytes = frame(VMAC, ethernet::ETHERTYPE_IPV4, &packet);
    bytes.resize(60, 0xee);
    let Class::Segment { port: Some(port), packet: range, .. } = classify_lan(&bytes) else {
        panic!("{:?}", classify_lan(&bytes));
    };
    assert_eq!((port, &bytes[range]), (7, &packet[..]));
}

#[test]
fn segment_for_the_node_is_accepted_only_on_the_lan() {
    for (ethertype, packet) in
        [(ethernet::ETHERTYPE_IPV4, segment(CLIENT, NODE)), (IPV6, segment(CLIENT_V6, NODE_V6))]
    {
        let bytes = frame(MAC, ethertype, &packet);
        let Class::ToNode { flow, packet: range } = classify_lan(&bytes) else {
            panic!("{:?}", classify_lan(&bytes));
        };
        assert_eq!((flow.local.port, &bytes[range]), (7, &packet[..]));
        let on_link =
            classify(&bytes, RxChecksum::Unknown, &local(Path::Link(contract::Link::First)));
        assert_eq!(on_link, Class::Drop(Drop::Protocol));
    }
}

#[test]
fn invalid_frames_are_dropped_with_the_right_reason() {
    let ipv4 = ethernet::ETHERTYPE_IPV4;
    let good = segment(CLIENT, VIP);
    let mut corrupted = good.clone();
    corrupted[25] ^= 1;
    let mut fragment = good.clone();
    fragment[6..8].copy_from_slice(&0x2000_u16.to_be_bytes());
    for (bytes, reason) in [
        (frame(Mac([2, 0, 0, 0, 0, 5]), ipv4, &good), Drop::NotForUs),
        (frame(Mac::BROADCAST, ipv4, &good), Drop::NotForUs),
        (frame(VMAC, ipv4, &segment(CLIENT, PEER)), Drop::NotForUs),
        (frame(VMAC, ipv4, &segment(VIP, VIP)), Drop::Martian),
        (frame(VMAC, ipv4, &segment(Ipv4Addr::BROADCAST, VIP)), Drop::Martian),
        (frame(VMAC, ipv4, &corrupted), Drop::Checksum),
        (frame(VMAC, ipv4, &fragment), Drop::Fragment),
        (frame(VMAC, ipv4, &good[..30]), Drop::Malformed),
        (frame(VMAC, 0x8100, &good), Drop::Vlan),
        (frame(VMAC, 0x88cc, &good), Drop::EtherType),
        (frame(VMAC, 0x86dd, &good), Drop::Malformed),
        (frame(MAC, ipv4, &datagram(CLIENT, 9)), Drop::UdpPort),
        (vec![0; 13], Drop::Malformed),
    ] {
        assert_eq!(classify_lan(&bytes), Class::Drop(reason), "{bytes:02x?}");
    }
}

#[test]
fn nic_checksum_status_is_used_when_available() {
    let mut packet = segment(CLIENT, VIP);
    packet[25] ^= 1;
    let bytes = frame(VMAC, ethernet::ETHERTYPE_IPV4, &packet);
    let trusted = classify(&bytes, RxChecksum::Good, &local(Path::Lan));
    assert!(matches!(trusted, Class::Segment { .. }));
    let refused = classify(&bytes, RxChecksum::Bad, &local(Path::Lan));
    assert_eq!(refused, Class::Drop(Drop::Checksum));
}

/// An 82599 virtual function flags datagrams without a checksum as bad, and the log is sent in such datagrams.
#[test]
fn zero_udp_checksum_is_accepted_despite_nic_status() {
    let mut packet = datagram(PEER, 7403);
    packet[26..28].fill(0);
    let bytes = frame(MAC, ethernet::ETHERTYPE_IPV4, &packet);
    let class = classify(&bytes, RxChecksum::Bad, &local(Path::Link(contract::Link::First)));
    assert!(matches!(class, Class::Session { .. }), "{class:?}");
}

#[test]
fn session_datagrams_are_accepted_only_from_link_peers() {
    let from = |source, path| {
        let bytes = frame(MAC, ethernet::ETHERTYPE_IPV4, &datagram(source, 7403));
        let class = classify(&bytes, RxChecksum::Unknown, &local(path));
        if let Class::Session { payload, .. } = &class {
            assert_eq!(&bytes[payload.clone()], b"hello");
        }
        class
    };
    for (peer, index) in [(OTHER, 0), (PEER, 1)] {
        let peer_is = |peer: PeerIndex| peer == PeerIndex(index);
        let class = from(peer, Path::Link(contract::Link::First));
        assert!(matches!(class, Class::Session { peer, channel: 2, .. } if peer_is(peer)));
    }
    assert_eq!(from(CLIENT, Path::Link(contract::Link::First)), Class::Drop(Drop::UdpPort));
    assert_eq!(from(PEER, Path::Lan), Class::Drop(Drop::UdpPort));
}

#[test]
fn arp_sender_may_differ_from_frame_source_unless_ours() {
    for mac in [CLIENT_MAC, Mac([0, 0, 0x5e, 0, 1, 10])] {
        let packet = arp::Packet::request(mac, CLIENT, VIP);
        let bytes = frame(Mac::BROADCAST, ethernet::ETHERTYPE_ARP, &packet.to_bytes());
        assert_eq!(classify_lan(&bytes), Class::Arp(packet));
    }
    let spoofed = arp::Packet::request(MAC, CLIENT, VIP);
    let bytes = frame(Mac::BROADCAST, ethernet::ETHERTYPE_ARP, &spoofed.to_bytes());
    assert_eq!(classify_lan(&bytes), Class::Drop(Drop::Malformed));
}

#[test]
fn vip_announcement_from_a_node_mac_is_accepted() {
    let packet = arp::Packet::announcement(VMAC, VIP);
    let bytes = frame(Mac::BROADCAST, ethernet::ETHERTYPE_ARP, &packet.to_bytes());
    assert_eq!(classify_lan(&bytes), Class::Arp(packet));
    let advert = |target, target_mac| {
        let (target_mac, solicited, replaces) = (Some(target_mac), false, true);
        let advert = ndp::Advertisement { target, target_mac, solicited, replaces };
        classify_lan(&frame(
            Mac::of_group(ipv6::ALL_NODES),
            IPV6,
            &advert.to_bytes(ipv6::ALL_NODES),
        ))
    };
    assert!(matches!(advert(VIP_V6, VMAC), Class::Neighbor { service: true, .. }));
    assert_eq!(advert(NODE_V6, VMAC), Class::Drop(Drop::Martian));
    let conflicting = advert(VIP_V6, CLIENT_MAC);
    assert!(
        matches!(conflicting, Class::Neighbor { service: true, .. }),
        "a conflicting advertisement must be passed on for reporting"
    );
}

#[test]
fn multicast_vmac_is_accepted() {
    let vmac = Mac([3, 0, 0, 0, 0, 0x64]);
    for (ethertype, packet) in
        [(ethernet::ETHERTYPE_IPV4, segment(CLIENT, VIP)), (IPV6, segment(CLIENT_V6, VIP_V6))]
    {
        let local = Local { vmac, ..local(Path::Lan) };
        let class = classify(&frame(vmac, ethertype, &packet), RxChecksum::Unknown, &local);
        assert!(matches!(class, Class::Segment { port: Some(7), .. }), "{class:?}");
        let other = Mac([3, 0, 0, 0, 0, 0x65]);
        let class = classify(&frame(other, ethertype, &packet), RxChecksum::Unknown, &local);
        assert_eq!(class, Class::Drop(Drop::NotForUs));
    }
}

const IPV6: u16 = ethernet::ETHERTYPE_IPV6;

#[test]
fn ipv6_segment_is_found_after_extension_headers() {
    let mut packet = segment(CLIENT_V6, VIP_V6);
    packet[6] = ipv6::DESTINATION_OPTIONS;
    packet[5] += 8;
    packet.splice(40..40, [ipv6::PROTOCOL_TCP, 0, 1, 4, 0, 0, 0, 0]);
    let mut bytes = frame(VMAC, IPV6, &packet);
    bytes.extend([0xee; 4]);
    let Class::Segment { port: Some(port), packet: range, .. } = classify_lan(&bytes) else {
        panic!("{:?}", classify_lan(&bytes));
    };
    assert_eq!((port, &bytes[range]), (7, &packet[..]));
}

#[test]
fn invalid_ipv6_frames_are_dropped_with_the_right_reason() {
    let good = segment(CLIENT_V6, VIP_V6);
    let with = |at: usize, value: u8| {
        let mut packet = good.clone();
        packet[at] = value;
        packet
    };
    let extended = |kind: u8, body: [u8; 8]| {
        let mut packet = with(6, kind);
        packet[5] += 8;
        packet.splice(40..40, body);
        packet
    };
    let foreign: Ipv6Addr = "fd77::77".parse().unwrap();
    let mapped = CLIENT.to_ipv6_mapped().octets();
    let mut from_mapped = good.clone();
    from_mapped[8..24].copy_from_slice(&mapped);
    let all_nodes = Mac::of_group(ipv6::ALL_NODES);
    for (bytes, reason) in [
        (frame(Mac([2, 0, 0, 0, 0, 5]), IPV6, &good), Drop::NotForUs),
        (frame(all_nodes, IPV6, &good), Drop::NotForUs),
        (frame(VMAC, IPV6, &segment(CLIENT_V6, foreign)), Drop::NotForUs),
        (frame(VMAC, IPV6, &segment(VIP_V6, VIP_V6)), Drop::Martian),
        (frame(VMAC, IPV6, &segment(Ipv6Addr::LOCALHOST, VIP_V6)), Drop::Martian),
        (frame(VMAC, IPV6, &from_mapped), Drop::Martian),
        (frame(VMAC, IPV6, &with(45, 9)), Drop::Checksum),
        (frame(VMAC, IPV6, &extended(44, [6, 0, 0, 1, 0, 0, 0, 1])), Drop::Fragment),
        (frame(VMAC, IPV6, &extended(43, [6, 0, 0, 1, 0, 0, 0, 0])), Drop::ExtensionHeader),
        (frame(VMAC, IPV6, &extended(60, [6, 0, 0xc2, 4, 0, 0, 0, 0])), Drop::ExtensionHeader),
        (frame(VMAC, IPV6, &good[..50]), Drop::Malformed),
    ] {
        assert_eq!(classify_lan(&bytes), Class::Drop(reason), "{bytes:02x?}");
    }
}

fn solicitation(source: Ipv6Addr, target: Ipv6Addr) -> ndp::Solicitation {
    let source_mac = (!source.is_unspecified()).then_some(CLIENT_MAC);
    ndp::Solicitation { source, target, source_mac }
}

#[test]
fn multicast_and_unicast_solicitations_are_accepted() {
    for (target, service) in [(VIP_V6, true), (NODE_V6, false), (ipv6::link_local(MAC), false)] {
        let request = solicitation(CLIENT_V6, target);
        let group = ipv6::solicited_node(target.into());
        let message = ndp::Message::Solicitation(request);
        let expected = Class::Neighbor { from: CLIENT_MAC, service, message };
        assert_eq!(
            classify_lan(&frame(Mac::of_group(group), IPV6, &request.to_bytes(group))),
            expected
        );
        let to = if service { VMAC } else { MAC };
        assert_eq!(classify_lan(&frame(to, IPV6, &request.to_bytes(target))), expected);
    }
    let other = "fd77::1:0:64".parse().unwrap();
    let group = ipv6::solicited_node(other);
    let request = solicitation(CLIENT_V6, other.as_ipv6().unwrap());
    let bytes = frame(Mac::of_group(group), IPV6, &request.to_bytes(group));
    assert_eq!(
        classify_lan(&bytes),
        Class::Drop(Drop::NotForUs),
        "the target shares our multicast group but is not our address"
    );
}

#[test]
fn neighbor_messages_spoofing_our_addresses_are_dropped() {
    let group = ipv6::solicited_node(VIP_V6.into());
    let mut request = solicitation(CLIENT_V6, VIP_V6);
    request.source_mac = Some(VMAC);
    let bytes = frame(Mac::of_group(group), IPV6, &request.to_bytes(group));
    assert_eq!(classify_lan(&bytes), Class::Drop(Drop::Malformed));
    let all_nodes = Mac::of_group(ipv6::ALL_NODES);
    let advert = |target| ndp::Advertisement {
        target,
        target_mac: Some(CLIENT_MAC),
        solicited: false,
        replaces: true,
    };
    let bytes = frame(all_nodes, IPV6, &advert(NODE_V6).to_bytes(ipv6::ALL_NODES));
    assert_eq!(classify_lan(&bytes), Class::Drop(Drop::Martian));
    let bytes = frame(all_nodes, IPV6, &advert(CLIENT_V6).to_bytes(ipv6::ALL_NODES));
    assert!(matches!(classify_lan(&bytes), Class::Neighbor { service: false, .. }));
    let serving = ndp::Advertisement { target_mac: Some(VMAC), ..advert(VIP_V6) };
    let link = ethernet::Header { destination: all_nodes, source: VMAC, ethertype: IPV6 };
    let bytes = [&link.to_bytes()[..], &serving.to_bytes(ipv6::ALL_NODES)].concat();
    assert!(matches!(classify_lan(&bytes), Class::Neighbor { service: true, .. }));
}

proptest! {
    #[test]
    fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..128)) {
        classify_lan(&bytes);
        classify_lan(&frame(VMAC, IPV6, &bytes));
        classify_lan(&frame(Mac::of_group(ipv6::ALL_NODES), IPV6, &bytes));
        classify_lan(&frame(VMAC, ethernet::ETHERTYPE_IPV4, &bytes));
        classify_lan(&frame(MAC, ethernet::ETHERTYPE_ARP, &bytes));
    }
}

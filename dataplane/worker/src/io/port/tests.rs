use std::net::Ipv4Addr;

use contract::Path;
use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len};
use engine::wire::tcp::{Flags, Options};
use engine::wire::{Checksums, checksum, ndp};

use super::*;
use crate::AddressConfig;
use crate::networks::{Attachment, Network, Topology};
use crate::nic::Offloads;
use crate::nic::memory::{MemoryFrame, MemoryNic, Wire};

const OWN: Mac = Mac([2, 0, 0, 0, 0, 1]);
const CLIENT: Addr = Addr::from_ipv4_octets([10, 77, 0, 9]);
const PEER: Addr = Addr::from_ipv4_octets([10, 77, 0, 2]);
const NODE: [u8; 4] = [10, 77, 0, 1];
const VIP: [u8; 4] = [10, 77, 0, 100];

fn port() -> (Port<MemoryNic>, Wire) {
    let (nic, wire) = MemoryNic::new(OWN, 1500);
    let address = Ipv4Addr::new(10, 77, 0, 1).into();
    let net = NetworkConfig::new(AddressConfig { address, prefix_len: 24, gateway: None }, [PEER]);
    let (path, own) = (Path::Lan, ArrayVec::from_iter([address]));
    let vips = ArrayVec::from_iter([Addr::from_ipv4_octets(VIP)]);
    let peers = net.peers.clone();
    let local = Local {
        path,
        mac: OWN,
        vmac: OWN,
        layout: crate::Layout { groups: 1, split: crate::Split::Hash, shards: 1 },
        own,
        link_local: None,
        peers,
        vips,
        control_port: 7400,
    };
    (Port::new(nic, local, net, 0, 64), wire)
}

/// Drains the transmit queue and returns the targets of the ARP requests in it.
fn arp_targets(port: &mut Port<MemoryNic>) -> Vec<Addr> {
    let frames = port.burst.drain(..);
    let packets = frames.map(|frame| {
        arp::Packet::parse(&frame.bytes()[ethernet::HEADER_LEN..]).expect("expected an ARP packet")
    });
    packets.map(|packet| packet.target_ip.into()).collect()
}

/// Queues a packet for an unresolved neighbor: a UDP datagram from the node, or a TCP segment from the VIP.
fn wait_for(port: &mut Port<MemoryNic>, source: [u8; 4], to: Addr) {
    let protocol = if source == NODE { ipv4::PROTOCOL_UDP } else { ipv4::PROTOCOL_TCP };
    send(port, source, protocol, to);
}

fn send(port: &mut Port<MemoryNic>, source: [u8; 4], protocol: u8, to: Addr) {
    let mut frame = port.nic.allocate().expect("the frame pool should not be empty");
    let (destination, ethertype) = (Mac::default(), ethernet::ETHERTYPE_IPV4);
    let header = ethernet::Header { destination, source: OWN, ethertype };
    let source = source.into();
    let packet = ipv4::Header { source, destination: [10, 77, 0, 9].into(), protocol, ttl: 64 };
    assert!(frame.append(&header.to_bytes()) && frame.append(&packet.to_bytes(0)));
    port.send_ip(0, frame, to, &mut Counters::default());
}

#[test]
fn service_frames_are_identified_by_source_address() {
    let vip_v6: Addr = "fd77::64".parse().unwrap();
    let vips = [Addr::from_ipv4_octets(VIP), vip_v6];
    let framed = |ethertype, packet: &[u8]| {
        let (destination, source) = (Mac::BROADCAST, OWN);
        [&ethernet::Header { destination, source, ethertype }.to_bytes()[..], packet].concat()
    };
    let announced = |ip: [u8; 4]| {
        let packet = arp::Packet::announcement(OWN, ip.into()).to_bytes();
        is_from_vip(&vips, &framed(ethernet::ETHERTYPE_ARP, &packet))
    };
    assert!(announced(VIP) && !announced(NODE));
    let advert = |target: &str| {
        let target = target.parse().unwrap();
        let (target_mac, solicited, replaces) = (Some(OWN), false, true);
        let advert = ndp::Advertisement { target, target_mac, solicited, replaces };
        let packet = advert.to_bytes(ipv6::ALL_NODES);
        is_from_vip(&vips, &framed(ethernet::ETHERTYPE_IPV6, &packet))
    };
    assert!(advert("fd77::64") && !advert("fd77::1"));
    assert!(!is_from_vip(&vips, &framed(ethernet::ETHERTYPE_IPV6, &[0x60; 20])));
}

#[test]
fn silenced_node_resolves_only_its_peers() {
    for (silent, expected) in [(false, vec![CLIENT, PEER]), (true, vec![PEER])] {
        let (mut port, _wire) = port();
        wait_for(&mut port, VIP, CLIENT);
        wait_for(&mut port, NODE, PEER);
        assert_eq!(arp_targets(&mut port), [CLIENT, PEER]);
        port.poll_neighbors(10_000, silent, &mut Counters::default());
        assert_eq!(arp_targets(&mut port), expected);
    }
}

#[test]
fn observed_sender_is_verified_only_if_on_link() {
    let (mut port, _wire) = port();
    let far = Addr::from_ipv4_octets([192, 0, 2, 9]);
    for (now_us, sender) in [(1, far), (1_000_000, CLIENT)] {
        port.observe(
            now_us,
            &packet(sender, Addr::from_ipv4_octets(VIP)),
            Mac([2, 0, 0, 0, 0, 9]),
            &mut Counters::default(),
        );
    }
    assert_eq!(arp_targets(&mut port), [CLIENT]);
    assert!(port.next_hop_mac(&packet(Addr::from_ipv4_octets(VIP), far)).is_some());
}

fn packet(source: Addr, destination: Addr) -> [u8; ipv4::HEADER_LEN] {
    let [source, destination] = [source, destination].map(|address| address.as_ipv4().unwrap());
    ipv4::Header { source, destination, protocol: ipv4::PROTOCOL_TCP, ttl: 64 }.to_bytes(0)
}

#[test]
fn host_of_another_network_is_reached_through_the_gateway_and_keeps_its_mac() {
    let ip = |text: &str| text.parse::<Addr>().unwrap();
    let (vip, router) = (Addr::from_ipv4_octets(VIP), ip("10.77.0.254"));
    let (inner_vip, backend) = (ip("10.30.0.100"), ip("10.30.0.20"));
    let (router_mac, backend_mac) = (Mac([2; 6]), Mac([4; 6]));

    let (mut port, _wire) = port();
    port.net.addresses[0].gateway = Some(router);
    let inner = AddressConfig { address: ip("10.30.0.1"), prefix_len: 24, gateway: None };
    let networks = [(port.net.addresses[0], None), (inner, Some(30))].map(|(own, vlan)| Network {
        attachment: Attachment { nic: 0, vlan },
        addresses: ArrayVec::from_iter([own]),
        is_bonded: false,
    });
    port.net.topology = Some(Topology::new(networks.into(), &[], &[vip, inner_vip]).into());
    port.attach_networks(Vec::new(), false);

    let counters = &mut Counters::default();
    port.observe(0, &packet(backend, vip), router_mac, counters);
    assert_eq!(port.next_hop_mac(&packet(inner_vip, backend)), None);

    port.learn(0, router, router_mac, counters);
    port.learn(0, backend, backend_mac, counters);
    for (source, mac) in [(inner_vip, backend_mac), (vip, router_mac), (inner_vip, backend_mac)] {
        send(&mut port, source.as_ipv4().unwrap().octets(), ipv4::PROTOCOL_TCP, backend);
        assert_eq!(port.burst.pop().unwrap().bytes()[..6], mac.0, "{source}");
    }
}

#[test]
fn backend_learns_the_vip_before_queued_packets_are_sent() {
    let (mut port, _wire) = port();
    port.local.vmac = Mac([2, 0, 0, 0, 0, 0x64]);
    for source in [NODE, VIP] {
        wait_for(&mut port, source, CLIENT);
        port.burst.clear();
        port.learn(1, CLIENT, Mac([2, 0, 0, 0, 0, 9]), &mut Counters::default());
        let first = port.burst.remove(0);
        let advert = arp::Packet::parse(&first.bytes()[ethernet::HEADER_LEN..]).ok();
        let named = advert.map(|packet| (packet.sender_ip, packet.sender_mac));
        assert_eq!(named, (source == VIP).then_some((VIP.into(), port.local.vmac)));
        port.neighbors = Neighbors::default();
        port.last = None;
    }
}

#[test]
fn frames_awaiting_resolution_are_dropped_on_role_change() {
    let (mut port, _wire) = port();
    wait_for(&mut port, VIP, CLIENT);
    wait_for(&mut port, NODE, CLIENT);
    send(&mut port, NODE, ipv4::PROTOCOL_TCP, CLIENT);
    port.burst.clear();
    let mut counters = Counters::default();
    port.drop_service_frames(Some(0), &mut counters);
    assert_eq!(counters.drop_role_ended, 1, "a health check should outlast the role");
    port.drop_service_frames(None, &mut counters);
    assert_eq!(counters.drop_role_ended, 2);
    port.learn(1, CLIENT, Mac([2, 0, 0, 0, 0, 9]), &mut Counters::default());
    let sources: Vec<_> = port.burst.iter().map(|frame| frame.bytes()[26..30].to_vec()).collect();
    assert_eq!(sources, [NODE]);
}

/// Builds a received frame with a valid segment whose source and destination are both `from`.
fn received(from: Addr, payload: &[u8]) -> MemoryFrame {
    let flow = Flow { local: Endpoint::new(from, 1), remote: Endpoint::new(from, 2) };
    let (seq, ack, options) = (SeqNumber(1), SeqNumber(2), Options::default());
    let header = SegmentHeader { flow, seq, ack, flags: Flags::ACK, window: 9, options };
    let mut bytes = [0; MAX_HEADER_LEN];
    let len = header.emit(payload.len() as u16, &mut bytes);
    checksum::finish_tcp(&mut bytes[..len], ip_header_len(from), &[payload]);
    MemoryFrame::new([&[0; ethernet::HEADER_LEN], &bytes[..len], payload].concat(), 1 << 16, ())
}

/// Forwards a frame to a known neighbor, and returns the frames queued for the NIC along with the counters.
fn forwarded(port: &mut Port<MemoryNic>, frame: MemoryFrame) -> (Vec<MemoryFrame>, Counters) {
    let mut counters = Counters::default();
    port.learn(0, CLIENT, Mac([2, 0, 0, 0, 0, 9]), &mut counters);
    port.forward(0, frame, OWN, CLIENT, &mut counters);
    (port.burst.drain(..).collect(), counters)
}

fn verified_payload(frame: &MemoryFrame) -> &[u8] {
    let packet = &frame.bytes[ethernet::HEADER_LEN..];
    Segment::parse(packet, Checksums::Verify).expect("the checksums should be valid").payload
}

#[test]
fn jumbo_frame_is_split_unless_corrupted() {
    let (mut port, _wire) = port();
    let data: Vec<u8> = (0..5000).map(|at| at as u8).collect();
    let (frames, _) = forwarded(&mut port, received(CLIENT, &data));
    assert!(frames.iter().all(|frame| frame.bytes.len() <= 1514));
    assert_eq!(frames.iter().map(verified_payload).collect::<Vec<_>>().concat(), data);

    let mut damaged = received(CLIENT, &data);
    damaged.bytes[4000] ^= 1;
    let (frames, counters) = forwarded(&mut port, damaged);
    assert_eq!((frames.len(), counters.drop_malformed), (0, 1));
}

/// The `ena` driver rejects IPv6 frames that request checksum or segmentation offload.
#[test]
fn ipv6_frames_skip_offloads_on_an_ipv4_only_nic() {
    let (mut port, _wire) = port();
    port.nic.offloads =
        Offloads { tx_ipv4_checksum: true, tx_tcp_checksum: true, tso: true, ipv4_only: true };
    let merged = |from| {
        let mut frame = received(from, &[7; 3000]);
        frame.mss = Some(1000);
        frame
    };
    let (frames, _) = forwarded(&mut port, merged("fd77::9".parse().unwrap()));
    assert_eq!(frames.len(), 3);
    assert!(
        frames
            .iter()
            .all(|frame| frame.tx_request.is_none() && verified_payload(frame) == [7; 1000])
    );

    let (frames, _) = forwarded(&mut port, merged(CLIENT));
    assert!(
        matches!(&frames[..], [one] if one.tx_request.is_some_and(|work| work.mss == Some(1000)))
    );
}

#[test]
fn heartbeats_overtake_the_queued_log_on_a_link() {
    let ((mut port, wire), counters) = (port(), &mut Counters::default());
    port.local.path = Path::Link(contract::Link::First);
    port.last = Some(Recipient { at_us: 0, destination: PEER, hop: PEER, mac: Mac([2; 6]) });
    let rings = &mut Rings::mesh(1).remove(0);
    wire.set_plugged(false);
    (0..50).for_each(|_| send(&mut port, NODE, ipv4::PROTOCOL_TCP, PEER));
    for heartbeat in [1, 2] {
        let to = Destination::control(contract::PeerIndex(0), 7400);
        port.send_control(0, to, &[heartbeat], counters);
        port.flush(rings);
    }
    wire.set_plugged(true);
    port.flush(rings);
    let sent: Vec<_> = std::iter::from_fn(|| wire.take()).collect();
    assert_eq!((sent.len(), sent[0].last(), sent[1].last()), (52, Some(&1), Some(&2)));
}

#[test]
fn bundle_without_a_buffer_is_counted() {
    let ((mut port, _wire), counters) = (port(), &mut Counters::default());
    let to = Destination::control(contract::PeerIndex(0), 7400);
    assert!(!port.send_bundle(0, to, |_| true, counters));
    assert_eq!(counters.bundles_without_buffer, 1);
}

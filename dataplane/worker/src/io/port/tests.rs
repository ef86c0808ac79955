use std::net::Ipv4Addr;

use engine::wire::ndp;
use replication::Path;

use super::*;
use crate::config::AddressConfig;
use crate::nic::memory::{MemoryNic, Wire};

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

/// The targets of what was asked for by ARP; the queue is empty after that.
fn asked_for(port: &mut Port<MemoryNic>) -> Vec<Addr> {
    let frames = port.burst.drain(..);
    let packets = frames.map(|frame| {
        arp::Packet::parse(&frame.bytes()[ethernet::HEADER_LEN..]).expect("it is ARP")
    });
    packets.map(|packet| packet.target_ip.into()).collect()
}

/// A packet waits for its neighbour: a datagram of the node's own, or a segment of the service.
fn wait_for(port: &mut Port<MemoryNic>, source: [u8; 4], to: Addr) {
    let protocol = if source == NODE { ipv4::PROTOCOL_UDP } else { ipv4::PROTOCOL_TCP };
    send(port, source, protocol, to);
}

fn send(port: &mut Port<MemoryNic>, source: [u8; 4], protocol: u8, to: Addr) {
    let mut frame = port.nic.allocate().expect("there are frames");
    let (destination, ethertype) = (Mac::default(), ethernet::ETHERTYPE_IPV4);
    let header = ethernet::Header { destination, source: OWN, ethertype };
    let source = source.into();
    let packet = ipv4::Header { source, destination: [10, 77, 0, 9].into(), protocol, ttl: 64 };
    assert!(frame.append(&header.to_bytes()) && frame.append(&packet.to_bytes(0)));
    port.send_ip(0, frame, to, &mut Counters::default());
}

#[test]
fn what_speaks_for_the_service_is_known_by_its_address() {
    let vip_v6: Addr = "fd77::64".parse().unwrap();
    let vips = [Addr::from_ipv4_octets(VIP), vip_v6];
    let framed = |ethertype, packet: &[u8]| {
        let (destination, source) = (Mac::BROADCAST, OWN);
        [&ethernet::Header { destination, source, ethertype }.to_bytes()[..], packet].concat()
    };
    let announced = |ip: [u8; 4]| {
        let packet = arp::Packet::announcement(OWN, ip.into()).to_bytes();
        is_of(&vips, &framed(ethernet::ETHERTYPE_ARP, &packet))
    };
    assert!(announced(VIP) && !announced(NODE));
    let advert = |target: &str| {
        let target = target.parse().unwrap();
        let (target_mac, solicited, replaces) = (Some(OWN), false, true);
        let advert = ndp::Advertisement { target, target_mac, solicited, replaces };
        let packet = advert.to_bytes(ipv6::ALL_NODES);
        is_of(&vips, &framed(ethernet::ETHERTYPE_IPV6, &packet))
    };
    assert!(advert("fd77::64") && !advert("fd77::1"));
    assert!(!is_of(&vips, &framed(ethernet::ETHERTYPE_IPV6, &[0x60; 20])));
}

#[test]
fn silent_node_asks_for_nobody_but_its_peers() {
    for (silent, expected) in [(false, vec![CLIENT, PEER]), (true, vec![PEER])] {
        let (mut port, _wire) = port();
        wait_for(&mut port, VIP, CLIENT);
        wait_for(&mut port, NODE, PEER);
        assert_eq!(asked_for(&mut port), [CLIENT, PEER]);
        port.poll_neighbours(10_000, silent, &mut Counters::default());
        assert_eq!(asked_for(&mut port), expected);
    }
}

#[test]
fn who_was_seen_is_asked_for_if_it_can_hear_that() {
    let (mut port, _wire) = port();
    let far = Addr::from_ipv4_octets([192, 0, 2, 9]);
    for (now_us, sender) in [(1, far), (1_000_000, CLIENT)] {
        port.see(now_us, sender, Mac([2, 0, 0, 0, 0, 9]), &mut Counters::default());
    }
    assert_eq!(asked_for(&mut port), [CLIENT]);
    assert!(port.way_to(far).is_some());
}

#[test]
fn server_is_told_where_the_service_is_before_it_gets_what_waited() {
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
        port.neighbours = Neighbours::default();
        port.last = None;
    }
}

#[test]
fn what_waits_for_a_neighbour_is_forgotten_with_the_rest() {
    let (mut port, _wire) = port();
    wait_for(&mut port, VIP, CLIENT);
    wait_for(&mut port, NODE, CLIENT);
    send(&mut port, NODE, ipv4::PROTOCOL_TCP, CLIENT);
    port.burst.clear();
    port.forget_service(None);
    port.learn(1, CLIENT, Mac([2, 0, 0, 0, 0, 9]), &mut Counters::default());
    let sources: Vec<_> = port.burst.iter().map(|frame| frame.bytes()[26..30].to_vec()).collect();
    assert_eq!(sources, [NODE]);
}

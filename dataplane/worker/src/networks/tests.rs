use std::net::Ipv6Addr;
use std::sync::Arc;

use arrayvec::ArrayVec;
use contract::Outcomes;
use engine::addr::Addr;
use engine::wire::ethernet::{self, ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Mac};
use engine::wire::{arp, checksum, ipv6, mld, ndp};

use super::*;
use crate::nic::memory::MemoryFrame;
use crate::nic::vlan;
use crate::{AddressConfig, Counters, Frame, MemoryNic, Wire};

const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
/// The LAN, a VLAN on its NIC, and a second NIC. Network `n` is `10.n.0.0/24` and `fd00:n::/64`.
const ATTACHMENTS: [Attachment; 3] = [
    Attachment { nic: 0, vlan: None },
    Attachment { nic: 0, vlan: Some(30) },
    Attachment { nic: 1, vlan: None },
];

fn ip(text: &str) -> Addr {
    text.parse().unwrap()
}

/// Only network 2 has a gateway, and only for IPv4.
fn topology() -> Topology {
    let own = |text: String, prefix_len| {
        let gateway = (text == "10.2.0.1").then(|| ip("10.2.0.253"));
        AddressConfig { address: ip(&text), prefix_len, gateway }
    };
    let networks = (0..).zip(ATTACHMENTS).map(|(number, attachment)| Network {
        attachment,
        addresses: [own(format!("10.{number}.0.1"), 24), own(format!("fd00:{number}::1"), 64)]
            .into(),
        is_bonded: false,
    });

    let routes =
        [("10.0.0.0", 8, "10.1.0.254"), ("10.9.0.0", 16, "10.2.0.254"), ("::", 0, "fd00:2::ff")];
    let routes =
        routes.map(|(to, prefix_len, via)| StaticRoute { to: ip(to), prefix_len, via: ip(via) });
    let vips = ["10.0.0.100", "10.1.0.100", "10.2.0.100"].map(ip);
    Topology::new(networks.collect(), &routes, &vips)
}

fn frame(destination: Mac, ethertype: u16, packet: &[u8]) -> MemoryFrame {
    let header = ethernet::Header { destination, source: MAC, ethertype };
    MemoryFrame::new([&header.to_bytes(), packet].concat(), 1514, ())
}

fn ipv4(source: [u8; 4], destination: [u8; 4]) -> MemoryFrame {
    frame(
        MAC,
        ETHERTYPE_IPV4,
        &[[0x45, 0, 0, 20], [0; 4], [64, 6, 0, 0], source, destination].concat(),
    )
}

struct Rig {
    multiplexer: Multiplexer<MemoryNic>,
    lan: MemoryNic,
    wires: [Wire; 2],
}

impl Rig {
    fn new() -> Rig {
        let [(lan, first), (further, second)] = [(); 2].map(|()| MemoryNic::new(MAC, 1500));
        let multiplexer = Multiplexer::new(Arc::new(topology()), vec![further]);
        Rig { multiplexer, lan, wires: [first, second] }
    }

    fn poll(&mut self, now_us: u64) -> Vec<Vec<u8>> {
        let mut frames = ArrayVec::new();
        self.multiplexer.receive(
            now_us,
            &mut self.lan,
            &mut frames,
            None,
            &mut Counters::default(),
        );
        frames.into_iter().map(|frame| frame.bytes).collect()
    }

    /// Returns for each network whether the frame is accepted from there.
    fn accepts(&mut self, frame: &MemoryFrame) -> [bool; 3] {
        ATTACHMENTS.map(|Attachment { nic, vlan }| {
            let mut tagged = frame.clone();
            assert!(vlan.is_none_or(|id| tagged.insert_vlan(id)));
            self.wires[nic].deliver(tagged.bytes);
            self.poll(0) == [frame.bytes.clone()]
        })
    }

    fn sent(&self) -> Vec<Attachment> {
        let mut sent = Vec::new();
        for (nic, wire) in self.wires.iter().enumerate() {
            while let Some(frame) = wire.take() {
                sent.push(Attachment { nic, vlan: vlan::id_of(&frame) });
            }
        }
        sent.sort_by_key(|attachment| (attachment.nic, attachment.vlan));
        sent
    }
}

#[test]
fn longest_prefix_of_the_same_ip_version_applies() {
    for (destination, network, hop) in [
        ("10.0.0.7", 0, Some("10.0.0.7")),
        ("10.2.0.7", 2, Some("10.2.0.7")),
        ("10.8.0.7", 1, Some("10.1.0.254")),
        ("10.9.0.7", 2, Some("10.2.0.254")),
        ("192.0.2.7", 0, None),
        ("2001:db8::7", 2, Some("fd00:2::ff")),
        ("fe80::7", 0, Some("fe80::7")),
    ] {
        assert_eq!(topology().locate(ip(destination)), network, "{destination}");
        assert_eq!(topology().next_hop(ip(destination)), hop.map(ip), "{destination}");
    }
}

#[test]
fn frame_is_accepted_only_from_the_network_of_its_vip() {
    let mut rig = Rig::new();
    assert_eq!(rig.accepts(&ipv4([192, 0, 2, 7], [10, 0, 0, 100])), [true, false, false]);
    assert_eq!(rig.accepts(&ipv4([10, 8, 0, 7], [10, 1, 0, 100])), [false, true, false]);
    assert_eq!(rig.accepts(&ipv4([10, 2, 0, 7], [10, 2, 0, 100])), [false, false, true]);
    assert_eq!(rig.accepts(&ipv4([10, 0, 0, 7], [10, 2, 0, 100])), [false, false, true]);
}

#[test]
fn client_of_another_network_needs_a_route_on_the_network_of_the_vip() {
    let mut rig = Rig::new();
    assert_eq!(rig.accepts(&ipv4([192, 0, 2, 7], [10, 1, 0, 100])), [false; 3]);
    assert_eq!(rig.accepts(&ipv4([10, 2, 0, 7], [10, 0, 0, 100])), [false; 3]);

    for (network, client, hop) in [
        (2, "192.0.2.7", Some("10.2.0.253")),
        (2, "10.9.0.7", Some("10.2.0.254")),
        (1, "10.2.0.7", Some("10.1.0.254")),
        (0, "192.0.2.7", Some("192.0.2.7")),
        (0, "10.2.0.7", None),
    ] {
        assert_eq!(topology().next_hop_in(network, ip(client)), hop.map(ip), "{client}");
    }

    let reply = ipv4([10, 2, 0, 100], [10, 0, 0, 7]);
    rig.multiplexer.transmit(&mut rig.lan, &mut ArrayVec::from_iter([reply]));
    assert_eq!(rig.sent(), [ATTACHMENTS[2]]);
}

#[test]
fn transparent_connection_uses_the_network_of_its_backend() {
    let (client, backend) = ([192, 0, 2, 7], [10, 2, 0, 7]);
    let mut rig = Rig::new();
    assert_eq!(rig.accepts(&ipv4(backend, client)), [false, false, true]);

    rig.multiplexer.transmit(&mut rig.lan, &mut ArrayVec::from_iter([ipv4(client, backend)]));
    assert_eq!(rig.sent(), [ATTACHMENTS[2]]);

    // In a switchover, the old primary passes the backend's replies on.
    rig.multiplexer.peer = Some(MAC);
    rig.multiplexer.transmit(&mut rig.lan, &mut ArrayVec::from_iter([ipv4(backend, client)]));
    assert_eq!(rig.sent(), [ATTACHMENTS[2]]);
}

#[test]
fn further_headers_do_not_let_a_host_pose_as_a_backend() {
    let (backend, client) = (ip("fd00:1::7").octets(), ip("fd00:0::7").octets());
    let behind_options = |protocol: u8, payload: &[u8]| {
        let fixed = [0x60, 0, 0, 0, 0, 8 + payload.len() as u8, 60, 255];
        let options = [protocol, 0, 1, 4, 0, 0, 0, 0];
        frame(MAC, ETHERTYPE_IPV6, &[&fixed[..], &backend, &client, &options, payload].concat())
    };
    let advertisement = [&[136, 0, 0, 0, 0, 0, 0, 0][..], &backend].concat();

    let mut rig = Rig::new();
    assert_eq!(rig.accepts(&behind_options(6, &[0; 20])), [false, true, false]);
    assert_eq!(rig.accepts(&behind_options(58, &advertisement)), [false, true, false]);

    let mut tagged_twice = ipv4([10, 1, 0, 7], [10, 1, 0, 100]);
    assert!(tagged_twice.insert_vlan(0) && tagged_twice.insert_vlan(0));
    rig.wires[0].deliver(tagged_twice.bytes);
    assert!(rig.poll(0).is_empty());
}

#[test]
fn icmp_error_belongs_to_the_network_of_the_quoted_packet() {
    let (router, vip) = ([192, 0, 2, 7], [10, 1, 0, 100]);
    let too_big_for = |remote: [u8; 4], sent_to: [u8; 4]| {
        let header = [[0x45, 0, 0, 56], [0; 4], [64, 1, 0, 0], router, sent_to];
        let quoted = [[0x45, 0, 5, 220], [0; 4], [64, 6, 0, 0], vip, remote, [1; 4], [2; 4]];
        let mut packet = [&header[..], &[[3, 4, 0, 0], [0, 0, 5, 0]], &quoted].concat().concat();
        for (covered, at) in [(0..20, 10), (20..56, 22)] {
            let sum = checksum::checksum(&packet[covered]);
            packet[at..at + 2].copy_from_slice(&sum.to_be_bytes());
        }
        frame(MAC, ETHERTYPE_IPV4, &packet)
    };

    let mut rig = Rig::new();
    assert_eq!(rig.accepts(&too_big_for([10, 8, 0, 7], vip)), [false, true, false]);
    assert_eq!(rig.accepts(&too_big_for([192, 0, 2, 8], vip)), [false; 3]);

    // A client of the LAN must not interfere with the connection to a backend.
    let forged = too_big_for([10, 1, 0, 7], [10, 0, 0, 100]);
    assert_eq!(rig.accepts(&forged), [false, true, false]);
}

#[test]
fn address_is_resolved_only_on_its_own_network() {
    let mut rig = Rig::new();
    let mut request_from = |sender: [u8; 4]| {
        let request = arp::Packet::request(MAC, sender.into(), [10, 1, 0, 100].into());
        rig.accepts(&frame(Mac::BROADCAST, ETHERTYPE_ARP, &request.to_bytes()))
    };
    assert_eq!(request_from([0; 4]), [false, true, false]);
    assert_eq!(request_from([10, 0, 0, 7]), [false; 3]);

    let [source, target] = ["fe80::7", "fd00:1::100"].map(|text| text.parse::<Ipv6Addr>().unwrap());
    let group = ipv6::solicited_node(target.into());
    let packet = ndp::Solicitation { source, target, source_mac: Some(MAC) }.to_bytes(group);
    assert_eq!(
        rig.accepts(&frame(Mac::of_group(group), ETHERTYPE_IPV6, &packet)),
        [false, true, false]
    );
}

#[test]
fn listener_report_leaves_on_every_network() {
    let mut packet = [0; mld::MAX_PACKET_LEN];
    let len =
        mld::report(ipv6::link_local(MAC), &[ipv6::solicited_node(ip("fd00:1::1"))], &mut packet);
    let report = frame(Mac::of_group(mld::ALL_ROUTERS), ETHERTYPE_IPV6, &packet[..len]);

    let mut rig = Rig::new();
    rig.multiplexer.transmit(&mut rig.lan, &mut ArrayVec::from_iter([report]));
    assert_eq!(rig.sent(), ATTACHMENTS);
}

#[test]
fn frames_wait_for_a_busy_nic_but_not_for_a_stuck_one() {
    let frames = [0, 1, 2].map(|network| ipv4([10, network, 0, 100], [10, network, 0, 7]));
    let mut rig = Rig::new();
    rig.wires[0].set_plugged(false);

    let mut burst = ArrayVec::from_iter(frames.clone());
    rig.multiplexer.transmit(&mut rig.lan, &mut burst);
    assert_eq!(rig.sent(), ATTACHMENTS[2..]);
    assert_eq!(burst[..], frames[..2]);

    rig.poll(5_000);
    rig.multiplexer.transmit(&mut rig.lan, &mut burst);
    assert!(burst.is_empty());

    rig.wires[0].set_plugged(true);
    rig.multiplexer.transmit(&mut rig.lan, &mut ArrayVec::from_iter(frames));
    assert_eq!(rig.sent(), ATTACHMENTS);
}

#[test]
fn network_fails_only_if_no_neighbor_replies() {
    let mut probes = NetworkProbes::new(&topology(), &[ip("10.0.0.100"), ip("10.1.0.100")]);
    let hosts = [20, 21, 22, 23, 24].map(|host| ip(&format!("10.1.0.{host}")));
    for host in hosts {
        probes.expect(1, host);
    }

    // Returns the outcomes of three seconds in which only one host is alive.
    let mut clock_us = (0..).step_by(250_000);
    let mut run = |alive: Addr| {
        Vec::from_iter(clock_us.by_ref().take(12).map(|now_us| {
            let round = probes.next_round(now_us, false).unwrap();
            let outcomes = probes.outcomes();
            if round.targets.contains(&alive) {
                probes.record(1, alive, true);
            }
            outcomes
        }))
    };

    for alive in [hosts[4], hosts[0], hosts[3]] {
        let outcomes = run(alive);
        assert!(outcomes.iter().all(|outcomes| outcomes.failed == 0), "{alive}");
        assert_eq!(outcomes[11].passed, 0b10);
    }
    assert_eq!(run(ip("10.1.0.99"))[4], Outcomes { failed: 0b10, passed: 0 });
}

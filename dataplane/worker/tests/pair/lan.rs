//! A node in doubt about the service LAN asks neighbours there, and tells who answers.

use std::net::{IpAddr, Ipv6Addr};

use engine::addr::Addr;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Header, Mac};
use engine::wire::ndp::{Advertisement, Message, Solicitation};
use engine::wire::{Checksums, arp, ipv6};
use replication::{Directive, Epoch, GateMode, Incarnation, LanResponses, Role};
use worker::{At, MemoryNic, Shares, Wire, Workers, build};

use crate::manual::{AnyControl, Manual};
use crate::world::{VIP, VMAC, build_from, config_of, mac, own_v6, shard_config};
use crate::{TEST_HOST, TEST_HOST_MAC, frame, syn};

const TEST_HOST_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x77);
const OWN: [u8; 4] = [10, 77, 0, 1];
const NORMAL: Directive =
    Directive { epoch: Epoch(1), role: Role::Primary(GateMode::Open), ..Directive::SPARE };
const PROBING: Directive = Directive { probe_lan: true, ..NORMAL };

/// One node, and the wire of its LAN.
struct Node {
    built: Workers<MemoryNic, AnyControl>,
    lan: Wire,
    manual: Manual,
    now_us: u64,
}

impl Node {
    /// With a gateway of that address, if any.
    fn new(gateway: Option<IpAddr>) -> Node {
        let manual = Manual::new(NORMAL);
        let mut config = config_of(0, Incarnation(100), shard_config());
        for own in &mut config.lan.addresses {
            let gateway = gateway.map(Addr::from);
            own.gateway = gateway.filter(|gateway| gateway.is_same_version(&own.address));
        }
        let (built, lan, _links) = build_from(config, 0, 1, manual.plane());
        let mut node = Node { built, lan, manual, now_us: 0 };
        node.run_ms(10);
        node
    }

    /// Runs in loops of a millisecond; returns whom it asked on the LAN, and where it asked that.
    fn run_ms(&mut self, ms: u64) -> Vec<(IpAddr, Mac)> {
        for _ in 0..ms {
            self.now_us += 1_000;
            let now_us = self.now_us;
            self.built.workers.iter_mut().for_each(|worker| {
                worker.run_once(&mut At(now_us));
            });
        }
        std::iter::from_fn(|| self.lan.take()).filter_map(|frame| parse_probe(&frame)).collect()
    }

    fn receive(&mut self, frame: Vec<u8>) {
        self.lan.deliver(frame);
        self.run_ms(2);
    }

    fn lan(&self) -> Option<LanResponses> {
        self.manual.report().lan
    }

    fn awaits_reply(&self) -> bool {
        self.lan().unwrap().unanswered_since_us.is_some()
    }
}

/// Who is asked for by a frame, and to which MAC address that goes.
fn parse_probe(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    let (header, packet) = Header::parse(frame).unwrap();
    let target_addr: IpAddr = match header.ethertype {
        ETHERTYPE_ARP => {
            let packet = arp::Packet::parse(packet).unwrap();
            let is_request = packet.operation == arp::Operation::Request;
            is_request.then_some(packet.target_ip).filter(|target| *target != VIP)?.into()
        }
        _ => {
            let packet = ipv6::Packet::parse(packet).ok()?;
            match Message::parse(&packet, Checksums::Verify).ok()? {
                Message::Solicitation(solicitation) => solicitation.target.into(),
                Message::Advertisement(_) => return None,
            }
        }
    };
    assert_eq!(header.source, mac(0, 1), "in the node's own name");
    Some((target_addr, header.destination))
}

/// The answer of the stranger to the node's question, over either version.
fn reply(addr: IpAddr, from: Mac) -> Vec<u8> {
    let bytes = match addr {
        IpAddr::V4(addr) => {
            let request = arp::Packet::request(mac(0, 1), OWN.into(), addr);
            frame(mac(0, 1), ETHERTYPE_ARP, &request.reply(from).to_bytes())
        }
        IpAddr::V6(target) => {
            let (target_mac, solicited, replaces) = (Some(from), true, true);
            let advert = Advertisement { target, target_mac, solicited, replaces };
            frame(mac(0, 1), ETHERTYPE_IPV6, &advert.to_bytes(own_v6(0)))
        }
    };
    [&bytes[..6], &from.0, &bytes[12..]].concat()
}

/// The stranger asks for the node, which proves that it is heard and nothing more.
fn request_from(host: IpAddr) -> Vec<u8> {
    match host {
        IpAddr::V4(ip) => {
            let packet = arp::Packet::request(TEST_HOST_MAC, ip, OWN.into());
            frame(Mac::BROADCAST, ETHERTYPE_ARP, &packet.to_bytes())
        }
        IpAddr::V6(source) => {
            let group = ipv6::solicited_node(own_v6(0).into());
            let solicitation =
                Solicitation { source, target: own_v6(0), source_mac: Some(TEST_HOST_MAC) };
            frame(Mac::of_group(group), ETHERTYPE_IPV6, &solicitation.to_bytes(group))
        }
    }
}

#[test]
fn probe_reply_proves_lan_works_over_ipv4_and_ipv6() {
    for gateway in [IpAddr::V4(TEST_HOST), TEST_HOST_V6.into()] {
        let count_probes = |probes: &[(IpAddr, Mac)]| {
            probes.iter().filter(|(target, _)| *target == gateway).count()
        };
        let mut node = Node::new(Some(gateway));
        assert_eq!(node.run_ms(1_000), [], "nothing is asked without need");
        assert_eq!(node.lan(), None);
        node.manual.set(PROBING);
        let since_us = node.now_us + 1_000;
        assert_eq!(count_probes(&node.run_ms(100)), 10);
        let report = node.lan().unwrap();
        assert_eq!((report.responded, report.unanswered_since_us), (false, Some(since_us)));
        assert_eq!(report.neighbors, 2, "the peer is asked, too");
        node.receive(request_from(gateway));
        assert!(node.awaits_reply(), "that it is heard says nothing of whom it hears");
        let other: IpAddr = match gateway {
            IpAddr::V4(_) => [10, 77, 0, 78].into(),
            IpAddr::V6(_) => Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x78).into(),
        };
        node.receive(reply(other, Mac([2, 0, 0, 0, 7, 8])));
        assert!(node.awaits_reply(), "nobody has asked that one");
        node.receive(reply(gateway, TEST_HOST_MAC));
        assert!(!node.awaits_reply() && node.lan().unwrap().responded);
        // From then on it is enough to ask that one, calmly, and without a word to others.
        let mut probes = Vec::new();
        for _ in 0..1_000 {
            let now = node.run_ms(1);
            if !now.is_empty() {
                node.receive(reply(gateway, TEST_HOST_MAC));
            }
            probes.extend(now);
        }
        assert!((9..=11).contains(&probes.len()), "{probes:?}");
        assert!(probes.iter().all(|probes| *probes == (gateway, TEST_HOST_MAC)), "{probes:?}");
        // And all are asked again, in haste, when it does not answer.
        while node.run_ms(1).is_empty() {}
        assert!(count_probes(&node.run_ms(100)) >= 9 && node.awaits_reply());
        node.manual.set(NORMAL);
        node.run_ms(1);
        assert_eq!(node.run_ms(1_000), []);
        assert_eq!(node.lan(), None);
    }
}

#[test]
fn recently_seen_client_is_probed() {
    let mut node = Node::new(None);
    let packet = arp::Packet::request(TEST_HOST_MAC, TEST_HOST, VIP);
    node.receive(frame(Mac::BROADCAST, ETHERTYPE_ARP, &packet.to_bytes()));
    node.manual.set(PROBING);
    let probes = node.run_ms(50);
    assert!(probes.contains(&(TEST_HOST.into(), Mac::BROADCAST)), "{probes:?}");
    node.receive(reply(TEST_HOST.into(), TEST_HOST_MAC));
    assert!(!node.awaits_reply());
}

#[test]
fn silent_node_sends_no_probes() {
    let mut node = Node::new(Some(TEST_HOST.into()));
    node.manual.set(Directive { silent: true, ..PROBING });
    assert_eq!(node.run_ms(500), []);
    assert_eq!(node.lan(), None);
}

#[test]
fn probe_reply_counts_on_any_worker() {
    let manual = Manual::new(PROBING);
    let shares = |lan| {
        let (link, _) = MemoryNic::new(mac(0, 2), 1500);
        Shares { lan, links: [link].into_iter().collect() }
    };
    let (first, lan) = MemoryNic::new(mac(0, 1), 1500);
    let (second, other_queue) = MemoryNic::new(mac(0, 1), 1500);
    let config = config_of(0, Incarnation(100), shard_config());
    let shares = vec![shares(first), shares(second)];
    let built = build(config, shares, [manual.plane()]).unwrap();
    let mut node = Node { built, lan, manual, now_us: 0 };
    let peer: IpAddr = [10, 77, 0, 2].into();
    assert!(node.run_ms(50).iter().all(|(target, _)| *target == peer) && node.awaits_reply());
    other_queue.deliver(reply(peer, mac(1, 1)));
    node.run_ms(3);
    assert!(!node.awaits_reply());
    assert!(other_queue.take().is_none(), "the lead alone asks");
}

#[test]
fn nic_without_carrier_does_not_block_switchover() {
    for probing in [false, true] {
        let mut node = Node::new(None);
        let packet = arp::Packet::request(TEST_HOST_MAC, TEST_HOST, VIP);
        node.receive(frame(Mac::BROADCAST, ETHERTYPE_ARP, &packet.to_bytes()));
        node.lan.set_plugged(false);
        node.receive(frame(VMAC, ETHERTYPE_IPV4, &syn(7)));
        node.manual.set(Directive { quiesce: 1, probe_lan: probing, ..NORMAL });
        node.run_ms(20);
        assert_eq!(node.manual.report().quiesced, probing);
        // And what it took in vain does not come out late.
        node.lan.set_plugged(true);
        node.built.workers[0].run_once(&mut At(node.now_us + 1));
        let is_ip = |frame: Vec<u8>| Header::parse(&frame).unwrap().0.ethertype == ETHERTYPE_IPV4;
        assert_eq!(std::iter::from_fn(|| node.lan.take()).any(is_ip), !probing);
    }
}

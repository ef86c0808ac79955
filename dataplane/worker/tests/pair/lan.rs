//! Tests LAN probing: a node that suspects a LAN failure probes its neighbors and reports whether any of them replies.

use std::net::{IpAddr, Ipv6Addr};

use contract::{Directive, Incarnation, LanResponses};
use engine::addr::Addr;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Header, Mac};
use engine::wire::ndp::{Advertisement, Message};
use engine::wire::{Checksums, arp, ipv6};
use worker::{At, MemoryNic, Shares, Wire, Workers, build};

use crate::OPEN;
use crate::cluster::directive;
use crate::ipv6::solicitation;
use crate::manual::{AnyControl, Manual};
use crate::packets::{
    TEST_HOST, TEST_HOST_MAC, TEST_HOST_V6, arp_request, arp_request_from, frame, sent_from, syn,
};
use crate::world::{VIP, VMAC, build_from, config_of, mac, own_v6, shard_config};

const OWN: [u8; 4] = [10, 77, 0, 1];
const NORMAL: Directive = directive(OPEN);
const PROBING: Directive = Directive { probe_lan: true, ..NORMAL };

/// A single node and the network side of its LAN port.
struct Node {
    built: Workers<MemoryNic, AnyControl>,
    lan: Wire,
    manual: Manual,
    now_us: u64,
}

impl Node {
    /// Creates a node with an optional gateway.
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

    /// Runs one iteration per millisecond. Returns the target address and destination MAC of each LAN probe sent.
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

/// Returns the target address and destination MAC if the frame is an ARP request or a neighbor solicitation.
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
    assert_eq!(header.source, mac(0, 1), "probes should use the node's own MAC address");
    Some((target_addr, header.destination))
}

/// Builds the ARP reply or neighbor advertisement with which host `addr` responds to the node's probe.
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
    sent_from(from, &bytes)
}

/// Builds a request from `host` for the node's address. It proves only that the node can receive.
fn request_from(host: IpAddr) -> Vec<u8> {
    match host {
        IpAddr::V4(source) => arp_request_from(TEST_HOST_MAC, source, OWN.into()),
        IpAddr::V6(source) => solicitation(source, own_v6(0)),
    }
}

#[test]
fn probe_reply_proves_lan_works_over_ipv4_and_ipv6() {
    for gateway in [IpAddr::V4(TEST_HOST), TEST_HOST_V6.into()] {
        let count_probes = |probes: &[(IpAddr, Mac)]| {
            probes.iter().filter(|(target, _)| *target == gateway).count()
        };
        let mut node = Node::new(Some(gateway));
        let probes = node.run_ms(1_000);
        assert_eq!((probes.len(), count_probes(&probes)), (1, 1), "only the gateway is watched");
        assert_eq!(node.lan(), None);
        node.manual.set(PROBING);
        let since_us = node.now_us + 1_000;
        assert_eq!(
            count_probes(&node.run_ms(100)),
            6,
            "two neighbors use up the budget in six rounds"
        );
        let report = node.lan().unwrap();
        assert_eq!((report.responded, report.unanswered_since_us), (false, Some(since_us)));
        assert_eq!(report.neighbors, 2, "the peer should be probed as well");
        node.receive(request_from(gateway));
        assert!(node.awaits_reply(), "a request from a neighbor should not count as a reply");
        let other: IpAddr = match gateway {
            IpAddr::V4(_) => [10, 77, 0, 78].into(),
            IpAddr::V6(_) => Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x78).into(),
        };
        node.receive(reply(other, Mac([2, 0, 0, 0, 7, 8])));
        assert!(node.awaits_reply(), "a reply from a host that was not probed should be ignored");
        node.receive(reply(gateway, TEST_HOST_MAC));
        assert!(!node.awaits_reply() && node.lan().unwrap().responded);
        // From then on, the node probes only the responsive neighbor, by unicast and at a lower rate.
        let mut probes = Vec::new();
        for _ in 0..1_000 {
            let now = node.run_ms(1);
            if !now.is_empty() {
                node.receive(reply(gateway, TEST_HOST_MAC));
            }
            probes.extend(now);
        }
        assert!((2..=5).contains(&probes.len()), "{probes:?}");
        assert!(probes.iter().all(|probes| *probes == (gateway, TEST_HOST_MAC)), "{probes:?}");
        // When that neighbor stops replying, all neighbors are probed again at the higher rate.
        while node.run_ms(1).is_empty() {}
        assert!(count_probes(&node.run_ms(100)) >= 3 && node.awaits_reply());
        node.manual.set(NORMAL);
        node.run_ms(1);
        let probes = node.run_ms(1_000);
        assert_eq!((probes.len(), count_probes(&probes)), (1, 1));
        assert_eq!(node.lan(), None);
    }
}

#[test]
fn recently_seen_client_is_probed() {
    let mut node = Node::new(None);
    node.receive(arp_request(VIP));
    node.manual.set(PROBING);
    let probes = node.run_ms(50);
    assert!(probes.contains(&(TEST_HOST.into(), Mac::BROADCAST)), "{probes:?}");
    node.receive(reply(TEST_HOST.into(), TEST_HOST_MAC));
    assert!(!node.awaits_reply());
}

#[test]
fn silent_node_keeps_probing() {
    let mut node = Node::new(Some(TEST_HOST.into()));
    node.manual.set(Directive { silent: true, ..PROBING });
    assert!(node.run_ms(500).contains(&(TEST_HOST.into(), Mac::BROADCAST)));
    assert!(node.awaits_reply());
}

#[test]
fn probe_reply_counts_on_any_worker() {
    let manual = Manual::new(PROBING);
    let shares = |lan| {
        let (link, _) = MemoryNic::new(mac(0, 2), 1500);
        Shares { lan, further: Vec::new(), links: [link].into_iter().collect() }
    };
    let (first, lan) = MemoryNic::new(mac(0, 1), 1500);
    let (second, other_queue) = MemoryNic::new(mac(0, 1), 1500);
    let config = config_of(0, Incarnation(100), shard_config());
    let shares = vec![shares(first), shares(second)];
    let built = build(config, shares, manual.plane()).unwrap();
    let mut node = Node { built, lan, manual, now_us: 0 };
    let peer: IpAddr = [10, 77, 0, 2].into();
    assert!(node.run_ms(50).iter().all(|(target, _)| *target == peer) && node.awaits_reply());
    other_queue.deliver(reply(peer, mac(1, 1)));
    node.run_ms(3);
    assert!(!node.awaits_reply());
    assert!(other_queue.take().is_none(), "only the main worker should send probes");
}

#[test]
fn nic_without_carrier_does_not_block_switchover() {
    for probing in [false, true] {
        let mut node = Node::new(None);
        node.receive(arp_request(VIP));
        node.lan.set_plugged(false);
        node.receive(frame(VMAC, ETHERTYPE_IPV4, &syn(7)));
        node.manual.set(Directive { quiesce: 1, probe_lan: probing, ..NORMAL });
        node.run_ms(20);
        assert_eq!(node.manual.report().quiesced, probing);
        // Frames that were dropped while quiescing must not be sent when the carrier returns.
        node.lan.set_plugged(true);
        node.built.workers[0].run_once(&mut At(node.now_us + 1));
        let is_ip = |frame: Vec<u8>| Header::parse(&frame).unwrap().0.ethertype == ETHERTYPE_IPV4;
        assert_eq!(std::iter::from_fn(|| node.lan.take()).any(is_ip), !probing);
    }
}

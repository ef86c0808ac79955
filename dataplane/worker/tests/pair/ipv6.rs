//! Tests IPv6 alongside IPv4: takeovers, neighbor discovery, and multicast listener reports.

use std::net::Ipv6Addr;

use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV6, Header, Mac};
use engine::wire::ndp::{Advertisement, Message, Solicitation};
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len};
use engine::wire::{Checksums, checksum, icmpv6, ipv6, mld, tcp, udp};
use replication::Role;

use crate::client::{Client, Workload};
use crate::control::DETECTION_US;
use crate::network::{Impairments, Location};
use crate::world::{self, VIP_V6, VMAC, World, own_v6};
use crate::{OPEN, TEST_HOST_MAC, frame};

const TEST_HOST: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x77);

/// Starts an echo, a download and an upload over IPv6 on each client, and an echo over IPv4.
fn start_all(world: &mut World) {
    for client in 0..world.clients.len() {
        world.start_over_ipv6(client, Workload::Echo(400_000));
        world.start_over_ipv6(client, Workload::Download(1_500_000));
        world.start_over_ipv6(client, Workload::Upload(800_000));
        world.start(client, Workload::Echo(200_000));
    }
}

#[test]
fn healthy_pair_delivers_all_data() {
    let mut world = World::new(41, 2);
    start_all(&mut world);
    world.run_clients();
    let backup = world.counters(1);
    assert!(backup.records_applied > 100 && backup.digests_equal > 100, "{backup:?}");
    assert_eq!(world.network.service_tx[1].frames, 0, "the backup should send no service frames");
}

#[test]
fn all_data_survives_primary_failure_at_any_time() {
    for seed in 100..160 {
        let mut world = World::new(seed, 2);
        start_all(&mut world);
        world.run_up_to(20_000);
        assert!(!world.clients.iter().any(Client::is_done), "clients should still be active");
        world.kill(0);
        world.run_clients();
        assert_eq!(world.role(1), OPEN, "seed {seed}");
    }
}

#[test]
fn all_data_survives_primary_failure_on_lossy_network() {
    for seed in 1100..1140 {
        let mut world = World::new(seed, 1);
        world.make_lossy();
        start_all(&mut world);
        world.run_up_to(300_000);
        world.kill(0);
        world.run_clients();
        assert_eq!(world.role(1), OPEN, "seed {seed}");
    }
}

#[test]
fn nodes_may_have_different_worker_counts() {
    let shards = [world::shard_config(), world::shard_config()];
    let mut world = World::with(3100, 3, [3, 2], shards);
    start_all(&mut world);
    world.run_for(10_000);
    world.kill(0);
    world.run_clients();
    assert_eq!(world.role(1), OPEN);
}

/// Creates a pair whose LAN and link use only IPv6.
fn without_ipv4(seed: u64, workers: [u16; 2]) -> World {
    let shard = || world::shard_config().with(|it| it.vips = vec![VIP_V6.into()]);
    World::with(seed, 1, workers, [shard(), shard()])
}

#[test]
fn ipv6_only_lan_carries_heartbeats() {
    let mut world = without_ipv4(50, [1, 1]);
    world.start_over_ipv6(0, Workload::Echo(400_000));
    world.run_clients();
    // With the link down, only the heartbeats on the LAN show the backup that the primary is alive.
    world.impairments(Impairments { link_loss: 1000, ..Impairments::default() });
    world.run_for(10 * DETECTION_US);
    assert_eq!((world.role(1), world.is_serving(0)), (Role::Backup, true));
    let counters = world.counters(0);
    assert_eq!((counters.arp_requests, counters.gratuitous_arps), (0, 0));
    world.impairments(Impairments::default());
    world.start_over_ipv6(0, Workload::Download(1_500_000));
    world.run_for(10_000);
    world.kill(0);
    world.run_clients();
    assert_eq!(world.role(1), OPEN);
}

#[test]
fn ipv6_log_datagrams_fit_the_mtu_and_have_checksums() {
    let mut world = without_ipv4(55, [1, 1]);
    (0..4).for_each(|_| world.start_over_ipv6(0, Workload::Upload(200_000)));
    world.network.watch(&world::mac(1, 2).0);
    world.run_clients();
    let log = world.network.watched();
    let longest = log.iter().map(Vec::len).max().unwrap();
    assert!((14 + 1480..=14 + 1500).contains(&longest), "{longest}");
    for frame in &log {
        let (link, packet) = Header::parse(frame).unwrap();
        assert_eq!(link.ethertype, ETHERTYPE_IPV6);
        let ip = ipv6::Packet::parse(packet).unwrap();
        if ip.header.protocol == ipv6::PROTOCOL_UDP {
            assert!(udp::Datagram::parse_ipv6(&ip, Checksums::Verify).is_ok());
        }
    }
}

#[test]
fn log_over_ipv6_tolerates_a_lossy_link() {
    for seed in 2100..2120 {
        let mut world = without_ipv4(seed, [2, 1]);
        let (link_loss, link_reorder) = (10 + world.random.below(200), 100);
        world.impairments(Impairments {
            link_loss,
            link_reorder,
            link_duplicate: 20,
            lan_loss: 10,
        });
        for workload in
            [Workload::Echo(400_000), Workload::Download(1_500_000), Workload::Upload(2_000_000)]
        {
            world.start_over_ipv6(0, workload);
        }
        world.run_up_to(100_000);
        world.kill(0);
        world.run_clients();
        assert_eq!(world.role(1), OPEN, "seed {seed}");
        assert!(world.counters(1).digests_equal > 0, "seed {seed}");
    }
}

#[test]
fn reduced_path_mtu_is_replicated() {
    let mut world = World::new(51, 1);
    world.network.mtu = 1300;
    (0..2).for_each(|_| world.start_over_ipv6(0, Workload::Download(1_500_000)));
    world.run_for(12_000);
    assert!(world.counters(0).icmp_errors > 0);
    world.kill(0);
    world.run_clients();
    let successor = world.counters(1);
    assert!(successor.digests_equal > 0 && successor.records_refused == 0, "{successor:?}");
}

fn messages(frames: &[Vec<u8>]) -> Vec<(Mac, Message)> {
    let parse = |frame: &Vec<u8>| {
        let (link, packet) = Header::parse(frame).ok()?;
        let ip = ipv6::Packet::parse(packet).ok()?;
        Some((link.source, Message::parse(&ip, Checksums::Verify).ok()?))
    };
    frames.iter().filter_map(parse).collect()
}

/// Builds a neighbor solicitation for `target`, addressed to its solicited-node multicast group.
fn solicitation(source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let group = ipv6::solicited_node(target.into());
    let source_mac = (!source.is_unspecified()).then_some(TEST_HOST_MAC);
    let mut packet = Solicitation { source, target, source_mac }.to_bytes(group).to_vec();
    if source_mac.is_none() {
        packet.truncate(packet.len() - 8);
        packet[5] -= 8;
        update_checksum(&mut packet);
    }
    frame(Mac::of_group(group), ETHERTYPE_IPV6, &packet)
}

fn update_checksum(packet: &mut [u8]) {
    packet[42..44].fill(0);
    let (addresses, len) = (packet[8..40].first_chunk().unwrap(), packet.len() - 40);
    let protocol = ipv6::PROTOCOL_ICMPV6;
    let mut sum = checksum::pseudo_header_ipv6(addresses, protocol, len as u16);
    sum.add(&packet[40..]);
    packet[42..44].copy_from_slice(&sum.checksum().to_be_bytes());
}

#[test]
fn node_replies_for_own_addresses_and_for_vip_if_active() {
    let mut world = World::new(42, 1);
    for node in [0, 1] {
        let mac = world::mac(node, 1);
        for (target, expected) in [
            (own_v6(node), Some(mac)),
            (ipv6::link_local(mac), Some(mac)),
            (VIP_V6, (node == 0).then_some(VMAC)),
            ("fd77::1:64".parse().unwrap(), None),
        ] {
            let replies = messages(&world.replies_to(node, &solicitation(TEST_HOST, target)));
            let response = expected.map(|mac| {
                let (target_mac, solicited, replaces) = (Some(mac), true, true);
                (
                    mac,
                    Message::Advertisement(Advertisement {
                        target,
                        target_mac,
                        solicited,
                        replaces,
                    }),
                )
            });
            assert_eq!(replies, Vec::from_iter(response), "node {node}, {target}");
            let replies = world.replies_to(node, &echo_request(expected.unwrap_or(VMAC), target));
            let sources = replies.iter().map(|reply| {
                let (link, packet) = Header::parse(reply).unwrap();
                let ip = ipv6::Packet::parse(packet).unwrap();
                let (kind, _, _) = icmpv6::message(&ip, Checksums::Verify).unwrap();
                (kind, ip.header.source, link.source)
            });
            let expected = expected.map(|mac| (icmpv6::ECHO_REPLY, target, mac));
            assert_eq!(sources.collect::<Vec<_>>(), Vec::from_iter(expected), "{target}");
        }
    }
}

fn echo_request(to: Mac, destination: Ipv6Addr) -> Vec<u8> {
    let message = [icmpv6::ECHO_REQUEST, 0, 0, 0, 0, 1, 0, 1];
    icmpv6_frame(to, (TEST_HOST, destination), 64, &message)
}

fn icmpv6_frame(
    to: Mac,
    (source, destination): (Ipv6Addr, Ipv6Addr),
    hop_limit: u8,
    message: &[u8],
) -> Vec<u8> {
    let header = ipv6::Header {
        source,
        destination,
        protocol: ipv6::PROTOCOL_ICMPV6,
        hop_limit,
        traffic_class: 0,
        flow_label: 0,
    };
    let mut packet = [&header.to_bytes(message.len() as u16)[..], message].concat();
    update_checksum(&mut packet);
    frame(to, ETHERTYPE_IPV6, &packet)
}

#[test]
fn router_messages_and_multicast_pings_are_ignored() {
    let router: Ipv6Addr = "fe80::77".parse().unwrap();
    let prefix = [3, 4, 64, 0xc0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0];
    let advertisement = [
        &[134, 0, 0, 0, 9, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0],
        &prefix[..],
        &"fd79::".parse::<Ipv6Addr>().unwrap().octets(),
        &[5, 1, 0, 0, 0, 0, 5, 0],
    ]
    .concat();
    let redirect =
        [&[137, 0, 0, 0, 0, 0, 0, 0], &router.octets()[..], &TEST_HOST.octets()].concat();
    let (all, group) = (ipv6::ALL_NODES, Mac::of_group(ipv6::ALL_NODES));
    let echo = [icmpv6::ECHO_REQUEST, 0, 0, 0, 0, 1, 0, 1];
    let mut world = World::new(53, 1);
    world.inject(Location::Lan(0), frame(VMAC, ETHERTYPE_IPV6, &syn(7)));
    world.run_for(2_000);
    let before = world.counters(0);
    for (to, addresses, message) in [
        (group, (router, all), &advertisement),
        (VMAC, (router, VIP_V6), &redirect),
        (group, (router, all), &[133, 0, 0, 0, 0, 0, 0, 0].to_vec()),
        (group, (TEST_HOST, all), &echo.to_vec()),
    ] {
        let replies = world.replies_to(0, &icmpv6_frame(to, addresses, 255, message));
        assert_eq!(replies, Vec::<Vec<u8>>::new(), "{}", message[0]);
    }
    let after = world.counters(0);
    assert_eq!(after.drop_protocol - before.drop_protocol, 4);
    // The unacknowledged SYN-ACK is still retransmitted to the original MAC address.
    world.network.watch(&TEST_HOST_MAC.0);
    world.run_for(1_500_000);
    assert!(world.network.watched().iter().any(|frame| frame[6..12] == VMAC.0));
}

#[test]
fn solicitations_that_crossed_a_router_are_dropped() {
    let mut world = World::new(54, 1);
    let mut query = solicitation(TEST_HOST, VIP_V6);
    assert_eq!(messages(&world.replies_to(0, &query)).len(), 1);
    query[14 + 7] = 254;
    let before = world.counters(0).drop_malformed;
    assert_eq!(world.replies_to(0, &query), Vec::<Vec<u8>>::new());
    assert_eq!(world.counters(0).drop_malformed - before, 1);
}

#[test]
fn duplicate_address_probe_for_vip_gets_multicast_reply() {
    let mut world = World::new(43, 1);
    let probe = solicitation(Ipv6Addr::UNSPECIFIED, VIP_V6);
    world.network.watch(&Mac::of_group(ipv6::ALL_NODES).0);
    world.inject(Location::Lan(0), probe);
    world.run_for(2_000);
    let found = messages(&world.network.watched());
    let target_mac = Some(VMAC);
    let advertisement =
        Advertisement { target: VIP_V6, target_mac, solicited: false, replaces: true };
    assert!(found.contains(&(VMAC, Message::Advertisement(advertisement))), "{found:?}");
}

#[test]
fn takeover_is_announced_over_ipv4_and_ipv6() {
    let mut world = World::new(44, 1);
    start_all(&mut world);
    world.run_for(10_000);
    world.network.watch(&Mac::of_group(ipv6::ALL_NODES).0);
    world.kill(0);
    world.run(100_000, |world| world.is_serving(1));
    let before = world.counters(1);
    world.run_for(1_000);
    let found = messages(&world.network.watched());
    let expected =
        Advertisement { target: VIP_V6, target_mac: Some(VMAC), solicited: false, replaces: true };
    assert_eq!(found.last(), Some(&(VMAC, Message::Advertisement(expected))));
    assert!(before.unsolicited_advertisements >= 1 && before.gratuitous_arps >= 1);
    let first = world.network.service_tx[1]
        .first
        .clone()
        .expect("the new primary should have sent a frame");
    let (link, _) = Header::parse(&first).unwrap();
    assert_eq!(link.ethertype, ETHERTYPE_ARP, "announcements should precede all other packets");
}

/// Returns the multicast groups in an MLD report.
fn groups(frame: &[u8]) -> Vec<Ipv6Addr> {
    let (_, packet) = Header::parse(frame).unwrap();
    let ip = ipv6::Packet::parse(packet).unwrap();
    let (kind, _, message) = icmpv6::message(&ip, Checksums::Verify).unwrap();
    assert_eq!((kind, ip.header.hop_limit), (icmpv6::MULTICAST_LISTENER_REPORT, 1));
    let group = |record: &[u8]| <[u8; 16]>::try_from(&record[4..]).unwrap().into();
    message[8..].chunks(20).map(group).collect()
}

#[test]
fn mld_query_gets_a_report_of_the_nodes_groups() {
    let mut world = World::new(45, 1);
    let query = {
        let header = ipv6::Header {
            source: "fe80::77".parse().unwrap(),
            destination: ipv6::ALL_NODES,
            protocol: ipv6::PROTOCOL_ICMPV6,
            hop_limit: 1,
            traffic_class: 0,
            flow_label: 0,
        };
        let mut packet = [&header.to_bytes(28)[..], &[0; 28]].concat();
        packet[40] = icmpv6::MULTICAST_LISTENER_QUERY;
        update_checksum(&mut packet);
        frame(Mac::of_group(ipv6::ALL_NODES), ETHERTYPE_IPV6, &packet)
    };
    for node in [0, 1] {
        world.network.watch(&Mac::of_group(mld::ALL_ROUTERS).0);
        world.inject(Location::Lan(node), query.clone());
        world.run_for(2_000);
        let reports = world.network.watched();
        let report = reports.iter().find(|frame| frame[6..12] == world::mac(node, 1).0);
        let groups = groups(report.expect("the node should send an MLD report"));
        let group_of = |address: Ipv6Addr| ipv6::solicited_node(address.into());
        assert!(
            groups.contains(&group_of(own_v6(node)))
                && groups.contains(&group_of(ipv6::link_local(world::mac(node, 1))))
        );
        assert_eq!(
            groups.contains(&group_of(VIP_V6)),
            node == 0,
            "only the active node should report the VIP's group"
        );
    }
}

fn syn(port: u16) -> Vec<u8> {
    let flow = Flow { local: Endpoint::new(TEST_HOST, 4000), remote: Endpoint::new(VIP_V6, port) };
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

#[test]
fn closed_port_gets_rst_only_from_the_primary() {
    let mut world = World::new(46, 1);
    let syn = frame(VMAC, ETHERTYPE_IPV6, &syn(99));
    let replies = world.replies_to(0, &syn);
    assert_eq!(replies.len(), 1);
    let (link, packet) = Header::parse(&replies[0]).unwrap();
    assert_eq!((link.source, link.ethertype), (VMAC, ETHERTYPE_IPV6));
    let reset = Segment::parse(packet, Checksums::Verify).unwrap();
    assert!(reset.flags.rst() && reset.flags.ack());
    assert_eq!(world.replies_to(1, &syn), Vec::<Vec<u8>>::new());
}

#[test]
fn stale_neighbor_is_probed_by_unicast() {
    let mut world = World::new(47, 1);
    world.inject(Location::Lan(0), frame(VMAC, ETHERTYPE_IPV6, &syn(7)));
    world.network.watch(&TEST_HOST_MAC.0);
    // The SYN-ACK is never acknowledged. By its last retransmission, the neighbor entry is stale.
    world.run_for(40_000_000);
    let solicitations = messages(&world.network.watched());
    let (source, source_mac) = (own_v6(0), Some(world::mac(0, 1)));
    let query = Solicitation { source, target: TEST_HOST, source_mac };
    assert_eq!(solicitations, [(world::mac(0, 1), Message::Solicitation(query))]);
}

#[test]
fn backup_resolves_clients_before_takeover() {
    let mut world = World::new(48, 2);
    // Discard the clients' multicasts, from which the backup would otherwise learn their addresses.
    world.pause(1, 30_000);
    (0..2).for_each(|client| world.start_over_ipv6(client, Workload::Download(1_500_000)));
    world.run_for(10_000);
    world.discard_input(1);
    world.run_for(30_000);
    let before = world.counters(1).neighbour_solicitations;
    assert!(before > 0, "the backup should have solicited the clients from its own address");
    world.kill(0);
    world.run(100_000, |world| world.is_serving(1));
    world.run_clients();
    let after = world.counters(1);
    assert_eq!((after.neighbour_solicitations, after.drop_neighbour_waiting), (before, 0));
}

#[test]
fn advertisement_replaces_entry_only_with_override_flag() {
    const OTHER: Mac = Mac([2, 0, 0, 0, 7, 8]);
    let moves_to_other = |replaces| {
        let mut world = World::new(49, 1);
        world.inject(Location::Lan(0), frame(VMAC, ETHERTYPE_IPV6, &syn(7)));
        world.run_for(2_000);
        let (target_mac, solicited) = (Some(OTHER), true);
        let found = Advertisement { target: TEST_HOST, target_mac, solicited, replaces };
        let header =
            Header { destination: world::mac(0, 1), source: OTHER, ethertype: ETHERTYPE_IPV6 };
        let packet = found.to_bytes(own_v6(0));
        world.inject(Location::Lan(0), [&header.to_bytes()[..], &packet].concat());
        world.network.watch(&OTHER.0);
        // The SYN-ACK is never acknowledged, so it is retransmitted.
        world.run_for(1_500_000);
        world.network.watched().iter().any(|frame| frame[6..12] == VMAC.0)
    };
    assert!(!moves_to_other(false));
    assert!(moves_to_other(true));
}

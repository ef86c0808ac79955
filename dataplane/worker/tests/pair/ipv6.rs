//! Tests IPv6 alongside IPv4: takeovers, neighbor discovery, and multicast listener reports.

use std::net::Ipv6Addr;

use contract::Role;
use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV6, Header, Mac};
use engine::wire::ndp::{Advertisement, Message, Solicitation};
use engine::wire::tcp::Flags;
use engine::wire::{Checksums, icmpv6, ipv6, mld, udp};

use crate::client::Workload;
use crate::cluster::LOSSY;
use crate::network::{Impairments, Location};
use crate::packets::{TEST_HOST_MAC, TEST_HOST_V6, frame, icmpv6_frame, packet, sent_from};
use crate::world::{self, DETECTION_US, VIP_V6, VMAC, World, own_v6, shard_config};
use crate::{OPEN, kill_under_load};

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
    for seed in random::seeds(100..160) {
        let mut world = World::new(seed, 2);
        start_all(&mut world);
        world.run_up_to(20_000);
        kill_under_load(&mut world, 0);
        world.run_clients();
        assert_eq!(world.role(1), OPEN, "seed {seed}");
    }
}

#[test]
fn all_data_survives_primary_failure_on_lossy_network() {
    for seed in random::seeds(1100..1140) {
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
    let mut world = World::with_workers(3100, 3, [3, 2]);
    start_all(&mut world);
    world.run_for(10_000);
    world.kill(0);
    world.run_clients();
    assert_eq!(world.role(1), OPEN);
}

/// Creates a pair whose LAN and link use only IPv6.
fn without_ipv4(seed: u64, workers: [u16; 2]) -> World {
    World::with(seed, 1, workers, &shard_config().with(|it| it.vips = vec![VIP_V6.into()]))
}

#[test]
fn ipv6_only_lan_carries_heartbeats() {
    let mut world = without_ipv4(50, [1, 1]);
    world.start_over_ipv6(0, Workload::Echo(400_000));
    world.run_clients();
    // With the link down, only heartbeats on the LAN can inform the backup of its removal. Otherwise it takes over.
    world.impairments(Impairments { link_loss: 1000, ..Impairments::default() });
    world.run_for(10 * DETECTION_US);
    assert_eq!((world.role(1), world.is_serving(0)), (Role::Spare, true));
    let counters = world.counters(0);
    assert_eq!((counters.arp_requests, counters.gratuitous_arps), (0, 0));
    world.impairments(Impairments::default());
    world.run(3_000_000, |world| world.role(1) == Role::Backup);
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
    for seed in random::seeds(2100..2120) {
        let mut world = without_ipv4(seed, [2, 1]);
        let link_loss = 10 + world.random.below(200);
        world.impairments(Impairments { link_loss, lan_loss: 10, ..LOSSY });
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
pub fn solicitation(source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let group = ipv6::solicited_node(target.into());
    let source_mac = (!source.is_unspecified()).then_some(TEST_HOST_MAC);
    let packet = Solicitation { source, target, source_mac }.to_bytes(group);
    // The last 8 bytes are the option with the source's MAC address.
    let end = packet.len() - if source_mac.is_some() { 0 } else { 8 };
    icmpv6_frame(Mac::of_group(group), (source, group), 255, &packet[ipv6::HEADER_LEN..end])
}

/// Returns the entry of `messages` for an advertisement that `target` is at `mac`.
fn advertised(target: Ipv6Addr, mac: Mac, solicited: bool) -> (Mac, Message) {
    let advertisement = Advertisement { target, target_mac: Some(mac), solicited, replaces: true };
    (mac, Message::Advertisement(advertisement))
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
            let replies = messages(&world.replies_to(node, &solicitation(TEST_HOST_V6, target)));
            let response = expected.map(|mac| advertised(target, mac, true));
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
    icmpv6_frame(to, (TEST_HOST_V6, destination), 64, &message)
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
        [&[137, 0, 0, 0, 0, 0, 0, 0], &router.octets()[..], &TEST_HOST_V6.octets()].concat();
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
        (group, (TEST_HOST_V6, all), &echo.to_vec()),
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
    let mut query = solicitation(TEST_HOST_V6, VIP_V6);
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
    assert!(found.contains(&advertised(VIP_V6, VMAC, false)), "{found:?}");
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
    assert_eq!(found.last(), Some(&advertised(VIP_V6, VMAC, false)));
    assert!(before.unsolicited_advertisements >= 1 && before.gratuitous_arps >= 1);
    let (link, _) = Header::parse(world.network.first_service_frame(1)).unwrap();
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
    let message = [&[icmpv6::MULTICAST_LISTENER_QUERY][..], &[0; 27]].concat();
    let addresses = ("fe80::77".parse().unwrap(), ipv6::ALL_NODES);
    let query = icmpv6_frame(Mac::of_group(ipv6::ALL_NODES), addresses, 1, &message);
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

pub fn syn(port: u16) -> Vec<u8> {
    let (local, remote) = (Endpoint::new(TEST_HOST_V6, 4000), Endpoint::new(VIP_V6, port));
    packet(Flow { local, remote }, Flags::SYN, (SeqNumber(1), SeqNumber(0)), &[])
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
    let query = Solicitation { source, target: TEST_HOST_V6, source_mac };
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
    world.network.tap(Location::Lan(1));
    world.kill(0);
    crate::assert_no_resolution_after_takeover(&mut world);
}

#[test]
fn advertisement_replaces_entry_only_with_override_flag() {
    const OTHER: Mac = Mac([2, 0, 0, 0, 7, 8]);
    let moves_to_other = |replaces| {
        let mut world = World::new(49, 1);
        world.inject(Location::Lan(0), frame(VMAC, ETHERTYPE_IPV6, &syn(7)));
        world.run_for(2_000);
        let (target_mac, solicited) = (Some(OTHER), true);
        let found = Advertisement { target: TEST_HOST_V6, target_mac, solicited, replaces };
        let advertisement = frame(world::mac(0, 1), ETHERTYPE_IPV6, &found.to_bytes(own_v6(0)));
        world.inject(Location::Lan(0), sent_from(OTHER, &advertisement));
        world.network.watch(&OTHER.0);
        // The SYN-ACK is never acknowledged, so it is retransmitted.
        world.run_for(1_500_000);
        world.network.watched().iter().any(|frame| frame[6..12] == VMAC.0)
    };
    assert!(!moves_to_other(false));
    assert!(moves_to_other(true));
}

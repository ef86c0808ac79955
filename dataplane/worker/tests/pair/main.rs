//! Tests a pair of nodes under a simulated clock. The nodes run the production workers, and the clients use the smoltcp
//! TCP stack.

#![allow(clippy::unwrap_used, reason = "panicking is how a test reports a failure")]

mod blocking;
mod busy_rejoin;
mod capture;
mod checks;
mod client;
mod cluster;
mod conversations;
mod direct;
mod flood;
mod forward_secrecy;
mod forwarding;
mod ingress;
mod ipv6;
mod keys;
mod lan;
mod late_binding;
mod latency;
mod links;
mod listing;
mod majority;
mod manual;
mod neighbors;
mod network;
mod overload;
mod packets;
mod queues;
mod rejoin;
mod reload;
mod routed;
mod scripted;
mod several;
mod single;
mod slow_readers;
mod switchover;
mod traffic;
mod unserved;
mod work;
mod world;

use std::collections::HashSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use contract::{GateMode, Role};
use engine::wire::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, Header};
use engine::wire::segment::Segment;
use engine::wire::{Checksums, arp};
use worker::{Event, MonotonicClock, spawn};

use crate::client::{Client, Workload};
use crate::cluster::{CONFIRMED, directive};
use crate::network::{Impairments, Location, Random};
use crate::packets::{
    TEST_HOST_MAC, arp_request, echo_request, fragmentation_needed, frame, syn, syn_from,
};
use crate::world::{DETECTION_US, VIP, VMAC, World, shard_config, single_node};

const OPEN: Role = Role::Primary(GateMode::Open);

/// Starts an echo, a download and an upload on each client, sized to take a few tenths of a second.
fn start_all(world: &mut World) {
    for client in 0..world.clients.len() {
        world.start(client, Workload::Echo(400_000));
        world.start(client, Workload::Download(1_500_000));
        world.start(client, Workload::Upload(800_000));
    }
}

/// Kills `node` under load within `within_us`, and asserts that the other node serves all clients to completion.
fn survive_kill(world: &mut World, node: usize, within_us: u64, seed: u64) {
    start_all(world);
    world.run_up_to(within_us);
    kill_under_load(world, node);
    world.run_clients();
    assert_eq!(world.role(1 - node), OPEN, "seed {seed}");
}

fn kill_under_load(world: &mut World, node: usize) {
    assert!(!world.clients.iter().any(Client::is_done), "clients should still be active");
    world.kill(node);
}

#[test]
fn healthy_pair_delivers_all_data() {
    let mut world = World::new(1, 2);
    start_all(&mut world);
    world.run_clients();
    let backup = world.counters(1);
    assert!(backup.records_applied > 100 && backup.digests_equal > 100, "{backup:?}");
    assert_eq!(world.role(0), CONFIRMED);
    assert_eq!(world.network.service_tx[1].frames, 0, "the backup should send no service frames");
    world.run_for(3_000_000);
    assert!(world.converges(0, 1));
}

#[test]
fn all_data_survives_primary_failure_at_any_time() {
    for seed in random::seeds(0..120) {
        let mut world = World::new(seed, 2);
        survive_kill(&mut world, 0, 20_000, seed);
    }
}

#[test]
fn all_data_survives_primary_failure_on_lossy_network() {
    let mut removals = 0;
    for seed in random::seeds(1000..1100) {
        let mut world = World::new(seed, 1);
        world.make_lossy();
        start_all(&mut world);
        world.run_up_to(300_000);

        // The link rarely loses five heartbeats in a row. No backup is then left to take over.
        if world.role(1) == Role::Spare {
            removals += 1;
            continue;
        }

        kill_under_load(&mut world, 0);
        world.run_clients();
        assert_eq!(world.role(1), OPEN, "seed {seed}");
    }

    assert!(removals <= 1, "the packet loss removed the backup {removals} times");
}

#[test]
fn all_data_survives_backup_failure() {
    for seed in random::seeds(2000..2040) {
        let mut world = World::new(seed, 1);
        survive_kill(&mut world, 1, 20_000, seed);
    }
}

#[test]
fn nodes_may_have_different_worker_counts() {
    for (seed, workers) in (3000..).zip([[2, 1], [1, 3], [3, 2], [2, 4]]) {
        let mut world = World::with_workers(seed, 3, workers);
        start_all(&mut world);
        world.run_for(10_000);
        kill_under_load(&mut world, 0);
        world.run_clients();
        assert_eq!(world.role(1), OPEN);
    }
}

#[test]
fn stalled_primary_steps_down_without_sending() {
    let switched = (4000..4040).map(|seed| (seed, World::new(seed, 1)));
    let flooded = (7000..7010).map(|seed| (seed, ingress::flooded(seed, 1, [1, 1])));
    for (seed, mut world) in switched.chain(flooded) {
        start_all(&mut world);
        world.run_up_to(20_000);
        world.pause(0, 200_000);
        world.run_for(60_000);
        let before = world.network.service_tx[0].frames;
        let end_us = world.now_us + 300_000;
        world.run(300_000, |world| world.role(0) != CONFIRMED);
        assert_eq!((world.role(0), world.role(1)), (Role::Spare, OPEN), "seed {seed}");
        world.run_for(end_us - world.now_us);
        assert_eq!((world.role(0), world.role(1)), (Role::Backup, CONFIRMED), "seed {seed}");
        assert_eq!(
            world.network.service_tx[0].frames, before,
            "seed {seed}: the stalled node sent service frames"
        );
        world.run_clients();
    }
}

/// After a stall, a node cannot know its role until it has received a heartbeat, so it may only contact its peer and
/// test its LAN.
#[test]
fn stalled_node_sends_only_heartbeats_and_probes() {
    let mut world = World::new(6, 1);
    start_all(&mut world);
    world.run_for(5_000);
    // Kill the peer as well, so that the post-stall quarantine never ends.
    world.pause(0, 200_000);
    world.kill(1);
    let own = Ipv4Addr::new(10, 77, 0, 1);
    let queries = [
        arp_request(own),
        arp_request(VIP),
        frame(world::mac(0, 1), ETHERTYPE_IPV4, &echo_request(own)),
        frame(VMAC, ETHERTYPE_IPV4, &echo_request(VIP)),
        frame(VMAC, ETHERTYPE_IPV4, &syn(7)),
        frame(VMAC, ETHERTYPE_IPV4, &syn(99)),
    ];
    world.network.tap(Location::Lan(0));
    for at_us in [0, 100_000, 200_000, 400_000] {
        queries.iter().for_each(|query| world.inject(Location::Lan(0), query.clone()));
        world.run_for(at_us);
    }
    let sent = world.network.tapped();
    assert!(!sent.is_empty(), "the node should send heartbeats");
    let peer = world::mac(1, 1);
    let is_probe = |frame: &[u8]| {
        frame[..3] == [0x33, 0x33, 0xff]
            || arp::Packet::parse(&frame[14..])
                .is_ok_and(|arp| arp.operation == arp::Operation::Request && arp.sender_ip == own)
    };
    for frame in sent {
        assert!(
            (frame[..6] == peer.0 || is_probe(&frame)) && frame[6..12] == world::mac(0, 1).0,
            "{frame:02x?}"
        );
    }
}

#[test]
fn idle_connections_survive_takeover() {
    for idle_us in [1_000, 400_000, 90_000_000] {
        let mut world = World::new(5, 2);
        (0..2).for_each(|client| world.start(client, Workload::Idle(20_000)));
        world.run_for(100_000);
        world.fail_over();
        world.run_for(idle_us);
        world.clients.iter_mut().for_each(Client::wake);
        world.run_clients();
    }
}

#[test]
fn new_connections_wait_for_the_takeover() {
    let mut world = World::new(10, 1);
    world.kill(0);
    start_all(&mut world);
    world.run_clients();
}

#[test]
fn failover_pause_is_close_to_the_detection_timeout() {
    for seed in random::seeds(5000..5020) {
        let mut world = World::new(seed, 1);
        start_all(&mut world);
        world.run_up_to(15_000);
        world.kill(0);
        let killed_us = world.now_us;
        world.run(1_000_000, |world| world.is_serving(1));
        let served_us = world.now_us - killed_us;
        assert!(served_us < DETECTION_US + 2_000, "seed {seed}: {served_us} us");
        world.run_clients();
    }
}

#[test]
fn diverged_backup_reports_mismatch_and_never_serves() {
    let other = shard_config().with(|it| it.isn_key = [7; 16]);
    let mut world = World::customized(6, 1, [1, 1], &shard_config(), |node, config| {
        if node == 1 {
            config.groups[0].shard = other.clone().build().unwrap();
        }
    });
    start_all(&mut world);
    world.run_clients();
    let is_mismatch = |event: &Event| matches!(event, Event::DigestMismatch(_));
    assert!(world.nodes[1].event_log.iter().any(is_mismatch));
    assert_eq!((world.role(0), world.role(1)), (OPEN, Role::Spare));
    world.kill(0);
    world.run_for(500_000);
    assert_eq!(world.network.service_tx[1].frames, 0);
}

#[test]
fn backup_resolves_clients_before_takeover() {
    let mut world = World::new(13, 2);
    // Discard the clients' broadcasts, from which the backup would otherwise learn their addresses.
    world.pause(1, 30_000);
    start_all(&mut world);
    world.run_for(10_000);
    world.discard_input(1);
    world.run_for(30_000);
    world.network.tap(Location::Lan(1));
    kill_under_load(&mut world, 0);
    assert_no_resolution_after_takeover(&mut world);
}

/// Runs the clients, and checks the tapped frames of node 1. Before it claims the VIP, it probes its known neighbors.
#[track_caller]
fn assert_no_resolution_after_takeover(world: &mut World) {
    world.run(100_000, |world| world.is_serving(1));
    world.run_clients();

    let sent = world.network.tapped();
    let claim = sent.iter().position(|frame| frame[6..12] == VMAC.0).unwrap();
    let is_request = |frame: &&Vec<u8>| {
        let is_solicitation = frame[..6] == [0xff; 6] || frame[..3] == [0x33, 0x33, 0xff];
        is_solicitation && frame[6..12] == world::mac(1, 1).0
    };
    assert_eq!(sent[claim..].iter().find(is_request), None);
    assert_eq!(world.counters(1).drop_neighbour_waiting, 0);
}

#[test]
fn vip_is_announced_only_after_the_log_is_applied() {
    let mut world = World::new(7, 1);
    start_all(&mut world);
    world.run_for(10_000);
    world.kill(0);
    world.run_for(40_000);
    assert_eq!(
        world.network.service_tx[1].frames, 0,
        "the backup should send no service frames before the timeout"
    );
    world.run(100_000, |world| world.is_serving(1));
    world.run_for(1_000);
    let first = world.network.first_service_frame(1);
    let packet =
        arp::Packet::parse(&first[14..]).expect("the first frame should be the ARP announcement");
    assert_eq!(packet, arp::Packet::announcement(VMAC, VIP));
    let order = |event: &Event| match event {
        Event::LogApplied { .. } => Some(1),
        Event::Claimed { .. } => Some(2),
        Event::FirstPacket { .. } => Some(3),
        _ => None,
    };
    let steps: Vec<_> = world.nodes[1].event_log.iter().filter_map(order).collect();
    assert_eq!(steps, [1, 2, 3]);
}

#[test]
fn garbage_frames_do_not_affect_clients() {
    let mut world = World::new(8, 1);
    start_all(&mut world);
    let mut random = Random(99);
    for _ in 0..300 {
        for location in [Location::Lan(0), Location::Lan(1), Location::Link(0), Location::Link(1)] {
            let mut frame: Vec<u8> = (0..random.below(200)).map(|_| random.bits() as u8).collect();
            if random.chance(700, 1000) && frame.len() > 14 {
                frame[..6].copy_from_slice(&VMAC.0);
                frame[12..14].copy_from_slice(&[8, (random.below(2) * 6) as u8]);
            }
            world.inject(location, frame);
        }
        world.run_for(500);
    }
    world.run_clients();
    assert_eq!(world.role(1), Role::Backup);
    let counters = world.counters(0);
    assert!(counters.drop_malformed + counters.drop_not_for_us > 100, "{counters:?}");
}

#[test]
fn node_replies_for_own_address_and_for_vip_if_active() {
    let mut world = World::new(11, 1);
    for node in [0, 1] {
        let own = Ipv4Addr::new(10, 77, 0, 1 + node as u8);
        for (address, expected) in
            [(own, Some(world::mac(node, 1))), (VIP, (node == 0).then_some(VMAC))]
        {
            let replies = world.replies_to(node, &arp_request(address));
            let macs =
                replies.iter().map(|reply| arp::Packet::parse(&reply[14..]).unwrap().sender_mac);
            assert_eq!(macs.collect::<Vec<_>>(), Vec::from_iter(expected), "{address}");
            let destination = expected.unwrap_or(VMAC);
            let replies =
                world.replies_to(node, &frame(destination, ETHERTYPE_IPV4, &echo_request(address)));
            let sources = replies.iter().map(|reply| Header::parse(reply).unwrap().0.source);
            assert_eq!(sources.collect::<Vec<_>>(), Vec::from_iter(expected), "{address}");
        }
    }
}

#[test]
fn closed_port_gets_rst_only_from_the_primary() {
    for (seed, ethertype, syn) in
        [(12, ETHERTYPE_IPV4, syn(99)), (46, ETHERTYPE_IPV6, ipv6::syn(99))]
    {
        let mut world = World::new(seed, 1);
        let syn = frame(VMAC, ethertype, &syn);
        let replies = world.replies_to(0, &syn);
        assert_eq!(replies.len(), 1);
        let (link, packet) = Header::parse(&replies[0]).unwrap();
        assert_eq!((link.source, link.ethertype), (VMAC, ethertype));
        let reset = Segment::parse(packet, Checksums::Verify).unwrap();
        assert!(reset.flags.rst() && reset.flags.ack());
        assert_eq!(world.replies_to(1, &syn), Vec::<Vec<u8>>::new());
        assert_eq!(world.counters(1).drop_not_serving, 1);
    }
}

#[test]
fn duplicated_and_reordered_log_is_harmless() {
    let mut world = World::new(9, 1);
    let impairments =
        Impairments { link_duplicate: 500, link_reorder: 500, ..Impairments::default() };
    world.impairments(impairments);
    start_all(&mut world);
    world.run_clients();
    assert_eq!(world.role(1), Role::Backup);
    let duplicates = world.counters(1);
    assert_eq!(duplicates.records_refused, 0);
}

#[test]
fn reduced_path_mtu_is_replicated() {
    let mut world = World::new(17, 2);
    world.network.mtu = 1000;
    start_all(&mut world);
    world.run_for(12_000);
    assert!(world.counters(0).icmp_errors > 0);
    kill_under_load(&mut world, 0);
    world.run_clients();
    let successor = world.counters(1);
    assert!(successor.digests_equal > 0 && successor.records_refused == 0, "{successor:?}");
}

#[test]
fn icmp_error_for_no_segment_in_flight_is_not_logged() {
    const FLOOD: u64 = 500;
    let mut world = World::new(18, 1);
    start_all(&mut world);
    world.run_for(5_000);
    let before = world.counters(0).batches;
    let forged = frame(TEST_HOST_MAC, ETHERTYPE_IPV4, &syn(7));
    for number in 0..FLOOD {
        let mut quoted = forged.clone();
        quoted[6..12].copy_from_slice(&VMAC.0);
        quoted[26..34].copy_from_slice(&[10, 77, 0, 100, 10, 77, 0, 10]);
        quoted[34..36].copy_from_slice(&[0, 7]);
        quoted[36..38].copy_from_slice(&(40_000 + number as u16).to_be_bytes());
        world.inject(Location::Lan(0), fragmentation_needed(&quoted, 600));
    }
    world.run_for(3_000);
    let counters = world.counters(0);
    assert_eq!((counters.icmp_errors, counters.drop_icmp_error), (0, FLOOD));
    assert!(counters.batches > before, "the node should keep serving");
    world.run_clients();
}

/// The only test with threads and a real clock. It covers directives from the main worker and handoffs between workers.
#[test]
fn workers_on_threads_serve_together() {
    let (_control, built, lan, _link) = single_node(0, 3, directive(OPEN));
    let stop = Arc::new(AtomicBool::new(false));
    let clock = MonotonicClock::since(Instant::now());
    let threads: Vec<_> = built
        .workers
        .into_iter()
        .map(|worker| spawn(worker, None, clock, Arc::clone(&stop), || ()).unwrap())
        .collect();
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut replied_ports = HashSet::new();
    while replied_ports.len() < 40 && Instant::now() < deadline {
        for port in 1..=40 {
            lan.deliver(frame(VMAC, ETHERTYPE_IPV4, &syn_from(5000 + port, 7)));
        }
        std::thread::sleep(Duration::from_millis(5));
        while let Some(reply) = lan.take() {
            let (link, packet) = Header::parse(&reply).unwrap();
            if link.ethertype == ETHERTYPE_IPV4 {
                let segment = Segment::parse(packet, Checksums::Verify).unwrap();
                assert!(segment.flags.syn() && segment.flags.ack());
                replied_ports.insert(segment.flow.local.port);
            }
        }
    }
    stop.store(true, Ordering::Relaxed);
    let workers: Vec<_> = threads.into_iter().map(|thread| thread.join().unwrap()).collect();
    assert_eq!(replied_ports.len(), 40, "{workers:?}");
}

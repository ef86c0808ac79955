//! Tests flood ingress. The switch floods service frames to both nodes, so clients do not have to retransmit anything
//! after a takeover.

use std::net::Ipv4Addr;

use engine::wire::arp;
use engine::wire::ethernet::{ETHERTYPE_IPV4, Header, Mac};
use worker::{Event, FloodLimits, Ingress};

use crate::client::Workload;
use crate::neighbors::conflict_probes;
use crate::network::Location;
use crate::packets::{
    TEST_HOST_MAC, arp_request, echo_request, frame, syn, syn_from, tcp_segments,
};
use crate::rejoin::rejoin;
use crate::world::{self, DETECTION_US, VIP, VMAC, World, shard_config};
use crate::{OPEN, kill_under_load, start_all, survive_kill};

const BUFFER_LIMITS: FloodLimits = FloodLimits { max_age_us: 200_000, frames: 4096 };
const FLOOD: Ingress = Ingress::Flood(BUFFER_LIMITS);
/// Time that a takeover may take beyond the detection timeout, to allow for the heartbeat interval, one round trip and
/// a few iterations.
const TAKEOVER_US: u64 = 2_000;

fn with_ingress(seed: u64, clients: usize, workers: [u16; 2], ingress: Ingress) -> World {
    World::customized(seed, clients, workers, &shard_config(), |_, config| config.ingress = ingress)
}

pub fn flooded(seed: u64, clients: usize, workers: [u16; 2]) -> World {
    with_ingress(seed, clients, workers, FLOOD)
}

#[test]
fn healthy_pair_delivers_all_data_from_one_node() {
    let mut world = flooded(1, 2, [1, 1]);
    start_all(&mut world);
    world.run_clients();
    assert_eq!(world.network.service_tx[1].frames, 0, "the backup should send no service frames");
    let backup = world.counters(1);
    assert!(backup.kept > 1000 && backup.digests_equal > 100, "{backup:?}");
    assert_eq!((backup.replayed, backup.drop_not_serving), (0, 0));
    world.run_for(2 * BUFFER_LIMITS.max_age_us);
    assert_eq!(world.nodes[1].buffered_frames(), 0, "all buffered frames should have expired");
}

#[test]
fn tapped_uploads_stay_off_the_link_until_the_switch_stops_flooding() {
    let mut world = flooded(1, 1, [1, 1]);
    let link_percent = |world: &mut World| {
        let before = world.counters(0).link_tx_bytes;
        world.start(0, Workload::Upload(1_000_000));
        world.start_over_ipv6(0, Workload::Upload(1_000_000));
        world.run_clients();
        assert!(world.converges(0, 1));
        (world.counters(0).link_tx_bytes - before) / 20_000
    };
    let tapped = link_percent(&mut world);
    assert!(tapped < 25, "{tapped} %");
    world.network.learn(VMAC, Location::Lan(0));
    let untapped = link_percent(&mut world);
    assert!((100..140).contains(&untapped), "{untapped} %");
}

#[test]
fn all_data_survives_primary_failure_at_any_time() {
    for seed in random::seeds(0..30) {
        let mut world = flooded(seed, 2, [1, 1]);
        survive_kill(&mut world, 0, 20_000, seed);
    }
}

#[test]
fn all_data_survives_primary_failure_on_lossy_network() {
    for seed in random::seeds(1000..1025) {
        let mut world = flooded(seed, 1, [1, 1]);
        world.make_lossy();
        survive_kill(&mut world, 0, 300_000, seed);
    }
}

#[test]
fn nodes_may_have_different_worker_counts() {
    for (seed, workers) in (3000..).zip([[2, 1], [1, 3], [3, 2], [2, 4]]) {
        let mut world = flooded(seed, 3, workers);
        start_all(&mut world);
        world.run_for(10_000);
        kill_under_load(&mut world, 0);
        world.run_clients();
        let successor = world.counters(1);
        assert!(successor.replayed > 0 && successor.drop_back_pressure == 0, "{successor:?}");
    }
}

/// Returns the time from the primary's failure until every client has made progress again.
fn pause_us(seed: u64, ingress: Ingress, workload: Workload) -> u64 {
    let mut world = with_ingress(seed, 2, [1, 1], ingress);
    (0..2).for_each(|client| world.start(client, workload));
    let moment_us = 5_000 + world.random.below(15_000);
    world.run_for(moment_us);
    world.kill(0);
    let killed_us = world.now_us;
    // Let the primary's last packets arrive.
    world.run_for(1_000);
    let before: Vec<_> = world.clients.iter_mut().map(|client| client.progress()).collect();
    let resumed = |world: &World| {
        world.clients.iter().zip(&before).all(|(client, before)| {
            client.progress().iter().zip(before).all(|(now, before)| now > before)
        })
    };
    world.run(10_000_000, resumed);
    let pause_us = world.now_us - killed_us;
    world.run_clients();
    pause_us
}

#[test]
fn uploads_and_requests_resume_right_after_takeover() {
    for workload in
        [Workload::Upload(4_000_000), Workload::PingPong(400_000), Workload::Echo(2_000_000)]
    {
        for seed in 5000..5008 {
            let pause_us = pause_us(seed, FLOOD, workload);
            assert!(
                pause_us < DETECTION_US + TAKEOVER_US,
                "{workload:?}, seed {seed}: {pause_us} us"
            );
        }
    }
}

#[test]
fn without_flooding_requests_wait_for_retransmission() {
    let mut pauses: Vec<_> = (5000..5009)
        .map(|seed| pause_us(seed, Ingress::Switch, Workload::PingPong(400_000)))
        .collect();
    pauses.sort_unstable();
    assert!(pauses[pauses.len() / 2] > 2 * DETECTION_US, "{pauses:?}");
}

#[test]
fn connections_opened_during_failover_are_accepted() {
    let mut world = flooded(20, 2, [1, 1]);
    // Run a short exchange first, so that the MAC addresses are already resolved.
    (0..2).for_each(|client| world.start(client, Workload::PingPong(64)));
    world.run_clients();
    world.kill(0);
    world.run_for(10_000);
    let start_us = world.now_us;
    (0..2).for_each(|client| world.start(client, Workload::PingPong(6_400)));
    world.run_clients();
    let took_us = world.now_us - start_us;
    assert!(took_us < DETECTION_US + 150_000, "{took_us} us");
    assert!(world.counters(1).replayed > 0);
}

#[test]
fn logged_frames_are_not_reinjected() {
    let mut world = flooded(21, 2, [1, 1]);
    (0..2).for_each(|client| world.start(client, Workload::Upload(20_000_000)));
    world.run_for(60_000);
    kill_under_load(&mut world, 0);
    world.run(1_000_000, |world| world.is_serving(1));
    world.run_for(2_000);
    let successor = world.counters(1);
    assert!(
        successor.replayed > 0 && successor.drop_kept_logged > successor.replayed,
        "{successor:?}"
    );
    let is_reinjection = |event: &Event| matches!(event, Event::FloodBufferDrained { .. });
    assert_eq!(world.nodes[1].event_log.iter().filter(|event| is_reinjection(event)).count(), 1);
    world.run_clients();
}

#[test]
fn small_buffer_keeps_newest_frames_without_data_loss() {
    for seed in random::seeds(4000..4010) {
        let ingress = Ingress::Flood(FloodLimits { frames: 8, ..BUFFER_LIMITS });
        let mut world = with_ingress(seed, 2, [1, 1], ingress);
        start_all(&mut world);
        world.run_for(8_000);
        kill_under_load(&mut world, 0);
        world.run_clients();
        let successor = world.counters(1);
        assert!(successor.drop_kept_full > 0 && successor.replayed <= 16, "{successor:?}");
    }
}

#[test]
fn all_data_survives_successive_failures_of_both_nodes() {
    for seed in random::seeds(6000..6010) {
        let mut world = flooded(seed, 2, [1, 1]);
        start_all(&mut world);
        world.run_up_to(20_000);
        kill_under_load(&mut world, 0);
        world.run(1_000_000, |world| world.role(1) == OPEN);
        world.start(0, Workload::Upload(4_000_000));
        rejoin(&mut world, 1);
        assert!(!world.clients[0].is_done(), "seed {seed}: the client should still be active");
        start_all(&mut world);
        let moment_us = 2_000 + world.random.below(20_000);
        world.run_for(moment_us);
        world.kill(1);
        world.run_clients();
        assert_eq!(world.role(0), OPEN, "seed {seed}");
    }
}

#[test]
fn vmac_is_never_used_as_a_source_address() {
    let mut world = flooded(22, 1, [1, 1]);
    start_all(&mut world);
    world.run_for(10_000);
    kill_under_load(&mut world, 0);
    world.run_clients();
    assert!(world.network.service_tx[1].frames > 100);
    assert_eq!(world.network.learned(VMAC), None);
}

/// This happens if another host has sent from the VMAC, or if the switch does not flood.
#[test]
fn switch_that_learned_the_vmac_is_detected_and_updated() {
    let mut world = flooded(23, 1, [1, 1]);
    world.network.learn(VMAC, Location::Lan(0));
    world.start(0, Workload::PingPong(200_000));
    world.start(0, Workload::Upload(20_000_000));
    world.run(5_000_000, |world| world.nodes[1].event_log.contains(&Event::NotFlooded));
    kill_under_load(&mut world, 0);
    world.run(1_000_000, |world| world.is_serving(1));
    world.run_for(1_000);
    assert_eq!(world.network.learned(VMAC), Some(Location::Lan(1)));
    world.run_for(1_500_000);
    // From now on, the node must not refresh the switch's entry, so that it can age out.
    world.network.forget(VMAC);
    world.run_for(3_000_000);
    assert_eq!(world.network.learned(VMAC), None);
    world.run_clients();
}

/// Creates a pair in which each node serves from the MAC address that `vmac` returns for it.
fn serving_from(vmac: impl Fn(usize) -> Mac, ingress: Ingress) -> World {
    World::customized(0, 0, [1, 1], &shard_config(), |node, config| {
        (config.vmac, config.ingress) = (vmac(node), ingress);
    })
}

/// This models a cloud network, which delivers frames only to a NIC's single MAC address.
#[test]
fn each_node_may_serve_from_its_own_address() {
    let own = |index| world::mac(index, 1);
    let mut world = serving_from(own, Ingress::Switch);
    for node in [0, 1] {
        let responses = world.replies_to(node, &arp_request(VIP));
        assert_eq!(arp::Packet::parse(&responses[0][14..]).unwrap().sender_mac, own(node));
        let packet = syn_from(4000 + node as u16, 7);
        let responses = world.replies_to(node, &frame(own(node), ETHERTYPE_IPV4, &packet));
        let sources = responses.iter().map(|response| Header::parse(response).unwrap().0.source);
        assert_eq!(sources.collect::<Vec<_>>(), [own(node)]);
        if node == 0 {
            world.fail_over();
        }
    }
    // The node must not probe for VIP conflicts, because the network itself would reply on behalf of the VIP.
    assert_eq!(conflict_probes(&mut world, 1, 11_000_000), 0);
    assert!((0..10).any(|_| world.run_node(1) > world.now_us + 1), "an idle node must sleep");
}

#[test]
fn vmac_may_be_a_multicast_address() {
    const GROUP: Mac = Mac([3, 0x48, 0x46, 0, 0, 0x64]);
    let mut world = serving_from(|_| GROUP, FLOOD);
    let responses = world.replies_to(0, &arp_request(VIP));
    let (link, packet) = Header::parse(&responses[0]).unwrap();
    assert_eq!(link.source, world::mac(0, 1), "the source address must not be a multicast address");
    assert_eq!(arp::Packet::parse(packet).unwrap().sender_mac, GROUP);
    for packet in [syn(7), syn(99), echo_request(VIP)] {
        let responses = world.replies_to(0, &frame(GROUP, ETHERTYPE_IPV4, &packet));
        let (link, packet) = Header::parse(&responses[0]).unwrap();
        assert_eq!((responses.len(), link.source), (1, world::mac(0, 1)));
        let from: [u8; 4] = packet[12..16].try_into().unwrap();
        assert_eq!(Ipv4Addr::from(from), VIP);
    }
    // The backup also receives the SYN, and replies once it has taken over.
    world.kill(0);
    world.network.watch(&TEST_HOST_MAC.0);
    world.inject(Location::Lan(1), frame(GROUP, ETHERTYPE_IPV4, &syn(99)));
    world.run(1_000_000, |world| world.is_serving(1));
    world.run_for(2_000);
    let responses = world.network.watched();
    assert_eq!(tcp_segments(&responses).filter(|segment| segment.flags.rst()).count(), 1);
}

//! Tests forwarded connections. The tests inject segments from `TEST_HOST`, and a simulated client acts as the backend.

use std::net::Ipv4Addr;

use engine::addr::Endpoint;
use engine::seq::SeqNumber;
use engine::settings::{Keepalive, PoolMode, PoolSettings, ServiceKind, SettingsBuilder};
use engine::wire::Checksums;
use engine::wire::ethernet::Header;
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;

use crate::network::Location;
use crate::packets::{
    TEST_HOST_MAC, arp_request, client_segment, segment_with_flags, syn, tcp_segments,
};
use crate::world::{VIP, World, shard_config};

/// The address of the first simulated client, which acts as the backend.
const BACKEND: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 10);

pub fn config() -> SettingsBuilder {
    let mut config = shard_config();
    let pool = PoolSettings::new("servers", &[Endpoint::new(BACKEND, 7)]);
    config.pools = vec![pool.with(|it| it.mode = PoolMode::Forward)];
    config.services[0].kind = ServiceKind::Relay { pool: 0 };
    let keepalive = Keepalive { idle_us: 1_000_000, interval_us: 500_000, probes: 3 };
    config.services[0].keepalive = Some(keepalive);
    config
}

/// Creates a pair with a listening backend that has passed its health checks.
fn world(seed: u64, workers: [u16; 2]) -> World {
    serving_world(seed, workers, &config())
}

/// Like `world`, but with the given configuration.
pub fn serving_world(seed: u64, workers: [u16; 2], config: &SettingsBuilder) -> World {
    let mut world = World::with(seed, 1, workers, config);
    world.clients[0].serve(Some(7));
    world.run_for(5_000_000);
    world
}

/// Sends a packet to the service, and returns the numbers and flags of the last segment sent to the test host.
pub fn exchange(
    world: &mut World,
    node: usize,
    packet: &[u8],
) -> Option<(SeqNumber, SeqNumber, Flags)> {
    world.network.watch(&TEST_HOST_MAC.0);
    world.inject_packet(node, packet);
    world.run_for(20_000);
    let captured = world.network.watched().pop()?;
    let (_, packet) = Header::parse(&captured).unwrap();
    let segment = Segment::parse(packet, Checksums::Verify).unwrap();
    Some((segment.seq, segment.ack, segment.flags))
}

/// Connects from the test host. Returns the next sequence number that the test host expects.
pub fn connect(world: &mut World) -> SeqNumber {
    let (seq, ack, flags) = exchange(world, 0, &syn(7)).expect("the backend should reply");
    assert_eq!((ack, flags), (SeqNumber(2), Flags::SYN | Flags::ACK));
    exchange(world, 0, &client_segment(2, seq + 1, &[]));
    seq + 1
}

/// Returns the number of connections of the service, and how many of them are half-open.
pub fn usage(world: &mut World, node: usize) -> (u32, u32) {
    let shards = world.shards(node);
    let services = || shards.iter().map(|shard| &shard.services[0]);
    (services().map(|it| it.connections).sum(), services().map(|it| it.half_open).sum())
}

/// Kills the primary, and returns the frames that its successor sends to an idle test host.
fn frames_after_takeover(world: &mut World) -> Vec<Vec<u8>> {
    world.network.watch(&TEST_HOST_MAC.0);
    world.fail_over();
    // The new primary needs to resolve the test host's MAC address.
    world.inject(Location::Lan(1), arp_request(VIP));
    world.run_for(1_200_000);
    world.network.watched()
}

#[test]
fn dead_client_is_removed() {
    let mut world = world(1, [1, 1]);
    connect(&mut world);
    assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((1, 0), (1, 0)));
    world.run_for(1_500_000);
    assert_eq!(
        usage(&mut world, 0),
        (1, 0),
        "the connection should remain until the probes time out"
    );
    world.run_for(3_000_000);
    assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((0, 0), (0, 0)));
    assert_eq!(world.counters(0).forwarded_silent, 1);
}

#[test]
fn client_that_replies_to_probes_stays_connected() {
    let mut world = world(2, [1, 1]);
    let next = connect(&mut world);
    for _ in 0..20 {
        world.run_for(400_000);
        world.inject_packet(0, &client_segment(2, next, &[]));
    }
    assert_eq!((usage(&mut world, 0), world.counters(0).forwarded_silent), ((1, 0), 0));
}

#[test]
fn incomplete_handshake_times_out() {
    let mut world = world(3, [1, 1]);
    assert!(exchange(&mut world, 0, &syn(7)).is_some());
    assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((1, 1), (1, 1)));
    world.run_for(70_000_000);
    assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((0, 0), (0, 0)));
}

#[test]
fn connection_survives_takeover() {
    for workers in [[1, 1], [2, 3], [4, 2]] {
        let mut world = world(4, workers);
        let next = connect(&mut world);
        let frames = frames_after_takeover(&mut world);
        assert!(tcp_segments(&frames).count() > 0, "the new primary should probe the client");
        let response = exchange(&mut world, 1, &client_segment(2, next, b"hello"));
        assert_eq!(response.expect("the backend should reply").1, SeqNumber(7));
    }
}

#[test]
fn closed_connection_does_not_count_toward_limits() {
    let mut world = world(5, [1, 1]);
    let next = connect(&mut world);
    exchange(&mut world, 0, &segment_with_flags(Flags::RST, 2, next));
    assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((0, 0), (0, 0)));
    let before = world.counters(0).forwarded;
    exchange(&mut world, 0, &client_segment(2, next, &[]));
    assert!(world.counters(0).forwarded > before, "late packets should still be forwarded");
}

#[test]
fn client_waits_for_a_restarting_backend() {
    for (port, response) in [(Some(7), Flags::SYN), (None, Flags::RST)] {
        let mut world = world(6, [1, 1]);
        world.clients[0].serve(None);
        assert_eq!(exchange(&mut world, 0, &syn(7)), None);
        world.network.watch(&TEST_HOST_MAC.0);
        world.run_for(3_000_000);
        world.clients[0].serve(port);
        world.run_for(2_500_000);
        let captured = world.network.watched();
        let first = tcp_segments(&captured).next();
        assert_eq!(first.map(|segment| segment.flags), Some(response | Flags::ACK));
    }
}

/// A firewall on the path would drop probes with other numbers, and an idle connection would then be considered dead.
#[test]
fn new_primary_probes_with_the_logged_sequence_numbers() {
    let mut world = world(7, [1, 1]);
    let next = connect(&mut world);
    world.run_for(500_000);
    let frames = frames_after_takeover(&mut world);
    let probe = tcp_segments(&frames).next();
    assert_eq!(probe.map(|probe| (probe.seq + 1, probe.ack)), Some((next, SeqNumber(2))));
}

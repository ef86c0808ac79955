//! Tests direct forwarding, in which backends reply to the client without passing through the pair. The tests inject
//! segments from `TEST_HOST` and check what the backends receive. The first two simulated clients act as the backends.

use std::net::Ipv4Addr;

use engine::addr::Endpoint;
use engine::seq::SeqNumber;
use engine::settings::{PoolMode, PoolSettings, SettingsBuilder};
use engine::wire::Checksums;
use engine::wire::ethernet::{ETHERTYPE_IPV4, Header, Mac};
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;

use crate::forwarding::{self, usage};
use crate::network::Location;
use crate::packets::{
    TEST_HOST, TEST_HOST_MAC, arp_request, client_segment, segment_with_flags, syn, tcp_segments,
};
use crate::world::{VIP, World};

const BACKEND_MACS: [Mac; 2] = [Mac([2, 0, 0, 0, 9, 10]), Mac([2, 0, 0, 0, 9, 11])];

fn config(backends: u8) -> SettingsBuilder {
    let mut config = forwarding::config();
    let backends = (10..10 + backends).map(|last| Endpoint::new(Ipv4Addr::new(10, 77, 0, last), 7));
    let pool = PoolSettings::new("servers", &backends.collect::<Vec<_>>());
    config.pools = vec![pool.with(|it| {
        it.mode = PoolMode::Direct;
        it.connect_timeout_us = 500_000;
    })];
    config.services[0].cookies_above = config.services[0].backlog;
    config
}

fn world(seed: u64, workers: [u16; 2], backends: u8) -> World {
    let mut world = World::with(seed, backends.into(), workers, &config(backends));
    (0..usize::from(backends)).for_each(|backend| world.clients[backend].serve(Some(7)));
    world.run_for(5_000_000);
    world
}

/// Sends a packet from the test host to the service, and returns the packets that `backend` receives as a result.
fn forwarded(world: &mut World, node: usize, backend: usize, packet: &[u8]) -> Vec<Vec<u8>> {
    world.network.watch(&BACKEND_MACS[backend].0);
    world.inject_packet(node, packet);
    world.run_for(20_000);
    let captured = world.network.watched().into_iter();
    let packets = captured.filter_map(|captured| {
        let (link, packet) = Header::parse(&captured).ok()?;
        (link.ethertype == ETHERTYPE_IPV4).then(|| packet.to_vec())
    });
    packets.filter(|packet| packet[12..16] == TEST_HOST.octets()).collect()
}

fn connect(world: &mut World) {
    assert_eq!(forwarded(world, 0, 0, &syn(7)).len(), 1);
    assert_eq!(usage(world, 0), (1, 1));
    assert_eq!(forwarded(world, 0, 0, &client_segment(2, SeqNumber(100), &[])).len(), 1);
    assert_eq!((usage(world, 0), usage(world, 1)), ((1, 0), (1, 0)));
}

/// Also checks forwarding after a takeover, with different worker counts.
#[test]
fn backend_receives_the_clients_segments() {
    for workers in [[1, 1], [2, 3], [4, 2]] {
        let mut world = world(1, workers, 1);
        let got = forwarded(&mut world, 0, 0, &syn(7));
        let parsed =
            Segment::parse(&got[0], Checksums::Verify).expect("the forwarded SYN should be valid");
        assert_eq!(
            (parsed.flow.local, parsed.flow.remote.addr),
            (Endpoint::new(VIP, 7), TEST_HOST.into())
        );
        assert_eq!((parsed.seq, parsed.flags), (SeqNumber(1), Flags::SYN));
        let hello = client_segment(2, SeqNumber(100), b"hello");
        assert_eq!(forwarded(&mut world, 0, 0, &hello), [&hello[..]]);
        world.fail_over();
        world.inject(Location::Lan(1), arp_request(VIP));
        let second = client_segment(7, SeqNumber(100), b"world");
        let got = forwarded(&mut world, 1, 0, &second);
        assert!(got.contains(&second), "{got:?}");
    }
}

#[test]
fn retransmitted_syn_goes_to_another_backend() {
    let mut world = world(2, [1, 1], 2);
    let first = usize::from(forwarded(&mut world, 0, 0, &syn(7)).is_empty());
    assert_eq!(
        forwarded(&mut world, 0, first, &syn(7)).len(),
        1,
        "the SYN should go to the same backend before the connect timeout"
    );
    world.run_for(500_000);
    assert_eq!(forwarded(&mut world, 0, 1 - first, &syn(7)).len(), 1);
    assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((1, 1), (1, 1)));
}

#[test]
fn retransmitted_syn_does_not_bypass_the_gate() {
    let mut world = world(2, [1, 1], 1);
    world.pause(1, 45_000);
    assert!(forwarded(&mut world, 0, 0, &syn(7)).is_empty());
    assert!(forwarded(&mut world, 0, 0, &syn(7)).is_empty());
    assert_eq!(
        forwarded(&mut world, 0, 0, &syn(7)).len(),
        3,
        "all SYNs should be released once the backup confirms"
    );
}

#[test]
fn connection_stops_counting_when_its_client_closes_or_resets() {
    for flags in [Flags::RST, Flags::FIN | Flags::ACK] {
        let mut world = world(3, [1, 1], 1);
        connect(&mut world);
        let last = segment_with_flags(flags, 2, SeqNumber(100));
        assert_eq!(forwarded(&mut world, 0, 0, &last), [last]);
        assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((0, 0), (0, 0)), "{flags:?}");
    }
}

/// The backend may have missed the client's data, and only its own ACKs would reveal that.
#[test]
fn probe_acknowledges_none_of_the_clients_bytes() {
    let mut world = world(6, [1, 1], 1);
    connect(&mut world);
    world.network.watch(&TEST_HOST_MAC.0);
    world.inject_packet(0, &client_segment(2, SeqNumber(100), b"lost"));
    world.run_for(1_400_000);
    let frames = world.network.watched();
    let acks: Vec<_> = tcp_segments(&frames).map(|probe| probe.ack).collect();
    assert!(!acks.is_empty() && acks.iter().all(|ack| ack.distance(SeqNumber(2)) <= 0), "{acks:?}");
}

#[test]
fn half_closed_connection_survives_a_one_byte_response() {
    let mut world = world(4, [1, 1], 1);
    connect(&mut world);
    forwarded(&mut world, 0, 0, &segment_with_flags(Flags::FIN | Flags::ACK, 2, SeqNumber(100)));
    for ack in [101, 102] {
        let acknowledgment = client_segment(3, SeqNumber(ack), &[]);
        assert_eq!(forwarded(&mut world, 0, 0, &acknowledgment), [acknowledgment]);
        world.run_for(30_000_000);
    }
}

#[test]
fn dead_clients_are_removed() {
    let mut world = world(5, [1, 1], 1);
    forwarded(&mut world, 0, 0, &syn(7));
    world.run_for(12_000_000);
    assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((0, 0), (0, 0)));
    connect(&mut world);
    for _ in 0..10 {
        world.run_for(400_000);
        forwarded(&mut world, 0, 0, &client_segment(2, SeqNumber(100), &[]));
    }
    assert_eq!(
        usage(&mut world, 0),
        (1, 0),
        "a client that replies to probes should stay connected"
    );
    world.run_for(5_000_000);
    assert_eq!((usage(&mut world, 0), usage(&mut world, 1)), ((0, 0), (0, 0)));
    assert_eq!(world.counters(0).forwarded_silent, 1);
}

#[test]
fn byte_counts_follow_the_clients_sequence_numbers() {
    let mut world = world(6, [1, 1], 1);
    connect(&mut world);
    for _ in 0..2 {
        forwarded(&mut world, 0, 0, &client_segment(2, SeqNumber(1100), b"hello"));
    }
    world.run_for(2_000_000);
    let shards = world.shards(1);
    let backends = shards.iter().flat_map(|shard| &shard.pools[0].1);
    let bytes = backends
        .fold((0, 0), |sum, backend| (sum.0 + backend.bytes_to, sum.1 + backend.bytes_from));
    assert_eq!(bytes, (5, 1000));
}

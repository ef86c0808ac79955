//! Tests the listings, connection log and captures of forwarded connections. The tests inject the client's segments.

use contract::Role;
use engine::addr::Endpoint;
use engine::seq::SeqNumber;
use engine::settings::{Keepalive, SettingsBuilder};
use engine::shard::{BackendChange, BackendUpdate, ConnectionRecord};
use engine::tcp::State;
use engine::wire::tcp::Flags;
use engine::wire::{checksum, ipv4};
use worker::Counter;
use worker::capture::Direction;
use worker::query::{ListCursor, ListedForwarded, Query};

use crate::capture::start_capture;
use crate::forwarding::{config, connect, exchange, serving_world};
use crate::packets::{TEST_HOST, client_segment, segment_with_flags};
use crate::world::World;

/// Creates a pair whose service logs ended connections. The client does not have to reply to any probe.
fn world(seed: u64) -> World {
    world_with(seed, None)
}

fn logging(keepalive: Option<Keepalive>) -> SettingsBuilder {
    let mut config = config();
    config.services[0].clients.log = true;
    config.services[0].keepalive = keepalive;
    config
}

fn world_with(seed: u64, keepalive: Option<Keepalive>) -> World {
    serving_world(seed, [1, 1], &logging(keepalive))
}

fn listed(world: &mut World, node: usize) -> Vec<ListedForwarded> {
    let (mut rows, mut next) = (Vec::new(), Some(ListCursor::default()));
    while let Some(cursor) = next {
        for chunk in world.query(node, |to| Query::Connections(cursor, to)) {
            assert!(chunk.connections.is_empty(), "all connections should be forwarded");
            rows.extend(chunk.forwarded.into_iter().map(|(_, row)| row));
            next = chunk.next;
        }
    }
    rows
}

/// Returns the only connection's state, its bytes from the client, and whether its idle time is known.
fn row(world: &mut World, node: usize) -> (State, u64, bool) {
    let rows = listed(world, node);
    assert_eq!(rows.len(), 1, "{rows:?}");
    (rows[0].state, rows[0].info.reported.bytes_in, rows[0].idle_us.is_some())
}

/// Returns the number of bytes sent to the backend, as reported by `node`.
fn to_backend(world: &mut World, node: usize) -> u64 {
    world.shards(node).iter().map(|shard| shard.pools[0].1[0].bytes_to).sum()
}

/// Returns the ended connection that `node` has logged, and asserts that there is exactly one.
fn only_ended(world: &World, node: usize) -> ConnectionRecord {
    let ends: Vec<ConnectionRecord> = world.nodes[node].ended.try_iter().collect();
    assert_eq!(ends.len(), 1, "{ends:?}");
    ends[0]
}

#[test]
fn byte_counts_of_open_connections_are_replicated() {
    let mut world = world(60);
    let next = connect(&mut world);
    exchange(&mut world, 0, &client_segment(2, next, b"hello"));
    assert_eq!(
        row(&mut world, 0),
        (State::Established, 5, true),
        "the primary should list the bytes before they are reported"
    );
    world.run_for(1_200_000);
    assert_eq!([0, 1].map(|node| to_backend(&mut world, node)), [5, 5]);
    assert_eq!(row(&mut world, 1), (State::Established, 5, false));
}

#[test]
fn new_primary_continues_the_byte_count() {
    let mut world = world(61);
    let next = connect(&mut world);
    exchange(&mut world, 0, &client_segment(2, next, b"hello"));
    world.run_for(1_200_000);
    // These bytes are not reported before the primary fails.
    exchange(&mut world, 0, &client_segment(7, next, b"you"));
    world.fail_over();
    world.run_for(5_000);
    exchange(&mut world, 1, &client_segment(10, next, b"there"));
    assert_eq!(row(&mut world, 1), (State::Established, 13, true));
    world.run_for(1_200_000);
    world.restart_with(0, 1, logging(None));
    world.run(3_000_000, |world| world.role(0) == Role::Backup);
    assert_eq!(
        row(&mut world, 0),
        (State::Established, 13, false),
        "the rejoined node should have the full byte count"
    );
}

#[test]
fn closed_connection_is_logged_once_with_its_bytes() {
    let mut world = world(62);
    let start_us = world.now_us;
    let next = connect(&mut world);
    world.run_for(100_000);
    exchange(&mut world, 0, &client_segment(2, next, b"hello"));
    let closed = exchange(&mut world, 0, &segment_with_flags(Flags::ACK | Flags::FIN, 7, next));
    assert_eq!(closed.expect("the backend should close as well").0, next);
    assert_eq!(row(&mut world, 0).0, State::Closing);
    exchange(&mut world, 0, &segment_with_flags(Flags::ACK, 8, next + 1));
    assert_eq!(
        row(&mut world, 0),
        (State::TimeWait, 5, true),
        "FINs should not be counted as bytes"
    );
    let lasted_us = world.now_us - start_us;
    world.run_for(1_500_000);
    let end = only_ended(&world, 0);
    assert_eq!((end.bytes_in, end.bytes_out, end.reason.name()), (5, 0, "client_closed"));
    assert_eq!((end.flow.remote, end.backend), (Endpoint::new(TEST_HOST, 4000), Some((0, 0))));
    assert!(
        (100_000..lasted_us).contains(&end.lasted_us),
        "the duration should end when both endpoints have closed: {end:?}"
    );
    assert_eq!(world.nodes[1].ended.try_iter().count(), 0);
    assert_eq!([0, 1].map(|node| to_backend(&mut world, node)), [5, 5]);
}

#[test]
fn end_reason_is_logged() {
    let reason = |seed, terminate: &dyn Fn(&mut World, SeqNumber)| {
        let mut world = world_with(seed, config().services[0].keepalive);
        let next = connect(&mut world);
        exchange(&mut world, 0, &client_segment(2, next, b"hello"));
        terminate(&mut world, next);
        let end = only_ended(&world, 0);
        assert_eq!(end.bytes_in, 5, "{end:?}");
        end.reason.name()
    };
    let reset = |world: &mut World, next| {
        exchange(world, 0, &segment_with_flags(Flags::RST | Flags::ACK, 7, next));
        world.run_for(1_500_000);
    };
    assert_eq!(reason(63, &reset), "client_reset");
    let disabled = |world: &mut World, _| {
        let command =
            BackendUpdate { pool: 0, backend: 0, change: BackendChange::Weight(0), ends: true };
        assert_eq!(world.query(0, |to| Query::Backend(command, to)), [true]);
        // The end is logged after the last round of resets, which this client never confirms.
        world.run_for(10_000_000);
    };
    assert_eq!(reason(64, &disabled), "server_disabled");
    assert_eq!(reason(65, &|world, _| world.run_for(13_000_000)), "client_silent");
}

#[test]
fn capture_shows_packets_before_and_after_rewriting() {
    let mut world = serving_world(66, [1, 1], &config());
    let next = connect(&mut world);
    let mut readers = start_capture(&mut world, None, 1 << 20);
    exchange(&mut world, 0, &client_segment(2, next, b"hello"));
    let mut last_hop = client_segment(7, next, b"hello");
    last_hop[8] = 1;
    last_hop[10..12].fill(0);
    checksum::finish_ipv4(&mut last_hop[..ipv4::HEADER_LEN]);
    world.inject_packet(0, &last_hop);
    world.run_for(10_000);
    let frames = readers[0].by_ref().filter(|frame| frame.bytes.ends_with(b"hello"));
    let shown = frames.map(|frame| {
        let destination = frame.bytes[30..34].to_vec();
        (frame.direction, destination, frame.dropped)
    });
    let (vip, backend) = (vec![10, 77, 0, 100], vec![10, 77, 0, 10]);
    let expected = [
        (Direction::Received, vip.clone(), None),
        (Direction::Sent, backend, None),
        (Direction::Received, vip, Some(Counter::drop_hops)),
    ];
    assert_eq!(shown.collect::<Vec<_>>(), expected);
}

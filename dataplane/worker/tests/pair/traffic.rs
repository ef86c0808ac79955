//! What operators learn of forwarded connections: those of a stranger, whose segments the tests write.

use engine::addr::{Endpoint, Flow};
use engine::config::{Config, Keepalive};
use engine::seq::SeqNumber;
use engine::shard::{Ended, ServerChange, ServerOrder};
use engine::tcp::State;
use engine::wire::ethernet::ETHERTYPE_IPV4;
use engine::wire::segment::SegmentHeader;
use engine::wire::tcp::{Flags, Options};
use engine::wire::{checksum, ipv4};
use replication::Role;
use worker::Counter;
use worker::capture::Direction;
use worker::query::{ListedForwarded, Place as ListPlace, Query};

use crate::capture::begin;
use crate::forwarding::{config, connect, hears, says, serving_world};
use crate::network::Place;
use crate::world::{VIP, VMAC, World};
use crate::{STRANGER, frame};

/// A pair whose service has the ends of its connections logged. The client need not answer any probe.
fn world(seed: u64) -> World {
    world_with(seed, None)
}

fn logging(keepalive: Option<Keepalive>) -> Config {
    let mut config = config();
    config.services[0].clients.log = true;
    config.services[0].keepalive = keepalive;
    config
}

fn world_with(seed: u64, keepalive: Option<Keepalive>) -> World {
    serving_world(seed, [1, 1], &logging(keepalive))
}

fn listed(world: &mut World, node: usize) -> Vec<ListedForwarded> {
    let (mut rows, mut next) = (Vec::new(), Some(ListPlace::default()));
    while let Some(place) = next {
        for piece in world.question(node, |to| Query::Connections(place, to)) {
            assert!(piece.connections.is_empty(), "none ends here");
            rows.extend(piece.forwarded.into_iter().map(|(_, row)| row));
            next = piece.next;
        }
    }
    rows
}

/// State, bytes from the client, and whether it is known how long it was idle.
fn row(world: &mut World, node: usize) -> (State, u64, bool) {
    let rows = listed(world, node);
    assert_eq!(rows.len(), 1, "{rows:?}");
    (rows[0].state, rows[0].info.reported.bytes_in, rows[0].idle_us.is_some())
}

/// Bytes to the server, as a node tells them.
fn to_server(world: &mut World, node: usize) -> u64 {
    let summaries = world.summaries(node);
    let shards = summaries.iter().flat_map(|summary| &summary.shards);
    shards.map(|shard| shard.pools[0].1[0].bytes_to).sum()
}

/// The only connection that a node has told to be over.
fn end(world: &World, node: usize) -> Ended {
    let ends: Vec<Ended> = world.nodes[node].ends.try_iter().map(|record| record.ended).collect();
    assert_eq!(ends.len(), 1, "{ends:?}");
    ends[0]
}

fn flagged(flags: Flags, seq: u32, ack: SeqNumber) -> Vec<u8> {
    let flow = Flow { local: Endpoint::new(STRANGER, 4000), remote: Endpoint::new(VIP, 7) };
    let (seq, window, options) = (SeqNumber(seq), 1000, Options::default());
    let header = SegmentHeader { flow, seq, ack, flags, window, options };
    let mut packet = vec![0; 60];
    let len = header.emit(0, &mut packet);
    packet.truncate(len);
    checksum::finish_tcp(&mut packet, ipv4::HEADER_LEN, &[]);
    packet
}

#[test]
fn both_nodes_know_what_an_open_connection_carries() {
    let mut world = world(60);
    let next = connect(&mut world);
    hears(&mut world, 0, &says(2, next, b"hello"));
    assert_eq!(row(&mut world, 0), (State::Established, 5, true), "before any report");
    world.run_for(1_200_000);
    assert_eq!([0, 1].map(|node| to_server(&mut world, node)), [5, 5]);
    assert_eq!(row(&mut world, 1), (State::Established, 5, false));
}

#[test]
fn the_next_primary_goes_on_counting() {
    let mut world = world(61);
    let next = connect(&mut world);
    hears(&mut world, 0, &says(2, next, b"hello"));
    world.run_for(1_200_000);
    // This was never reported.
    hears(&mut world, 0, &says(7, next, b"you"));
    world.kill(0);
    world.run(1_000_000, |world| world.is_serving(1));
    world.run_for(5_000);
    hears(&mut world, 1, &says(10, next, b"there"));
    assert_eq!(row(&mut world, 1), (State::Established, 13, true));
    world.run_for(1_200_000);
    world.revive_with(0, 1, logging(None));
    world.run(3_000_000, |world| world.role(0) == Role::Backup);
    assert_eq!(row(&mut world, 0), (State::Established, 13, false), "it joins with all of that");
}

#[test]
fn a_closed_connection_is_told_once_with_its_bytes() {
    let mut world = world(62);
    let began_us = world.now_us;
    let next = connect(&mut world);
    world.run_for(100_000);
    hears(&mut world, 0, &says(2, next, b"hello"));
    let closed = hears(&mut world, 0, &flagged(Flags::ACK | Flags::FIN, 7, next));
    assert_eq!(closed.expect("the server closes, too").0, next);
    assert_eq!(row(&mut world, 0).0, State::Closing);
    hears(&mut world, 0, &flagged(Flags::ACK, 8, next + 1));
    assert_eq!(row(&mut world, 0), (State::TimeWait, 5, true), "no FIN is counted");
    let lasted_us = world.now_us - began_us;
    world.run_for(1_500_000);
    let end = end(&world, 0);
    assert_eq!((end.bytes_in, end.bytes_out, end.why.name()), (5, 0, "client_closed"));
    assert_eq!((end.flow.remote, end.server), (Endpoint::new(STRANGER, 4000), Some((0, 0))));
    assert!((100_000..lasted_us).contains(&end.lasted_us), "until both had closed: {end:?}");
    assert_eq!(world.nodes[1].ends.try_iter().count(), 0);
    assert_eq!([0, 1].map(|node| to_server(&mut world, node)), [5, 5]);
}

#[test]
fn the_reason_of_an_end_is_told() {
    let reason = |seed, trouble: &dyn Fn(&mut World, SeqNumber)| {
        let mut world = world_with(seed, config().services[0].keepalive);
        let next = connect(&mut world);
        hears(&mut world, 0, &says(2, next, b"hello"));
        trouble(&mut world, next);
        let end = end(&world, 0);
        assert_eq!(end.bytes_in, 5, "{end:?}");
        end.why.name()
    };
    let reset = |world: &mut World, next| {
        hears(world, 0, &flagged(Flags::RST | Flags::ACK, 7, next));
        world.run_for(1_500_000);
    };
    assert_eq!(reason(63, &reset), "client_reset");
    let disabled = |world: &mut World, _| {
        let order = ServerOrder { pool: 0, server: 0, change: ServerChange::Weight(0), ends: true };
        assert_eq!(world.question(0, |to| Query::Server(order, to)), [true]);
        world.run_for(10_000);
    };
    assert_eq!(reason(64, &disabled), "server_disabled");
    assert_eq!(reason(65, &|world, _| world.run_for(5_000_000)), "client_silent");
}

#[test]
fn a_capture_shows_packets_as_they_came_and_as_they_left() {
    let mut world = serving_world(66, [1, 1], &config());
    let next = connect(&mut world);
    let mut readers = begin(&mut world, None, 1 << 20);
    hears(&mut world, 0, &says(2, next, b"hello"));
    let mut last_hop = says(7, next, b"hello");
    last_hop[8] = 1;
    last_hop[10..12].fill(0);
    let sum = !last_hop[..20].chunks(2).fold(0u32, |sum, word| {
        let sum = sum + u32::from(u16::from_be_bytes([word[0], word[1]]));
        (sum & 0xffff) + (sum >> 16)
    }) as u16;
    last_hop[10..12].copy_from_slice(&sum.to_be_bytes());
    world.inject(Place::Lan(0), frame(VMAC, ETHERTYPE_IPV4, &last_hop));
    world.run_for(10_000);
    let frames = readers[0].by_ref().filter(|frame| frame.bytes.ends_with(b"hello"));
    let shown = frames.map(|frame| {
        let destination = frame.bytes[30..34].to_vec();
        (frame.direction, destination, frame.dropped)
    });
    let (vip, server) = (vec![10, 77, 0, 100], vec![10, 77, 0, 10]);
    let expected = [
        (Direction::Received, vip.clone(), None),
        (Direction::Sent, server, None),
        (Direction::Received, vip, Some(Counter::drop_hops)),
    ];
    assert_eq!(shown.collect::<Vec<_>>(), expected);
}

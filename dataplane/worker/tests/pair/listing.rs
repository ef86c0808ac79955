//! Tests connection listings.

use std::collections::BTreeSet;

use engine::addr::{Addr, Endpoint};
use engine::tcp::State;
use worker::query::{CONNECTIONS_PER_CHUNK, ListCursor, ListedConnection, Query};

use crate::client::Workload;
use crate::world::{World, relay_config};

fn listing(world: &mut World, node: usize) -> Vec<ListedConnection> {
    let mut rows = Vec::new();
    let mut next = Some(ListCursor::default());
    while let Some(cursor) = next {
        for chunk in world.query(node, |to| Query::Connections(cursor, to)) {
            rows.extend(chunk.connections.into_iter().map(|(_, row)| row));
            next = chunk.next;
        }
    }
    rows
}

#[test]
fn idle_time_follows_the_nodes_clock() {
    const IDLE_US: u64 = 1_000_000;
    let mut world = World::new(34, 1);
    world.start(0, Workload::Idle(1000));
    world.run_for(IDLE_US + 100_000);
    for node in [0, 1] {
        let idle: Vec<_> = listing(&mut world, node).iter().map(|row| row.client.idle_us).collect();
        assert!(idle.len() == 1 && idle[0] >= IDLE_US, "node {node}: {idle:?}");
    }
}

#[test]
fn relayed_connection_is_one_row_with_both_legs() {
    let unresponsive = Endpoint::new(Addr::from_ipv4_octets([10, 77, 0, 99]), 9);
    let mut world = World::with(35, 1, [1, 1], &relay_config("back", &[99], 9));
    world.start(0, Workload::Refused);
    world.start(0, Workload::Idle(1000));
    world.run_for(100_000);
    for node in [0, 1] {
        let mut rows = listing(&mut world, node);
        rows.sort_by_key(|row| row.client.flow.local.port);
        let legs = rows.iter().map(|row| {
            let backend = row.backend.as_ref().map(|backend| (backend.flow.remote, backend.state));
            (row.client.flow.local.port, row.client.state, backend)
        });
        let expected = [
            (7, State::Established, None),
            (443, State::Established, Some((unresponsive, State::SynSent))),
        ];
        assert_eq!(legs.collect::<Vec<_>>(), expected, "node {node}");
    }
}

#[test]
fn clients_are_listed_in_chunks() {
    const CLIENTS: usize = CONNECTIONS_PER_CHUNK + 10;
    let mut config = relay_config("back", &[99], 9);
    config.max_connections = 1024;
    let mut world = World::with(36, 1, [1, 1], &config);
    for _ in 0..CLIENTS {
        world.start(0, Workload::Idle(10));
        world.run_for(200);
    }
    world.run_for(20_000);

    for node in [0, 1] {
        let mut ports = BTreeSet::new();
        let mut next = Some(ListCursor::default());
        while let Some(cursor) = next {
            let chunk = world.query(node, |to| Query::Clients(cursor, to)).remove(0);
            assert!(chunk.flows.len() <= CONNECTIONS_PER_CHUNK);
            ports.extend(chunk.flows.iter().map(|flow| flow.remote.port));
            next = chunk.next;
        }
        let rows = listing(&mut world, node);
        assert_eq!(ports, rows.iter().map(|row| row.client.flow.remote.port).collect());
        assert!(ports.len() > CONNECTIONS_PER_CHUNK, "node {node}");
    }
}

#[test]
fn only_new_connections_through_this_node_count_as_traffic() {
    let syns = |world: &mut World| {
        world.run_for(20_000);
        [0, 1].map(|node| world.query(node, Query::Traffic).remove(0).syns.len())
    };
    let mut world = World::with(37, 1, [1, 1], &relay_config("back", &[99], 9));
    assert_eq!(syns(&mut world), [0, 0]);

    world.start(0, Workload::Idle(1000));
    assert_eq!(syns(&mut world), [1, 0]);
    world.clients[0].wake();
    assert_eq!(syns(&mut world), [0, 0]);
}

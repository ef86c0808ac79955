//! Tests connection listings.

use engine::addr::{Addr, Endpoint};
use engine::tcp::State;
use worker::query::{ListCursor, ListedConnection, Query};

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

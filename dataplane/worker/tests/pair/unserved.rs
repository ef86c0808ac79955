//! Tests the events for clients that a limit refused or no backend accepted.

use engine::settings::{AtLimit, Rate, ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::Refusal;
use worker::Event;
use worker::events::Limit;

use crate::client::Workload;
use crate::world::{World, enlarged, relay_config};

/// Returns a configuration that relays to a closed port on the second client's host.
fn relay() -> SettingsBuilder {
    let mut config = relay_config("back", &[11], 9);
    // Use a short timeout, so that clients are refused quickly instead of waiting for the backend to restart.
    config.pools[0].connect_timeout_us = 100_000;
    config
}

/// Returns the number of refused clients in each `NoBackend` event of a node.
fn reported(world: &World, node: usize) -> Vec<u64> {
    let clients = |event: &Event| match *event {
        Event::NoBackend { pool: 0, clients } => Some(clients),
        _ => None,
    };
    world.nodes[node].event_log.iter().filter_map(clients).collect()
}

fn refuse(world: &mut World, clients: usize) {
    (0..clients).for_each(|_| world.start(0, Workload::Refused));
    world.run(3_000_000, |world| world.clients[0].is_done());
}

#[test]
fn refused_clients_are_aggregated_into_one_event() {
    let mut world = World::with(5, 2, [2, 1], &relay());
    refuse(&mut world, 1);
    world.run(500_000, |world| reported(world, 0) == [1]);
    for _ in 0..8 {
        refuse(&mut world, 5);
    }
    assert_eq!(reported(&world, 0), [1], "the next event should be rate-limited");
    world.run(6_000_000, |world| reported(world, 0) == [1, 40]);
    world.run_for(6_000_000);
    assert_eq!(reported(&world, 0), [1, 40], "there should be no further events");
    assert_eq!(reported(&world, 1), [0; 0], "a backup should emit no events");
    world.fail_over();
    refuse(&mut world, 3);
    world.run(500_000, |world| reported(world, 1) == [3]);
}

#[test]
fn refused_clients_of_large_shards_are_counted_once() {
    let mut world = World::with(5, 2, [1, 1], &enlarged(relay()));
    // The first count is the baseline, and an idle worker needs a while for it.
    world.run_for(3_000_000);
    refuse(&mut world, 20);
    world.run(10_000_000, |world| reported(world, 0).iter().sum::<u64>() >= 20);
    world.run_for(6_000_000);
    assert_eq!(reported(&world, 0).iter().sum::<u64>(), 20);
}

#[test]
fn limit_is_reported_for_the_last_of_many_services() {
    let mut config = relay();
    let mut limited = config.services.pop().unwrap();
    limited.limits.rate = Some(Rate { per_second: 1, burst: 1 });
    limited.limits.at_limit = AtLimit::Reset;
    let echo = |port| ServiceSettings::new(&format!("echo{port}"), port, ServiceKind::Echo);
    config.services.extend((100..200).map(echo));
    let index = config.services.len() as u16;
    config.services.push(limited);

    let mut world = World::with(5, 2, [2, 1], &config);
    refuse(&mut world, 10);
    world.run_for(6_000_000);

    let refusals = |event: &Event| {
        let Event::LimitReached { limit, index: service, clients } = *event else { return None };
        assert_eq!((limit, service), (Limit::Admission(Refusal::Rate), index));
        Some(clients)
    };
    let counts: Vec<_> = world.nodes[0].event_log.iter().filter_map(refusals).collect();
    assert!(counts.len() <= 2 && counts.iter().sum::<u64>() == 9, "{counts:?}");
    assert_eq!(world.nodes[1].event_log.iter().find_map(refusals), None);
}

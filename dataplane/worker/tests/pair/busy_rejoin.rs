//! Tests that a join finishes under any load, and that it never stalls the clients.

use contract::Role;
use engine::addr::{Endpoint, Flow};
use engine::shard::Shard;
use engine::wire::tcp::Flags;
use worker::Event;

use crate::OPEN;
use crate::client::Workload;
use crate::cluster::{CONFIRMED, assert_no_fault};
use crate::packets::{TEST_HOST, packet, syn_from};
use crate::world::{VIP, World, shard_config};

/// Returns a world in which node 1 has begun to join. The only shard holds 3 MB, and receives an upload.
fn joining(log_mbit: u64) -> World {
    let config = shard_config().with(|config| {
        config.shards = 1;
        config.max_connections = 256;
        config.pool_blocks = 16_384;
    });
    let mut world = World::with(1, 1, [1, 1], &config);
    world.kill(1);
    world.run_for(1_500_000);
    for port in 4000..4100 {
        fill_buffer(&mut world, port);
    }

    world.start(0, Workload::Upload(u64::MAX));
    world.run_for(20_000);
    world.network.log_mbit = Some(log_mbit);
    world.restart_with(1, 1, config);
    world.run(1_000_000, |world| world.role(1) == Role::Joining);
    world
}

fn shard(world: &World) -> &Shard {
    world.nodes[0].workers[0].groups()[0].shards().next().unwrap()
}

/// Opens a connection whose data stays behind a gap.
fn fill_buffer(world: &mut World, port: u16) {
    world.inject_packet(0, &syn_from(port, 9));
    world.run_for(100);

    let flow = Flow { local: Endpoint::new(TEST_HOST, port), remote: Endpoint::new(VIP, 9) };
    let standing = shard(world)
        .connections()
        .state_of(&Flow { local: flow.remote, remote: flow.local })
        .unwrap();
    for index in 0..22_u32 {
        let numbers = (standing.rcv_nxt + (1 + index * 1400), standing.snd_nxt);
        world.inject_packet(0, &packet(flow, Flags::ACK, numbers, &[7; 1400]));
    }
    world.run_for(100);
}

fn attempts(world: &World) -> usize {
    let joins = world.nodes[1].event_log.iter().filter_map(|event| match event {
        Event::Directive(directive) if directive.role == Role::Joining => {
            Some(directive.logs[0]?.epoch)
        }
        _ => None,
    });
    joins.collect::<std::collections::BTreeSet<_>>().len()
}

/// The times in which the upload made no progress.
#[derive(Debug, Default)]
struct Pauses {
    longest_ms: u64,
    total_ms: u64,
}

fn run_until(world: &mut World, is_done: impl Fn(&World) -> bool) -> Pauses {
    let deadline_us = world.now_us + 5_000_000;
    let mut pauses = Pauses::default();
    let mut progress_us = world.now_us;
    while !is_done(world) {
        assert!(world.now_us < deadline_us, "not done after {} attempts", attempts(world));
        let before = world.clients[0].progress();
        world.run_for(2_000);

        if world.clients[0].progress() == before {
            pauses.total_ms += 2;
            pauses.longest_ms = pauses.longest_ms.max((world.now_us - progress_us) / 1000);
        } else {
            progress_us = world.now_us;
        }
    }
    pauses
}

#[test]
fn clients_that_outpace_the_link_are_slowed_down() {
    let mut world = joining(80);
    let pauses = run_until(&mut world, |world| world.role(1) == Role::Backup);
    assert_eq!(attempts(&world), 1);
    assert!(pauses.longest_ms <= 120, "{pauses:?}");
    assert!(world.counters(0).transfer_throttled_loops > 0);

    world.run_for(100_000);
    assert!(world.counters(1).digests_equal > 0);
    assert_no_fault(&world);
}

#[test]
fn stuck_or_very_slow_node_does_not_delay_clients_in_any_attempt() {
    for log_mbit in [0, 2] {
        let mut world = joining(log_mbit);
        let pauses =
            run_until(&mut world, |world| attempts(world) == 2 && world.role(1) == Role::Spare);
        assert!(pauses.total_ms <= 20, "{log_mbit} Mbit/s: {pauses:?}");
    }
}

#[test]
fn node_that_gets_stuck_pauses_clients_only_briefly() {
    for is_gated in [false, true] {
        let mut world = joining(80);
        world.run_for(200_000);
        world.run(3_000_000, |world| !is_gated || world.role(0) == CONFIRMED);

        world.network.log_mbit = Some(0);
        let pauses = run_until(&mut world, |world| world.role(1) == Role::Spare);
        assert!(pauses.longest_ms <= 130 && pauses.total_ms <= 150, "{pauses:?}");
        assert_eq!(world.role(0), OPEN);
    }
}

//! Tests that an iteration does a bounded amount of work, however many shards are busy.

use engine::addr::{Endpoint, Flow};
use engine::settings::{ServiceKind, ServiceSettings};
use engine::shard::Shard;
use engine::wire::tcp::Flags;

use crate::packets::{TEST_HOST, packet, syn_from};
use crate::world::{VIP, World, shard_config};

/// The budget of an iteration, and the work of its last step.
const MAX_ITERATION_WORK: u64 = 2_100_000;

fn shards(world: &World, node: usize) -> impl Iterator<Item = &Shard> {
    world.nodes[node].workers[0].groups()[0].shards()
}

/// Sends a segment that starts `offset` bytes after the next expected one.
fn send(world: &mut World, port: u16, offset: u32, data: &[u8]) {
    let (local, remote) = (Endpoint::new(TEST_HOST, port), Endpoint::new(VIP, 80));
    let standing = shards(world, 0)
        .find_map(|it| it.connections().state_of(&Flow { local: remote, remote: local }))
        .unwrap();
    let numbers = (standing.rcv_nxt + offset, standing.snd_nxt);
    world.inject_packet(0, &packet(Flow { local, remote }, Flags::ACK, numbers, data));
}

#[test]
fn primary_and_backup_spread_expensive_steps_over_iterations() {
    let http = ServiceKind::Http { root: "www".into(), directory_index: false };
    let config = shard_config().with(|it| {
        it.shards = 16;
        it.services = vec![ServiceSettings::new("web", 80, http)];
    });
    let mut world = World::with(1, 0, [1, 1], &config);
    let ports = 4000..4024;
    for port in ports.clone() {
        world.inject_packet(0, &syn_from(port, 80));
        world.run_for(1_000);
        (0..15).for_each(|index| send(&mut world, port, 1 + index * 1400, &[b'\n'; 1400]));
        world.run_for(1_000);
    }
    ports.for_each(|port| send(&mut world, port, 0, b"\n"));
    // The backup then receives many steps at once.
    world.pause(1, 2_000);
    let work =
        |world: &World| [0, 1].map(|node| shards(world, node).map(Shard::work_done).sum::<u64>());
    let end_us = world.now_us + 5_000;
    while world.now_us < end_us {
        let before = work(&world);
        world.run_for(1);
        for (node, after) in work(&world).into_iter().enumerate() {
            let done = after - before[node];
            assert!(done <= MAX_ITERATION_WORK, "node {node}: {done}");
        }
    }
    assert!(work(&world).iter().all(|total| *total > 5 * MAX_ITERATION_WORK), "{:?}", work(&world));
    assert!(shards(&world, 0).all(|shard| shard.memory().pool_used == 0) && world.converges(0, 1));
}

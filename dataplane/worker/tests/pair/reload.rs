//! Tests reloads that change services under load, combined with node failures.

use std::sync::Arc;

use contract::decisions::Orders;
use contract::{Directive, Role};
use crossbeam::channel::Sender;
use engine::addr::Endpoint;
use engine::content::Content;
use engine::settings::{PoolSettings, ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::{ReplayCause, Staleness};
use worker::checks::{Findings, Mark};
use worker::{LoadedSettings, Query};

use crate::client::Workload;
use crate::cluster::{directive, manual};
use crate::world::{VIP, World, enlarged, offer, relay_config, shard_config};
use crate::{OPEN, start_all};

pub const NEW: &str = "new configuration";

/// Returns a configuration without the discard service, and with a modified echo service that follows a new service.
fn changed() -> SettingsBuilder {
    let mut config = shard_config();
    config.services.retain(|service| service.name != "discard");
    config.services[0].nagle = true;
    config.services[0].limits.max_connections = Some(20);
    config.services.insert(0, ServiceSettings::new("new", 9, ServiceKind::Echo));
    config
}

pub fn register_settings(world: &mut World, node: usize, config: SettingsBuilder) {
    register_with_checks(world, node, config, Findings::default());
}

fn register_with_checks(world: &mut World, node: usize, config: SettingsBuilder, checks: Findings) {
    let content = Arc::new(Content::new([]).unwrap());
    let checks = Arc::new(checks);
    let settings = LoadedSettings {
        number: offer(NEW).number(),
        config: config.build().unwrap(),
        content,
        checks,
    };
    let settings = Arc::new(settings);
    world.query(node, |done: Sender<()>| Query::Settings(Arc::clone(&settings), done));
}

/// Returns the settings number of each of a node's shards.
fn settings(world: &mut World, node: usize) -> Vec<u64> {
    world.shards(node).iter().map(|shard| shard.settings).collect()
}

#[test]
fn reload_under_load_survives_primary_failure_at_any_time() {
    for after_us in (0..400).step_by(20) {
        let mut world = World::new(71 + after_us, 3);
        start_all(&mut world);
        world.start(0, Workload::Upload(60_000));
        world.run_for(3_000);
        (0..2).for_each(|node| register_settings(&mut world, node, changed()));
        world.reload(&offer(NEW));
        world.run_for(after_us);
        world.kill(0);
        // A reload that has reached some of the shards must reach all of them.
        world.run(1_000_000, |world| world.is_serving(1));
        // Existing connections to port 9 keep their original service until they end.
        world.run_clients();
        assert_eq!(settings(&mut world, 1), [offer(NEW).number(); 4], "after {after_us} us");
        world.start(1, Workload::Echo(20_000));
        world.run_clients();
    }
}

/// Returns the pools of each shard that has any.
fn pools(world: &World, node: usize) -> Vec<&[PoolSettings]> {
    let shards = world.nodes[node].workers[0].groups()[0].shards();
    shards.map(|shard| shard.pools().settings()).filter(|pools| !pools.is_empty()).collect()
}

#[test]
fn large_shards_switch_in_separate_iterations_and_share_their_settings() {
    let mut world = World::new(75, 3);
    start_all(&mut world);
    let large = enlarged(relay_config("added", &[50], 80));
    (0..2).for_each(|node| register_settings(&mut world, node, large.clone()));
    world.reload(&offer(NEW));

    for node in 0..2 {
        for switched in 1..=4 {
            world.run(1_000_000, |world| pools(world, node).len() >= switched);
            assert_eq!(pools(&world, node).len(), switched, "node {node}");
            // The backup receives all records at once.
            if (node, switched) == (0, 1) {
                world.pause(1, 1_000);
            }
        }
        assert!(pools(&world, node).windows(2).all(|pair| std::ptr::eq(pair[0], pair[1])));
    }

    world.run_clients();
    world.fail_over();
    assert_eq!(settings(&mut world, 1), [offer(NEW).number(); 4]);
}

#[test]
fn summary_of_large_shards_takes_an_iteration_for_each() {
    let mut world = World::with(76, 1, [1, 1], &enlarged(shard_config()));
    let (sender, receiver) = crossbeam::channel::bounded(1);
    world.nodes[0].queries[0].try_send(Query::Summary(sender)).unwrap();

    // A worker that spins handles its queries only in some iterations.
    let iterations = (1..1_000).find(|_| {
        world.run_node(0);
        !receiver.is_empty()
    });
    assert!(iterations > Some(3 * 64), "{iterations:?}");
    let shards = receiver.recv().unwrap().shards;
    assert!(shards.iter().map(|shard| shard.index).eq(0..4));
}

#[test]
fn stale_mark_is_observed_although_the_first_shard_lacks_its_pool() {
    let mut world = World::manual(77, 1, 1, &shard_config(), &[(1, directive(OPEN))]);
    let (address, mark) = (Endpoint::new(VIP, 9), Arc::new(Mark::default()));
    let checks = Findings::default().with_marks([(address, Arc::clone(&mark))].into());
    register_with_checks(&mut world, 0, shard_config(), checks);
    manual(&world, 0).set(Directive { settings: offer(NEW).number(), ..directive(OPEN) });
    manual(&world, 0).set_orders(Orders { is_current: true, ..Orders::default() });
    world.run_for(10_000);

    let stale = Staleness::default().marked(ReplayCause::MissedWrite);
    mark.raise(stale);
    world.run_for(1_000_000);
    let writers = manual(&world, 0).observation().unwrap().writers.unwrap();
    assert_eq!(writers.marks, [(address.into(), stale.bits())].into());
}

#[test]
fn joining_node_receives_retired_services() {
    let mut world = World::new(72, 3);
    // A backup that fails within ten seconds could rejoin only after a backoff, which outlasts the clients.
    world.run_for(10_000_000);
    start_all(&mut world);
    world.start(0, Workload::Upload(10_000_000));
    (0..2).for_each(|node| register_settings(&mut world, node, changed()));
    world.reload(&offer(NEW));
    world.run_for(2_000);
    world.kill(1);
    world.run_for(60_000);
    // The restarted node has only the new configuration.
    world.restart_with(1, 1, changed());
    world.run(5_000_000, |world| world.role(1) == Role::Backup);
    world.run_for(1_000);
    world.begin_switchover(0);
    world.run(1_000_000, |world| world.is_serving(1));
    assert!(!world.clients.iter().all(crate::Client::is_done), "clients should still be active");
    world.run_clients();
}

#[test]
fn connections_survive_a_change_of_service_port() {
    // With two workers, frames are handed off between them.
    let mut world = World::with_workers(74, 3, [2, 2]);
    start_all(&mut world);
    world.start(0, Workload::Upload(60_000));
    world.run_for(3_000);
    let mut moved = shard_config();
    moved.services.iter_mut().for_each(|service| service.port += 1000);
    (0..2).for_each(|node| register_settings(&mut world, node, moved.clone()));
    world.reload(&offer(NEW));
    world.run_for(100);
    assert!(!world.clients.iter().all(crate::Client::is_done), "clients should still be active");
    world.run_clients();
}

#[test]
fn backup_with_unknown_settings_leaves_without_outage() {
    let mut world = World::new(73, 2);
    start_all(&mut world);
    register_settings(&mut world, 0, changed());
    world.reload(&offer(NEW));
    world.run(1_000_000, |world| world.role(1) == Role::Spare);
    world.run_clients();
    assert_eq!(settings(&mut world, 0), [offer(NEW).number(); 4]);
}

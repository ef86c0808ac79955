//! What a pair makes of its checks: both nodes think alike of the servers, whoever has found it.

use std::sync::Arc;

use crossbeam::channel::Sender;
use engine::addr::{Addr, Endpoint};
use engine::config::{Config, PoolConfig, ServiceConfig, ServiceKind};
use engine::content::Content;
use worker::checks::{CheckKind, Fault, Findings, PoolCheck};
use worker::{Event, Query, Settings};

use crate::cluster::assert_no_fault;
use crate::control::RELOAD;
use crate::world::{World, shard_config};

/// The pool that is checked.
const CHECKED: &str = "checked";
const EVERY_US: u64 = 100_000;
/// Time in which a change is certain, and logged.
const SOON_US: u64 = 5 * EVERY_US;
const REFUSED: Event = Event::BackendDown { pool: 0, server: 0, fault: Fault::Refused };
const BACK: Event = Event::BackendUp { pool: 0, server: 0 };

/// The checks of that pool, if there is one.
pub fn of(shard: &Config) -> Vec<PoolCheck> {
    let check = |(pool, config): (usize, &PoolConfig)| PoolCheck {
        name: config.name.clone(),
        pool: pool as u16,
        kind: CheckKind::Connect,
        port: None,
        every_us: EVERY_US,
        timeout_us: EVERY_US,
        rise: 2,
        fall: 3,
        resets: false,
        resets_backups: false,
    };
    shard.pools.iter().enumerate().filter(|(_, pool)| pool.name == CHECKED).map(check).collect()
}

/// A relay to servers on the hosts of both clients.
fn relay() -> Config {
    let server = |last| Endpoint::new(Addr::from_ipv4_octets([10, 77, 0, last]), 9001);
    let mut config = shard_config();
    config.pools = vec![PoolConfig::new(CHECKED, &[server(10), server(11)])];
    config.services.push(ServiceConfig::new("front", 443, ServiceKind::Relay { pool: 0 }));
    config
}

/// Which servers are down, as all shards of a node have it.
#[track_caller]
fn down(world: &mut World, node: usize) -> Vec<bool> {
    let shards = world.summaries(node).into_iter().flat_map(|summary| summary.shards);
    let mut known =
        shards.map(|shard| shard.pools[0].1.iter().map(|server| server.down).collect::<Vec<_>>());
    let first = known.next().expect("a shard");
    assert!(known.all(|other| other == first), "all shards think the same");
    first
}

/// What a node has told of its servers.
fn reported(world: &World, node: usize) -> Vec<Event> {
    let of_servers = |event: &&Event| {
        matches!(
            event,
            Event::BackendUp { .. }
                | Event::BackendDown { .. }
                | Event::PoolDown { .. }
                | Event::BackendsUnreachable { .. }
        )
    };
    world.nodes[node].happened.iter().filter(of_servers).copied().collect()
}

#[test]
fn both_nodes_believe_what_the_serving_one_finds() {
    let mut world = World::with(7, 2, [2, 1], [relay(), relay()]);
    world.clients.iter_mut().for_each(|client| client.serve(Some(9001)));
    world.run_for(SOON_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![false; 2], vec![false; 2]));
    let before = reported(&world, 0).len();

    world.clients[0].serve(None);
    world.run_for(SOON_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![true, false], vec![true, false]));
    assert_eq!(reported(&world, 0)[before..], [REFUSED]);
    assert_eq!(reported(&world, 1), [], "it serves nobody");

    world.kill(0);
    world.run(1_000_000, |world| world.is_serving(1));
    assert_eq!(down(&mut world, 1), [true, false], "it goes on from the log");
    world.run_for(SOON_US);
    assert_eq!(reported(&world, 1), [], "nothing has changed");
    world.clients[0].serve(Some(9001));
    world.run_for(SOON_US);
    assert_eq!((down(&mut world, 1), reported(&world, 1)), (vec![false; 2], vec![BACK]));
    assert_no_fault(&world);
}

#[test]
fn pool_without_a_server_is_told_once_and_a_backup_tells_what_it_misses() {
    let mut world = World::with(8, 2, [1, 1], [relay(), relay()]);
    world.clients.iter_mut().for_each(|client| client.serve(Some(9001)));
    world.run_for(SOON_US);
    world.clients.iter_mut().for_each(|client| client.serve(None));
    world.run_for(10 * SOON_US);
    let gone = |event: &&Event| matches!(event, Event::PoolDown { pool: 0 });
    assert_eq!(reported(&world, 0).iter().filter(gone).count(), 1, "{:?}", reported(&world, 0));
    assert_eq!(reported(&world, 1), [], "the primary finds none either");
    world.clients.iter_mut().for_each(|client| client.serve(Some(9001)));
    world.run_for(SOON_US);
    assert_eq!(down(&mut world, 0), [false; 2]);

    world.network.deaf = Some(1);
    world.run_for(10 * SOON_US);
    assert_eq!(reported(&world, 1), [Event::BackendsUnreachable { pool: 0 }]);
    assert_eq!(down(&mut world, 1), [false; 2], "what it finds itself is not logged");
    assert_no_fault(&world);
}

/// Both nodes go by the same pools with these checks from now on.
fn reload(world: &mut World, number: u8, checks: &[PoolCheck]) {
    for node in 0..2 {
        let config = Arc::new(relay());
        let checks = Arc::new(Findings::new(checks, &config.pools));
        let content = Arc::new(Content::new([]).unwrap());
        let settings = Arc::new(Settings {
            number: number.into(),
            config,
            pool_options: Arc::default(),
            content,
            checks,
        });
        world.question(node, |done: Sender<()>| Query::Settings(Arc::clone(&settings), done));
    }
    world.order(0, number);
}

#[test]
fn checks_come_change_and_go_while_the_nodes_run() {
    let mut world = World::with(9, 2, [2, 1], [relay(), relay()]);
    let listening = |world: &mut World, port| {
        world.clients.iter_mut().for_each(|client| client.serve(Some(port)));
        world.run_for(SOON_US);
    };
    listening(&mut world, 9001);
    world.clients[0].serve(None);
    world.run_for(SOON_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![true, false], vec![true, false]));

    reload(&mut world, RELOAD + 1, &[]);
    world.run_for(SOON_US);
    assert_eq!(down(&mut world, 0), [false; 2], "nobody looks any more");
    assert_eq!(down(&mut world, 1), [false; 2]);

    let slow = PoolCheck { every_us: 2 * EVERY_US, ..of(&relay()).remove(0) };
    reload(&mut world, RELOAD + 2, std::slice::from_ref(&slow));
    world.run_for(SOON_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![true, false], vec![true, false]));

    reload(&mut world, RELOAD + 3, &[PoolCheck { port: Some(9002), ..slow }]);
    world.run_for(3 * SOON_US);
    assert_eq!(down(&mut world, 0), [true; 2], "nobody listens there");
    listening(&mut world, 9002);
    world.run_for(SOON_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![false; 2], vec![false; 2]));
    assert_no_fault(&world);
}

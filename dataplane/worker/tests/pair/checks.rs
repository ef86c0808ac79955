//! Tests health checks in a pair: both nodes agree on the backend states, whichever node detected them.

use std::sync::Arc;

use contract::Role;
use crossbeam::channel::Sender;
use engine::content::Content;
use engine::settings::{PoolSettings, SettingsBuilder};
use worker::checks::{CheckKind, Fault, Findings, PoolCheck};
use worker::{Event, LoadedSettings, Query};

use crate::cluster::assert_no_fault;
use crate::world::{World, offer, relay_config};

/// The name of the pool that has health checks.
const CHECKED: &str = "checked";
/// The name of a pool whose checks are ten times as far apart.
const SLOW: &str = "checked-slowly";
const INTERVAL_US: u64 = 100_000;
/// Time within which a state change is guaranteed to be detected and logged.
const SETTLE_US: u64 = 5 * INTERVAL_US;
const REFUSED: Event = Event::BackendDown { pool: 0, backend: 0, fault: Fault::Refused };
const RECOVERED: Event = Event::BackendUp { pool: 0, backend: 0 };

/// Returns the health checks for the `CHECKED` or `SLOW` pool, if `shard` has one.
pub fn for_config(shard: &SettingsBuilder) -> Vec<PoolCheck> {
    let check = |(pool, config): (usize, &PoolSettings)| PoolCheck {
        name: config.name.clone(),
        pool: pool as u16,
        kind: CheckKind::Connect,
        port: None,
        every_us: if config.name == SLOW { 10 * INTERVAL_US } else { INTERVAL_US },
        timeout_us: INTERVAL_US,
        rise: 2,
        fall: 3,
        resets: false,
        resets_backups: false,
        backend_ports: Default::default(),
        fast_us: None,
    };
    let pools = shard.pools.iter().enumerate();
    pools.filter(|(_, pool)| pool.name.starts_with(CHECKED)).map(check).collect()
}

/// Returns a configuration that relays to backends on the hosts of both clients.
fn relay() -> SettingsBuilder {
    relay_config(CHECKED, &[10, 11], 9001)
}

/// Makes both backends listen on `port`, and waits for the checks to detect it.
fn listen(world: &mut World, port: u16) {
    world.clients.iter_mut().for_each(|client| client.serve(Some(port)));
    world.run_for(SETTLE_US);
}

/// Returns whether each backend is down, and asserts that all shards of the node agree.
#[track_caller]
fn down(world: &mut World, node: usize) -> Vec<bool> {
    let shards = world.shards(node).into_iter();
    let mut known =
        shards.map(|shard| shard.pools[0].1.iter().map(|backend| backend.down).collect::<Vec<_>>());
    let first = known.next().expect("the node should have a shard");
    assert!(known.all(|other| other == first), "all shards should agree on the backend states");
    first
}

/// Returns the backend and pool events that a node has emitted.
fn reported(world: &World, node: usize) -> Vec<Event> {
    let is_backend_event = |event: &&Event| {
        matches!(
            event,
            Event::BackendUp { .. }
                | Event::BackendDown { .. }
                | Event::PoolDown { .. }
                | Event::BackendsUnreachable { .. }
        )
    };
    world.nodes[node].event_log.iter().filter(is_backend_event).copied().collect()
}

#[test]
fn both_nodes_use_the_active_nodes_check_results() {
    let mut world = World::with(7, 2, [2, 1], &relay());
    listen(&mut world, 9001);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![false; 2], vec![false; 2]));
    let before = reported(&world, 0).len();

    world.clients[0].serve(None);
    world.run_for(SETTLE_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![true, false], vec![true, false]));
    assert_eq!(reported(&world, 0)[before..], [REFUSED]);
    assert_eq!(reported(&world, 1), [], "a backup should emit no backend events");

    world.fail_over();
    assert_eq!(
        down(&mut world, 1),
        [true, false],
        "the new primary should keep the replicated backend states"
    );
    world.run_for(SETTLE_US);
    assert_eq!(reported(&world, 1), [], "the takeover should cause no backend events");
    world.clients[0].serve(Some(9001));
    world.run_for(SETTLE_US);
    assert_eq!((down(&mut world, 1), reported(&world, 1)), (vec![false; 2], vec![RECOVERED]));
    assert_no_fault(&world);
}

#[test]
fn first_result_of_a_restarted_node_is_subject_to_rise_and_fall() {
    for (before, after, event) in [(Some(9001), None, REFUSED), (None, Some(9001), RECOVERED)] {
        let config = relay_config(SLOW, &[10, 11], 9001);
        let mut world = World::with(10, 2, [2, 2], &config);
        listen(&mut world, 9001);
        world.clients[0].serve(before);
        world.kill(1);
        world.run_for(10 * SETTLE_US);
        world.clients[0].serve(after);
        world.restart_with(1, 2, config);
        world.run(INTERVAL_US, |world| world.role(1) == Role::Backup);
        world.fail_over();
        world.run_for(2 * INTERVAL_US);
        assert_eq!(world.summaries(1)[0].findings[0].is_up, None);
        assert_eq!((down(&mut world, 1)[0], reported(&world, 1)), (before.is_none(), vec![]));
        world.run_for(10 * SETTLE_US);
        assert_eq!((down(&mut world, 1)[0], reported(&world, 1)), (after.is_none(), vec![event]));
        assert_eq!(world.summaries(1)[0].findings[0].is_up, Some(after.is_some()));
        assert_no_fault(&world);
    }
}

#[test]
fn pool_down_and_backends_unreachable_are_reported_once() {
    let mut world = World::with(8, 2, [1, 1], &relay());
    listen(&mut world, 9001);
    let before = reported(&world, 0).len();
    world.clients.iter_mut().for_each(|client| client.serve(None));
    world.run_for(10 * SETTLE_US);
    let is_pool_down = |event: &&Event| matches!(event, Event::PoolDown { pool: 0 });
    let events = reported(&world, 0);
    assert_eq!(events[before..].iter().filter(is_pool_down).count(), 1, "{events:?}");
    assert_eq!(
        reported(&world, 1),
        [],
        "the backup should emit no event when the pool is also down on the primary"
    );
    listen(&mut world, 9001);
    assert_eq!(down(&mut world, 0), [false; 2]);

    world.network.rx_blocked = Some(1);
    world.run_for(10 * SETTLE_US);
    assert_eq!(reported(&world, 1), [Event::BackendsUnreachable { pool: 0 }]);
    assert_eq!(
        down(&mut world, 1),
        [false; 2],
        "a backup's own check results should not change the replicated state"
    );
    assert_no_fault(&world);
}

/// Reloads both nodes with the same pools and the given health checks.
fn reload(world: &mut World, name: &str, checks: &[PoolCheck]) {
    reload_to(world, name, &relay(), checks);
}

fn reload_to(world: &mut World, name: &str, config: &SettingsBuilder, checks: &[PoolCheck]) {
    let offer = offer(name);
    for node in 0..2 {
        let config = config.clone().build().unwrap();
        let checks = Arc::new(Findings::new(checks, &config.pools));
        let content = Arc::new(Content::new([]).unwrap());
        let settings = Arc::new(LoadedSettings { number: offer.number(), config, content, checks });
        world.query(node, |done: Sender<()>| Query::Settings(Arc::clone(&settings), done));
    }
    world.reload(&offer);
}

#[test]
fn results_reach_every_large_shard() {
    let mut world = World::with(9, 2, [1, 1], &crate::world::enlarged(relay()));
    listen(&mut world, 9001);
    world.clients[0].serve(None);
    world.run_for(SETTLE_US);

    for shard in world.shards(0) {
        assert!(shard.pools[0].1.iter().map(|backend| backend.down).eq([true, false]));
    }
}

#[test]
fn reload_adds_changes_and_removes_checks() {
    let mut world = World::with(9, 2, [2, 1], &relay());
    listen(&mut world, 9001);
    world.clients[0].serve(None);
    world.run_for(SETTLE_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![true, false], vec![true, false]));

    reload(&mut world, "none", &[]);
    world.run_for(SETTLE_US);
    assert_eq!(down(&mut world, 0), [false; 2], "backends without a health check should be up");
    assert_eq!(down(&mut world, 1), [false; 2]);

    let slow = PoolCheck { every_us: 2 * INTERVAL_US, ..for_config(&relay()).remove(0) };
    reload(&mut world, "slow", std::slice::from_ref(&slow));
    world.run_for(SETTLE_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![true, false], vec![true, false]));

    reload(&mut world, "other port", &[PoolCheck { port: Some(9002), ..slow }]);
    world.run_for(3 * SETTLE_US);
    assert_eq!(
        down(&mut world, 0),
        [true; 2],
        "backends should be down when nothing listens on the check port"
    );
    listen(&mut world, 9002);
    world.run_for(SETTLE_US);
    assert_eq!((down(&mut world, 0), down(&mut world, 1)), (vec![false; 2], vec![false; 2]));
    assert_no_fault(&world);
}

/// Runs until the reload has settled, and returns each state of the primary's backends on the way, with their last bytes.
fn states_during_reload(world: &mut World, hosts: &[u8]) -> Vec<Vec<(u8, bool)>> {
    let config = relay_config(CHECKED, hosts, 9001);
    reload_to(world, "new", &config, &for_config(&config));
    let mut states = Vec::new();
    for _ in 0..2_000 {
        world.run_for(50);
        let shard = world.nodes[0].workers[0].groups()[0].shards().next().unwrap();
        states.push(Vec::from_iter(
            shard
                .pools()
                .backends_of(0)
                .map(|counts| (counts.addr.unwrap().octets()[15], counts.down)),
        ));
    }
    states.dedup();
    states
}

#[test]
fn new_backend_is_down_until_it_has_passed_its_check() {
    let mut world = World::with(11, 2, [1, 1], &relay_config(CHECKED, &[10], 9001));
    listen(&mut world, 9001);
    world.clients[1].serve(None);
    let before = reported(&world, 0).len();
    let states = states_during_reload(&mut world, &[10, 11]);
    assert!(
        states.ends_with(&[vec![(10, false), (11, true)]])
            && !states.concat().contains(&(11, false)),
        "{states:?}"
    );
    world.run_for(SETTLE_US);
    assert_eq!(
        reported(&world, 0)[before..],
        [Event::BackendDown { pool: 0, backend: 1, fault: Fault::Refused }]
    );
    assert_no_fault(&world);
}

#[test]
fn replacing_all_backends_never_leaves_the_pool_empty() {
    let mut world = World::with(12, 2, [1, 1], &relay_config(CHECKED, &[10], 9001));
    listen(&mut world, 9001);
    assert_eq!(states_during_reload(&mut world, &[11]), [[(10, false)], [(11, false)]]);
    assert_no_fault(&world);
}

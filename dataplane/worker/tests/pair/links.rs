//! Tests two replication links. A log uses the link that the directive selects. When the directive changes, the log
//! moves immediately and retransmits whatever the old link lost. The test acts as the control plane.

use contract::{Link, PeerIndex, PeerLog, Role};

use crate::client::Workload;
use crate::cluster::{
    CONFIRMED, FIRST, assert_no_fault, directive, passive_log, released, update_directive,
};
use crate::start_all;
use crate::world::{World, shard_config};

/// Time that a control plane needs to detect a link failure.
const LINK_DETECTION_US: u64 = 20_000;

/// Number of times that [`cluster`] moves each log in order to resolve the peers on both links.
const WARM_UP_MOVES: u64 = 2;

/// Creates a cluster with two links, in which node 0 is the primary.
fn cluster(seed: u64, nodes: usize) -> World {
    let (mut primary, mut backup) = (directive(CONFIRMED), directive(Role::Backup));
    for node in 1..nodes {
        primary.logs[node - 1] = Some(PeerLog { required: true, ..passive_log(node, 1, FIRST) });
    }
    backup.logs[0] = Some(passive_log(0, 1, FIRST));
    let mut nodes = vec![(1, backup); nodes];
    nodes[0] = (1, primary);
    let mut world = World::manual(seed, 1, 2, &shard_config(), &nodes);
    world.run(100_000, |world| world.is_serving(0));
    // Resolve the peers on each link, which heartbeats would normally do.
    for link in [Link::Second, Link::First] {
        (1..nodes.len()).for_each(|node| use_link_both_ways(&world, node, link));
        world.start(0, Workload::Echo(2_000));
        world.run_clients();
    }
    world
}

/// Makes `node` use `link` to send to its peer at `index`.
fn use_link(world: &World, node: usize, index: PeerIndex, link: Link) {
    update_directive(world, node, |own| own.logs[index.as_usize()].as_mut().unwrap().link = link);
}

/// Makes node 0 and `backup` use `link` in both directions.
fn use_link_both_ways(world: &World, backup: usize, link: Link) {
    use_link(world, 0, PeerIndex(backup as u8 - 1), link);
    use_link(world, backup, PeerIndex(0), link);
}

/// Returns the number of times that a node's logs have moved since the warm-up.
fn moves(world: &mut World, node: usize) -> u64 {
    world.counters(node).logs_moved - WARM_UP_MOVES
}

fn cut(world: &mut World, link: Link, nodes: &[usize]) {
    world.network.cut.extend(nodes.iter().map(|node| (link, *node)));
}

/// Runs the clients to completion, and asserts that all nodes have the same state and unchanged roles.
fn finish(world: &mut World, context: &str) {
    world.run_clients();
    world.run_for(3_000_000);
    for node in 1..world.nodes.len() {
        assert!(world.converges(0, node), "{context}, node {node}");
    }
    assert!(world.is_serving(0) && world.role(1) == Role::Backup, "{context}");
    assert_no_fault(world);
}

#[test]
fn standby_link_carries_no_traffic() {
    let mut world = cluster(1, 2);
    start_all(&mut world);
    let before = world.network.link_frames;
    world.run_clients();
    let after = world.network.link_frames;
    assert!(after[0] > before[0] + 500, "the log should use the first link: {after:?}");
    assert_eq!(after[1], before[1], "the second link should carry no frames");
}

#[test]
fn all_data_survives_one_way_and_two_way_link_failure() {
    for (seed, nodes) in (0..12).flat_map(|seed| [&[0, 1][..], &[0], &[1]].map(|cut| (seed, cut))) {
        let mut world = cluster(seed, 2);
        start_all(&mut world);
        world.run_up_to(20_000);
        cut(&mut world, Link::First, nodes);
        world.run_for(LINK_DETECTION_US);
        // The nodes switch links independently and at different times.
        for node in nodes {
            use_link(&world, *node, PeerIndex(0), Link::Second);
            world.run_for(1_000);
        }
        finish(&mut world, &format!("seed {seed}, cut for {nodes:?}"));
        for node in nodes {
            assert_eq!(moves(&mut world, *node), 1, "seed {seed}, {nodes:?}");
        }
    }
}

#[test]
fn link_change_retransmits_immediately() {
    let mut world = cluster(7, 2);
    start_all(&mut world);
    world.run_for(5_000);
    cut(&mut world, Link::First, &[0, 1]);
    // Let the retransmission timer back off to its maximum, so that only the link change can trigger a resend.
    world.run_for(40_000);
    let stuck = released(&mut world);
    use_link_both_ways(&world, 1, Link::Second);
    // Allow for one round trip and a few iterations.
    world.run_for(300);
    assert!(released(&mut world) > stuck, "no packet was released within one round trip");
    finish(&mut world, "immediate link change");
}

#[test]
fn nodes_may_use_different_links() {
    let mut world = cluster(3, 2);
    cut(&mut world, Link::First, &[1]);
    cut(&mut world, Link::Second, &[0]);
    use_link(&world, 1, PeerIndex(0), Link::Second);
    start_all(&mut world);
    finish(&mut world, "batches and confirmations on different links");
}

#[test]
fn flapping_links_lose_no_data() {
    for seed in random::seeds(100..106) {
        let mut world = cluster(seed, 2);
        start_all(&mut world);
        let mut link = Link::First;
        for _ in 0..20 {
            world.network.cut.clear();
            cut(&mut world, link, &[0, 1]);
            link = link.other();
            world.run_up_to(LINK_DETECTION_US);
            use_link_both_ways(&world, 1, link);
            world.run_up_to(LINK_DETECTION_US);
        }
        finish(&mut world, &format!("seed {seed}"));
    }
}

#[test]
fn nothing_is_released_while_both_links_are_down() {
    let mut world = cluster(5, 2);
    start_all(&mut world);
    world.run_for(5_000);
    for link in Link::ALL {
        cut(&mut world, link, &[0, 1]);
    }
    world.run_for(5_000);
    let before = released(&mut world);
    use_link_both_ways(&world, 1, Link::Second);
    world.run_for(200_000);
    assert_eq!(
        released(&mut world),
        before,
        "a packet was released without the backup's confirmation"
    );
    world.network.cut.clear();
    finish(&mut world, "both links restored");
}

#[test]
fn link_is_selected_per_backup() {
    let mut world = cluster(9, 3);
    start_all(&mut world);
    world.run_for(5_000);
    // Node 2 can use only the second link, while node 1 can use both.
    cut(&mut world, Link::First, &[2]);
    world.run_for(LINK_DETECTION_US);
    use_link(&world, 2, PeerIndex(0), Link::Second);
    use_link(&world, 0, PeerIndex(1), Link::Second);
    world.run_for(1_000);
    finish(&mut world, "one backup moved to the second link");
    assert_eq!(world.counters(0).logs_moved, 2 * WARM_UP_MOVES + 1);
    assert_eq!((moves(&mut world, 1), moves(&mut world, 2)), (0, 1));
}

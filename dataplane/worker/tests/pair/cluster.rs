//! Helpers for clusters in which the test acts as the control plane. Node 0 is the initial primary.

use contract::{Directive, Epoch, GateMode, Incarnation, Link, PeerIndex, PeerLog, Role, Votes};
use engine::settings::SettingsBuilder;
use worker::Event;

use crate::client::Workload;
use crate::manual::Manual;
use crate::network::Impairments;
use crate::start_all;
use crate::world::{World, shard_config};

pub const FIRST: Epoch = Epoch(1);
pub const CONFIRMED: Role = Role::Primary(GateMode::Confirmed);
pub const LOSSY: Impairments =
    Impairments { lan_loss: 20, link_loss: 50, link_reorder: 100, link_duplicate: 20 };

pub const fn directive(role: Role) -> Directive {
    Directive { epoch: FIRST, role, ..Directive::SPARE }
}

/// Returns the index of `node` among the peers of node `at`.
pub fn peer_index(node: usize, at: usize) -> PeerIndex {
    PeerIndex(if node < at { node } else { node - 1 } as u8)
}

/// Returns the description of a log shared with `node`, which has `workers` workers.
pub fn log_with(node: usize, workers: u16, epoch: Epoch) -> PeerLog {
    PeerLog {
        epoch,
        incarnation: Incarnation(100 + node as u64),
        workers,
        link: Link::First,
        required: true,
        carries_state: false,
        votes: Votes::steady(true),
        forward_secret: false,
    }
}

/// Like `log_with`, but for a peer whose confirmations are neither required nor counted as votes.
pub fn passive_log(node: usize, workers: u16, epoch: Epoch) -> PeerLog {
    PeerLog { required: false, votes: Votes::NONE, ..log_with(node, workers, epoch) }
}

/// Creates a cluster with node 0 as the primary and the nodes in `in_sync` as backups.
pub fn cluster(seed: u64, clients: usize, workers: &[u16], in_sync: &[usize]) -> World {
    cluster_with(&shard_config(), seed, clients, workers, in_sync)
}

/// Like `cluster`, but with the given shard configuration.
pub fn cluster_with(
    shard: &SettingsBuilder,
    seed: u64,
    clients: usize,
    workers: &[u16],
    in_sync: &[usize],
) -> World {
    let directive = |node: usize| match node {
        0 => {
            let mut primary = directive(CONFIRMED);
            for &backup in in_sync {
                let log = log_with(backup, workers[backup], FIRST);
                primary.logs[peer_index(backup, 0).as_usize()] = Some(log);
            }
            primary
        }
        node if in_sync.contains(&node) => {
            let mut backup = directive(Role::Backup);
            let log = PeerLog { required: false, ..log_with(0, workers[0], FIRST) };
            backup.logs[peer_index(0, node).as_usize()] = Some(log);
            backup
        }
        _ => directive(Role::Spare),
    };
    let nodes: Vec<_> = workers.iter().copied().zip((0..workers.len()).map(directive)).collect();
    let mut world = World::manual(seed, clients, 1, shard, &nodes);
    world.run(100_000, |world| world.is_serving(0));
    world.run_for(5_000);
    world
}

pub fn manual(world: &World, node: usize) -> &Manual {
    world.nodes[node].manual.as_ref().unwrap()
}

/// Modifies a node's directive.
pub fn update_directive(world: &World, node: usize, change: impl FnOnce(&mut Directive)) {
    let mut directive = manual(world, node).directive();
    change(&mut directive);
    manual(world, node).set(directive);
}

/// Modifies the entry for `backup` in the logs of node 0's directive.
pub fn update_log(world: &World, backup: usize, change: impl FnOnce(&mut Option<PeerLog>)) {
    update_directive(world, 0, |primary| {
        change(&mut primary.logs[peer_index(backup, 0).as_usize()])
    });
}

/// Returns the number of packets in node 0's gate, and the total number that it has released.
pub fn gate(world: &mut World) -> (usize, u64) {
    let summaries = world.summaries(0);
    let waiting = summaries.iter().map(|summary| summary.gate_len).sum();
    (waiting, summaries.iter().map(|summary| summary.gate.released).sum())
}

pub fn released(world: &mut World) -> u64 {
    gate(world).1
}

/// Waits for clients and timers to settle, and asserts that the nodes have the same state.
#[track_caller]
pub fn assert_equal_state(world: &mut World, nodes: &[usize]) {
    world.run_for(3_000_000);
    for &node in &nodes[1..] {
        assert!(world.converges(nodes[0], node), "node {node}");
    }
    assert_no_fault(world);
}

#[track_caller]
pub fn assert_no_fault(world: &World) {
    let fault =
        |event: &Event| matches!(event, Event::DigestMismatch(_) | Event::RecordRefused { .. });
    for node in &world.nodes {
        let faults: Vec<_> = node.event_log.iter().filter(|event| fault(event)).collect();
        assert!(faults.is_empty(), "{faults:?}");
    }
}

pub fn start_mixed_load(world: &mut World) {
    for client in 0..world.clients.len() {
        world.start(client, Workload::PingPong(20_000));
    }
    start_all(world);
}

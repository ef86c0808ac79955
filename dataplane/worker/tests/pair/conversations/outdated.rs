//! Node 1 leaves the in-sync set, and later starts alone from what it remembers.

use std::cell::Cell;
use std::rc::Rc;

use contract::{Directive, Epoch, PeerLog, Role, Transfer};
use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::settings::{PoolMode, SettingsBuilder};
use engine::shard::{BackendChange, Forwarded, Shard};
use engine::wire::tcp::Flags;

use super::cases::{fail_over, ping_pong};
use super::rig::{BACKEND, FAULTY, Rig, config};
use crate::OPEN;
use crate::cluster::{CONFIRMED, assert_equal_state, manual, passive_log, update_directive};
use crate::forwarding::usage;
use crate::packets::{TEST_HOST, packet};
use crate::reload::{NEW, register_settings};
use crate::world::offer;

const SECRET: &[u8] = b"for another client";

pub fn connected(seed: u64, workers: [u16; 2], config: &SettingsBuilder) -> Rig {
    let mut rig = Rig::scripted(seed, workers, config);
    rig.run_ms(5);

    rig.connect();
    assert!(ping_pong(&mut rig, 100));
    rig
}

/// Returns an ordinary, a transparent and a direct forwarding pool.
pub fn forwarding_configs() -> [SettingsBuilder; 3] {
    let ordinary = config(PoolMode::Forward, &[BACKEND]);
    let transparent = ordinary.clone().with(|config| config.pools[0].is_transparent = true);
    [ordinary, transparent, config(PoolMode::Direct, &[BACKEND])]
}

fn assign(rig: &mut Rig, node: usize, epoch: u64, role: Role, log: Option<PeerLog>) {
    update_directive(&rig.world, node, |directive| {
        *directive = Directive { epoch: Epoch(epoch), role, logs: [log, None, None], ..*directive };
    });
    rig.run_ms(3);
}

pub fn remove_backup(rig: &mut Rig) {
    assign(rig, 0, 2, OPEN, None);
    assign(rig, 1, 2, Role::Spare, None);
}

pub fn start_survivor(rig: &mut Rig) {
    assign(rig, 0, 5, Role::Spare, None);
    rig.run_ms(500);
    assign(rig, 1, 5, OPEN, None);
    assert!(rig.run_until(100, |rig| rig.primary() == 1));
}

fn transfer_log(rig: &Rig, peer: usize, epoch: u64) -> PeerLog {
    let workers = rig.world.nodes[peer].workers.len() as u16;
    PeerLog { carries_state: true, ..passive_log(peer, workers, Epoch(epoch)) }
}

/// Transfers the state to `node`, which then takes `role`.
fn join(rig: &mut Rig, node: usize, epoch: u64, role: Role) {
    let from_primary = Some(transfer_log(rig, 1 - node, epoch));
    assign(rig, node, epoch, Role::Joining, from_primary);
    assign(rig, 1 - node, epoch, OPEN, Some(transfer_log(rig, node, epoch)));

    let is_restored = |rig: &Rig| manual(&rig.world, node).report().transfer == Transfer::Complete;
    assert!(rig.run_until(1_000, is_restored));
    assign(rig, node, epoch, role, from_primary.filter(|_| role == Role::Backup));
}

fn shards(rig: &Rig, node: usize) -> impl Iterator<Item = &Shard> {
    rig.world.nodes[node].workers.iter().flat_map(|worker| worker.groups()[0].shards())
}

fn entry(rig: &Rig, node: usize) -> Forwarded {
    *shards(rig, node).find_map(|shard| shard.forwarded().get(0)).unwrap()
}

fn remembers(rig: &Rig, node: usize) -> bool {
    manual(&rig.world, node).report().remembers
}

/// A connection of another client, which has the source port of the rig's connection at the backend.
pub struct Usurper {
    /// The data segment that the backend keeps retransmitting.
    pub segment: Vec<u8>,
    pub is_reset: Rc<Cell<bool>>,
}

impl Usurper {
    /// Replaces the backend's socket with one whose ACK number differs by `offset`, and whose sequence number is the
    /// one that the rig's client expects. The test fails if data passes in either direction.
    pub fn install(rig: &mut Rig, offset: u32) -> Usurper {
        let to_backend = entry(rig, 0).backend;
        let flow = Flow { local: to_backend.remote, remote: to_backend.local };
        let (seq, ack) = rig.backend.numbers();
        let numbers = (seq, ack + offset);
        let is_reset = Rc::new(Cell::new(false));

        let shared = Rc::clone(&is_reset);
        rig.is_backend_frozen = true;
        rig.filter = Box::new(move |segment| {
            assert!(segment.payload.is_empty() && !segment.flags.fin(), "{segment:?}");
            if segment.flow != flow {
                return None;
            }
            if segment.flags.rst() {
                shared.set(shared.get() || segment.seq == numbers.1);
                return Some(Vec::new());
            }
            Some(vec![packet(flow, Flags::ACK, numbers, &[])])
        });
        Usurper { segment: packet(flow, Flags::ACK, numbers, SECRET), is_reset }
    }

    pub fn retransmit_for(&self, rig: &mut Rig, ms: u64) {
        for _ in 0..ms / 50 {
            rig.send(true, self.segment.clone());
            rig.run_ms(50);
        }
    }
}

#[test]
fn idle_connection_survives_with_outdated_numbers() {
    for (config, workers) in forwarding_configs().iter().zip([[3, 2], [1, 4], [1, 1]]) {
        let mut rig = connected(1, workers, config);
        remove_backup(&mut rig);
        assert!(ping_pong(&mut rig, 100));
        assert!(remembers(&rig, 1) && !manual(&rig.world, 1).report().holds_shards);
        assert!(manual(&rig.world, 0).report().holds_shards);

        start_survivor(&mut rig);
        rig.run_ms(20);
        assert!(ping_pong(&mut rig, 20), "{workers:?}");
        assert!(!remembers(&rig, 1));
        assert_eq!(usage(&mut rig.world, 1), (1, 0));
    }
}

#[test]
fn busy_connection_survives_with_data_in_flight_in_both_directions() {
    let data: Vec<u8> = (0..600_000_u32).map(|index| (index % 251) as u8).collect();
    for seed in 0..24 {
        let mut rig = connected(seed, [1, 1], &forwarding_configs()[seed as usize % 3]);
        remove_backup(&mut rig);
        rig.fault_rate = [0, 30][seed as usize % 2];
        for host in [&mut rig.client, &mut rig.backend] {
            host.received.clear();
            host.unsent.clone_from(&data);
        }
        rig.run_ms(1 + seed / 3);

        start_survivor(&mut rig);
        assert!(rig.client.has_unacknowledged() && rig.backend.has_unacknowledged());
        let is_done = |rig: &Rig| rig.client.received == data && rig.backend.received == data;
        assert!(rig.run_until(30_000, is_done), "seed {seed}");
    }
}

#[test]
fn client_that_has_missed_acks_for_part_of_its_upload_continues() {
    let mut rig = connected(1, [1, 1], &config(PoolMode::Forward, &[BACKEND]));
    remove_backup(&mut rig);

    // Neither the client's first nor its next sequence number is the one that the backend expects.
    let (first, expected) = rig.client.numbers();
    rig.filter = Box::new(move |segment| {
        (segment.flow.local.addr == TEST_HOST.into() || segment.seq.gt(first + 4_000))
            .then(Vec::new)
    });
    rig.backend.received.clear();
    rig.client.unsent = vec![1; 10_000];
    rig.run_ms(10);

    start_survivor(&mut rig);
    // Unlike the rig's client, Linux ignores the ACK number of a probe.
    rig.filter = Box::new(move |segment| {
        (segment.flow.local.addr == TEST_HOST.into() && segment.seq != expected).then(Vec::new)
    });
    assert!(rig.run_until(5_000, |rig| rig.backend.received.len() == 10_000));
}

#[test]
fn reused_source_port_passes_no_data() {
    for offset in [1_000, u32::MAX - 1_000, 1 << 31] {
        let mut rig = connected(1, [1, 1], &config(PoolMode::Forward, &[BACKEND]));
        remove_backup(&mut rig);
        rig.run_ms(500);
        let usurper = Usurper::install(&mut rig, offset);

        start_survivor(&mut rig);
        rig.client.unsent = b"for the old socket".to_vec();
        usurper.retransmit_for(&mut rig, 5_000);
        assert_eq!(rig.world.counters(1).remembered_confirmed, 0);
        if offset == 1 << 31 {
            assert!(usurper.is_reset.get() && rig.client.end.is_some());
            assert_eq!(usage(&mut rig.world, 1), (0, 0));
        }
    }
}

#[test]
fn interrupted_handshake_passes_no_data_of_an_unknown_connection() {
    for fails_over in [false, true] {
        let mut rig = Rig::new(1, &config(PoolMode::Forward, &[BACKEND]));
        rig.filter = Box::new(|segment| {
            assert_ne!(segment.payload, SECRET);
            Some(Vec::new())
        });
        rig.forge(Flags::SYN, (SeqNumber(1), SeqNumber(0)), &[]);
        rig.run_ms(10);
        let Flow { local, remote } = entry(&rig, 0).backend;

        if fails_over {
            fail_over(&mut rig, false);
        } else {
            rig.forge(Flags::RST, (SeqNumber(2), SeqNumber(0)), &[]);
        }
        let numbers = (SeqNumber(5), SeqNumber(1 << 31));
        rig.send(true, packet(Flow { local: remote, remote: local }, Flags::ACK, numbers, SECRET));
        rig.run_ms(10);
    }
}

#[test]
fn connection_remains_unproven_after_a_join_and_a_takeover() {
    let mut rig = connected(1, [2, 1], &config(PoolMode::Forward, &[BACKEND]));
    remove_backup(&mut rig);
    rig.run_ms(500);
    let usurper = Usurper::install(&mut rig, 1_000);
    start_survivor(&mut rig);

    assert!(remembers(&rig, 0));
    join(&mut rig, 0, 6, Role::Backup);
    assert!(!remembers(&rig, 0));
    assert_equal_state(&mut rig.world, &[1, 0]);

    rig.world.kill(1);
    assign(&mut rig, 0, 7, OPEN, None);
    usurper.retransmit_for(&mut rig, 2_000);
    assert!(rig.primary() == 0 && entry(&rig, 0).is_unproven());
}

#[test]
fn unreachable_client_is_confirmed_later_on_all_nodes() {
    let mut rig = connected(1, [1, 1], &config(PoolMode::Forward, &[BACKEND]));
    remove_backup(&mut rig);
    rig.run_ms(500);
    rig.filter = Box::new(|segment| (segment.flow.local.addr == TEST_HOST.into()).then(Vec::new));
    start_survivor(&mut rig);
    join(&mut rig, 0, 6, Role::Backup);
    rig.run_ms(20_000);
    assert!(entry(&rig, 0).is_unproven());

    rig.filter = Box::new(|_| None);
    assert!(ping_pong(&mut rig, 20));
    assert!(!entry(&rig, 0).is_unproven());
    assert_equal_state(&mut rig.world, &[1, 0]);
}

#[test]
fn stray_segments_do_not_end_an_unproven_connection() {
    let mut rig = connected(1, [1, 1], &config(PoolMode::Forward, &[BACKEND]));
    remove_backup(&mut rig);
    rig.run_ms(500);
    rig.is_backend_frozen = true;
    start_survivor(&mut rig);

    for flags in [Flags::RST, Flags::SYN, Flags::FIN | Flags::ACK] {
        rig.forge(flags, (SeqNumber(77), SeqNumber(88)), &[]);
    }
    rig.run_ms(10);
    rig.is_backend_frozen = false;
    assert!(ping_pong(&mut rig, 4_000));
}

#[test]
fn client_reconnects_from_the_port_of_an_unproven_connection() {
    let mut rig = connected(1, [1, 1], &config(PoolMode::Forward, &[BACKEND]));
    remove_backup(&mut rig);
    rig.filter = Box::new(|_| Some(Vec::new()));
    start_survivor(&mut rig);
    rig.run_ms(700);

    rig.filter = Box::new(|_| None);
    rig.connect();
    assert!(ping_pong(&mut rig, 900));
}

#[test]
fn idle_relay_is_reset_on_both_sides() {
    for (is_transparent, has_advanced) in [(false, false), (false, true), (true, true)] {
        let mut config = config(PoolMode::Relay, &[BACKEND]);
        config.pools[0].is_transparent = is_transparent;
        let mut rig = connected(1, [1, 2], &config);
        rig.run_ms(500);
        remove_backup(&mut rig);
        assert!(!has_advanced || ping_pong(&mut rig, 100));
        rig.run_ms(500);
        assert!(
            remembers(&rig, 1),
            "a pair that forms from empty shards would not reset the relay"
        );

        start_survivor(&mut rig);
        let are_reset = |rig: &Rig| rig.client.end.is_some() && rig.backend.end.is_some();
        assert!(rig.run_until(50, are_reset), "{is_transparent} {has_advanced}");
    }
}

#[test]
fn new_relay_avoids_the_port_that_the_old_primary_used_next() {
    let mut rig = Rig::scripted(1, [1, 1], &config(PoolMode::Relay, &[BACKEND]));
    remove_backup(&mut rig);
    rig.connect();
    assert!(ping_pong(&mut rig, 100));
    rig.run_ms(500);

    start_survivor(&mut rig);
    rig.connect();
    assert!(ping_pong(&mut rig, 100));
}

#[test]
fn drain_and_sticky_client_outlast_failed_joins_and_a_reload() {
    let sticky = |backends| {
        config(PoolMode::Forward, backends).with(|config| config.pools[0].sticky_us = 60_000_000)
    };
    let mut rig = connected(1, [3, 2], &sticky(&[BACKEND]));
    remove_backup(&mut rig);

    // Node 1 learns of the drain only through a join that it does not complete.
    rig.command(0, BackendChange::Weight(0), false);
    rig.run_ms(200);
    join(&mut rig, 1, 3, Role::Spare);
    let unanswered = transfer_log(&rig, 0, 4);
    assign(&mut rig, 1, 4, Role::Joining, Some(unanswered));
    assign(&mut rig, 1, 4, Role::Spare, None);

    register_settings(&mut rig.world, 1, sticky(&[FAULTY, BACKEND]));
    update_directive(&rig.world, 1, |spare| spare.settings = offer(NEW).number());
    start_survivor(&mut rig);
    assert!(ping_pong(&mut rig, 1_000));

    assert!(shards(&rig, 1).any(|shard| shard.pools().has_sticky_clients()));
    for shard in shards(&rig, 1) {
        assert_eq!(shard.check(), Ok(()));
        assert!(shard.pools().is_available(0, 0) && !shard.pools().is_available(0, 1));
    }
}

#[test]
fn new_pair_starts_from_empty_shards() {
    let mut rig = connected(1, [1, 1], &config(PoolMode::Forward, &[BACKEND]));
    remove_backup(&mut rig);
    assign(&mut rig, 0, 3, Role::Spare, None);
    assert!(remembers(&rig, 0) && remembers(&rig, 1));

    let to_backup = PeerLog { required: true, ..passive_log(1, 1, Epoch(4)) };
    assign(&mut rig, 1, 4, Role::Backup, Some(passive_log(0, 1, Epoch(4))));
    assign(&mut rig, 0, 4, CONFIRMED, Some(to_backup));
    assert!(!remembers(&rig, 0) && !remembers(&rig, 1));
    assert_eq!(usage(&mut rig.world, 0), (0, 0));
    assert_equal_state(&mut rig.world, &[0, 1]);
}

#[test]
fn diverged_backup_remembers_nothing() {
    let ordinary = config(PoolMode::Forward, &[BACKEND]);
    let mut rig = connected(1, [2, 2], &ordinary);

    // The same number stands for different backends on the two nodes.
    register_settings(&mut rig.world, 0, ordinary);
    register_settings(&mut rig.world, 1, config(PoolMode::Forward, &[FAULTY]));
    update_directive(&rig.world, 0, |primary| primary.settings = offer(NEW).number());
    rig.run_ms(200);
    rig.connect_from(4001);
    assert!(rig.run_until(100, |rig| manual(&rig.world, 1).report().digest_mismatch.is_some()));

    remove_backup(&mut rig);
    assert!(!remembers(&rig, 1));
}

//! Safety tests that run many short, fault-dense schedules with Raft voters, etcd and a fence.
//!
//! `PAIR_SCHEDULES=1000000 cargo test --release -p controlplane --test cluster schedules` runs that many schedules on
//! all cores. `PAIR_BASE=n` sets the first seed.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use controlplane::MemberConfig;

use super::*;
use crate::world::{Behavior, Tally};

/// Number of schedules in a regular test run.
const DEFAULT_SCHEDULES: u64 = 400;
/// Only one in this many schedules ends with a recovery, because recovery takes far longer than the faults.
const RECOVERY_INTERVAL: u64 = 200;
/// Maximum delay of the register's messages, unless a schedule overrides it.
const DEFAULT_MAX_DELAY_US: u64 = 40_000;
/// Regression seeds, which are run first.
const REGRESSIONS: [u64; 2] = [
    // A successor must not serve alone if the old primary reverted the switchover before it died.
    519_000,
    // A node that misses its addition to the set and its promotion must not serve alongside the old primary.
    110_563,
];
const REGRESSIONS_OVER_ETCD: [u64; 1] = [
    // Covers the same case as the previous seed.
    11_521,
];
const REGRESSIONS_WITH_A_FENCE: [u64; 1] = [
    // A fresh start in epoch 1 must not be superseded by the old view of a stateless peer.
    7_791,
];
/// The worker counts of both nodes. A primary with more workers cannot follow its successor.
const WORKERS: [[u16; 2]; 5] = [[1, 1], [1, 1], [2, 1], [1, 1], [1, 2]];
const SIDES: [usize; 2] = [A, B];

#[test]
fn dense_faults_preserve_invariants() {
    run_many(World::with_witness, &REGRESSIONS);
}

#[test]
fn dense_faults_with_etcd_preserve_invariants() {
    run_many(World::with_etcd, &REGRESSIONS_OVER_ETCD);
}

#[test]
fn dense_faults_with_fence_preserve_invariants() {
    run_many(World::with_fence, &REGRESSIONS_WITH_A_FENCE);
}

fn run_many(make: fn(u64) -> World, regressions: &[u64]) {
    for seed in regressions {
        run(make, *seed, 1);
    }
    let number = |name| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let (base, count) = match number("PAIR_SEED") {
        Some(seed) => (seed, 1),
        None => (
            number("PAIR_BASE").unwrap_or(0),
            number("PAIR_SCHEDULES").unwrap_or(random::seeds(0..DEFAULT_SCHEDULES).end),
        ),
    };
    let tally = run(make, base, count);
    println!("{count} schedules from seed {base}: {tally:?}");
    let rare = [tally.takeovers, tally.switchovers, tally.rejoins, tally.fresh_starts];
    assert!(
        count < DEFAULT_SCHEDULES || rare.iter().all(|times| *times > 0),
        "the schedules did not cover every kind of role change: {tally:?}"
    );
}

/// Runs the schedules for `count` seeds on all cores, and stops at the first failure.
fn run(make: fn(u64) -> World, base: u64, count: u64) -> Tally {
    let next = AtomicU64::new(0);
    let sum = Mutex::new(Tally::default());
    let work = || {
        let mut own = Tally::default();
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                break;
            }
            let seed = base + number;
            let mut world = make(seed);
            let stop = || next.store(count, Ordering::Relaxed);
            run_world(seed, &mut world, |world| schedule(seed, world), stop);
            own.add(&world.checker.tally);
            if (number + 1).is_multiple_of(50_000) {
                eprintln!("{} schedules started, most recently seed {seed}", number + 1);
            }
        }
        sum.lock().unwrap().add(&own);
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        (0..threads).for_each(|_| drop(scope.spawn(work)));
    });
    sum.into_inner().unwrap()
}

fn schedule(seed: u64, world: &mut World) {
    // Use short timeouts, so that many decisions happen in little simulated time.
    let heartbeat_us = world.random.between(2, 4) * 1_500;
    world.config = MemberConfig {
        heartbeat_us,
        detection_timeout_us: 4 * heartbeat_us,
        detection_ceiling_us: 8 * heartbeat_us,
        lone_start_us: 40 * heartbeat_us,
        ..MemberConfig::default()
    };
    world.workers[..2].copy_from_slice(&WORKERS[seed as usize % WORKERS.len()]);
    world.step_us = 500;
    world.checker.ignores_overlap = true;
    world.drift_ppm = [0, 200, 50_000, 300_000][world.random.between(0, 3) as usize];
    set_up(world);
    world.network.loss_percent = world.random.between(0, 4);
    let mut max_delay_us = DEFAULT_MAX_DELAY_US;
    if world.random.between(0, 1) == 0 {
        max_delay_us = world.random.between(5_000, 300_000);
        world.network.max_delay_us = max_delay_us;
    }
    let loss_percent = world.network.loss_percent * 3;
    if world.has_store() {
        world.store().set_impairment(loss_percent, max_delay_us);
    }
    // Most schedules are short, but some faults take time to have an effect.
    let (faults, pauses_us) = match world.random.between(0, 7) {
        0 => (12, [300, 8_000, 60_000, 180_000]),
        _ => (8, [100, 2_000, 12_000, 60_000]),
    };
    for _ in 0..world.random.between(3, faults) {
        inject_random_fault(world);
        let max_us = pauses_us[world.random.between(0, 3) as usize];
        world.run_random_us(0, max_us);
        repair_some_faults(world);
    }
    if seed.is_multiple_of(RECOVERY_INTERVAL) {
        recover(world);
    }
}

/// Brings the nodes into a random initial state before faults are injected.
fn set_up(world: &mut World) {
    let kind = world.random.between(0, 15);
    if kind == 0 {
        world.log_versions[B] = 2;
    }
    world.boot(A);
    world.run_random_us(0, 30_000);
    world.boot(B);
    match kind {
        0 => drop(world.run_at_most(1_500_000, |world| serves_alone(world, A))),
        1 | 2 => world.run_random_us(0, 100_000),
        _ => assert!(world.run_at_most(1_500_000, is_pair), "the nodes should form a pair"),
    }
    // Crash and restart one node, so that faults hit a join in progress.
    if (3..=7).contains(&kind) {
        let (dead, survivor) = world.random.pick(&BOTH_ORDERS);
        world.run_random_us(0, 20_000);
        world.inject(Fault::Crash(dead));
        world.run_at_most(500_000, |world| serves_alone(world, survivor));
        world.boot(dead);
        world.run_at_most(1_500_000, |world| world.role(dead) == Role::Joining);
    }
    world.run_random_us(0, 10_000);
}

fn inject_random_fault(world: &mut World) {
    let side = SIDES[world.random.between(0, 1) as usize];
    let (from, to) = (world.random.between(0, 2) as usize, world.random.between(0, 2) as usize);
    let length_us = world.random.between(1_000, 120_000);
    let a_to_b = world.random.between(0, 1) == 0;
    let b_to_a = !a_to_b || world.random.between(0, 2) > 0;
    match world.random.between(0, 25) {
        3 | 11..=13 if world.has_fence() => change_fence(world, side),
        8..=10 if world.has_fence() => {
            world.inject(Fault::LinkDown { a_to_b, b_to_a });
            world.run_random_us(0, 2 * world.config.detection_timeout_us);
            world.inject(Fault::LanDown { a_to_b: from > 0, b_to_a: to > 0 });
        }
        0 | 1 => world.inject(Fault::Pause(side, length_us)),
        2 => world.inject(Fault::PauseLoop(side, length_us)),
        3 => {
            let until_us = world.now_us + length_us;
            world.note(format!("voter {from} stalled"));
            world.store().stall(from, until_us);
        }
        4 => world.inject(Fault::LinkDown { a_to_b, b_to_a }),
        5 => world.inject(Fault::LanDown { a_to_b, b_to_a }),
        6 | 7 | 21 => {
            world.inject(Fault::LinkDown { a_to_b, b_to_a });
            world.inject(Fault::LanDown { a_to_b, b_to_a });
        }
        8 | 9 => {
            world.note(format!("voter {from} was cut off from voter {to}"));
            world.store().cut(from, to);
        }
        10 => {
            world.note(format!("voter {from} was isolated"));
            world.store().isolate(from);
        }
        11 => {
            world.note("the witness or etcd crashed");
            world.store().set_external_running(false);
        }
        12 | 13 => {
            world.note(format!("voter {from} will crash during its next write"));
            world.store().tear_next_write(from);
        }
        14 | 20 => world.inject(Fault::ClockJump(side, 10 * length_us)),
        15..=18 => world.inject(Fault::Command(side, SWITCHOVER)),
        19 => world.inject(Fault::Command(
            side,
            [RoleCommand::Drain, RoleCommand::Undrain][usize::from(a_to_b)],
        )),
        _ => world.inject(Fault::Crash(side)),
    }
}

/// Randomizes the node's fence command, so that it may be slow, fail, or start too early.
fn change_fence(world: &mut World, side: usize) {
    let mut duration_us = || {
        let max_us = [2_000, 40_000, 400_000][world.random.between(0, 2) as usize];
        world.random.between(0, max_us)
    };
    let (delay_us, off_after_us, exits_after_us) = (duration_us(), duration_us(), duration_us());
    let off_after_us = (world.random.between(0, 2) > 0).then_some(off_after_us);
    let times_out = world.random.between(0, 7) == 0;
    let behavior = Behavior { delay_us, off_after_us, exits_after_us, times_out };
    world.note(format!("fence of node {side}: {behavior:?}"));
    world.fence_threads.behavior[side] = behavior;
}

/// Repairs a random subset of the faults.
fn repair_some_faults(world: &mut World) {
    for side in SIDES {
        if !world.is_running(side) && world.random.between(0, 2) > 0 {
            world.boot(side);
        }
    }
    if world.has_store() && !world.store().is_external_running() && world.random.between(0, 1) == 0
    {
        world.note("the witness or etcd restarted");
        world.store().set_external_running(true);
    }
    match world.random.between(0, 15) {
        0..=2 => world.inject(Fault::Heal),
        3 | 4 if world.has_store() => world.store().heal(),
        5 => world.recover(),
        _ => {}
    }
}

fn recover(world: &mut World) {
    world.recover();
    world.network.max_delay_us = 0;
    world.network.loss_percent = 0;
    if world.has_store() {
        world.store().set_impairment(0, DEFAULT_MAX_DELAY_US);
    }
    world.run_us(500_000);
    if world.has_fence() {
        restart_after_fencing(world);
    }
    SIDES.iter().for_each(|side| world.inject(Fault::Command(*side, RoleCommand::Undrain)));
    let serves = |world: &World| primaries(world) == 1;
    assert!(world.run_at_most(10_000_000, serves), "exactly one node should serve after recovery");
}

/// Simulates an operator restarting the nodes that were fenced or are stuck in post-stall quarantine.
fn restart_after_fencing(world: &mut World) {
    world.fence_threads.behavior = [Behavior::WORKING; 2];
    world.run_us(1_500_000);
    for side in SIDES {
        if world.is_running(side) && world.directive(side).silent {
            world.inject(Fault::Crash(side));
        }
    }
    world.recover();
}

fn is_pair(world: &World) -> bool {
    (world.role(A), world.role(B)) == (CONFIRMED, Role::Backup)
}

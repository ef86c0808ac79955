//! Simulates two members under thousands of seeded fault schedules.
//!
//! Rerun a single seed with `PAIR_SEED=n cargo test -p controlplane --test pair`.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod checker;
mod clock;
mod etcd;
mod fence;
mod fenced;
mod history;
mod in_etcd;
mod quorum;
mod schedules;
mod store;
mod switchover;
mod trio;
mod world;

use contract::{GateMode, Role};
use world::{Fault, LONE_START_US, Side, World};

/// Upper bound on failure detection: the detection ceiling, one heartbeat in flight, and one poll interval.
const DETECTION_US: u64 = 115_000;

/// The number of seeds is divided by this factor, except under `scripts/test --all`.
const SEED_DIVISOR: u64 = 4;

/// Runs `schedule` for up to `count` seeds, or only for the seed in `PAIR_SEED`.
fn for_seeds(count: u64, schedule: impl Fn(&mut World)) {
    for_worlds(count, World::new, schedule);
}

fn for_worlds(count: u64, make: impl Fn(u64) -> World, schedule: impl Fn(&mut World)) {
    let fixed_seed = std::env::var("PAIR_SEED").ok().and_then(|seed| seed.parse().ok());
    let all = std::env::var_os("HOLDFAST_TEST_ALL").is_some();
    let count = if all { count } else { count.div_ceil(SEED_DIVISOR) };
    for seed in fixed_seed.map_or(0..count, |seed| seed..seed + 1) {
        let mut world = make(seed);
        run_world(seed, &mut world, &schedule, || {});
    }
}

/// Runs `schedule`. If it panics, calls `stop` and prints the world's trace before propagating the panic.
fn run_world(seed: u64, world: &mut World, schedule: impl Fn(&mut World), stop: impl Fn()) {
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| schedule(world)));
    if let Err(panic) = outcome {
        stop();
        eprintln!("seed {seed} at {} µs:\n{}", world.now_us, world.trace.join("\n"));
        std::panic::resume_unwind(panic);
    }
}

/// Starts both nodes at random times and runs until they have formed a pair.
fn formed(world: &mut World) -> (Side, Side) {
    world.start(Side::A);
    world.run_random_us(0, 400_000);
    world.start(Side::B);
    world.run_us(if world.has_store() { 2_000_000 } else { 60_000 });
    assert_eq!(
        world.role(Side::A),
        Role::Primary(GateMode::Confirmed),
        "a ranks higher and should be primary"
    );
    assert_eq!(world.role(Side::B), Role::Backup);
    world.run_random_us(100_000, 200_000);
    (Side::A, Side::B)
}

#[track_caller]
fn assert_solo(world: &World, side: Side) {
    assert_eq!(world.role(side), Role::Primary(GateMode::Open), "{side:?} should serve alone");
    assert!(!world.silent(side));
}

#[test]
fn pair_survives_lossy_paths() {
    for_seeds(300, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random.between(0, 3);
        world.run_us(2_000_000);
        assert_eq!(world.role(a), Role::Primary(GateMode::Confirmed));
        assert_eq!(world.role(b), Role::Backup);
    });
}

#[test]
fn backup_takes_over_when_the_primary_dies() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random.between(0, 1);
        world.inject(Fault::Crash(a));
        world.run_us(DETECTION_US);
        assert_solo(world, b);
    });
}

#[test]
fn primary_opens_its_gate_when_the_backup_dies() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random.between(0, 1);
        world.inject(Fault::Crash(b));
        world.run_us(DETECTION_US);
        assert_solo(world, a);
    });
}

#[test]
fn time_in_role_restarts_only_when_the_role_changes() {
    for_seeds(4, |world| {
        let (a, b) = formed(world);
        let backup_since_us = world.role_since_us(b);
        world.inject(Fault::Crash(a));
        world.run_us(DETECTION_US);
        let primary_since_us = world.role_since_us(b);
        assert!(primary_since_us > backup_since_us);
        world.start(a);
        world.run_us(1_200_000);
        assert_eq!(world.role(b), Role::Primary(GateMode::Confirmed));
        assert_eq!(world.role_since_us(b), primary_since_us);
    });
}

#[test]
fn restarted_node_rejoins_and_can_take_over() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        let (mut dead, mut survivor) =
            if world.random.between(0, 1) == 0 { (a, b) } else { (b, a) };
        for _ in 0..3 {
            world.inject(Fault::Crash(dead));
            world.run_random_us(500, 300_000);
            world.start(dead);
            world.run_us(1_200_000);
            assert_eq!(world.role(survivor), Role::Primary(GateMode::Confirmed));
            assert_eq!(world.role(dead), Role::Backup);
            (dead, survivor) = (survivor, dead);
        }
    });
}

#[test]
fn faults_during_join_preserve_invariants() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.loss_percent = world.random.between(0, 3);
        world.inject(Fault::Crash(a));
        world.run_us(DETECTION_US);
        world.start(a);
        world.run_random_us(0, 80_000);
        let length_us = world.random.between(1_000, 250_000);
        match world.random.between(0, 5) {
            0 => world.inject(Fault::Pause(a, length_us)),
            1 => world.inject(Fault::Pause(b, length_us)),
            2 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true }),
            3 => world.inject(Fault::LanDown { a_to_b: true, b_to_a: false }),
            4 => world.inject(Fault::Crash(a)),
            // Crashing the primary would drop all connections unless the other node is already in sync.
            _ if world.role(b) == Role::Primary(GateMode::Confirmed)
                && world.role(a) == Role::Backup =>
            {
                world.inject(Fault::Crash(b));
            }
            _ => return,
        }
        world.run_us(length_us);
        world.inject(Fault::Heal);
        for side in [a, b] {
            if !world.is_running(side) {
                world.start(side);
            }
        }
        world.run_us(6_000_000);
        let roles = [a, b].map(|side| world.role(side));
        assert!(roles.contains(&Role::Primary(GateMode::Confirmed)), "{roles:?}");
        assert!(roles.contains(&Role::Backup), "{roles:?}");
    });
}

#[test]
fn paused_primary_leaves_exactly_one_primary() {
    for_seeds(800, |world| {
        let (a, b) = formed(world);
        let pause_us = world.random.between(1_000, 300_000);
        world.inject(Fault::Pause(a, pause_us));
        world.run_us(pause_us + DETECTION_US);
        let primaries = [a, b].map(|side| matches!(world.role(side), Role::Primary(_)));
        assert_eq!(primaries.iter().filter(|is| **is).count(), 1);
        let serving = if primaries[0] { a } else { b };
        assert!(!world.silent(serving));
        assert!(pause_us < 110_000 || serving == b, "a long pause should cause a takeover");
    });
}

#[test]
fn paused_backup_never_takes_over() {
    for_seeds(800, |world| {
        let (a, b) = formed(world);
        let pause_us = world.random.between(1_000, 300_000);
        world.inject(Fault::Pause(b, pause_us));
        world.run_us(pause_us + DETECTION_US);
        assert!(matches!(world.role(a), Role::Primary(_)));
        assert!(!matches!(world.role(b), Role::Primary(_)));
        world.run_us(1_500_000);
        assert_eq!(world.role(b), Role::Backup, "b should have stayed in sync or rejoined");
    });
}

#[test]
fn backup_removed_while_paused_never_takes_over() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.ring_capacity = 8; // Client frames and the log fill the ring before the peer changes the view.
        world.inject(Fault::Pause(b, 300_000));
        world.run_random_us(150_000, 290_000);
        world.inject(Fault::Crash(a));
        world.run_us(800_000);
        assert!(
            !matches!(world.role(b), Role::Primary(_)),
            "b must not take over with a stale state"
        );
    });
}

#[test]
fn primary_replaced_while_paused_never_resumes() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.ring_capacity = 8; // Client frames and the log fill the ring before the peer changes the view.
        world.inject(Fault::Pause(a, 300_000));
        world.run_random_us(150_000, 290_000);
        world.inject(Fault::Crash(b));
        world.run_us(800_000);
        assert!(
            !matches!(world.role(a), Role::Primary(_)) || world.silent(a),
            "a must not serve with a stale state"
        );
    });
}

#[test]
fn backup_takes_over_if_primary_dies_in_short_stall() {
    for_seeds(800, |world| {
        let (a, b) = formed(world);
        let pause_us = world.random.between(35_000, 190_000);
        world.inject(Fault::Pause(b, pause_us));
        let before_us = world.random.between(0, pause_us);
        world.run_us(before_us);
        let removed = world.role(a) == Role::Primary(GateMode::Open);
        world.inject(Fault::Crash(a));
        world.run_us(pause_us - before_us + 2 * DETECTION_US);
        let took_over = world.role(b) == Role::Primary(GateMode::Open);
        assert_eq!(took_over, !removed, "b should take over unless the primary served alone");
    });
}

#[test]
fn primary_resumes_if_backup_dies_in_short_stall() {
    for_seeds(800, |world| {
        let (a, b) = formed(world);
        let pause_us = world.random.between(35_000, 190_000);
        world.inject(Fault::Pause(a, pause_us));
        let before_us = world.random.between(0, pause_us);
        world.run_us(before_us);
        let taken_over = world.role(b) == Role::Primary(GateMode::Open);
        world.inject(Fault::Crash(b));
        world.run_us(pause_us - before_us + 2 * DETECTION_US);
        let serves = world.role(a) == Role::Primary(GateMode::Open) && !world.silent(a);
        assert_eq!(serves, !taken_over, "a should resume unless the backup took over");
    });
}

#[test]
fn link_loss_makes_the_backup_spare_and_the_primary_solo() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        let directions = world.random.between(1, 3);
        world.inject(Fault::LinkDown { a_to_b: directions & 1 != 0, b_to_a: directions & 2 != 0 });
        world.run_us(2 * DETECTION_US);
        assert_solo(world, a);
        assert_eq!(world.role(b), Role::Spare);
        world.inject(Fault::Crash(a));
        world.run_us(LONE_START_US / 2);
        assert_eq!(world.role(b), Role::Spare, "b has no state and must not take over");
    });
}

#[test]
fn lan_loss_changes_nothing() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        let directions = world.random.between(1, 3);
        world.inject(Fault::LanDown { a_to_b: directions & 1 != 0, b_to_a: directions & 2 != 0 });
        world.run_us(500_000);
        assert_eq!(world.role(a), Role::Primary(GateMode::Confirmed));
        assert_eq!(world.role(b), Role::Backup);
    });
}

#[test]
fn one_way_loss_on_all_paths_leaves_one_primary() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        let a_to_b = world.random.between(0, 1) == 0;
        let faults = [
            Fault::LinkDown { a_to_b, b_to_a: !a_to_b },
            Fault::LanDown { a_to_b, b_to_a: !a_to_b },
        ];
        let order = world.random.between(0, 1) as usize;
        world.inject(faults[order]);
        world.run_random_us(0, 60_000);
        world.inject(faults[1 - order]);
        world.run_us(3 * DETECTION_US);
        let primaries = [a, b].map(|side| matches!(world.role(side), Role::Primary(_)));
        assert_eq!(primaries.iter().filter(|is| **is).count(), 1, "{primaries:?}");
    });
}

#[test]
fn healed_partition_leaves_one_primary() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.checks_state = false; // In a partition, a pair cannot stay consistent with the clients of both nodes.
        world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true });
        world.inject(Fault::LanDown { a_to_b: true, b_to_a: true });
        world.run_random_us(10_000, 400_000);
        world.inject(Fault::Heal);
        world.run_us(2 * DETECTION_US);
        let primaries = [a, b].map(|side| matches!(world.role(side), Role::Primary(_)));
        assert_eq!(primaries.iter().filter(|is| **is).count(), 1, "{primaries:?}");
    });
}

#[test]
fn diverged_backup_never_takes_over() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.inject(Fault::Diverge(b));
        world.run_random_us(0, 20_000);
        world.inject(Fault::Crash(a));
        world.run_us(LONE_START_US / 2);
        assert_eq!(world.role(b), Role::Spare);
    });
}

#[test]
fn consecutive_single_faults_preserve_invariants() {
    for_seeds(800, |world| {
        let (a, b) = formed(world);
        for _ in 0..world.random.between(1, 6) {
            let side = if world.random.between(0, 1) == 0 { a } else { b };
            let length_us = world.random.between(1_000, 250_000);
            match world.random.between(0, 4) {
                0 => world.inject(Fault::Pause(side, length_us)),
                1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == b }),
                2 => world.inject(Fault::LanDown { a_to_b: side == a, b_to_a: true }),
                // A node that serves alone has the only copy of the state, so crashing it would drop all connections.
                3 if world.role(side) == Role::Primary(GateMode::Open) => return,
                3 => world.inject(Fault::Crash(side)),
                _ => {}
            }
            world.run_us(length_us);
            world.inject(Fault::Heal);
            if !world.is_running(side) {
                world.start(side);
            }
            world.run_us(300_000);
        }
    });
}

#[test]
fn simultaneous_restart_forms_new_pair() {
    for_seeds(300, |world| {
        let (a, b) = formed(world);
        world.inject(Fault::Crash(a));
        world.inject(Fault::Crash(b));
        world.checks_state = false; // Restarting both nodes always loses the connections.
        world.run_random_us(0, 50_000);
        world.start(b);
        world.start(a);
        world.run_us(100_000);
        assert_eq!(world.role(a), Role::Primary(GateMode::Confirmed));
        assert_eq!(world.role(b), Role::Backup);
    });
}

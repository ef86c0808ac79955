//! Simulates two members under thousands of seeded fault schedules.
//!
//! Rerun a single seed with `PAIR_SEED=n cargo test -p controlplane --test cluster seeded`.

mod fenced;
mod quorum;
mod schedules;
mod switchover;

use contract::Role;
use controlplane::RoleCommand;

use crate::world::{A, B, CONFIRMED, Fault, LONE_START_US, OPEN, SWITCHOVER, World, peer_of};

/// The primary and the backup of a newly formed pair, and the reverse.
const BOTH_ORDERS: [(usize, usize); 2] = [(A, B), (B, A)];

/// Upper bound on failure detection: the detection ceiling, one heartbeat in flight, and one poll interval.
const DETECTION_US: u64 = 115_000;

/// The number of seeds is divided by this factor, except under `scripts/test --all schedules`.
const SEED_DIVISOR: u64 = 4;

/// Runs `schedule` for up to `count` seeds, or only for the seed in `PAIR_SEED`.
fn for_seeds(count: u64, schedule: impl Fn(&mut World)) {
    for_worlds(count, World::seeded, schedule);
}

fn for_worlds(count: u64, make: impl Fn(u64) -> World, schedule: impl Fn(&mut World)) {
    let fixed_seed = std::env::var("PAIR_SEED").ok().and_then(|seed| seed.parse().ok());
    let all = std::env::var_os("HOLDFAST_TEST_ALL").is_some();
    let count = if all { count } else { count.div_ceil(SEED_DIVISOR) };
    for seed in fixed_seed.map_or(random::seeds(0..count), |seed| seed..seed + 1) {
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
fn formed(world: &mut World) -> (usize, usize) {
    world.boot(A);
    world.run_random_us(0, 400_000);
    world.boot(B);
    world.run_us(if world.has_store() { 2_000_000 } else { 60_000 });
    assert_pair(world, A); // Node a ranks higher.
    world.run_random_us(100_000, 200_000);
    (A, B)
}

#[track_caller]
fn assert_solo(world: &World, side: usize) {
    assert_eq!(world.role(side), OPEN, "node {side} should serve alone");
    assert!(!world.directive(side).silent);
}

#[track_caller]
fn assert_pair(world: &World, primary: usize) {
    let roles = (world.role(primary), world.role(peer_of(primary)));
    assert_eq!(roles, (CONFIRMED, Role::Backup), "node {primary} should be primary with a backup");
}

/// Repairs all faults, and asserts that the nodes form a pair again, with either as primary.
#[track_caller]
fn assert_pair_recovers(world: &mut World) {
    world.recover();
    world.run_us(6_000_000);
    assert_pair(world, if world.role(A) == CONFIRMED { A } else { B });
}

fn serves_alone(world: &World, side: usize) -> bool {
    world.is_running(side) && world.role(side) == OPEN
}

/// Counts the primaries that are not silent.
fn primaries(world: &World) -> usize {
    let running = [A, B].into_iter().filter(|side| world.is_running(*side));
    let roles = running.filter(|side| !world.directive(*side).silent).map(|side| world.role(side));
    roles.filter(|role| matches!(role, Role::Primary(_))).count()
}

fn cut_all_paths(world: &mut World) {
    world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true });
    world.inject(Fault::LanDown { a_to_b: true, b_to_a: true });
}

fn switch_back_and_forth(world: &mut World, rounds: usize, within_us: u64) {
    for (from, to) in BOTH_ORDERS.repeat(rounds) {
        world.inject(Fault::Command(from, SWITCHOVER));
        world.run_us(within_us);
        assert_pair(world, to);
    }
}

#[test]
fn pair_survives_lossy_paths() {
    for_seeds(300, |world| {
        let (a, _) = formed(world);
        world.network.loss_percent = world.random.between(0, 3);
        world.run_us(2_000_000);
        assert_pair(world, a);
    });
}

#[test]
fn surviving_node_serves() {
    for (dead, survivor) in BOTH_ORDERS {
        for_seeds(500, |world| {
            formed(world);
            world.network.loss_percent = world.random.between(0, 1);
            world.inject(Fault::Crash(dead));
            world.run_us(DETECTION_US);
            assert_solo(world, survivor);
        });
    }
}

#[test]
fn time_in_role_restarts_only_when_the_role_changes() {
    for_seeds(4, |world| {
        let (a, b) = formed(world);
        let backup_since_us = world.status(b).since_us;
        world.inject(Fault::Crash(a));
        world.run_us(DETECTION_US);
        let primary_since_us = world.status(b).since_us;
        assert!(primary_since_us > backup_since_us);
        world.boot(a);
        world.run_us(1_200_000);
        assert_eq!(world.role(b), CONFIRMED);
        assert_eq!(world.status(b).since_us, primary_since_us);
    });
}

#[test]
fn restarted_node_rejoins_and_can_take_over() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        let (mut dead, mut survivor) = world.random.pick(&[(a, b), (b, a)]);
        for _ in 0..3 {
            world.inject(Fault::Crash(dead));
            world.run_random_us(500, 300_000);
            world.boot(dead);
            world.run_us(1_200_000);
            assert_pair(world, survivor);
            (dead, survivor) = (survivor, dead);
        }
    });
}

#[test]
fn faults_during_join_preserve_invariants() {
    for_seeds(500, |world| {
        let (a, b) = formed(world);
        world.network.loss_percent = world.random.between(0, 3);
        world.inject(Fault::Crash(a));
        world.run_us(DETECTION_US);
        world.boot(a);
        world.run_random_us(0, 80_000);
        let length_us = world.random.between(1_000, 250_000);
        match world.random.between(0, 5) {
            0 => world.inject(Fault::Pause(a, length_us)),
            1 => world.inject(Fault::Pause(b, length_us)),
            2 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: true }),
            3 => world.inject(Fault::LanDown { a_to_b: true, b_to_a: false }),
            4 => world.inject(Fault::Crash(a)),
            // Crashing the primary would drop all connections unless the other node is already in sync.
            _ if world.role(b) == CONFIRMED && world.role(a) == Role::Backup => {
                world.inject(Fault::Crash(b));
            }
            _ => return,
        }
        world.run_us(length_us);
        assert_pair_recovers(world);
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
        assert!(!world.directive(serving).silent);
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
fn node_excluded_while_paused_never_serves() {
    for (paused, peer) in BOTH_ORDERS {
        for_seeds(500, |world| {
            formed(world);
            // Client frames and the log fill the ring before the peer changes the view.
            world.network.ring_capacity = Some(8);
            world.inject(Fault::Pause(paused, 300_000));
            world.run_random_us(150_000, 290_000);
            world.inject(Fault::Crash(peer));
            world.run_us(800_000);
            let is_old_primary = paused == A;
            assert!(
                !matches!(world.role(paused), Role::Primary(_))
                    || (is_old_primary && world.directive(paused).silent),
                "node {paused} must not serve with a stale state"
            );
        });
    }
}

#[test]
fn node_serves_if_peer_dies_in_short_stall() {
    for (paused, peer) in BOTH_ORDERS {
        for_seeds(800, |world| {
            formed(world);
            let pause_us = world.random.between(35_000, 190_000);
            world.inject(Fault::Pause(paused, pause_us));
            let before_us = world.random.between(0, pause_us);
            world.run_us(before_us);
            let excluded = world.role(peer) == OPEN;
            world.inject(Fault::Crash(peer));
            world.run_us(pause_us - before_us + 2 * DETECTION_US);
            let is_silent_primary = paused == A && world.directive(paused).silent;
            let serves = world.role(paused) == OPEN && !is_silent_primary;
            assert_eq!(
                serves, !excluded,
                "node {paused} should serve unless its peer served alone"
            );
        });
    }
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
        let (a, _) = formed(world);
        let directions = world.random.between(1, 3);
        world.inject(Fault::LanDown { a_to_b: directions & 1 != 0, b_to_a: directions & 2 != 0 });
        world.run_us(500_000);
        assert_pair(world, a);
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
        // In a partition, a pair cannot stay consistent with the clients of both nodes.
        world.checker.ignores_state = true;
        cut_all_paths(world);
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
            let side = world.random.pick(&[a, b]);
            let length_us = world.random.between(1_000, 250_000);
            match world.random.between(0, 4) {
                0 => world.inject(Fault::Pause(side, length_us)),
                1 => world.inject(Fault::LinkDown { a_to_b: true, b_to_a: side == b }),
                2 => world.inject(Fault::LanDown { a_to_b: side == a, b_to_a: true }),
                // A node that serves alone has the only copy of the state, so crashing it would drop all connections.
                3 if world.role(side) == OPEN => return,
                3 => world.inject(Fault::Crash(side)),
                _ => {}
            }
            world.run_us(length_us);
            world.recover();
            world.run_us(300_000);
        }
    });
}

#[test]
fn simultaneous_restart_forms_new_pair() {
    let restart = |world: &mut World, within_us| {
        let (a, b) = formed(world);
        world.inject(Fault::Crash(a));
        world.inject(Fault::Crash(b));
        world.checker.ignores_state = true; // Restarting both nodes always loses the connections.
        world.run_random_us(0, 50_000);
        world.boot(b);
        world.boot(a);
        world.run_us(within_us);
        assert_pair(world, a);
    };
    for_seeds(300, |world| restart(world, 100_000));
    for_worlds(30, World::with_witness, |world| restart(world, 2_000_000));
}

//! Tests workers that run only after a frame, a wake-up or the end of their wait. A lost wake-up shows as a delay.

use contract::Incarnation;
use hw_profiles::{Idle, IdleStrategy};
use worker::{At, Event, FloodLimits, Ingress};

use crate::OPEN;
use crate::client::Workload;
use crate::cluster::directive;
use crate::manual::Manual;
use crate::world::{World, build_from, config_of, shard_config};

/// Returns a pair with two workers per node.
fn pair(blocks: bool) -> World {
    let mut world = World::customized(1, 1, [2, 2], &shard_config(), |_, config| {
        config.idle = Idle { strategy: IdleStrategy::Sleep, sleep_us: 30, ..config.idle };
        config.ingress = Ingress::Flood(FloodLimits { max_age_us: 200_000, frames: 4096 });
    });
    for node in world.nodes.iter_mut().filter(|_| blocks) {
        node.blocked_until_us = vec![0; 2];
    }
    world
}

/// Returns how long a connection with one request takes.
fn echo_us(world: &mut World) -> u64 {
    let start_us = world.now_us;
    world.start(0, Workload::Echo(100));
    world.run_clients();
    world.now_us - start_us
}

#[test]
fn idle_workers_rarely_run_but_handoffs_are_not_delayed() {
    let [polling_us, blocking_us] = [false, true].map(|blocks| {
        let mut world = pair(blocks);
        let total_us: u64 = (0..20).map(|_| echo_us(&mut world)).sum();
        let before = world.counters(0);
        assert!(before.handed_over > 20);
        let since_us = world.now_us;
        world.run_for(1_000_000);
        let loops = world.counters(0).loops - before.loops;
        assert!(!blocks || loops < (world.now_us - since_us) / 300, "{loops} iterations");
        total_us / 20
    });
    assert!(blocking_us < polling_us + 200, "{blocking_us} us against {polling_us} us");
}

#[test]
fn takeover_wakes_the_other_worker_and_keeps_the_frames_of_the_pause() {
    for offset_us in [0, 1_000, 2_000, 3_000] {
        let mut world = pair(true);
        (0..8).for_each(|_| _ = echo_us(&mut world));
        world.run_for(offset_us);
        world.kill(0);
        world.run_for(2_000);
        (0..8).for_each(|_| world.start(0, Workload::Echo(100)));
        let is_applied = |event: &Event| matches!(event, Event::LogApplied { .. });
        world.run(1_000_000, |world| world.nodes[1].event_log.iter().any(is_applied));
        world.run(100, |world| world.is_serving(1));
        assert!(echo_us(&mut world) < 100_000, "a client had to retransmit its SYN");
    }
}

#[test]
fn worker_stops_spinning_on_a_nic_that_accepts_nothing() {
    let mut config = config_of(0, Incarnation(1), shard_config());
    config.idle.strategy = IdleStrategy::Sleep;
    let (mut built, lan, _) = build_from(config, 0, 1, Manual::new(directive(OPEN)).plane());
    lan.set_plugged(false);
    let mut is_busy = |now_us| built.workers[0].run_once(&mut At(now_us)).busy;
    assert!((0..100).all(&mut is_busy) && !(100..5_000).all(&mut is_busy));
    lan.set_plugged(true);
    is_busy(5_000);
    assert!(lan.take().is_some());
}

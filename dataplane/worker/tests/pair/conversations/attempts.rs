//! Relayed and forwarded clients get the same result when something changes between two attempts.

use engine::settings::{PoolMode, SettingsBuilder};
use engine::shard::BackendChange;
use engine::wire::tcp::Flags;

use super::cases::{fail_over, ping_pong, refused};
use super::rig::{BACKEND, FAULTY, Rig, config};
use crate::forwarding::usage;
use crate::packets::{TEST_HOST, syn_from};
use crate::reload::{NEW, register_settings};
use crate::world::offer;

const MODES: [PoolMode; 2] = [PoolMode::Relay, PoolMode::Forward];

/// Returns a rig whose client has been refused once, and is waiting for its next round.
fn refused_once(config: &SettingsBuilder) -> Rig {
    let mut rig = Rig::new(1, config);
    rig.filter = Box::new(|segment| (segment.flags == Flags::SYN).then(|| vec![refused(segment)]));
    rig.connect();
    rig.run_ms(100);
    assert_eq!(attempts(&mut rig, 0), 1);
    rig
}

fn attempts(rig: &mut Rig, backend: usize) -> u64 {
    rig.world.shards(0).iter().map(|shard| shard.pools[0].1[backend].opened).sum()
}

#[test]
fn client_waits_while_no_backend_is_available() {
    for mode in MODES {
        for (retries, resets) in [(None, false), (Some(3), false), (Some(3), true)] {
            let mut config = config(mode, &[BACKEND]);
            config.pools[0].retries = retries;
            let mut rig = refused_once(&config);

            rig.command(0, BackendChange::Weight(0), resets);
            rig.filter = Box::new(|_| None);
            rig.run_ms(2_400);
            assert_eq!((rig.client.end, rig.backend.received.len()), (None, 0), "{mode:?}");

            rig.command(0, BackendChange::Weight(1), false);
            assert!(ping_pong(&mut rig, 1_000), "{mode:?} with {retries:?} retries");
            assert_eq!(attempts(&mut rig, 0), 2, "{mode:?}");
        }
    }
}

#[test]
fn rounds_without_a_backend_use_up_the_retries() {
    for mode in MODES {
        let mut config = config(mode, &[BACKEND]);
        config.pools[0].retries = Some(2);
        let mut rig = refused_once(&config);

        rig.command(0, BackendChange::Weight(0), false);
        assert!(!rig.run_until(1_700, |rig| rig.client.end.is_some()), "{mode:?}");
        assert!(rig.run_until(400, |rig| rig.client.end.is_some()), "{mode:?}");
    }
}

#[test]
fn client_keeps_its_retries_through_a_reload() {
    for mode in MODES {
        let mut config = config(mode, &[BACKEND]);
        config.pools[0].retries = Some(3);
        let mut rig = refused_once(&config);

        config.pools[0].retries = Some(0);
        for node in 0..2 {
            register_settings(&mut rig.world, node, config.clone());
        }
        rig.world.reload(&offer(NEW));

        assert!(rig.run_until(4_000, |rig| rig.client.end.is_some()), "{mode:?}");
        assert_eq!(attempts(&mut rig, 0), 4, "{mode:?}");
    }
}

#[test]
fn retry_joins_the_queue_if_the_next_backend_is_full() {
    for mode in MODES {
        let mut config = config(mode, &[FAULTY, BACKEND]);
        config.pools[0].backends[1].backup = true;
        config.pools[0].backends[1].max_connections = Some(1);
        let mut rig = Rig::new(1, &config);
        rig.filter = Box::new(|segment| {
            (segment.flow.local.addr == FAULTY.into()).then(|| vec![refused(segment)])
        });
        rig.connect_from(4001);
        assert!(ping_pong(&mut rig, 100));

        rig.connect();
        rig.run_ms(500);
        let queued: u64 = rig.world.shards(0).iter().map(|shard| shard.pools[0].0.queued).sum();
        assert_eq!((queued, rig.client.end), (1, None), "{mode:?}");

        rig.command(1, BackendChange::Weight(1), true);
        assert!(ping_pong(&mut rig, 100), "{mode:?}");
        assert_eq!(attempts(&mut rig, 0), 2, "{mode:?}");
    }
}

#[test]
fn stalled_handshake_gives_way_only_at_a_limit() {
    for (limit, stalled_after) in [(1, 0), (3, 1)] {
        let mut config = config(PoolMode::Forward, &[BACKEND]);
        config.pools[0].backends[0].max_connections = Some(limit);
        let mut rig = Rig::new(1, &config);
        let (sender, resets) = crossbeam::channel::unbounded();
        rig.filter = Box::new(move |segment| {
            let receiver = segment.flow.local;
            let is_stalled = receiver.addr == TEST_HOST.into() && receiver.port == 4001;
            if is_stalled && segment.flags.rst() {
                sender.send(()).unwrap();
            }
            is_stalled.then(Vec::new)
        });
        rig.send(true, syn_from(4001, 7));
        rig.run_ms(10);

        rig.connect();
        assert!(ping_pong(&mut rig, 3_500), "limit {limit}");
        rig.run_ms(5_000);
        assert_eq!(usage(&mut rig.world, 0), (1 + stalled_after, stalled_after));
        assert_eq!(resets.len(), usize::from(stalled_after == 0), "limit {limit}");
    }
}

#[test]
fn own_frame_loss_extends_the_connect_timeout_for_a_limited_time() {
    let cases = [
        (PoolMode::Forward, 8, true),
        (PoolMode::Forward, 17, false),
        (PoolMode::Relay, 8, true),
        (PoolMode::Relay, 17, false),
    ];
    for (mode, overload_s, is_served) in cases {
        let mut rig = Rig::new(1, &config(mode, &[BACKEND]));
        rig.filter = Box::new(|segment| (segment.flow.local.addr == BACKEND.into()).then(Vec::new));
        rig.connect();
        for dropped in 1..=2 * overload_s {
            rig.world.nodes[0].frame_loss.observe(dropped);
            rig.run_ms(500);
        }

        rig.filter = Box::new(|_| None);
        assert_eq!(ping_pong(&mut rig, 3_000), is_served, "{mode:?}, {overload_s} s");
    }
}

#[test]
fn log_has_the_attempts_the_connect_time_and_the_duration_after_a_failover() {
    for (mode, is_planned) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let mut config = config(mode, &[BACKEND]);
        config.pools[0].connect_timeout_us = 3_000_000;
        let mut rig = Rig::new(1, &config);
        rig.filter =
            Box::new(|segment| (segment.flags == Flags::SYN).then(|| vec![refused(segment)]));
        let began_us = rig.world.now_us;
        rig.connect();
        rig.run_ms(100);

        // The second attempt succeeds with its retransmission.
        rig.filter = Box::new(|segment| (segment.flags == Flags::SYN).then(Vec::new));
        rig.run_ms(700);
        rig.filter = Box::new(|_| None);
        assert!(ping_pong(&mut rig, 3_000), "{mode:?}");

        rig.run_ms(1_700);
        fail_over(&mut rig, is_planned);
        rig.run_ms(500);
        rig.client.abort();
        let has_ended = |rig: &Rig| rig.world.nodes.iter().any(|node| !node.ended.is_empty());
        assert!(rig.run_until(1_000, has_ended), "{mode:?}");
        let lasted_us = rig.world.now_us - began_us;

        let end = rig.ended_connections()[0];
        assert_eq!((end.attempts, end.queue_ms), (2, 0), "{end:?}");
        // A forwarded client retransmits earlier, because its timer has run since the first attempt.
        let connect_ms = if mode == PoolMode::Relay { 1_000 } else { 750 };
        assert!(end.connect_ms.is_some_and(|ms| ms.abs_diff(connect_ms) < 20), "{end:?}");
        assert!(end.lasted_us.abs_diff(lasted_us) < 20_000, "{lasted_us} {end:?}");
    }
}

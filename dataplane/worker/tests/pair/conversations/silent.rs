//! A primary that has lost its backup, and cannot confirm its role, only forwards established connections.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use contract::decisions::Orders;
use contract::{Directive, Epoch};
use engine::addr::Endpoint;
use engine::settings::{Balance, Keepalive, PoolMode, PoolSettings, ServiceKind};
use engine::wire::tcp::Flags;

use super::cases::ping_pong;
use super::outdated::{Usurper, connected, forwarding_configs};
use super::rig::{BACKEND, Rig, config};
use crate::OPEN;
use crate::cluster::{directive, manual, update_directive};
use crate::forwarding::usage;
use crate::packets::{TEST_HOST, TEST_HOST_MAC, arp_request_from, client_flow, packet, syn_from};
use crate::reload::{NEW, register_settings};
use crate::world::{VIP, enlarged, offer};

const ALONE: Directive = Directive { epoch: Epoch(2), ..directive(OPEN) };

fn silence(rig: &mut Rig, keeps_forwarding: bool) {
    update_directive(&rig.world, 0, |primary| {
        *primary = Directive { silent: true, keeps_forwarding, ..*primary };
    });
    rig.run_ms(3);
}

#[test]
fn connection_continues_behind_a_full_gate_and_its_end_is_logged_later() {
    for (config, workers) in forwarding_configs().iter().zip([1, 4, 3]) {
        let mut rig = connected(1, [workers, 1], config);
        rig.world.kill(1);
        // The gate holds each copy of a SYN.
        rig.filter = Box::new(|segment| segment.flags.syn().then(Vec::new));
        for port in (5_000..5_040).cycle().take(2_000) {
            rig.send(true, syn_from(port, 7));
            rig.run_ms(u64::from(port == 5_000));
        }
        assert!(workers > 1 || rig.world.counters(0).back_pressure_loops > 0);

        silence(&mut rig, true);
        rig.backend.unsent = vec![1; 500_000];
        assert!(rig.run_until(1_000, |rig| rig.client.received.len() == 500_004));
        assert!(ping_pong(&mut rig, 20));
        rig.client.close();
        rig.backend.close();
        assert!(rig.run_until(100, |rig| rig.client.got_fin && rig.backend.got_fin));
        rig.run_ms(500);

        manual(&rig.world, 0).set(ALONE);
        rig.run_ms(100);
        assert_eq!(usage(&mut rig.world, 0), (40, 40), "only the SYNs should remain");
    }
}

#[test]
fn node_originates_nothing_and_admits_no_client_until_it_serves_again() {
    let mut config = config(PoolMode::Forward, &[BACKEND]);
    config.services[0].keepalive =
        Some(Keepalive { idle_us: 1_000_000, interval_us: 500_000, probes: 2 });
    let mut rig = connected(1, [1, 1], &config);
    manual(&rig.world, 0).set(ALONE);
    rig.run_ms(500);

    silence(&mut rig, true);
    let announcements = rig.world.counters(0).gratuitous_arps;
    rig.filter = Box::new(|segment| panic!("{segment:?}"));
    for (from, to) in [(4000, 7), (4001, 7), (4002, 1234)] {
        rig.send(true, syn_from(from, to));
    }
    rig.run_ms(5_000);
    assert_eq!(rig.world.counters(0).gratuitous_arps, announcements);

    rig.filter = Box::new(|_| None);
    manual(&rig.world, 0).set(ALONE);
    rig.run_ms(3_000);
    assert!(ping_pong(&mut rig, 20));
    rig.connect_from(4001);
    assert!(ping_pong(&mut rig, 100));
}

#[test]
fn single_writers_and_fully_silent_nodes_forward_nothing() {
    for has_writer in [false, true] {
        let mut config = config(PoolMode::Forward, &[BACKEND]);
        if has_writer {
            config.pools[0].balance = Balance::SingleWriter { failback: false };
        }
        let mut rig = connected(1, [1, 1], &config);
        assert!(rig.world.counters(0).forwarded > 0);
        assert_eq!(manual(&rig.world, 0).report().has_writers, has_writer);

        silence(&mut rig, has_writer);
        assert!(!ping_pong(&mut rig, 500));
    }
}

#[test]
fn only_pools_with_a_writer_stop_and_they_resume_afterward() {
    for (mode, workers) in [(PoolMode::Forward, 1), (PoolMode::Forward, 3), (PoolMode::Relay, 3)] {
        for has_writer in [false, true] {
            let mut config = config(mode, &[BACKEND]);
            if has_writer {
                config.pools[0].balance = Balance::SingleWriter { failback: false };
            }
            let mut rig = connected(1, [workers, 1], &config);
            manual(&rig.world, 0).set(Directive { stops_writers: true, ..ALONE });
            rig.run_ms(3);

            let received = rig.backend.received.len();
            rig.client.unsent = b"write".to_vec();
            rig.run_ms(100);
            assert_eq!(rig.backend.received.len() == received, has_writer, "{mode:?}");

            manual(&rig.world, 0).set(ALONE);
            assert!(rig.run_until(3_000, |rig| rig.backend.received.len() == received + 5));
        }
    }
}

#[test]
fn held_pool_stays_stopped_while_large_shards_switch_one_by_one() {
    let mut config = config(PoolMode::Forward, &[BACKEND]);
    config.pools[0].balance = Balance::SingleWriter { failback: false };
    let mut rig = connected(1, [1, 1], &config);
    manual(&rig.world, 0).set(ALONE);
    manual(&rig.world, 0).set_orders(Orders::default());
    rig.run_ms(3);
    let forwarded = rig.world.counters(0).forwarded;

    // The new pool shifts the index of the held one.
    config.pools.insert(0, PoolSettings::new("first", &[Endpoint::new(BACKEND, 81)]));
    config.services[0].kind = ServiceKind::Relay { pool: 1 };
    register_settings(&mut rig.world, 0, enlarged(config));
    manual(&rig.world, 0).set(Directive { settings: offer(NEW).number(), ..ALONE });

    let write = packet(client_flow(4000, 7), Flags::ACK, rig.client.numbers(), b"write");
    let mut switched = BTreeSet::new();
    for _ in 0..100 {
        rig.world.inject_packet(0, &write);
        rig.world.run_for(1);
        let shards = rig.world.nodes[0].workers[0].groups()[0].shards();
        switched.insert(shards.filter(|shard| shard.pools().settings().len() == 2).count());
    }
    assert!(switched.is_superset(&BTreeSet::from([1, 2, 3, 4])), "{switched:?}");
    assert_eq!(rig.world.counters(0).forwarded, forwarded);
}

#[test]
fn frozen_backup_confirms_nothing() {
    let mut rig = connected(1, [1, 1], &config(PoolMode::Relay, &[BACKEND]));
    update_directive(&rig.world, 1, |backup| backup.majority.frozen = true);
    rig.run_ms(3);
    assert!(!ping_pong(&mut rig, 100));
}

#[test]
fn port_that_a_successor_has_reused_passes_no_data() {
    for offset in [1, 1 << 31, u32::MAX - 100_000] {
        let mut rig = connected(1, [1, 1], &config(PoolMode::Forward, &[BACKEND]));
        silence(&mut rig, true);
        Usurper::install(&mut rig, offset).retransmit_for(&mut rig, 500);
        assert_eq!(rig.world.counters(0).drop_not_serving, 10);
    }
}

#[test]
fn vip_is_resolved_for_clients_but_not_for_peers_and_a_successor_is_reported() {
    let mut rig = connected(1, [1, 1], &config(PoolMode::Forward, &[BACKEND]));
    silence(&mut rig, true);
    rig.run_ms(300);
    for (sender, replies) in [(TEST_HOST, 1), (Ipv4Addr::UNSPECIFIED, 0)] {
        let request = arp_request_from(TEST_HOST_MAC, sender, VIP);
        assert_eq!(rig.world.replies_to(0, &request).len(), replies);
    }

    // The peer probes both the IPv4 and the IPv6 VIP.
    let sighting = |rig: &Rig, node| manual(&rig.world, node).report().served_elsewhere_us;
    let before = sighting(&rig, 1);
    manual(&rig.world, 1)
        .set(Directive { vip_probe_interval_us: Some(100_000), ..Directive::SPARE });
    rig.run_ms(2_000);
    assert_eq!((sighting(&rig, 0), sighting(&rig, 1)), (None, before));

    manual(&rig.world, 1).set(ALONE);
    assert!(rig.run_until(10, |rig| sighting(rig, 0).is_some()));
}

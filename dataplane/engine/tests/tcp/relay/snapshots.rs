//! Tests of relays in snapshots, including corrupted snapshots and those from a release without relays.

use engine::settings::SettingsBuilder;
use engine::shard::Shard;
use proptest::prelude::*;

use super::net::{Exchange, Net, relay_config};
use super::{MB, bad_link};
use crate::support::{config, content, shard};

fn small() -> SettingsBuilder {
    relay_config(3).with(|it| {
        it.pool_blocks = 256;
        it.tx_segments = 256;
        it.max_connections = 24;
    })
}

fn saved(shard: &Shard) -> Vec<u8> {
    let mut bytes = Vec::new();
    shard.save(&mut bytes);
    bytes
}

/// Returns a busy network with little memory, one backend that refuses connections, and one that is unresponsive.
fn busy(seed: u64) -> Net {
    let mut config = small();
    config.pools[0].connect_timeout_us = 200_000;
    let mut net = Net::new(config, bad_link(), seed);
    net.backends[0].reachable = false;
    net.backends[1].shard = shard(crate::support::config());
    for up in 0..5 {
        net.begin(Exchange { up: up * MB / 4, down: MB / 4, ..Exchange::default() });
        net.begin(Exchange {
            up: MB / 4,
            backend_aborts_after: Some(up * 40_000),
            ..Exchange::default()
        });
    }
    net
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn restored_relay_has_same_state_and_behavior(seed: u64, at_us in 0_u64..1_500_000) {
        let mut net = busy(seed);
        net.run(at_us);
        let bytes = saved(&net.relay);
        let copy = Shard::restore_with(net.relay_config.clone().build().unwrap(), content(), &bytes);
        net.backup = copy.expect("a saved shard must be restorable");
        prop_assert!(saved(&net.backup) == bytes, "the restored shard must produce an identical snapshot");
        // Each step compares the digests of the relay and the backup.
        net.run(2_000_000);
        prop_assert!(saved(&net.backup) == saved(&net.relay), "the shards must remain identical");
    }

    #[test]
    fn corrupted_snapshot_is_rejected_or_runs_safely(
        seed: u64, at_us in 0_u64..600_000, at: prop::sample::Index, value: u8,
    ) {
        let mut net = busy(seed);
        net.run(at_us);
        let mut bytes = saved(&net.relay);
        let at = at.index(bytes.len());
        bytes[at] = value;
        if let Ok(shard) = Shard::restore_with(net.relay_config.clone().build().unwrap(), content(), &bytes) {
            let again = Shard::restore_with(net.relay_config.clone().build().unwrap(), content(), &bytes);
            (net.relay, net.backup) = (shard, again.expect("the same snapshot must restore twice"));
            net.lenient = true;
            net.run(1_000_000);
        }
    }
}

#[test]
fn snapshot_from_release_without_relays_is_restored() {
    let mut pair = crate::support::pair::Pair::new(config(), bad_link(), 1);
    pair.connect(crate::support::STREAM, crate::support::DISCARD_INDEX);
    pair.run(100_000);
    let bytes = saved(&pair.server);
    assert_eq!(bytes[..2], [7, 0], "a shard without pools must use snapshot version 7");
    let copy = Shard::restore_with(config().build().unwrap(), content(), &bytes)
        .expect("snapshot version 7 must be readable");
    assert_eq!(copy.full_digest(), pair.server.full_digest());
    // After an upgrade, the configuration may contain pools, which the old release did not support.
    let with_pool = config().with(|it| it.pools = relay_config(2).pools);
    assert!(Shard::restore_with(with_pool.build().unwrap(), content(), &bytes).is_ok());
}

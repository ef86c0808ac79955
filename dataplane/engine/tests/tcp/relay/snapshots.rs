//! Tests of relays in snapshots, including corrupted snapshots.

use engine::settings::SettingsBuilder;
use proptest::prelude::*;

use super::net::{Exchange, Net, relay_config};
use super::{MB, bad_link};
use crate::support::{restore, saved, shard};

fn small() -> SettingsBuilder {
    relay_config(3).with(|it| {
        it.pool_blocks = 256;
        it.tx_segments = 256;
        it.max_connections = 24;
    })
}

/// Returns a busy network with little memory, one backend that refuses connections, and one that is unresponsive.
fn busy(seed: u64) -> Net {
    let mut config = small();
    config.pools[0].connect_timeout_us = 200_000;
    let mut net = Net::new(config, bad_link(), seed);
    net.backends[0].reachable = false;
    net.backends[1].shard = shard(crate::support::config()).into();
    for up in 0..5 {
        net.begin(Exchange::new(up * MB / 4, MB / 4));
        net.begin(Exchange { backend_aborts_after: Some(up * 40_000), ..Exchange::new(MB / 4, 0) });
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
        let copy = restore(&net.relay_config, &bytes);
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
        if let Ok(shard) = restore(&net.relay_config, &bytes) {
            let again = restore(&net.relay_config, &bytes);
            (net.relay, net.backup) = (shard, again.expect("the same snapshot must restore twice"));
            net.lenient = true;
            net.run(1_000_000);
        }
    }
}

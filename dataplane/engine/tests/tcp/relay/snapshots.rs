//! Relays in snapshots: whole ones, damaged ones, and those of a release that had none.

use std::sync::Arc;

use engine::config::Config;
use engine::shard::Shard;
use proptest::prelude::*;

use super::net::{Exchange, Net, relay_config};
use super::{MB, bad_link};
use crate::support::{config, content, shard};

fn small() -> Config {
    Config { pool_blocks: 256, tx_segments: 256, max_connections: 24, ..relay_config(3) }
}

fn saved(shard: &Shard) -> Vec<u8> {
    let mut bytes = Vec::new();
    shard.save(&mut bytes);
    bytes
}

/// With little memory, a server that refuses and one that is silent.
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
        let copy = Shard::restore(Arc::new(net.relay_config.clone()), content(), &bytes);
        net.backup = copy.expect("it was saved");
        prop_assert!(saved(&net.backup) == bytes, "equal bytes");
        // Each step compares both.
        net.run(2_000_000);
        prop_assert!(saved(&net.backup) == saved(&net.relay), "equal future");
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
        if let Ok(shard) = Shard::restore(Arc::new(net.relay_config.clone()), content(), &bytes) {
            let again = Shard::restore(Arc::new(net.relay_config.clone()), content(), &bytes);
            (net.relay, net.backup) = (shard, again.expect("it was just read"));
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
    assert_eq!(bytes[..2], [7, 0], "without pools it is as it was");
    let copy = Shard::restore(Arc::new(config()), content(), &bytes).expect("the last version");
    assert_eq!(copy.full_digest(), pair.server.full_digest());
    // After an upgrade the configuration may have what it could not have before.
    let with_pool = Config { pools: relay_config(2).pools, ..config() };
    assert!(Shard::restore(Arc::new(with_pool), content(), &bytes).is_ok());
}

//! Tests that a restored shard produces an identical snapshot and behaves identically afterwards.

use engine::settings::SettingsBuilder;
use engine::shard::{Restoring, Saving, Shard};
use engine::snapshot::{SnapshotError, Writer};
use proptest::prelude::*;

use crate::support::link::Quality;
use crate::support::pair::Pair;
use crate::support::peer::Peer;
use crate::support::{
    DISCARD, DISCARD_INDEX, ECHO, STREAM, STREAM_N, config, content, restore, saved,
};

/// The tag, length and body of the section that ends a snapshot without relays.
const LAST_SECTION: [u8; 11] = [10, 0, 1, 0, 0, 0, 0, 0, 0, 0, 3];

fn small() -> SettingsBuilder {
    config().with(|it| {
        it.pool_blocks = 256;
        it.tx_segments = 256;
        it.max_connections = 12;
    })
}

/// Restores a shard in steps of about `budget_bytes`.
fn restored(config: SettingsBuilder, bytes: &[u8], budget_bytes: usize) -> Shard {
    let begun = Restoring::begin(config.build().unwrap(), content(), bytes);
    let mut shard = begun.expect("a saved shard must be restorable");
    let mut slices = [bytes.to_vec()].into();
    while shard.restore_slice(&mut slices, budget_bytes).expect("the slice must be valid") {}
    shard.finish(bytes).expect("a saved shard must be restorable")
}

fn busy(seed: u64) -> Pair {
    let quality = Quality::erratic(2_000, 30);
    let mut pair = Pair::new(small(), quality, seed);
    for _ in 0..3 {
        pair.connect(STREAM, DISCARD_INDEX);
        pair.connect(DISCARD, 2);
        pair.connect(ECHO, 2);
        pair.connect(STREAM_N, 2);
    }
    pair
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn restored_shard_has_same_state_and_behavior(seed: u64, at_us in 0_u64..1_500_000, budget_bytes in 0_usize..2000) {
        let mut pair = busy(seed);
        pair.run(at_us);
        let bytes = saved(&pair.server);
        let copy = restored(small(), &bytes, budget_bytes);
        prop_assert!(saved(&copy) == bytes, "the restored shard must produce an identical snapshot");
        // The copy replaces the original shard, while an identical second run keeps the original.
        let mut twin = busy(seed);
        twin.run(at_us);
        pair.server = copy;
        for _ in 0..20 {
            pair.run(20_000);
            twin.run(20_000);
            prop_assert_eq!(pair.server.digest(), twin.server.digest());
        }
        prop_assert!(saved(&pair.server) == saved(&twin.server), "the shards must remain identical");
    }

    #[test]
    fn corrupted_snapshot_never_panics(
        seed: u64,
        len in 0_usize..4000,
        at in 0_usize..4000,
        value: u8,
    ) {
        let mut pair = busy(seed);
        pair.run(60_000);
        let mut bytes = saved(&pair.server);
        let short = &bytes[..len.min(bytes.len() - 1)];
        prop_assert!(restore(&small(), short).is_err());
        let at = at % bytes.len();
        bytes[at] = value;
        // The corruption may go undetected. In that case the shard must keep running with its invariants intact.
        if let Ok(shard) = restore(&small(), &bytes) {
            pair.server = shard;
            for _ in 0..10 {
                pair.run(100_000);
                prop_assert_eq!(pair.server.check(), Ok(()));
            }
        }
    }
}

#[test]
fn snapshot_from_before_the_last_release_is_rejected() {
    let bytes = saved(&Peer::established(small(), ECHO).shard);
    let without_section = bytes.strip_suffix(&LAST_SECTION).expect("the section must be written");
    let lower_generation = [&bytes[..bytes.len() - 1], &[2]].concat();

    for outdated in [without_section, &lower_generation] {
        assert_eq!(restore(&small(), outdated).err(), Some(SnapshotError::Outdated));
    }
}

#[test]
fn timer_of_missing_connection_is_rejected() {
    let mut bytes = saved(&Peer::established(small(), ECHO).shard);
    // Only the last section follows the timers, each of which is stored as an ID and a tick.
    let last = bytes.len() - LAST_SECTION.len() - 12;
    let id = &mut bytes[last..last + 4];
    assert_eq!(id, 0_u32.to_le_bytes(), "the only timer must belong to the only connection");
    id.copy_from_slice(&7_u32.to_le_bytes());
    assert!(restore(&small(), &bytes).is_err());
}

#[test]
fn clock_near_the_end_of_its_range_is_rejected() {
    let shard = busy(1).server;
    let mut bytes = saved(&shard);
    // The version, the index, a flag and the numbers of retired services and pools come first.
    let time = &mut bytes[9..17];
    assert_eq!(time, shard.now().as_micros().to_le_bytes());
    time.copy_from_slice(&(u64::MAX - 1).to_le_bytes());
    let result = restore(&small(), &bytes);
    assert!(matches!(result, Err(SnapshotError::Invalid { what: "time", .. })));
}

#[test]
fn sections_of_a_later_release_are_skipped() {
    let original = saved(&Shard::new(0, small().build().unwrap(), content()));
    let (mut counters, mut extended) = (Vec::new(), original.clone());
    let mut body = Writer::new(&mut counters);
    body.bytes(b"counter_of_a_later_release");
    body.u64(3);
    let mut out = Writer::new(&mut extended);
    for (tag, body) in [(999, &b"unknown"[..]), (1, &counters)] {
        out.u16(tag);
        out.bytes(body);
    }
    assert_eq!(saved(&restored(small(), &extended, 1)), original);
    extended.pop();
    let truncated = restore(&small(), &extended);
    assert!(matches!(truncated, Err(SnapshotError::Truncated { what: "section", .. })));
}

#[test]
fn version_mismatch_is_reported_in_error_message() {
    let mut bytes = saved(&busy(1).server);
    bytes[0] ^= 0xff;
    let error = restore(&small(), &bytes).expect_err("an unknown version must be rejected");
    assert!(error.to_string().contains("version"), "{error}");
}

#[test]
fn snapshot_with_another_division_of_the_flows_is_rejected() {
    let mut bytes = saved(&Peer::established(small(), ECHO).shard);
    // Clear the flag in the shard index.
    bytes[3] = 0;
    assert_eq!(restore(&small(), &bytes).err(), Some(SnapshotError::Outdated));
}

#[test]
fn slices_are_limited_by_their_budget() {
    const BUDGET_BYTES: usize = 1000;
    let mut pair = Pair::new(config(), Quality::erratic(2_000, 0), 1);
    for _ in 0..40 {
        pair.connect(DISCARD, DISCARD_INDEX);
    }
    pair.run(100_000);

    let mut bytes = Vec::new();
    let mut saving = Saving::begin(&pair.server, &mut bytes);
    let mut has_more = true;
    while has_more {
        let start = bytes.len();
        has_more = saving.save_slice(&pair.server, BUDGET_BYTES, &mut bytes);
        assert!(bytes.len() - start < 3 * BUDGET_BYTES);
    }
    assert!(bytes.len() > 6 * BUDGET_BYTES);

    let mut restoring = Restoring::begin(config().build().unwrap(), content(), &bytes).unwrap();
    let mut slices = [bytes.clone()].into();
    for _ in 0..bytes.len() / BUDGET_BYTES {
        assert_eq!(restoring.restore_slice(&mut slices, BUDGET_BYTES), Ok(true));
    }
    assert!(saved(&restoring.finish(&bytes).unwrap()) == bytes);
}

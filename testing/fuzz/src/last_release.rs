//! Restores the snapshots that release 0.7.0 wrote for the shards of the `snapshot` target.
//!
//! A file's extension is its version. The file with version 14 has the same state, and 0.7.0 can read it.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use engine::content::Content;
use engine::settings::Settings;
use engine::shard::Shard;

use crate::engine::setup;
use crate::{forwarding, replay, standby, tls};

fn read(name: &str, version: u16) -> Vec<u8> {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../daemon/tests/last-release/snapshots");
    let bytes = fs::read(directory.join(format!("{name}.{version}"))).unwrap();
    assert_eq!(bytes[..2], version.to_le_bytes());
    bytes
}

fn assert_converts(name: &str, version: u16, config: &Arc<Settings>, content: Arc<Content>) {
    let shard = Shard::restore(Arc::clone(config), content, &read(name, version)).unwrap();
    assert!(shard.memory().connections + shard.forwarded().count() as u32 > 0);
    assert!(forwarding::save(&shard) == read(name, 14), "the state of {name} has changed");
}

#[test]
fn shard_without_pools() {
    assert_converts("services", 7, &setup::config(0).build().unwrap(), setup::content());
}

#[test]
fn relays_in_their_handshake() {
    assert_converts("opening", 8, &replay::CONFIG, Arc::default());
}

#[test]
fn forwarded_connections() {
    assert_converts("forwarding", 9, &forwarding::CONFIG, Arc::default());
}

#[test]
fn relays_with_replay() {
    assert_converts("replay", 11, &replay::CONFIG, Arc::default());
}

#[test]
fn relays_with_a_standby() {
    assert_converts("standby", 12, &standby::CONFIG, Arc::default());
}

#[test]
fn tls_sessions() {
    assert_converts("tls", 13, &tls::CONFIG, Arc::default());
}

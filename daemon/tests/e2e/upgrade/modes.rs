//! A pool without a `forward` key, which the last release relays and this one forwards.

use harness::{Backend, Lab, text, wait_for};

use super::{
    Relayed, SLOW_DETECTION, assert_approved, build, check, restart_without_warnings, roll_back,
};
use crate::relay::{relay, with_mode};

const BACKEND: &str = "10.77.0.20:9000";
const KEYLESS: u16 = 8080;
const RELAYING: u16 = 8081;

/// Opens a connection to the echo backend.
fn open(lab: &Lab, port: u16) -> Relayed {
    let connection = Relayed::open(lab, port, &[]);
    connection.echo("hello");
    connection
}

/// Verifies that the connections work, and that the primary lists them with these modes.
#[track_caller]
fn assert_modes(lab: &Lab, connections: &[Relayed], expected: &[&str]) {
    connections.iter().for_each(|connection| connection.echo("again"));

    let rows = lab.rows("conns", lab.primary());
    let mode = |connection: &Relayed| {
        let client = connection.client.local_addr().unwrap().to_string();
        text(&rows.iter().find(|row| row["remote"] == client).unwrap()["mode"])
    };
    assert_eq!(Vec::from_iter(connections.iter().map(mode)), expected);
}

/// Edits a node's file with `sed`, and reloads it.
fn reload(lab: &Lab, node: &str, edit: &str) -> String {
    lab.sh(&format!("sed -i '{edit}' $LAB_DIR/{node}.toml"));
    String::from_utf8(lab.try_holdfast("reload", node, &[]).stdout).unwrap()
}

/// No other pool forwards, so the last release has no table for such connections until the rollback.
#[test]
fn keyless_pool_forwards_after_an_upgrade_and_connections_keep_their_mode() {
    let tables =
        with_mode(KEYLESS, "all", &[BACKEND], "# mode") + &relay(RELAYING, "all", &[BACKEND]);
    let settings = [SLOW_DETECTION, ("LAB_EXTRA", &tables)];
    let lab = Lab::up_with(&["--host", "--backend"]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    lab.start_with(&[&settings[..], &[("LAB_HOLDFAST", &build("last-release"))]].concat());
    lab.settle();

    let mut connections = vec![open(&lab, KEYLESS)];
    assert_approved(&check(&lab, "a", &[]));
    restart_without_warnings(&lab, &["b", "a"], &settings);
    lab.settle();
    connections.extend([open(&lab, KEYLESS), open(&lab, RELAYING)]);
    assert_modes(&lab, &connections, &["relayed", "forwarded", "relayed"]);

    for edit in ["s/^# mode/forward = false # mode/", "s/^forward = false # mode/# mode/"] {
        assert!(reload(&lab, "a", edit).contains("waiting for b"));
        assert!(reload(&lab, "b", edit).contains("now apply"));
        connections.push(open(&lab, KEYLESS));
    }
    assert_modes(&lab, &connections, &["relayed", "forwarded", "relayed", "relayed", "forwarded"]);

    roll_back(&lab, &["a", "b"], &settings);
    lab.settle();
    connections.push(open(&lab, KEYLESS));
    connections.iter().for_each(|connection| connection.echo("after the rollback"));
    lab.fail_over_from(lab.primary());
    connections.iter().for_each(|connection| connection.echo("after a takeover"));
}

#[test]
fn upgraded_node_with_another_file_follows_the_old_primary() {
    let tables = with_mode(KEYLESS, "all", &[BACKEND], "");
    let settings = [SLOW_DETECTION, ("LAB_EXTRA", &tables)];
    let lab = Lab::up_with(&["--host", "--backend"]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    lab.start_with(&[&settings[..], &[("LAB_HOLDFAST", &build("last-release"))]].concat());
    lab.settle();
    let mut connections = vec![open(&lab, KEYLESS)];

    let edited = tables.clone() + &relay(RELAYING, "all", &[BACKEND]);
    lab.terminate("b");
    lab.start_node("b", &[SLOW_DETECTION, ("LAB_EXTRA", &edited), ("LAB_NO_WAIT", "1")]);
    wait_for("node b to take over", 60, || {
        lab.try_holdfast("switchover", "a", &["--wait"]).status.success()
    });

    connections.push(open(&lab, KEYLESS));
    assert_modes(&lab, &connections, &["relayed", "forwarded"]);
}

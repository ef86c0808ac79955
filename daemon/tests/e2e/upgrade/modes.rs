//! A pool without a `forward` key, which the last release relays and this one forwards.

use std::io::Write as _;

use harness::{Backend, Lab, items, text, wait_for};

use super::check::assert_refused;
use super::{
    Relayed, SLOW_DETECTION, assert_approved, build, check, restart_without_warnings, roll_back,
};
use crate::relay::{relay, with_mode};
use crate::unit::restart_like_systemd;

const BACKEND: &str = "10.77.0.20:9000";
const KEYLESS: u16 = 8080;
const RELAYING: u16 = 8081;

fn start_last_release(settings: &[(&str, &str)]) -> (Lab, Backend) {
    let lab = Lab::up_with(&["--host", "--backend"]);
    let backend = Backend::echo(&lab, "backend", 9000);
    lab.start_with(&[settings, &[("LAB_HOLDFAST", &build("last-release"))]].concat());
    lab.settle();
    (lab, backend)
}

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
    let (lab, _backend) = start_last_release(&settings);

    let mut connections = vec![open(&lab, KEYLESS)];
    let verdict = check(&lab, "a", &[]);
    assert_approved(&verdict);
    let changes = items(&verdict["changes"]);
    assert!(changes.len() == 1 && text(&changes[0]).starts_with("pool 8080 will"), "{verdict}");

    restart_without_warnings(&lab, &["b", "a"], &settings);
    lab.settle();
    assert!(items(&check(&lab, "a", &[])["changes"]).is_empty());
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
    let (lab, _backend) = start_last_release(&settings);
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

#[test]
fn late_bound_connections_prevent_a_rollback_until_they_end() {
    let tables = with_mode(KEYLESS, "all", &[BACKEND], "# mode")
        .replace("[[cluster.pool]]", "proxy_from = '10.77.0.10'\n[[cluster.pool]]");
    let old = build("last-release");
    let settings = [SLOW_DETECTION, ("LAB_EXTRA", &tables), ("LAB_HOLDFAST", &old)];
    let lab = Lab::up_with(&["--host", "--backend"]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    lab.start_with(&settings[..2]);
    lab.settle();

    let open_as_proxy = || {
        let connection = Relayed::open(&lab, KEYLESS, &[]);
        (&connection.client).write_all(b"PROXY TCP4 203.0.113.9 192.0.2.1 4000 443\r\n").unwrap();
        connection.echo("hello");
        connection
    };
    let mut connections = vec![open_as_proxy()];
    assert_modes(&lab, &connections, &["late-bound"]);
    assert_eq!(lab.rows("conns", "a")[0]["client"], "203.0.113.9:4000");
    assert_refused(&check(&lab, "a", &[&old]), "set forward = false");

    // An operator ignores the obstacle.
    restart_like_systemd(&lab, "b", &settings);
    assert_refused(&check(&lab, "a", &["--peer"]), "late-bound");
    assert!(!lab.try_holdfast("switchover", "a", &["--wait"]).status.success());
    assert!(lab.log("b").contains("invalid PROXY header version in snapshot"));
    assert_eq!(lab.primary(), "a");
    connections.push(open_as_proxy());
    assert_modes(&lab, &connections, &["late-bound"; 2]);

    // The remedy is no change for node b, so it also works in this state.
    assert!(reload(&lab, "a", "s/^# mode/forward = false/").contains("now apply"));
    connections = vec![open_as_proxy()];
    assert_modes(&lab, &connections, &["relayed"]);
    wait_for("the obstacle to disappear", 60, || check(&lab, "a", &[&old])["way"] == "snapshot");
    lab.holdfast("switchover", "a", &["--wait"]);
    connections[0].echo("after the rollback");
}

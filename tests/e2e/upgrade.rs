//! Rolling upgrades to another release, which must not affect kernel clients.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use crate::groups::{assert_all_groups_respond, groups_at, wait_for_roles};
use crate::relay::relay;
use crate::replay::{TIMEOUT, accept, expect};
use crate::switchover::{in_sync, run_command};
use crate::takeover::{paired, role_of, serving, survives, survives_in};
use harness::{Lab, VIP, elapse, holdfast_path, wait_for};

/// The builds of earlier releases. Only `scripts/test --all` provides the oldest.
pub const RELEASES: [&str; 2] = ["oldest-release", "last-release"];

/// Returns the path of an alternative build, which `scripts/test` puts next to the binary under test.
pub fn build(suffix: &str) -> String {
    let path = format!("{}-{suffix}", holdfast_path());
    assert!(Path::new(&path).exists(), "{path} not found: run scripts/test --all to build it");
    path
}

/// Returns the upgrade method from the release on node a to `target`, which is a binary or `--peer`.
fn upgrade_method(lab: &Lab, target: &str) -> String {
    let result = lab.holdfast("upgrade-check", "a", &[target, "--json"]);
    let result: Value =
        serde_json::from_str(&result).expect("the upgrade-check output is not valid JSON");
    result["way"].as_str().expect("the upgrade-check output has no upgrade method").into()
}

/// Drains a node and restarts it with the build under test, or with the build specified in `environment`.
fn restart(lab: &Lab, node: &str, environment: &[(&str, &str)]) {
    run_command(lab, node, "drain");
    lab.run(&["kill", node]);
    lab.start_node(node, environment);
}

/// Upgrades both nodes to the build under test, by the method that `upgrade-check` reports.
pub fn upgrade(lab: &Lab, environment: &[(&str, &str)]) {
    match upgrade_method(lab, &holdfast_path()).as_str() {
        "log" => upgrade_by_log(lab, environment),
        "snapshot" => upgrade_by_snapshots(lab, environment),
        other => panic!("the upgrade would end all connections: upgrade-check reports {other:?}"),
    }
}

/// Upgrades node b, then node a. In between, each release follows the other release's log.
fn upgrade_by_log(lab: &Lab, environment: &[(&str, &str)]) {
    restart(lab, "b", environment);
    wait_for("the upgraded node to be in sync", 20, || paired(lab, "a"));
    assert_eq!(upgrade_method(lab, "--peer"), "log");
    lab.await_traffic();
    run_command(lab, "a", "switchover");
    wait_for("the old node to be in sync", 20, || paired(lab, "b"));
    lab.await_traffic();
    restart(lab, "a", environment);
}

/// Upgrades b, transfers the state to it in snapshots, then upgrades a.
fn upgrade_by_snapshots(lab: &Lab, environment: &[(&str, &str)]) {
    restart(lab, "b", environment);
    wait_for("node b to detect node a", 10, || role_of(lab, "b") == "spare");
    assert_eq!(upgrade_method(lab, "--peer"), "snapshot");
    wait_for("node a to detect node b and switch over", 10, || {
        lab.try_holdfast("switchover", "a", &["--wait"]).status.success()
    });
    assert!(serving(lab, "b"));
    lab.run(&["kill", "a"]);
    lab.start_node("a", environment);
}

/// A relayed connection and its backends, which must all receive the client's bytes.
struct Relayed {
    client: TcpStream,
    backends: Vec<TcpStream>,
}

impl Relayed {
    fn open(lab: &Lab, port: u16, listeners: &[TcpListener]) -> Relayed {
        let client = lab.as_client(|| TcpStream::connect((VIP, port)).unwrap());
        let backends: Vec<_> = listeners.iter().map(accept).collect();
        backends.iter().chain([&client]).for_each(|end| end.set_read_timeout(TIMEOUT).unwrap());
        Relayed { client, backends }
    }

    fn echo(&self, text: &str) {
        (&self.client).write_all(text.as_bytes()).unwrap();
        for mut backend in &self.backends {
            expect(backend, text.as_bytes());
            backend.write_all(text.as_bytes()).unwrap();
        }
        expect(&self.client, text.as_bytes());
    }
}

#[test]
fn plain_tls_and_standby_connections_survive_an_upgrade() {
    const BACKENDS: [&str; 5] = [
        "10.77.0.10:9000",
        "10.77.0.10:9001",
        "10.77.0.10:9002",
        "10.77.0.10:9003",
        "10.77.0.10:9004",
    ];
    // `standby_release` is omitted, so each release applies its own default.
    let standby = |port, backends| {
        relay(port, "swmu", backends)
            .replace("[[cluster.pool]]\n", "[[cluster.pool]]\nstandby = true\n")
    };
    let tables = relay(8080, "swmu", &BACKENDS[..1])
        + &standby(8081, &BACKENDS[1..3])
        + &standby(8082, &BACKENDS[3..]);
    // The last release is built without optimization, so it needs a long detection timeout.
    let settings = [("LAB_EXTRA", tables.as_str()), ("LAB_DETECTION_MS", "1000")];
    let lab = Lab::up_with(&["--tls"]).with_binary(&build("last-release"));
    let listeners = BACKENDS.map(|address| lab.as_client(|| TcpListener::bind(address).unwrap()));
    listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
    lab.run_with(&settings, &["start"]);
    let stale_marks = |node: &str| {
        let pools: Value =
            serde_json::from_str(&lab.holdfast("backends", node, &["--json"])).unwrap();
        [1, 2].map(|pool| [0, 1].map(|index| pools[pool]["backends"][index]["stale"].is_string()))
    };

    let mut openssl = lab.client("timeout");
    openssl.args(["90", "openssl", "s_client", "-brief", &format!("{VIP}:7007")]);
    let mut openssl = openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut tls_input = openssl.stdin.take().unwrap();
    let mut tls_lines = BufReader::new(openssl.stdout.take().unwrap()).lines();
    let plain = Relayed::open(&lab, 8080, &listeners[..1]);
    let mut protected = Relayed::open(&lab, 8081, &listeners[1..3]);
    let mut degraded = Relayed::open(&lab, 8082, &listeners[3..]);
    degraded.echo("to both backends");
    degraded.backends.remove(0);
    let marks = [[false, false], [true, false]];
    let mut verify = |primary: &str, text: &str| {
        [&plain, &protected, &degraded].iter().for_each(|connection| connection.echo(text));
        writeln!(tls_input, "{text}").unwrap();
        assert_eq!(tls_lines.next().expect("the TLS session ended").unwrap(), text);
        wait_for("only the lost backend to be stale", 10, || stale_marks(primary) == marks);
    };
    verify("a", "before the upgrade");
    upgrade(&lab, &settings);
    wait_for("the upgraded pair to be in sync", 20, || paired(&lab, "b"));
    // Check this before any traffic, which could mark the backend again.
    wait_for("the stale mark to be transferred", 10, || stale_marks("b") == marks);
    verify("b", "after the upgrade");
    lab.run(&["kill", "b"]);
    verify("a", "after a takeover");

    protected.backends.remove(0);
    protected.echo("from the standby");
    drop(tls_input);
    openssl.wait().unwrap();
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn connections_survive_an_upgrade_from_each_release() {
    for release in RELEASES {
        let lab = Lab::up().with_binary(&build(release));
        let lab = survives_in(lab, &[], |lab| upgrade(lab, &[]), |lab| paired(lab, "b"));
        migrate_to_two_groups(lab.with_binary(&holdfast_path()));
    }
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn two_groups_survive_an_upgrade_from_each_release() {
    for release in RELEASES {
        let lab =
            Lab::up_with(&["--groups", "2", "--group-by", "hash"]).with_binary(&build(release));
        survives_in(lab, &[], |lab| upgrade(lab, &[]), |lab| paired(lab, "b"));
    }
}

/// Changes both configurations to two groups and restarts both nodes, which closes all connections. Node b must be the
/// primary initially.
fn migrate_to_two_groups(lab: Lab) {
    let lab = lab.set("LAB_HOME_AFTER_S", "1").set("LAB_LONE_START_MS", "5000");
    lab.run(&["up", "--groups", "2", "--group-by", "hash"]);
    lab.run(&["kill", "a"]);
    lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", "a"]);
    // The second group of node a has no peer. Wait until after it would normally have started alone.
    elapse(6_000);
    assert_all_groups_respond(&lab, 7);
    let status = lab.status();
    assert_eq!((&status["a"]["role"], &status["b"]["role"]), (&"spare".into(), &"primary".into()));
    assert_eq!(groups_at(&status, "a").len(), 2);
    for group in groups_at(&status, "a") {
        assert!(group["role"] != "primary" && group["connections"] == 0, "{group}");
    }
    lab.run(&["kill", "b"]);
    lab.run(&["start", "b"]);
    wait_for_roles(&lab, "a:b b:a");
    assert_all_groups_respond(&lab, 7);
}

/// Upgrades to a release whose log version is unknown to this one.
#[test]
#[ignore = "slow: run with scripts/test --all"]
fn connections_survive_an_upgrade_to_a_new_log_version() {
    let other = build("other-log");
    survives(
        &[],
        |lab| upgrade_by_snapshots(lab, &[("LAB_HOLDFAST", &other)]),
        |lab| serving(lab, "b") && in_sync(lab),
    );
}

//! Upgrades from the last release and rollbacks to it, which must not affect kernel clients.
//!
//! Only the suite `upgrades` provides the other builds to ignored tests, so their paths must contain `upgrade`.

mod check;
mod modes;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use crate::client_address::site::Site;
use crate::client_address::{
    FORWARDED, RELAYED, RETURN_ROUTE, connect_all, services, survive, transparent,
};
use crate::groups::{assert_all_groups_respond, groups_at, wait_for_roles};
use crate::relay::{forward, relay};
use crate::replay::{TIMEOUT, accept, expect};
use crate::switchover::in_sync;
use crate::takeover::{paired, serving, survives, survives_in};
use crate::unit::restart_like_systemd;
use harness::{Backend, Fault, Lab, Service, VIP, elapse, holdfast_path, wait_for};

/// The last release may be built without optimization, and a stall would cause warnings.
pub const SLOW_DETECTION: (&str, &str) = ("LAB_DETECTION_MS", "1000");

/// Returns the path of an alternative build, which `scripts/test` puts next to the binary under test.
pub fn build(suffix: &str) -> String {
    let path = format!("{}-{suffix}", holdfast_path());
    assert!(
        Path::new(&path).exists(),
        "{path} not found: run scripts/test --all upgrades to build it"
    );
    path
}

/// Runs `upgrade-check` on a node, and returns its JSON output.
pub fn check(lab: &Lab, node: &str, arguments: &[&str]) -> Value {
    let output = lab.try_holdfast("upgrade-check", node, &[arguments, &["--json"]].concat());
    let verdict: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(output.status.code(), Some((verdict["way"] == "none").into()), "{verdict}");
    verdict
}

#[track_caller]
pub fn assert_approved(verdict: &Value) {
    assert!(verdict["way"] == "log" || verdict["way"] == "snapshot", "{verdict}");
}

/// Upgrades a pair whose primary is node a to the build under test. Node b is the primary afterward.
pub fn upgrade(lab: &Lab, settings: &[(&str, &str)]) {
    assert_approved(&check(lab, "a", &[]));
    restart_like_systemd(lab, "b", settings);
    ["a", "b"].iter().for_each(|node| assert_approved(&check(lab, node, &["--peer"])));
    restart_like_systemd(lab, "a", settings);
}

/// Restarts the processes in `order` with the last release.
pub fn roll_back(lab: &Lab, order: &[&str], settings: &[(&str, &str)]) {
    let old = build("last-release");
    assert_approved(&check(lab, lab.primary(), &[&old]));
    for node in order {
        restart_like_systemd(lab, node, &[settings, &[("LAB_HOLDFAST", &old)]].concat());
    }
    wait_for("all nodes to be in sync", 60, || lab.nodes().all(|node| lab.node(node).in_sync));
}

/// Restarts the processes in `order`, and asserts that the build under test logs no misleading warning or error.
pub fn restart_without_warnings(lab: &Lab, order: &[&str], settings: &[(&str, &str)]) {
    let binary =
        |node| std::fs::read_link(format!("/proc/{}/exe", lab.pid(node).unwrap())).unwrap();
    let is_upgrade = binary("a") != std::fs::canonicalize(holdfast_path()).unwrap();
    let starts: Vec<_> = order.iter().map(|node| lab.log(node).len()).collect();
    let mut logs = String::new();
    for (node, start) in order.iter().zip(starts) {
        let log = restart_like_systemd(lab, node, settings);
        logs += if is_upgrade { "" } else { &log[start..] };
    }
    wait_for("all nodes to be in sync", 60, || lab.nodes().all(|node| lab.node(node).in_sync));
    logs.extend(order.iter().map(|node| lab.log(node)));
    assert!(logs.contains(" INFO "), "unexpected log format: {logs}");
    let is_accurate = |line: &str| line.contains("backend_stale") || line.contains("\"stalled\"");
    let is_warning = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
    let warnings: Vec<_> =
        logs.lines().filter(is_warning).filter(|line| !is_accurate(line)).collect();
    assert!(warnings.is_empty(), "{order:?}: {warnings:#?}");
}

#[test]
fn pair_in_host_mode_upgrades_and_rolls_back() {
    upgrade_and_roll_back(&["--host"], &["w", "b", "a"]);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn pair_of_appliances_upgrades_and_rolls_back() {
    upgrade_and_roll_back(&[], &["w", "b", "a"]);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn three_nodes_upgrade_and_roll_back() {
    upgrade_and_roll_back(&["--host", "--nodes", "3"], &["c", "b", "a"]);
}

/// Follows the manual's procedures with forwarded, relayed, TLS and transparent connections, of which each release
/// opens some. A takeover after each procedure shows that the new backup has them too.
fn upgrade_and_roll_back(options: &[&str], order: &[&str]) {
    const PLAIN_RELAYED: u16 = 1002;
    const PLAIN_FORWARDED: u16 = 1003;
    const TLS: u16 = 1004;
    const KEYLESS: u16 = 1005;
    let tables = transparent()
        + &services(PLAIN_RELAYED, ":9001", "", "")
        + &services(PLAIN_FORWARDED, ":9001", "", "forward = true")
        + &services(TLS, ":9001", Service::TLS, "").replace("forward = false\n", "")
        + &services(KEYLESS, ":9001", "", "").replace("forward = false\n", "");

    let lab = Lab::up_with(&[&["--backend", "--tls"], options].concat());
    let tables = tables.replace("$LAB_DIR/", lab.file("").to_str().unwrap());
    let gateway = if options.contains(&"--host") { "" } else { "'10.77.0.10', 'fd77::10'" };
    let settings = [SLOW_DETECTION, ("LAB_EXTRA", &tables), ("LAB_GATEWAY", gateway)];

    let site = Site::new(lab).follow_guide(RETURN_ROUTE);
    let lab = &site.lab;
    // The guide exempts the health checks of only two nodes from the return route.
    lab.sh_on("backend", "for c in 10.77.0.3 fd77::3; do ip route add throw $c table 100; done");
    lab.start_with(&[&settings[..], &[("LAB_HOLDFAST", &build("last-release"))]].concat());
    lab.settle();
    lab.await_backends("");

    let tunnel = format!("socat TCP-LISTEN:{TLS},fork OPENSSL:{VIP}:{TLS},verify=0");
    let _tunnel = Backend::start(lab, "tunnel", "client", TLS, &tunnel);
    let connect = || {
        let mut connections = connect_all(&site, &[RELAYED, FORWARDED]);
        for (address, port) in
            [(VIP, PLAIN_RELAYED), (VIP, PLAIN_FORWARDED), (VIP, KEYLESS), ("127.0.0.1", TLS)]
        {
            connections.push(site.connect("client", address, port, VIP));
        }
        connections
    };
    let take_over = |primary| {
        Fault::Kill(primary).inject(lab);
        Fault::Kill(primary).await_handled(lab);
    };

    let mut connections = connect();
    for node in lab.nodes() {
        assert_eq!(check(lab, node, &[])["way"], "snapshot");
    }
    survive(&connections, || restart_without_warnings(lab, order, &settings));
    lab.settle();
    let primary = lab.primary();
    survive(&connections, || take_over(primary));
    lab.start_node(primary, &settings);
    lab.settle();
    lab.await_backends("");

    connections.extend(connect());
    survive(&connections, || roll_back(lab, order, &settings));
    lab.settle();
    survive(&connections, || take_over(lab.primary()));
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
#[ignore = "slow: run with scripts/test --all"]
fn plain_tls_and_standby_connections_survive_an_upgrade() {
    keep_plain_tls_and_standby_connections(|lab, settings| {
        assert_approved(&check(lab, "a", &[]));
        restart_without_warnings(lab, &["w", "b", "a"], settings);
    });
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn plain_tls_and_standby_connections_survive_an_approved_rollback() {
    keep_plain_tls_and_standby_connections(|lab, settings| {
        restart_without_warnings(lab, &["w", "a", "b"], settings);
        lab.settle();
        roll_back(lab, &["w", "b", "a"], settings);
        lab.settle();
    });
}

/// Opens connections on the last release, and verifies them after `restart`, which must make node b the primary.
fn keep_plain_tls_and_standby_connections(restart: impl Fn(&Lab, &[(&str, &str)])) {
    const BACKENDS: [&str; 6] = [
        "10.77.0.10:9000",
        "10.77.0.10:9001",
        "10.77.0.10:9002",
        "10.77.0.10:9003",
        "10.77.0.10:9004",
        "10.77.0.10:9005",
    ];
    let standby = |port, backends| {
        relay(port, "swmu", backends)
            .replace("[[cluster.pool]]\n", "[[cluster.pool]]\nstandby = true\n")
    };
    let tables = relay(8080, "swmu", &BACKENDS[..1])
        + &standby(8081, &BACKENDS[1..3])
        + &standby(8082, &BACKENDS[3..5])
        + &forward(8083, "swmu", &BACKENDS[5..]);
    let settings = [("LAB_EXTRA", tables.as_str()), SLOW_DETECTION];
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
    let mut degraded = Relayed::open(&lab, 8082, &listeners[3..5]);
    let forwarded = Relayed::open(&lab, 8083, &listeners[5..]);
    degraded.echo("to both backends");
    degraded.backends.remove(0);
    let marks = [[false, false], [true, false]];
    let mut verify = |primary: &str, text: &str| {
        for connection in [&plain, &protected, &degraded, &forwarded] {
            connection.echo(text);
        }
        writeln!(tls_input, "{text}").unwrap();
        assert_eq!(tls_lines.next().expect("the TLS session ended").unwrap(), text);
        wait_for("only the lost backend to be stale", 10, || stale_marks(primary) == marks);
    };
    verify("a", "before the upgrade");
    restart(&lab, &settings);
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
fn loaded_pair_upgrades_and_migrates_to_two_groups() {
    let lab = Lab::up().with_binary(&build("last-release"));
    let lab = survives_in(lab, &[], |lab| upgrade(lab, &[]), |lab| paired(lab, "b"));
    migrate_to_two_groups(lab.with_binary(&holdfast_path()));
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn loaded_pair_with_two_groups_upgrades() {
    let lab = Lab::up_with(&["--groups", "2", "--group-by", "hash"]);
    let lab = lab.with_binary(&build("last-release"));
    survives_in(lab, &[], |lab| upgrade(lab, &[]), |lab| paired(lab, "b"));
}

/// Opens enough connections to the echo service to use every group, and returns a function that verifies them.
fn echo_connections(lab: &Lab) -> impl Fn() + use<> {
    let connections: Vec<_> = (0..16).map(|_| Relayed::open(lab, 7, &[])).collect();
    let verify = move || connections.iter().for_each(|connection| connection.echo("hello"));
    verify();
    verify
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn nodes_can_be_upgraded_in_any_order() {
    for (options, order) in [
        ("--nodes 2", "a b"),
        ("--nodes 2", "b a"),
        ("--register raft", "w a b"),
        ("--groups 2 --group-by hash", "a b"),
        ("--groups 2 --group-by hash --register raft", "b a w"),
        ("--nodes 3", "a b c"),
        ("--nodes 3", "b a c"),
        ("--nodes 3 --groups 3 --group-by hash --copies 2", "a b c"),
    ] {
        eprintln!("{options}: {order}");
        let [options, order] = [options, order].map(|words| words.split(' ').collect::<Vec<_>>());
        let lab = Lab::up_with(&options);
        lab.start_with(&[SLOW_DETECTION, ("LAB_HOLDFAST", &build("last-release"))]);
        let verify = echo_connections(&lab);
        assert_approved(&check(&lab, "a", &[]));
        restart_without_warnings(&lab, &order, &[SLOW_DETECTION]);
        verify();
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
        |lab| {
            assert_eq!(check(lab, "a", &[&other])["way"], "snapshot");
            upgrade(lab, &[("LAB_HOLDFAST", &other)]);
        },
        |lab| serving(lab, "b") && in_sync(lab),
    );
}

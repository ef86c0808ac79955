//! Relays to kernel backends: neither clients nor backends lose a connection when the primary crashes, wherever the
//! backends are located.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;

use crate::switchover::run_command;
use crate::takeover::{ECHO_CONNECTIONS, echo_clients, paired};
use crate::trio::{all_but, wait_until_in_sync};
use harness::{Lab, Scenario, VIP, count, wait_for};

/// A backend in the client's namespace, on an otherwise unused port.
const BACKEND: &str = "10.77.0.10:9000";
/// An address on which nothing listens.
const DOWN: &str = "10.77.0.10:9001";

/// Returns the configuration that relays `port` of the VIP to `addresses`.
pub fn relay(port: u16, rule: &str, addresses: &[&str]) -> String {
    with_mode(port, rule, addresses, "forward = false")
}

/// Like [`relay`], but the pool forwards.
pub fn forward(port: u16, rule: &str, addresses: &[&str]) -> String {
    with_mode(port, rule, addresses, "forward = true")
}

/// Like [`relay`], but the line `mode` selects the pool's mode.
pub fn with_mode(port: u16, rule: &str, addresses: &[&str], mode: &str) -> String {
    let backend = |(index, address): (usize, &&str)| {
        format!("[[cluster.pool.backend]]\nname = \"server-{index}\"\naddress = \"{address}\"\n")
    };
    let backends: String = addresses.iter().enumerate().map(backend).collect();
    format!(
        "[[cluster.service]]\nname = \"relay-{port}\"\nkind = \"relay\"\ncommit = \"{rule}\"\n\
         port = {port}\npool = \"{port}\"\n[[cluster.pool]]\nname = \"{port}\"\n{mode}\n{backends}"
    )
}

/// The counters of a test backend.
#[derive(Default)]
pub struct BackendStats {
    pub connections: AtomicU32,
    pub failures: AtomicU32,
}

/// Echoes all data until the peer closes the connection.
fn echo(mut stream: TcpStream) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match stream.read(&mut buffer)? {
            0 => return stream.shutdown(Shutdown::Write),
            len => stream.write_all(&buffer[..len])?,
        }
    }
}

pub fn serve(lab: &Lab, address: &str) -> Arc<BackendStats> {
    let listener =
        lab.as_client(|| TcpListener::bind(address).expect("cannot bind the listening socket"));
    let stats = Arc::new(BackendStats::default());
    let counts = Arc::clone(&stats);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            counts.connections.fetch_add(1, Ordering::Relaxed);
            let counts = Arc::clone(&counts);
            std::thread::spawn(move || {
                counts.failures.fetch_add(echo(stream).is_err().into(), Ordering::Relaxed);
            });
        }
    });
    stats
}

/// Starts the nodes with the given relays (port and backends), starts the clients, runs `inject_fault`, and asserts
/// that no connection fails.
fn survives(lab: Lab, rule: &str, relays: &[(u16, &[&str])], inject_fault: impl Fn(&Lab)) -> Lab {
    let tables = relays.iter().map(|(port, backends)| relay(*port, rule, backends));
    let lab = lab.set("LAB_EXTRA", tables.collect::<String>());
    let up = relays.iter().filter_map(|(_, backends)| backends.last());
    let backends: Vec<_> = up.map(|address| serve(&lab, address)).collect();
    lab.run(&["start"]);
    let clients: Vec<_> =
        relays.iter().flat_map(|(port, _)| echo_clients(&lab, &format!("{VIP}:{port}"))).collect();
    let scenario = Scenario::new(&lab, &clients);
    scenario.disturb(inject_fault, |_| true);
    scenario.verify();
    for stats in backends {
        let opened = stats.connections.load(Ordering::Relaxed);
        assert_eq!(opened, ECHO_CONNECTIONS, "no backend connection should have been reopened");
        assert_eq!(stats.failures.load(Ordering::Relaxed), 0);
    }
    lab
}

/// Kills each node in turn.
fn kill_both_in_turn(lab: &Lab) {
    lab.fail_over_from("a");
    lab.await_traffic();
    lab.run(&["start", "a"]);
    wait_for("the pair to be in sync", 30, || paired(lab, "b"));
    lab.fail_over_from("b");
}

#[test]
fn neither_client_nor_backend_loses_a_connection() {
    let weight_of_down = |lab: &Lab| {
        let pools: Value =
            serde_json::from_str(&lab.holdfast("backends", "a", &["--json"])).unwrap();
        count(&pools[0]["backends"][0]["weight"])
    };
    let lab = survives(Lab::up(), "swmu", &[(5432, &[DOWN, BACKEND])], |lab| {
        lab.holdfast("backends", "a", &["drain", "5432/server-0"]);
        kill_both_in_turn(lab);
        assert_eq!(
            weight_of_down(lab),
            0,
            "the drain command should outlive the node that received it"
        );
        lab.holdfast("backends", "a", &["undrain", "5432/server-0"]);
        assert_eq!(weight_of_down(lab), 1);
        let selected = ["--json", "service", "relay-5432", "state", "established"];
        let rows: Vec<Value> =
            serde_json::from_str(&lab.holdfast("conns", "a", &selected)).unwrap();
        let relayed = rows.iter().filter(|row| row["backend"]["name"] == "server-1").count();
        assert!(
            relayed >= 70 && rows.len() <= 72,
            "expected one row for both legs of each connection: {rows:?}"
        );
    });
    // These counters were transferred from node a to node b and back.
    let pools: Value = serde_json::from_str(&lab.holdfast("backends", "a", &["--json"])).unwrap();
    let [down, up] = [0, 1].map(|index| &pools[0]["backends"][index]);
    assert_eq!((count(&up["opened"]), count(&up["failed"])), (72, 0), "{pools}");
    assert!(count(&down["failed"]) > 0 && down["failed"] == down["opened"], "{pools}");
    assert!(count(&up["bytes_to"]) > 8_000_000, "{pools}");
}

/// IPv4 clients connect to backends that use IPv6 or are behind a router. The service moves by a switchover, and moves
/// back by a takeover.
#[test]
#[ignore = "slow: run with scripts/test --all"]
fn backends_may_use_ipv6_or_be_behind_the_gateway() {
    let lab = Lab::up().set("LAB_GATEWAY", r#""10.77.0.10", "fd77::10""#);
    let add = ["exec", "client", "ip", "address", "add", "dev", "lan"];
    lab.run(&[&add[..], &["10.81.0.1/32"]].concat());
    lab.run(&[&add[..], &["fd81::1/128", "nodad"]].concat());
    let relays: [(u16, &[&str]); 3] =
        [(5001, &["[fd77::10]:9000"]), (5002, &["10.81.0.1:9000"]), (5003, &["[fd81::1]:9000"])];
    survives(lab, "swmu", &relays, |lab| {
        run_command(lab, "a", "switchover");
        wait_for("the pair to be in sync", 30, || paired(lab, "b"));
        lab.fail_over_from("b");
    });
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn relays_survive_takeovers_with_flood_ingress() {
    let lab = Lab::up_with(&["--ingress", "flood"]);
    survives(lab, "swmu", &[(5432, &[BACKEND])], kill_both_in_turn);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn relays_survive_with_two_backups_under_both_commit_rules() {
    for rule in ["swmu", "quorum"] {
        let lab = Lab::up_with(&["--nodes", "3"]);
        survives(lab, rule, &[(5432, &[BACKEND])], |lab| {
            for _ in 0..2 {
                let primary = lab.primary();
                lab.run(&["kill", primary]);
                wait_until_in_sync(lab, &all_but(primary));
                lab.run(&["start", primary]);
                wait_until_in_sync(lab, &["a", "b", "c"]);
            }
        });
    }
}

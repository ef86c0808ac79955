//! Servers of the kernel's behind the VIP: neither they nor their clients lose a connection when the
//! primary dies, wherever they are.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;

use crate::lab::{Client, Lab, RATE, VIP, count, let_flow, wait_for};
use crate::switchover::order;
use crate::takeover::{paired, serving};
use crate::trio::{all_but, until_in_sync};

/// A server beside the clients, at a port where nobody else listens.
const SERVER: &str = "10.77.0.10:9000";
/// Nobody listens there.
const DOWN: &str = "10.77.0.10:9001";
/// Connections of [`clients`].
const CONNECTIONS: u32 = 1 + 20 + 1 + 50;

/// What a node's file needs to relay this port of the VIP to these servers.
pub fn relay(port: u16, rule: &str, servers: &[&str]) -> String {
    let backend = |(index, server): (usize, &&str)| {
        format!("[[cluster.pool.backend]]\nname = \"server-{index}\"\naddress = \"{server}\"\n")
    };
    let backends: String = servers.iter().enumerate().map(backend).collect();
    format!(
        "[[cluster.service]]\nname = \"relay-{port}\"\nkind = \"relay\"\ncommit = \"{rule}\"\n\
         port = {port}\npool = \"{port}\"\n[[cluster.pool]]\nname = \"{port}\"\n{backends}"
    )
}

/// What an ordinary server saw.
#[derive(Default)]
pub struct Seen {
    pub connections: AtomicU32,
    pub failures: AtomicU32,
}

/// Sends back what it gets, until the peer closes.
fn echo(mut stream: TcpStream) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match stream.read(&mut buffer)? {
            0 => return stream.shutdown(Shutdown::Write),
            len => stream.write_all(&buffer[..len])?,
        }
    }
}

pub fn serve(lab: &Lab, address: &str) -> Arc<Seen> {
    let listener = lab.as_client(|| TcpListener::bind(address).expect("a free port"));
    let seen = Arc::new(Seen::default());
    let counts = Arc::clone(&seen);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            counts.connections.fetch_add(1, Ordering::Relaxed);
            let counts = Arc::clone(&counts);
            std::thread::spawn(move || {
                counts.failures.fetch_add(echo(stream).is_err().into(), Ordering::Relaxed);
            });
        }
    });
    seen
}

/// One client of each kind at this port. They run until `stop` appears or their bytes are through.
fn clients(lab: &Lab, port: u16, stop: &str) -> [Client; 4] {
    let target = format!("{VIP}:{port}");
    let until = ["--duration", "60", "--until-file", stop];
    let probe =
        |command: &str, more: &[&str]| lab.probe(&[&[command, "--target", &target], more].concat());
    [
        probe("upload-echo", &[&["--bytes", "8000000"], &RATE[..]].concat()),
        probe("echo", &[&["-n", "20", "--size", "64", "--interval", "10"], &until[..]].concat()),
        probe("halfclose", &["--hold-until-file", stop]),
        probe("idle", &["-n", "50", "--until-file", stop]),
    ]
}

/// Starts the nodes with relays from these ports to these servers, and clients; makes the trouble, and
/// collects all verdicts.
fn survives(lab: Lab, rule: &str, relays: &[(u16, &[&str])], trouble: impl Fn(&Lab)) -> Lab {
    let tables = relays.iter().map(|(port, servers)| relay(*port, rule, servers));
    let lab = lab.set("LAB_EXTRA", tables.collect::<String>());
    let up = relays.iter().filter_map(|(_, servers)| servers.last());
    let servers: Vec<_> = up.map(|server| serve(&lab, server)).collect();
    lab.run(&["start"]);
    let stop = lab.scratch("stop");
    let stop_text = stop.to_str().expect("UTF-8");
    let clients: Vec<_> =
        relays.iter().flat_map(|(port, _)| clients(&lab, *port, stop_text)).collect();
    let_flow(1500);
    trouble(&lab);
    let_flow(1500);
    std::fs::write(&stop, "").expect("the stop file");
    for client in clients {
        client.must_succeed();
    }
    for seen in servers {
        let opened = seen.connections.load(Ordering::Relaxed);
        assert_eq!(opened, CONNECTIONS, "none was opened anew");
        assert_eq!(seen.failures.load(Ordering::Relaxed), 0);
    }
    lab
}

/// The death of each node in turn.
fn both_die(lab: &Lab) {
    lab.run(&["kill", "a"]);
    wait_for("node b to serve", 20, || serving(lab, "b"));
    let_flow(1500);
    lab.run(&["start", "a"]);
    wait_for("the pair to be in sync", 30, || paired(lab, "b"));
    lab.run(&["kill", "b"]);
    wait_for("node a to serve", 20, || serving(lab, "a"));
}

#[test]
fn neither_client_nor_server_loses_a_connection() {
    let weight_of_down = |lab: &Lab| {
        let pools: Value =
            serde_json::from_str(&lab.holdfast("backends", "a", &["--json"])).unwrap();
        count(&pools[0]["backends"][0]["weight"])
    };
    let lab = survives(Lab::up(), "swmu", &[(5432, &[DOWN, SERVER])], |lab| {
        lab.holdfast("backends", "a", &["drain", "5432/server-0"]);
        both_die(lab);
        assert_eq!(weight_of_down(lab), 0, "an order outlives the node that had it");
        lab.holdfast("backends", "a", &["undrain", "5432/server-0"]);
        assert_eq!(weight_of_down(lab), 1);
        let selected = ["--json", "service", "relay-5432", "state", "established"];
        let rows: Vec<Value> =
            serde_json::from_str(&lab.holdfast("conns", "a", &selected)).unwrap();
        let relayed = rows.iter().filter(|row| row["backend"]["name"] == "server-1").count();
        assert!(relayed >= 70 && rows.len() <= 72, "a row for both ends: {rows:?}");
    });
    // Node a has this from node b, which had it from node a.
    let pools: Value = serde_json::from_str(&lab.holdfast("backends", "a", &["--json"])).unwrap();
    let [down, up] = [0, 1].map(|index| &pools[0]["backends"][index]);
    assert_eq!((count(&up["opened"]), count(&up["failed"])), (72, 0), "{pools}");
    assert!(count(&down["failed"]) > 0 && down["failed"] == down["opened"], "{pools}");
    assert!(count(&up["bytes_to"]) > 8_000_000, "{pools}");
}

/// Clients come over IPv4, to servers over IPv6 and in networks behind a router. The service moves by
/// order, and back by a death.
#[test]
#[ignore = "long: scripts/test --all"]
fn servers_may_have_ipv6_and_be_behind_the_gateway() {
    let lab = Lab::up().set("LAB_GATEWAY", r#""10.77.0.10", "fd77::10""#);
    let add = ["exec", "client", "ip", "address", "add", "dev", "lan"];
    lab.run(&[&add[..], &["10.81.0.1/32"]].concat());
    lab.run(&[&add[..], &["fd81::1/128", "nodad"]].concat());
    let relays: [(u16, &[&str]); 3] =
        [(5001, &["[fd77::10]:9000"]), (5002, &["10.81.0.1:9000"]), (5003, &["[fd81::1]:9000"])];
    survives(lab, "swmu", &relays, |lab| {
        order(lab, "a", "switchover");
        wait_for("the pair to be in sync", 30, || paired(lab, "b"));
        lab.run(&["kill", "b"]);
        wait_for("node a to serve", 20, || serving(lab, "a"));
    });
}

#[test]
#[ignore = "long: scripts/test --all"]
fn servers_and_clients_may_be_heard_by_both_nodes() {
    let lab = Lab::up_with(&["--ingress", "flood"]);
    survives(lab, "swmu", &[(5432, &[SERVER])], both_die);
}

#[test]
#[ignore = "long: scripts/test --all"]
fn two_backups_keep_the_connections_whoever_must_confirm() {
    for rule in ["swmu", "quorum"] {
        let lab = Lab::up_with(&["--nodes", "3"]);
        survives(lab, rule, &[(5432, &[SERVER])], |lab| {
            for _ in 0..2 {
                let primary = lab.primary();
                lab.run(&["kill", &primary]);
                until_in_sync(lab, &all_but(&primary));
                lab.run(&["start", &primary]);
                until_in_sync(lab, &["a", "b", "c"]);
            }
        });
    }
}

//! Late binding between Linux endpoints, whose own counters show whether the translation is exact.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use harness::{Lab, count, wait_for};
use serde_json::Value;

use crate::backend_selection::client_hello;
use crate::fast_path::{Connection, listen, service};

const PATIENCE: Duration = Duration::from_secs(30);
const PROXY_HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.8 5000 443\r\n";
/// The host and the interface of the client and the backend.
const ENDPOINTS: [(&str, &str); 2] = [("client", "lan"), ("backend", "lan0")];
/// The bytes that a connection carries in each direction, in each phase.
const BULK: u64 = 2_000_000;

/// A kind of client that the node must accept before it connects to a backend.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Routed,
    Proxied,
    /// The backend also expects a PROXY header.
    Introduced,
    Cookie,
}

const KINDS: [Kind; 4] = [Kind::Routed, Kind::Proxied, Kind::Introduced, Kind::Cookie];

fn start(options: &[&str]) -> Lab {
    let proxy = "proxy_from = '10.77.0.10'";
    let services = [
        service(1000, "10.77.0.20").keys("route = [{ server_name = 'a.test', pool = 's1001' }]"),
        service(1001, "10.77.0.20").keys(proxy),
        service(1002, "10.77.0.20").keys(proxy).pool_keys("proxy_header = 'v1'"),
        service(1003, "[fd77::20]").keys("syn_cookies_above = 0"),
    ];
    let services = String::from_iter(services.map(|service| service.to_string()));
    Lab::up_with(&[&["--backend"], options].concat()).with_slow_detection().serving(services)
}

/// Opens a connection, and verifies the first bytes that its backend receives.
fn open(lab: &Lab, listener: &TcpListener, kind: Kind) -> Connection {
    let hello = client_hello("a.test");
    let proxied = [PROXY_HEADER, &hello].concat();
    let (address, sent, expected) = match kind {
        Kind::Routed => ("10.77.0.100:1000", &hello, &hello),
        Kind::Proxied => ("10.77.0.100:1001", &proxied, &hello),
        Kind::Introduced => ("10.77.0.100:1002", &proxied, &proxied),
        Kind::Cookie => ("[fd77::100]:1003", &hello, &hello),
    };

    let mut client = lab.as_client(|| TcpStream::connect(address).unwrap());
    client.write_all(sent).unwrap();
    let mut backend = listener.accept().unwrap().0;
    for end in [&client, &backend] {
        end.set_read_timeout(Some(PATIENCE)).unwrap();
        end.set_write_timeout(Some(PATIENCE)).unwrap();
    }

    let mut received = vec![0; expected.len()];
    backend.read_exact(&mut received).unwrap();
    assert_eq!(&received, expected, "{kind:?}");
    Connection { client, backend }
}

/// Opens a connection that must increment `counter`. It tries again if the machine was so slow that the node had to
/// acknowledge the client.
fn open_counted(lab: &Lab, listener: &TcpListener, kind: Kind, counter: &str) -> Connection {
    let counts = || [counter, "tcp_unbound_acknowledged"].map(|name| lab.counter(name));
    for _ in 0..5 {
        let before = counts();
        let connection = open(lab, listener, kind);
        wait_for(&format!("{counter} to count {kind:?}"), 10, || counts() != before);
        if counts()[0] > before[0] {
            return connection;
        }
    }
    panic!("the node always acknowledged the first bytes of {kind:?}");
}

/// Makes the endpoints verify checksums, and drop 1 % of the segments that they receive. Two in a hundred of their
/// own segments pass through a slow class, where the second one is overtaken.
fn impair(lab: &Lab) {
    for (host, interface) in ENDPOINTS {
        let script = format!(
            "ethtool -K {interface} tx off; ip link set {interface} gso_max_segs 1
            tc qdisc add dev {interface} root handle 1: htb
            tc class add dev {interface} parent 1: classid 1:1 htb rate 4mbit burst 1 cburst 1 quantum 1500
            nft 'table inet impair {{
                chain in {{ type filter hook input priority 0; meta l4proto tcp numgen random mod 100 0 drop; }}
                chain out {{
                    type filter hook output priority 0; meta l4proto tcp numgen inc mod 100 < 2 meta priority set 1:1
                }}
            }}'"
        );
        lab.sh_on(host, &script);
    }
}

/// Asserts that both endpoints have recovered by SACK, have recognized reports of duplicates, and have accepted the
/// translated headers.
fn assert_exact_translation(lab: &Lab) {
    let mut delayed = 0;
    for (host, interface) in ENDPOINTS {
        let line = format!("tc -s class show dev {interface} | awk '/Sent/ {{ print $4 }}'");
        delayed += lab.sh_on(host, &line).parse::<u64>().unwrap();
    }

    for (host, _) in ENDPOINTS {
        let counters: Value = serde_json::from_str(&lab.sh_on(host, "nstat -asjz")).unwrap();
        let counter = |name: &str| count(&counters["kernel"][name]);
        for name in ["TcpExtTCPSackRecovery", "TcpExtTCPDSACKRecv"] {
            assert!(counter(name) > 0, "{name} is 0 on the {host}");
        }
        for name in ["TcpExtTCPSACKDiscard", "TcpInCsumErrors"] {
            assert_eq!(counter(name), 0, "{name} on the {host}");
        }

        // A segment that was overtaken has an old timestamp.
        let outdated = counter("TcpExtPAWSEstab");
        assert!(outdated <= delayed, "{outdated} segments failed PAWS on the {host}");
    }
}

/// Transfers bulk data on all connections until `work` has ended, and then once more.
fn exchange_during(connections: &[Connection], work: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut is_last = false;
        while !is_last {
            is_last = work.is_finished();
            std::thread::scope(|scope| {
                for connection in connections {
                    scope.spawn(|| connection.exchange(BULK, BULK));
                }
            });
        }
    });
}

fn survive_loss_and_a_crash(lab: &Lab, has_fast_path: bool) {
    let listener = listen(lab);
    let connections = KINDS.map(|kind| open_counted(lab, &listener, kind, "tcp_late_bound"));
    let exchange_on = |node| {
        let offloaded = || lab.node(node).worker_counter("offloaded_bytes");
        for connection in &connections {
            let before = offloaded();
            connection.exchange(BULK, BULK);
            wait_for("the fast path to carry the connection", 20, || {
                !has_fast_path || offloaded() > before + BULK
            });
        }
    };
    exchange_on("a");

    impair(lab);
    exchange_on("a");
    assert_exact_translation(lab);

    lab.settle();
    exchange_during(&connections, || lab.fail_over_from("a"));
    exchange_on("b");
    assert_exact_translation(lab);
    connections.into_iter().for_each(Connection::close);
}

#[test]
fn bound_connections_survive_loss_and_a_crash_on_an_appliance() {
    survive_loss_and_a_crash(&start(&[]), false);
}

#[test]
fn bound_connections_survive_loss_and_a_crash_in_the_fast_path() {
    survive_loss_and_a_crash(&start(&["--host"]), true);
}

#[test]
fn backend_that_differs_is_relayed_and_counted() {
    let lab = start(&["--host"]);
    let listener = listen(&lab);
    let cases = [
        ("sysctl net.ipv4.tcp_timestamps=0", "tcp_unbound_options"),
        ("sysctl net.ipv4.tcp_timestamps=1; ip link set lan0 mtu 1400", "tcp_unbound_mss"),
    ];
    for (change, counter) in cases {
        lab.sh_on("backend", change);
        for kind in KINDS {
            open_counted(&lab, &listener, kind, counter).exchange(BULK, BULK);
        }
    }
    assert_eq!(lab.counter("tcp_late_bound"), 0);
}

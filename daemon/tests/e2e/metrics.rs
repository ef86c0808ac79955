//! The metrics that a monitoring system scrapes from a pair.

use std::net::TcpStream;

use harness::{ECHO, Lab, in_namespace, wait_for};

/// Returns the number of established connections in the metrics of `node`, or `None` if the node does not respond.
fn established(node: &str) -> Option<u64> {
    let mut curl = in_namespace(&format!("hf-{node}"), "curl");
    let curl = curl.args(["--silent", "--max-time", "5", "http://127.0.0.1:9464/metrics"]);
    let text = String::from_utf8(curl.output().expect("cannot run curl").stdout)
        .expect("the output is not valid UTF-8");
    let lines = text.lines().filter(|line| line.starts_with("holdfast_worker_tcp_established_"));
    lines.map(|line| line.rsplit_once(' ')?.1.parse().ok()).reduce(|sum, one| Some(sum? + one?))?
}

#[test]
fn clients_are_counted_once_across_join_and_takeover() {
    let lab = Lab::up().set("LAB_EXTRA", "[metrics]\nlisten = \"127.0.0.1:9464\"\n");
    lab.run(&["start"]);
    let connect = |clients: u64| {
        for _ in 0..clients {
            lab.as_client(|| TcpStream::connect(ECHO).expect("cannot connect to the service"));
        }
    };
    connect(100);
    wait_for("the primary to count the connections", 20, || established("a") == Some(100));
    lab.run(&["kill", "b"]);
    lab.run(&["start", "b"]);
    wait_for("the backup's metrics", 20, || established("b").is_some());
    assert_eq!(
        established("b"),
        Some(0),
        "connections from the state transfer must not be counted"
    );
    lab.fail_over_from("a");
    connect(50);
    wait_for("the new primary to count the new connections", 20, || established("b") == Some(50));
}

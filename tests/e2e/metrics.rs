//! What monitoring reads of a pair.

use std::net::TcpStream;

use crate::lab::{ECHO, Lab, in_namespace, wait_for};
use crate::takeover::serving;

/// Connections that were established, as a node's metrics have them; none while it does not answer.
fn established(node: &str) -> Option<u64> {
    let mut curl = in_namespace(&format!("hf-{node}"), "curl");
    let curl = curl.args(["--silent", "--max-time", "5", "http://127.0.0.1:9464/metrics"]);
    let text = String::from_utf8(curl.output().expect("curl runs").stdout).expect("it is text");
    let lines = text.lines().filter(|line| line.starts_with("holdfast_worker_tcp_established_"));
    lines.map(|line| line.rsplit_once(' ')?.1.parse().ok()).reduce(|sum, one| Some(sum? + one?))?
}

#[test]
fn clients_are_counted_once_across_join_and_takeover() {
    let lab = Lab::up().set("LAB_EXTRA", "[metrics]\nlisten = \"127.0.0.1:9464\"\n");
    lab.run(&["start"]);
    let connect = |clients: u64| {
        for _ in 0..clients {
            lab.as_client(|| TcpStream::connect(ECHO).expect("it listens"));
        }
    };
    connect(100);
    wait_for("the primary to count them", 20, || established("a") == Some(100));
    lab.run(&["kill", "b"]);
    lab.run(&["start", "b"]);
    wait_for("the backup's metrics", 20, || established("b").is_some());
    assert_eq!(established("b"), Some(0), "they came with the state");
    lab.run(&["kill", "a"]);
    wait_for("node b to serve", 20, || serving(&lab, "b"));
    connect(50);
    wait_for("the new primary to count its own", 20, || established("b") == Some(50));
}

//! Tests with many concurrent connections.

use crate::relay::relay;
use harness::{ECHO, Lab, wait_for};

const CONNECTIONS: u64 = 10_000;

/// Keeps connections idle until the primary has crashed, then checks each with another echo. `legs` is the number of
/// connections that a node holds per client connection.
fn idle_connections_survive(lab: &Lab, target: &str, legs: u64) {
    let client = lab.load("idle", target, &format!("idle -n {CONNECTIONS}"));
    let all = legs * CONNECTIONS;
    wait_for(&format!("{all} connections on both nodes"), 60, || {
        let status = lab.status();
        ["a", "b"].iter().all(|node| status[node]["connections"].as_u64() >= Some(all))
    });
    let bytes = lab.status()["a"]["memory"]["bytes_per_idle_connection"].as_u64();
    assert!(bytes.is_some_and(|bytes| bytes > 0 && bytes <= 540), "{bytes:?} bytes per connection");

    lab.fail_over_from("a");
    client.finish();
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn ten_thousand_idle_connections_survive_a_takeover() {
    let _alone = harness::run_alone();
    idle_connections_survive(&Lab::with_pair(), ECHO, 1);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn ten_thousand_relayed_connections_survive_a_takeover() {
    let _alone = harness::run_alone();
    let lab = Lab::up_with(&["--backend"])
        .set("LAB_CONNECTIONS", "25000")
        .set("LAB_EXTRA", relay(9000, "swmu", &["10.77.0.20:7"]));
    let _backend = lab.tool_in("hf-backend", "echo-server", &[]);
    lab.run(&["start"]);
    idle_connections_survive(&lab, "10.77.0.100:9000", 2);
    let accepted = lab.run(&["exec", "backend", "nstat", "-asz", "TcpPassiveOpens"]);
    let count = CONNECTIONS.to_string();
    assert!(
        accepted.split_whitespace().any(|word| word == count),
        "backend connections were reopened: {accepted}"
    );
}

//! Operator-initiated switchovers, which must not affect kernel clients.

use serde_json::Value;

use crate::takeover::{role_of, serving, survives};
use harness::{Lab, wait_for};

/// Runs `holdfast COMMAND` against `node` and waits for the command to take effect.
pub fn run_command(lab: &Lab, node: &str, command: &str) {
    lab.holdfast(command, node, &["--wait=30"]);
}

pub fn in_sync(lab: &Lab) -> bool {
    lab.status()["in_sync"] == true
}

#[test]
fn clients_survive_repeated_switchovers() {
    let lab = survives(
        &[],
        |lab| {
            for node in ["a", "b", "a"] {
                run_command(lab, node, "switchover");
                wait_for("the pair to be in sync", 10, || in_sync(lab));
            }
        },
        |lab| serving(lab, "b") && role_of(lab, "a") == "backup",
    );
    let status: Value = serde_json::from_str(&lab.holdfast("status", "a", &["--json"])).unwrap();
    let last = &status["details"]["member"]["switchover"];
    assert_eq!((&last["attempt"], &last["by"]), (&2.into(), &"log".into()), "{last}");
    assert!(last["peer_serves_us"].as_u64() > last["began_us"].as_u64(), "{last}");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn drained_node_leaves_and_rejoins() {
    survives(
        &[],
        |lab| {
            run_command(lab, "a", "drain");
            wait_for("node b to serve", 10, || serving(lab, "b") && role_of(lab, "a") == "spare");
            run_command(lab, "a", "undrain");
        },
        |lab| serving(lab, "b") && in_sync(lab),
    );
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_crash_after_a_switchover() {
    survives(
        &[],
        |lab| {
            run_command(lab, "a", "switchover");
            lab.run(&["kill", "b"]);
        },
        |lab| serving(lab, "a"),
    );
}

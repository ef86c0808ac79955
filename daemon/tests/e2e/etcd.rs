//! The etcd register: role changes require etcd, but an etcd outage does not affect the current primary.

use serde_json::Value;

use crate::takeover::{INTERACTIVE, serving};
use harness::{ECHO, Lab, Scenario, elapse, wait_for};

/// A long detection timeout, because this test is about etcd rather than detection speed.
const SLOW_DETECTION: [(&str, &str); 1] = [("LAB_DETECTION_MS", "200")];

fn register(lab: &Lab, node: &str) -> Value {
    lab.status()[node]["details"]["register"].clone()
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn takeover_requires_etcd() {
    let lab = Lab::up_with(&["--register", "etcd"]);
    lab.start_with(&SLOW_DETECTION);
    let client = lab.load("echo", ECHO, INTERACTIVE);
    lab.await_traffic();
    lab.run(&["kill", "a"]);
    wait_for("node b to serve", 10, || lab.status()["b"]["gate"] == "open" && serving(&lab, "b"));
    lab.start_node("a", &SLOW_DETECTION);
    wait_for("node a to be in sync again", 20, || lab.status()["in_sync"] == true);
    let before = register(&lab, "b");
    assert_eq!((&before["kind"], &before["problem"]), (&"etcd".into(), &Value::Null));
    assert!(
        before["view"].as_str().expect("the register has no view").contains("\"b\""),
        "{before}"
    );

    lab.run(&["kill", "etcd"]);
    wait_for("both nodes to report the etcd outage", 10, || {
        ["a", "b"].iter().all(|node| register(&lab, node)["problem"].is_string())
    });
    assert!(lab.holdfast("status", "a", &[]).contains("ROLE CHANGES BLOCKED"));
    assert!(
        serving(&lab, "b") && lab.status()["in_sync"] == true,
        "an in-sync pair should not need etcd"
    );
    lab.run(&["kill", "b"]);
    wait_for("node a to request a takeover from the register", 10, || {
        lab.status()["a"]["reason"].to_string().contains("to take over")
    });
    elapse(1_000);
    assert_eq!(lab.status()["a"]["role"], "backup", "no role may change without etcd");
    lab.run(&["start", "etcd"]);
    wait_for("node a to serve", 10, || serving(&lab, "a"));
    assert_eq!(register(&lab, "a")["problem"], Value::Null);
    lab.await_traffic();
    Scenario::new(&lab, [&client]).verify();
}

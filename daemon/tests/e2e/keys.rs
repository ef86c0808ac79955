//! Link keys: they can be rotated under load, and a node without a shared key is rejected.

use serde_json::Value;

use crate::takeover::endless_clients;
use crate::troubleshooting::{self, await_symptoms};
use harness::{ECHO, Lab, Scenario, Signal, elapse, wait_for};

const NODES: [&str; 2] = ["a", "b"];
pub const OLD: &str = "1111111111111111111111111111111111111111111111111111111111111111";
const NEW: &str = "2222222222222222222222222222222222222222222222222222222222222222";

pub fn write_keys(lab: &Lab, node: &str, keys: &[&str]) {
    std::fs::write(lab.file(&format!("{node}.keys")), keys.join("\n"))
        .expect("cannot write the key file");
}

fn key_names(lab: &Lab, node: &str) -> Value {
    serde_json::from_str(&lab.holdfast("keys", node, &["--json"]))
        .expect("the output is not valid JSON")
}

/// Replaces the key [`OLD`] in the three documented steps.
pub fn rotate_keys(lab: &Lab) {
    for keys in [&[OLD, NEW][..], &[NEW, OLD], &[NEW]] {
        for node in NODES {
            write_keys(lab, node, keys);
            lab.holdfast("keys", node, &["reload"]);
            wait_for("the peer to see the new keys", 5, || {
                key_names(lab, NODES[usize::from(node == "a")])["peers"][node]
                    == key_names(lab, node)["node"]
            });
        }
        lab.await_traffic();
    }
}

fn counter(status: &Value, node: &str, part: &str, name: &str) -> u64 {
    status[node]["details"][part]["counters"][name]
        .as_u64()
        .expect("the counter is missing from the status")
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn keys_rotate_under_load_without_interruption() {
    let lab = Lab::up().with_slow_detection();
    NODES.iter().for_each(|node| write_keys(&lab, node, &[OLD]));
    lab.run(&["start"]);
    let clients = endless_clients(&lab);
    lab.await_traffic();
    let first = key_names(&lab, "a")["node"][0].clone();
    rotate_keys(&lab);
    let status = lab.status();
    assert_ne!(key_names(&lab, "b")["node"][0], first, "the key should have changed");
    for node in NODES {
        assert_eq!(status[node]["epoch"], 1, "no role should have changed");
        assert_eq!(status[node]["in_sync"], true);
        assert_eq!(counter(&status, node, "member", "unknown_key"), 0);
        assert_eq!(counter(&status, node, "link", "rejected_unknown_key"), 0);
        assert_eq!(counter(&status, node, "link", "rejected_unauthentic"), 0);
    }
    // Switching to a key that the peer lacks would split the pair, so the node rejects the reload and keeps running.
    write_keys(&lab, "a", &[OLD]);
    let refused = lab.try_holdfast("keys", "a", &["reload"]);
    assert_eq!(refused.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(stderr.contains("b does not have key"), "{stderr}");
    // The pair must still be able to fail over.
    lab.fail_over_from("a");
    lab.await_traffic();
    Scenario::new(&lab, &clients).verify();
}

#[test]
fn node_with_a_different_key_is_rejected_and_counted() {
    let lab = Lab::up();
    write_keys(&lab, "a", &[OLD]);
    write_keys(&lab, "b", &[NEW]);
    lab.start_with(&[("LAB_NO_WAIT", "1"), ("LAB_LONE_START_MS", "2000")]);
    let reason = |node: &str| lab.status()[node]["reason"].as_str().unwrap_or("").to_owned();
    wait_for("both nodes to report an unknown key", 20, || {
        NODES.iter().all(|node| reason(node).contains("key it does not have"))
    });
    elapse(3_000);
    let status = lab.status();
    for node in NODES {
        assert_eq!(
            status[node]["role"], "starting",
            "neither node may serve while the other is running"
        );
        assert!(counter(&status, node, "member", "unknown_key") > 0);
    }
    await_symptoms(
        || troubleshooting::status(&lab, "a"),
        &["a key it does not have", "with an unknown key"],
    );

    // Once the nodes share a key, they form a pair without a restart.
    write_keys(&lab, "b", &[OLD]);
    lab.holdfast("keys", "b", &["reload"]);
    wait_for("the pair to be in sync", 20, || {
        NODES.iter().all(|node| lab.status()[node]["in_sync"] == true)
    });
}

#[test]
fn nodes_survive_sighup_sigusr1_and_sigusr2() {
    let lab = Lab::up();
    NODES.iter().for_each(|node| write_keys(&lab, node, &[OLD]));
    // Also add a dangling symlink, like an editor's lock file.
    std::os::unix::fs::symlink("user@host.4711:1", lab.www().join(".#index.html"))
        .expect("cannot create the symlink");
    lab.run(&["start"]);
    let client = lab.load("echo", ECHO, "echo -n 5");
    NODES.iter().for_each(|node| write_keys(&lab, node, &[OLD, NEW]));
    for signal in [Signal::USR1, Signal::USR2, Signal::HUP] {
        NODES.iter().for_each(|node| lab.signal(node, signal));
    }
    wait_for("both nodes to reload their keys", 5, || {
        NODES
            .iter()
            .all(|node| key_names(&lab, node)["node"].as_array().is_some_and(|k| k.len() == 2))
    });
    assert_eq!(lab.status()["a"]["epoch"], 1, "no role should have changed");
    client.finish();
}

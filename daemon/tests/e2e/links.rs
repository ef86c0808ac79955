//! Two replication links. Losing one only produces a log line. Losing both has the same effect as losing the only link
//! of a single-link pair.

use serde_json::Value;

use crate::takeover::{paired, role_of, serving, survives_in};
use harness::{Lab, count, elapse, wait_for};

/// Returns the status that `node` reports for its peer.
fn peer(lab: &Lab, node: &str) -> Value {
    lab.status()[node]["details"]["member"]["peers"][0].clone()
}

/// Returns whether both nodes use `link` as their active link.
fn both_use(lab: &Lab, link: u64) -> bool {
    ["a", "b"].iter().all(|node| count(&peer(lab, node)["active_link"]) == link)
}

/// Returns whether both nodes report `expected` for the peer's reachability on `link`.
fn both_reachable(lab: &Lab, link: &str, expected: bool) -> bool {
    ["a", "b"].iter().all(|node| peer(lab, node)[link]["heard"] == expected)
}

fn count_log_lines(lab: &Lab, node: &str, pattern: &str) -> usize {
    lab.log(node).lines().filter(|line| line.contains(pattern) && !line.contains("stall")).count()
}

fn changes(lab: &Lab, node: &str) -> u64 {
    count(&lab.status()[node]["details"]["member"]["counters"]["link_changes"])
}

/// Fails a link, and asserts that both nodes move to link `other` and log exactly one warning.
fn fail_link(lab: &Lab, command: &str, key: &str, other: u64) {
    let before = ["a", "b"].map(|node| count_log_lines(lab, node, "WARN"));
    lab.run(&["loss", command, "100"]);
    wait_for("both nodes to switch to the other link", 5, || {
        both_use(lab, other) && both_reachable(lab, key, false)
    });
    elapse(1000);
    for (node, before) in ["a", "b"].into_iter().zip(before) {
        assert_eq!(
            count_log_lines(lab, node, "WARN"),
            before + 1,
            "node {node} should log exactly one warning"
        );
    }
}

fn restore_link(lab: &Lab, command: &str, key: &str) {
    lab.run(&["loss", command, "0"]);
    wait_for("both nodes to reach each other on the link", 5, || both_reachable(lab, key, true));
}

/// Asserts that no node has taken over or left since the pair formed.
fn assert_no_role_change(lab: &Lab) {
    assert!(paired(lab, "a"));
    for node in ["a", "b"] {
        let epoch = &lab.status()[node]["details"]["member"]["epoch"];
        assert_eq!(count(epoch), 1, "node {node}");
    }
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_the_loss_of_each_link_in_turn() {
    let lab = survives_in(
        Lab::up_with(&["--links", "2"]).with_slow_detection(),
        &[],
        |lab| {
            assert!(both_use(lab, 1));
            fail_link(lab, "link", "link", 2);
            lab.await_traffic();
            restore_link(lab, "link", "link");
            fail_link(lab, "link2", "second_link", 1);
            lab.await_traffic();
            restore_link(lab, "link2", "second_link");
        },
        |lab| paired(lab, "a"),
    );
    assert_no_role_change(&lab);
    for node in ["a", "b"] {
        assert_eq!(changes(&lab, node), 2, "node {node}");
    }
    let [first, second] = ["link_tx_bytes", "second_link_tx_bytes"].map(|name| lab.counter(name));
    assert!(first > 1_000_000 && second > 1_000_000, "{first} and {second} bytes");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_one_way_link_loss() {
    let lab = survives_in(
        Lab::up_with(&["--links", "2"]).with_slow_detection(),
        &[],
        |lab| {
            lab.run(&["loss", "link", "100", "a"]);
            wait_for("node a to switch to the second link", 5, || {
                count(&peer(lab, "a")["active_link"]) == 2
            });
            lab.await_traffic();
            lab.run(&["loss", "link2", "100", "b"]);
            elapse(1000);
            assert_eq!(count(&peer(lab, "b")["active_link"]), 1);
        },
        |lab| paired(lab, "a"),
    );
    assert_no_role_change(&lab);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn losing_both_links_makes_the_backup_spare_until_one_recovers() {
    survives_in(
        Lab::up_with(&["--links", "2"]).with_slow_detection(),
        &[],
        |lab| {
            lab.run(&["loss", "link", "100"]);
            lab.run(&["loss", "link2", "100"]);
            wait_for("node b to be spare", 10, || {
                let alone = lab.status()["a"]["in_sync"] == false;
                alone && serving(lab, "a") && role_of(lab, "b") == "spare"
            });
            lab.await_traffic();
            lab.run(&["loss", "link2", "0"]);
        },
        |lab| paired(lab, "a") && both_use(lab, 2),
    );
}

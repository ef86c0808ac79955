//! Three nodes without a witness. When one node fails, the other two still hold the state, and the node receives a
//! state transfer when it returns.

use std::process::Command;

use crate::switchover::run_command;
use crate::takeover::{role_of, serving, survives_in};
use harness::{Lab, Node, wait_for};

const NODES: [&str; 3] = ["a", "b", "c"];

fn three_nodes() -> Lab {
    Lab::up_with(&["--nodes", "3"])
}

pub fn all_but<'a>(node: &str) -> Vec<&'a str> {
    NODES.into_iter().filter(|other| *other != node).collect()
}

/// Returns the primary if exactly `nodes` are in the in-sync set and all of them report being in sync.
fn primary_of(lab: &Lab, nodes: &[&str]) -> Option<Node> {
    let status = lab.status();
    let primary = status["primary"].as_str()?;
    let set = status[primary]["details"]["member"]["in_sync"]
        .as_array()
        .expect("the in-sync set is not a list");
    let mut set: Vec<&str> = set.iter().filter_map(|name| name.as_str()).collect();
    set.sort_unstable();
    let agree = set == nodes && nodes.iter().all(|node| status[node]["in_sync"] == true);
    lab.nodes().find(|node| agree && *node == primary)
}

/// Waits until exactly `nodes` are in sync, and returns the primary. The timeout is long because a node that stalls on
/// a busy machine is removed, and the delay before it is readmitted doubles each time.
pub fn wait_until_in_sync(lab: &Lab, nodes: &[&str]) -> Node {
    let mut primary = None;
    wait_for(&format!("{nodes:?} to be in sync"), 60, || {
        primary = primary_of(lab, nodes);
        primary.is_some()
    });
    primary.expect("wait_for returns only once there is a primary")
}

fn third_node(one: &str, other: &str) -> &'static str {
    NODES.into_iter().find(|node| *node != one && *node != other).expect("there are three nodes")
}

fn assert_no_divergence(lab: &Lab) {
    for node in NODES {
        let log = lab.log(node);
        for event in ["diverged", "log_refused", "two_primaries"] {
            assert!(!log.contains(&format!("\"{event}\"")), "node {node} logged {event}");
        }
    }
}

/// Kills the primary while `successor` is missing the end of the log. `other`, which has the whole log, is paused until
/// `successor` has had time to take over. Either backup may become the new primary.
fn crash_the_primary(lab: &Lab, primary: &str, successor: &str, other: &str) {
    let [primary_pid, paused_pid] = [primary, other].map(|node| lab.pid(node).unwrap());
    let script = format!(
        "ip -n hf-w link set link-{successor} down
         kill -STOP {paused_pid}; kill -KILL {primary_pid}; sleep 0.4
         kill -CONT {paused_pid}; ip -n hf-w link set link-{successor} up"
    );
    let done = Command::new("sh").args(["-c", &script]).status().expect("cannot run sh");
    assert!(done.success());
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_crash_of_each_primary() {
    let lab = survives_in(
        three_nodes(),
        &[],
        |lab| {
            let mut primary = lab.primary();
            let mut served = vec![primary];
            for successor in ["b", "c", "a"] {
                if primary == successor {
                    continue;
                }
                crash_the_primary(lab, primary, successor, third_node(successor, primary));
                served.push(wait_until_in_sync(lab, &all_but(primary)));
                assert_no_divergence(lab);
                lab.run(&["start", primary]);
                primary = wait_until_in_sync(lab, &NODES);
            }
            // Either of two backups may take over, so drain one to force the other to become the primary.
            for successor in
                NODES.into_iter().filter(|node| !served.iter().any(|done| done == node))
            {
                let primary = lab.primary();
                let other = third_node(successor, primary);
                run_command(lab, other, "drain");
                lab.run(&["kill", primary]);
                wait_for(&format!("{successor} to serve"), 10, || serving(lab, successor));
                run_command(lab, other, "undrain");
                lab.run(&["start", primary]);
            }
        },
        |lab| primary_of(lab, &NODES).is_some(),
    );
    assert_no_divergence(&lab);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_backup_failures_and_operator_commands() {
    let lab = survives_in(
        three_nodes(),
        &[],
        |lab| {
            let primary = lab.primary();
            let [first, second] = all_but(primary).try_into().expect("expected two backups");
            lab.run(&["kill", second]);
            wait_until_in_sync(lab, &all_but(second));
            lab.run(&["start", second]);
            wait_until_in_sync(lab, &NODES);
            lab.run(&["freeze", first]);
            wait_until_in_sync(lab, &all_but(first));
            lab.run(&["thaw", first]);
            assert_eq!(
                wait_until_in_sync(lab, &NODES),
                primary,
                "the primary should not have changed"
            );

            lab.run(&["switchover", "c"]);
            assert_eq!(wait_until_in_sync(lab, &NODES), "c");
            run_command(lab, "a", "drain");
            wait_until_in_sync(lab, &["b", "c"]);
            assert_eq!(role_of(lab, "a"), "spare");
            run_command(lab, "a", "undrain");
        },
        |lab| primary_of(lab, &NODES).is_some_and(|primary| primary == "c"),
    );
    assert_no_divergence(&lab);
}

/// Packets wait for only one of the two backups. The node that takes over may therefore lack log records that the other
/// backup has, and must wait for them.
#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_primary_crash_with_majority_commit() {
    let lab = survives_in(
        Lab::up_with(&["--nodes", "3", "--commit", "quorum"]),
        &[],
        |lab| {
            let primary = wait_until_in_sync(lab, &NODES);
            let [successor, other] = all_but(primary).try_into().expect("expected two backups");
            // Drop some of the first backup's confirmations. The primary does not have to wait for them.
            lab.run(&["loss", "link", "30", successor]);
            crash_the_primary(lab, primary, successor, other);
            lab.run(&["loss", "link", "0", successor]);
            wait_until_in_sync(lab, &all_but(primary));
            assert_no_divergence(lab);
            lab.run(&["start", primary]);
        },
        |lab| primary_of(lab, &NODES).is_some(),
    );
    assert_no_divergence(&lab);
}

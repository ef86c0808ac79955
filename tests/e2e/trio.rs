//! Three nodes without a witness: what one of them loses two others hold, and who comes back is
//! given the state again.

use std::process::Command;

use crate::lab::{Lab, wait_for};
use crate::switchover::run_command;
use crate::takeover::{role_of, serving, survives_in};

const NODES: [&str; 3] = ["a", "b", "c"];

fn three_nodes() -> Lab {
    Lab::up_with(&["--nodes", "3"])
}

pub fn all_but<'a>(node: &str) -> Vec<&'a str> {
    NODES.into_iter().filter(|other| *other != node).collect()
}

/// The node that serves, if just these nodes hold the same state and all of them know it.
fn primary_of(lab: &Lab, nodes: &[&str]) -> Option<String> {
    let status = lab.status();
    let primary = status["primary"].as_str()?;
    let set = status[primary]["details"]["member"]["in_sync"].as_array().expect("a list of names");
    let mut set: Vec<&str> = set.iter().filter_map(|name| name.as_str()).collect();
    set.sort_unstable();
    let agree = set == nodes && nodes.iter().all(|node| status[node]["in_sync"] == true);
    agree.then(|| primary.to_owned())
}

/// Waits until just these nodes hold the same state; the one that serves. A node that stands still
/// on a busy machine leaves, and each time it is admitted again after twice as long a pause.
pub fn wait_until_in_sync(lab: &Lab, nodes: &[&str]) -> String {
    let mut primary = None;
    wait_for(&format!("{nodes:?} to be in sync"), 60, || {
        primary = primary_of(lab, nodes);
        primary.is_some()
    });
    primary.expect("it was waited for")
}

/// The third node.
fn third_node(one: &str, other: &str) -> &'static str {
    NODES.into_iter().find(|node| *node != one && *node != other).expect("they are three")
}

/// No backup ever had another state than its primary's.
fn assert_no_divergence(lab: &Lab) {
    let www = lab.www();
    for node in NODES {
        let log = std::fs::read_to_string(www.with_file_name(format!("{node}.log")));
        let log = log.expect("the node's log");
        for event in ["diverged", "log_refused", "two_primaries"] {
            assert!(!log.contains(&format!("\"{event}\"")), "{event} at node {node}");
        }
    }
}

/// The primary dies when `successor` has missed the last of its log, and `other`, which has it, is asleep
/// until `successor` had time to take over. Which of the two does is left to them.
fn crash_the_primary(lab: &Lab, primary: &str, successor: &str, other: &str) {
    let www = lab.www();
    let pid = |node: &str| {
        let file = www.with_file_name(format!("{node}.pid"));
        let text = std::fs::read_to_string(file).expect("the node runs");
        text.split(' ').next().expect("an id").to_owned()
    };
    let (primary_pid, paused_pid) = (pid(primary), pid(other));
    let script = format!(
        "ip -n hf-w link set link-{successor} down
         kill -STOP {paused_pid}; kill -KILL {primary_pid}; sleep 0.4
         kill -CONT {paused_pid}; ip -n hf-w link set link-{successor} up"
    );
    let done = Command::new("sh").args(["-c", &script]).status().expect("sh runs");
    assert!(done.success());
}

#[test]
fn clients_survive_a_crash_of_each_primary() {
    let lab = survives_in(
        three_nodes(),
        &[],
        |lab| {
            let mut primary = lab.primary();
            let mut served = vec![primary.clone()];
            for successor in ["b", "c", "a"] {
                if primary == successor {
                    continue;
                }
                crash_the_primary(lab, &primary, successor, third_node(successor, &primary));
                served.push(wait_until_in_sync(lab, &all_but(&primary)));
                assert_no_divergence(lab);
                lab.run(&["start", &primary]);
                primary = wait_until_in_sync(lab, &NODES);
            }
            // Of two backups either may take over; one alone has to.
            for successor in
                NODES.into_iter().filter(|node| !served.iter().any(|done| done == node))
            {
                let primary = lab.primary();
                let other = third_node(successor, &primary);
                run_command(lab, other, "drain");
                lab.run(&["kill", &primary]);
                wait_for(&format!("{successor} to serve"), 10, || serving(lab, successor));
                run_command(lab, other, "undrain");
                lab.run(&["start", &primary]);
            }
        },
        |lab| primary_of(lab, &NODES).is_some(),
    );
    assert_no_divergence(&lab);
}

#[test]
#[ignore = "long: scripts/test --all"]
fn clients_survive_backup_failures_and_operator_commands() {
    let lab = survives_in(
        three_nodes(),
        &[],
        |lab| {
            let primary = lab.primary();
            let [first, second] = all_but(&primary).try_into().expect("two backups");
            lab.run(&["kill", second]);
            wait_until_in_sync(lab, &all_but(second));
            lab.run(&["start", second]);
            wait_until_in_sync(lab, &NODES);
            lab.run(&["freeze", first]);
            wait_until_in_sync(lab, &all_but(first));
            lab.run(&["thaw", first]);
            assert_eq!(wait_until_in_sync(lab, &NODES), primary, "the service stayed");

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

/// Packets wait for one of two backups, so the node that takes over may lack what the other one has,
/// and waits for it.
#[test]
#[ignore = "long: scripts/test --all"]
fn clients_survive_a_primary_crash_with_majority_commit() {
    let lab = survives_in(
        Lab::up_with(&["--nodes", "3", "--commit", "quorum"]),
        &[],
        |lab| {
            let primary = wait_until_in_sync(lab, &NODES);
            let [successor, other] = all_but(&primary).try_into().expect("two backups");
            // What the first backup says of the log gets lost: nobody waits for that.
            lab.run(&["loss", "link", "30", successor]);
            crash_the_primary(lab, &primary, successor, other);
            lab.run(&["loss", "link", "0", successor]);
            wait_until_in_sync(lab, &all_but(&primary));
            assert_no_divergence(lab);
            lab.run(&["start", &primary]);
        },
        |lab| primary_of(lab, &NODES).is_some(),
    );
    assert_no_divergence(&lab);
}

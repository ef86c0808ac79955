//! The exit codes of changes that cannot take effect, and what nodes without state report.

use harness::{Lab, wait_for};

use crate::changes::{MORE_CONNECTIONS, await_change, edit, reload, restart, start};
use crate::host::verify;

#[track_caller]
fn assert_blocked(lab: &Lab, node: &str, remedy: &str) {
    for arguments in [&["--dry-run"][..], &[], &["--wait=60"]] {
        let (succeeded, text) = reload(lab, node, arguments);
        assert!(!succeeded && text.contains(remedy), "{arguments:?}: {text}");
    }
    assert!(lab.holdfast("status", node, &[]).contains(remedy));
}

#[test]
fn drained_node_blocks_a_switchover_and_reports_no_counts() {
    let (lab, clients) = start(&[]);
    let count = || lab.rows("backends", "b")[0]["backends"][0]["connections"].as_u64();
    assert_eq!(count(), Some(1));

    lab.holdfast("drain", "b", &["--wait"]);
    assert_eq!(count(), None);
    assert!(lab.holdfast("backends", "b", &[]).contains("the counts are unknown"));
    assert!(!lab.try_holdfast("conns", "b", &[]).status.success());

    for node in lab.nodes() {
        edit(&lab, node, MORE_CONNECTIONS);
        assert_blocked(&lab, node, "run `holdfast undrain` on b");
    }
    lab.holdfast("undrain", "b", &[]);
    await_change(&lab);
    verify(&lab, &clients);
}

#[test]
fn check_fails_on_all_nodes_after_restarts_with_an_impossible_change() {
    let (lab, clients) = start(&[]);
    restart(&lab, &["a", "b"], "s/10.77.0.100/10.77.0.102/");

    for node in lab.nodes() {
        wait_for("the check to report the file", 10, || {
            let output = lab.try_holdfast("status", node, &["--check"]);
            !output.status.success()
                && String::from_utf8_lossy(&output.stderr).contains("file is not in effect")
        });
    }
    verify(&lab, &clients);
}

#[test]
fn peer_that_has_just_died_does_not_count_as_running() {
    let lab = Lab::up().set("LAB_DETECTION_MS", "3000").set("LAB_LONE_START_MS", "30000");
    lab.run(&["start"]);
    edit(&lab, "a", MORE_CONNECTIONS);

    lab.signal("b", harness::Signal::STOP);
    let (succeeded, text) = reload(&lab, "a", &[]);
    assert!(!succeeded && text.contains("b is down"), "{text}");
}

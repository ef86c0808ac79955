//! A register with three voters, and a fence. In both cases, the next primary is decided before it starts serving.

use std::os::unix::fs::PermissionsExt;

use harness::{ECHO, Lab, Scenario, elapse, wait_for};

use crate::takeover::{INTERACTIVE, role_of, serving};

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn takeover_requires_a_majority_of_voters() {
    let lab = Lab::up_with(&["--register", "raft"]);
    lab.run(&["start"]);
    let client = lab.load("echo", ECHO, INTERACTIVE);
    lab.await_traffic();
    lab.run(&["kill", "b"]);
    wait_for("node a to serve without a backup", 10, || {
        lab.status()["a"]["gate"] == "open" && serving(&lab, "a")
    });
    lab.run(&["start", "b"]);
    wait_for("node b to be in sync again", 20, || lab.status()["in_sync"] == true);
    for node in ["b", "a"] {
        lab.run(&["switchover"]);
        wait_for("the switchover to complete", 10, || {
            serving(&lab, node) && lab.status()["in_sync"] == true
        });
    }
    // An in-sync pair does not need the witness until one of the nodes fails.
    lab.run(&["kill", "w"]);
    elapse(500);
    assert!(serving(&lab, "a"));
    lab.run(&["kill", "a"]);
    wait_for("node b to request a takeover from the register", 5, || {
        lab.status()["b"]["reason"].to_string().contains("to take over")
    });
    elapse(1_000);
    assert_eq!(role_of(&lab, "b"), "backup", "no role may change without a majority");
    lab.run(&["start", "w"]);
    wait_for("node b to serve", 10, || serving(&lab, "b"));
    lab.await_traffic();
    Scenario::new(&lab, [&client]).verify();
}

#[test]
fn register_survives_the_restart_of_all_its_voters() {
    let lab = Lab::up_with(&["--register", "raft"]);
    lab.run(&["start"]);
    let epoch = |lab: &Lab| lab.status()["a"]["epoch"].as_u64().expect("the status has no epoch");
    let before = epoch(&lab);
    for voter in ["a", "b", "w"] {
        lab.run(&["kill", voter]);
    }
    lab.run(&["start"]);
    wait_for("the pair to be in sync", 10, || lab.status()["in_sync"] == true);
    assert!(epoch(&lab) > before, "the epoch should continue from its previous value");
}

/// Kills the voters, and starts them without their state.
fn rebuild(lab: &Lab, voters: [&str; 2]) {
    for voter in voters {
        lab.run(&["kill", voter]);
        std::fs::remove_file(lab.file(&format!("{voter}.register/register.state"))).unwrap();
    }
    for voter in voters {
        lab.run_with(&[("LAB_NO_WAIT", "1"), ("LAB_NO_INIT", "1")], &["start", voter]);
    }
}

#[test]
fn rebuilt_nodes_form_a_pair_with_the_old_witness() {
    let lab = Lab::up_with(&["--register", "raft"]);
    lab.run(&["start"]);
    rebuild(&lab, ["a", "b"]);
    wait_for("the pair to be in sync", 30, || lab.status()["in_sync"] == true);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn status_names_the_restart_that_repairs_a_lost_majority() {
    let lab = Lab::up_with(&["--register", "raft"]);
    lab.run(&["start"]);
    rebuild(&lab, ["b", "w"]);

    for node in ["a", "b"] {
        wait_for("the advice", 40, || {
            lab.status()[node]["reason"].to_string().contains("`systemctl restart holdfast` on a")
        });
    }

    lab.run(&["kill", "a"]);
    lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", "a"]);
    wait_for("the pair to be in sync", 30, || lab.status()["in_sync"] == true);
}

#[test]
fn silent_primary_is_fenced_before_the_takeover() {
    let lab = Lab::up();
    let (fence, is_off) = (lab.scratch("fence"), lab.scratch("is-off"));
    let www = lab.www();
    let state = www.parent().expect("the document root has no parent directory");
    // The fence is as slow as a real power switch, so the test catches a node that serves without waiting for it.
    let script = format!(
        "#!/bin/sh\nread -r pid _ <{}/$HOLDFAST_FENCE_NODE.pid\nsleep 0.5\nkill -KILL \"$pid\"\n: >{}\n",
        state.display(),
        is_off.display()
    );
    std::fs::write(&fence, script).unwrap();
    std::fs::set_permissions(&fence, PermissionsExt::from_mode(0o755)).unwrap();
    let extra = format!("[register]\nfence = [\"{}\"]", fence.display());
    lab.start_with(&[("LAB_EXTRA", &extra)]);
    let client = lab.load("echo", ECHO, INTERACTIVE);
    lab.await_traffic();
    lab.run(&["freeze", "a"]);
    wait_for("node b to serve", 10, || serving(&lab, "b"));
    assert!(is_off.exists(), "node b should have fenced node a before taking over");
    lab.await_traffic();
    Scenario::new(&lab, [&client]).verify();
}

//! Another release takes the place of this one, node by node; kernel clients must not notice.

use std::path::Path;
use std::process::Command;

use crate::groups::{assert_all_answer, groups_at, wait_for_roles};
use crate::lab::{Lab, holdfast_path, let_flow, wait_for};
use crate::switchover::{in_sync, order};
use crate::takeover::{serving, standing, survives, survives_in};

/// A build of the command that `scripts/test --all` puts beside the one under test.
pub fn build(suffix: &str) -> String {
    let path = format!("{}-{suffix}", holdfast_path());
    assert!(Path::new(&path).exists(), "{path} is not there: scripts/test --all builds it");
    path
}

/// How node a's log would reach the other node's release.
fn way(lab: &Lab) -> String {
    let verdict = lab.holdfast("upgrade-check", "a", &["--peer", "--json"]);
    let verdict: serde_json::Value = serde_json::from_str(&verdict).expect("the verdict is JSON");
    verdict["way"].as_str().expect("the verdict names a way").into()
}

/// Node b gets another release, takes the service over by snapshots, and a follows it.
fn upgrade(lab: &Lab, environment: &[(&str, &str)]) {
    order(lab, "b", "drain");
    lab.run(&["kill", "b"]);
    lab.start_node("b", environment);
    wait_for("b to hear a", 10, || standing(lab, "b") == "spare");
    assert_eq!(way(lab), "snapshot");
    wait_for("a to hear b", 10, || {
        let socket = lab.www().with_file_name("a.sock");
        let mut switchover = Command::new(holdfast_path());
        switchover.arg("switchover").arg("--wait").arg("-s").arg(socket);
        switchover.output().is_ok_and(|output| output.status.success())
    });
    assert!(serving(lab, "b"));
    lab.run(&["kill", "a"]);
    lab.start_node("a", environment);
}

#[test]
#[ignore = "long: scripts/test --all"]
fn connections_survive_the_upgrade_of_the_last_release() {
    let last = build("last-release");
    let lab = Lab::up().set("LAB_OFFLOADS", "off");
    lab.run(&["up"]);
    let lab = survives_in(
        lab.running(&last),
        &[],
        |lab| upgrade(lab, &[]),
        |lab| serving(lab, "b") && in_sync(lab),
    );
    step_to_two_groups(lab.running(&holdfast_path()));
}

/// Both files change and both nodes restart, which ends all connections. Node b serves at first.
fn step_to_two_groups(lab: Lab) {
    let lab = lab.set("LAB_HOME_AFTER_S", "1").set("LAB_LONE_START_MS", "5000");
    lab.run(&["up", "--groups", "2", "--group-by", "hash"]);
    lab.run(&["kill", "a"]);
    lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", "a"]);
    // Its second group hears no peer, and by now would have started alone.
    let_flow(6_000);
    assert_all_answer(&lab, 7);
    let status = lab.status();
    assert_eq!((&status["a"]["role"], &status["b"]["role"]), (&"spare".into(), &"primary".into()));
    assert_eq!(groups_at(&status, "a").len(), 2);
    for group in groups_at(&status, "a") {
        assert!(group["role"] != "primary" && group["connections"] == 0, "{group}");
    }
    lab.run(&["kill", "b"]);
    lab.run(&["start", "b"]);
    wait_for_roles(&lab, "a:b b:a");
    assert_all_answer(&lab, 7);
}

/// To a release of which this one knows nothing.
#[test]
#[ignore = "long: scripts/test --all"]
fn connections_survive_an_upgrade_to_another_log() {
    let other = build("other-log");
    survives(
        &[],
        |lab| upgrade(lab, &[("LAB_HOLDFAST", &other)]),
        |lab| serving(lab, "b") && in_sync(lab),
    );
}

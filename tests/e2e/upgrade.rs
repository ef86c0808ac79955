//! Another release takes the place of this one, node by node; kernel clients must not notice.

use std::path::Path;
use std::process::Command;

use crate::lab::{Lab, holdfast_path, wait_for};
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
    survives_in(
        lab.running(&last),
        &[],
        |lab| upgrade(lab, &[]),
        |lab| serving(lab, "b") && in_sync(lab),
    );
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

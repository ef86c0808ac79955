//! Rolling upgrades to another release, which must not affect kernel clients.

use std::path::Path;
use std::process::Command;

use crate::groups::{assert_all_groups_respond, groups_at, wait_for_roles};
use crate::lab::{Lab, holdfast_path, let_traffic_flow, wait_for};
use crate::switchover::{in_sync, run_command};
use crate::takeover::{paired, role_of, serving, survives, survives_in};

/// Returns the path of an alternative build, which `scripts/test --all` puts next to the binary under test.
pub fn build(suffix: &str) -> String {
    let path = format!("{}-{suffix}", holdfast_path());
    assert!(Path::new(&path).exists(), "{path} not found: run scripts/test --all to build it");
    path
}

/// Returns the upgrade method from the release on node a to `target`, which is a binary or `--peer`.
fn upgrade_method(lab: &Lab, target: &str) -> String {
    let result = lab.holdfast("upgrade-check", "a", &[target, "--json"]);
    let result: serde_json::Value =
        serde_json::from_str(&result).expect("the upgrade-check output is not valid JSON");
    result["way"].as_str().expect("the upgrade-check output has no upgrade method").into()
}

/// Drains a node and restarts it with the build under test, or with the build specified in `environment`.
fn restart(lab: &Lab, node: &str, environment: &[(&str, &str)]) {
    run_command(lab, node, "drain");
    lab.run(&["kill", node]);
    lab.start_node(node, environment);
}

/// Upgrades both nodes to the build under test, by the method that `upgrade-check` reports.
pub fn upgrade(lab: &Lab, environment: &[(&str, &str)]) {
    match upgrade_method(lab, &holdfast_path()).as_str() {
        "log" => upgrade_by_log(lab, environment),
        "snapshot" => upgrade_by_snapshots(lab, environment),
        other => panic!("the upgrade would end all connections: upgrade-check reports {other:?}"),
    }
}

/// Upgrades node b, then node a. In between, each release follows the other release's log.
fn upgrade_by_log(lab: &Lab, environment: &[(&str, &str)]) {
    restart(lab, "b", environment);
    wait_for("the upgraded node to be in sync", 20, || paired(lab, "a"));
    assert_eq!(upgrade_method(lab, "--peer"), "log");
    let_traffic_flow(500);
    run_command(lab, "a", "switchover");
    wait_for("the old node to be in sync", 20, || paired(lab, "b"));
    let_traffic_flow(500);
    restart(lab, "a", environment);
}

/// Upgrades b, transfers the state to it in snapshots, then upgrades a.
fn upgrade_by_snapshots(lab: &Lab, environment: &[(&str, &str)]) {
    restart(lab, "b", environment);
    wait_for("node b to detect node a", 10, || role_of(lab, "b") == "spare");
    assert_eq!(upgrade_method(lab, "--peer"), "snapshot");
    wait_for("node a to detect node b and switch over", 10, || {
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
#[ignore = "slow: run with scripts/test --all"]
fn connections_survive_an_upgrade_from_the_last_release() {
    let last = build("last-release");
    let lab = survives_in(
        Lab::up().with_binary(&last),
        &[],
        |lab| upgrade(lab, &[]),
        |lab| paired(lab, "b"),
    );
    migrate_to_two_groups(lab.with_binary(&holdfast_path()));
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn two_groups_survive_an_upgrade_from_the_last_release() {
    let last = build("last-release");
    let lab = Lab::up_with(&["--groups", "2", "--group-by", "hash"]);
    survives_in(lab.with_binary(&last), &[], |lab| upgrade(lab, &[]), |lab| paired(lab, "b"));
}

/// Changes both configurations to two groups and restarts both nodes, which closes all connections. Node b must be the
/// primary initially.
fn migrate_to_two_groups(lab: Lab) {
    let lab = lab.set("LAB_HOME_AFTER_S", "1").set("LAB_LONE_START_MS", "5000");
    lab.run(&["up", "--groups", "2", "--group-by", "hash"]);
    lab.run(&["kill", "a"]);
    lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", "a"]);
    // The second group of node a has no peer. Wait until after it would normally have started alone.
    let_traffic_flow(6_000);
    assert_all_groups_respond(&lab, 7);
    let status = lab.status();
    assert_eq!((&status["a"]["role"], &status["b"]["role"]), (&"spare".into(), &"primary".into()));
    assert_eq!(groups_at(&status, "a").len(), 2);
    for group in groups_at(&status, "a") {
        assert!(group["role"] != "primary" && group["connections"] == 0, "{group}");
    }
    lab.run(&["kill", "b"]);
    lab.run(&["start", "b"]);
    wait_for_roles(&lab, "a:b b:a");
    assert_all_groups_respond(&lab, 7);
}

/// Upgrades to a release whose log version is unknown to this one.
#[test]
#[ignore = "slow: run with scripts/test --all"]
fn connections_survive_an_upgrade_to_a_new_log_version() {
    let other = build("other-log");
    survives(
        &[],
        |lab| upgrade_by_snapshots(lab, &[("LAB_HOLDFAST", &other)]),
        |lab| serving(lab, "b") && in_sync(lab),
    );
}

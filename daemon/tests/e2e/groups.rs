//! Multiple groups: each node is the primary of one group, and each group fails over independently.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use crate::relay::{forward, relay, serve};
use crate::reload::{SERVICE, append_config, reload};
use crate::switchover::run_command;
use harness::{Lab, Scenario, count, elapse, wait_for};

const BACKEND: &str = "10.77.0.10:9000";
const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// Returns the configuration for a relay on port 1007 and for forwarding on port 1008.
fn relays() -> String {
    let forwarded = forward(1008, "swmu", &[BACKEND]);
    relay(1007, "swmu", &[BACKEND]) + &forwarded
}

fn lab(arguments: &str) -> Lab {
    let arguments: Vec<_> = arguments.split(' ').collect();
    Lab::up_with(&arguments)
        .with_slow_detection()
        .set("LAB_HOME_AFTER_S", "1")
        .set("LAB_EXTRA", relays())
}

/// Returns the groups in the status of `node`, or an empty slice if the node is down.
pub fn groups_at<'a>(status: &'a Value, node: &str) -> &'a [Value] {
    status[node]["groups"].as_array().map_or(&[], Vec::as_slice)
}

/// Returns the concatenated one-letter names of the nodes that have `role` in `group`.
fn with_role(status: &Value, group: usize, role: &str) -> String {
    let has = |node: &&str| status[node]["groups"][group]["role"] == role;
    NODES.into_iter().filter(has).collect()
}

/// Waits until each group has the given primary and backups, for example `"a:bc b:ac"`. `?` matches any single primary,
/// and `*` matches any set of backups.
pub fn wait_for_roles(lab: &Lab, roles: &str) {
    wait_for(&format!("the roles {roles}"), 30, || {
        let status = lab.status();
        roles.split(' ').enumerate().all(|(group, wanted)| {
            let (primary, backups) = wanted.split_once(':').expect("expected PRIMARY:BACKUPS");
            let serving = with_role(&status, group, "primary");
            (serving == primary || primary == "?" && serving.len() == 1)
                && (backups == "*" || with_role(&status, group, "backup") == backups)
        })
    });
}

/// Starts the nodes and clients for all groups, runs `inject_fault`, and asserts that every client succeeds.
fn survives(lab: &Lab, roles: &str, inject_fault: impl FnOnce()) {
    serve(lab, BACKEND);
    lab.run(&["start"]);
    wait_for_roles(lab, roles);
    let (echo, download) = ("echo -n 16 --interval 50", "download -n 16 --endless --rate 1");
    let mut clients = Vec::new();
    for (port, kind) in [(7, echo), (1007, echo), (1008, echo), (19, download)] {
        clients.extend(targets(lab, port).iter().map(|target| lab.load(target, target, kind)));
    }
    wait_for("all connections to open, with at least one in each group", 10, || {
        let status = lab.status();
        let groups = NODES.into_iter().flat_map(|node| groups_at(&status, node));
        let served = groups.filter(|group| group["role"] == "primary");
        let counts: Vec<_> = served.map(|group| count(&group["connections"])).collect();
        !counts.contains(&0) && counts.iter().sum::<u64>() >= 16 * clients.len() as u64
    });
    inject_fault();
    // The downloads are too slow to show progress through their socket buffers.
    Scenario::new(lab, &clients[..clients.len() / 4 * 3]).await_progress();
    Scenario::new(lab, &clients).verify();
}

/// Returns the address of `port` on each VIP.
fn targets(lab: &Lab, port: u16) -> Vec<String> {
    let env = lab.run(&["env"]);
    let vips = env
        .lines()
        .find_map(|line| line.strip_prefix("VIPS="))
        .expect("the lab environment has no VIPS");
    vips.split(',').map(|vip| format!("{vip}:{port}")).collect()
}

/// Asserts that new connections to `port` receive an echo. Opens enough connections to reach every group.
pub fn assert_all_groups_respond(lab: &Lab, port: u16) {
    for target in targets(lab, port) {
        lab.probe(&["connect", "-n", "40", "--interval", "2", "--target", &target]).must_succeed();
    }
}

/// Returns how many times `node` has logged `event`.
fn logged(lab: &Lab, node: &str, event: &str) -> usize {
    lab.log(node).matches(&format!("event=\"{event}\"")).count()
}

fn kill_and_restart(lab: &Lab, node: &str, roles_after_kill: &str, roles_after_restart: &str) {
    lab.run(&["kill", node]);
    wait_for_roles(lab, roles_after_kill);
    assert_all_groups_respond(lab, 1007);
    lab.run(&["start", node]);
    wait_for_roles(lab, roles_after_restart);
}

#[test]
fn two_groups_survive_takeover_switchover_drain_and_reload() {
    let lab = lab("--groups 2").set("LAB_HOME_AFTER_S", "0");
    survives(&lab, "a:b b:a", || {
        lab.holdfast("switchover", "b", &["--group", "1", "--wait=30"]);
        wait_for_roles(&lab, "a:b a:b");
        lab.run(&["switchover", "--group", "0"]);
        wait_for_roles(&lab, "b:a a:b");

        lab.run(&["kill", "a"]);
        wait_for_roles(&lab, "b: b:");
        // From now on, node a returns groups to their home node, while node b still keeps its groups.
        lab.run_with(&[("LAB_HOME_AFTER_S", "1")], &["start", "a"]);
        wait_for_roles(&lab, "b:a b:a");
        run_command(&lab, "b", "drain");
        wait_for_roles(&lab, "a: a:");
        run_command(&lab, "b", "undrain");
        wait_for_roles(&lab, "a:b b:a");

        for node in ["a", "b"] {
            append_config(&lab, node, SERVICE);
            let (code, text) = reload(&lab, node);
            assert_eq!(code, Some(0), "{text}");
        }
        assert_all_groups_respond(&lab, 8007);
        assert_eq!(["a", "b"].map(|node| logged(&lab, node, "goes_home")), [1, 0]);
    });
}

#[test]
fn backend_commands_reach_every_group_from_any_node() {
    let lab = lab("--groups 2").set("LAB_HOME_AFTER_S", "0");
    lab.run(&["start"]);
    wait_for_roles(&lab, "a:b b:a");
    let weights = |primaries: [&str; 2]| {
        let status = lab.status();
        let pool_of =
            |group: usize| &status[primaries[group]]["details"]["groups"][group]["pools"][0];
        [0, 1].map(|group| count(&pool_of(group)["backends"][0]["weight"]))
    };
    lab.holdfast("backends", "a", &["drain", "1007/server-0"]);
    assert_eq!(weights(["a", "b"]), [0, 0]);

    lab.holdfast("switchover", "b", &["--group", "1", "--wait=30"]);
    lab.holdfast("backends", "b", &["weight", "1007/server-0", "7"]);
    assert_eq!(weights(["a", "a"]), [7, 7]);
}

/// Kills each node once. Then kills a node while `voter`, which the register depends on, is down.
fn register_decides_for_each_group(lab: &Lab, voter: &str) {
    survives(lab, "a:b b:a", || {
        kill_and_restart(lab, "a", "b: b:", "a:b b:a");
        kill_and_restart(lab, "b", "a: a:", "a:b b:a");
        lab.run(&["kill", voter]);
        assert_all_groups_respond(lab, 7);
        lab.run(&["kill", "a"]);
        elapse(1_500);
        assert_eq!(
            with_role(&lab.status(), 0, "primary"),
            "",
            "a node must not take over without the register"
        );
        lab.run(&["start", voter]);
        wait_for_roles(lab, "b: b:");
    });
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn witness_decides_for_each_group() {
    let lab = lab("--groups 2 --group-by hash --register raft");
    register_decides_for_each_group(&lab.set("LAB_BACKUP_TIMEOUT_MS", "400"), "w");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn etcd_decides_for_each_group() {
    register_decides_for_each_group(&lab("--groups 2 --register etcd"), "etcd");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn fence_runs_once_for_all_groups() {
    let lab = lab("--groups 2 --group-by hash --ingress flood");
    let (fence, calls) = (lab.scratch("fence"), lab.scratch("calls"));
    let script = format!(
        "#!/bin/sh\nread -r pid _ <{}\nsleep 0.5\nkill -KILL \"$pid\"\necho $HOLDFAST_FENCE_NODE >>{}\n",
        lab.file("$HOLDFAST_FENCE_NODE.pid").display(),
        calls.display()
    );
    fs::write(&fence, script).unwrap();
    fs::set_permissions(&fence, PermissionsExt::from_mode(0o755)).unwrap();
    let extra = format!("{}[register]\nfence = [\"{}\"]", relays(), fence.display());
    let lab = lab.set("LAB_EXTRA", extra);
    let fenced = || fs::read_to_string(&calls).unwrap_or_default();
    survives(&lab, "a:b b:a", || {
        // A fence result for one incarnation of a node must not be reused for the next incarnation.
        for expected in ["b\n", "b\nb\n"] {
            lab.run(&["freeze", "b"]);
            wait_for_roles(&lab, "a: a:");
            assert_eq!(fenced(), expected);
            assert_all_groups_respond(&lab, 7);
            lab.run(&["kill", "b"]);
            lab.run(&["start", "b"]);
            wait_for_roles(&lab, "a:b b:a");
        }
    });
    assert_eq!(fenced(), "b\nb\n");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn three_nodes_keep_two_copies_of_each_group() {
    let _alone = harness::run_alone();
    let lab = lab("--nodes 3 --groups 3 --copies 2");
    // The choice of backup depends on which node joined first.
    let at_home = "a:* b:* c:*";
    let two_copies = || {
        wait_for("one backup in each group", 30, || {
            let status = lab.status();
            (0..3).all(|group| with_role(&status, group, "backup").len() == 1)
        });
    };
    survives(&lab, at_home, || {
        two_copies();
        for (node, roles_after_kill) in [("a", "?:* b:c c:b"), ("b", "a:c ?:* c:a")] {
            lab.run(&["kill", node]);
            wait_for_roles(&lab, roles_after_kill);
            two_copies();
            lab.run(&["start", node]);
            wait_for_roles(&lab, at_home);
            two_copies();
        }
    });
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn four_nodes_serve_four_groups_at_one_address() {
    let _alone = harness::run_alone();
    let lab = lab("--nodes 4 --groups 4 --group-by hash");
    let at_home = "a:bcd b:acd c:abd d:abc";
    survives(&lab, at_home, || {
        kill_and_restart(&lab, "a", "?:* b:cd c:bd d:bc", at_home);
        kill_and_restart(&lab, "d", "a:bc b:ac c:ab ?:*", at_home);
    });
}

//! Replaces a node with a machine at other addresses, while the primary holds the only copy of the connections.

use crate::changes::{MORE_CONNECTIONS, await_change, edit, reload, restart, start};
use crate::host::{echo_client, verify};
use harness::{Lab, Scenario, VIP, items, wait_for};

/// Kills b, and starts it with a new host number. The other nodes' files change, but are not reloaded.
fn replace_b(lab: &Lab, number: &str) {
    lab.run(&["kill", "b"]);
    wait_for("a to detect the loss of b", 10, || {
        let b = &lab.node("a").details["member"]["peers"][0];
        b["in_sync"] == false && b["lan"]["heard"] == false && b["link"]["heard"] == false
    });
    lab.run(&["renumber", "b", number]);
    lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", "b"]);
}

#[track_caller]
fn reload_addresses(lab: &Lab, node: &str) {
    let text = lab.holdfast("reload", node, &[]);
    assert!(text.contains("peer[b].") && !text.contains("no changes"), "{text}");
}

fn survives_replacement(options: &[&str]) {
    let (lab, clients) = start(options);
    edit(&lab, "a", r#"s/\.0\.2"/.0.31"/g"#);
    for arguments in [&["--dry-run"][..], &[]] {
        let (succeeded, text) = reload(&lab, "a", arguments);
        assert!(!succeeded && text.contains("drain or stop b first"), "{text}");
    }
    edit(&lab, "a", r#"s/\.0\.31"/.0.2"/g"#);

    replace_b(&lab, "32");
    reload_addresses(&lab, "a");
    await_change(&lab);
    lab.fail_over_from("a");
    verify(&lab, &clients);
}

#[test]
fn appliance_is_replaced_at_new_addresses() {
    survives_replacement(&["--links", "2"]);
}

#[test]
fn host_is_replaced_at_a_new_address() {
    survives_replacement(&["--host"]);
}

#[test]
fn addresses_apply_while_a_change_is_pending_and_survive_restarts() {
    let (lab, clients) = start(&[]);
    replace_b(&lab, "32");
    edit(&lab, "a", MORE_CONNECTIONS);
    reload_addresses(&lab, "a");
    lab.settle();
    let pending = lab.holdfast("reload", "a", &["--dry-run"]);
    assert!(pending.contains("max_connections") && !pending.contains("peer"), "{pending}");
    edit(&lab, "b", MORE_CONNECTIONS);
    lab.holdfast("reload", "b", &[]);
    await_change(&lab);
    lab.fail_over_from(lab.primary());
    verify(&lab, &clients);
}

#[test]
fn rolling_restart_adds_a_second_link() {
    let lab = Lab::up_with(&["--links", "2"]).with_slow_detection();
    let one_link = r#"/^\[\[node.link/{N;N;N;N;/link1/d};s/, "10.80.0.."//"#;
    lab.run_with(&[("LAB_EDIT", one_link)], &["start"]);
    assert!(lab.node("a").details["member"]["peers"][0]["second_link"].is_null());
    let clients = [echo_client(&lab, "client", &format!("TCP:{VIP}:7"))];
    Scenario::new(&lab, &clients).await_progress();
    restart(&lab, &["b", "a"], "");
    lab.run(&["cut", "a", "link"]);
    Scenario::new(&lab, &clients).await_progress();
    lab.settle();
    lab.fail_over_from(lab.primary());
    verify(&lab, &clients);
}

#[test]
#[ignore = "starts three nodes and etcd"]
fn backup_is_reloaded_after_the_replacement_has_joined() {
    let (lab, clients) = start(&["--nodes", "3", "--register", "etcd"]);
    replace_b(&lab, "32");
    // Any node can win the first election, and so can either survivor if that node was b.
    let primary = lab.primary();
    let backup = if primary == "a" { "c" } else { "a" };
    reload_addresses(&lab, primary);
    wait_for("b to join", 30, || items(&lab.node(backup).details["member"]["in_sync"]).len() == 3);
    reload_addresses(&lab, backup);
    await_change(&lab);
    lab.run(&["kill", primary]);
    Scenario::new(&lab, &clients).await_progress();
    verify(&lab, &clients);
}

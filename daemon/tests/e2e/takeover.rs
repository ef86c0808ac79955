//! Nodes crash, stall and lose frames. Clients must notice at most a pause.

use harness::{Client, DISCARD, ECHO, Lab, STREAM, Scenario, VIP, elapse, wait_for};

/// Starts one client of each kind. The nodes must have been started after [`add_big_file`].
pub fn all_clients(lab: &Lab, host: &str) -> Vec<Client> {
    let load = |port, arguments| lab.load(arguments, &format!("{host}:{port}"), arguments);
    let mut clients = echo_clients(lab, &format!("{host}:7"));
    clients.extend([
        lab.download("curl", host, "www/big.bin", "3M"),
        load(19, "download --endless --rate 20"),
        load(20, "download --bytes 8000000 --rate 20"),
        load(9, "upload --rate 20"),
    ]);
    clients
}

/// Starts each kind of client that an echo service can have, with [`ECHO_CONNECTIONS`] in total.
pub fn echo_clients(lab: &Lab, target: &str) -> Vec<Client> {
    let kinds = ["upload-echo --bytes 8000000 --rate 20", INTERACTIVE, "halfclose", "idle -n 50"];
    kinds.map(|arguments| lab.load(arguments, target, arguments)).into()
}

/// Starts an upload, a download and interactive clients, which all run until they are stopped.
pub fn endless_clients(lab: &Lab) -> [Client; 3] {
    [(DISCARD, "upload --rate 20"), (STREAM, "download --endless --rate 20"), (ECHO, INTERACTIVE)]
        .map(|(target, arguments)| lab.load(arguments, target, arguments))
}

pub const ECHO_CONNECTIONS: u32 = 1 + 20 + 1 + 50;
pub const INTERACTIVE: &str = "echo -n 20 --size 64 --interval 10";

pub fn add_big_file(lab: &Lab) {
    lab.sh(r#"head -c 10M /dev/urandom >"$LAB_DIR/www/big.bin""#);
}

/// Starts all clients, runs `inject_fault`, waits for `recovered`, and asserts that every client succeeds.
pub fn survives(
    prepare: &[&[&str]],
    inject_fault: impl Fn(&Lab),
    recovered: impl Fn(&Lab) -> bool,
) -> Lab {
    survives_in(Lab::up(), prepare, inject_fault, recovered)
}

/// Like [`survives`], but in an existing lab.
pub fn survives_in(
    lab: Lab,
    prepare: &[&[&str]],
    inject_fault: impl Fn(&Lab),
    recovered: impl Fn(&Lab) -> bool,
) -> Lab {
    add_big_file(&lab);
    lab.run(&["start"]);
    for command in prepare {
        lab.run(command);
    }
    let clients = all_clients(&lab, VIP);
    let scenario = Scenario::new(&lab, &clients);
    scenario.disturb(inject_fault, recovered);
    scenario.verify();
    lab
}

pub fn serving(lab: &Lab, node: &str) -> bool {
    lab.nodes().find(|it| lab.node(it).serving) == Some(node)
}

pub fn role_of(lab: &Lab, node: &str) -> String {
    Some(lab.node(node).role).filter(|role| !role.is_empty()).unwrap_or("down".into())
}

/// Returns whether `node` is the primary and both nodes are in sync.
pub fn paired(lab: &Lab, node: &str) -> bool {
    serving(lab, node) && ["a", "b"].iter().all(|node| lab.node(node).in_sync)
}

#[test]
fn clients_survive_a_primary_crash() {
    survives(&[], |lab| drop(lab.run(&["kill", "a"])), |lab| serving(lab, "b"));
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_primary_crash_with_lan_and_link_loss() {
    survives(
        &[&["loss", "lan", "1"], &["loss", "link", "1"]],
        |lab| drop(lab.run(&["kill", "a"])),
        |lab| serving(lab, "b"),
    );
}

/// Under the early commit rule, clients have received and acknowledged data that the new primary has not sent yet.
#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_primary_crash_with_early_commit() {
    let lab = survives_in(
        Lab::up_with(&["--commit", "swfr"]),
        &[],
        |lab| {
            wait_for("payload to be sent early", 10, || lab.counter("packets_early") > 1_000);
            lab.run(&["kill", "a"]);
        },
        |lab| serving(lab, "b"),
    );
    // Restart the crashed node, which must rejoin.
    lab.run(&["start", "a"]);
    wait_for("the pair to be in sync", 20, || paired(&lab, "b"));
}

/// Returns the exit code of `holdfast status --check` on node a.
fn status_check_code(lab: &Lab) -> Option<i32> {
    lab.try_holdfast("status", "a", &["--check"]).status.code()
}

#[test]
fn clients_survive_a_backup_crash() {
    survives(
        &[],
        |lab| {
            assert_eq!(status_check_code(lab), Some(0));
            lab.run(&["kill", "b"]);
        },
        |lab| status_check_code(lab) == Some(1) && serving(lab, "a"),
    );
}

#[test]
fn paused_primary_steps_down_on_resume_and_rejoins() {
    let lab = survives(
        &[],
        |lab| {
            lab.run(&["freeze", "a"]);
            wait_for("node b to serve", 10, || serving(lab, "b"));
            elapse(2000);
            lab.run(&["thaw", "a"]);
        },
        |lab| paired(lab, "b"),
    );
    assert_eq!(lab.primary(), "b");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn link_loss_makes_the_backup_spare_until_the_link_recovers() {
    survives(
        &[],
        |lab| {
            lab.run(&["loss", "link", "100"]);
            wait_for("node b to be spare", 10, || {
                let alone = lab.status()["a"]["in_sync"] == false;
                alone && serving(lab, "a") && role_of(lab, "b") == "spare"
            });
            lab.await_traffic();
            lab.run(&["loss", "link", "0"]);
        },
        |lab| paired(lab, "a"),
    );
}

#[test]
fn connections_opened_during_the_takeover_are_accepted() {
    let lab = Lab::with_pair();
    lab.run(&["kill", "a"]);
    let clients: Vec<_> =
        (0..5).map(|_| lab.load("echo", ECHO, "echo -n 4 --size 32 --interval 20")).collect();
    lab.await_traffic();
    Scenario::new(&lab, &clients).verify();
    wait_for("node b to serve", 5, || serving(&lab, "b"));
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_crashes_of_both_nodes_in_turn() {
    survives(
        &[],
        |lab| {
            lab.fail_over_from("a");
            lab.run(&["start", "a"]);
            wait_for("the pair to be in sync", 20, || paired(lab, "b"));
            lab.await_traffic();
            lab.run(&["kill", "b"]);
        },
        |lab| serving(lab, "a"),
    );
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_second_crash_with_packet_loss() {
    survives(
        &[&["loss", "lan", "1"], &["loss", "link", "1"]],
        |lab| {
            lab.run(&["kill", "b"]);
            wait_for("node a to detect the loss of its backup", 10, || {
                lab.status()["a"]["in_sync"] == false
            });
            lab.run(&["start", "b"]);
            wait_for("the pair to be in sync", 20, || paired(lab, "a"));
            lab.await_traffic();
            lab.run(&["kill", "a"]);
        },
        |lab| serving(lab, "b"),
    );
}

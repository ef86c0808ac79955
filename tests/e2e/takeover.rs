//! Nodes crash, stall and lose frames. Clients must notice at most a pause.

use std::process::Command;

use crate::lab::{
    Client, DISCARD, ECHO, Lab, RATE, STREAM, STREAM_N, VIP, holdfast_path, let_traffic_flow,
    wait_for,
};

/// Starts one client of each kind. Each runs until the file `stop` appears or its transfer is complete.
fn all_clients(lab: &Lab, stop: &str) -> Vec<Client> {
    let mut curl = lab.client("curl");
    curl.args(["--silent", "--show-error", "--limit-rate", "3M", "--max-time", "60"])
        .args(["-o", lab.scratch("download").to_str().expect("the path is not valid UTF-8")])
        .arg(format!("http://{VIP}/big.bin"));
    let until = ["--duration", "60", "--until-file", stop];
    let probe = |command: &str, target: &str, extra_args: &[&str]| {
        lab.probe(&[&[command, "--target", target], extra_args].concat())
    };
    vec![
        Client::start("curl", curl),
        probe("download", STREAM, &[&["--endless"][..], &RATE, &until].concat()),
        probe("download", STREAM_N, &[["--bytes", "8000000"], RATE].concat()),
        probe("upload", DISCARD, &[&RATE[..], &until].concat()),
        probe("upload-echo", ECHO, &[["--bytes", "8000000"], RATE].concat()),
        probe(
            "echo",
            ECHO,
            &[&["-n", "20", "--size", "64", "--interval", "10"][..], &until].concat(),
        ),
        probe("halfclose", ECHO, &["--hold-until-file", stop]),
        probe("idle", ECHO, &["-n", "50", "--until-file", stop]),
    ]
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
    let bytes: Vec<u8> =
        (0..10_000_000u64).map(|i| (i.wrapping_mul(0x9e37_79b9) >> 13) as u8).collect();
    lab.add_file("big.bin", &bytes);
    lab.run(&["start"]);
    for command in prepare {
        lab.run(command);
    }
    let stop = lab.scratch("stop");
    let clients = all_clients(&lab, stop.to_str().expect("the path is not valid UTF-8"));
    let_traffic_flow(1500);
    inject_fault(&lab);
    wait_for("the lab to recover", 20, || recovered(&lab));
    let_traffic_flow(1500);
    std::fs::write(&stop, "").expect("cannot create the stop file");
    for client in clients {
        client.must_succeed();
    }
    assert!(
        std::fs::read(lab.scratch("download")).expect("cannot read the downloaded file") == bytes,
        "the downloaded file differs from the original"
    );
    lab
}

pub fn serving(lab: &Lab, node: &str) -> bool {
    lab.status()["primary"] == node
}

pub fn role_of(lab: &Lab, node: &str) -> String {
    lab.status()[node]["role"].as_str().unwrap_or("down").into()
}

/// Returns whether `node` is the primary and both nodes are in sync.
pub fn paired(lab: &Lab, node: &str) -> bool {
    let status = lab.status();
    status["primary"] == node && ["a", "b"].iter().all(|node| status[node]["in_sync"] == true)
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
            assert!(lab.counter("packets_early") > 1_000, "payload should be sent early");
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
    let mut holdfast = Command::new(holdfast_path());
    holdfast.args(["status", "--check", "-s"]).arg(lab.www().with_file_name("a.sock"));
    holdfast.output().expect("cannot run holdfast").status.code()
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
            let_traffic_flow(2000);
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
            let_traffic_flow(500);
            lab.run(&["loss", "link", "0"]);
        },
        |lab| paired(lab, "a"),
    );
}

#[test]
fn connections_opened_during_the_takeover_are_accepted() {
    let lab = Lab::with_pair();
    lab.run(&["kill", "a"]);
    let clients: Vec<_> = (0..5)
        .map(|_| {
            lab.probe(&[
                "echo",
                "--target",
                ECHO,
                "-n",
                "4",
                "--size",
                "32",
                "--interval",
                "20",
                "--duration",
                "3",
            ])
        })
        .collect();
    for client in clients {
        client.must_succeed();
    }
    wait_for("node b to serve", 5, || serving(&lab, "b"));
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_crashes_of_both_nodes_in_turn() {
    survives(
        &[],
        |lab| {
            lab.run(&["kill", "a"]);
            wait_for("node b to serve", 10, || serving(lab, "b"));
            lab.run(&["start", "a"]);
            wait_for("the pair to be in sync", 20, || paired(lab, "b"));
            let_traffic_flow(500);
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
            let_traffic_flow(500);
            lab.run(&["kill", "a"]);
        },
        |lab| serving(lab, "b"),
    );
}

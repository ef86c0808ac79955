//! The cases of `scripts/drill --case`. Each one injects a fault and repairs it.

use harness::{ECHO, Fault, Lab, Node, Signal, count, elapse, peer_of, require, wait_for};

use super::jitter;

/// A name, a description and an action. A case has two nodes and a witness, or three nodes if its name says so.
pub type Case = (&'static str, &'static str, fn(&Lab));

/// The only case that ends all connections.
pub const RESTART_ALL: &str = "restart-all";

#[rustfmt::skip]
pub const CASES: &[Case] = &[
    ("crash", "the primary is killed and restarted", crash),
    ("crash-backup", "the backup is killed and restarted", |lab| undergo(lab, Fault::Kill(lab.backup()))),
    ("freeze", "the primary is paused until the backup takes over, then resumed",
        |lab| undergo(lab, Fault::Pause(lab.primary()))),
    ("freeze-backup", "the backup is paused until the primary continues without it, then resumed",
        |lab| undergo(lab, Fault::Pause(lab.backup()))),
    ("stall", "the primary stalls for 20 ms", |lab| stall(lab, lab.primary(), 20, 1)),
    ("slow", "the primary stalls for 8 ms out of every 12 ms, for 2 s", |lab| stall(lab, lab.primary(), 8, 167)),
    ("slow-backup", "the backup stalls for 8 ms out of every 12 ms, for 2 s", |lab| stall(lab, lab.backup(), 8, 167)),
    ("link-out", "the link drops all packets from the primary for 1.5 s",
        |lab| impair(lab, 1500, &["loss", "link", "100", lab.primary()])),
    ("link-back", "the link drops all packets from the backup for 1.5 s",
        |lab| impair(lab, 1500, &["loss", "link", "100", lab.backup()])),
    ("link", "the link is cut for 1.5 s", |lab| impair(lab, 1500, &["cut", lab.primary(), "link"])),
    ("link-loss", "the link has 5% random packet loss for 2 s", |lab| impair(lab, 2000, &["loss", "link", "5"])),
    ("lan-loss", "the service LAN has 5% random packet loss for 2 s", |lab| impair(lab, 2000, &["loss", "lan", "5"])),
    ("lan", "the primary is disconnected from the service LAN for 3 s",
        |lab| impair(lab, 3000, &["cut", lab.primary(), "lan"])),
    ("lan-backup", "the backup is disconnected from the service LAN for 1 s",
        |lab| impair(lab, 1000, &["cut", lab.backup(), "lan"])),
    ("part", "the nodes are partitioned from each other for 2 s; both still reach clients and the witness",
        |lab| impair(lab, 2000, &["cut", "a", "b"])),
    ("part-witness", "the primary is partitioned from the witness for 2 s",
        |lab| impair(lab, 2000, &["cut", lab.primary(), "w"])),
    ("part-witness-backup", "the backup is partitioned from the witness for 2 s",
        |lab| impair(lab, 2000, &["cut", lab.backup(), "w"])),
    ("isolate", "the primary is isolated until the backup takes over",
        |lab| undergo(lab, Fault::Isolate(lab.primary()))),
    ("witness", "the witness is killed and restarted after 1.5 s", witness),
    ("witness-crash", "the witness and then the primary are killed, and restarted in the same order", witness_crash),
    ("disk-full", "the primary is killed while the witness has a full disk", disk_full),
    ("clock", "a node's wall clock jumps forward one year, then back two, with switchovers to and from that node",
        clock),
    ("other-key", "the backup starts with the wrong shared key, then loads the correct one", other_key),
    ("other-config", "the backup starts with more shards, then restarts with its original configuration",
        other_config),
    ("switchover", "the service is switched over to the backup and back", switchover),
    ("switchover-crash", "the primary is killed during a switchover",
        |lab| kill_during_switchover(lab, lab.primary())),
    ("switchover-crash-heir", "the backup is killed during a switchover",
        |lab| kill_during_switchover(lab, lab.backup())),
    ("switchover-cut", "the link is cut for 0.5 s during a switchover",
        |lab| impair(lab, 500, &["cut", begin_switchover(lab), "link"])),
    ("drain", "the primary is drained and undrained", drain),
    ("rejoin-crash", "a node is killed three times while it is joining", rejoin_crash),
    ("rejoin-cut", "the link is cut for 0.5 s while a node is joining", rejoin_cut),
    ("restart-all", "all nodes are killed simultaneously and restarted; clients receive a RST", restart_all),
    ("trio-crash", "the primary of three nodes is killed and restarted", crash),
    ("trio-isolate", "the primary of three nodes is isolated until another node takes over",
        |lab| undergo(lab, Fault::Isolate(lab.primary()))),
    ("trio-part", "each pair of the three nodes is partitioned in turn for 1.5 s", trio_part),
    ("trio-backups", "both backups are killed and restarted", trio_backups),
    ("trio-rejoin-crash", "the primary is killed while a third node is joining", trio_rejoin_crash),
];

pub fn parse(name: &str) -> Result<String, &'static str> {
    let is_known = name == "all" || CASES.iter().any(|case| case.0 == name);
    is_known.then(|| name.into()).ok_or("unknown case (see 'drill --cases')")
}

pub fn list() -> bool {
    CASES.iter().for_each(|(name, description, _)| println!("{name:22}  {description}"));
    true
}

pub fn is_trio(name: &str) -> bool {
    name.starts_with("trio")
}

pub fn suits_soak(name: &str) -> bool {
    !is_trio(name) && name != RESTART_ALL && name != "all"
}

fn undergo(lab: &Lab, fault: Fault<'_>) {
    fault.inject(lab);
    fault.await_handled(lab);
    fault.repair(lab);
}

fn crash(lab: &Lab) {
    undergo(lab, Fault::Kill(lab.primary()));
}

fn impair(lab: &Lab, ms: u64, command: &[&str]) {
    lab.run(command);
    elapse(ms);
    lab.run(&["mend"]);
}

fn stall(lab: &Lab, node: Node, ms: u64, times: u32) {
    for _ in 0..times {
        lab.signal(node, Signal::STOP);
        elapse(ms);
        lab.signal(node, Signal::CONT);
        elapse(4);
    }
}

/// Kills a backup, and waits until the primary has removed it.
fn remove_backup(lab: &Lab) -> Node {
    let node = lab.backup();
    lab.run(&["kill", node]);
    Fault::Kill(node).await_handled(lab);
    node
}

/// Starts a switchover without waiting for it. Returns the old primary.
fn begin_switchover(lab: &Lab) -> Node {
    let primary = lab.primary();
    lab.holdfast("switchover", primary, &[]);
    primary
}

fn switch_over(lab: &Lab) {
    let heir = peer_of(begin_switchover(lab));
    wait_for("the switchover", 20, || lab.node(heir).serving);
    lab.settle();
}

fn witness(lab: &Lab) {
    lab.run(&["kill", "w"]);
    elapse(1500);
    lab.run(&["start", "w"]);
}

fn witness_crash(lab: &Lab) {
    let (fault, heir) = (Fault::Kill(lab.primary()), lab.backup());
    lab.run(&["kill", "w"]);
    fault.inject(lab);
    wait_for("a takeover request", 10, || lab.status()[heir].to_string().contains("to take over"));
    elapse(1000);
    assert_eq!(lab.node(heir).role, "backup", "no role may change without a majority");
    lab.run(&["start", "w"]);
    fault.await_handled(lab);
    fault.repair(lab);
}

/// The witness has a small file system that only its process sees.
fn disk_full(lab: &Lab) {
    let filler =
        format!("/proc/{}/root{}", lab.pid("w").unwrap(), lab.file("w.register/filler").display());
    let error = std::fs::write(&filler, vec![0; 2 << 20]).expect_err("the disk should be full");
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    crash(lab);
    std::fs::remove_file(filler).unwrap();
}

fn clock(lab: &Lab) {
    require("install_missing libfaketime");
    let node = remove_backup(lab);
    let library =
        format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    let wrapper = format!(
        "#!/bin/sh\nLD_PRELOAD={library} FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_NO_CACHE=1 \
         FAKETIME_TIMESTAMP_FILE='$WORK/clock' exec '{}' \"$@\"",
        harness::holdfast_path()
    );
    lab.write("faked", &wrapper);
    lab.sh("chmod +x faked; echo +0 >clock");
    lab.run_with(&[("LAB_HOLDFAST", lab.scratch("faked").to_str().unwrap())], &["start", node]);
    let pid = lab.pid(node).unwrap();
    lab.settle();
    switch_over(lab);
    lab.write("clock", "+1y");
    elapse(1000);
    switch_over(lab);
    let year = lab.sh("date -ud '+365 days' +%Y");
    assert!(lab.log(node).contains(&format!("\n{year}-")), "the log does not show the clock jump");
    lab.write("clock", "-1y");
    lab.settle();
    undergo(lab, Fault::Kill(node));
    // The library leaves these behind.
    lab.sh(&format!("rm -f /dev/shm/faketime_shm_{pid} /dev/shm/sem.faketime_sem_{pid}"));
}

fn other_key(lab: &Lab) {
    let node = remove_backup(lab);
    lab.sh(&format!("openssl rand -hex 32 >\"$LAB_DIR/{node}.keys\""));
    lab.start_node(node, &[]);
    wait_for("an intrusion event", 10, || lab.log(node).contains("intrusion"));
    elapse(1000);
    lab.sh(&format!("cd \"$LAB_DIR\"; grep ^secret {node}.toml | cut -d'\"' -f2 >{node}.keys"));
    lab.sh(&format!("holdfast keys reload -s \"$LAB_DIR/{node}.sock\""));
}

fn other_config(lab: &Lab) {
    let node = remove_backup(lab);
    lab.start_node(node, &[("LAB_EDIT", "s/^shards = 4/shards = 8/")]);
    wait_for("the node to be rejected", 10, || lab.log(node).contains("cannot_follow"));
    elapse(1000);
    Fault::Kill(node).repair(lab);
}

fn switchover(lab: &Lab) {
    (0..2).for_each(|_| switch_over(lab));
}

fn kill_during_switchover(lab: &Lab, node: Node) {
    begin_switchover(lab);
    jitter(0..8);
    undergo(lab, Fault::Kill(node));
}

fn drain(lab: &Lab) {
    let node = lab.primary();
    lab.holdfast("drain", node, &[]);
    wait_for("the drain", 20, || lab.node(peer_of(node)).serving && lab.node(node).role == "spare");
    lab.holdfast("undrain", node, &[]);
}

fn rejoin_crash(lab: &Lab) {
    let node = lab.backup();
    for _ in 0..3 {
        lab.run(&["kill", node]);
        lab.start_node(node, &[]);
        jitter(0..300);
    }
    undergo(lab, Fault::Kill(node));
}

fn rejoin_cut(lab: &Lab) {
    let node = remove_backup(lab);
    lab.start_node(node, &[]);
    jitter(0..100);
    impair(lab, 500, &["cut", node, "link"]);
}

fn restart_all(lab: &Lab) {
    let client = lab.load("cut", ECHO, "echo -n 20 --size 64 --interval 10");
    lab.await_traffic();
    lab.nodes().for_each(|node| lab.signal(node, Signal::KILL));
    lab.nodes().for_each(|node| _ = lab.run(&["kill", node]));
    lab.run(&["start"]);
    assert!(client.wait(40).is_err(), "clients should fail after a restart of the whole cluster");
    assert!(count(&client.json()["resets"]) > 0, "clients should receive a RST");
}

fn trio_part(lab: &Lab) {
    for (one, other) in [("a", "b"), ("a", "c"), ("b", "c")] {
        impair(lab, 1500, &["cut", one, other]);
        lab.settle();
    }
}

fn trio_backups(lab: &Lab) {
    let primary = lab.primary();
    let backups = || lab.nodes().filter(|node| *node != primary);
    backups().for_each(|node| _ = lab.run(&["kill", node]));
    elapse(1000);
    backups().for_each(|node| lab.start_node(node, &[]));
}

fn trio_rejoin_crash(lab: &Lab) {
    let primary = lab.primary();
    lab.start_node(remove_backup(lab), &[]);
    jitter(0..300);
    undergo(lab, Fault::Kill(primary));
}

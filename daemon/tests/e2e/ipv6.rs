//! IPv6 tests: the services as seen by standard tools, and takeovers.

use std::process::Stdio;

use crate::takeover::{INTERACTIVE, add_big_file, all_clients};
use harness::{Fault, Lab, Scenario, VIP6, VMAC, elapse, wait_for};

const ECHO: &str = "[fd77::100]:7";

fn ping(lab: &Lab) {
    let output = lab.client("ping").args(["-6", "-c", "2", "-W", "2", VIP6]).output();
    let output = output.expect("cannot run ping");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn ipv6_only_lan_carries_heartbeats() {
    let lab = Lab::up();
    lab.start_ipv6_only();
    let client = lab.load("echo", ECHO, INTERACTIVE);
    lab.await_traffic();
    // Without heartbeats on the LAN, the backup would now take over.
    lab.run(&["loss", "link", "100"]);
    wait_for("node a to lose its backup", 10, || lab.status()["a"]["in_sync"] == false);
    elapse(500);
    let status = lab.status();
    assert_eq!((&status["primary"], &status["b"]["role"]), (&"a".into(), &"spare".into()));
    Scenario::new(&lab, [&client]).verify();
}

/// Returns the MAC address for the VIP in the client's neighbor cache.
fn neighbor(lab: &Lab) -> String {
    let output = lab.client("ip").args(["-6", "neighbour", "show", VIP6]).output();
    let text = String::from_utf8(output.expect("cannot run ip").stdout)
        .expect("the output is not valid UTF-8");
    let words: Vec<&str> = text.split_whitespace().collect();
    let at =
        words.iter().position(|word| *word == "lladdr").expect("the VIP has no neighbor entry");
    words[at + 1].to_owned()
}

fn survives(start: impl FnOnce(&Lab)) {
    let lab = Lab::up();
    add_big_file(&lab);
    start(&lab);
    let clients = all_clients(&lab, &format!("[{VIP6}]"));
    let scenario = Scenario::new(&lab, &clients);
    scenario.survive(&[Fault::Kill("a")]);
    scenario.verify();
}

#[test]
fn clients_survive_a_primary_crash() {
    survives(|lab| {
        lab.run(&["start"]);
    });
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_primary_crash_without_ipv4() {
    survives(|lab| {
        lab.start_ipv6_only();
        lab.run(&["loss", "link", "1"]);
    });
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_primary_crash_with_lan_and_link_loss() {
    survives(|lab| {
        lab.run(&["start"]);
        lab.run(&["loss", "lan", "1"]);
        lab.run(&["loss", "link", "1"]);
    });
}

#[test]
fn ping_and_neighbor_entry_survive_a_takeover() {
    let lab = Lab::with_pair();
    ping(&lab);
    assert_eq!(neighbor(&lab), VMAC);
    lab.fail_over_from("a");
    ping(&lab);
    assert_eq!(neighbor(&lab), VMAC);
}

#[test]
fn closed_port_refuses_immediately() {
    let lab = Lab::with_pair();
    let output = lab
        .client("socat")
        .args(["-T", "5", "-", &format!("TCP6:[{VIP6}]:4242,connect-timeout=5")])
        .stdin(Stdio::null())
        .output()
        .expect("cannot run socat");
    assert!(String::from_utf8_lossy(&output.stderr).contains("Connection refused"));
}

#[test]
fn conns_lists_and_filters_ipv6_connections() {
    let lab = Lab::with_pair();
    let client = lab.load("idle", ECHO, "idle -n 3");
    wait_for("the connections to open", 10, || {
        lab.status()["a"]["connections"].as_u64() >= Some(3)
    });
    let conns = |filter: &[&str]| {
        let output = lab.holdfast("conns", "a", filter);
        output.lines().filter(|line| line.contains("[fd77::100]:7")).count()
    };
    assert_eq!(conns(&[]), 3);
    assert_eq!(conns(&["src", "fd77::/64"]), 3);
    assert_eq!(conns(&["dst", "[fd77::10]"]), 3);
    assert_eq!(conns(&["dst", "[fd77::11]"]), 0);
    Scenario::new(&lab, [&client]).verify();
}

#[test]
fn mld_snooping_switch_tracks_the_primary() {
    let lab = Lab::up();
    let bridge = |key: &str, value: &str| {
        let set = ["link", "set", "lan", "type", "bridge", key, value];
        let done = lab.client("ip").args(set).status().expect("cannot run ip");
        assert!(done.success(), "{key} {value}");
    };
    bridge("mcast_snooping", "1");
    bridge("mcast_querier", "1");
    bridge("mcast_startup_query_interval", "100");
    bridge("mcast_query_response_interval", "50");
    lab.run(&["start"]);
    let groups = || {
        let output = lab.client("bridge").args(["mdb", "show", "dev", "lan"]).output();
        String::from_utf8(output.expect("cannot run bridge").stdout)
            .expect("the output is not valid UTF-8")
    };
    let listens = |port: &str| {
        let on_port = |line: &&str| line.contains(&format!("port {port}"));
        groups().lines().filter(on_port).any(|line| line.contains("ff02::1:ff00:100"))
    };
    wait_for("the switch to learn the multicast groups of node a", 10, || listens("lan-a"));
    assert!(!listens("lan-b"), "{}", groups());
    ping(&lab);
    lab.run(&["kill", "a"]);
    wait_for("the switch to learn the multicast groups of node b", 10, || listens("lan-b"));
    let flush = ["-6", "neighbour", "flush", "dev", "lan"];
    assert!(lab.client("ip").args(flush).status().expect("cannot run ip").success());
    ping(&lab);
}

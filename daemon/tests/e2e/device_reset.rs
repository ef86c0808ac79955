//! A driver reports that its device was reset. No virtual device does so, so a preloaded library raises the event.

use harness::{Client, Lab, VIP, peer_of, wait_for};

const LAN: &str = "net_af_packet0";
const LINK: &str = "net_af_packet1";

fn start(options: &[&str]) -> (Lab, Client) {
    let lab = Lab::up_with(&[&["--vdev", "net_af_packet"], options].concat()).with_slow_detection();
    lab.write("reset.c", include_str!("device_reset.c"));
    lab.sh("cc -D_GNU_SOURCE -shared -fPIC $(pkg-config --cflags libdpdk) -o reset.so reset.c");

    for node in lab.nodes() {
        let environment = format!("LD_PRELOAD='$WORK/reset.so' RESET_FILE='$WORK/reset-{node}'");
        let holdfast = harness::holdfast_path();
        lab.write(node, &format!("#!/bin/sh\n{environment} exec '{holdfast}' \"$@\""));
        lab.sh(&format!("chmod +x {node}"));
        lab.run_with(&[("LAB_HOLDFAST", lab.scratch(node).to_str().unwrap())], &["start", node]);
    }
    lab.settle();

    let client = lab.load("echo", &format!("{VIP}:7"), "echo -n 20 --interval 50");
    lab.await_traffic();
    (lab, client)
}

fn await_starts(lab: &Lab, node: &str, count: usize) {
    wait_for("the node to restart", 30, || lab.log(node).matches("node started").count() == count);
}

#[test]
fn node_restarts_itself_and_the_pair_keeps_its_connections() {
    let (lab, client) = start(&[]);
    let first = lab.primary();

    for (node, device) in [(first, LAN), (peer_of(first), LINK)] {
        assert_eq!(lab.primary(), node);
        lab.write(&format!("reset-{node}"), device);
        await_starts(&lab, node, 2);
        lab.settle();
        lab.await_traffic();
    }
    client.finish();
}

#[test]
fn nodes_whose_spare_links_are_reset_together_restart_in_turn() {
    let (lab, client) = start(&["--links", "2"]);
    for node in lab.nodes() {
        lab.write(&format!("reset-{node}"), LINK);
    }

    lab.nodes().for_each(|node| await_starts(&lab, node, 2));
    lab.settle();
    lab.await_traffic();
    client.finish();
}

#[test]
fn only_holder_of_working_connections_postpones_its_restart() {
    let (lab, client) = start(&[]);
    let node = lab.primary();
    lab.terminate(peer_of(node));

    lab.write(&format!("reset-{node}"), LINK);
    wait_for("the node to postpone", 30, || lab.log(node).contains("postponed the restart"));
    lab.await_traffic();

    client.finish();
    await_starts(&lab, node, 2);
}

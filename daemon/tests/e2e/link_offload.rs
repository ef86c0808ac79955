//! The log in bundles and on several workers, over real kernel interfaces.

use crate::relay::{relay, serve};
use harness::{Lab, VIP, VIP6, count, in_namespace, wait_for};

const BYTES: u64 = 30_000_000;

fn upload(lab: &Lab, target: &str, extra_args: &[&str]) -> harness::Client {
    let bytes = BYTES.to_string();
    lab.probe(&[&["upload-echo", "--target", target, "--bytes", &bytes], extra_args].concat())
}

fn run_in(namespace: &str, program: &str, arguments: &[&str]) {
    let status = in_namespace(namespace, program).args(arguments).status();
    assert!(status.is_ok_and(|status| status.success()), "{program} {arguments:?} failed");
}

fn counter(lab: &Lab, node: &str, name: &str) -> u64 {
    let status = lab.status();
    let workers = status[node]["details"]["workers"].as_array().expect("no worker list");
    workers.iter().map(|worker| count(&worker["counters"][name])).sum()
}

/// Uploads at full speed through a relay, and kills the primary in the middle.
fn assert_bulk_survives_a_takeover(lab: &Lab) {
    let before = lab.counter("lan_rx_bytes");
    let target = format!("{VIP}:9000");
    let arguments = ["upload-echo", "--target", &target, "--bytes", "300000000"];
    let mut clients = [lab.probe(&arguments), lab.probe(&arguments)];
    wait_for("the uploads to make progress", 20, || lab.counter("lan_rx_bytes") > before + BYTES);
    lab.run(&["kill", "a"]);
    assert!(clients.iter_mut().any(|client| client.is_running()), "the uploads ended too early");
    clients.into_iter().for_each(|client| drop(client.must_succeed()));
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn log_is_bundled_whether_the_link_splits_merges_or_drops_bundles() {
    let _alone = harness::run_alone();
    let lab = Lab::up().set("LAB_LINK_MTU", "1500");
    let lab = lab.set("LAB_EXTRA", relay(9000, "swmu", &["10.77.0.10:9000"]));
    lab.run(&["down"]);
    lab.run(&["up"]);
    let _backend = serve(&lab, "10.77.0.10:9000");
    lab.run(&["start"]);
    // Returns the number of frames that node a sent and that node b received on the link for one upload.
    let frames = || {
        let counts = || [lab.counter("link_tx_frames"), counter(&lab, "b", "link_rx_frames")];
        let before = counts();
        upload(&lab, &format!("{VIP}:7"), &[]).must_succeed();
        let after = counts();
        (after[0] - before[0], after[1] - before[1])
    };
    let (unbundled, few) = (BYTES / 1500, BYTES / 1500 / 2);
    let (sent, received) = frames();
    assert!(sent < few && received < few, "whole: {sent} sent, {received} received");

    run_in("hf-a", "ethtool", &["-K", "link0", "tso", "off"]);
    let (sent, received) = frames();
    assert!(sent < few && received > unbundled, "split: {sent} sent, {received} received");

    run_in("hf-b", "ethtool", &["-K", "link0", "gro", "on"]);
    let (sent, received) = frames();
    assert!(sent < few && received < few, "merged: {sent} sent, {received} received");

    let firewall = "table netdev firewall { chain out { \
        type filter hook egress device link0 priority 0; meta l4proto tcp drop; }; }";
    run_in("hf-a", "nft", &[firewall]);
    let (sent, _) = frames();
    assert!(sent > unbundled, "dropped: {sent} sent");
    assert_eq!(lab.status()["b"]["in_sync"], true);
    run_in("hf-a", "nft", &["delete table netdev firewall"]);
    wait_for("a trial bundle to get through", 30, || frames().0 < few);

    assert_bulk_survives_a_takeover(&lab);
}

#[test]
fn two_workers_receive_their_own_frames_and_survive_a_takeover() {
    let _alone = harness::run_alone();
    let lab = Lab::up().with_slow_detection().set("LAB_CORES", "0,1");
    let lab = lab.set("LAB_EXTRA", relay(9000, "swmu", &["10.77.0.10:9000"]));
    let _backend = serve(&lab, "10.77.0.10:9000");
    lab.run(&["start"]);
    for target in [format!("{VIP}:9000"), format!("[{VIP6}]:7")] {
        lab.probe(&["echo", "--target", &target, "-n", "50", "--duration", "1"]).must_succeed();
    }
    let status = lab.status();
    for node in ["a", "b"] {
        for worker in status[node]["details"]["workers"].as_array().expect("no worker list") {
            let [lan, link, handed_off] = ["lan_rx_frames", "link_rx_frames", "handed_over"]
                .map(|name| count(&worker["counters"][name]));
            assert!(link > 100, "a worker of node {node} received only {link} frames on the link");
            assert!(handed_off * 100 < lan + link, "{handed_off} of {lan} + {link} on {node}");
        }
    }
    assert_bulk_survives_a_takeover(&lab);
}

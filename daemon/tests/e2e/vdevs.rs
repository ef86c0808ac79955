//! A new user's path on DPDK's virtual devices: `init`, a restart, and the report.

use harness::{Backend, ECHO, Lab, Scenario, VIP, count, items, wait_for};
use serde_json::Value;

use crate::host::{echo_client, verify};

fn assert_driver(lab: &Lab, node: &str, driver: &str) {
    let details = lab.node(node).details;
    let drivers = Vec::from_iter(items(&details["ports"]).iter().map(|port| &port["driver"]));
    assert_eq!(drivers, [driver, driver]);
}

/// Runs a short `holdfast lab report`. Returns the results, and checks what the terminal and the page have in common.
fn report(lab: &Lab, vdev: &str, expected: &[&str]) -> Value {
    let mut report = std::process::Command::new(harness::holdfast_path());
    report.args(["lab", "report", "--vdev", vdev, "--html", "it's.html", "--json", "r.json"]);
    report.args("-n 4 --duration 0.3 --rates 500".split(' '));
    if vdev != "net_memif" {
        report.args(["--failover-duration", "3"]);
    }
    report.env("LAB_DIR", lab.file("")).env("LAB_DETECTION_MS", "500");
    report.env("LAB_BURST_SIZE", "8");
    let text = harness::stdout_of(report.current_dir(lab.scratch("")));

    let html = String::from_utf8(lab.read("it's.html")).unwrap();
    let node = format!("Node a (primary) on {vdev}");
    let common = [
        &node,
        "in the gate",
        "per poll",
        "PASSED",
        "detection timeout 500 ms, commit rule all, burst size 8",
        "forwarded 500/s",
    ];
    for part in common.iter().chain(expected) {
        assert!(text.contains(part) && html.contains(part), "{part}: {text}");
    }
    assert!(!lab.file("").exists(), "the lab was not removed");

    let runs: Value = serde_json::from_slice(&lab.read("r.json")).unwrap();
    let gated = count(&runs[1]["nodes"][0]["histograms"]["gate_ns"]["count"]);
    assert!(gated >= count(&runs[1]["requests"]).max(1), "{gated}");
    for name in ["requests", "connections", "download", "upload"] {
        assert_measured(&runs, &["forwarded", "relayed"], name);
    }
    for name in ["requests", "connections"] {
        assert_measured(&runs, &["routed"], name);
    }
    runs
}

fn assert_measured(runs: &Value, modes: &[&str], workload: &str) {
    for mode in modes {
        let name = format!(": {mode} {workload}");
        let is_wanted = |run: &&Value| run["label"].as_str().unwrap().ends_with(&name);
        let run = items(runs).iter().find(is_wanted).unwrap_or_else(|| panic!("no run{name}"));

        let primary = &run["nodes"][0];
        assert!(
            run["throughput_bps"].as_f64() > Some(0.0) && run["limited_by"].is_string(),
            "{name}"
        );
        assert!(count(&primary["packets"]) > count(&run["requests"]), "{name}");
        assert!(count(&primary["busy_ns"][0]) > 0, "{name}");
    }
}

#[test]
fn report_has_all_rates_and_a_verified_failover_on_both_vdevs() {
    let _alone = harness::run_alone();
    let lab = Lab::up();
    assert!(lab.sh("! holdfast lab report 2>&1").contains("a lab is already up"));
    lab.run(&["down"]);

    for vdev in ["net_af_packet", "net_tap"] {
        let runs =
            report(&lab, vdev, &["node b took over from node a", "node a took over from node b"]);
        for failover in [&runs[2], &runs[5]] {
            assert!(count(&failover["stalls"]["max_us"]) >= 400_000, "the primary was not killed");
        }
    }
}

#[test]
fn report_over_memif_adds_bare_packets_and_omits_the_failover() {
    let _alone = harness::run_alone();
    let lab = Lab::up();
    lab.run(&["down"]);

    let runs = report(&lab, "net_memif", &["forwarded 64 B packets", "There is no failover"]);
    let packets = items(&runs).last().unwrap();
    let returned = count(&packets["requests"]);
    assert!(returned > 0 && returned <= count(&packets["nodes"][0]["packets"]), "{returned}");
}

/// A TAP device has one queue, through which the other thread must send. `net_af_packet` has a queue for each thread.
#[test]
fn dpdk_generator_sweeps_with_two_threads() {
    let _alone = harness::run_alone();
    let lab = Lab::up_with(&["--vdev", "net_af_packet"]).with_slow_detection();
    lab.run(&["start"]);
    lab.sh("ip link add load0 up type veth peer name load1 && ip link set load1 master lan up");

    for device in ["net_tap --device tap9 --bridge lan", "net_af_packet --device load0"] {
        lab.sh(&format!(
            "holdfast-perf sweep --profile {device} --address 10.77.0.60/24 --threads 2 --target {ECHO} \
             -n 9 --duration 0.3 --rates 300 --service built-in=7,9,19 --html r.html --json r.json"
        ));

        let runs: Value = serde_json::from_slice(&lab.read("r.json")).unwrap();
        assert_eq!(items(&runs).len(), 6);
        assert_eq!(
            (count(&runs[0]["connections"]["alive"]), count(&runs[0]["generator"]["threads"])),
            (9, 2)
        );
        assert!(
            items(&runs).iter().all(|run| run["throughput_bps"].as_f64() > Some(0.0)),
            "{device}"
        );
    }
}

#[test]
fn tap_node_rejoins_its_bridges_after_a_restart() {
    let lab = Lab::up_with(&["--vdev", "net_tap"]).with_slow_detection();
    lab.run(&["start"]);
    assert_driver(&lab, "a", "net_tap");
    let clients = [echo_client(&lab, "client", &format!("TCP:{ECHO}"))];
    Scenario::new(&lab, &clients).await_progress();

    lab.fail_over_from("a");
    lab.run(&["start", "a"]);
    lab.fail_over_from("b");
    verify(&lab, &clients);
}

#[test]
fn node_warns_about_the_offloads_of_a_veth_peer() {
    let lab = Lab::up_with(&["--vdev", "net_af_packet"]).with_slow_detection();
    lab.sh("ethtool -K lan-a tx on");
    lab.run(&["start"]);
    assert_driver(&lab, "a", "net_af_packet");
    assert!(lab.log("a").contains("ip netns exec hf-client ethtool -K lan-a tx off"));
    assert!(!lab.log("b").contains("ethtool"));
}

#[test]
fn init_makes_a_pair_on_net_tap() {
    init_and_fail_over("net_tap", "--lan br-lan0 --link br-link0");
}

#[test]
fn init_makes_a_pair_with_a_witness_on_net_af_packet() {
    init_and_fail_over(
        "net_af_packet",
        "--profile net_af_packet --lan lan0 --link link0 --witness 10.79.0.9 \
         --peer-management 10.79.0.2",
    );
}

fn init_and_fail_over(vdev: &str, options: &str) {
    let lab = Lab::up_with(&["--vdev", vdev, "--backend", "--register", "raft"]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    let pair =
        "--vip $VIP/24 --address 10.77.0.1 --peer 10.77.0.2 --port 9000 --backend 10.77.0.20";
    lab.sh_on("a", &format!("holdfast init --directory a {pair} {options}"));

    let join = "holdfast init --join - <a/node.toml --directory";
    assert!(lab.sh_on("b", &format!("! {join} b --lan eth9 2>&1")).contains("eth9 does not exist"));
    lab.sh_on("b", &format!("{join} b --cores 0"));
    let _witness = options.contains("--witness").then(|| {
        lab.sh_on("w", &format!("{join} w"));
        lab.spawn_on("w", "witness", "exec nice -n -20 holdfast witness -c w/witness.toml")
    });

    let nodes = ["a", "b"].map(|node| {
        let admin = format!("printf '[admin]\\nsocket = \"%s\"' $LAB_DIR/{node}.sock");
        let run =
            format!("exec nice -n -20 holdfast run -c {node}/node.toml 2>$LAB_DIR/{node}.log");
        lab.spawn_on(node, "node", &format!("{admin} >>{node}/node.toml; {run}"))
    });
    lab.settle();
    lab.await_backends("");
    assert_driver(&lab, "b", vdev);
    let clients = [echo_client(&lab, "client", &format!("TCP:{VIP}:9000"))];
    Scenario::new(&lab, &clients).await_progress();

    let survivor = lab.backup();
    nodes[usize::from(survivor == "a")].kill();
    wait_for("the takeover", 10, || lab.node(survivor).serving);
    verify(&lab, &clients);
}

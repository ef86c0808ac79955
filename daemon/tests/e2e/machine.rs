//! A node configures the machine at startup, so settings lost in a reboot need no manual repair.

use serde_json::Value;

use harness::{ECHO, Lab, RATE, holdfast_path, in_namespace};

fn run(node: &str, command: &str) -> String {
    let args: Vec<&str> = command.split(' ').collect();
    let output = in_namespace(&format!("hf-{node}"), args[0]).args(&args[1..]).output();
    let output = output.expect("cannot run the command");
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn nodes_start_with_interfaces_down_and_gro_enabled() {
    let lab = Lab::up();
    // Without TSO, the kernel segments what it sends to the nodes, and GRO on their interfaces coalesces it again.
    for port in ["lan-a", "lan-b"] {
        run("client", &format!("ethtool -K {port} tso off"));
    }
    for node in ["a", "b"] {
        run(node, "ethtool -K lan0 gro on");
        run(node, "ip link set lan0 down");
        run(node, "ip link set link0 down mtu 1500");
    }
    // This waits until both nodes are in sync.
    lab.run(&["start"]);
    for node in ["a", "b"] {
        assert!(run(node, "ethtool -k lan0").contains("generic-receive-offload: on"));
        assert!(run(node, "ip link show link0").contains("mtu 9000"));
    }
    let upload = ["upload-echo", "--target", ECHO, "--bytes", "8000000"];
    lab.probe(&[&upload[..], &RATE].concat()).must_succeed();
}

#[test]
fn doctor_changes_an_interface_only_with_fix() {
    let lab = Lab::up_with(&["--vdev", "af_packet_dpdk"]);
    lab.run(&["start"]);
    let file = lab.file("a.toml");
    let doctor = |extra_args: &[&str]| -> Value {
        let mut doctor = in_namespace("hf-a", &holdfast_path());
        doctor.args(["doctor", "--json", "-c"]).arg(&file).args(extra_args);
        serde_json::from_slice(&doctor.output().expect("cannot run holdfast doctor").stdout)
            .expect("the output is not valid JSON")
    };
    let gro_enabled = || run("a", "ethtool -k lan0").contains("generic-receive-offload: on");
    run("a", "ethtool -K lan0 gro on");
    let report = doctor(&[]);
    assert!(report["done"].is_null() && gro_enabled());
    assert!(report["findings"].to_string().contains("a.toml --fix"), "{report}");
    let done = doctor(&["--fix"])["done"].to_string();
    assert!(done.contains("disabled gro on lan0") && !gro_enabled(), "{done}");
}

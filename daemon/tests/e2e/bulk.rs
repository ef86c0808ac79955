//! GSO segments through the kernel in both directions, for a built-in service, a relay and a forwarded connection.

use crate::relay::{forward, relay, serve};
use harness::{Lab, VIP, VIP6, wait_for};

/// Node a offloads segmentation to the kernel. Node b, which takes over, segments and checksums in software.
#[test]
#[ignore = "slow: run with scripts/test --all"]
fn gso_segments_pass_with_and_without_tso() {
    let _alone = harness::run_alone();
    let (v4, v6) = ("10.77.0.10:9000", "[fd77::10]:9000");
    let forwarded = forward(9004, "swmu", &[v4]) + &forward(9006, "swmu", &[v6]);
    let lab = Lab::up().set("LAB_EXTRA", forwarded + &relay(9000, "swmu", &[v4]));
    let profile = lab.file("b.profile.toml");
    std::fs::write(profile, "[offloads]\ntx_tcp_checksum = false")
        .expect("cannot write the profile");
    let _backends = [v4, v6].map(|address| serve(&lab, address));
    lab.run(&["start"]);
    let targets = [
        format!("{VIP}:7"),
        format!("[{VIP6}]:9000"),
        format!("{VIP}:9004"),
        format!("[{VIP6}]:9006"),
    ];
    let counts = || ["long_segments", "lan_rx_frames"].map(|name| lab.counter(name));
    let upload = |target: &str, extra_args: &[&str]| {
        lab.probe(
            &[&["upload-echo", "--target", target, "--bytes", "30000000"], extra_args].concat(),
        )
    };
    for target in &targets {
        let before = counts();
        upload(target, &[]).must_succeed();
        let [gso_segments, received] = counts();
        assert!(gso_segments > before[0] + 100, "{target}: too few GSO segments were sent");
        assert!(
            received - before[1] < 30_000_000 / 1500,
            "{target}: too few received frames were coalesced"
        );
    }
    let before = lab.counter("lan_rx_bytes");
    let clients = targets.map(|target| upload(&target, &["--rate", "100"]));
    wait_for("the uploads to make progress", 20, || {
        lab.counter("lan_rx_bytes") > before + 20_000_000
    });
    lab.run(&["kill", "a"]);
    clients.into_iter().for_each(|client| drop(client.must_succeed()));
}

/// Sequence numbers, byte counts and buffer leases all wrap around on the way.
#[test]
#[ignore = "slow: run with scripts/test --all"]
fn connections_carry_more_than_4_gib_across_a_failover() {
    const BYTES: u64 = 4_500_000_000;
    let _alone = harness::run_alone();
    let backend = "10.77.0.10:9000";
    let forwarded = forward(9004, "swmu", &[backend]);
    let services = forwarded + &relay(9000, "swmu", &[backend]);
    let lab = Lab::up().with_slow_detection().set("LAB_EXTRA", services);
    let _backend = serve(&lab, backend);
    lab.run(&["start"]);

    let clients = [9000, 9004].map(|port| {
        let target = format!("{VIP}:{port}");
        lab.probe(&["upload-echo", "--target", &target, "--bytes", &BYTES.to_string()])
    });
    // Each byte arrives twice, from the client and from the backend.
    wait_for("half of the data to pass", 600, || lab.counter("lan_rx_bytes") > 2 * BYTES);
    lab.fail_over_from(lab.primary());

    for client in clients {
        client.wait(600).unwrap();
    }
}

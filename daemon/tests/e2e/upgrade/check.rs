//! The verdicts of `upgrade-check`, and a state transfer that outlasts every fixed timeout.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::time::Instant;

use harness::{Lab, Service, VIP, count, items, text, wait_for};
use serde_json::Value;

use super::{SLOW_DETECTION, assert_approved, build, check, upgrade};
use crate::fast_path::Connection;
use crate::unit::restart_like_systemd;

#[track_caller]
pub fn assert_refused(verdict: &Value, expected: &str) {
    let is_expected = |obstacle: &Value| text(obstacle).contains(expected);
    let is_named = items(&verdict["obstacles"]).iter().any(is_expected);
    assert!(verdict["way"] == "none" && is_named, "{verdict}");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn other_binaries_and_pending_edits_are_examined() {
    let old = build("last-release");
    let lab = Lab::up();
    lab.start_with(&[SLOW_DETECTION, ("LAB_HOLDFAST", &old)]);

    // Each script stands for a release that differs from the last one only in its output.
    for (edit, obstacle) in [
        ("s/^holdfast [0-9.]*$/holdfast 0.6.9/", "it is older than"),
        ("/detection_timeout/s/1000/999/", "it reads the files differently"),
    ] {
        lab.write("other", &format!("#!/bin/sh\n{old} \"$@\" | sed '{edit}'\n"));
        lab.sh("chmod +x other");
        assert_refused(&check(&lab, "a", &[lab.scratch("other").to_str().unwrap()]), obstacle);
    }

    let by_old = format!("{old} upgrade-check -s $LAB_DIR/a.sock $(command -v holdfast) --json");
    assert_approved(&serde_json::from_str(&lab.sh(&by_old)).unwrap());

    // A release could reject the running configuration, although it accepts the edited one.
    lab.sh("sed -i '/^shards/a tls_without_fence = true' $LAB_DIR/a.toml");
    assert_refused(&check(&lab, "a", &[]), "tls_without_fence is not in effect");
    lab.sh("sed -i s/tls_without_fence/allow_split_brain/ $LAB_DIR/a.toml");
    assert_refused(&check(&lab, "a", &[]), "cannot reload its file");
    lab.sh("sed -i /allow_split_brain/d $LAB_DIR/a.toml");

    lab.add_file("new.html", b"new");
    assert_refused(&check(&lab, "a", &[]), "served files");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn slow_link_in_host_mode() {
    copy_a_large_state(&["--host", "--register", "raft"], "lan0");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn slow_link_between_appliances() {
    copy_a_large_state(&[], "link0");
}

/// The last release would abandon the transfer, so the upgrade is refused. This release completes it for a rollback.
fn copy_a_large_state(options: &[&str], device: &str) {
    const BACKEND: &str = "10.77.0.10:9000";
    const BUFFERED_MIB: u64 = 160;

    let relayed = Service::relay("relayed", 8080)
        .keys("send_buffer_kib = 1024\nrecv_buffer_kib = 1024")
        .backend("x", BACKEND);
    let forwarded =
        Service::relay("forwarded", 8081).pool_keys("forward = true").backend("x", BACKEND);
    let services = format!("{relayed}{forwarded}");
    let old = build("last-release");
    let settings = [SLOW_DETECTION, ("LAB_EXTRA", &services)];
    let old_settings = [&settings[..], &[("LAB_HOLDFAST", &old)]].concat();

    let lab = Lab::up_with(options);
    let listener = lab.as_client(|| {
        std::fs::write("/proc/sys/net/ipv4/tcp_rmem", "4096 32768 32768").unwrap();
        std::fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 4194304 4194304").unwrap();
        TcpListener::bind(BACKEND).unwrap()
    });
    lab.start_with(&old_settings);
    lab.settle();
    let open = |port| Connection::open(&lab, &listener, &format!("{VIP}:{port}"));
    let relays = Vec::from_iter((0..BUFFERED_MIB).map(|_| open(8080)));
    let forwarded = open(8081);

    // The clients read only later, so the nodes buffer nearly all of the data.
    let data = Vec::from_iter((0..1 << 20).map(|at| (at ^ at >> 8) as u8));
    let fill_buffers = |node| {
        relays.iter().for_each(|relay| (&relay.backend).write_all(&data).unwrap());
        wait_for("the buffers to fill", 120, || {
            let memory = &lab.node(node).details["memory"];
            let bytes = count(&memory["pool_blocks_used"]) * count(&memory["block_bytes"]);
            bytes >> 20 > BUFFERED_MIB * 9 / 10
        });
    };
    let read_buffers = || {
        let mut received = vec![0; data.len()];
        for relay in &relays {
            (&relay.client).read_exact(&mut received).unwrap();
            assert!(received == data);
        }
    };
    let limit = format!("tc qdisc add dev {device} root tbf rate 100mbit burst 512k latency 20ms");

    fill_buffers("a");
    lab.sh_on("a", &limit);
    let verdict = check(&lab, "a", &[]);
    assert_refused(&verdict, "abandons a state transfer");
    assert_eq!(verdict["pause"]["link_source"], "qdisc");
    assert_approved(&check(&lab, "a", &["--link-mbit", "1000"]));
    lab.sh_on("a", &format!("tc qdisc delete dev {device} root"));
    read_buffers();
    upgrade(&lab, &settings);
    lab.settle();

    restart_like_systemd(&lab, "a", &old_settings);
    fill_buffers("b");
    forwarded.exchange(1, 1);
    lab.sh_on("b", &limit);
    let verdict = check(&lab, "b", &[&old]);
    assert_approved(&verdict);

    let started = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| lab.holdfast("drain", "b", &["--wait=3"]));
        let is_copying = || lab.node("b").details["member"]["switchover"]["progressing"] == true;
        wait_for("the transfer to begin", 10, is_copying);
        forwarded.exchange(1, 1);
        assert!(is_copying(), "a forwarded connection should not wait for the transfer");
    });
    eprintln!("the drain took {:?}: {verdict}", started.elapsed());
    assert!(started.elapsed().as_secs() > 10, "the transfer should outlast the timeouts");
    assert_eq!(lab.primary(), "a");
    read_buffers();
}

//! Reads the nodes' latency histograms while kernel clients put load on the pair.

use serde_json::Value;

use crate::fast_path::{Connection, listen, service};
use harness::{ECHO, Lab, count, wait_for};

/// Returns the output of `holdfast status --latency` for `node`.
fn latency_of(lab: &Lab, node: &str, extra_args: &[&str]) -> String {
    lab.holdfast("status", node, &[&["--latency"], extra_args].concat())
}

fn histograms_of(lab: &Lab, node: &str, extra_args: &[&str]) -> Value {
    let text = latency_of(lab, node, &[&["--json"], extra_args].concat());
    serde_json::from_str(&text).expect("the output is not valid JSON")
}

#[track_caller]
fn assert_consistent(report: &Value, name: &str) {
    let all = &report["all"][name];
    let values: Vec<u64> = ["min", "p50", "p90", "p99", "p99_9", "max"]
        .iter()
        .map(|value| all[value].as_u64().expect("the statistic is not a number"))
        .collect();
    assert!(values.is_sorted() && values[0] > 0, "{name}: {values:?}");
    let buckets = all["buckets"].as_array().expect("the histogram has no buckets");
    let counted: u64 = buckets.iter().filter_map(|bucket| bucket["count"].as_u64()).sum();
    assert_eq!(all["count"].as_u64(), Some(counted), "{name}");
}

#[test]
fn histograms_fill_on_both_nodes_and_can_be_reset() {
    const MESSAGES: u64 = 100;
    let lab = Lab::with_pair();
    for node in ["a", "b"] {
        histograms_of(&lab, node, &["--reset"]);
    }
    lab.probe(&[
        "echo",
        "--target",
        ECHO,
        "-n",
        "4",
        "--size",
        "64",
        "--interval",
        "5",
        "--duration",
        "2",
    ])
    .must_succeed();

    let primary = histograms_of(&lab, "a", &["--reset"]);
    for name in ["rx_to_tx_ns", "gate_ns", "link_rtt_ns", "poll_ns", "batch_segments"] {
        let count = primary["all"][name]["count"].as_u64();
        assert!(count >= Some(MESSAGES), "{name}: {count:?}");
        assert_consistent(&primary, name);
    }
    let [total, gate, link] = ["rx_to_tx_ns", "gate_ns", "link_rtt_ns"]
        .map(|name| primary["all"][name]["min"].as_u64().expect("the minimum is not a number"));
    assert!(link <= gate && gate <= total, "expected link RTT <= gate time <= total latency");
    let median = primary["all"]["rx_to_tx_ns"]["p50"].as_u64();
    assert!(median < Some(1_000_000_000), "the median latency should be below one second");

    let backup = histograms_of(&lab, "b", &[]);
    assert!(backup["all"]["batch_segments"]["count"].as_u64() >= Some(MESSAGES));
    assert_eq!(backup["all"]["rx_to_tx_ns"]["count"], 0, "a backup must not send packets");

    let after_reset = histograms_of(&lab, "a", &[]);
    assert!(after_reset["since_us"].as_u64() > primary["since_us"].as_u64());
    assert!(
        after_reset["all"]["gate_ns"]["count"].as_u64()
            < primary["all"]["gate_ns"]["count"].as_u64()
    );
    let text = latency_of(&lab, "b", &["--per-core"]);
    assert!(text.contains("segments per poll: ") && text.contains("worker 0 on core"), "{text}");
}

const KERNEL_NOTE: &str = "packets that the kernel forwarded";

/// Opens a forwarded connection, and resets the histograms so that they exclude its handshake.
fn forwarded_connection(options: &[&str]) -> (Lab, Connection) {
    let lab = Lab::up_with(options).with_slow_detection().serving(service(1000, "10.77.0.20"));
    let connection = Connection::open(&lab, &listen(&lab), "10.77.0.100:1000");
    latency_of(&lab, "a", &["--reset"]);
    (lab, connection)
}

#[test]
fn forwarded_packets_are_timed() {
    let (lab, connection) = forwarded_connection(&["--backend", "--vdev", "net_af_packet"]);
    for _ in 0..100 {
        connection.exchange(1, 1);
    }

    let report = histograms_of(&lab, "a", &[]);
    assert!(count(&report["all"]["rx_to_tx_ns"]["count"]) >= 200, "{report}");
    assert_consistent(&report, "rx_to_tx_ns");
    assert!(!latency_of(&lab, "a", &[]).contains(KERNEL_NOTE));
}

#[test]
fn packets_that_the_kernel_forwards_are_reported_as_untimed() {
    let (lab, connection) = forwarded_connection(&["--backend", "--host"]);
    let untimed = || count(&histograms_of(&lab, "a", &[])["untimed_packets"]);
    wait_for("the kernel to forward packets", 20, || {
        for _ in 0..100 {
            connection.exchange(1, 1);
        }
        untimed() >= 100
    });
    assert!(latency_of(&lab, "a", &[]).contains(KERNEL_NOTE));

    // The node collects the kernel's counts periodically, so some can arrive after a reset.
    wait_for("a reset to clear the count", 20, || {
        latency_of(&lab, "a", &["--reset"]);
        untimed() == 0
    });
}

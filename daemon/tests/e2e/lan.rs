//! The service LAN fails at one node while its replication link stays up.

use std::io::Write as _;
use std::process::Stdio;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::takeover::{paired, survives_in};
use harness::{Lab, SLOW_DETECTION_MS, count, elapse, in_namespace, wait_for};

/// The maximum time from detecting the silent path (one detection timeout after the fault) to the switchover, in µs.
const MAX_SWITCHOVER_US: u64 = 3_000_000;

/// The directions in which a node's port on the client bridge drops all frames.
#[derive(Clone, Copy)]
struct Cut {
    from_node: bool,
    to_node: bool,
}

const BOTH: Cut = Cut { from_node: true, to_node: true };

fn nft(lab: &Lab, text: &str) {
    let mut nft = lab.client("nft");
    let mut child = nft.args(["-f", "-"]).stdin(Stdio::piped()).spawn().expect("cannot run nft");
    child
        .stdin
        .take()
        .expect("nft has no stdin")
        .write_all(text.as_bytes())
        .expect("cannot write to nft");
    assert!(
        child.wait().expect("cannot wait for nft").success(),
        "nft rejected the ruleset:\n{text}"
    );
}

fn cut(lab: &Lab, node: &str, Cut { from_node, to_node }: Cut) {
    let chain = |wanted: bool, hook: &str, interface: &str| match wanted {
        true => format!(
            "chain {hook} {{ type filter hook {hook} priority 0; {interface} lan-{node} drop; }}\n"
        ),
        false => String::new(),
    };
    let from = chain(from_node, "prerouting", "iifname");
    let to = chain(to_node, "postrouting", "oifname");
    nft(lab, &format!("table bridge holdfast_way {{\n{from}{to}}}\n"));
}

fn repair(lab: &Lab) {
    nft(lab, "delete table bridge holdfast_way\n");
}

/// Returns the LAN state that `node` reports.
fn lan(lab: &Lab, node: &str) -> String {
    lab.status()[node]["details"]["member"]["lan"].as_str().unwrap_or("unknown").to_owned()
}

fn epoch(lab: &Lab) -> u64 {
    count(&lab.status()["a"]["details"]["member"]["epoch"])
}

/// Returns the time of the first `event` in the log of `node`, by that node's clock.
fn at_us(lab: &Lab, node: &str, event: &str) -> Option<u64> {
    let log = lab.log(node);
    let line = log.lines().find(|line| line.contains(event));
    line?.split("at_us=").nth(1)?.split(' ').next()?.parse().ok()
}

/// Cuts the primary's LAN port and waits for the other node to become the primary.
fn cut_primary_lan(lab: &Lab, directions: Cut) {
    cut(lab, "a", directions);
    wait_for("node b to serve", 10, || lab.primary() == "b");
    // If only one direction is cut, only one node detects the silent path.
    let took_us = [("a", "handed_over"), ("b", "switched_over")]
        .into_iter()
        .find_map(|(node, end)| Some(at_us(lab, node, end)? - at_us(lab, node, "path_silent")?));
    let took_us = took_us.expect("neither node logged both events");
    assert!(took_us <= MAX_SWITCHOVER_US, "the switchover took {took_us} µs");
    wait_for("both nodes to determine their LAN state", 5, || {
        lan(lab, "a") == "silent" && lan(lab, "b") == "answers"
    });
}

fn assert_switchover_to_b(directions: Cut) {
    let lab = survives_in(
        Lab::up().with_slow_detection(),
        &[],
        |lab| {
            cut_primary_lan(lab, directions);
            elapse(1000);
            assert!(paired(lab, "b"), "the pair should stay in sync throughout");
            repair(lab);
        },
        |lab| paired(lab, "b") && lan(lab, "a") == "untested",
    );
    assert_eq!(epoch(&lab), 2, "expected exactly one role change");
    for event in ["lan_lost", "leaves_lan", "handed_over", "lan_regained"] {
        assert!(lab.log("a").contains(event), "{event} is missing from the log of node a");
    }
    assert!(!lab.log("b").contains("took_over"), "expected a switchover, not a takeover");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_the_loss_of_the_primarys_lan() {
    assert_switchover_to_b(BOTH);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_one_way_loss_of_the_primarys_lan() {
    assert_switchover_to_b(Cut { to_node: false, ..BOTH });
    assert_switchover_to_b(Cut { from_node: false, ..BOTH });
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn roles_are_unchanged_when_the_backup_loses_its_lan() {
    let lab = survives_in(
        Lab::up().with_slow_detection(),
        &[],
        |lab| {
            cut(lab, "b", BOTH);
            wait_for("both nodes to determine their LAN state", 5, || {
                lan(lab, "b") == "silent" && lan(lab, "a") == "answers"
            });
            elapse(2000);
            assert!(paired(lab, "a"), "the backup should stay in sync throughout");
            repair(lab);
        },
        |lab| paired(lab, "a") && lan(lab, "b") == "untested",
    );
    assert_eq!(epoch(&lab), 1);
    assert!(!lab.log("a").contains("switchover_began"));
}

/// Sets the bridge port of `node` to `up` or `down`, which simulates plugging in or unplugging its LAN cable.
fn set_lan_port(lab: &Lab, node: &str, state: &str) {
    let mut ip = lab.client("ip");
    let done = ip.args(["link", "set", &format!("lan-{node}"), state]).status();
    assert!(done.expect("cannot run ip").success());
}

/// Returns whether the LAN NIC of `node` has a carrier, according to its status and to its metrics.
fn carrier(lab: &Lab, node: &str) -> (bool, bool) {
    let mut curl = in_namespace(&format!("hf-{node}"), "curl");
    let curl = curl.args(["--silent", "--max-time", "5", "http://127.0.0.1:9464/metrics"]);
    let metrics = String::from_utf8(curl.output().expect("cannot run curl").stdout)
        .expect("the output is not valid UTF-8");
    let up = "holdfast_port_up{port=\"lan\",device=\"lan0\"} 1";
    let status = &lab.status()[node]["details"]["ports"][0];
    (status["carrier"] == true, metrics.lines().any(|line| line == up))
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn carrier_loss_switches_over_within_the_detection_timeout() {
    let _alone = harness::run_alone();
    let lab = survives_in(
        Lab::up()
            .with_slow_detection()
            .set("LAB_EXTRA", "[metrics]\nlisten = \"127.0.0.1:9464\"\n"),
        &[],
        |lab| {
            assert_eq!(carrier(lab, "a"), (true, true));
            set_lan_port(lab, "a", "down");
            let unplugged_at = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .expect("the system clock is before 1970");
            wait_for("node b to serve", 10, || lab.primary() == "b");
            let events = lab.holdfast("events", "a", &["--json"]);
            let mut events = events
                .lines()
                .map(|line| serde_json::from_str(line).expect("the output is not valid JSON"));
            let moved = events.find(|event: &Value| event["name"] == "handed_over");
            let moved_ms = count(&moved.expect("node a did not log a switchover")["unix_ms"]);
            let took_ms = moved_ms.saturating_sub(unplugged_at.as_millis() as u64);
            println!("the switchover took {took_ms} ms");
            assert!(took_ms <= SLOW_DETECTION_MS, "the switchover took {took_ms} ms");
            assert_eq!(carrier(lab, "a"), (false, false));
            let text = lab.holdfast("status", "a", &[]);
            assert!(text.contains("lan HAS NO CARRIER"), "{text}");
            elapse(1000);
            assert!(paired(lab, "b"), "the pair should stay in sync throughout");
            set_lan_port(lab, "a", "up");
        },
        |lab| paired(lab, "b") && lan(lab, "a") == "untested" && carrier(lab, "a") == (true, true),
    );
    assert_eq!(epoch(&lab), 2, "expected exactly one role change");
    assert!(lab.log("a").contains("has no carrier"));
    assert!(!lab.log("b").contains("took_over"), "expected a switchover, not a takeover");
}

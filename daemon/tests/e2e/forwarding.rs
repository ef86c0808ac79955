//! Connections forwarded to a kernel backend are as visible to operators as relayed ones, also after a takeover.

use serde_json::Value;

use crate::relay::{forward, serve};
use harness::{Lab, VIP, count, wait_for};

const BACKEND: &str = "10.77.0.10:9000";
const CONNECTIONS: u64 = 5;

fn rows(lab: &Lab, node: &str, filter: &str) -> Vec<Value> {
    let args: Vec<&str> = ["--json"].into_iter().chain(filter.split_whitespace()).collect();
    serde_json::from_str(&lab.holdfast("conns", node, &args)).expect("the output is not valid JSON")
}

/// Returns the bytes sent to and received from the backend and its connection count, as reported by `node`.
fn backend_counters(lab: &Lab, node: &str) -> [u64; 3] {
    let pools = lab.holdfast("backends", node, &["--json"]);
    let pools: Value = serde_json::from_str(&pools).expect("the output is not valid JSON");
    let backend = &pools[0]["backends"][0];
    ["bytes_to", "bytes_from", "connections"].map(|name| count(&backend[name]))
}

#[test]
fn forwarded_connections_are_visible_on_both_nodes() {
    let table = forward(5432, "swmu", &[BACKEND])
        .replace("kind = \"relay\"\n", "kind = \"relay\"\nlog_connections = true\n");
    let lab = Lab::up().set("LAB_EXTRA", table);
    let seen = serve(&lab, BACKEND);
    lab.run(&["start"]);
    let client = lab.load("echo", &format!("{VIP}:5432"), "echo -n 5 --size 64 --interval 10");

    let check = |node: &str| {
        let count_matching = |filter: &str| rows(&lab, node, filter).len() as u64;
        wait_for("all connections to be listed", 10, || {
            count_matching("service relay-5432 state established") == CONNECTIONS
        });
        assert_eq!(
            count_matching("dst 10.77.0.10:9000"),
            CONNECTIONS,
            "filtering by backend should match all connections"
        );
        assert_eq!(count_matching("state syn-sent"), 0);
        let row = rows(&lab, node, "service relay-5432").remove(0);
        assert_eq!(
            (&row["forwarded"], &row["backend"]["name"]),
            (&true.into(), &"server-0".into())
        );
        assert!(count(&row["bytes_in"]) >= 64 && count(&row["bytes_out"]) >= 64, "{row}");
        let [to, from, connections] = backend_counters(&lab, node);
        assert!(to >= 640 && from >= 640 && connections == CONNECTIONS, "{to} {from}");
        [to, from]
    };
    // The primary reports traffic only periodically.
    let await_report = |node, [to, from]: [u64; 2]| {
        wait_for("a traffic report", 20, || {
            let now = backend_counters(&lab, node);
            now[0] > to
                && now[1] > from
                && rows(&lab, node, "").iter().all(|it| count(&it["bytes_out"]) >= 64)
        })
    };
    await_report("b", [640; 2]);
    let before = check("a");
    check("b");
    lab.fail_over_from("a");
    let [to, from, _] = backend_counters(&lab, "b");
    await_report("b", [to, from]);
    let after = check("b");
    assert!(after[0] > before[0] && after[1] > before[1], "{before:?} {after:?}");

    client.finish();
    let closed = || {
        let log = lab.log("b");
        let closed = log.lines().filter(|line| line.contains("connection_ended"));
        closed.map(str::to_owned).collect::<Vec<_>>()
    };
    wait_for("all closed connections to be logged", 10, || closed().len() as u64 == CONNECTIONS);
    for line in closed() {
        assert!(line.contains("5432/server-0") && line.contains("client_closed"), "{line}");
    }
    assert_eq!(seen.connections.load(std::sync::atomic::Ordering::Relaxed) as u64, CONNECTIONS);
}

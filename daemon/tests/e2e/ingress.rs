//! Flood ingress: the bridge floods frames for the service, so the node that takes over has already received the
//! clients' frames.

use crate::takeover::{INTERACTIVE, serving, survives_in};
use harness::{ECHO, Fault, Lab, Scenario, VMAC, wait_for};

const DISCARD6: &str = "[fd77::100]:9";
/// A multicast MAC address that belongs to no assigned group, so switches do not treat it specially.
const MULTICAST_MAC: &str = "03:48:46:4d:00:64";

/// Returns the sum of the counter `name` over the workers of `node`.
fn worker_counter(lab: &Lab, node: &str, name: &str) -> u64 {
    let status = lab.status();
    let workers = status[node]["details"]["workers"]
        .as_array()
        .expect("the status has no worker list")
        .clone();
    workers.iter().filter_map(|worker| worker["counters"][name].as_u64()).sum()
}

/// Returns the bridge port on which the service's MAC address was learned, if any.
fn learned_port(lab: &Lab) -> Option<String> {
    let table = lab.run(&["exec", "client", "bridge", "fdb", "show"]);
    let line = table.lines().find(|line| line.starts_with(VMAC))?;
    line.split_whitespace().nth(2).map(str::to_owned)
}

fn flood_lab() -> Lab {
    Lab::up_with(&["--ingress", "flood"])
}

#[test]
fn clients_survive_a_primary_crash_with_flood_ingress() {
    let lab = survives_in(
        flood_lab(),
        &[],
        |lab| {
            assert!(worker_counter(lab, "b", "kept") > 100);
            assert_eq!(worker_counter(lab, "b", "drop_not_serving"), 0);
            lab.run(&["kill", "a"]);
        },
        |lab| serving(lab, "b"),
    );
    assert!(worker_counter(&lab, "b", "replayed") > 0);
    assert_eq!(
        learned_port(&lab),
        None,
        "no frame should have been sent from the service's MAC address"
    );
}

/// RFC 1812 3.3.2 requires routers to reject such an ARP reply, but Linux accepts it.
#[test]
fn service_mac_may_be_multicast() {
    let lab = flood_lab();
    lab.start_with(&[("LAB_VMAC", MULTICAST_MAC)]);
    let clients =
        [lab.load("echo", ECHO, INTERACTIVE), lab.load("upload", DISCARD6, "upload --rate 20")];
    let scenario = Scenario::new(&lab, &clients);
    scenario.survive(&[Fault::Kill("a")]);
    scenario.verify();
    assert!(worker_counter(&lab, "b", "replayed") > 0);
    let neighbors = lab.run(&["exec", "client", "ip", "neighbour", "show"]);
    assert!(neighbors.contains(MULTICAST_MAC), "{neighbors}");
}

#[test]
fn learned_service_mac_is_detected_and_relearned() {
    let lab = flood_lab();
    lab.run(&["start"]);
    let add_fdb_entry =
        ["exec", "client", "bridge", "fdb", "add", VMAC, "dev", "lan-a", "master", "dynamic"];
    lab.run(&add_fdb_entry);
    let client = lab.load("echo", ECHO, INTERACTIVE);
    let noticed = || lab.log("b").contains("not_flooded");
    wait_for("node b to detect that client frames are not flooded", 10, noticed);
    lab.fail_over_from("a");
    wait_for("the bridge to learn the port of node b", 5, || {
        learned_port(&lab).as_deref() == Some("lan-b")
    });
    lab.await_traffic();
    Scenario::new(&lab, [&client]).verify();
}

//! The service LAN and the link are tagged VLANs on the nodes' ports.

use crate::takeover::{paired, serving, survives_in};
use harness::{Lab, wait_for};

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn vlan_clients_survive_a_primary_crash() {
    let lab = survives_in(
        Lab::up_with(&["--vlan", "120"]).with_slow_detection(),
        &[],
        |lab| drop(lab.run(&["kill", "a"])),
        |lab| serving(lab, "b"),
    );
    lab.run(&["start", "a"]);
    wait_for("the pair to be in sync", 20, || paired(&lab, "b"));
    // The counter may be nonzero, because a packet socket receives from all interfaces until it is bound.
    let before = lab.counter("drop_vlan");
    // From now on, the switch sends untagged frames to node a.
    let mut tc = lab.client("tc");
    let removed = tc.args(["qdisc", "del", "dev", "lan-a", "clsact"]).status();
    assert!(removed.is_ok_and(|status| status.success()), "cannot remove VLAN tagging from lan-a");
    wait_for("untagged frames to be counted", 20, || {
        // The address is unused, so the ping causes a broadcast ARP request.
        let ping = lab.client("ping").args(["-c1", "-W1", "10.77.0.99"]).output();
        ping.is_ok() && lab.counter("drop_vlan") > before
    });
}

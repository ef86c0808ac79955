//! The service LAN and the link are tagged VLANs of the nodes' ports.

use crate::lab::{Lab, wait_for};
use crate::takeover::{paired, serving, survives_in};

#[test]
fn vlan_clients_survive_a_primary_crash() {
    let lab = survives_in(
        Lab::up_with(&["--vlan", "120"]).with_slow_detection(),
        &[],
        |lab| drop(lab.run(&["kill", "a"])),
        |lab| serving(lab, "b"),
    );
    lab.run(&["start", "a"]);
    wait_for("both to be in sync", 20, || paired(&lab, "b"));
    // A packet socket gets frames of all interfaces until it is bound to one.
    let before = lab.counter("drop_vlan");
    // From here on the switch puts no tag on what it sends to node a.
    let mut tc = lab.client("tc");
    let removed = tc.args(["qdisc", "del", "dev", "lan-a", "clsact"]).status();
    assert!(removed.is_ok_and(|status| status.success()), "lan-a was a trunk");
    wait_for("frames without a tag to be counted", 20, || {
        // Nobody is there: the question who has the address goes to all.
        let ping = lab.client("ping").args(["-c1", "-W1", "10.77.0.99"]).output();
        ping.is_ok() && lab.counter("drop_vlan") > before
    });
}

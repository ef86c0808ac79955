//! keepalived, with nftables and conntrackd for forwarding, and HAProxy for relaying.

use harness::{BACKEND_HOST, Lab, Node, wait_for};

use super::site::{BACKEND_PORTS, FORWARDED_PORT, RELAYED_PORT};

pub const ROUND_ROBIN: &str = "numgen inc mod 4";
pub const HASH: &str = "jhash ip saddr . tcp sport mod 4 seed 1";

/// `selector` is an nftables expression for the index of a backend.
pub fn start_pair(lab: &Lab, selector: &str, detection_ms: u32) {
    let ports: Vec<_> =
        BACKEND_PORTS.iter().enumerate().map(|(index, port)| format!("{index} : {port}")).collect();
    let rule = format!(
        "tcp dport {FORWARDED_PORT} dnat to {BACKEND_HOST} : {selector} map {{ {} }}",
        ports.join(", ")
    );
    call_script(lab, &format!("start_conntrackd_pair {detection_ms} '{rule}'"));

    let servers =
        BACKEND_PORTS.map(|port| format!("server {port} {BACKEND_HOST}:{port}\n")).concat();
    let timeouts = "timeout connect 1s\ntimeout client 1h\ntimeout server 1h";
    lab.write(
        "haproxy.cfg",
        &format!("listen relayed\nbind :{RELAYED_PORT}\n{timeouts}\n{servers}"),
    );
    for node in lab.nodes() {
        lab.sh_on(
            node,
            &format!("nft insert rule ip balancer input tcp dport {RELAYED_PORT} accept"),
        );
        start_haproxy(lab, node);
    }
}

pub fn start_daemons(lab: &Lab, node: Node) {
    start_haproxy(lab, node);
    call_script(lab, &format!("boot_conntrackd {node}"));
}

fn start_haproxy(lab: &Lab, node: Node) {
    call_script(lab, &format!("run_on {node} haproxy haproxy -db -n 1000 -f haproxy.cfg"));
    let list = format!("ss -Hltn sport = :{RELAYED_PORT}");
    wait_for("HAProxy to listen", 10, || !lab.sh_on(node, &list).is_empty());
}

fn call_script(lab: &Lab, call: &str) {
    lab.sh(&format!(r#". "$REPO/scripts/lib.sh"; . "$REPO/scripts/conntrackd.sh"; {call}"#));
}

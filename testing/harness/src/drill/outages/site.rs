//! The load balancers of the comparison, and the faults that the conntrackd drill's pair lacks.

use std::path::Path;

use clap::ValueEnum;
use harness::{BACKEND_HOST, Lab, Node, peer_of, stdout_of, wait_for};
use serde::Serialize;

use super::init;
use crate::conntrackd::pair::{BACKEND_PORTS, Pair, ROUND_ROBIN, Side, call_script, nat_rule};

pub const RELAYED_PORT: u16 = 7003;

#[derive(Clone, Copy, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Product {
    /// Holdfast in host mode, with a witness
    Host,
    /// Holdfast as an appliance on packet sockets, with a witness
    Appliance,
    /// keepalived, with nftables and conntrackd for forwarding, and HAProxy for relaying
    Keepalived,
}

impl Product {
    pub fn label(self) -> &'static str {
        match self {
            Product::Host => "Holdfast, host mode",
            Product::Appliance => "Holdfast, appliance",
            Product::Keepalived => "keepalived",
        }
    }
}

pub struct Site {
    pub pair: Pair,
    product: Product,
}

impl Site {
    pub fn start(product: Product, detection_ms: u32) -> Site {
        let (device, side) = match product {
            Product::Host => ("host", Side::Holdfast),
            Product::Appliance => ("af_packet", Side::Holdfast),
            Product::Keepalived => ("host", Side::Conntrackd),
        };
        let lab = Lab::up_with(&["--vdev", device, "--backend", "--register", "raft"]);
        let pair = Pair::with_backends(lab, side);

        if product == Product::Keepalived {
            start_keepalived(&pair.lab, detection_ms);
        } else {
            init::install(&pair.lab, product, detection_ms);
            pair.lab.run(&["start"]);
            pair.lab.settle();
            pair.lab.await_backends("");
        }
        Site { pair, product }
    }

    pub fn lab(&self) -> &Lab {
        &self.pair.lab
    }

    /// Signals all processes of a machine.
    pub fn signal(&self, node: Node, signal: &str) {
        self.lab().sh(&format!("kill -{signal} $(ip netns pids hf-{node}) || true"));
    }

    /// The kernel keeps its state, which includes the connections that conntrackd has replicated.
    pub fn stop_daemons(&self, node: Node, signal: &str) {
        self.signal(node, signal);
        let list = format!("ip netns pids hf-{node}");
        wait_for("the daemons to exit", 20, || self.lab().sh(&list).is_empty());
    }

    pub fn start_daemons(&self, node: Node) {
        if self.product == Product::Keepalived {
            start_haproxy(self.lab(), node);
            call_script(self.lab(), &format!("boot_conntrackd {node}"));
        } else {
            // The first command waits for the last thread of the old process.
            self.lab().run(&["kill", node]);
            self.lab().start_node(node, &[]);
        }
    }

    /// Restarts both nodes without any connection state, and without a carrier on the LAN port of one.
    pub fn reboot_with_unplugged(&self, unplugged: Node) {
        self.lab().sh(&format!(
            "ip link set lan-{unplugged} down; kill -KILL $(ip netns pids hf-a; ip netns pids hf-b) || true"
        ));
        for node in [unplugged, peer_of(unplugged)] {
            if self.product == Product::Keepalived {
                self.lab().sh_on(node, "conntrack --flush; ip address flush to $VIP/32");
            }
            self.start_daemons(node);
        }
    }

    /// Drops the IP packets to a node on all of its networks. Like a firewall, this lets ARP pass.
    pub fn deafen(&self, node: Node) {
        self.drop_on_switch("client", "postrouting", &format!("oifname lan-{node} ether type ip"));
        if self.product == Product::Appliance {
            self.drop_on_switch("w", "postrouting", &format!("oifname mgmt-{node} ether type ip"));
            self.lab().run(&["loss", "link", "100", peer_of(node)]);
        }
    }

    /// Drops a share of the frames of a node's LAN port, in both directions.
    pub fn drop_frames(&self, node: Node, percent: u32) {
        let share = format!("numgen random mod 100 < {percent}");
        self.drop_on_switch("client", "prerouting", &format!("iifname lan-{node} {share}"));
        self.drop_on_switch("client", "postrouting", &format!("oifname lan-{node} {share}"));
    }

    fn drop_on_switch(&self, host: &str, hook: &str, condition: &str) {
        let chain = format!("type filter hook {hook} priority 0; {condition} drop;");
        self.lab()
            .sh_on(host, &format!("nft 'table bridge outage {{ chain {hook} {{ {chain} }}; }}'"));
    }

    /// A failed command does not end the drill, because the table shows its effect.
    pub fn promote(&self, node: Node) {
        if self.product == Product::Keepalived {
            return;
        }

        let output = self.lab().try_holdfast("promote", node, &["--force"]);
        if !output.status.success() {
            eprint!("cannot promote node {node}: {}", String::from_utf8_lossy(&output.stderr));
        }
    }

    pub fn copy_logs(&self, directory: &Path) {
        let directory = std::path::absolute(directory).unwrap();
        let copy = r#"shopt -s nullglob; mkdir -p "$TO"; cp *.log "$LAB_DIR"/*.log "$TO""#;
        stdout_of(self.lab().shell("client", copy).env("TO", directory));
    }
}

fn start_keepalived(lab: &Lab, detection_ms: u32) {
    // With equal priorities, the master would yield to a deaf backup that has the higher address.
    let rule = nat_rule(ROUND_ROBIN);
    call_script(lab, &format!("start_conntrackd_pair {detection_ms} '{rule}' 150"));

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

fn start_haproxy(lab: &Lab, node: Node) {
    call_script(lab, &format!("run_on {node} haproxy haproxy -db -n 1000 -f haproxy.cfg"));
    let list = format!("ss -Hltn sport = :{RELAYED_PORT}");
    wait_for("HAProxy to listen", 10, || !lab.sh_on(node, &list).is_empty());
}

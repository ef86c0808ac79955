//! The load balancers of the comparison, and the faults of their machines.

use std::path::Path;

use clap::ValueEnum;
use harness::{Backend, Lab, Node, VIP, peer_of, stdout_of, wait_for};
use serde::Serialize;

use super::{init, keepalived};

pub const FORWARDED_PORT: u16 = 7002;
pub const RELAYED_PORT: u16 = 7003;
pub const BACKEND_PORTS: [u16; 4] = [9000, 9010, 9020, 9030];

#[derive(Clone, Copy, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Product {
    /// Holdfast in host mode, with a witness
    Host,
    /// Holdfast as an appliance on packet sockets, with a witness
    Appliance,
    /// keepalived, with nftables and conntrackd for forwarding, and HAProxy for relaying
    Keepalived,
    /// The same, but a hash of the client's address and port selects the backend instead of round robin
    KeepalivedHash,
}

impl Product {
    pub fn is_holdfast(self) -> bool {
        matches!(self, Product::Host | Product::Appliance)
    }
}

pub struct Site {
    _backends: [Backend; 4],
    pub lab: Lab,
    product: Product,
}

impl Site {
    pub fn start(product: Product, detection_ms: u32) -> Site {
        let device = if product == Product::Appliance { "af_packet" } else { "host" };
        let lab = Lab::up_with(&["--vdev", device, "--backend", "--register", "raft"]);
        let backends = BACKEND_PORTS.map(|port| Backend::echo(&lab, "backend", port));

        match product {
            Product::Host | Product::Appliance => {
                init::install(&lab, product, detection_ms);
                lab.run(&["start"]);
                lab.settle();
                lab.await_backends("");
            }
            Product::Keepalived => {
                keepalived::start_pair(&lab, keepalived::ROUND_ROBIN, detection_ms);
            }
            Product::KeepalivedHash => keepalived::start_pair(&lab, keepalived::HASH, detection_ms),
        }
        Site { _backends: backends, lab, product }
    }

    pub fn is_active(&self, node: Node) -> bool {
        if self.product.is_holdfast() {
            self.lab.node(node).serving
        } else {
            self.lab.sh_on(node, "ip -4 address show lan0").contains(VIP)
        }
    }

    pub fn active(&self) -> Node {
        self.lab.nodes().find(|node| self.is_active(node)).expect("no node is active")
    }

    /// Unplugs the machine first, so that its peer receives nothing from the dying processes.
    pub fn cut_power(&self, node: Node) {
        self.lab.sh(&format!(
            "ip link set lan-{node} nomaster; kill -KILL $(ip netns pids hf-{node}) || true"
        ));
    }

    /// Returns when the daemons respond.
    pub fn restore_power(&self, node: Node) {
        self.clear_kernel(node);
        self.lab.sh(&format!("ip link set lan-{node} master lan"));
        self.start_daemons(node);
    }

    /// Removes the state that a reboot would.
    fn clear_kernel(&self, node: Node) {
        self.lab.sh_on(node, "conntrack --flush; ip address flush to $VIP/32");
    }

    /// Signals all processes of a machine.
    pub fn signal(&self, node: Node, signal: &str) {
        self.lab.sh(&format!("kill -{signal} $(ip netns pids hf-{node}) || true"));
    }

    /// The kernel keeps its state, which includes the connections that conntrackd has replicated.
    pub fn stop_daemons(&self, node: Node, signal: &str) {
        self.signal(node, signal);
        let list = format!("ip netns pids hf-{node}");
        wait_for("the daemons to exit", 20, || self.lab.sh(&list).is_empty());
    }

    pub fn start_daemons(&self, node: Node) {
        if self.product.is_holdfast() {
            // The first command waits for the last thread of the old process.
            self.lab.run(&["kill", node]);
            self.lab.start_node(node, &[]);
        } else {
            keepalived::start_daemons(&self.lab, node);
        }
    }

    /// Restarts both nodes without any connection state, and without a carrier on the LAN port of one.
    pub fn reboot_with_unplugged(&self, unplugged: Node) {
        self.lab.sh(&format!(
            "ip link set lan-{unplugged} down; kill -KILL $(ip netns pids hf-a; ip netns pids hf-b) || true"
        ));
        for node in [unplugged, peer_of(unplugged)] {
            if !self.product.is_holdfast() {
                self.clear_kernel(node);
            }
            self.start_daemons(node);
        }
    }

    /// Drops the IP packets to a node on all of its networks. Like a firewall, this lets ARP pass.
    pub fn deafen(&self, node: Node) {
        self.drop_on_switch("client", "postrouting", &format!("oifname lan-{node} ether type ip"));
        if self.product == Product::Appliance {
            self.drop_on_switch("w", "postrouting", &format!("oifname mgmt-{node} ether type ip"));
            self.lab.run(&["loss", "link", "100", peer_of(node)]);
        }
    }

    /// Drops a share of the frames of a node's LAN port, in both directions.
    pub fn drop_frames(&self, node: Node, percent: u32) {
        let share = format!("numgen random mod 100 < {percent}");
        self.drop_on_switch("client", "prerouting", &format!("iifname lan-{node} {share}"));
        self.drop_on_switch("client", "postrouting", &format!("oifname lan-{node} {share}"));
    }

    /// Drops a share of the UDP packets between the nodes. That includes Holdfast's heartbeats, but not VRRP.
    pub fn drop_replication(&self, percent: u32) {
        let ports = "iifname { lan-a, lan-b } oifname { lan-a, lan-b }";
        let share = format!("numgen random mod 100 offset 1 <= {percent}");
        self.drop_on_switch("client", "forward", &format!("{ports} ip protocol udp {share}"));
    }

    fn drop_on_switch(&self, host: &str, hook: &str, condition: &str) {
        let chain = format!("type filter hook {hook} priority 0; {condition} drop;");
        self.lab
            .sh_on(host, &format!("nft 'table bridge outage {{ chain {hook} {{ {chain} }}; }}'"));
    }

    /// A failed command does not end the drill, because the table shows its effect.
    pub fn promote(&self, node: Node) {
        if !self.product.is_holdfast() {
            return;
        }

        let output = self.lab.try_holdfast("promote", node, &["--force"]);
        if !output.status.success() {
            eprint!("cannot promote node {node}: {}", String::from_utf8_lossy(&output.stderr));
        }
    }

    pub fn copy_logs(&self, directory: &Path) {
        let directory = std::path::absolute(directory).unwrap();
        let copy = r#"shopt -s nullglob; mkdir -p "$TO"; cp *.log "$LAB_DIR"/*.log "$TO""#;
        stdout_of(self.lab.shell("client", copy).env("TO", directory));
    }
}

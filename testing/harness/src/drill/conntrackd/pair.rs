//! The load balancers of the comparison, and the faults of their machines.

use clap::ValueEnum;
use harness::*;
use serde::Serialize;

/// The default of host mode.
pub const DETECTION_MS: u64 = 500;
pub const SERVICE_PORT: u16 = 7002;
pub const ROUND_ROBIN: &str = "numgen inc mod 4";
pub const BACKEND_PORTS: [u16; 4] = [9000, 9010, 9020, 9030];

#[derive(Clone, Copy, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Side {
    /// A forwarding pair in host mode, with a witness
    Holdfast,
    /// nftables with round robin
    Conntrackd,
    /// nftables with a hash of the client's address and port, which can recover a connection that was not replicated
    ConntrackdHash,
}

pub struct Pair {
    _backends: [Backend; 4],
    pub lab: Lab,
    side: Side,
}

impl Pair {
    pub fn start(side: Side) -> Pair {
        let mut lab = Lab::up_with(&["--host", "--backend", "--register", "raft"]);
        let backends = start_backends(&lab);

        match side {
            Side::Holdfast => lab = start_holdfast(lab),
            Side::Conntrackd => start_conntrackd(&lab, ROUND_ROBIN),
            Side::ConntrackdHash => {
                start_conntrackd(&lab, "jhash ip saddr . tcp sport mod 4 seed 1")
            }
        }
        Pair { _backends: backends, lab, side }
    }

    /// Starts only the backends. The caller starts the load balancer.
    pub fn with_backends(lab: Lab, side: Side) -> Pair {
        Pair { _backends: start_backends(&lab), lab, side }
    }

    pub fn is_active(&self, node: Node) -> bool {
        match self.side {
            Side::Holdfast => self.lab.node(node).serving,
            _ => self.lab.sh_on(node, "ip -4 address show lan0").contains(VIP),
        }
    }

    pub fn active(&self) -> Node {
        self.lab.nodes().find(|node| self.is_active(node)).expect("no node is active")
    }

    /// Drops a share of the UDP packets between the nodes. That includes Holdfast's heartbeats, but not VRRP.
    pub fn drop_replication(&self, percent: u32) {
        self.lab.sh(&format!(
            "nft 'table bridge replication {{ chain loss {{ type filter hook forward priority 0;
                iifname {{ lan-a, lan-b }} oifname {{ lan-a, lan-b }} ip protocol udp \
                numgen random mod 100 offset 1 <= {percent} drop; }}; }}'"
        ));
    }

    /// Unplugs the machine first, so that its peer receives nothing from the dying processes.
    pub fn cut_power(&self, node: Node) {
        self.lab.sh(&format!(
            "ip link set lan-{node} nomaster; kill -KILL $(ip netns pids hf-{node}) || true"
        ));
    }

    /// Clears the kernel's state as a reboot would, and returns when the daemon responds.
    pub fn restore_power(&self, node: Node) {
        self.lab.sh_on(node, "conntrack --flush; ip address flush to $VIP/32");
        self.lab.sh(&format!("ip link set lan-{node} master lan"));
        match self.side {
            Side::Holdfast => _ = self.lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", node]),
            _ => call_script(&self.lab, &format!("boot_conntrackd {node}")),
        }
    }
}

fn start_backends(lab: &Lab) -> [Backend; 4] {
    BACKEND_PORTS.map(|port| Backend::echo(lab, "backend", port))
}

fn start_holdfast(lab: Lab) -> Lab {
    let mut service = Service::relay("pool", SERVICE_PORT).pool_keys("forward = true");
    for port in BACKEND_PORTS {
        service = service.backend(&format!("echo-{port}"), &format!("{BACKEND_HOST}:{port}"));
    }

    let lab = lab.set("LAB_DETECTION_MS", DETECTION_MS.to_string());
    let lab = lab.set("LAB_CONNECTIONS", "100000").serving(service);
    lab.settle();
    lab
}

fn start_conntrackd(lab: &Lab, selector: &str) {
    call_script(lab, &format!("start_conntrackd_pair {DETECTION_MS} '{}'", nat_rule(selector)));
}

/// `selector` is an nftables expression for the index of a backend.
pub fn nat_rule(selector: &str) -> String {
    let ports: Vec<_> =
        BACKEND_PORTS.iter().enumerate().map(|(index, port)| format!("{index} : {port}")).collect();
    format!(
        "tcp dport {SERVICE_PORT} dnat to {BACKEND_HOST} : {selector} map {{ {} }}",
        ports.join(", ")
    )
}

pub fn call_script(lab: &Lab, call: &str) {
    lab.sh(&format!(r#". "$REPO/scripts/lib.sh"; . "$REPO/scripts/conntrackd.sh"; {call}"#));
}

//! Clients and backends on different networks, which are separate ports, or VLANs on a bond.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::Command;

use harness::{Backend, Client, Lab, Service, VIP, VIP6, VMAC, elapse, items, peer_of, wait_for};
use serde_json::Value;

const BACK_VIP: &str = "10.30.0.100";
/// The port, the pool's `forward` key and the backend of each service. Half are behind a route.
const SERVICES: [(u16, bool, &str); 4] = [
    (1001, true, "10.30.0.20"),
    (1002, false, "10.40.0.20"),
    (1003, true, "[fd40::20]"),
    (1004, false, "[fd30::20]"),
];

/// The keys that connect a node.
struct Cabling<'a> {
    profile: &'a str,
    lan: &'a str,
    back: &'a str,
}

const TWO_PORTS: Cabling<'static> =
    Cabling { profile: "af_packet", lan: "device = 'lan0'", back: "device = 'back0'" };

/// Writes the node's file to `path`, which the shell expands.
fn configure(lab: &Lab, node: &str, cabling: &Cabling<'_>, path: &str) {
    lab.write("changes.toml", &changes(lab, node, cabling));
    lab.sh(&format!(
        ". $REPO/scripts/config.sh; derive_config $LAB_DIR/init.toml <changes.toml >{path}"
    ));
}

fn changes(lab: &Lab, node: &str, Cabling { profile, lan, back }: &Cabling<'_>) -> String {
    let (own, other, cores) = if node == "a" { (1, 2, "0") } else { (2, 1, "1, 0") };
    let mut text = format!(
        "[cluster]
         vip = ['{VIP}/24', '{VIP6}/64', '{BACK_VIP}/24', 'fd30::100/64']
         vmac = '{VMAC}'
         detection_timeout_ms = 500
         [node]
         name = '{node}'
         profile = '{profile}'
         profile_file = 'idle.toml'
         cores = [{cores}]
         route = [{{ to = '10.40.0.0/16', via = '10.30.0.20' }}, {{ to = 'fd40::/32', via = 'fd30::20' }}]
         [node.lan]
         {lan}
         address = ['10.77.0.{own}/24', 'fd77::{own}/64']
         [[node.network]]
         name = 'back'
         {back}
         address = ['10.30.0.{own}/24', 'fd30::{own}/64']
         [node.link]
         profile = 'af_packet'
         device = 'link0'
         address = '10.78.0.{own}/24'
         [peer]
         name = '{peer}'
         lan = '10.77.0.{other}'
         link = '10.78.0.{other}'
         [admin]
         socket = '{socket}'
         [metrics]
         listen = '127.0.0.1:9464'\n",
        peer = peer_of(node),
        socket = lab.file(&format!("{node}.sock")).display(),
    );

    for (port, forward, backend) in SERVICES {
        let service = Service::relay(&format!("echo-{port}"), port)
            .backend("echo", &format!("{backend}:7"))
            .pool_keys(&format!("forward = {forward}\ncheck = 'connect'"))
            .pool_keys(&format!("source = ['{BACK_VIP}', 'fd30::100']\nsource_only = true"));
        write!(text, "{service}").unwrap();
    }
    text
}

/// A pair with traffic through all of [`SERVICES`].
struct Site {
    clients: Vec<Client>,
    _backend: Backend,
    lab: Lab,
}

impl Site {
    /// `switches` are commands of `scripts/lab.d/networks.sh`.
    fn start(cabling: &Cabling<'_>, switches: &str) -> Site {
        let lab = Lab::up_with(&["--backend"]);
        rewire(&lab, &format!("add_second_network; {switches}"));
        let backend = Backend::start(&lab, "echo", "backend", 7, "echo-server --listen ::");

        // A bond is always polled, and the default interval would starve the other labs.
        std::fs::write(lab.file("idle.toml"), "[idle]\nsleep_us = 2000").unwrap();
        for node in lab.nodes() {
            configure(&lab, node, cabling, &format!("$LAB_DIR/{node}.custom.toml"));
        }
        lab.run(&["start"]);

        let mut site = Site { clients: Vec::new(), _backend: backend, lab };
        site.await_health();
        for (port, _, backend) in SERVICES {
            let vip = if backend.contains(':') { format!("[{VIP6}]") } else { VIP.into() };
            let load = "echo -n 4 --size 4000 --interval 100";
            site.clients.push(site.lab.load("echo", &format!("{vip}:{port}"), load));
        }
        site.lab.await_traffic();
        site
    }

    fn await_health(&self) {
        self.lab.settle();
        self.lab.await_backends("");
        for node in self.lab.nodes() {
            wait_for("the node to be fit on all networks and bond members", 30, || {
                let details = self.lab.node(node).details;
                details["networks"][0]["up"] == true
                    && items(&details["member"]["failed_tests"]).is_empty()
                    && items(&details["ports"][0]["members"])
                        .iter()
                        .all(|member| member["up"] == true)
            });
        }
    }

    fn await_metric(&self, node: &str, line: &str) {
        wait_for(line, 10, || {
            self.lab.sh_on(node, "curl -fsS 127.0.0.1:9464/metrics").contains(line)
        });
    }

    /// Expects a switchover after `cut`, in which `$node` is the primary, and then runs `repair`.
    fn lose_network(&self, test: &str, cut: &str, repair: &str) {
        let lab = &self.lab;
        let node = lab.primary();
        rewire(lab, &format!("node={node}; {cut}"));
        wait_for(&format!("a switchover after '{cut}'"), 30, || lab.node(peer_of(node)).serving);
        lab.await_traffic();

        let failed = &lab.node(node).details["member"]["failed_tests"];
        assert!(items(failed).contains(&Value::from(test)), "{failed}");
        rewire(lab, &format!("node={node}; {repair}"));
        self.await_health();
    }

    fn lose_each_member(&self) {
        let lab = &self.lab;
        let node = lab.primary();
        let epoch = lab.node(node).epoch;
        for member in ["m0", "m1"] {
            // The kernel reports at most one loss of carrier per second, and a late report would cut off the whole bond.
            elapse(1_100);
            rewire(lab, &format!("set_cable {node} {member} down"));
            self.await_metric(
                node,
                &format!("bond_member_up{{port=\"lan\",device=\"{member}\"}} 0"),
            );
            wait_for("the status to name the member", 10, || {
                lab.holdfast("status", node, &[]).contains(&format!("{member} HAS NO CARRIER"))
            });
            lab.await_traffic();

            rewire(lab, &format!("set_cable {node} {member} up"));
            self.await_health();
        }
        assert_eq!(lab.node(node).epoch, epoch, "a member's loss changed the roles");
    }

    fn crash_and_finish(self) {
        self.lab.fail_over_from(self.lab.primary());
        self.lab.await_traffic();
        self.clients.into_iter().for_each(Client::finish);
    }
}

pub fn rewire(lab: &Lab, commands: &str) {
    lab.sh(&format!(". \"$REPO/scripts/lab.d/networks.sh\"; {commands}"));
}

fn interfaces_with_packets(mut pcapng: &[u8]) -> BTreeSet<u32> {
    const PACKET_BLOCK: u32 = 6;
    let mut interfaces = BTreeSet::new();
    while let Some(words) = pcapng.as_chunks().0.first_chunk() {
        let [kind, len, interface] = words.map(u32::from_le_bytes);
        interfaces.extend((kind == PACKET_BLOCK).then_some(interface));
        pcapng = &pcapng[len as usize..];
    }
    interfaces
}

fn on_bond(mode: &str) -> Site {
    let lan = format!("device = ['m0', 'm1']\nbond = '{mode}'\nvlan = 20");
    let switches = format!("for node in a b; do add_switch $node; add_bond $node {mode}; done");
    Site::start(&Cabling { profile: "net_tap", lan: &lan, back: "vlan = 30" }, &switches)
}

#[test]
fn connections_survive_the_loss_of_each_port() {
    let site = Site::start(&TWO_PORTS, "");
    for (test, port) in [("networks", "back0"), ("lan", "lan0")] {
        let set = format!("ip -n hf-$node link set {port}");
        site.lose_network(test, &format!("{set} down"), &format!("{set} up"));
    }
    site.crash_and_finish();
}

#[test]
fn connections_survive_the_loss_of_each_lacp_member_and_vlan() {
    let _alone = harness::run_alone();
    let site = on_bond("lacp");
    site.lose_each_member();
    for (test, remaining) in [("networks", 20), ("lan", 30)] {
        let set = "on_switch $node ovs-vsctl set port bond trunks";
        site.lose_network(test, &format!("{set}={remaining}"), &format!("{set}=20,30"));
    }
    site.crash_and_finish();
}

#[test]
fn connections_survive_an_lacp_member_that_goes_silent() {
    let _alone = harness::run_alone();
    let site = on_bond("lacp");
    let lab = &site.lab;
    let node = lab.primary();

    rewire(lab, &format!("ip -n hf-{node} link set cable-m1 down"));
    wait_for("the status to name the member", 10, || {
        lab.holdfast("status", node, &[]).contains("m0 active, m1 IS NOT AGGREGATED")
    });
    // Each of these uses another flow, and so either member.
    for _ in 0..8 {
        assert_eq!(
            lab.sh(&format!("echo hello | socat -t 5 - TCP:{VIP}:1001,connect-timeout=5")),
            "hello"
        );
    }

    rewire(lab, &format!("ip -n hf-{node} link set cable-m1 up"));
    site.await_health();
    site.crash_and_finish();
}

#[test]
fn connections_survive_the_loss_of_each_active_backup_member() {
    let _alone = harness::run_alone();
    let site = on_bond("active-backup");
    site.lose_each_member();
    site.crash_and_finish();
}

#[test]
fn network_that_fails_for_both_nodes_causes_no_switchover() {
    let site = Site::start(&TWO_PORTS, "");
    let lab = &site.lab;
    let epoch = lab.node("a").epoch;

    lab.sh_on("backend", "for node in a b; do ip link set back-$node nomaster; done");
    for node in lab.nodes() {
        site.await_metric(node, "network_up{network=\"back\",port=\"back\"} 0");
    }
    // This is longer than a primary waits for a fitter backup.
    elapse(1_000);
    lab.sh_on("backend", "for node in a b; do ip link set back-$node master back; done");

    site.await_health();
    assert_eq!(lab.node("a").epoch, epoch);
    site.crash_and_finish();
}

#[test]
fn vip_is_reachable_only_from_its_own_network() {
    let site = Site::start(&TWO_PORTS, "");
    let lab = &site.lab;
    let request = format!("echo hello | socat -t 5 - TCP:{BACK_VIP}:1001,connect-timeout=2");
    assert_eq!(lab.sh_on("backend", &request), "hello");

    lab.sh(&format!("ip route add {BACK_VIP} via {VIP}"));
    let capture = "holdfast capture -s $LAB_DIR/a.sock -w frames.pcapng --duration 4";
    let capture = lab.spawn("capture", capture);
    wait_for("the capture to start", 10, || lab.log("a").contains("packet capture started"));
    assert!(!lab.succeeds(&request));

    capture.must_succeed();
    let file = lab.read("frames.pcapng");
    assert!(String::from_utf8_lossy(&file).contains("Dropped (drop_wrong_network)"));
    assert_eq!(interfaces_with_packets(&file), BTreeSet::from([0, 1]));
    assert!(lab.node(lab.primary()).worker_counter("drop_wrong_network") > 0);
}

#[test]
fn clients_reach_the_vips_of_other_networks_through_the_gateways() {
    let lan = "device = 'lan0'\ngateway = ['10.77.0.254', 'fd77::fe']";
    let back = "device = 'back0'\ngateway = ['10.30.0.254', 'fd30::fe']";
    let mut site = Site::start(&Cabling { lan, back, ..TWO_PORTS }, "");
    harness::stdout_of(Command::new("ip").args(["netns", "add", "hf-router"]));
    rewire(&site.lab, "add_router");

    // The backends' machine is a client too, so its address appears on both networks.
    let outer_vips = [VIP.to_owned(), format!("[{VIP6}]")];
    let inner_vips = [BACK_VIP.to_owned(), "[fd30::100]".to_owned()];
    for (host, vips) in [("backend", outer_vips), ("client", inner_vips)] {
        for (port, _, backend) in SERVICES {
            let target = format!("{}:{port}", vips[usize::from(backend.contains(':'))]);
            let load = "-n 4 --size 4000 --interval 100 --duration 600 --until-file $STOP";
            let probe = format!("exec holdfast-probe echo --target {target} {load}");
            site.clients.push(site.lab.spawn_on(host, &format!("{host}-{port}"), &probe));
        }
    }

    let lab = &site.lab;
    wait_for("all clients to connect", 20, || {
        lab.rows("conns", lab.primary()).len() >= 3 * 4 * SERVICES.len()
    });
    lab.holdfast("switchover", lab.primary(), &[]);
    site.await_health();
    site.crash_and_finish();
}

#[test]
fn tap_device_cannot_have_the_name_of_another_interface() {
    let lab = Lab::up();
    configure(&lab, "a", &Cabling { profile: "net_tap", ..TWO_PORTS }, "node.toml");
    lab.write("idle.toml", "");

    for command in ["doctor", "run"] {
        let line =
            format!("! STATE_DIRECTORY=$WORK timeout 20 holdfast {command} -c node.toml 2>&1");
        let output = lab.sh_on("a", &line);
        assert!(output.contains("cannot create tap lan0: another interface"), "{output}");
    }
}

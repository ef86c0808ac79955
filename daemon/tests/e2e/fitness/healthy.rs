//! Unusual but healthy hosts, and failures that all nodes share. Neither may cause an alarm or a switchover.

use harness::{Lab, VIP, elapse, wait_for};

use super::{OFFICE, Site};
use crate::host::verify;

/// A name, and the commands for the primary's host, the backup's and the client's.
type Oddity = (&'static str, &'static str, &'static str, &'static str);

/// Opens 30 connections per second to one of the services.
pub const BUSY: &str =
    "while sleep 0.03; do socat -u /dev/null TCP:$VIP:1001,connect-timeout=0.5 2>/dev/null & done";
const BUSY6: &str = "while sleep 0.03; do socat -u /dev/null TCP:[fd77::100]:1000,connect-timeout=0.5 2>/dev/null & done";
const IDLE: &str = "true";

const fn on_both(name: &'static str, commands: &'static str, client: &'static str) -> Oddity {
    (name, commands, commands, client)
}

const FIREWALLS: [Oddity; 7] = [
    on_both(
        "SYN limit that a busy and an idle service share",
        "rule forward ip daddr $VIP tcp dport 1000-1001 tcp flags syn limit rate over 6/second burst 8 packets drop",
        BUSY,
    ),
    on_both(
        "SYN limit for relayed IPv6",
        "rule forward ip6 daddr fd77::100 tcp dport 1000 tcp flags syn limit rate over 5/second drop",
        BUSY6,
    ),
    on_both(
        "SYN limit toward the backend",
        "rule forward ip saddr $VIP tcp flags == syn limit rate over 5/second drop",
        BUSY,
    ),
    on_both(
        "list of admitted clients",
        "rule forward ip daddr $VIP tcp flags == syn ip saddr != 10.77.0.10 drop",
        BUSY,
    ),
    (
        "filter that only probes match",
        "rule forward ip daddr $VIP tcp dport 1001 tcp flags == syn tcp option maxseg missing drop",
        "true",
        BUSY,
    ),
    (
        "banned neighbors of the VIP",
        "rule forward ip saddr 10.77.0.96-10.77.0.99 drop",
        "true",
        IDLE,
    ),
    ("banned distant host", "true", "ip route add blackhole 203.0.113.254", IDLE),
];

/// The client's host is also the router to the office, at 10.77.0.10, 10.77.0.11 and 10.77.0.12.
const ROUTES: [Oddity; 6] = [
    ("own default gateways", "true", "ip route replace default via 10.77.0.11", IDLE),
    (
        "ECMP on one host",
        "ip route add 10.20.0.0/24 via 10.77.0.11",
        "ip route add 10.20.0.0/24 nexthop via 10.77.0.11 nexthop via 10.77.0.12",
        IDLE,
    ),
    (
        "own BGP routers",
        "ip route add 10.20.0.0/24 via 10.77.0.11 proto bird",
        "ip route add 10.20.0.0/24 via 10.77.0.12 proto bird",
        IDLE,
    ),
    ("redundant static route", "ip route add 10.20.0.0/24 via 10.77.0.10", "true", IDLE),
    (
        "backup in the clients' network",
        "true",
        "ip link add office up type veth peer name to-b netns hf-client; ip -n hf-client link set to-b up
         ip address add 10.20.0.2/24 dev office",
        IDLE,
    ),
    (
        "VPN to a test network",
        "true",
        "ip link add vpn0 up type veth peer name vpn1; ip address add 203.0.113.1/24 dev vpn0",
        IDLE,
    ),
];

impl Site {
    fn assert_no_alarm(&self, name: &str) {
        for log in ["a", "b"].map(|node| self.lab.log(node)) {
            assert!(!log.contains("unfit"), "{name}: {log}");
        }
        assert_eq!((self.errors(), self.lab.primary()), ([None, None], "a"), "{name}");
    }
}

fn try_all(oddities: &[Oddity]) {
    for (name, primary, backup, client) in oddities {
        let mut site = Site::start();
        site.connect_from(OFFICE, VIP);
        site.await_protection("the start");

        let _load = site.lab.spawn("load", client);
        site.run("a", primary);
        site.run("b", backup);
        // A failed probe is reported within ten seconds.
        elapse(10_000);
        site.assert_no_alarm(name);
        verify(&site.lab, &site.clients);
    }
}

#[test]
fn syn_limit_leaves_a_busy_primary_fit() {
    try_all(&FIREWALLS[..1]);
}

#[test]
#[ignore = "takes 90 s"]
fn unusual_firewalls() {
    try_all(&FIREWALLS[1..]);
}

#[test]
#[ignore = "takes 90 s"]
fn unusual_routes() {
    try_all(&ROUTES);
}

#[test]
#[ignore = "takes 30 s"]
fn syn_limit_that_starves_the_health_checks_moves_nothing() {
    let site = Site::start();
    let _load = site.lab.spawn("load", BUSY);
    elapse(2_000);

    // On the primary, real clients get all tokens.
    site.run("a", "rule forward ip saddr 254.72.0.0/15 tcp flags == syn drop");
    elapse(20_000);
    site.assert_no_alarm("the limit");
}

#[test]
#[ignore = "takes 35 s"]
fn reboot_of_the_gateway_and_the_backend_moves_nothing() {
    let site = Site::start();
    // The backend's host doubles as the gateway. The primary's entries for it expire first.
    site.run("a", "sysctl -w net.ipv{4,6}.neigh.lan0.{base_reachable_time_ms=1000,delay_first_probe_time=1}; ip neigh flush dev lan0");
    for node in ["a", "b"] {
        site.run(
            node,
            "ip route replace default via 10.77.0.20; ip route replace ::/0 via fd77::20",
        );
    }
    elapse(5_000);

    site.lab.sh("ip link set lan-backend nomaster");
    elapse(15_000);
    site.lab.sh("ip link set lan-backend master lan");
    elapse(10_000);
    site.assert_no_alarm("the reboot");
}

#[test]
#[ignore = "takes 40 s"]
fn routed_node_counts_only_the_connections_that_cross_its_own_host() {
    let lab = Lab::up_with(&["--routed", "--register", "raft"]).with_slow_detection();
    lab.run(&["start"]);
    lab.await_next_hops(2);
    let add_rule = |node, rule| {
        let syns = "ip daddr 10.81.0.100 tcp dport 7 tcp flags syn";
        lab.sh_on(node, &format!("nft 'table inet site {{ chain syns {{ type filter hook forward priority 0; {syns} {rule}; }}; }}'"));
    };
    let _load = lab.spawn("load", &BUSY.replace("$VIP:1001", "10.81.0.100:7"));

    add_rule("b", "tcp option maxseg missing drop");
    elapse(10_000);
    // The BGP session may have come up after the node.
    let log = lab.log("b");
    let mut failures = log.lines().filter(|line| line.contains("unfit"));
    assert!(failures.all(|line| line.contains("the router test")), "{log}");

    lab.sh_on("b", "nft delete table inet site");
    add_rule("a", "drop");
    wait_for("the blocked primary to switch over", 20, || lab.node("b").serving);
}

//! Broken hosts. `status --check` must fail within ten seconds, unless a takeover keeps the connections.

mod healthy;

use std::time::{Duration, Instant};

use harness::{Backend, Client, Lab, Scenario, Service, VIP, VIP6, elapse, wait_for};

use crate::host::{echo_client, up, verify};

/// What a node must report about a broken host.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Expected {
    /// The check fails, and names this test. A primary switches over.
    Unfit(&'static str),
    /// The check fails, and mentions this text.
    Unprotected(&'static str),
    /// The node repairs it, or is not affected.
    Harmless,
}
use Expected::{Harmless, Unfit, Unprotected};

/// A name, the commands that break and repair the host, and the expected result. `rule HOOK RULE` adds a firewall rule.
type Breakage = (&'static str, &'static str, &'static str, Expected);

/// The addresses of a client behind a router.
const OFFICE: &str = "10.20.0.50";
const OFFICE6: &str = "[fd20::50]";

const UNDO_RULES: &str = "nft delete table inet site";
const FIREWALLS: [Breakage; 10] = [
    ("from the NIC", "rule forward iifname lan0 drop", UNDO_RULES, Unfit("services")),
    ("forward policy", "rule forward drop", UNDO_RULES, Unfit("forwarding")),
    ("one service's port", "rule forward tcp dport 1001 drop", UNDO_RULES, Unfit("services")),
    ("to the VIP", "rule prerouting ip daddr $VIP drop", UNDO_RULES, Unfit("services")),
    ("from the VIP", "rule postrouting ip saddr $VIP drop", UNDO_RULES, Unfit("services")),
    ("untracked packets", "rule forward ct state untracked drop", UNDO_RULES, Unfit("forwarding")),
    (
        "to the backend",
        "rule forward ip daddr 10.77.0.20 reject",
        UNDO_RULES,
        Unfit("backend_paths"),
    ),
    ("health checks", "rule forward ip saddr 254.72.0.0/15 drop", UNDO_RULES, Unfit("checks")),
    ("the voter's port", "rule input udp dport 7500 drop", UNDO_RULES, Unprotected("register")),
    ("flushed ruleset", "nft flush ruleset", "true", Harmless),
];
const ROUTES: [Breakage; 8] = [
    (
        "DNAT of a backend",
        "nft 'table ip site { chain in { type nat hook prerouting priority -100; ip daddr 10.77.0.20 dnat to 10.77.0.99; }; }'",
        "nft delete table ip site",
        Harmless,
    ),
    (
        "assigned VIP",
        "sysctl -w net.ipv4.conf.all.arp_ignore=1; ip address add $VIP dev lo",
        "ip address del $VIP/32 dev lo",
        Unfit("services"),
    ),
    (
        "no default route",
        "ip route del default",
        "ip route add default via 10.77.0.10",
        Unfit("services"),
    ),
    (
        "dead gateway",
        "ip route replace default via 10.77.0.99",
        "ip route replace default via 10.77.0.10",
        Unfit("services"),
    ),
    (
        "backend's route",
        "ip route add blackhole 10.77.0.20",
        "ip route del 10.77.0.20",
        Unfit("backend_paths"),
    ),
    (
        "rule for the VIP's packets",
        "ip rule add from $VIP prohibit",
        "ip rule del from $VIP",
        Unfit("services"),
    ),
    (
        "ingress filter",
        "nft 'table netdev site { chain in { type filter hook ingress device lan0 priority 0; tcp dport 1000 drop; }; }'",
        "nft delete table netdev site",
        Unfit("services"),
    ),
    (
        "source routing",
        "ip route add 10.77.0.0/24 dev lan0 table 9; ip rule add from 10.77.0.0/24 table 9",
        "ip rule del table 9; ip route flush table 9",
        Harmless,
    ),
];
const SETTINGS: [Breakage; 8] = [
    (
        "switch port's MTU",
        "ip -n hf-client link set lan-$NODE mtu 1450",
        "ip -n hf-client link set lan-$NODE mtu 1500",
        Unfit("mtu"),
    ),
    (
        "forwarding off",
        "sysctl -w net.ipv4.conf.{lan0,holdfast7400}.forwarding=0",
        "true",
        Harmless,
    ),
    (
        "strict reverse path",
        "sysctl -w net.ipv4.conf.{all,holdfast7400}.rp_filter=1",
        "sysctl -w net.ipv4.conf.all.rp_filter=0",
        Harmless,
    ),
    ("no local sources", "sysctl -w net.ipv4.conf.holdfast7400.accept_local=0", "true", Harmless),
    (
        "route's MTU",
        "ip route change default via 10.77.0.10 mtu 1300",
        "ip route change default via 10.77.0.10",
        Unfit("mtu"),
    ),
    ("NIC's MTU", "ip link set lan0 mtu 1400", "ip link set lan0 mtu 1500", Unprotected("")),
    (
        "second cable",
        "ip -n hf-backend link set to-$NODE down",
        "ip -n hf-backend link set to-$NODE up",
        Unfit("lan"),
    ),
    ("disk", "chattr +i $STATE", "chattr -i $STATE", Unprotected("disk")),
];

struct Site {
    clients: Vec<Client>,
    _backend: Backend,
    lab: Lab,
}

impl Site {
    /// Starts a pair with a witness, a second network, and a relayed and a forwarded service.
    fn start() -> Site {
        let lab =
            up(&["--register", "raft"]).set("LAB_EDIT", r#"s|^vip = \[.*"|&, "10.81.0.100/24"|"#);
        lab.sh_on("backend", "ip link add back up type bridge
            for end in a:1 b:2; do
                ip link add to-${end%:*} up master back type veth peer name back netns hf-${end%:*}
                ip -n hf-${end%:*} address add 10.81.0.${end#*:}/24 dev back; ip -n hf-${end%:*} link set back up
            done");
        let _backend = Backend::start(
            &lab,
            "echo",
            "backend",
            9000,
            "socat TCP6-LISTEN:9000,fork,reuseaddr,backlog=99 PIPE",
        );
        let service = |port, forward| {
            let keys = format!("check = 'connect'\nforward = {forward}");
            Service::relay(&format!("s{port}"), port)
                .backend("x", "10.77.0.20:9000")
                .pool_keys(&keys)
        };
        let lab = lab.serving(format!("{}{}", service(1000, false), service(1001, true)));
        lab.await_backends("");
        let clients = [1000, 1001]
            .map(|port| echo_client(&lab, "client", &format!("TCP:{VIP}:{port}")))
            .into();
        Site { clients, _backend, lab }
    }

    /// Adds a client in the office. The client's host gets further addresses, which stand for routers.
    fn connect_from(&mut self, source: &str, vip: &str) {
        self.lab.sh("for host in 11 12; do
                ip address replace 10.77.0.$host/24 dev lan; ip address replace fd77::$host/64 dev lan nodad preferred_lft 0
            done
            ip address replace 10.20.0.50 dev lan; ip address replace fd20::50 dev lan nodad preferred_lft 0");
        let address = format!("TCP:{vip}:1001,bind={source}");
        self.clients.push(echo_client(&self.lab, "client", &address));
    }

    fn run(&self, node: &str, commands: &str) {
        let rule = r#"rule() { nft "table inet site { chain $1 { type filter hook $1 priority 0; ${*:2}; }; }"; }"#;
        let variables = format!("NODE={node} STATE=$LAB_DIR/{node}.register/register.state");
        self.lab.sh_on(node, &format!("{rule}\n{variables}\n{commands}"));
    }

    /// Returns the error of `status --check` on each node.
    fn errors(&self) -> [Option<String>; 2] {
        ["a", "b"].map(|node| {
            let output = self.lab.try_holdfast("status", node, &["--check"]);
            (!output.status.success()).then(|| String::from_utf8(output.stderr).unwrap())
        })
    }

    fn await_protection(&self, name: &str) {
        wait_for(&format!("the check to pass after: {name}"), 40, || self.errors() == [None, None]);
        Scenario::new(&self.lab, &self.clients).await_progress();
    }

    fn try_breakage(&self, (name, cause, repair, expected): Breakage, breaks_primary: bool) {
        let lab = &self.lab;
        self.await_protection("the previous case");
        let primary = lab.primary();
        let broken = if breaks_primary == (primary == "a") { "a" } else { "b" };
        self.run(broken, cause);
        let began = Instant::now();
        if let Unfit(text) | Unprotected(text) = expected {
            let mentions =
                |error: &Option<String>| error.as_ref().is_some_and(|error| error.contains(text));
            wait_for(&format!("the check to fail for: {name}"), 10, || {
                self.errors().iter().all(Option::is_some)
            });
            wait_for(&format!("the message for: {name}"), 10, || {
                self.errors().iter().all(mentions)
            });
            eprintln!("{name} on {broken}: reported after {:.1?}", began.elapsed());
        } else {
            while began.elapsed() < Duration::from_secs(6) {
                assert_eq!((self.errors(), lab.primary()), ([None, None], primary), "{name}");
            }
            lab.run(&["kill", primary]);
            wait_for("the takeover", 10, || {
                lab.node(if primary == "a" { "b" } else { "a" }).serving
            });
            Scenario::new(lab, &self.clients).await_progress();
            assert!(lab.succeeds("echo x | socat -t 5 - TCP:$VIP:1001 | grep -q x"), "{name}");
            lab.run(&["start", primary]);
        }
        if matches!(expected, Unfit(_)) {
            wait_for(&format!("the fit node to serve after: {name}"), 30, || {
                !lab.node(broken).serving
            });
            Scenario::new(lab, &self.clients).await_progress();
        }
        self.run(broken, repair);
        self.await_protection(name);
    }
}

/// Breaks the backup and then the primary in each way. A new cluster for each case keeps the hold-downs short.
fn try_all(breakages: &[Breakage]) {
    for breakage in breakages {
        let site = Site::start();
        site.try_breakage(*breakage, false);
        site.try_breakage(*breakage, true);
        verify(&site.lab, &site.clients);
    }
}

#[test]
fn blocked_host_is_reported_and_gives_up_the_service() {
    try_all(&FIREWALLS[..1]);
}

#[test]
fn connections_with_the_port_of_the_probes_leave_the_primary_fit() {
    let site = Site::start();
    let clients = [1000, 1001].map(|port| {
        echo_client(&site.lab, "client", &format!("TCP:{VIP}:{port},sourceport=61999,reuseaddr"))
    });
    Scenario::new(&site.lab, &clients).await_progress();
    site.await_protection("the start");

    // A failed probe is reported within ten seconds.
    elapse(10_000);
    let log = site.lab.log("a");
    assert!(!log.contains("unfit"), "{log}");
    verify(&site.lab, &clients);
}

#[test]
#[ignore = "takes three minutes"]
fn broken_firewalls() {
    try_all(&FIREWALLS[1..]);
}

#[test]
#[ignore = "takes two minutes"]
fn broken_routes_and_addresses() {
    try_all(&ROUTES);
}

#[test]
#[ignore = "takes two minutes, and needs a file system with immutable files"]
fn broken_settings_cables_and_disks() {
    try_all(&SETTINGS);
}

#[test]
#[ignore = "takes 20 s"]
fn nothing_moves_if_all_hosts_restrict_clients_or_lose_their_backend() {
    let site = Site::start();
    let began = Instant::now();
    for node in ["a", "b"] {
        site.run(node, "rule forward ip daddr $VIP ip saddr != 10.77.0.10 drop");
    }
    site.lab.sh_on("backend", "ip link set lan0 down");
    while began.elapsed() < Duration::from_secs(15) {
        assert_eq!((site.errors(), site.lab.primary()), ([None, None], "a"));
    }
}

#[test]
#[ignore = "waits for the holder timeout"]
fn one_node_and_the_witness_recover_from_a_power_cut_and_from_a_stop() {
    let lab = up(&["--register", "raft"])
        .set("LAB_EDIT", r"s/^lone_start_ms.*/&\nholder_timeout_s = 30/");
    let start_alone = |node, seconds| {
        lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", node]);
        wait_for("the node to serve", seconds, || lab.node(node).serving);
    };
    lab.run(&["start"]);
    lab.nodes().for_each(|node| drop(lab.run(&["kill", node])));
    start_alone("b", 45);
    assert!(lab.log("b").contains("holder_timeout") || !lab.log("b").contains("awaits_holder"));
    lab.terminate("b");
    start_alone("a", 25);
}

#[test]
#[ignore = "takes 15 s"]
fn backup_that_diverts_the_replies_to_a_client_is_reported() {
    let vpn = "ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up
        ip route add 10.77.0.10 dev vpn0 table 52; ip rule add from $VIP table 52";
    Site::start().try_breakage(("VPN", vpn, "ip link del vpn0", Unfit("clients")), false);
}

#[test]
#[ignore = "takes 40 s"]
fn backup_without_the_route_to_a_client_is_reported() {
    let mut site = Site::start();
    for node in ["a", "b"] {
        site.run(node, "ip route replace ::/0 via fd77::10");
    }
    site.connect_from(OFFICE, VIP);
    site.connect_from(OFFICE6, &format!("[{VIP6}]"));

    for (delete, add, client) in [
        ("ip route del 10.20.0.0/24", "ip route add 10.20.0.0/24 via 10.77.0.11", OFFICE),
        ("ip route del fd20::/64", "ip route add fd20::/64 via fd77::11", "fd20::50"),
    ] {
        site.run("a", add);
        site.run("b", add);
        site.try_breakage(("static route", delete, add, Unfit(client)), false);
    }
}

#[test]
#[ignore = "takes a minute"]
fn busy_primary_that_cuts_off_other_clients_gives_up_the_service() {
    let only_syns = "rule forward tcp dport 1000 tcp flags syn drop";
    let all_syns = "rule forward ip daddr $VIP tcp flags == syn drop";
    let gateway6 = "ip route replace ::/0 via fd77::10";
    for breakage in [
        ("another service", only_syns, UNDO_RULES, Unfit("services")),
        ("the busy service", all_syns, UNDO_RULES, Unfit("services")),
        ("dead IPv6 gateway", "ip route replace ::/0 via fd77::99", gateway6, Unfit("services")),
    ] {
        let site = Site::start();
        site.run("a", gateway6);
        site.run("b", gateway6);
        let _load = site.lab.spawn("load", healthy::BUSY);
        site.try_breakage(breakage, true);
    }
}

#[test]
#[ignore = "takes 25 s"]
fn clients_in_the_subnet_excuse_a_blocked_gateway_until_another_client_needs_it() {
    let mut site = Site::start();
    let _load = site.lab.spawn("load", healthy::BUSY);
    site.run("a", "rule forward ip saddr $VIP tcp sport 1001 ip daddr != 10.77.0.0/24 drop");
    elapse(10_000);
    assert_eq!((site.errors(), site.lab.primary()), ([None, None], "a"));

    site.connect_from(OFFICE, VIP);
    wait_for("the switchover", 20, || site.lab.node("b").serving);
}

#[test]
#[ignore = "takes 10 s"]
fn probes_touch_neither_tracked_connections_nor_the_network() {
    let site = Site::start();
    // The probes toward this backend are tracked, because its interface is not an uplink.
    site.run("b", "ip link add side up type veth peer name side1; ip link set side1 up; ip route add 10.77.0.20 dev side
        rule forward ip saddr $VIP ct state new ct zone 0 counter
        rule forward ip saddr 10.77.0.10 tcp dport 1000 reject
        rule forward ip daddr 10.77.0.10 tcp sport 1001 reject with tcp reset
        rule postrouting ip daddr 10.77.0.10 icmp type destination-unreachable counter
        rule postrouting tcp sport 61999 tcp flags rst counter");
    elapse(5_000);

    let rules = site.lab.sh_on("b", "nft list table inet site");
    assert_eq!(rules.matches("counter packets 0 ").count(), 3, "{rules}");
}

#[test]
fn cold_start_waits_for_a_host_with_the_vip_but_not_for_a_bridges_cache() {
    let lab = up(&[]).set("LAB_NO_WAIT", "1");
    lab.sh_on("backend", "ip address add $VIP/24 dev lan0");
    lab.run(&["start"]);
    wait_for("the conflict", 20, || lab.log("a").contains("address_conflict"));
    elapse(3_000);
    assert!(!lab.node("a").serving);

    // A stalled agent reports no conflict, because it does not probe.
    let agent = lab.sh(&format!("pgrep -P {}", lab.pid("a").unwrap()));
    lab.sh(&format!("kill -STOP {agent}"));
    elapse(2_000);
    lab.sh(&format!("kill -CONT {agent}"));
    assert!(!lab.log("b").contains("became_backup"));

    // Depending on its kernel, the bridge now replies to broadcast probes from its cache, or drops them.
    lab.sh("mac=$(ip netns exec hf-backend cat /sys/class/net/lan0/address)
        bridge link set dev lan-backend neigh_suppress on; bridge fdb replace $mac dev lan-backend master static
        ip neigh replace $VIP lladdr $mac dev lan nud noarp extern_learn");
    lab.sh_on("backend", "ip address del $VIP/24 dev lan0");
    wait_for("a node to serve", 20, || lab.node("a").serving);
}

/// Set `HOLDFAST_SOAK_S` for a longer run.
#[test]
#[ignore = "takes a minute"]
fn mixed_load_without_faults_causes_no_switchover() {
    let seconds = std::env::var("HOLDFAST_SOAK_S").map_or(60, |text| text.parse().unwrap());
    let Site { clients, _backend, lab } = &Site::start();
    let short = "while :; do for port in 1000 1001; do echo x | socat -t 5 - TCP:$VIP:$port; done; sleep 0.2; done";
    let load = [
        lab.spawn("connections", short),
        // The harness keeps a client's output, which would fill the memory in a long run.
        lab.spawn("download", "socat -u TCP:$VIP:19 - | while head -c 1000000 | wc -c | grep -x 1000000; do sleep 0.5; done"),
    ];
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(seconds) {
        Scenario::new(lab, clients.iter().chain(&load)).await_progress();
        for log in lab.nodes().map(|node| lab.log(node)) {
            assert!(
                !["unfit", "switchover_began", "took_over"].iter().any(|event| log.contains(event))
            );
        }
        elapse(5_000);
    }
    verify(lab, clients);
}

//! Host mode, in the topologies of `docs/host-mode.md`. Each one passes through kills, a freeze and a switchover.

use crate::troubleshooting::{await_symptoms, doctor, status};
use harness::{
    Backend, Client, Fault, Lab, Scenario, Service, Signal, VIP, VIP6, Workload, elapse, wait_for,
};

const CHECK: &str = "check = 'connect'\ncheck_every_ms = 500";
/// Prints everything that a node changes on its host.
pub const HOST_STATE: &str = "ip -br link; ip route; ip -6 route; ip rule; nft list tables; \
     tc qdisc; tc filter show dev lan0 ingress; tc filter show dev lan0 egress; \
     grep . /proc/sys/net/ipv?/conf/*/{forwarding,accept_r*}";

pub fn up(options: &[&str]) -> Lab {
    Lab::up_with(&[&["--host", "--backend"], options].concat()).with_slow_detection()
}

fn echo_server(lab: &Lab, host: &'static str) -> Backend {
    Backend::start(lab, "echo", host, 9000, "socat TCP6-LISTEN:9000,fork,reuseaddr,backlog=99 PIPE")
}

/// Returns a relayed service on `port`, and a forwarded one on the next port.
fn services(port: u16, backend: &str, keys: &str) -> String {
    let service = |port| {
        Service::relay(&format!("s{port}"), port)
            .backend("x", &format!("{backend}:9000"))
            .pool_keys(CHECK)
            .pool_keys(keys)
    };
    format!("{}{}", service(port), service(port + 1).pool_keys("forward = true"))
}

/// Starts a client that sends numbered lines to a socat address.
pub fn echo_client(lab: &Lab, host: &str, address: &str) -> Client {
    let mut number = 0;
    Client::fed(
        &format!("{address} from {host}"),
        lab.shell(host, &format!("socat -t 60 - '{address}'")),
        50,
        move |_| {
            number += 1;
            format!("{number}\n").into()
        },
    )
}

fn connect(lab: &Lab, hosts: &[&str], vip: &str, ports: std::ops::Range<u16>) -> Vec<Client> {
    lab.await_backends("");
    let from =
        |host| ports.clone().map(move |port| echo_client(lab, host, &format!("TCP:{vip}:{port}")));
    hosts.iter().copied().flat_map(from).collect()
}

pub fn verify(lab: &Lab, clients: &[Client]) {
    Scenario::new(lab, clients).verify();
    clients.iter().for_each(|it| assert!(it.sent() == it.received(), "{} lost data", it.name()));
}

fn routes_vip(lab: &Lab, host: &str) -> bool {
    lab.sh_on(host, &format!("ip route show $VIP; ip -6 route show {VIP6}")).contains("holdfast")
}

fn survive_all_faults(lab: &Lab, clients: &[Client]) {
    let scenario = Scenario::new(lab, clients);
    for fault in [Fault::Kill, Fault::Pause, Fault::Kill] {
        let primary = lab.primary();
        scenario.survive(&[fault(primary)]);
        wait_for("the route to be withdrawn", 5, || !routes_vip(lab, primary));
        fault(primary).repair(lab);
        lab.settle();
    }
    let primary = lab.primary();
    scenario.disturb(|lab| drop(lab.run(&["switchover"])), |lab| !routes_vip(lab, primary));
    verify(lab, clients);
}

#[test]
fn clients_and_backends_anywhere_survive_on_one_nic() {
    let lab = up(&[]);
    let before = lab.sh_on("a", HOST_STATE);
    let _backends = ["backend", "a", "b"].map(|host| echo_server(&lab, host));
    let backends =
        [(1000, "10.77.0.20"), (1002, "10.77.0.1"), (1004, "[fd77::20]"), (1006, "[fd77::2]")];
    let lab = lab.serving(backends.map(|(port, address)| services(port, address, "")).concat());
    let hosts = ["client", "a", "b"];
    let clients =
        [connect(&lab, &hosts, VIP, 1000..1004), connect(&lab, &hosts, "[fd77::100]", 1004..1008)]
            .concat();
    let bulk = lab.load("bulk", harness::ECHO, "upload-echo --rate 20 --bytes 30000000");
    survive_all_faults(&lab, &clients);
    bulk.finish();
    lab.run(&["stop"]);
    assert_eq!(lab.sh_on("a", HOST_STATE), before);
}

#[test]
#[ignore = "takes 20 s"]
fn backends_on_another_network_see_a_floating_address() {
    let lab =
        up(&[]).set("LAB_EDIT", r#"s|^vip = \[|&"10.81.0.100/24", |"#).set("LAB_CORES", "0,1");
    lab.sh_on("backend", "ip link del lan0; ip link add back up type bridge; ip address add 10.81.0.20/24 dev back
        for end in a:1 b:2; do
            ip link add to-${end%:*} up master back type veth peer name back netns hf-${end%:*}
            ip -n hf-${end%:*} address add 10.81.0.${end#*:}/24 dev back; ip -n hf-${end%:*} link set back up
        done");
    let _backend = echo_server(&lab, "backend");
    let lab =
        lab.serving(services(1000, "10.81.0.20", "source = ['10.81.0.100']\nsource_only = true"));
    let clients = connect(&lab, &["client"], VIP, 1000..1002);
    let unplug = |lab: &Lab| drop(lab.sh_on("backend", "ip link set to-a down"));
    Scenario::new(&lab, &clients).disturb(unplug, |lab| lab.primary() == "b");
    lab.sh_on("backend", "ip link set to-a up");
    survive_all_faults(&lab, &clients);
}

#[test]
#[ignore = "takes 20 s, and needs iptables"]
fn rules_from_doctor_suffice_for_a_strict_firewall_and_docker() {
    let lab = up(&["--register", "raft"]);
    let _backends = ["backend", "a"].map(|host| echo_server(&lab, host));
    let lab = lab.serving(services(1000, "10.77.0.20", "") + &services(1002, "10.77.0.1", ""));
    lab.run(&["stop"]);
    lab.write("firewall", "table inet site {
        chain early { type filter hook prerouting priority mangle; ct state invalid drop; }
        chain input { type filter hook input priority 0; policy drop; ct state established,related accept; meta l4proto icmpv6 accept; }
        chain forward { type filter hook forward priority 0; ct state established accept; meta l4proto tcp reject with tcp reset; }
    }\n");
    for node in ["a", "b"] {
        let rules = format!(
            "holdfast doctor -c $LAB_DIR/{node}.toml --json | jq -r '.findings[] | select(.area == \"firewall\").fix // empty'"
        );
        lab.sh_on(node, "nft -f firewall; iptables -P FORWARD DROP
            sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=1 net.netfilter.nf_conntrack_tcp_loose=0");
        lab.sh_on(node, &format!("{rules} | sh -e"));
        assert_eq!(lab.sh_on(node, &rules), "");
    }
    lab.run(&["start"]);
    survive_all_faults(&lab, &connect(&lab, &["client", "a", "b"], VIP, 1000..1004));
}

#[test]
#[ignore = "takes 20 s"]
fn masqueraded_container_survives_on_hosts_with_a_small_mtu() {
    let lab = up(&[]);
    lab.sh("ip link set lan-backend netns hf-a; for it in a b; do ip -n hf-$it link set lan0 mtu 1400; done");
    lab.sh_on(
        "backend",
        "ip address flush lan0; ip address add 172.17.0.2/16 dev lan0; \
         ip route add default via 172.17.0.1",
    );
    lab.sh_on("a", "ip link add guests up type bridge; ip address add 172.17.0.1/16 dev guests
        ip link set lan-backend master guests up; sysctl -w net.ipv4.ip_forward=1
        nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; iif guests masquerade; }; }'");
    let lab = lab.serving("");
    // The server speaks first after each failover, so the host would reset a connection that it has forgotten.
    let download = Client::throttled("download", lab.shell("backend", "socat -u TCP:$VIP:19 -"), 5);
    let clients = connect(&lab, &["client", "backend"], VIP, 7..8);
    Scenario::new(&lab, &clients).await_progress();
    assert!(lab.sh("ss -Htni dst $VIP").contains(" mss:1348 "));
    survive_all_faults(&lab, &clients);
    Scenario::new(&lab, [&download]).await_progress();
    assert!(download.is_running());
}

#[test]
#[ignore = "takes 20 s, and needs br_netfilter"]
fn guest_on_a_filtering_bridge_reaches_either_node() {
    let lab = up(&[]);
    lab.sh("ip link set lan-backend netns hf-b; nft delete table bridge holdfast_ports");
    lab.sh_on("b", "ip link add guests address $(cat /sys/class/net/lan0/address) up type bridge mcast_snooping 0
        sysctl -w net.bridge.bridge-nf-call-ip{,6}tables=1 net.ipv6.conf.guests.disable_ipv6=0
        ip address flush lan0; ip link set lan0 master guests; ip link set lan-backend master guests up
        ip address add 10.77.0.2/24 dev guests; ip address add fd77::2/64 dev guests nodad
        ip route add default via 10.77.0.10; ip route replace ::/0 via fd77::10
        nft 'table inet site { chain pass { type filter hook forward priority 0; ct state invalid drop; }; }'
        sysctl -w net.netfilter.nf_conntrack_tcp_loose=0");
    let lab = lab.serving("");
    let clients = [VIP, "[fd77::100]"].map(|vip| connect(&lab, &["backend"], vip, 7..8));
    survive_all_faults(&lab, &clients.concat());
}

#[test]
#[ignore = "takes 20 s"]
fn nodes_serve_on_hosts_that_refuse_the_optional_rules() {
    let lab = up(&[]);
    let nft = lab.sh("command -v nft");
    lab.write(
        "nft",
        &format!(
            r#"#!/bin/sh
        case "$*" in *'-f -') ;; *) exec {nft} "$@" ;; esac
        sed -E 's/ttl set|maxseg|flags rst|fib daddr|log group|ct timeout/refused/' | {nft} "$@""#
        ),
    );
    let path = lab.sh("chmod +x nft; echo $PWD:$PATH");
    let _backend = echo_server(&lab, "backend");
    let lab = lab.set("PATH", &path).serving(services(1000, "10.77.0.20", ""));

    let findings = lab.sh_on("a", "PATH=$PWD:$PATH holdfast doctor -c $LAB_DIR/a.toml || true");
    for text in [lab.log("a"), findings] {
        assert_eq!(text.matches("the host refuses").count(), 8, "{text}");
    }
    survive_all_faults(&lab, &connect(&lab, &["client"], VIP, 1000..1002));
    assert!(lab.nodes().all(|node| !lab.log(node).contains("unfit")));
}

#[test]
fn finished_health_checks_leave_conntrack_within_seconds() {
    let lab = up(&[]);
    let _backend = echo_server(&lab, "backend");
    let service = |port, backend| {
        Service::relay(&format!("s{port}"), port)
            .backend("x", backend)
            .pool_keys("check = 'expect'\ncheck_send = 'hello'\ncheck_expect = 'hello'")
            .pool_keys("check_every_ms = 500")
    };
    let [ipv4, ipv6] = [service(1000, "10.77.0.20:9000"), service(1001, "[fd77::20]:9000")];
    let lab = lab.serving(format!("{ipv4}{ipv6}"));
    lab.await_backends("");

    for family in ["ipv4", "ipv6"] {
        let list = format!(
            "awk '/^{family} .*TIME_WAIT.*dport=9000/ {{ print $5 }}' /proc/net/nf_conntrack"
        );
        wait_for("a finished check", 10, || !lab.sh_on("a", &list).is_empty());
        for seconds in lab.sh_on("a", &list).lines() {
            assert!(seconds.parse::<u32>().unwrap() <= 2, "an {family} entry has {seconds} s left");
        }
    }
}

#[test]
fn host_routes_nothing_else_and_recovers_from_a_killed_agent() {
    let lab = up(&[]);
    lab.sh_on("a", "sysctl -w net.ipv4.conf.{all,lan0}.send_redirects=0");
    let before = lab.sh_on("a", HOST_STATE);
    lab.run(&["start"]);
    lab.sh_on(
        "backend",
        "ip address add 10.77.0.21 dev lo; ip address add fd77::21 dev lan0 nodad",
    );
    lab.sh("ip route add 10.77.0.21 via 10.77.0.1; ip route add fd77::21 via fd77::1; \
         sysctl -w net.ipv6.conf.lan.accept_redirects=0");
    let is_routed = |address| lab.succeeds(&format!("ping -c1 -W0.5 {address} >/dev/null"));
    lab.sh_on("a", "nft flush ruleset");
    wait_for("the rules to return", 5, || lab.sh_on("a", "nft list tables").contains("holdfast"));
    assert_eq!(["10.77.0.21", "fd77::21"].map(is_routed), [false; 2]);

    lab.sh(&format!("kill -KILL $(pgrep -P {})", lab.pid("a").unwrap()));
    wait_for("the peer to take over", 10, || lab.node("b").serving && !routes_vip(&lab, "a"));
    lab.sh_on("a", "holdfast host-agent");
    assert_eq!(lab.sh_on("a", HOST_STATE), before);

    // Docker does this when it starts.
    lab.run(&["start"]);
    lab.sh_on("a", "sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
    wait_for("the host to route", 10, || is_routed("10.77.0.21") && is_routed("fd77::21"));
    lab.run(&["stop"]);
    assert!(is_routed("10.77.0.21") && is_routed("fd77::21"));
}

#[test]
fn saved_firewall_loads_at_boot_and_does_not_replace_the_current_table() {
    let lab = up(&[]);
    lab.sh_on("a", r#"for name in docker0 büro 'a"b*'; do ip link add "$name" type bridge; done"#);
    lab.run(&["start"]);
    let table = || lab.sh_on("a", "nft list table inet holdfast || true");
    let current = table();
    // A new network namespace has no interfaces, like a machine that is booting.
    lab.sh_on("a", "nft list ruleset >saved; unshare --net nft -f saved");
    lab.sh("sed -e s/$VIP/10.77.0.99/ -e 's/these rules: /&old/' saved >outdated");
    // The pauses make some of the restores hit the node while it is repairing the table.
    for (first, pause_ms) in ["flush ruleset", "-f outdated"].into_iter().cycle().zip(0..20) {
        lab.sh_on("a", &format!("nft {first}; sleep {pause_ms}e-3; nft -f outdated"));
        wait_for("the node to restore its table", 5, || table() == current);
    }
}

#[test]
#[ignore = "takes 30 s, and needs BIRD"]
fn bird_moves_the_vip_between_subnets() {
    let edit = r#"s/"10.77.0.\([12]\)"/"10.82.\1.2"/; s|^vip = .*|vip = ["10.77.0.100/32"]|"#;
    let lab = up(&[]).set("LAB_EDIT", edit);
    let recipe = include_str!("../../../docs/host-mode.md")
        .split("```bird\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let mut router =
        "router id 10.77.0.10; protocol device {} protocol kernel { ipv4 { export all; }; }"
            .to_owned();
    for (node, net) in [("a", "10.82.1"), ("b", "10.82.2")] {
        lab.sh(&format!(
            "ip link set lan-{node} nomaster; ip address add {net}.1/24 dev lan-{node}"
        ));
        lab.sh_on(
            node,
            &format!(
                "ip address flush lan0; ip address add {net}.2/24 dev lan0; \
             ip route add default via {net}.1"
            ),
        );
        lab.write(node, &recipe.replace("198.51.100", net).replace("192.0.2.100", VIP));
        router += &format!(
            "protocol bgp {{ local as 65000; neighbor {net}.2 as 65001; ipv4 {{ import all; export none; }}; }}"
        );
    }
    lab.write("client", &router);
    lab.sh("\
         sysctl -w net.ipv4.ip_forward=1");
    lab.sh_on("backend", "ip route add default via 10.77.0.10; ip route add $VIP via 10.77.0.10");
    let _birds = ["client", "a", "b"]
        .map(|it| Backend::start(&lab, "bird", it, 179, &format!("bird -d -c {it} -s {it}.ctl")));
    let _backend = echo_server(&lab, "backend");
    let lab = lab.serving(services(1000, "10.77.0.20", ""));
    let await_route =
        |via| wait_for("the route", 30, || lab.sh("ip route show $VIP").contains(via));
    await_route("10.82.1.2");
    survive_all_faults(&lab, &connect(&lab, &["backend", "a", "b"], VIP, 1000..1002));
}

/// Unplugs the backup and then the primary, each of which would win a tie. Only one of them loses its carrier.
fn survive_unplugging(register: &str, seconds: u64) {
    let lab = up(&["--register", register]).serving("");
    let clients = connect(&lab, &["client"], VIP, 7..8);
    let scenario = Scenario::new(&lab, &clients);
    for unplug in ["$REPO/scripts/lab cut a lan", "ip link set lan-a down"] {
        lab.run(&["switchover"]);
        scenario.disturb(|lab| drop(lab.sh(unplug)), |lab| Fault::Isolate("a").is_handled(lab));
        elapse(seconds * 1000);
        assert!(!routes_vip(&lab, "a"));
        scenario.disturb(
            |lab| drop(lab.sh("$REPO/scripts/lab mend; ip link set lan-a up")),
            |lab| lab.node("b").in_sync,
        );
        lab.settle();
        assert_eq!(lab.primary(), "b");
    }
    verify(&lab, &clients);
}

#[test]
fn unplugged_node_of_a_pair_does_not_return_as_the_winner() {
    survive_unplugging("pair", 2);
}

#[test]
#[ignore = "takes five minutes"]
fn either_machine_can_be_unplugged_for_a_minute() {
    ["pair", "raft"].into_iter().for_each(|register| survive_unplugging(register, 60));
}

#[test]
#[ignore = "takes 20 s"]
fn tls_replay_and_standby_survive_their_backend_and_all_faults() {
    let lab = up(&["--tls"]);
    let first = echo_server(&lab, "a");
    let service = |name, port, keys| {
        Service::relay(name, port)
            .keys(Service::TLS)
            .pool_keys(keys)
            .backend("a", "10.77.0.1:9000")
            .backend("b", "10.77.0.2:9000")
    };
    let lab = lab.serving(format!(
        "{}{}",
        service("replay", 1000, "replay = 'plain'"),
        service("standby", 1001, "standby = true")
    ));
    let client = |port| echo_client(&lab, "client", &format!("OPENSSL:{VIP}:{port},verify=0"));
    let replayed = client(1000);
    Scenario::new(&lab, [&replayed]).await_progress();
    let _second = echo_server(&lab, "b");
    let clients = [replayed, client(1001)];
    // An orderly close would end the sessions.
    let crash = |lab: &Lab| {
        first.signal(Signal::STOP);
        elapse(200);
        Fault::KillBackend(&first).inject(lab);
    };
    Scenario::new(&lab, &clients).disturb(crash, |lab| {
        lab.pool("replay")["counters"]["replayed"] != 0
            && lab.pool("standby")["backends"][0]["stale"].is_string()
    });
    survive_all_faults(&lab, &clients);
}

#[test]
fn lone_node_probes_many_vips_beside_its_connectivity_test() {
    let vips: String = (100..108).map(|host| format!("\"10.77.0.{host}/24\", ")).collect();
    let edit = format!("s|^vip = .*|vip = [{vips}]|");
    let lab = up(&[]).set("LAB_EDIT", &edit).set("LAB_LONE_START_MS", "5000");
    // Without an IPv6 gateway, the test has to share the budget for ARP.
    lab.sh_on("a", "ip -6 route del default");

    lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", "a"]);
    wait_for("the node to serve alone", 40, || routes_vip(&lab, "a"));
}

#[test]
fn cold_start_waits_until_the_vip_is_free() {
    for (options, owner) in
        [(&["--backend"][..], "backend"), (&["--host"], "a"), (&["--host"], "b")]
    {
        let lab = Lab::up_with(options).set("LAB_NO_WAIT", "1");
        let mac =
            lab.sh_on(owner, "ip address add $VIP/24 dev lan0; cat /sys/class/net/lan0/address");
        lab.run(&["start"]);
        wait_for("both nodes to name the owner", 10, || {
            lab.nodes().all(|node| lab.log(node).contains(&mac))
        });
        elapse(600);
        assert!(lab.nodes().all(|node| !lab.node(node).serving));
        await_symptoms(|| status(&lab, "a"), &["ADDRESS CONFLICT", "not owned by this node"]);
        if owner != "backend" {
            await_symptoms(|| doctor(&lab, owner), &["so its traffic would not reach the node"]);
        }

        lab.sh_on(owner, "ip address del $VIP/24 dev lan0");
        lab.settle();
    }
}

#[test]
#[ignore = "takes 35 s"]
fn stalled_primary_does_not_report_its_successor_as_a_conflict() {
    // The longer the heartbeat interval is, the more often a takeover precedes the end of the agent's lease.
    let lab = up(&[]).set("LAB_EDIT", r"s/^\[cluster\]/&\nheartbeat_ms = 125/");
    lab.run(&["start"]);

    for _ in 0..12 {
        // An agent ignores all announcements in the first second of its lease.
        elapse(1_100);
        let fault = Fault::Pause(lab.primary());
        fault.inject(&lab);
        fault.await_handled(&lab);
        fault.repair(&lab);
        lab.settle();
    }

    for node in lab.nodes() {
        let log = lab.log(node);
        assert!(!log.contains("address_conflict"), "{log}");
    }

    lab.sh_on("backend", "ip address add $VIP/24 dev lan0");
    wait_for("a real conflict", 25, || lab.log(lab.primary()).contains("address_conflict"));
}

#[test]
fn kernel_does_not_forward_the_packets_of_an_appliance() {
    let lab = Lab::up();
    lab.sh_on("a", "ip address add 10.77.0.31/24 dev lan0; ip route add default via 10.77.0.10; sysctl -w net.ipv4.ip_forward=1");
    lab.run(&["start", "a"]);
    lab.run(&["start"]);
    assert_eq!(lab.sh_on("a", "nstat -asjz IpForwDatagrams | jq .kernel[]"), "0");
    lab.run(&["stop"]);
    assert!(!lab.sh_on("a", "ip rule").contains("blackhole"));
}

//! Transparent pools and direct server return in host mode, as described in `docs/client-address.md`.

pub mod site;

use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::{Backend, Fault, Lab, Service, VIP, VIP6, holdfast_path, wait_for};

use crate::fast_path::Connection;
use crate::host::{HOST_STATE, up};
use crate::removed_backends::edit;
use crate::upgrade::{SLOW_DETECTION, build, upgrade};
use site::{DIRECT_PORT, Site, TRANSPARENT_PORT, add_host};

pub const RELAYED: u16 = 1000;
/// The backend of this service has no port.
pub const FORWARDED: u16 = TRANSPARENT_PORT;
const TLS: u16 = 1001;
pub const RETURN_ROUTE: &str = "sport";
const LOOPBACK_VIP: &str = "dev lo";
const NO_FAST_PATH: &str = r"s/^\[node\]/&\nfast_path = false/";

struct Addresses {
    vip: &'static str,
    backend: &'static str,
    near: &'static str,
    far: &'static str,
}

const VERSIONS: [Addresses; 2] = [
    Addresses { vip: VIP, backend: "10.77.0.20", near: "10.77.0.10", far: "10.9.0.50" },
    Addresses { vip: VIP6, backend: "[fd77::20]", near: "fd77::10", far: "fd09::50" },
];

/// Returns a service for each IP version.
pub fn services(port: u16, backend_port: &str, service_keys: &str, pool_keys: &str) -> String {
    let service = |(index, Addresses { vip, backend, .. })| {
        Service::relay(&format!("s{port}-{index}"), port)
            .keys(&format!("vip = '{vip}'\n{service_keys}"))
            .pool_keys(&format!("check = 'connect'\ncheck_every_ms = 500\n{pool_keys}"))
            .backend("x", &format!("{backend}{backend_port}"))
            .to_string()
    };
    VERSIONS.into_iter().enumerate().map(service).collect()
}

pub fn transparent() -> String {
    let forwarded =
        services(FORWARDED, "", "", "transparent = true\nforward = true\ncheck_port = 9000");
    services(RELAYED, ":9000", "", "transparent = true")
        + &forwarded.replace("\nport = 9000", "\nport = '8990-9000'")
}

fn direct() -> String {
    services(DIRECT_PORT, ":9001", "", "forward = 'direct'")
}

pub fn connect_all(site: &Site, ports: &[u16]) -> Vec<Connection> {
    let mut all = Vec::new();
    for Addresses { vip, near, far, .. } in VERSIONS {
        for &port in ports {
            all.push(site.connect("client", vip, port, near));
            all.push(site.connect("far", vip, port, far));
        }
    }
    all
}

/// Runs `fault` while the backend keeps sending. A client would reset a connection if one of these packets leaked.
pub fn survive(connections: &[Connection], fault: impl FnOnce() + Send) {
    let mut sent = 0;
    std::thread::scope(|scope| {
        let fault = scope.spawn(fault);
        wait_for("the fault to be handled", 90, || {
            for connection in connections {
                (&connection.backend).write_all(b"x").unwrap();
            }
            sent += 1;
            fault.is_finished()
        });
    });
    for connection in connections {
        (&connection.client).read_exact(&mut vec![0; sent]).unwrap();
        connection.exchange(50_000, 50_000);
    }
}

fn fail_and_rejoin(lab: &Lab, fault: Fault<'_>) {
    fault.inject(lab);
    fault.await_handled(lab);
    fault.repair(lab);
    lab.settle();
}

fn survive_all_faults(lab: &Lab, connections: &[Connection]) {
    for fault in [Fault::Kill, Fault::Pause] {
        survive(connections, || fail_and_rejoin(lab, fault(lab.primary())));
    }
    survive(connections, || drop(lab.run(&["switchover"])));

    lab.settle();
    for node in ["a", "b"] {
        lab.holdfast("status", node, &["--check"]);
        let log = lab.log(node);
        assert!(!log.contains("conflict") && !log.contains("unfit"), "{log}");
    }
}

fn host_state(lab: &Lab) -> String {
    lab.sh_on("a", &format!("{HOST_STATE}; ip -6 rule; ip route show table all | grep default"))
}

fn survive_a_crash_and_clean_up(guide: &str, services: &str, ports: &[u16], is_offloaded: bool) {
    let site = Site::new(up(&[])).follow_guide(guide);
    let before = host_state(&site.lab);
    let site = site.serving(services);
    let lab = &site.lab;

    let connections = connect_all(&site, ports);
    wait_for("the fast path", 10, || !is_offloaded || lab.counter("offloaded") > 0);
    survive(&connections, || lab.fail_over_from("a"));
    wait_for("the host to be restored", 20, || host_state(lab) == before);
}

#[test]
fn transparent_connections_survive_a_crash() {
    survive_a_crash_and_clean_up(RETURN_ROUTE, &transparent(), &[RELAYED, FORWARDED], true);
}

#[test]
fn direct_connections_survive_a_crash() {
    survive_a_crash_and_clean_up(LOOPBACK_VIP, &direct(), &[DIRECT_PORT], false);
}

#[test]
#[ignore = "takes 60 s"]
fn transparent_connections_survive_all_faults_on_strict_routers() {
    for edit in ["", NO_FAST_PATH] {
        let services = transparent() + &services(TLS, ":9000", Service::TLS, "transparent = true");
        let site = Site::new(up(&["--tls"]).set("LAB_EDIT", edit))
            .follow_guide(RETURN_ROUTE)
            .serving(&services);
        site.harden();

        let mut connections = connect_all(&site, &[RELAYED, FORWARDED]);
        let tunnel = format!("socat TCP-LISTEN:{TLS},fork OPENSSL:{VIP}:{TLS},verify=0");
        let _tunnel = Backend::start(&site.lab, "tunnel", "far", TLS, &tunnel);
        connections.push(site.connect("far", "127.0.0.1", TLS, "10.9.0.50"));
        for host in ["a", "b", "backend"] {
            connections.push(site.connect(host, VIP, FORWARDED, VIP));
        }
        connections.push(site.connect("a", VIP6, RELAYED, VIP6));
        connections.push(site.connect("a", "10.77.0.20", TRANSPARENT_PORT, "10.77.0.1"));
        survive_all_faults(&site.lab, &connections);
    }
}

#[test]
#[ignore = "takes 60 s"]
fn direct_connections_survive_all_faults_on_strict_routers() {
    for edit in ["", NO_FAST_PATH] {
        let site =
            Site::new(up(&[]).set("LAB_EDIT", edit)).follow_guide(LOOPBACK_VIP).serving(&direct());
        site.harden();
        survive_all_faults(&site.lab, &connect_all(&site, &[DIRECT_PORT]));
    }
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn direct_connections_survive_an_upgrade() {
    let (key, value) = SLOW_DETECTION;
    let lab = up(&[]).set(key, value).with_binary(&build("last-release"));
    let site = Site::new(lab).follow_guide(LOOPBACK_VIP).serving(&direct());
    let mut connections = connect_all(&site, &[DIRECT_PORT]);

    survive(&connections, || upgrade(&site.lab, &[("LAB_EXTRA", &direct()), SLOW_DETECTION]));
    connections.extend(connect_all(&site, &[DIRECT_PORT]));
    site.lab.settle();
    survive(&connections, || site.lab.fail_over_from("b"));
}

#[test]
#[ignore = "takes 10 s"]
fn direct_pool_relays_from_its_source_and_refuses_a_distant_backend() {
    let service = Service::relay("db", DIRECT_PORT)
        .keys(&format!("vip = '{VIP}'\nsyn_cookies_above = 0"))
        .pool_keys("forward = 'direct'\nsource = '10.77.0.101'\ncheck = 'connect'")
        .backend("x", "10.77.0.20:9001");
    let lab = up(&[]).set("LAB_EDIT", r#"s|^vip = \[|&"10.77.0.101/24", |"#);
    let site = Site::new(lab).follow_guide(LOOPBACK_VIP).serving(&service.to_string());
    site.connect("far", VIP, DIRECT_PORT, "10.77.0.101");

    site.lab.sh("sed -i s/10.77.0.20:/10.9.0.50:/ $LAB_DIR/a.toml");
    for command in ["check", "doctor", "reload"] {
        let output = site.lab.sh_on("a", &format!("! holdfast {command} -c $LAB_DIR/a.toml 2>&1"));
        assert!(output.contains("db/x at 10.9.0.50 is not on a directly connected"), "{output}");
    }
}

#[test]
#[ignore = "takes 10 s"]
fn host_spares_its_containers_and_returns_its_errors_to_the_node() {
    let site = Site::new(up(&[])).follow_guide(RETURN_ROUTE).serving(&transparent());
    let lab = &site.lab;
    let connections = connect_all(&site, &[RELAYED, FORWARDED]);
    lab.sh_on(
        "a",
        "for backend in 10.77.0.20 fd77::20; do ip route add $backend dev lan0 mtu lock 1280; done",
    );
    survive(&connections, || {});

    lab.sh_on("backend", "ip route add 10.9.0.50 via $VIP; ! ping -c 1 -W 1 10.9.0.50");

    add_host(lab, "guest", "a", 8);
    for (address, seen) in [
        (VIP, "10.8.0.50"),
        ("10.77.0.20", "10.8.0.50"),
        (VIP6, "fd08::50"),
        ("fd77::20", "fd08::50"),
    ] {
        site.connect("guest", address, TRANSPARENT_PORT, seen);
    }
    lab.sh_on("a", "nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; iif guest masquerade; }; }'");
    site.connect("guest", "10.77.0.20", TRANSPARENT_PORT, "10.77.0.1");

    // Operators save the node's table along with their own.
    lab.sh_on("a", "nft list ruleset | unshare -n sh -c 'ip link add guest type veth; nft -f -'");
}

/// Reloads the primary's firewall from a file that starts with `flush ruleset`, while both ends keep sending.
fn survive_firewall_reloads(lab: &Lab, connections: &[Connection], rules: &str) {
    lab.write("reloaded", &format!("flush ruleset\n{rules}\n"));
    let reload = || {
        lab.sh_on(lab.primary(), "nft -f reloaded");
        wait_for("the node's table", 20, || {
            lab.sh_on(lab.primary(), "nft list tables").contains("holdfast")
        });
    };

    let is_done = &AtomicBool::new(false);
    let deadline = Instant::now() + Duration::from_secs(120);
    std::thread::scope(|scope| {
        for connection in connections {
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) && Instant::now() < deadline {
                    connection.exchange(20_000, 20_000);
                }
                connection.exchange(20_000, 20_000);
            });
        }
        (0..5).for_each(|_| reload());
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
#[ignore = "takes 30 s"]
fn firewall_reload_resets_no_connection() {
    const MASQUERADING: &str = "table inet site {
        chain out { type nat hook postrouting priority srcnat; oifname lan0 fib saddr type != local masquerade; }
    }";
    let mixed = transparent() + &services(1002, ":9000", "", "forward = true");

    for edit in ["", NO_FAST_PATH] {
        for (guide, services, ports) in [
            (RETURN_ROUTE, &mixed, &[RELAYED, FORWARDED][..]),
            (LOOPBACK_VIP, &direct(), &[DIRECT_PORT]),
        ] {
            let site =
                Site::new(up(&[]).set("LAB_EDIT", edit)).follow_guide(guide).serving(services);
            let mut connections = connect_all(&site, ports);
            if guide == RETURN_ROUTE {
                connections.extend(VERSIONS.map(|it| site.connect("far", it.vip, 1002, it.vip)));
            }

            for rules in ["", MASQUERADING] {
                survive_firewall_reloads(&site.lab, &connections, rules);
            }
        }
    }
}

#[test]
#[ignore = "takes 15 s"]
fn host_routes_other_connections_to_a_transparent_backend_and_repairs_its_device() {
    let site = Site::new(up(&[])).follow_guide(RETURN_ROUTE).serving(&transparent());
    let lab = &site.lab;

    // With a default route of its own, this network is an uplink, whose packets are not tracked.
    add_host(lab, "monitor", "a", 8);
    lab.sh_on(
        "a",
        "ip route add default via 10.8.0.50 metric 999; ip route add ::/0 via fd08::50 metric 9999",
    );
    wait_for("the new uplink", 20, || {
        lab.sh_on("a", "nft list table inet holdfast").contains("\"monitor\"")
    });

    let mut connections = Vec::new();
    for (address, seen) in [
        ("10.77.0.20", "10.8.0.50"),
        ("fd77::20", "fd08::50"),
        (VIP, "10.8.0.50"),
        (VIP6, "fd08::50"),
    ] {
        connections.push(site.connect("monitor", address, TRANSPARENT_PORT, seen));
    }

    // The frames of a guest on the host's own NIC never pass its table.
    lab.sh_on(
        "a",
        "unshare -n sleep 30 >/dev/null 2>&1 & guest=$!; trap 'kill $guest' EXIT
         until [ $(readlink /proc/$guest/ns/net) != $(readlink /proc/self/ns/net) ]; do sleep 0.1; done
         ip link add link lan0 name eth0 netns $guest type macvlan
         nsenter -n -t $guest sh -ec 'ip address add 10.77.0.99/24 dev eth0; ip link set eth0 up
             ip neighbor add 10.77.0.20 lladdr 02:00:00:00:00:20 dev eth0
             hping3 -c 1 -R -p 9000 10.77.0.20 2>&1 | grep ^1.packets.transmitted'
         tc -s qdisc show dev lan0 ingress | grep 'dropped 0,'",
    );

    // A saved rule set has the learned connections, and loads now and at the next boot.
    lab.sh_on(
        "a",
        "{ echo flush ruleset; nft list ruleset; } >saved; grep -q '9000 . 10.8.0.50' saved
        nft -f saved; unshare -n nft -f saved",
    );

    // Like those of wg-quick, this rule precedes all others until the node has moved its own.
    let through_vip = connect_all(&site, &[RELAYED, FORWARDED]);
    survive(&through_vip, || {
        lab.sh_on("a", "for round in 1 2 3; do ip rule add not fwmark 51820 to 10.77.0.10 lookup main; sleep 1; done");
    });

    // A new interface makes the node replace its table.
    let digest = || lab.sh_on("a", "nft list chain inet holdfast version");
    let before = digest();
    survive(&connections, || {
        lab.sh_on("a", "ip link add spare type veth; ip address flush dev holdfast7400");
        wait_for("the new table", 20, || digest() != before);
        wait_for("the device's address", 20, || {
            lab.sh_on("a", "ip address").contains("254.73.0.1")
        });
    });
}

#[test]
#[ignore = "takes 20 s"]
fn routed_downloads_resume_after_the_host_has_forgotten_them() {
    const NAT: &str = "table inet site {
        chain in { type nat hook prerouting priority dstnat; tcp dport 7000 dnat ip to 10.77.0.20:9000; }
        chain out { type nat hook postrouting priority srcnat; iifname != \"monitor\" oifname \"monitor\" masquerade; }
    }";

    for edit in ["", NO_FAST_PATH] {
        let site = Site::new(up(&[]).set("LAB_EDIT", edit))
            .follow_guide(RETURN_ROUTE)
            .serving(&transparent());
        let lab = &site.lab;
        add_host(lab, "monitor", "a", 8);
        lab.write("reloaded", &format!("flush ruleset\n{NAT}\n"));
        lab.sh_on("a", "ip route add default via 10.8.0.50 metric 999; ip route add ::/0 via fd08::50 metric 9999");
        let reload = || {
            lab.sh_on("a", "nft -f reloaded");
            wait_for("the node's table", 20, || {
                lab.sh_on("a", "nft list table inet holdfast || true").contains("\"monitor\"")
            });
        };
        reload();

        let connections = [
            site.connect("monitor", "10.77.0.20", TRANSPARENT_PORT, "10.8.0.50"),
            site.connect("monitor", "fd77::20", TRANSPARENT_PORT, "fd08::50"),
            site.connect("monitor", "10.8.0.1", 7000, "10.8.0.50"),
        ];
        reload();
        download(&connections);

        // After a failover, conntrack does not know the connections either.
        lab.sh_on("a", "conntrack -F; conntrack -F -f ipv6");
        reload();
        download(&connections[..2]);
    }
}

/// Lets only the backend send.
fn download(connections: &[Connection]) {
    for connection in connections {
        (&connection.backend).write_all(&[7; 10_000]).unwrap();
        let mut received = [0; 10_000];
        (&connection.client).read_exact(&mut received).unwrap();
        assert_eq!(received, [7; 10_000]);
    }
}

#[test]
#[ignore = "takes 15 s"]
fn probes_report_a_backup_that_would_drop_the_replies() {
    let site = Site::new(up(&[])).follow_guide(RETURN_ROUTE).serving(&transparent());
    site.lab.sh_on(
        "b",
        "nft 'table ip site { chain pass { type filter hook forward priority 0;
        tcp sport 9000 ct state untracked ip daddr != 10.77.0.100 drop; }; }'",
    );
    wait_for("the backup to be unfit", 30, || {
        let output = site.lab.try_holdfast("status", "a", &["--check"]);
        String::from_utf8_lossy(&output.stderr).contains("b fails the backend")
    });
}

#[test]
#[ignore = "takes 20 s"]
fn rules_follow_host_names_among_thousands_of_backends() {
    let service = |name: &str, port| {
        Service::relay(name, port).keys(&format!("vip = '{VIP}'")).pool_keys("transparent = false")
    };
    let named = service("named", RELAYED).backend("x", "db.test:9000");
    let mut many = String::new();
    for network in 1..=12 {
        let mut service = service(&format!("n{network}"), 2000 + network);
        for host in 1..=250 {
            service = service.backend(&format!("x{host}"), &format!("10.9.{network}.{host}:80"));
        }
        many += &service.to_string();
    }

    let lab = up(&[]);
    lab.write("hosts", "10.77.0.20 db.test\n");
    lab.write(
        "node",
        &format!(
            "#!/bin/sh\nmount --bind $WORK/hosts /etc/hosts\nexec {} \"$@\"\n",
            holdfast_path()
        ),
    );
    lab.write("many", &many);
    lab.sh_on("backend", "chmod +x node; ip address add 10.77.0.21/24 dev lan0");
    let wrapper = lab.scratch("node");
    let site = Site::new(lab.with_binary(wrapper.to_str().unwrap()).serving(named))
        .follow_guide(RETURN_ROUTE);
    let lab = &site.lab;
    let await_address =
        |address| wait_for(address, 60, || lab.pool("named")["backends"][0]["address"] == address);

    await_address("10.77.0.20:9000");
    lab.sh("tee -a $LAB_DIR/[ab].toml <many");
    edit(lab, &[("transparent = false", "transparent = true")]);
    let old = site.connect("far", VIP, RELAYED, "10.9.0.50");

    lab.sh("echo 10.77.0.21 db.test >hosts");
    await_address("10.77.0.21:9000");
    let new = site.connect("far", VIP, RELAYED, "10.9.0.50");
    survive(&[old, new], || lab.fail_over_from("a"));
}

#[test]
#[ignore = "takes 10 s"]
fn fast_path_outlasts_a_flushed_ruleset_and_the_old_primary_passes_replies_on() {
    // The old primary passes packets on for only one second.
    let _alone = harness::run_alone();
    let services = transparent().replace("transparent = true", "transparent = false");
    let site = Site::new(up(&[])).follow_guide(RETURN_ROUTE).serving(&services);
    let lab = &site.lab;
    edit(lab, &[("transparent = false", "transparent = true")]);
    let connections = connect_all(&site, &[RELAYED, FORWARDED]);

    survive(&connections, || {
        for _ in 0..5 {
            lab.sh_on("a", "nft flush ruleset");
            wait_for("the table to be restored", 20, || {
                !lab.sh_on("a", "nft list tables").is_empty()
            });
        }
    });

    let mac = lab.sh_on("a", "cat /sys/class/net/lan0/address");
    for vip in [VIP, VIP6] {
        lab.sh_on("backend", &format!("ip neighbor replace {vip} dev lan0 lladdr {mac}"));
    }
    lab.holdfast("switchover", "a", &[]);
    for connection in &connections {
        connection.exchange(1, 1);
    }
}

#[test]
#[ignore = "takes 15 s"]
fn withdrawn_change_leaves_no_rules() {
    let services = transparent().replace("transparent = true", "transparent = false");
    let site = Site::new(up(&[])).serving(&services);
    let lab = &site.lab;
    let has_rules = || lab.sh_on("a", "nft list ruleset").contains("claim_replies");

    for is_transparent in [true, false] {
        lab.sh(&format!(
            "sed -i 's/transparent = [a-z]*/transparent = {is_transparent}/' $LAB_DIR/a.toml"
        ));
        lab.holdfast("reload", "a", &[]);
        wait_for("the rules to follow the file", 30, || has_rules() == is_transparent);
    }
}

/// Removes the backends while they have connections, and then replaces both nodes.
fn outlive_the_configuration(lab: Lab, guide: &str, services: &str, ports: &[u16]) {
    let mut site = Site::new(lab).follow_guide(guide).serving(services);
    let connections = connect_all(&site, ports);

    let changes = [
        ("transparent = true", ""),
        ("forward = 'direct'", ""),
        ("0.20:", "0.21:"),
        (":20]:", ":21]:"),
    ];
    edit(&site.lab, &changes);
    let changed =
        changes.iter().fold(services.to_owned(), |text, (old, new)| text.replace(old, new));
    site.lab = site.lab.set("LAB_EXTRA", changed);
    let lab = &site.lab;
    for node in ["b", "a"] {
        survive(&connections, || fail_and_rejoin(lab, Fault::Kill(node)));
    }

    // Unread data makes a client reset its connection, which leaves no TIME-WAIT state.
    for Connection { client, mut backend } in connections {
        backend.write_all(b"x").unwrap();
        client.peek(&mut [0]).unwrap();
        drop(client);
        let _ended = backend.read(&mut [0]);
    }
    wait_for("the rules to be removed", 90, || {
        !lab.sh_on("b", "ip rule; ip -6 rule").contains("iif holdfast")
    });
}

#[test]
#[ignore = "takes 30 s"]
fn transparent_connections_outlive_their_configuration() {
    outlive_the_configuration(up(&[]), RETURN_ROUTE, &transparent(), &[RELAYED, FORWARDED]);
}

#[test]
#[ignore = "takes 30 s"]
fn direct_connections_outlive_their_configuration() {
    outlive_the_configuration(up(&[]), LOOPBACK_VIP, &direct(), &[DIRECT_PORT]);
}

#[test]
#[ignore = "takes 30 s"]
fn appliance_works_with_the_same_return_route() {
    let lab = Lab::up_with(&["--backend"])
        .with_slow_detection()
        .set("LAB_GATEWAY", "'10.77.0.10', 'fd77::10'");
    outlive_the_configuration(lab, RETURN_ROUTE, &transparent(), &[RELAYED, FORWARDED]);
}

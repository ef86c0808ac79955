//! Routed mode, behind a Linux router with BIRD and BFD.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use harness::{
    Backend, Client, Fault, Lab, Node, SLOW_DETECTION_MS, Scenario, Service, elapse, wait_for,
};

use rustix::process::Signal;

use crate::changes::{edit, reload, reload_all};
use crate::fast_path::{Connection, assert_reset, await_end, listen, service};
use crate::host::{echo_client, verify};
use crate::unit::{Unit, restart_like_systemd};
use crate::upgrade::{build, check};

const VIP: &str = "10.81.0.100";
const VIP6: &str = "fd81::100";
const FORWARDED: [&str; 2] = ["10.81.0.100:1000", "[fd81::100]:1001"];

fn up(options: &[&str]) -> Lab {
    Lab::up_with(&[&["--routed", "--backend"], options].concat()).with_slow_detection()
}

fn services() -> String {
    let relayed = Service::relay("relayed", 1002).backend("x", "10.77.0.20:9000");
    format!("{}{}{relayed}", service(1000, "10.77.0.20"), service(1001, "[fd77::20]"))
}

#[track_caller]
fn settle(lab: &Lab) {
    lab.settle();
    lab.await_next_hops(lab.nodes().count());
}

/// The cable goes first, so that the router can detect the failure only by BFD.
fn cut_power(lab: &Lab, node: Node) {
    lab.run(&["cut", node, "lan"]);
    lab.run(&["kill", node]);
}

fn restore_power(lab: &Lab, node: Node) {
    lab.run(&["mend"]);
    lab.run(&["start", node]);
    settle(lab);
}

/// Forwarded, relayed and TLS connections over both IP versions.
struct Traffic<'a> {
    lab: &'a Lab,
    probes: Vec<Client>,
    tls: [Client; 2],
    _backend: Backend,
}

impl Traffic<'_> {
    fn start(lab: &Lab) -> Traffic<'_> {
        let _backend = Backend::start(
            lab,
            "echo",
            "backend",
            9000,
            "socat TCP6-LISTEN:9000,fork,backlog=64 EXEC:cat,nofork",
        );
        let targets = [FORWARDED, ["10.81.0.100:1002", "[fd81::100]:1002"]].concat();
        let probes = targets
            .iter()
            .map(|target| lab.load(target, target, "echo -n 4 --size 5000 --interval 300"))
            .collect();
        let tls = [VIP, "[fd81::100]"].map(|vip| {
            echo_client(lab, "client", &format!("OPENSSL:{vip}:7007,verify=0,snihost=localhost"))
        });
        let traffic = Traffic { lab, probes, tls, _backend };
        traffic.scenario().await_progress();
        traffic
    }

    fn scenario(&self) -> Scenario<'_> {
        Scenario::new(self.lab, self.probes.iter().chain(&self.tls))
    }

    fn survive_power_cut(&self, node: Node) {
        self.scenario()
            .disturb(|lab| cut_power(lab, node), |lab| Fault::Kill(node).is_handled(lab));
        restore_power(self.lab, node);
    }

    fn restart(&self, nodes: &[Node]) {
        let (services, timeout) = (services(), SLOW_DETECTION_MS.to_string());
        let settings =
            [("LAB_EXTRA", &*services), ("LAB_DETECTION_MS", &timeout), ("LAB_INGRESS", "routed")];
        for node in nodes {
            restart_like_systemd(self.lab, node, &settings);
            self.scenario().await_progress();
        }
    }

    /// Adds two nodes to a pair, lets them serve, and removes them again.
    fn grow_and_shrink(&self) {
        let lab = self.lab;
        for (size, old, new) in [("3", &["a", "b"][..], "c"), ("4", &["a", "b", "c"], "d")] {
            lab.run(&["resize", size]);
            self.restart(old);
            lab.run(&["start", new]);
            settle(lab);
            lab.run(&["switchover", new]);
            settle(lab);
        }
        self.survive_power_cut("a");
        self.survive_power_cut("d");
        for node in ["d", "c"] {
            lab.holdfast("drain", node, &["--wait=20"]);
            lab.terminate(node);
        }
        lab.run(&["resize", "2"]);
        self.restart(&["a", "b"]);
        settle(lab);
    }

    fn verify(self) {
        self.scenario().await_progress();
        Scenario::new(self.lab, &self.probes).verify();
        verify(self.lab, &self.tls);
    }
}

#[test]
fn connections_survive_rehashes_power_cuts_and_a_partition() {
    let lab = up(&["--tls", "--nodes", "3"]).set("LAB_CORES", "0,1").serving(services());
    settle(&lab);
    let traffic = Traffic::start(&lab);
    for _ in 0..50 {
        lab.run(&["rehash"]);
        lab.sh(&format!("ping -c 1 {VIP}; ping -c 1 {VIP6}"));
    }
    assert!(lab.nodes().all(|node| lab.node(node).worker_counter("offloaded") > 0));
    lab.nodes().for_each(|node| traffic.survive_power_cut(node));
    // The router still reaches the old primary, which must withdraw its own route.
    let primary = lab.primary();
    let partition = |lab: &Lab| {
        lab.nodes()
            .filter(|node| *node != primary)
            .for_each(|node| drop(lab.run(&["cut", primary, node])))
    };
    traffic.scenario().disturb(partition, |lab| Fault::Isolate(primary).is_handled(lab));
    lab.await_next_hops(2);
    lab.run(&["mend"]);
    settle(&lab);
    traffic.verify();
}

#[test]
#[ignore = "takes a minute"]
fn pair_becomes_routed_grows_and_shrinks() {
    let lab = up(&["--tls"]).set("LAB_EXTRA", services());
    lab.run_with(&[("LAB_INGRESS", "switch")], &["start"]);
    let traffic = Traffic::start(&lab);
    reload_all(&lab, r#"s/^ingress = .*/ingress = "routed"/"#);
    settle(&lab);
    traffic.grow_and_shrink();
    reload_all(&lab, r#"s/^ingress = .*/ingress = "switch"/"#);
    lab.await_next_hops(1);
    traffic.verify();
}

fn cluster_of_the_last_release(nodes: &str) -> Lab {
    let lab = up(&["--tls", "--nodes", nodes]).with_binary(&build("last-release"));
    let lab = lab.serving(services());
    settle(&lab);
    assert_eq!(check(&lab, lab.primary(), &[])["way"], "snapshot");
    lab.with_binary(&harness::holdfast_path())
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn pair_upgrades() {
    let lab = cluster_of_the_last_release("2");
    let traffic = Traffic::start(&lab);
    traffic.restart(&["w", lab.backup(), lab.primary()]);
    settle(&lab);
    traffic.survive_power_cut(lab.primary());
    traffic.verify();
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn four_nodes_keep_two_next_hops_between_the_steps_of_an_upgrade() {
    let lab = cluster_of_the_last_release("4");
    let traffic = Traffic::start(&lab);
    let primary = lab.primary();
    let backups = Vec::from_iter(lab.nodes().filter(|node| *node != primary));

    traffic.restart(&["w", backups[0], backups[1]]);
    lab.await_next_hops(2);
    lab.holdfast("switchover", primary, &["--wait", "--to", backups[0]]);
    wait_for("the upgraded nodes to be in sync", 60, || lab.node(backups[1]).in_sync);
    lab.await_next_hops(2);

    traffic.restart(&[primary, backups[2]]);
    settle(&lab);
    traffic.verify();
}

#[test]
#[ignore = "takes a minute"]
fn cluster_with_etcd_grows_and_shrinks() {
    let lab = up(&["--tls", "--register", "etcd"]).serving(services());
    let traffic = Traffic::start(&lab);
    traffic.grow_and_shrink();
    traffic.verify();
}

#[test]
fn node_without_a_bgp_session_is_unfit_and_the_last_next_hop_stays() {
    let lab = up(&["--tls"]).serving(services());
    settle(&lab);
    let (traffic, stalled, last) = (Traffic::start(&lab), lab.primary(), lab.backup());
    let error = |command, node, arguments: &[&str]| {
        let output = lab.try_holdfast(command, node, arguments);
        (!output.status.success()).then(|| String::from_utf8(output.stderr).unwrap())
    };
    let names_the_test = |error: String| error.contains("fails the router test");
    lab.holdfast("drain", last, &["--wait=20"]);
    lab.signal(&format!("{stalled}.bird"), Signal::STOP);
    wait_for("the drained node to stand in", 10, || {
        lab.holdfast("status", stalled, &[]).contains(&format!("announced by {last}\n"))
    });
    traffic.scenario().await_progress();
    lab.holdfast("undrain", last, &[]);
    wait_for("both nodes to report the session", 20, || {
        lab.nodes().all(|node| error("status", node, &["--check"]).is_some_and(names_the_test))
    });
    assert!(error("drain", last, &[]).is_some_and(names_the_test));
    // A playbook continues as soon as the restart has succeeded.
    traffic.restart(&[stalled]);
    assert!(error("status", stalled, &["--check"]).is_some_and(names_the_test));
    assert!(error("drain", last, &[]).is_some_and(names_the_test));
    lab.signal(&format!("{stalled}.bird"), Signal::CONT);
    settle(&lab);
    wait_for("a green status", 10, || error("status", last, &["--check"]).is_none());
    traffic.verify();
}

#[test]
#[ignore = "restarts both nodes"]
fn reload_restarts_the_backup_with_the_last_session() {
    let lab = up(&["--tls"]).serving(services());
    settle(&lab);
    let traffic = Traffic::start(&lab);
    lab.signal(&format!("{}.bird", lab.primary()), Signal::KILL);
    lab.await_next_hops(1);
    for (node, arguments) in [("a", &[][..]), ("b", &["--wait=60"])] {
        edit(&lab, node, "s/^max_connections = .*/max_connections = 3000/");
        let (succeeded, text) = reload(&lab, node, arguments);
        assert!(succeeded, "{text}");
    }
    traffic.verify();
}

/// Moves the connections that avoid `node` in both directions to the front, and returns their number.
fn sort_by_route(lab: &Lab, connections: &mut [Connection], node: Node) -> usize {
    lab.sh(&format!(
        "nft 'table bridge seen {{ set ports {{ type inet_service . inet_service; flags dynamic; }}; chain out {{
            type filter hook forward priority 0; oifname lan-{node} add @ports {{ tcp sport . tcp dport }}; }}; }}'"
    ));
    connections.iter().for_each(|connection| connection.exchange(1, 1));
    let seen = lab.sh("nft list set bridge seen ports; nft delete table bridge seen");
    let is_affected = |connection: &Connection| {
        [&connection.client, &connection.backend]
            .map(ports)
            .iter()
            .any(|[from, to]| seen.contains(&format!(" {from} . {to}")))
    };
    connections.sort_by_key(is_affected);
    connections.partition_point(|connection| !is_affected(connection))
}

fn ports(end: &TcpStream) -> [u16; 2] {
    [end.local_addr(), end.peer_addr()].map(|address| address.unwrap().port())
}

/// Sends a byte back and forth on each connection while `work` runs, and returns each one's longest round trip.
fn longest_round_trips(connections: &[Connection], work: impl FnOnce()) -> Vec<Duration> {
    let is_done = AtomicBool::new(false);
    let measure = |Connection { client, backend }: &Connection| {
        let mut longest = Duration::ZERO;
        while !is_done.load(Relaxed) {
            let start = Instant::now();
            for (mut from, mut to) in [(client, backend), (backend, client)] {
                from.write_all(b"x").and_then(|()| to.read_exact(&mut [0])).unwrap();
            }
            longest = longest.max(start.elapsed());
            elapse(10);
        }
        longest
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(
            connections.iter().map(|connection| scope.spawn(|| measure(connection))),
        );
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Relaxed);
        result.unwrap();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// Returns the number of segments that both ends have retransmitted.
fn retransmissions(lab: &Lab, connection: &Connection) -> u64 {
    let of = |host, end: &TcpStream| {
        let [from, to] = ports(end);
        let line = lab.sh_on(host, &format!("ss -HOtni sport = :{from} dport = :{to}"));
        assert!(line.contains("bytes_sent"), "{line}");
        let total =
            line.split_once(" retrans:").and_then(|(_, rest)| rest.split(['/', ' ']).nth(1));
        total.map_or(0, |total| total.parse().unwrap())
    };
    of("client", &connection.client) + of("backend", &connection.backend)
}

#[test]
#[ignore = "needs a quiet machine"]
fn only_the_failed_nodes_share_pauses_and_a_drain_loses_nothing() {
    let _alone = harness::run_alone();
    let lab = up(&["--nodes", "3"]).serving(services());
    let listener = listen(&lab);
    let open = |targets: &[&str]| {
        let connections = Vec::from_iter(
            targets.iter().cycle().take(30).map(|target| Connection::open(&lab, &listener, target)),
        );
        connections.iter().for_each(|connection| connection.exchange(1, 1));
        connections
    };
    settle(&lab);
    for (role, node) in [("backup", lab.backup()), ("primary", lab.primary())] {
        let connections = open(&[FORWARDED[0], FORWARDED[1], "10.81.0.100:1002"]);
        longest_round_trips(&connections, || {
            lab.holdfast("drain", node, &["--wait=20"]);
            lab.terminate(node);
            restore_power(&lab, node);
        });
        let lost: u64 =
            connections.iter().map(|connection| retransmissions(&lab, connection)).sum();
        assert_eq!(lost, 0, "packets were lost in the drain of the {role}");
    }
    for (role, node) in [("backup", lab.backup()), ("primary", lab.primary())] {
        let mut connections = open(&FORWARDED);
        let spared = sort_by_route(&lab, &mut connections, node);
        let pauses = longest_round_trips(&connections, || {
            cut_power(&lab, node);
            Fault::Kill(node).await_handled(&lab);
            Connection::open(&lab, &listener, FORWARDED[0]).exchange(1, 1);
            lab.await_next_hops(2);
        });
        let [avoiding, others] =
            [&pauses[..spared], &pauses[spared..]].map(|pauses| *pauses.iter().max().unwrap());
        println!(
            "power cut of the {role}: {spared} connections paused for at most {avoiding:?}, and the others for {others:?}"
        );
        assert!(
            connections[..spared].iter().all(|connection| retransmissions(&lab, connection) == 0)
        );
        restore_power(&lab, node);
    }
}

#[test]
#[ignore = "needs birdc"]
fn primary_counts_limits_and_ends_the_connections_that_other_nodes_forward() {
    let services = [
        service(1000, "10.77.0.20").keys("idle_timeout_s = 2"),
        service(1001, "[fd77::20]").pool_keys("proxy_header = 'v2'"),
    ];
    let lab = up(&["--nodes", "3"])
        .serving(String::from_iter(services.map(|service| service.to_string())));
    let (listener, primary) = (listen(&lab), lab.primary());
    settle(&lab);
    let doctor = || {
        let socket = format!(
            "mount -t tmpfs run /run; mkdir /run/bird; ln -s $LAB_DIR/{primary}.bird.ctl /run/bird/bird.ctl"
        );
        lab.sh_on(
            primary,
            &format!(
                "{socket}; holdfast doctor -c $LAB_DIR/{primary}.toml | grep routing: || true"
            ),
        )
    };
    wait_for("doctor to accept BIRD", 20, || doctor().matches("ok  ").count() == 3);
    let findings = doctor();
    assert!(
        findings.contains("subnet (10.77.0.20, fd77::20)") && !findings.contains("source port"),
        "{findings}"
    );
    lab.sh(&format!("birdc -s $LAB_DIR/{primary}.bird.ctl disable '\"kernel*\"'"));
    lab.await_next_hops(2);
    assert!(doctor().contains("does not export this node's route to 10.81.0.100/32"));

    let connection = Connection::open(&lab, &listener, FORWARDED[1]);
    (&connection.backend).read_exact(&mut [0; 52]).unwrap();
    for _ in 0..5 {
        connection.exchange(3_000_001, 4_000_001);
        lab.run(&["rehash"]);
    }
    connection.close();
    await_end(&lab, primary, &["15000005", "20000005", "client_closed"]);

    let busy = Connection::open(&lab, &listener, FORWARDED[0]);
    for _ in 0..15 {
        elapse(300);
        busy.exchange(1, 0);
    }
    [&busy.client, &busy.backend].into_iter().for_each(assert_reset);

    let aborted = Connection::open(&lab, &listener, FORWARDED[0]);
    aborted.exchange(1_000_000, 1_000_000);
    (&aborted.backend).write_all(b"x").unwrap();
    aborted.client.peek(&mut [0]).unwrap();
    drop(aborted.client);
    assert_reset(&aborted.backend);
    await_end(&lab, primary, &["client_reset"]);

    let disconnected = Connection::open(&lab, &listener, FORWARDED[0]);
    disconnected.exchange(1_000_000, 1_000_000);
    lab.holdfast("disconnect", primary, &["service", "s1000"]);
    [&disconnected.client, &disconnected.backend].into_iter().for_each(assert_reset);

    let ended = Connection::open(&lab, &listener, FORWARDED[0]);
    ended.exchange(1_000_000, 1_000_000);
    lab.holdfast("backends", primary, &["disable", "s1000/x"]);
    [&ended.client, &ended.backend].into_iter().for_each(assert_reset);
    wait_for("the kernels to forget the connections", 10, || {
        lab.nodes().all(|node| lab.node(node).details["fast_path"]["connections"] == 0)
    });
    assert!(
        lab.nodes()
            .all(|node| (lab.node(node).worker_counter("offloaded") == 0) == (node == primary))
    );
    lab.signal(&format!("{primary}.bird"), Signal::STOP);
    assert!(doctor().contains("cannot query BIRD"));
}

#[test]
#[ignore = "needs birdc"]
fn manual_takes_a_pair_to_three_routed_nodes() {
    let lab = up(&[]);
    lab.run(&["resize", "3"]);
    let mut files = include_str!("../../../docs/scale-out.md")
        .split("```bird\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    let (node_file, router_file) = (files.next().unwrap(), files.next().unwrap());
    for (host, file, address) in [
        ("a", node_file, "1"),
        ("b", node_file, "2"),
        ("c", node_file, "3"),
        ("router", router_file, "1"),
    ] {
        let file =
            file.replace("203.0.113.100", VIP).replace("192.0.2.11", &format!("10.77.0.{address}"));
        lab.write(
            &format!("{host}.conf"),
            &file.replace("192.0.2.254", "10.77.0.254").replace("192.0.2.1", "10.77.0."),
        );
        wait_for("BIRD to accept the file", 10, || {
            lab.succeeds(&format!("birdc -s $LAB_DIR/{host}.bird.ctl configure \\\"$WORK/{host}.conf\\\" | grep -q Reconfigur"))
        });
    }
    let _backend = Backend::echo(&lab, "backend", 9000);
    lab.sh_on("a", &format!("holdfast init --directory a --routed --vip {VIP}/32 --peer 10.77.0.2 --witness 10.77.0.9 --port 9000 --backend 10.77.0.20"));
    let install = |node: &str| {
        // The last step leaves no majority, without which a routed primary stops after a short timeout.
        lab.sh(&format!(
            r"sed -i -e '/^holder_timeout_s/d' -e '/^\[node]/a holder_timeout_s = 60' {node}/*.toml"
        ));
        lab.sh(&format!("{{ sed 's/\"register\"/\"{node}.register\"/' {node}/*.toml; [ {node} = w ] || printf '[admin]\\nsocket = \"%s\"' $LAB_DIR/{node}.sock; }} >$LAB_DIR/{node}.custom.toml"));
    };
    let start = |node: &str| {
        if node != "a" {
            lab.sh_on(node, &format!("holdfast init --directory {node} --join - <a/node.toml"));
        }
        install(node);
        lab.start_node(node, &[]);
    };
    ["w", "a", "b"].into_iter().for_each(start);
    let await_routes = |nodes| {
        wait_for("the routes", 60, || {
            lab.sh_on("router", &format!("ip route show {VIP}")).matches("via").count() == nodes
        })
    };
    await_routes(2);
    let clients = [echo_client(&lab, "client", &format!("TCP:{VIP}:9000"))];
    let scenario = Scenario::new(&lab, &clients);
    for node in ["a", "b"] {
        scenario.await_progress();
        let add = format!("holdfast init --directory {node} --add 10.77.0.3");
        assert!(
            lab.sh_on(node, &add).starts_with("Added node c")
                && lab.sh_on(node, &add).contains("already has")
        );
        install(node);
        restart_like_systemd(&lab, node, &[]);
    }
    start("c");
    lab.settle();
    await_routes(3);
    assert!(lab.holdfast("status", "c", &[]).contains("announced by a, b, c"));
    // Only the learner can take over, by the votes of the drained node and the witness.
    let (primary, backup) = (lab.primary(), lab.backup());
    lab.holdfast("drain", backup, &["--wait=20"]);
    scenario.disturb(|lab| cut_power(lab, primary), |lab| lab.node("c").serving);
    // If the primary is removed from a file too early, the restart fails, which stops a playbook.
    lab.terminate(backup);
    lab.sh(&format!("head -n -3 {backup}/node.toml >short; mv short {backup}/node.toml"));
    install(backup);
    let unit = Unit::new(&lab, backup);
    unit.launch(&[]);
    let is_failure = |line: &str| {
        line.contains("cannot join the cluster")
            && line.contains("c holds the connections, but is missing")
    };
    wait_for("the node to exit", 120, || lab.log(backup).lines().any(is_failure));
    assert!(!unit.received().contains(&"READY=1".to_owned()));
    verify(&lab, &clients);
}

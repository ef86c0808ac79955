//! The kernel's fast path keeps every promise of forwarding, and leaves its host as it found it.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use harness::{Backend, Fault, Lab, Scenario, Service, Signal, VIP, count, elapse, wait_for};
use serde_json::Value;

use crate::host::{HOST_STATE, up};
use crate::troubleshooting::doctor;
use crate::upgrade::{SLOW_DETECTION, build, restart_without_warnings, roll_back};

const PATIENCE: Duration = Duration::from_secs(30);
/// How long a test waits to conclude that data does not arrive.
const SILENCE: Duration = Duration::from_millis(500);
const SERVICE: &str = "10.77.0.100:1000";

pub fn service(port: u16, backend: &str) -> Service {
    Service::relay(&format!("s{port}"), port)
        .keys("log_connections = true")
        .pool_keys("forward = true")
        .backend("x", &format!("{backend}:9000"))
}

pub fn listen(lab: &Lab) -> TcpListener {
    lab.within("hf-backend", || TcpListener::bind("[::]:9000").unwrap())
}

/// Both ends of a forwarded connection.
pub struct Connection {
    pub client: TcpStream,
    pub backend: TcpStream,
}

impl Connection {
    pub fn open(lab: &Lab, listener: &TcpListener, service: &str) -> Connection {
        let address: SocketAddr = service.parse().unwrap();
        let client = lab.as_client(|| TcpStream::connect_timeout(&address, PATIENCE).unwrap());
        let backend = listener.accept().unwrap().0;
        [&client, &backend].iter().for_each(|end| end.set_read_timeout(Some(PATIENCE)).unwrap());
        Connection { client, backend }
    }

    /// Opens a connection, and uses it until node a has offloaded it. Returns the bytes sent in each direction too.
    fn offloaded(lab: &Lab, listener: &TcpListener) -> (Connection, u64) {
        let (connection, before, mut bytes) =
            (Connection::open(lab, listener, SERVICE), lab.counter("offloaded"), 0);
        wait_for("the connection to be offloaded", 20, || {
            connection.exchange(1, 1);
            bytes += 1;
            lab.counter("offloaded") > before + 4
        });
        (connection, bytes)
    }

    pub fn exchange(&self, upload: u64, download: u64) {
        transfer(&self.client, &self.backend, upload);
        transfer(&self.backend, &self.client, download);
    }

    pub fn delivers(&self) -> bool {
        (&self.client).write_all(b"x").unwrap();
        self.backend.set_read_timeout(Some(SILENCE)).unwrap();
        let result = (&self.backend).read(&mut [0]);
        self.backend.set_read_timeout(Some(PATIENCE)).unwrap();
        result.is_ok_and(|len| len == 1)
    }

    pub fn close(self) {
        self.client.shutdown(Shutdown::Write).unwrap();
        assert_eq!((&self.backend).read(&mut [0]).unwrap(), 0);
    }
}

/// Sends `bytes` bytes, and verifies them. The pattern's length is not a multiple of any segment size.
fn transfer(mut from: &TcpStream, mut to: &TcpStream, bytes: u64) {
    let pattern = Vec::from_iter((0..bytes.min(262_147)).map(|at| (at ^ at >> 8) as u8));
    let lens = || {
        (0..bytes).step_by(pattern.len().max(1)).map(|at| pattern.len().min((bytes - at) as usize))
    };
    std::thread::scope(|scope| {
        scope.spawn(|| lens().for_each(|len| from.write_all(&pattern[..len]).unwrap()));
        let mut received = pattern.clone();
        for len in lens() {
            to.read_exact(&mut received[..len]).unwrap();
            assert!(received[..len] == pattern[..len], "the data was changed");
        }
    });
}

#[track_caller]
pub fn assert_reset(mut end: &TcpStream) {
    assert_eq!(end.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}

fn state(lab: &Lab, node: &str) -> Value {
    lab.node(node).details["fast_path"].take()
}

/// Waits until a node has logged the end of a connection with all of these words.
#[track_caller]
pub fn await_end(lab: &Lab, node: &str, words: &[&str]) {
    let matches = |line: &str| {
        line.contains("connection_ended") && words.iter().all(|word| line.contains(word))
    };
    wait_for(&format!("a connection to end with {words:?}"), 20, || {
        lab.log(node).lines().any(matches)
    });
}

#[test]
fn slow_class_of_a_qdisc_does_not_block_other_clients() {
    let relay = |port| Service::relay(&format!("s{port}"), port).backend("x", "10.77.0.20:9000");
    let lab = up(&[]).serving(format!("{}{}", relay(1000), relay(1001)));
    let listener = listen(&lab);
    let shaped: Vec<_> = (0..150).map(|_| Connection::open(&lab, &listener, SERVICE)).collect();
    lab.sh_on(
        "a",
        "tc qdisc add dev lan0 root handle 1: htb
        tc class add dev lan0 parent 1: classid 1:1 htb rate 8kbit quantum 1500
        tc filter add dev lan0 parent 1: protocol ip u32 match ip sport 1000 0xffff flowid 1:1",
    );

    for connection in &shaped {
        (&connection.backend).write_all(&[0; 14_000]).unwrap();
    }
    Connection::open(&lab, &listener, "10.77.0.100:1001").exchange(100_000, 100_000);
}

#[test]
fn offloaded_connections_are_counted_and_logged_exactly() {
    let services = [
        service(1000, "10.77.0.20"),
        service(1001, "[fd77::20]"),
        service(1002, "10.77.0.20").pool_keys("proxy_header = 'v2'"),
    ];
    let lab = up(&[]).serving(String::from_iter(services.map(|service| service.to_string())));
    let listener = listen(&lab);
    for (number, address) in (1..).zip([SERVICE, "[fd77::100]:1001", "10.77.0.100:1002"]) {
        let before = lab.counter("offloaded_bytes");
        let connection = Connection::open(&lab, &listener, address);
        if address.ends_with("1002") {
            let mut header = [0; 28];
            (&connection.backend).read_exact(&mut header).unwrap();
            assert!(header.starts_with(b"\r\n\r\n\0\r\nQUIT\n"));
        }
        let (upload, download) = (30_000_000 + number, 40_000_000 + number);
        connection.exchange(upload, download);
        wait_for("the exact byte counts", 10, || {
            let is_exact = |row: &Value| {
                [&row["bytes_in"], &row["bytes_out"]].map(count) == [upload, download]
            };
            lab.rows("conns", "a").iter().any(is_exact)
                && lab.counter("offloaded_bytes") > before + 60_000_000
        });
        assert_eq!(state(&lab, "a")["connections"], 1);
        connection.close();
        await_end(&lab, "a", &[&upload.to_string(), &download.to_string(), "client_closed"]);
        assert_eq!(state(&lab, "a")["connections"], 0);
    }
    assert!(lab.holdfast("status", "a", &[]).contains("% of the forwarded packets"));
}

#[test]
fn timeouts_resets_and_path_mtu_discovery_apply_to_offloaded_connections() {
    let lab = up(&[]).serving(service(1000, "10.77.0.20").keys("idle_timeout_s = 2"));
    let listener = listen(&lab);
    let (busy, _) = Connection::offloaded(&lab, &listener);
    for _ in 0..10 {
        elapse(300);
        busy.exchange(1, 0);
    }
    // The backend is then reached by the default route.
    lab.sh_on("a", "ip route add 10.77.0.0/28 dev lan0; ip route del 10.77.0.0/24");
    for (route, mtu) in [("default dev lan0 mtu", 1200), ("10.77.0.20 dev lan0 mtu lock", 1000)] {
        lab.sh_on("a", &format!("ip route replace {route} {mtu}"));
        wait_for("the client to learn the MTU", 10, || {
            busy.exchange(100_000, 0);
            lab.sh("ip route get $VIP").contains(&format!("mtu {mtu}"))
        });
    }
    [&busy.client, &busy.backend].into_iter().for_each(assert_reset);

    // Closing a socket with unread data sends a RST.
    let (aborted, _) = Connection::offloaded(&lab, &listener);
    (&aborted.backend).write_all(b"x").unwrap();
    aborted.client.peek(&mut [0]).unwrap();
    drop(aborted.client);
    assert_reset(&aborted.backend);
    await_end(&lab, "a", &["client_reset"]);

    let (ended, _) = Connection::offloaded(&lab, &listener);
    lab.holdfast("backends", "a", &["disable", "s1000/x"]);
    [&ended.client, &ended.backend].into_iter().for_each(assert_reset);
    assert_eq!(state(&lab, "a")["connections"], 0);
}

#[test]
fn frozen_node_forwards_nothing_after_its_lease() {
    let lab = up(&[]).serving(service(1000, "10.77.0.20"));
    lab.terminate("b");
    Fault::Kill("b").await_handled(&lab);
    let (connection, _) = Connection::offloaded(&lab, &listen(&lab));
    // With its agent frozen too, nothing but the lease stops the program.
    let agent = lab.sh(&format!("pgrep -P {} -x hf-agent", lab.pid("a").unwrap()));
    lab.sh(&format!("kill -STOP {agent}"));
    lab.signal("a", Signal::STOP);
    elapse(harness::SLOW_DETECTION_MS);
    let delivers = connection.delivers();
    lab.signal("a", Signal::CONT);
    lab.sh(&format!("kill -CONT {agent}"));
    assert!(!delivers);
    assert_eq!((&connection.backend).read(&mut [0]).unwrap(), 1);
}

#[test]
fn capture_sees_the_packets_of_offloaded_connections() {
    let lab = up(&[]).serving(service(1000, "10.77.0.20"));
    let (connection, _) = Connection::offloaded(&lab, &listen(&lab));
    let _capture =
        lab.spawn_on("a", "capture", "exec holdfast capture -s $LAB_DIR/a.sock -w captured");
    let occurrences = |text: &[u8]| {
        let captured = std::fs::read(lab.scratch("captured")).unwrap_or_default();
        captured.windows(text.len()).filter(|window| *window == text).count()
    };
    let send = |text: &[u8]| {
        (&connection.client).write_all(text).unwrap();
        (&connection.backend).read_exact(&mut text.to_vec()).unwrap();
    };
    wait_for("the capture to start", 20, || {
        send(b"started?");
        occurrences(b"started?") > 0
    });
    (0..50).for_each(|_| send(b"every packet"));
    wait_for("each packet to be captured in both directions", 20, || {
        occurrences(b"every packet") >= 100
    });
}

#[test]
fn firewall_decides_on_new_connections_or_on_all_without_the_fast_path() {
    let block = "nft 'table inet site { chain block { type filter hook forward priority 0; tcp dport 1000 drop; }; }'";
    let lab = up(&[]).serving(service(1000, "10.77.0.20"));
    let listener = listen(&lab);
    let (connection, _) = Connection::offloaded(&lab, &listener);
    lab.sh_on("a", block);
    connection.exchange(1, 1);
    assert!(
        lab.as_client(|| TcpStream::connect_timeout(&SERVICE.parse().unwrap(), SILENCE)).is_err()
    );

    lab.run(&["stop"]);
    lab.sh_on("a", "nft delete table inet site");
    lab.run_with(&[("LAB_EDIT", r"s/^\[node\]/&\nfast_path = false/")], &["start"]);
    assert_eq!(state(&lab, "a")["off_reason"], "node.fast_path is false");
    let connection = Connection::open(&lab, &listener, SERVICE);
    connection.exchange(100_000, 100_000);
    lab.sh_on("a", block);
    assert!(!connection.delivers());
}

#[test]
fn fast_path_shares_its_host_with_other_programs() {
    let lab = up(&[]);
    lab.sh_on("a", "tc qdisc add dev lan0 ingress");
    let before = lab.sh_on("a", HOST_STATE);
    let lab = lab.serving(service(1000, "10.77.0.20"));
    let (connection, _) = Connection::offloaded(&lab, &listen(&lab));
    let await_offload = || {
        let before = lab.counter("offloaded");
        wait_for("packets to be offloaded", 20, || {
            connection.exchange(1, 1);
            lab.counter("offloaded") > before + 10
        });
    };
    lab.sh_on("a", "tc filter del dev lan0 ingress");
    await_offload();

    let policy = "src 10.9.9.9 dst 10.9.9.8 dir out";
    for (add, delete, reason) in [
        ("ip rule add fwmark 7 table 7", "ip rule del fwmark 7", "firewall marks"),
        (&format!("ip xfrm policy add {policy}"), &format!("ip xfrm policy del {policy}"), "IPsec"),
    ] {
        lab.sh_on("a", add);
        wait_for("the fast path to turn off", 10, || {
            state(&lab, "a")["off_reason"].to_string().contains(reason)
        });
        assert!(lab.sh_on("a", "holdfast doctor -c $LAB_DIR/a.toml || true").contains(reason));
        assert_eq!(lab.sh_on("a", "tc filter show dev lan0 ingress"), "");
        connection.exchange(100_000, 100_000);
        lab.sh_on("a", delete);
        await_offload();
    }
    lab.run(&["stop"]);
    assert_eq!(lab.sh_on("a", HOST_STATE), before);
}

#[test]
#[ignore = "compiles a BPF program"]
fn priority_tags_are_removed_on_the_fast_path() {
    let lab = up(&[]).serving(service(1000, "10.77.0.20"));
    // Helper 18 is bpf_skb_vlan_push. The tag has priority 5 and VLAN 0.
    lab.write(
        "tag.c",
        "int tag(void *skb) { return ((long (*)(void *, int, int))18)(skb, 0x0081, 0xa000); }",
    );
    lab.sh("clang -O2 -target bpfel -c tag.c; tc qdisc replace dev lan-a clsact
        tc filter add dev lan-a egress bpf da obj tag.o sec .text
        nft 'table bridge tags { chain in { type filter hook prerouting priority 0; vlan pcp 5 drop; }; }'");

    let (connection, _) = Connection::offloaded(&lab, &listen(&lab));
    connection.exchange(1_000_000, 1_000_000);
}

#[test]
#[ignore = "takes 10 s"]
fn doctor_warns_if_an_earlier_filter_takes_the_packets() {
    let lab = up(&[]).serving(service(1000, "10.77.0.20"));
    let _backend = Backend::echo(&lab, "backend", 9000);
    let _load = lab.load("echo", SERVICE, "echo -n 4 --size 100 --interval 20");
    wait_for("packets to be offloaded", 20, || lab.counter("offloaded") > 0);
    let warns = || doctor(&lab, "a").contains("the fast path gets none of the packets");

    lab.sh_on("a", "tc filter add dev lan0 ingress u32 match ip dport 22 0xffff flowid 1:1");
    assert!(!warns());
    lab.sh_on("a", "tc filter add dev lan0 ingress u32 match u32 0 0 flowid 1:1");
    wait_for("the warning", 20, warns);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn pair_with_two_workers_upgrades_and_rolls_back_under_load() {
    let old = build("last-release");
    let relayed = Service::relay("relayed", 1001).backend("x", "10.77.0.20:9000");
    let services = format!("{}{relayed}", service(1000, "10.77.0.20"));
    let settings = [SLOW_DETECTION, ("LAB_CORES", "0,1"), ("LAB_EXTRA", &services)];
    let old_settings = [&settings[..], &[("LAB_HOLDFAST", &old)]].concat();
    let lab = up(&[]);
    let before = lab.sh_on("a", HOST_STATE);
    let _backend = Backend::echo(&lab, "backend", 9000);
    lab.start_with(&old_settings);
    let clients = [1000, 1001].map(|port| {
        lab.load(
            &format!("echo-{port}"),
            &format!("{VIP}:{port}"),
            "echo -n 8 --size 30000 --interval 50",
        )
    });
    let scenario = Scenario::new(&lab, &clients);
    scenario.await_progress();
    restart_without_warnings(&lab, &["b", "a"], &settings);
    wait_for("the connections to be offloaded", 20, || {
        state(&lab, lab.primary())["connections"] == 8
    });
    scenario.disturb(|lab| roll_back(lab, &["a", "b"], &settings), |lab| lab.node("b").in_sync);
    scenario.verify();
    lab.run(&["stop"]);
    assert_eq!(lab.sh_on("a", HOST_STATE), before);
}

#[test]
#[ignore = "transfers 12 GB"]
fn byte_counts_exceed_4_gib_across_a_takeover() {
    let lab = up(&[]).serving(service(1000, "10.77.0.20"));
    let (connection, before) = Connection::offloaded(&lab, &listen(&lab));
    connection.exchange(0, 6 << 30);
    lab.fail_over_from("a");
    connection.exchange(5 << 30, 1);
    connection.close();
    await_end(
        &lab,
        "b",
        &[&(before + (5 << 30)).to_string(), &(before + (6 << 30) + 1).to_string()],
    );
}

#[test]
#[ignore = "takes two minutes"]
fn twenty_takeovers_and_switchovers_under_bulk_load_lose_nothing() {
    let _alone = harness::run_alone();
    let lab = up(&[]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    let forward = |name, port, backend| {
        Service::relay(name, port).pool_keys("forward = true").backend("x", backend)
    };
    let (sink, source) =
        (forward("sink", 1001, "10.77.0.20:9001"), forward("source", 1002, "10.77.0.20:9002"));
    let lab = lab.serving(format!("{}{sink}{source}", service(1000, "10.77.0.20")));
    // The echo clients keep their schedule, so a rate that the machine cannot sustain would leave a growing backlog.
    let clients = [
        lab.load("upload", "10.77.0.100:1001", "upload -n 2"),
        lab.load("download", "10.77.0.100:1002", "download -n 2 --endless"),
        lab.load("echo", SERVICE, "echo -n 20 --size 65536 --interval 200"),
    ];
    let scenario = Scenario::new(&lab, &clients);
    let await_offload = || {
        lab.settle();
        wait_for("all connections to be offloaded", 20, || {
            state(&lab, lab.primary())["connections"] == 24
        });
    };
    for round in 0..20 {
        await_offload();
        scenario.round(&[[Fault::Kill, Fault::Pause][round % 2](lab.primary())]);
        await_offload();
        let old = lab.primary();
        scenario.disturb(|lab| drop(lab.run(&["switchover"])), |lab| lab.primary() != old);
        assert_eq!(state(&lab, old)["connections"], 0);
    }
    scenario.verify();
}

#[test]
#[ignore = "takes a minute"]
fn many_connections_leave_no_entry_behind() {
    let lab = up(&[]).serving(
        Service::relay("s", 1000).pool_keys("forward = true").backend("x", "10.77.0.20:9000"),
    );
    let listener = listen(&lab);
    lab.sh("sysctl -w net.ipv4.tcp_max_tw_buckets=0");
    lab.as_client(|| {
        for _ in 0..1000 {
            let connect = |_| TcpStream::connect((VIP, 1000)).unwrap();
            let mut pairs = Vec::from_iter(
                (0..100).map(connect).map(|client| (client, listener.accept().unwrap().0)),
            );
            for _ in 0..3 {
                for (client, backend) in &mut pairs {
                    client.write_all(b"x").and_then(|()| backend.read_exact(&mut [0])).unwrap();
                }
            }
        }
    });
    assert!(lab.counter("offloaded") > 200_000);
    wait_for("all connections to be removed", 30, || lab.rows("conns", "a").is_empty());
    assert_eq!(state(&lab, "a")["connections"], 0);
}

//! `holdfast disconnect` resets both endpoints of the selected connections in every mode, and no others.

use std::io::Write;
use std::net::{TcpListener, TcpStream};

use harness::{Lab, Service, VIP, wait_for};
use serde_json::Value;

use crate::fast_path::{Connection, assert_reset, await_end, listen, service};
use crate::host::echo_client;
use crate::replay::{TIMEOUT, expect};

/// The ports of the services: relayed, forwarded, late-bound and direct.
pub const PORTS: [u16; 4] = [1000, 1001, 1002, 9000];

fn relay(port: u16, pool_keys: &str) -> Service {
    Service::relay(&format!("s{port}"), port)
        .keys("log_connections = true")
        .pool_keys(&format!("forward = false\n{pool_keys}"))
        .backend("x", "10.77.0.20:9000")
}

/// Starts a pair with a service on each of [`PORTS`], and those in `further`.
pub fn start(options: &[&str], further: &str) -> (Lab, TcpListener) {
    let lab = Lab::up_with(&[&["--backend"], options].concat()).with_slow_detection();
    let lab = lab.set("LAB_EDIT", "/^shards/a allow_split_brain = true");
    // A direct backend has its own VIP, because it would drop the other pools' packets from that address.
    lab.sh_on(
        "backend",
        "sysctl -w net.ipv6.conf.lo.disable_ipv6=0; ip address add fd77::100/128 dev lo",
    );
    let direct = Service::relay("s9000", 9000)
        .keys("log_connections = true\nvip = 'fd77::100'")
        .pool_keys("forward = 'direct'")
        .backend("x", "fd77::20");
    let late = service(1002, "10.77.0.20").keys("syn_cookies_above = 0");

    let listener = listen(&lab);
    let services =
        format!("{}{}{late}{direct}{further}", relay(1000, ""), service(1001, "10.77.0.20"));
    (lab.serving(services), listener)
}

pub fn open(lab: &Lab, listener: &TcpListener, port: u16) -> Connection {
    let vip = if port == 9000 { "[fd77::100]" } else { VIP };
    Connection::open(lab, listener, &format!("{vip}:{port}"))
}

pub fn host_filter(client: &TcpStream) -> String {
    format!("host {}", client.local_addr().unwrap())
}

fn disconnect(lab: &Lab, node: &str, arguments: &[&str]) -> Value {
    serde_json::from_str(&lab.holdfast("disconnect", node, &[&["--json"], arguments].concat()))
        .unwrap()
}

fn end_selected_connections_across_a_failover(options: &[&str]) {
    let (lab, listener) = start(options, "");
    let [first, second, kept] = [(); 3].map(|()| PORTS.map(|port| open(&lab, &listener, port)));
    let all = || first.iter().chain(&second).chain(&kept);
    (0..20).for_each(|_| all().for_each(|connection| connection.exchange(1000, 1000)));
    let filter = |connections: &[Connection]| {
        Vec::from_iter(connections.iter().map(|connection| host_filter(&connection.client)))
            .join(" or ")
    };

    let preview = disconnect(&lab, "b", &["--dry-run", &filter(&first)]);
    let rows = preview["rows"].as_array().unwrap();
    let mut modes = Vec::from_iter(rows.iter().map(|row| row["mode"].as_str().unwrap()));
    modes.sort_unstable();
    assert_eq!(modes, ["direct", "forwarded", "late-bound", "relayed"]);
    for refused in [&[][..], &[" "], &["not backend y"], &["not service y"]] {
        assert_eq!(
            lab.try_holdfast("disconnect", "a", refused).status.code(),
            Some(2),
            "{refused:?}"
        );
    }
    all().for_each(|connection| connection.exchange(1, 1));

    assert_eq!(disconnect(&lab, "b", &[&filter(&first)])["matched"], 4);
    for connection in &first {
        [&connection.client, &connection.backend].into_iter().for_each(assert_reset);
        await_end(
            &lab,
            "a",
            &[&connection.client.local_addr().unwrap().to_string(), "disconnected"],
        );
    }
    for node in ["a", "b"] {
        let events = lab.holdfast("events", node, &[]);
        assert!(
            events.contains(&format!("disconnected 4 connections for {:?}", filter(&first))),
            "{events}"
        );
    }

    // The resets are lost, so the successor learns of the command only from the log.
    lab.sh("nft 'table inet lossy { chain input { type filter hook input priority 0; tcp flags rst drop; }; }'");
    assert_eq!(disconnect(&lab, "a", &[&filter(&second)])["matched"], 4);
    lab.fail_over_from("a");
    lab.sh("nft delete table inet lossy");
    for connection in &second {
        // The write fails if a repeated RST has already arrived.
        if (&connection.client).write_all(b"x").is_ok() {
            assert_reset(&connection.client);
        }
        assert_reset(&connection.backend);
    }

    kept.iter().for_each(|connection| connection.exchange(1000, 1000));
    assert_eq!(disconnect(&lab, "b", &["--all"])["matched"], 4);
    kept.iter().for_each(|connection| assert_reset(&connection.client));
}

#[test]
fn selected_connections_stay_ended_on_an_appliance() {
    end_selected_connections_across_a_failover(&[]);
}

#[test]
fn selected_connections_stay_ended_in_host_mode() {
    end_selected_connections_across_a_failover(&["--host"]);
}

#[test]
fn relays_of_every_kind_end_without_blaming_their_backends() {
    let further = [
        relay(1003, "replay = true").to_string(),
        relay(1004, "standby = true").backend("y", "10.77.0.20:9001").to_string(),
        "[[cluster.service]]\nname = 's1005'\nkind = 'relay'\nport = 1005\npool = 'full'\nlog_connections = true\n\
         [[cluster.pool]]\nname = 'full'\nforward = false\nqueue_ms = 60000\n\
         backend = [{ name = 'x', address = '10.77.0.20:9000', max_connections = 1 }]\n"
            .to_owned(),
    ];
    let (lab, listener) = start(&["--tls"], &further.concat());
    let standbys = lab.within("hf-backend", || TcpListener::bind("0.0.0.0:9001").unwrap());

    let [replayed, mirrored, admitted] = [1003, 1004, 1005].map(|port| open(&lab, &listener, port));
    let standby = standbys.accept().unwrap().0;
    let queued = lab.as_client(|| TcpStream::connect((VIP, 1005)).unwrap());
    [&standby, &queued].iter().for_each(|end| end.set_read_timeout(TIMEOUT).unwrap());
    let request = b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n";
    for mut client in [&replayed.client, &mirrored.client, &queued] {
        client.write_all(request).unwrap();
    }
    [&replayed.backend, &mirrored.backend, &standby]
        .into_iter()
        .for_each(|end| expect(end, request));
    let tls = echo_client(&lab, "client", &format!("OPENSSL:{VIP}:7007,verify=0"));
    wait_for("the TLS session to carry data", 20, || !tls.received().is_empty());

    let filter = format!("backend s1003/x or backend y or port 7007 or {}", host_filter(&queued));
    assert_eq!(disconnect(&lab, "a", &[&filter])["matched"], 4);
    [&replayed.client, &replayed.backend, &mirrored.client, &mirrored.backend, &standby, &queued]
        .into_iter()
        .for_each(assert_reset);
    wait_for("the TLS client to exit", 20, || !tls.is_running());
    for service in ["s1003", "s1004", "s1005"] {
        await_end(&lab, "a", &[service, "disconnected"]);
    }

    admitted.exchange(1, 1);
    assert_eq!(lab.rows("conns", "a").len(), 1);
    for pool in lab.rows("backends", "a") {
        for backend in pool["backends"].as_array().unwrap() {
            assert!(backend["failed"] == 0 && backend["stale"].is_null(), "{backend}");
        }
    }
}

#[test]
fn client_that_waits_for_its_backend_is_refused() {
    let silent = Service::relay("silent", 1000)
        .pool_keys("forward = true\nconnect_timeout_ms = 60000")
        .backend("x", "10.77.0.99:9000");
    let lab = Lab::up().with_slow_detection().serving(silent);
    let client = lab.spawn("client", "socat -u TCP:$VIP:1000 - 2>&1 || true");
    wait_for("the client's SYN", 10, || !lab.rows("conns", "a").is_empty());

    disconnect(&lab, "a", &["service silent"]);
    assert!(client.wait(10).unwrap().contains("Connection refused"));
}

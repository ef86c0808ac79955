//! Limits and floods: excess traffic is rejected and counted, and other clients are unaffected.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
use serde_json::Value;

use crate::flood::{Kind, flood, flood_v6};
use harness::{ECHO, Lab, VIP, VIP6, count, wait_for};

const OPEN: u16 = 1001;
const FEW: u16 = 1002;
const SLOW: u16 = 1003;
const SMALL: u16 = 1004;
const COOKIES: u16 = 1005;

const LIMITS: &str = r#"
[[cluster.service]]
name = "open"
kind = "echo"
port = 1001
at_limit = "reset"

[[cluster.service]]
name = "few"
kind = "echo"
port = 1002
max_connections = 40
at_limit = "reset"

[[cluster.service]]
name = "slow"
kind = "echo"
port = 1003
connections_per_s = 20
connections_burst = 20
at_limit = "reset"

[[cluster.service]]
name = "small"
kind = "echo"
port = 1004
max_buffer_mib = 1
at_limit = "reset"

[[cluster.service]]
name = "cookies"
kind = "echo"
port = 1005
syn_cookies_above = 0

[cluster.per_source]
max_connections = 200
connections_per_s = 300
connections_burst = 300
"#;

/// A long detection timeout, to prevent a takeover when a flood overloads the machine.
const SLOW_DETECTION: (&str, &str) = ("LAB_DETECTION_MS", "1000");

fn lab_with_limits() -> Lab {
    let lab = Lab::up();
    lab.start_with(&[("LAB_EXTRA", LIMITS), SLOW_DETECTION]);
    lab
}

/// Adds an address to the client's interface, to serve as a separate source.
fn add_source(lab: &Lab, source: Ipv4Addr) -> Ipv4Addr {
    let address = format!("{source}/24");
    let added = lab.client("ip").args(["address", "add", &address, "dev", "lan"]).status();
    assert!(added.is_ok_and(|status| status.success()), "{address}");
    source
}

fn service_status(lab: &Lab, name: &str) -> Value {
    let status = lab.status();
    let services = status["a"]["details"]["services"]
        .as_array()
        .expect("the status has no service list")
        .clone();
    services
        .into_iter()
        .find(|service| service["name"] == name)
        .expect("the service is missing from the status")
}

fn refused(lab: &Lab, service: &str, reason: &str) -> u64 {
    count(&service_status(lab, service)["counters"][format!("refused_{reason}")])
}

/// Returns the number of log bytes that node a has sent to node b.
fn log_bytes(lab: &Lab) -> u64 {
    count(&lab.status()["a"]["details"]["link"]["counters"]["bytes_sent"])
}

/// Connects from `source`. Returns `None` if the connection is refused.
fn open(source: impl Into<IpAddr>, port: u16) -> Option<TcpStream> {
    let source = source.into();
    let family = if source.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    connect_from(source, port, socket(family, SocketType::STREAM, None))
}

/// Like [`open`], but with a very small receive buffer.
fn open_with_small_buffer(source: Ipv4Addr, port: u16) -> Option<TcpStream> {
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None);
    let resized = socket.as_ref().map(|socket| set_socket_recv_buffer_size(socket, 4096));
    assert_eq!(resized, Ok(Ok(())));
    connect_from(source.into(), port, socket)
}

fn connect_from(
    source: IpAddr,
    port: u16,
    socket: rustix::io::Result<OwnedFd>,
) -> Option<TcpStream> {
    let socket = socket.expect("cannot create a socket");
    set_socket_timeout(&socket, Timeout::Send, Some(Duration::from_secs(5)))
        .expect("cannot set the send timeout");
    bind(&socket, &SocketAddr::from((source, 0))).expect("cannot bind to the source address");
    let to: IpAddr = if source.is_ipv4() { VIP } else { VIP6 }.parse().expect("invalid IP address");
    match connect(&socket, &SocketAddr::from((to, port))) {
        Ok(()) => Some(TcpStream::from(socket)),
        Err(rustix::io::Errno::CONNREFUSED) => None,
        Err(error) => panic!("unexpected connect error: {error}"),
    }
}

/// Opens `attempts` connections in sequence and returns those that were accepted.
fn open_many(source: impl Into<IpAddr>, port: u16, attempts: usize) -> Vec<TcpStream> {
    let source = source.into();
    (0..attempts).filter_map(|_| open(source, port)).collect()
}

fn assert_echoes(stream: &mut TcpStream) {
    let (sent, mut received) = (b"is anybody there?", [0; 17]);
    stream.set_read_timeout(Some(Duration::from_secs(5))).expect("cannot set the read timeout");
    stream.write_all(sent).expect("cannot send the request");
    stream.read_exact(&mut received).expect("cannot read the echo");
    assert_eq!(&received, sent);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn limits_are_enforced_counted_and_isolated() {
    let _alone = harness::run_alone();
    let lab = lab_with_limits();
    let background = lab.load("background", ECHO, "echo -n 20 --interval 10");
    check_service_connection_limit(&lab);
    check_service_rate_limit(&lab);
    check_service_memory_limit(&lab);
    check_per_source_limits(&lab);
    let text = lab.holdfast("status", "a", &[]);
    for (service, reasons) in [
        ("few", &["connections"][..]),
        ("slow", &["rate"]),
        ("small", &["memory"]),
        ("open", &["source connections", "source rate"]),
    ] {
        let line = text
            .lines()
            .find(|line| line.starts_with(service))
            .expect("the status has no line for the service");
        assert!(reasons.iter().all(|reason| line.contains(reason)), "{line}");
    }
    assert_eq!(lab.status()["in_sync"], true);
    background.finish();
}

fn check_service_connection_limit(lab: &Lab) {
    let source = add_source(lab, Ipv4Addr::new(10, 77, 0, 21));
    let mut streams = lab.as_client(|| open_many(source, FEW, 200));
    assert_eq!(streams.len(), 40);
    assert_eq!(refused(lab, "few", "connections"), 200 - streams.len() as u64);
    wait_for("the warning", 10, || lab.log("a").contains("cluster.service.max_connections"));
    assert_eq!(count(&service_status(lab, "few")["connections"]), streams.len() as u64);
    streams.iter_mut().for_each(assert_echoes);
    drop(streams);
    // Closing connections frees capacity for new ones.
    wait_for("the connections to close", 10, || service_status(lab, "few")["connections"] == 0);
    assert_eq!(lab.as_client(|| open_many(source, FEW, 5)).len(), 5);
}

fn check_service_rate_limit(lab: &Lab) {
    let source = add_source(lab, Ipv4Addr::new(10, 77, 0, 22));
    let started = std::time::Instant::now();
    let opened = lab.as_client(|| open_many(source, SLOW, 150)).len();
    let allowed = 20 + 20 * (started.elapsed().as_secs() as usize + 1);
    assert!(
        (20..=allowed).contains(&opened),
        "{opened} connections opened, expected at most {allowed}"
    );
    assert_eq!(refused(lab, "slow", "rate"), 150 - opened as u64);
    wait_for("the rate limit to admit a connection", 2, || {
        lab.as_client(|| open(source, SLOW)).is_some()
    });
}

/// Checks the service's buffer limit with clients that send but never read.
fn check_service_memory_limit(lab: &Lab) {
    let source = Ipv4Addr::new(10, 77, 0, 22);
    let flood = vec![0x61; 64 * 1024];
    let mut streams: Vec<TcpStream> = Vec::new();
    lab.as_client(|| {
        for _ in 0..60 {
            let stream = open_with_small_buffer(source, SMALL);
            streams.extend(stream.inspect(|stream| {
                stream.set_nonblocking(true).expect("cannot make the socket nonblocking")
            }));
            // Write as much as the socket buffers accept.
            streams.iter_mut().for_each(|stream| drop(stream.write(&flood)));
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    let held = count(&service_status(lab, "small")["buffer_bytes"]);
    assert!((400_000..=1 << 20).contains(&held), "{held} bytes");
    assert!(streams.len() < 60 && refused(lab, "small", "memory") > 0, "{}", streams.len());
    // Accepted connections resume as soon as the client reads.
    let mut first = streams.swap_remove(0);
    first.set_nonblocking(false).expect("cannot make the socket blocking");
    first.set_read_timeout(Some(Duration::from_secs(10))).expect("cannot set the read timeout");
    let mut bytes = vec![0; 64 * 1024];
    first.read_exact(&mut bytes).expect("cannot read the echo");
    assert!(bytes.iter().all(|byte| *byte == 0x61));
}

fn check_per_source_limits(lab: &Lab) {
    let (first_source, second_source) =
        (Ipv4Addr::new(10, 77, 0, 23), Ipv4Addr::new(10, 77, 0, 24));
    let [first_source, second_source] =
        [first_source, second_source].map(|source| add_source(lab, source));
    let mut streams = lab.as_client(|| open_many(first_source, OPEN, 430));
    assert_eq!(streams.len(), 200);
    assert!(refused(lab, "open", "source_connections") > 0);
    streams.iter_mut().for_each(assert_echoes);
    // A different source has its own limits.
    let opened = lab.as_client(|| {
        let mut opened = 0;
        for _ in 0..2_000 {
            opened += usize::from(open(second_source, OPEN).is_some());
        }
        opened
    });
    assert!((300..2_000).contains(&opened), "{opened} connections");
    assert!(refused(lab, "open", "source_rate") > 0);
}

/// When the cluster's connection table is full, existing clients stay connected and new ones are refused.
#[test]
fn full_table_refuses_the_next_client() {
    let lab = Lab::up();
    lab.start_with(&[("LAB_CONNECTIONS", "100"), ("LAB_EXTRA", LIMITS), SLOW_DETECTION]);
    // Use two sources, so that neither reaches the per-source limit.
    let (one, other) = (Ipv4Addr::new(10, 77, 0, 21), Ipv4Addr::new(10, 77, 0, 22));
    let [one, other] = [one, other].map(|source| add_source(&lab, source));
    let mut streams = lab.as_client(|| {
        let mut streams = open_many(one, OPEN, 200);
        streams.extend(open_many(other, OPEN, 200));
        streams
    });
    // Each shard has capacity for 1.5 times its share, plus a few connections.
    assert!((100..=212).contains(&streams.len()), "{} connections", streams.len());
    assert_eq!(refused(&lab, "open", "full"), 400 - streams.len() as u64);
    streams.iter_mut().for_each(assert_echoes);
}

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 10));
const CLIENT_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x10));

type Flood = fn(&Lab, u64, u16, Kind);

fn check_syn_flood(echo: &str, source: IpAddr, flood: Flood) {
    let _alone = harness::run_alone();
    let lab = lab_with_limits();
    let background = lab.load("background", echo, "echo -n 20 --interval 10");
    wait_for("the background clients to connect", 10, || lab.status()["a"]["connections"] == 20);
    let memory = || lab.status()["a"]["memory"]["pool_blocks_used"].as_u64();
    let before = (log_bytes(&lab), lab.counter("segments"), memory());
    let opened = std::thread::scope(|scope| {
        let flooded = scope.spawn(|| flood(&lab, 4, COOKIES, Kind::Syns));
        wait_for("the flood", 10, || {
            count(&service_status(&lab, "cookies")["counters"]["cookies_sent"]) > 1_000
        });
        // The flood may fill the NIC's queue, so these SYNs may have to be retransmitted.
        let mut streams = lab.as_client(|| open_many(source, COOKIES, 20));
        streams.iter_mut().for_each(assert_echoes);
        let status = lab.status();
        assert_eq!(status["a"]["connections"], 20 + streams.len() as u64);
        flooded.join().expect("the flood thread panicked");
        streams.len()
    });
    let service = service_status(&lab, "cookies");
    let sent = count(&service["counters"]["cookies_sent"]);
    assert!(sent > 20_000, "only {sent} forged SYNs received a cookie");
    assert_eq!(count(&service["counters"]["cookies_accepted"]), opened as u64);
    assert_eq!(service["half_open"], 0);
    // Only real clients are logged: 20 with 100 exchanges per second each, and the newly opened connections.
    let segments = lab.counter("segments") - before.1;
    assert!(segments < 40_000 && segments < sent, "{segments} segments for {sent} SYNs");
    assert!(memory() <= before.2.map(|blocks| blocks + 64), "{:?} blocks", memory());
    let bytes = log_bytes(&lab) - before.0;
    assert!(bytes < segments * 200 + 500_000, "{bytes} bytes of log");
    let text = lab.holdfast("status", "a", &[]);
    assert!(text.contains(" accepted"), "{text}");
    assert_eq!(lab.status()["in_sync"], true);
    background.finish();
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn syn_flood_uses_no_log_or_memory_and_cookies_work() {
    check_syn_flood(ECHO, CLIENT, flood);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn ipv6_syn_flood_uses_no_log_or_memory_and_cookies_work() {
    check_syn_flood(&format!("[{VIP6}]:7"), CLIENT_V6, flood_v6);
}

fn check_blind_segments_are_not_logged(source: IpAddr, flood: Flood) {
    let _alone = harness::run_alone();
    let lab = lab_with_limits();
    let mut stream = lab.as_client(|| open(source, OPEN)).expect("the connection was refused");
    assert_echoes(&mut stream);
    let from = stream.local_addr().expect("the socket has no local address").port();
    // The flags are SYN, RST, ACK, FIN+PSH+URG, SYN+ACK, none, and RST+ACK.
    for flags in [0x02, 0x04, 0x10, 0x29, 0x12, 0x00, 0x14] {
        let before = (lab.counter("segments"), lab.counter("suspects"));
        flood(&lab, 1, OPEN, Kind::Blind { flags, from });
        let logged = lab.counter("segments") - before.0;
        let screened = lab.counter("suspects") - before.1;
        // Each second, at most 1,000 ignored and 1,500 challenged segments are logged. The flood can overlap three
        // one-second intervals.
        assert!(
            logged <= 8_000 && screened > 2_000,
            "{flags:#x}: {logged} segments logged, {screened} screened out"
        );
        assert_echoes(&mut stream);
    }
    assert_eq!(lab.status()["in_sync"], true);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn blind_segments_on_an_open_connection_are_not_logged() {
    check_blind_segments_are_not_logged(CLIENT, flood);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn blind_ipv6_segments_on_an_open_connection_are_not_logged() {
    check_blind_segments_are_not_logged(CLIENT_V6, flood_v6);
}

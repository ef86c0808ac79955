//! Sticky pools on nodes with two workers, and `holdfast sticky`.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use admin::{AdminClient, AdminError, StickyFilter, StickyRow};
use harness::{BACKEND_HOST, Fault, Lab, Service, VIP, elapse, wait_for};
use rustix::net::{AddressFamily, SocketType};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::changes::reload_all;

const CLIENTS: usize = 16;
/// Enough connections that a client almost always reaches both workers.
const CONNECTIONS: usize = 6;
const POOLS: [(&str, u16); 2] = [("forwarded", 1001), ("relayed", 1002)];
const BACKENDS: [(&str, u16); 3] = [("one", 9001), ("two", 9002), ("three", 9003)];

/// Starts a server on the backend's host, which sends a line for the client's address and then echoes.
pub fn serve_with_greeting(
    lab: &Lab,
    port: u16,
    greeting: impl Fn(IpAddr) -> String + Send + 'static,
) {
    let listener = lab.within("hf-backend", || TcpListener::bind(("::", port)).unwrap());
    std::thread::spawn(move || {
        while let Ok((stream, client)) = listener.accept() {
            let line = greeting(client.ip().to_canonical()) + "\n";
            std::thread::spawn(move || {
                (&stream).write_all(line.as_bytes())?;
                io::copy(&mut &stream, &mut &stream)
            });
        }
    });
}

fn address(client: usize) -> IpAddr {
    [10, 77, 0, 128 + client as u8].into()
}

/// Starts a pair whose sticky pools have the first two backends.
fn start(sticky_s: u32) -> Lab {
    // This process holds both ends of all connections, which can exceed the usual 1,024 files.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();

    let lab = Lab::up_with(&["--backend"]).with_slow_detection().set("LAB_CORES", "0,1");
    let add = |client| format!("ip address add {}/24 dev lan\n", address(client));
    lab.sh(&String::from_iter((0..CLIENTS).map(add)));
    for (name, port) in BACKENDS {
        serve_with_greeting(&lab, port, move |_| name.into());
    }

    let mut tables = Service::relay("plain", 1003).to(&["backend"], 9001).to_string();
    for (pool, port) in POOLS {
        let keys = format!("forward = {}\nsticky_s = {sticky_s}", pool == "forwarded");
        let mut service = Service::relay(pool, port).pool_keys(&keys);
        for (name, port) in &BACKENDS[..2] {
            service = service.backend(name, &format!("{BACKEND_HOST}:{port}"));
        }
        tables += &service.to_string();
    }
    lab.serving(tables)
}

/// Sends a SYN without waiting for the reply.
fn begin_connection(client: usize, port: u16) -> TcpStream {
    let flags = rustix::net::SocketFlags::CLOEXEC | rustix::net::SocketFlags::NONBLOCK;
    let socket =
        rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None).unwrap();
    rustix::net::bind(&socket, &SocketAddr::new(address(client), 0)).unwrap();
    let _in_progress = rustix::net::connect(&socket, &SocketAddr::new(VIP.parse().unwrap(), port));

    let stream = TcpStream::from(socket);
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream
}

fn read_line(stream: &TcpStream) -> String {
    BufReader::new(stream).lines().next().expect("the connection ended").unwrap()
}

/// Simultaneous connections of every client to every pool.
struct Visit {
    /// Ordered by pool and client.
    backends: Vec<String>,
    streams: Vec<TcpStream>,
}

impl Visit {
    #[track_caller]
    fn new(lab: &Lab) -> Visit {
        let to_pool = |(_, port)| {
            (0..CLIENTS * CONNECTIONS).map(move |index| begin_connection(index / CONNECTIONS, port))
        };
        let streams = lab.as_client(|| Vec::from_iter(POOLS.into_iter().flat_map(to_pool)));

        let mut backends = Vec::new();
        for own in streams.chunks(CONNECTIONS) {
            let reached = BTreeSet::from_iter(own.iter().map(read_line));
            assert_eq!(reached.len(), 1, "{:?} reached {reached:?}", own[0]);
            backends.extend(reached);
        }
        Visit { backends, streams }
    }

    fn assert_open(&self) {
        for mut stream in &self.streams {
            stream.write_all(b"open\n").unwrap();
        }
        assert!(self.streams.iter().all(|stream| read_line(stream) == "open"));
    }

    fn uses(&self, backend: &str) -> bool {
        self.backends.iter().any(|name| name == backend)
    }
}

fn sticky(lab: &Lab, node: &str, arguments: &str) -> String {
    lab.holdfast("sticky", node, &Vec::from_iter(arguments.split_whitespace()))
}

fn rows(lab: &Lab, node: &str) -> Vec<StickyRow> {
    serde_json::from_str(&sticky(lab, node, "--json")).unwrap()
}

fn await_idle(lab: &Lab) {
    wait_for("the connections to end", 20, || {
        rows(lab, lab.primary()).iter().all(|row| row.expires_in_us.is_some())
    });
}

fn command_backend(lab: &Lab, action: &str, backend: &str) {
    for (pool, _) in POOLS {
        lab.holdfast("backends", lab.primary(), &[action, &format!("{pool}/{backend}")]);
    }
}

#[test]
fn clients_keep_their_backend_until_it_is_drained() {
    let lab = start(300);
    let first = Visit::new(&lab).backends;
    assert_eq!(BTreeSet::from_iter(&first).len(), 2);

    // The first new primary has the table from the log, and the second from a snapshot.
    await_idle(&lab);
    for _ in 0..2 {
        let primary = lab.primary();
        lab.fail_over_from(primary);
        assert_eq!(Visit::new(&lab).backends, first);
        Fault::Kill(primary).repair(&lab);
        lab.settle();
    }

    let third =
        format!(r"[[cluster.pool.backend]]\nname = 'three'\naddress = '{BACKEND_HOST}:9003'");
    reload_all(&lab, &format!("/^sticky_s/a {third}"));
    let held = Visit::new(&lab);
    assert_eq!(held.backends, first);

    command_backend(&lab, "drain", "one");
    assert_eq!(Visit::new(&lab).backends, first);
    held.assert_open();

    drop(held);
    await_idle(&lab);
    let moved = Visit::new(&lab).backends;
    for (old, new) in first.iter().zip(&moved) {
        assert_eq!(old != new, old == "one", "a client of {old} reached {new}");
    }

    command_backend(&lab, "undrain", "one");
    assert_eq!(Visit::new(&lab).backends, moved);
}

#[test]
fn any_node_lists_and_clears_clients() {
    let lab = start(300);
    let primary = lab.primary();
    let backup = lab.backup();
    command_backend(&lab, "drain", "two");
    let held = Visit::new(&lab);
    command_backend(&lab, "undrain", "two");

    let expected = Vec::from_iter((0..2 * CLIENTS).map(|index| StickyRow {
        pool: POOLS[index / CLIENTS].0.into(),
        client: address(index % CLIENTS),
        backend: Some("one".into()),
        connections: CONNECTIONS as u64,
        expires_in_us: None,
    }));
    assert_eq!(rows(&lab, primary), expected);
    wait_for("the backup to list the clients", 10, || rows(&lab, backup) == expected);
    let table = sticky(&lab, backup, "relayed --client 10.77.0.132/30 --limit 1");
    assert!(table.contains("\nrelayed  10.77.0.132  one ") && table.contains("(3 more"), "{table}");
    assert_mistakes_are_rejected(&lab);

    assert_eq!(sticky(&lab, primary, "--clear --client 10.77.0.128"), "cleared 2 clients\n");
    wait_for("the backup to clear the client", 10, || rows(&lab, backup) == rows(&lab, primary));
    assert_eq!(sticky(&lab, backup, "--clear relayed"), "cleared 15 clients\n");
    held.assert_open();
    let next = Visit::new(&lab);
    assert!(next.uses("two"));
    assert_eq!(next.backends[1..CLIENTS], held.backends[1..CLIENTS]);

    drop((held, next));
    await_idle(&lab);
    assert!(lab.try_holdfast("drain", backup, &["--wait"]).status.success());
    assert_eq!(lab.try_holdfast("sticky", backup, &[]).status.code(), Some(1));
    assert_eq!(sticky(&lab, backup, "--clear --all --json"), "{\"cleared\":null}\n");
    assert_eq!(rows(&lab, primary), []);

    let summary = lab.sh("holdfast check -c \"$LAB_DIR/a.toml\"");
    assert!(summary.contains("pool relayed (sticky for 300 s)"), "{summary}");
}

fn assert_mistakes_are_rejected(lab: &Lab) {
    for (arguments, code, message) in [
        ("--clear", 2, "needs a selection"),
        ("--clear --all relayed", 2, "cannot be used with"),
        ("--clear relayed --client=", 2, "invalid client"),
        ("--client 10.77.0.0/33", 2, "invalid client"),
        ("--clear plain", 1, "\"plain\" is not sticky"),
        ("a&b", 1, "unknown pool \"a&b\": expected one of forwarded, relayed"),
    ] {
        let output = lab.try_holdfast("sticky", "a", &Vec::from_iter(arguments.split(' ')));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && error.contains(message), "{output:?}");
    }

    let result =
        AdminClient::new(&lab.file("a.sock")).clear_sticky(&StickyFilter::default(), false);
    assert!(matches!(result, Err(AdminError::Refused { status: 400, .. })), "{result:?}");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn entries_expire_only_after_the_last_connection() {
    let lab = start(2);
    command_backend(&lab, "drain", "two");
    let held = Visit::new(&lab);
    command_backend(&lab, "undrain", "two");
    elapse(3_000);
    assert!(!Visit::new(&lab).uses("two"));

    let closed_at = Instant::now();
    drop(held);
    for node in lab.nodes() {
        wait_for("the entries to expire", 20, || rows(&lab, node).is_empty());
        assert!(closed_at.elapsed() >= Duration::from_secs(2));
    }
    assert!(Visit::new(&lab).uses("two"));
}

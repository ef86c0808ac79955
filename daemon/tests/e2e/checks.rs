//! Backend health checks: a backend that is down receives no clients, regardless of which node is the primary.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value;

use harness::{Lab, VIP, wait_for};

/// The backends' ports for clients and for health checks.
const PORT: u16 = 9000;
const HEALTH_PORT: u16 = 8008;
/// The health value that makes a backend stop.
const STOPPED: u16 = 0;

/// A backend with a separate health check port, like Patroni.
struct Backend {
    /// The HTTP status returned to health checks, or [`STOPPED`].
    health: Arc<AtomicU16>,
    threads: Vec<JoinHandle<()>>,
}

impl Backend {
    /// Starts a backend that greets each client with the last character of its address.
    fn start(lab: &Lab, address: &str) -> Backend {
        let health = Arc::new(AtomicU16::new(200));
        let letter = address.as_bytes()[address.len() - 1];
        let serve = |port, respond: fn(&mut TcpStream, u8, u16) -> std::io::Result<()>| {
            let listener = lab.as_client(|| {
                TcpListener::bind((address, port)).expect("cannot bind the listening socket")
            });
            listener.set_nonblocking(true).expect("cannot make the listener nonblocking");
            let health = Arc::clone(&health);
            thread::spawn(move || {
                let mut clients = Vec::new();
                while health.load(Ordering::Relaxed) != STOPPED {
                    match listener.accept() {
                        Ok((mut client, _)) => {
                            let _result =
                                respond(&mut client, letter, health.load(Ordering::Relaxed));
                            // Client connections stay open until the backend stops. Health check connections are
                            // closed.
                            clients.extend((port == PORT).then_some(client));
                        }
                        Err(error) => {
                            assert_eq!(error.kind(), ErrorKind::WouldBlock);
                            thread::sleep(Duration::from_millis(2));
                        }
                    }
                }
            })
        };
        let greet = |client: &mut TcpStream, letter, _| client.write_all(&[letter]);
        let report_health = |client: &mut TcpStream, _, status| {
            client.set_nonblocking(false)?;
            let read = client.read(&mut [0; 1024])?;
            assert!(read > 0, "the health check sent no request");
            write!(client, "HTTP/1.1 {status} x\r\nConnection: close\r\n\r\n{{}}")
        };
        let threads = vec![serve(PORT, greet), serve(HEALTH_PORT, report_health)];
        Backend { health, threads }
    }

    fn set_health(&self, status: u16) {
        self.health.store(status, Ordering::Relaxed);
    }

    fn stop(self) {
        self.set_health(STOPPED);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().expect("a backend thread panicked"));
    }
}

/// Starts two backends and a pair of nodes configured with `pool`.
fn start(pool: &str) -> (Lab, Backend, Backend) {
    let lab = Lab::up().set("LAB_EXTRA", pool);
    for address in ["10.77.0.11/24", "10.77.0.12/24"] {
        lab.run(&["exec", "client", "ip", "address", "add", "dev", "lan", address]);
    }
    let (one, two) = (Backend::start(&lab, "10.77.0.11"), Backend::start(&lab, "10.77.0.12"));
    lab.run(&["start"]);
    (lab, one, two)
}

/// Connects to the relay. Returns the connection and the character that identifies its backend.
fn connect(lab: &Lab) -> (TcpStream, char) {
    let mut client =
        lab.as_client(|| TcpStream::connect((VIP, 5432)).expect("cannot connect to the service"));
    client.set_read_timeout(Some(Duration::from_secs(10))).expect("cannot set the read timeout");
    let mut letter = [0];
    client.read_exact(&mut letter).expect("cannot read the greeting");
    (client, letter[0].into())
}

/// Connects eight clients and returns the identifiers of the backends that they reach.
fn backends_reached(lab: &Lab) -> String {
    let mut letters: Vec<_> = (0..8).map(|_| connect(lab).1).collect();
    letters.sort_unstable();
    letters.dedup();
    letters.into_iter().collect()
}

/// Returns the health state and reason of each backend, as reported by `node`.
fn health(lab: &Lab, node: &str) -> Vec<String> {
    let pools: Value = serde_json::from_str(&lab.holdfast("backends", node, &["--json"])).unwrap();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let backends = pools[0]["backends"].as_array().expect("the pool has no backend list");
    let describe =
        |backend: &Value| text(&backend["health"]["state"]) + &text(&backend["health"]["reason"]);
    backends.iter().map(describe).collect()
}

/// Returns the names of the backend and pool events of `node`.
fn backend_events(lab: &Lab, node: &str) -> Vec<String> {
    let lines = lab.holdfast("events", node, &["--json"]);
    let events = lines
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("the output is not valid JSON"));
    let names =
        events.map(|event| event["name"].as_str().expect("the event has no name").to_owned());
    names.filter(|name| name.starts_with("backend") || name.starts_with("pool")).collect()
}

#[test]
fn down_backends_get_no_clients_on_either_node() {
    const POOL: &str = "[[cluster.service]]\nname = \"db\"\nkind = \"relay\"\nport = 5432\npool = \"db\"\n\
        [[cluster.pool]]\nforward = false\nname = \"db\"\ncheck = \"http\"\ncheck_port = 8008\ncheck_path = \"/primary\"\n\
        check_every_ms = 200\ncheck_fall = 2\nwhen_down = \"reset\"\n\
        [[cluster.pool.backend]]\nname = \"one\"\naddress = \"10.77.0.11:9000\"\n\
        [[cluster.pool.backend]]\nname = \"two\"\naddress = \"10.77.0.12:9000\"\n";
    let (lab, one, two) = start(POOL);
    let wait_for_health = |expected: [&str; 2]| {
        wait_for(&format!("both nodes to report {expected:?}"), 10, || {
            health(&lab, "a") == expected && health(&lab, "b") == expected
        });
    };
    wait_for_health(["up", "up"]);
    assert_eq!(backends_reached(&lab), "12");
    let mut clients: Vec<_> = (0..4).map(|_| connect(&lab)).collect();

    one.set_health(503);
    wait_for_health(["downHTTP 503", "up"]);
    wait_for("node a to report the event", 5, || backend_events(&lab, "a") == ["backend_down"]);
    assert_eq!(backends_reached(&lab), "2");
    for (client, letter) in &mut clients {
        let wait = if *letter == '1' { 5000 } else { 50 };
        client
            .set_read_timeout(Some(Duration::from_millis(wait)))
            .expect("cannot set the read timeout");
        let kind = client.read(&mut [0]).expect_err("the backend sent unexpected data").kind();
        let expected =
            if *letter == '1' { ErrorKind::ConnectionReset } else { ErrorKind::WouldBlock };
        assert_eq!(kind, expected, "client of backend {letter}");
    }
    one.set_health(200);
    wait_for_health(["up", "up"]);
    wait_for("node a to report the event", 5, || {
        backend_events(&lab, "a") == ["backend_down", "backend_up"]
    });
    assert_eq!(backends_reached(&lab), "12");

    one.stop();
    wait_for_health(["downrefused", "up"]);
    wait_for("node a to report the event", 5, || backend_events(&lab, "a").len() == 3);
    lab.fail_over_from("a");
    assert_eq!(backends_reached(&lab), "2");
    assert_eq!(
        backend_events(&lab, "b"),
        [""; 0],
        "node b should have inherited the backend state from node a"
    );
    two.stop();
    wait_for("node b to report the events", 10, || {
        backend_events(&lab, "b") == ["backend_down", "pool_down"]
    });
}

#[test]
fn recovered_backend_uses_slow_start() {
    const POOL: &str = "[[cluster.service]]\nname = \"db\"\nkind = \"relay\"\nport = 5432\npool = \"db\"\n\
        [[cluster.pool]]\nforward = false\nname = \"db\"\ncheck = \"http\"\ncheck_port = 8008\ncheck_every_ms = 200\n\
        check_fall = 1\nslow_start_s = 3600\n\
        [[cluster.pool.backend]]\nname = \"one\"\naddress = \"10.77.0.11:9000\"\n\
        [[cluster.pool.backend]]\nname = \"two\"\naddress = \"10.77.0.12:9000\"\n";
    let (lab, one, two) = start(POOL);
    let clients_of_one = || (0..40).filter(|_| connect(&lab).1 == '1').count();
    let wait_for_state =
        |state: &str| wait_for(state, 10, || health(&lab, "a")[0].starts_with(state));
    wait_for_state("up");
    assert!((15..=25).contains(&clients_of_one()), "both backends should get a similar share");
    one.set_health(503);
    wait_for_state("down");
    one.set_health(200);
    wait_for_state("up");
    // Each shard may choose the recovered backend first, but then not again for several minutes.
    let during_slow_start = clients_of_one();
    assert!(during_slow_start <= 4, "{during_slow_start} of 40");
    one.stop();
    two.stop();
}

#[test]
fn reloading_health_checks_keeps_connections_open() {
    const POOL: &str = "[[cluster.service]]\nname = \"db\"\nkind = \"relay\"\nport = 5432\npool = \"db\"\n\
        [[cluster.pool]]\nforward = false\nname = \"db\"\n\
        [[cluster.pool.backend]]\nname = \"one\"\naddress = \"10.77.0.11:9000\"\n\
        [[cluster.pool.backend]]\nname = \"two\"\naddress = \"10.77.0.12:9000\"\n";
    const HTTP: &str = "check = \"http\"\ncheck_port = 8008\ncheck_every_ms = 200\n";
    let (lab, one, two) = start(POOL);
    let change = |from: &str, to: &str| {
        let pool = |keys| format!("[[cluster.pool]]\nforward = false\nname = \"db\"\n{keys}");
        for node in ["a", "b"] {
            let path = lab.file(&format!("{node}.toml"));
            let text = std::fs::read_to_string(&path).expect("cannot read the configuration file");
            assert!(text.contains(&pool(from)), "{text}");
            std::fs::write(&path, text.replace(&pool(from), &pool(to)))
                .expect("cannot write the configuration file");
            lab.holdfast("reload", node, &[]);
        }
    };
    let wait_for_health = |expected: [&str; 2]| {
        wait_for(&format!("both nodes to report {expected:?}"), 10, || {
            health(&lab, "a") == expected && health(&lab, "b") == expected
        });
    };
    let (mut client, _) = connect(&lab);
    one.set_health(503);
    change("", HTTP);
    wait_for_health(["downHTTP 503", "up"]);
    assert_eq!(backends_reached(&lab), "2");
    change(HTTP, "check = \"connect\"\ncheck_every_ms = 300\n");
    wait_for_health(["up", "up"]);
    wait_for("clients to reach both backends", 5, || backends_reached(&lab) == "12");
    change("check = \"connect\"\ncheck_every_ms = 300\n", HTTP);
    wait_for_health(["downHTTP 503", "up"]);
    change(HTTP, "");
    wait_for_health(["", ""]);
    wait_for("clients to reach both backends", 5, || backends_reached(&lab) == "12");
    client.set_read_timeout(Some(Duration::from_millis(50))).expect("cannot set the read timeout");
    let kind = client.read(&mut [0]).expect_err("the backend sent unexpected data").kind();
    assert_eq!(
        kind,
        ErrorKind::WouldBlock,
        "the connection opened before the reloads should still be open"
    );
    one.stop();
    two.stop();
}

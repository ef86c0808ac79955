//! Backend selection in relays: routing by server name, also behind an upstream proxy, and queueing for full backends.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::Ordering;

use serde_json::Value;

use crate::relay::serve;
use harness::{Lab, VIP, in_namespace, wait_for};

/// The address of the lab's clients, which act as proxies in these tests.
const PROXY: &str = "10.77.0.10";

fn config() -> String {
    let pool = |name: &str, port: u16| {
        format!(
            "[[cluster.pool]]\nname = \"{name}\"\nforward = false\n[[cluster.pool.backend]]\nname = \"one\"\n\
             address = \"{PROXY}:{port}\"\n"
        )
    };
    format!(
        "[[cluster.service]]\nname = \"tls\"\nkind = \"relay\"\nport = 8443\npool = \"web\"\n\
         log_connections = true\nproxy_from = \"{PROXY}\"\ndeny = \"198.51.100.0/24\"\n\
         [[cluster.service.route]]\nserver_name = \"*.example.org\"\npool = \"api\"\n{}{}\
         [metrics]\nlisten = \"127.0.0.1:9464\"\n",
        pool("web", 9000),
        pool("api", 9001)
    )
}

/// Builds a TLS ClientHello record with the given server name.
pub fn client_hello(name: &str) -> Vec<u8> {
    let number = |number: usize| (number as u16).to_be_bytes();
    let len = name.len();
    let name = [&number(len + 3)[..], &[0], &number(len), name.as_bytes()].concat();
    let extension = [&number(0)[..], &number(name.len()), &name].concat();
    let prefix = [&[3, 3][..], &[7; 32], &[0, 0, 2, 19, 1, 1, 0]].concat();
    let body = [&prefix[..], &number(extension.len()), &extension].concat();
    let message = [&[1, 0][..], &number(body.len()), &body].concat();
    [&[22, 3, 1][..], &number(message.len()), &message].concat()
}

/// Sends `request` with a PROXY header for `client`. Returns the connection and the number of bytes echoed, which is 0
/// unless the echo is complete.
fn send_via_proxy(lab: &Lab, client: &str, request: &[u8]) -> (TcpStream, usize) {
    let to = format!("{VIP}:8443");
    let mut stream =
        lab.as_client(|| TcpStream::connect(to).expect("cannot connect to the service"));
    let header = format!("PROXY TCP4 {client} 192.0.2.1 4000 443\r\n");
    stream.write_all(header.as_bytes()).unwrap();
    // A rejected client may be reset before it has sent the whole request.
    let _refused = stream.write_all(request);
    let mut echo = vec![0; request.len()];
    let echoed = stream.read_exact(&mut echo).is_ok() && echo == request;
    (stream, if echoed { request.len() } else { 0 })
}

/// Fetches `path` from the metrics listener of node b.
fn page(path: &str) -> String {
    let mut curl = in_namespace("hf-b", "curl");
    let curl = curl.args(["--silent", "--show-error", &format!("http://127.0.0.1:9464/{path}")]);
    String::from_utf8(curl.output().expect("cannot run curl").stdout)
        .expect("the output is not valid UTF-8")
}

#[test]
fn sni_and_proxy_header_are_applied_and_logged() {
    let lab = Lab::up().set("LAB_EXTRA", config());
    let (web, api) = (serve(&lab, "10.77.0.10:9000"), serve(&lab, "10.77.0.10:9001"));
    lab.run(&["start"]);
    let (api_hello, other_hello) = (client_hello("a.example.org"), client_hello("example.com"));
    let (mut stream, echoed_len) = send_via_proxy(&lab, "203.0.113.9", &api_hello);
    assert_eq!(echoed_len, api_hello.len(), "the ClientHello should arrive intact");
    assert_eq!(send_via_proxy(&lab, "203.0.113.10", &other_hello).1, other_hello.len());
    assert_eq!(
        send_via_proxy(&lab, "198.51.100.1", &other_hello).1,
        0,
        "the client should be denied"
    );
    let seen = [web, api].map(|backend| backend.connections.load(Ordering::Relaxed));
    assert_eq!(seen, [1, 1]);
    lab.fail_over_from("a");
    stream.write_all(b"more").unwrap();
    let mut more = [0; 4];
    stream.read_exact(&mut more).expect("the connection did not survive the takeover");
    let selected = ["--json", "dst", "203.0.113.9"];
    let rows: Vec<Value> = serde_json::from_str(&lab.holdfast("conns", "b", &selected)).unwrap();
    assert_eq!(rows.len(), 1, "{rows:?}");
    assert_eq!(rows[0]["client"], "203.0.113.9:4000");
    let metrics = page("metrics");
    for line in ["holdfast_serving 1", "holdfast_in_sync 0", "holdfast_role{role=\"primary\"} 1"] {
        assert!(metrics.lines().any(|found| found == line), "{line}: {metrics}");
    }
    assert!(page("").contains("<title>Holdfast</title>"));
    stream.shutdown(Shutdown::Write).unwrap();
    let ended = || {
        let log = lab.log("b");
        log.lines().find(|line| line.contains("connection_ended")).map(str::to_owned)
    };
    wait_for("the closed connection to be logged", 10, || ended().is_some());
    let line = ended().unwrap_or_default();
    for word in ["203.0.113.9:4000", "tls", "api/one", "client_closed"] {
        assert!(line.contains(word), "{word}: {line}");
    }
}

/// Returns the numbers of clients that have received a response and that were refused. Does not close any connection.
fn outcomes(clients: &mut [TcpStream]) -> (usize, usize) {
    let (mut served, mut refused) = (0, 0);
    for client in clients {
        match client.peek(&mut [0]) {
            Ok(1) => served += 1,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            _ => refused += 1,
        }
    }
    (served, refused)
}

#[test]
fn clients_stay_queued_across_a_takeover() {
    // Enough clients that each of the four shards gets several.
    const CLIENTS: usize = 40;
    let service = |name: &str, port: u16, queue_ms: u32| {
        format!(
            "[[cluster.service]]\nname = \"{name}\"\nkind = \"relay\"\nport = {port}\npool = \"{name}\"\n\
             [[cluster.pool]]\nname = \"{name}\"\nforward = false\nmax_connections = 4\nqueue_ms = {queue_ms}\n\
             backend = [{{ name = \"one\", address = \"{PROXY}:9000\" }}]\n"
        )
    };
    let config = service("patient", 8001, 600_000) + &service("hasty", 8002, 100);
    let lab = Lab::up().set("LAB_EXTRA", config);
    let backend = serve(&lab, &format!("{PROXY}:9000"));
    lab.run(&["start"]);
    let open = |port: u16| {
        let open = |_| {
            let mut client = lab.as_client(|| {
                TcpStream::connect((VIP, port)).expect("cannot connect to the service")
            });
            client.write_all(b"?").expect("cannot send the request");
            client.set_nonblocking(true).expect("cannot make the socket nonblocking");
            client
        };
        (0..CLIENTS).map(open).collect::<Vec<_>>()
    };
    let mut short_wait = open(8002);
    wait_for("the queued clients to time out", 10, || {
        outcomes(&mut short_wait) == (4, CLIENTS - 4)
    });
    let mut long_wait = open(8001);
    wait_for("the backend to reach its connection limit", 10, || {
        outcomes(&mut long_wait) == (4, 0)
    });
    wait_for("the pair to be in sync", 10, || lab.status()["a"]["in_sync"] == true);
    lab.fail_over_from("a");
    // Classify all clients before closing any, because each close admits a queued client.
    let has_response = |client: &TcpStream| client.peek(&mut [0]).is_ok();
    let (served, mut long_wait): (Vec<_>, Vec<_>) = long_wait.into_iter().partition(has_response);
    drop(served);
    wait_for("the next queued clients to be served", 20, || outcomes(&mut long_wait) == (4, 0));
    assert_eq!(
        backend.connections.load(Ordering::Relaxed),
        12,
        "the backend should never have exceeded its connection limit"
    );
    let status: Value = serde_json::from_str(&lab.holdfast("status", "b", &["--json"])).unwrap();
    let pool_counter =
        |pool: usize, name: &str| status["details"]["pools"][pool]["counters"][name].as_u64();
    assert_eq!(
        [pool_counter(0, "queue_timeouts"), pool_counter(1, "queue_timeouts")],
        [Some(0), Some(36)]
    );
}

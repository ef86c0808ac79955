//! A backend fails in the middle of a response. Checks what the client receives and what operators see.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use serde_json::Value;

use crate::relay::{forward, relay, with_mode};
use crate::upgrade::{build, upgrade};
use harness::{Lab, VIP, count, wait_for};

const BACKEND: &str = "10.77.0.10:9000";
pub const TIMEOUT: Option<Duration> = Some(Duration::from_secs(10));
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n0123456789";
const DIFFERENT_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n0x23456789";
const PARTIAL_LEN: usize = RESPONSE.len() - 5;

pub fn accept(listener: &TcpListener) -> TcpStream {
    let mut accepted = None;
    wait_for("the relay to connect", 10, || {
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    accepted.unwrap().0
}

fn respond(mut backend: &TcpStream, bytes: &[u8]) {
    backend.set_read_timeout(TIMEOUT).unwrap();
    let lines = BufReader::new(backend).lines().map(Result::unwrap);
    let request: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    assert_eq!(request, ["GET / HTTP/1.1", "Host: lab"]);
    backend.write_all(bytes).unwrap();
}

pub fn expect(mut client: &TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    client.read_exact(&mut received).unwrap();
    assert_eq!(received, bytes);
}

fn begin_response(mut client: &TcpStream, backend: &TcpStream) {
    client.write_all(b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n").unwrap();
    respond(backend, &RESPONSE[..PARTIAL_LEN]);
    expect(client, &RESPONSE[..PARTIAL_LEN]);
}

#[test]
fn identical_response_resumes_and_different_one_is_detected() {
    let table = relay(8080, "swmu", &[BACKEND])
        .replace("[[cluster.pool]]\n", "[[cluster.pool]]\nreplay = true\n")
        .replace("kind = \"relay\"\n", "kind = \"relay\"\nlog_connections = true\n");
    let lab = Lab::up().with_slow_detection().set("LAB_EXTRA", table);
    let listener =
        lab.as_client(|| TcpListener::bind(BACKEND).expect("cannot bind the listening socket"));
    listener.set_nonblocking(true).unwrap();
    lab.run(&["start"]);
    let first_of = |command: &str, node: &str| {
        serde_json::from_str::<Value>(&lab.holdfast(command, node, &["--json"])).unwrap()[0].clone()
    };
    let mut client = lab.as_client(|| TcpStream::connect((VIP, 8080)).unwrap());
    client.set_read_timeout(TIMEOUT).unwrap();

    let first = accept(&listener);
    begin_response(&client, &first);
    assert_eq!(first_of("conns", "a")["replay"], "covered");
    lab.run(&["kill", "a"]);
    drop(first);
    let second = accept(&listener);
    respond(&second, RESPONSE);
    expect(&client, &RESPONSE[PARTIAL_LEN..]);
    assert_eq!(first_of("conns", "b")["replay"], "replayed");

    begin_response(&client, &second);
    drop(second);
    let third = accept(&listener);
    respond(&third, DIFFERENT_RESPONSE);
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);

    let pool = first_of("backends", "b");
    let counts = ["covered", "replayed", "diverged"].map(|name| count(&pool["counters"][name]));
    assert_eq!(counts, [1; 3], "{pool}");
    assert_eq!(count(&pool["replay_causes"]["body"]), 1, "{pool}");
    wait_for("the closed connection to be logged", 10, || {
        let log = lab.log("b");
        log.replace('"', "").contains("replay=diverged replay_cause=body")
    });
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn replay_and_forwarding_survive_an_upgrade() {
    let tables =
        with_mode(8080, "swmu", &[BACKEND], "replay = true") + &forward(8081, "swmu", &[BACKEND]);
    let lab = Lab::up().set("LAB_EXTRA", &tables).with_binary(&build("last-release"));
    let listener =
        lab.as_client(|| TcpListener::bind(BACKEND).expect("cannot bind the listening socket"));
    listener.set_nonblocking(true).unwrap();
    lab.run(&["start"]);
    let [(replayed, lost), (forwarded, mut kept)] = [8080, 8081].map(|port| {
        let client = lab.as_client(|| TcpStream::connect((VIP, port)).unwrap());
        client.set_read_timeout(TIMEOUT).unwrap();
        let backend = accept(&listener);
        begin_response(&client, &backend);
        (client, backend)
    });

    upgrade(&lab, &[("LAB_EXTRA", &tables)]);
    drop(lost);
    let next = accept(&listener);
    respond(&next, RESPONSE);
    expect(&replayed, &RESPONSE[PARTIAL_LEN..]);
    kept.write_all(&RESPONSE[PARTIAL_LEN..]).unwrap();
    expect(&forwarded, &RESPONSE[PARTIAL_LEN..]);

    drop((forwarded, kept));
    wait_for("the forwarded connection to close", 10, || {
        let pools: Value =
            serde_json::from_str(&lab.holdfast("backends", "b", &["--json"])).unwrap();
        count(&pools[1]["backends"][0]["connections"]) == 0
    });
}

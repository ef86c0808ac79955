//! Rollbacks to the last release while connections are in unusual states, which its snapshots must represent.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{self, TryRecvError};

use crate::relay::relay;
use crate::replay::{TIMEOUT, accept, expect};
use crate::unit::restart_like_systemd;
use crate::upgrade::{SLOW_DETECTION, assert_approved, build, check};
use harness::{Lab, VIP, wait_for};

fn connect(lab: &Lab, port: u16) -> TcpStream {
    let client = lab.as_client(|| TcpStream::connect((VIP, port)).unwrap());
    client.set_read_timeout(TIMEOUT).unwrap();
    client.set_write_timeout(TIMEOUT).unwrap();
    client
}

/// Starts a pair and rolls back node b, and then calls `prepare`. The first switchover to node b must succeed.
fn roll_back<T>(lab: &Lab, tables: &str, prepare: impl FnOnce() -> T) -> T {
    let old = build("last-release");
    let settings = [SLOW_DETECTION, ("LAB_EXTRA", tables), ("LAB_HOLDFAST", &old)];
    lab.start_with(&settings[..2]);
    assert_approved(&check(lab, "a", &[&old]));
    restart_like_systemd(lab, "b", &settings);
    let prepared = prepare();
    lab.holdfast("switchover", "a", &["--wait"]);
    prepared
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn incomplete_request_body_survives() {
    let lab = Lab::up();
    let mut client = roll_back(&lab, "", || {
        let mut client = connect(&lab, 80);
        let head = "GET /none HTTP/1.1\r\nHost: a\r\n";
        client.write_all(format!("{head}\r\n{head}Content-Length: 2\r\n\r\nx").as_bytes()).unwrap();
        // The first response proves that the second request has arrived.
        expect(&client, b"HTTP/1.1 404");
        client
    });
    client.write_all(b"y").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(std::io::read_to_string(client).unwrap().matches("HTTP/1.1 404").count(), 1);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn backend_leg_that_has_outlived_its_client_survives() {
    const BACKEND: &str = "10.77.0.10:9000";
    const LEN: usize = 32 << 10;
    let lab = Lab::up();
    lab.as_client(|| std::fs::write("/proc/sys/net/ipv4/tcp_rmem", "4096 4096 4096").unwrap());
    let listener = lab.as_client(|| TcpListener::bind(BACKEND).unwrap());
    listener.set_nonblocking(true).unwrap();
    let backend = roll_back(&lab, &relay(8080, "swmu", &[BACKEND]), || {
        let (mut client, backend) = (connect(&lab, 8080), accept(&listener));
        backend.shutdown(Shutdown::Write).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        client.write_all(&[b'x'; LEN]).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let is_closed = || client.peer_addr().is_err_and(|it| it.kind() == ErrorKind::NotConnected);
        wait_for("the client's connection to close", 10, is_closed);
        backend
    });
    backend.set_read_timeout(TIMEOUT).unwrap();
    assert!(std::io::read_to_string(backend).unwrap() == "x".repeat(LEN));
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn client_that_exceeds_the_work_budget_survives() {
    let (lab, (stop, stopped)) = (Lab::up(), mpsc::channel::<()>());
    let (reader, writer) = roll_back(&lab, "", || {
        let client = connect(&lab, 80);
        let mut output = client.try_clone().unwrap();
        let writer = std::thread::spawn(move || {
            let request = format!("HEAD /none HTTP/1.1\nHost:a\n{}\n", "a:\n".repeat(2000));
            let mut sent = 0;
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                output.write_all(request.as_bytes()).unwrap();
                sent += 1;
            }
            output.shutdown(Shutdown::Write).unwrap();
            sent
        });
        expect(&client, b"HTTP/1.1");
        (std::thread::spawn(|| std::io::read_to_string(client).unwrap()), writer)
    });
    drop(stop);
    assert_eq!(writer.join().unwrap(), reader.join().unwrap().matches(" 404 ").count());
}

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use clap::Parser;

use super::*;
use crate::cli::{Cli, Command};

fn backend(options: &str) -> BackendArgs {
    let line = format!("holdfast-perf rpc --target 127.0.0.1:7 --kernel {options}");
    match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
        Command::Rpc(args) => args.common.backend,
        other => panic!("{other:?}"),
    }
}

/// Returns a transport with connection 0 established, and the server's side of that connection.
fn connected(options: &str) -> (Kernel, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = listener.local_addr().unwrap();
    let mut kernel = Kernel::start(&backend(options), target, 1).unwrap();
    kernel.open(0).unwrap();
    let (server, _) = listener.accept().unwrap();
    let notice = next(&mut kernel);
    assert_eq!((notice.events, notice.failure), (Events::OPENED, None));
    (kernel, server)
}

fn next(kernel: &mut Kernel) -> Notice {
    let mut notices = Vec::new();
    let until_ns = kernel.now_ns() + 5_000_000_000;
    while notices.is_empty() && kernel.now_ns() < until_ns {
        kernel.poll(until_ns, &mut notices).unwrap();
    }
    assert_eq!(notices.len(), 1, "{notices:?}");
    notices[0]
}

#[test]
fn exchanges_data_and_closes_cleanly() {
    let (mut kernel, mut server) = connected("");
    assert_eq!(kernel.stream(0).unwrap().write(b"question"), 8);
    let mut bytes = [0; 8];
    server.read_exact(&mut bytes).unwrap();
    assert_eq!(&bytes, b"question");
    server.write_all(b"answer").unwrap();
    assert_eq!(next(&mut kernel).events, Events::READABLE);
    let mut received = Vec::new();
    kernel.stream(0).unwrap().read(|bytes| received.extend_from_slice(bytes));
    assert_eq!(received, b"answer");
    server.shutdown(Shutdown::Write).unwrap();
    assert!(next(&mut kernel).events.intersects(Events::PEER_CLOSED));
    kernel.stream(0).unwrap().shut_down();
    let last = next(&mut kernel);
    assert_eq!((last.events, last.failure), (Events::CLOSED, None));
    assert!(kernel.stream(0).is_none());
}

#[test]
fn short_write_reports_unacked_bytes_and_writable() {
    let (mut kernel, mut server) = connected("");
    let chunk = vec![7; 1 << 20];
    let mut written = 0;
    loop {
        let accepted = kernel.stream(0).unwrap().write(&chunk);
        written += accepted;
        if accepted < chunk.len() {
            break;
        }
    }
    let unacknowledged = kernel.stream(0).unwrap().unacknowledged();
    assert!(unacknowledged > 0 && unacknowledged <= written as u64);
    let mut sink = vec![0; written];
    server.read_exact(&mut sink).unwrap();
    assert!(next(&mut kernel).events.intersects(Events::WRITABLE));
}

#[test]
fn resets_are_reported_in_both_directions() {
    let (mut kernel, server) = connected("");
    sockopt_reset(server);
    let notice = next(&mut kernel);
    assert_eq!((notice.events, notice.failure), (Events::CLOSED, Some(Failure::Reset)));
    assert!(kernel.stream(0).is_none());

    let (mut kernel, mut server) = connected("");
    kernel.stream(0).unwrap().abort();
    assert!(kernel.stream(0).is_none());
    let error = server.read(&mut [0; 8]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

fn sockopt_reset(server: TcpStream) {
    rustix::net::sockopt::set_socket_linger(&server, Some(Duration::ZERO)).unwrap();
}

#[test]
fn connection_to_closed_port_is_refused() {
    let target = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut kernel = Kernel::start(&backend(""), target, 1).unwrap();
    match kernel.open(0) {
        Ok(()) => assert_eq!(next(&mut kernel).failure, Some(Failure::Refused)),
        Err(failure) => assert_eq!(failure, Failure::Refused),
    }
}

#[test]
fn local_endpoints_are_exhausted_and_reused() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = listener.local_addr().unwrap();
    let options = "--bind 127.0.0.2-127.0.0.3 --ports 40000-40001";
    assert!(Kernel::start(&backend(options), target, 5).is_err());
    let mut kernel = Kernel::start(&backend(options), target, 4).unwrap();
    for index in 0..4 {
        assert_eq!(kernel.open(index), Ok(()));
    }
    assert_eq!(kernel.open(4), Err(Failure::NoPorts));
    kernel.stream(2).unwrap().abort();
    assert_eq!(kernel.open(4), Ok(()));
}

#[test]
fn invalid_bind_addresses_are_rejected_at_startup() {
    let target = "127.0.0.1:7".parse().unwrap();
    let mixed = Kernel::start(&backend("--bind ::1"), target, 1).err().unwrap();
    assert!(mixed.to_string().contains("different IP versions"), "{mixed}");
    let error = Kernel::start(&backend("--bind 192.0.2.1"), target, 1).err().unwrap();
    assert!(format!("{error:#}").contains("192.0.2.1"), "{error:#}");
}

//! Blocking clients, of which one thread can open many in a single round trip.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::net::{SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use harness::VIP;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use super::TIMEOUT_S;

pub const TIMEOUT: Duration = Duration::from_secs(TIMEOUT_S);

/// Sends a SYN to a service. The first write waits for the handshake.
pub fn connect(source: Option<SocketAddrV4>, port: u16) -> TcpStream {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)
        .expect("cannot create a socket; the drill needs a limit of 20,000 open files");
    if let Some(source) = source {
        net::bind(&socket, &source).expect("cannot bind a client's address");
    }

    let result = net::connect(&socket, &SocketAddrV4::new(VIP.parse().unwrap(), port));
    assert_eq!(result, Err(rustix::io::Errno::INPROGRESS), "cannot connect to port {port}");
    let stream = TcpStream::from(socket);
    stream.set_nonblocking(false).unwrap();
    stream
}

/// Returns a socket timeout, which must not be zero.
pub fn time_until(deadline: Instant) -> Option<Duration> {
    Some(deadline.saturating_duration_since(Instant::now()).max(Duration::from_micros(1)))
}

/// Reads a response, and compares it.
pub fn expect(mut stream: &TcpStream, expected: &[u8], deadline: Instant) -> io::Result<()> {
    let mut response = vec![0; expected.len()];
    stream.set_read_timeout(time_until(deadline))?;
    stream.read_exact(&mut response)?;
    if response == expected { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// The number of failed connections by cause.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Errors(BTreeMap<String, u64>);

impl Errors {
    pub fn add(&mut self, error: &io::Error) {
        let cause = match error.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.to_string(),
            io::ErrorKind::Other => error.to_string(),
            kind => kind.to_string(),
        };
        *self.0.entry(cause).or_default() += 1;
    }

    pub fn merge(&mut self, other: Errors) {
        for (cause, count) in other.0 {
            *self.0.entry(cause).or_default() += count;
        }
    }

    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }
}

impl std::fmt::Display for Errors {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let causes: Vec<_> =
            self.0.iter().map(|(cause, count)| format!("{cause}: {count}")).collect();
        write!(out, "{}", causes.join(", "))
    }
}

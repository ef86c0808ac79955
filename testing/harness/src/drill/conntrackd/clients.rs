//! Clients that count their lost connections.
//!
//! All have the same address, so NAT never has to change a port. That is the best case for recovery by a hash.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use harness::{Lab, VIP, elapse};

use super::pair::SERVICE_PORT;
use crate::report::spread;

pub const CHURNING_CLIENTS: usize = 400;
/// Allows five retransmissions of a request.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Connections that stay silent through the faults.
pub struct Idle(Vec<TcpStream>);

impl Idle {
    pub fn open(lab: &Lab, port: u16, count: u32) -> Idle {
        let open = |_| {
            let stream = connect(port, TIMEOUT).expect("cannot open an idle connection");
            exchange(&stream, TIMEOUT).expect("a request failed before any fault");
            stream
        };
        Idle(lab.as_client(|| (0..count).map(open).collect()))
    }

    pub fn count_lost(self) -> usize {
        let pending: Vec<_> =
            self.0.iter().filter_map(|stream| Some((stream, send(stream).ok()?))).collect();
        let deadline = Instant::now() + TIMEOUT;
        let alive =
            pending.iter().filter(|(stream, request)| receive(stream, *request, deadline).is_ok());
        self.0.len() - alive.count()
    }
}

/// Clients that repeatedly connect, send two requests with a pause between them, and disconnect.
pub struct Churn {
    shared: Arc<Shared>,
    /// Each thread returns its longest wait for a handshake or a response, unless a connection failed.
    clients: Vec<JoinHandle<Option<Duration>>>,
}

#[derive(Default)]
struct Shared {
    should_stop: AtomicBool,
    opened: AtomicUsize,
    not_opened: AtomicUsize,
    lost: AtomicUsize,
}

pub struct Tally {
    pub lost: usize,
    pub not_opened: usize,
    /// The median and the maximum of the longest waits of the clients without a failure.
    pub pauses_us: Option<[f64; 2]>,
}

impl Churn {
    pub fn start(lab: &Lab, lifetime_ms: u64) -> Churn {
        lab.sh("sysctl -qw net.ipv4.tcp_tw_reuse=1");
        let shared = Arc::<Shared>::default();
        let spawn = |_| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || run_client(&shared, lifetime_ms))
        };
        let clients = lab.as_client(|| (0..CHURNING_CLIENTS).map(spawn).collect());
        Churn { shared, clients }
    }

    /// Returns the new connections per second during the next two seconds.
    pub fn measure_rate(&self) -> usize {
        let before = self.shared.opened.load(Relaxed);
        elapse(2000);
        (self.shared.opened.load(Relaxed) - before) / 2
    }

    /// Waits until each client has completed or lost its current connection.
    pub fn finish(self) -> Tally {
        self.shared.should_stop.store(true, Relaxed);
        let waits = self.clients.into_iter().filter_map(|client| client.join().unwrap());
        let pauses_us = spread(waits.map(|wait| wait.as_micros() as f64));

        let Shared { lost, not_opened, .. } = &*self.shared;
        Tally { lost: lost.load(Relaxed), not_opened: not_opened.load(Relaxed), pauses_us }
    }
}

fn run_client(shared: &Shared, lifetime_ms: u64) -> Option<Duration> {
    elapse(fastrand::u64(..lifetime_ms));

    let mut longest = Duration::ZERO;
    let mut has_failed = false;
    while !shared.should_stop.load(Relaxed) {
        let start = Instant::now();
        let Ok(stream) = connect(SERVICE_PORT, TIMEOUT) else {
            shared.not_opened.fetch_add(1, Relaxed);
            has_failed = true;
            elapse(lifetime_ms);
            continue;
        };
        shared.opened.fetch_add(1, Relaxed);
        longest = longest.max(start.elapsed());

        match converse(&stream, lifetime_ms) {
            Ok(wait) => longest = longest.max(wait),
            Err(_) => {
                shared.lost.fetch_add(1, Relaxed);
                has_failed = true;
            }
        }
    }
    (!has_failed).then_some(longest)
}

fn converse(stream: &TcpStream, lifetime_ms: u64) -> io::Result<Duration> {
    let first_wait = exchange(stream, TIMEOUT)?;
    // A fixed time would keep the clients in step after a pause.
    elapse(lifetime_ms / 2 + fastrand::u64(..lifetime_ms));
    Ok(first_wait.max(exchange(stream, TIMEOUT)?))
}

pub fn connect(port: u16, timeout: Duration) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&SocketAddr::new(VIP.parse().unwrap(), port), timeout)
}

/// Returns the response time. Panics if the echo differs from the request.
pub fn exchange(stream: &TcpStream, timeout: Duration) -> io::Result<Duration> {
    let start = Instant::now();
    let request = send(stream)?;
    receive(stream, request, start + timeout)?;
    Ok(start.elapsed())
}

/// Sends and returns a random request, which distinguishes its echo from those for other clients.
fn send(mut stream: &TcpStream) -> io::Result<u64> {
    let request = fastrand::u64(..);
    stream.write_all(&request.to_be_bytes())?;
    Ok(request)
}

fn receive(mut stream: &TcpStream, request: u64, deadline: Instant) -> io::Result<()> {
    match deadline.saturating_duration_since(Instant::now()) {
        Duration::ZERO => stream.set_nonblocking(true)?,
        remaining => stream.set_read_timeout(Some(remaining))?,
    }

    let mut echo = [0; 8];
    stream.read_exact(&mut echo)?;
    assert_eq!(u64::from_be_bytes(echo), request, "a client received wrong data");
    Ok(())
}

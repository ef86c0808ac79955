//! The clients of one service, which measure its downtime and count their lost connections.
//!
//! All have the same address, so NAT never has to change a port. That is the best case for recovery by a hash.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use harness::{Lab, VIP, elapse};

use crate::report::spread;

/// Allows five retransmissions of a request.
const TIMEOUT: Duration = Duration::from_secs(8);

/// How many of the established connections keep sending requests. The others stay silent through the faults.
const ACTIVE: u32 = 20;
const REQUEST_INTERVAL_MS: u64 = 200;
/// Allows six retransmissions of a request.
const ACTIVE_TIMEOUT: Duration = Duration::from_secs(15);

const PROBE_INTERVAL_MS: u64 = 25;
/// A probe gives up before it would retransmit its SYN, so that no backlog builds up.
const PROBE_TIMEOUT: Duration = Duration::from_millis(900);

#[derive(Clone, Copy)]
pub struct Load {
    /// Connections that stay open from before the faults until the end.
    pub established: u32,
    /// Clients that repeatedly connect, send two requests with a pause between them, and disconnect.
    pub reconnecting: u32,
    /// The mean length of that pause.
    pub lifetime_ms: u64,
}

impl Load {
    pub const RELAYED: Load = Load { established: 200, reconnecting: 0, lifetime_ms: 400 };
}

pub struct Clients {
    shared: Arc<Shared>,
    idle: Vec<TcpStream>,
    /// Each thread returns its longest wait for a handshake or a response, unless a connection failed.
    talking: Vec<JoinHandle<Option<Duration>>>,
    probes: JoinHandle<()>,
}

struct Shared {
    port: u16,
    should_stop: AtomicBool,
    availability: Mutex<Availability>,
    counters: Counters,
}

struct Availability {
    last_served: Instant,
    longest_gap: Duration,
}

#[derive(Default)]
struct Counters {
    active_lost: AtomicUsize,
    opened: AtomicUsize,
    not_opened: AtomicUsize,
    recent_lost: AtomicUsize,
}

pub struct Outcome {
    /// Infinite if the service has not recovered.
    pub downtime_s: f64,
    pub established_lost: usize,
    pub recent_lost: usize,
    pub not_opened: usize,
    /// The median and the maximum of the longest waits of the clients without a failure.
    pub pauses_us: Option<[f64; 2]>,
}

impl Clients {
    pub fn start(lab: &Lab, port: u16, load: Load) -> Clients {
        lab.sh("sysctl -qw net.ipv4.tcp_tw_reuse=1");
        // The threads inherit the client's namespace.
        lab.as_client(|| {
            let open = |_| {
                let stream = connect(port, TIMEOUT).expect("cannot connect before any fault");
                exchange(&stream, TIMEOUT).expect("a request failed before any fault");
                stream
            };
            let mut idle: Vec<_> = (0..load.established).map(open).collect();
            let active = idle.split_off(load.established.saturating_sub(ACTIVE) as usize);

            let availability =
                Availability { last_served: Instant::now(), longest_gap: Duration::ZERO };
            let shared = Arc::new(Shared {
                port,
                should_stop: false.into(),
                availability: availability.into(),
                counters: Counters::default(),
            });

            let mut talking = Vec::new();
            for stream in active {
                talking.push(shared.spawn(move |shared| shared.run_active(&stream)));
            }
            for _ in 0..load.reconnecting {
                talking.push(shared.spawn(move |shared| shared.run_reconnecting(load.lifetime_ms)));
            }
            let probes = shared.spawn(Shared::run_probes);
            Clients { shared, idle, talking, probes }
        })
    }

    /// Returns the connections per second that the reconnecting clients open during the next two seconds.
    pub fn measure_rate(&self) -> usize {
        let opened = &self.shared.counters.opened;
        let before = opened.load(Relaxed);
        elapse(2000);
        (opened.load(Relaxed) - before) / 2
    }

    /// Returns whether a new client has just been served.
    pub fn are_served(&self) -> bool {
        self.shared.availability.lock().unwrap().last_served.elapsed() < PROBE_TIMEOUT
    }

    /// Tests every open connection. Panics if any client has received wrong data.
    pub fn finish(self) -> Outcome {
        let has_recovered = self.are_served();
        self.shared.should_stop.store(true, Relaxed);
        // The burst of the idle connections must not delay a probe or lengthen a pause.
        self.probes.join().unwrap();
        let waits = self.talking.into_iter().filter_map(|client| client.join().unwrap());
        let pauses_us = spread(waits.map(|wait| wait.as_micros() as f64));
        let idle_lost = count_lost(self.idle);

        let counters = &self.shared.counters;
        let gap_s = self.shared.availability.lock().unwrap().longest_gap.as_secs_f64();
        Outcome {
            downtime_s: if has_recovered { gap_s } else { f64::INFINITY },
            established_lost: idle_lost + counters.active_lost.load(Relaxed),
            recent_lost: counters.recent_lost.load(Relaxed),
            not_opened: counters.not_opened.load(Relaxed),
            pauses_us,
        }
    }
}

impl Shared {
    fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        client: impl FnOnce(&Shared) -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let shared = Arc::clone(self);
        thread::spawn(move || client(&shared))
    }

    fn run_active(&self, stream: &TcpStream) -> Option<Duration> {
        let mut longest = Duration::ZERO;
        while let Ok(wait) = exchange(stream, ACTIVE_TIMEOUT) {
            longest = longest.max(wait);
            if self.should_stop.load(Relaxed) {
                return Some(longest);
            }
            elapse(fastrand::u64(..2 * REQUEST_INTERVAL_MS));
        }

        self.counters.active_lost.fetch_add(1, Relaxed);
        None
    }

    fn run_reconnecting(&self, lifetime_ms: u64) -> Option<Duration> {
        elapse(fastrand::u64(..lifetime_ms));

        let mut longest = Duration::ZERO;
        let mut has_failed = false;
        while !self.should_stop.load(Relaxed) {
            let start = Instant::now();
            let Ok(stream) = connect(self.port, TIMEOUT) else {
                self.counters.not_opened.fetch_add(1, Relaxed);
                has_failed = true;
                elapse(lifetime_ms);
                continue;
            };
            self.counters.opened.fetch_add(1, Relaxed);
            longest = longest.max(start.elapsed());

            match converse(&stream, lifetime_ms) {
                Ok(wait) => longest = longest.max(wait),
                Err(_) => {
                    self.counters.recent_lost.fetch_add(1, Relaxed);
                    has_failed = true;
                }
            }
        }
        (!has_failed).then_some(longest)
    }

    /// The other clients back off during an outage, so they would notice its end too late.
    fn run_probes(&self) {
        thread::scope(|scope| {
            while !self.should_stop.load(Relaxed) {
                scope.spawn(|| self.probe());
                elapse(PROBE_INTERVAL_MS);
            }
        });
    }

    fn probe(&self) {
        let Ok(stream) = connect(self.port, PROBE_TIMEOUT) else { return };
        if exchange(&stream, PROBE_TIMEOUT).is_ok() {
            let Availability { last_served, longest_gap } = &mut *self.availability.lock().unwrap();
            *longest_gap = last_served.elapsed().max(*longest_gap);
            *last_served = Instant::now();
        }
    }
}

fn count_lost(mut streams: Vec<TcpStream>) -> usize {
    // In their original order, round robin could give all of them their old backends by chance.
    fastrand::shuffle(&mut streams);

    let pending: Vec<_> =
        streams.iter().filter_map(|stream| Some((stream, send(stream).ok()?))).collect();
    let deadline = Instant::now() + TIMEOUT;
    let alive =
        pending.iter().filter(|(stream, request)| receive(stream, *request, deadline).is_ok());
    streams.len() - alive.count()
}

fn converse(stream: &TcpStream, lifetime_ms: u64) -> io::Result<Duration> {
    let first_wait = exchange(stream, TIMEOUT)?;
    // A fixed time would keep the clients in step after a pause.
    elapse(lifetime_ms / 2 + fastrand::u64(..lifetime_ms));
    Ok(first_wait.max(exchange(stream, TIMEOUT)?))
}

fn connect(port: u16, timeout: Duration) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&SocketAddr::new(VIP.parse().unwrap(), port), timeout)
}

/// Returns the response time. Panics if the echo differs from the request.
fn exchange(stream: &TcpStream, timeout: Duration) -> io::Result<Duration> {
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

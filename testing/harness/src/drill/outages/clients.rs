//! The clients of one service: idle ones, active ones, and a steady arrival of new ones.

use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use harness::{Lab, elapse};
use serde::Serialize;

use crate::conntrackd::clients::{Idle, connect, exchange};

pub const ESTABLISHED: u32 = 200;
const ACTIVE: u32 = 20;
const REQUEST_INTERVAL_MS: u64 = 200;
/// Allows six retransmissions of a request.
const ACTIVE_TIMEOUT: Duration = Duration::from_secs(15);

const ARRIVAL_INTERVAL_MS: u64 = 25;
/// A new client gives up before it would retransmit its SYN, so that no backlog builds up.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(900);

pub struct Clients {
    shared: Arc<Shared>,
    idle: Idle,
    /// Each thread returns whether its connection has survived.
    active: Vec<JoinHandle<bool>>,
    arrivals: JoinHandle<()>,
}

struct Shared {
    should_stop: AtomicBool,
    availability: Mutex<Availability>,
}

struct Availability {
    last_served: Instant,
    longest_gap: Duration,
}

#[derive(Serialize)]
pub struct Outcome {
    /// Infinite, or `null` in JSON, if the service has not recovered.
    pub downtime_s: f64,
    pub lost: usize,
}

impl Clients {
    pub fn start(lab: &Lab, port: u16) -> Clients {
        let idle = Idle::open(lab, port, ESTABLISHED - ACTIVE);
        let open = |_| connect(port, ACTIVE_TIMEOUT).expect("cannot open an active connection");
        let streams: Vec<_> = lab.as_client(|| (0..ACTIVE).map(open).collect());

        let availability =
            Availability { last_served: Instant::now(), longest_gap: Duration::ZERO };
        let shared =
            Arc::new(Shared { should_stop: false.into(), availability: availability.into() });
        let spawn = |stream| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.run_active(&stream))
        };
        let active = streams.into_iter().map(spawn).collect();
        let arrivals = lab.as_client(|| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.run_arrivals(port))
        });
        Clients { shared, idle, active, arrivals }
    }

    /// Returns whether a new client has just been served.
    pub fn are_served(&self) -> bool {
        self.shared.availability.lock().unwrap().last_served.elapsed() < ARRIVAL_TIMEOUT
    }

    /// Tests every established connection. Panics if any client has received wrong data.
    pub fn finish(self) -> Outcome {
        let has_recovered = self.are_served();
        self.shared.should_stop.store(true, Relaxed);

        let mut lost = self.idle.count_lost();
        for client in self.active {
            lost += usize::from(!client.join().unwrap());
        }
        self.arrivals.join().unwrap();

        let gap_s = self.shared.availability.lock().unwrap().longest_gap.as_secs_f64();
        Outcome { downtime_s: if has_recovered { gap_s } else { f64::INFINITY }, lost }
    }
}

impl Shared {
    fn run_active(&self, stream: &TcpStream) -> bool {
        while exchange(stream, ACTIVE_TIMEOUT).is_ok() {
            if self.should_stop.load(Relaxed) {
                return true;
            }
            elapse(fastrand::u64(..2 * REQUEST_INTERVAL_MS));
        }
        false
    }

    fn run_arrivals(&self, port: u16) {
        thread::scope(|scope| {
            while !self.should_stop.load(Relaxed) {
                scope.spawn(|| self.run_new_client(port));
                elapse(ARRIVAL_INTERVAL_MS);
            }
        });
    }

    fn run_new_client(&self, port: u16) {
        let Ok(stream) = connect(port, ARRIVAL_TIMEOUT) else { return };
        if exchange(&stream, ARRIVAL_TIMEOUT).is_ok() {
            let Availability { last_served, longest_gap } = &mut *self.availability.lock().unwrap();
            *longest_gap = last_served.elapsed().max(*longest_gap);
            *last_served = Instant::now();
        }
    }
}

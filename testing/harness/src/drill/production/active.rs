//! Clients that send one request after another, and measure how long they wait.
//!
//! Each waits for its response. At a fixed rate, a busy machine would never catch up after a pause.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use super::config::{BYSTANDER_PORT, ECHO_PORT};
use super::delay::ROUND_TRIP;
use super::socket::{self, Errors};
use super::{Load, Outcome, Site, sticky};

const LASTING_CLIENTS: u32 = 8;
const REQUEST_BYTES: usize = 64;
const UPLOADING_CLIENTS: u32 = 2;
const BYSTANDERS: u32 = 4;
/// A bystander's wait before each transaction.
const THINK_TIME: Duration = Duration::from_millis(20);

pub struct Active {
    name: &'static str,
    /// The key of the longest pause in the report.
    column: &'static str,
    /// The time that a transaction spends on the delay line, or before it starts.
    path_time: Duration,
    clients: Vec<Receiver<io::Result<Transaction>>>,
}

struct Transaction {
    start: Instant,
    duration: Duration,
}

impl Active {
    /// Starts clients that keep their connections.
    pub fn lasting(site: &Site) -> Active {
        let clients = start_clients(site, LASTING_CLIENTS, ROUND_TRIP, || {
            let stream = socket::connect(None, ECHO_PORT);
            move || exchange(&stream, REQUEST_BYTES)
        });
        Active { name: "Active", column: "pause_us", path_time: ROUND_TRIP, clients }
    }

    /// Starts clients that keep their connections, and have large blocks echoed.
    pub fn uploading(site: &Site) -> Active {
        let bytes_per_round_trip =
            site.size.bulk_mbit as usize * ROUND_TRIP.as_micros() as usize / 8;
        let clients = start_clients(site, UPLOADING_CLIENTS, ROUND_TRIP, || {
            let stream = socket::connect(None, ECHO_PORT);
            move || exchange(&stream, bytes_per_round_trip / UPLOADING_CLIENTS as usize)
        });
        Active { name: "Uploading", column: "upload_pause_us", path_time: ROUND_TRIP, clients }
    }

    /// Starts clients that open and close a connection for each request.
    pub fn churning(site: &Site) -> Active {
        let path_time = 3 * ROUND_TRIP;
        let clients =
            start_clients(site, site.size.churn_clients, path_time, || || visit(ECHO_PORT));
        Active { name: "Churning", column: "churn_pause_us", path_time, clients }
    }

    pub fn lasting_bystanders(site: &Site) -> Active {
        let clients = start_bystanders(site, || {
            let stream = socket::connect(None, BYSTANDER_PORT);
            move || exchange(&stream, REQUEST_BYTES)
        });
        Active { name: "Bystanding", column: "pause_us", path_time: THINK_TIME, clients }
    }

    pub fn churning_bystanders(site: &Site) -> Active {
        let clients = start_bystanders(site, || || visit(BYSTANDER_PORT));
        Active { name: "New bystanding", column: "churn_pause_us", path_time: THINK_TIME, clients }
    }

    /// Starts clients that keep returning to the transparent and sticky pools.
    pub fn sticky(site: &Site) -> Active {
        let path_time = 2 * ROUND_TRIP;
        let clients = start_clients(site, site.size.active_sticky_clients, path_time, || {
            let mut client = sticky::Client::new();
            move || client.visit()
        });
        Active { name: "Active sticky", column: "sticky_pause_us", path_time, clients }
    }

    /// Records the longest pause since the last call, and waits for the end of a current one.
    fn measure(&self, outcome: &mut Outcome) {
        let now = Instant::now();
        let mut longest = self.path_time;
        let mut errors = Errors::default();
        for client in &self.clients {
            loop {
                // A thread that panics leaves no error behind.
                let result = client.recv().unwrap_or(Err(io::ErrorKind::NotConnected.into()));
                let Ok(transaction) = result.inspect_err(|error| errors.add(error)) else { break };
                longest = longest.max(transaction.duration);
                if transaction.start + transaction.duration > now {
                    break;
                }
            }
        }

        outcome.row[self.column] = serde_json::json!((longest - self.path_time).as_micros());
        if errors.total() > 0 {
            outcome.fail(format!("{} clients failed ({errors})", self.name));
        }
    }
}

impl Load for Active {
    fn observed(&mut self, _site: &Site, outcome: &mut Outcome) {
        self.measure(outcome);
    }

    fn finish(&mut self, outcome: &mut Outcome) -> u64 {
        self.measure(outcome);
        self.clients.clear();
        0
    }
}

/// Starts clients on the router. Behind it, they would measure the crowd's queue in the delay line.
fn start_bystanders<F: FnMut() -> io::Result<()> + Send + 'static>(
    site: &Site,
    new_client: impl Fn() -> F + Sync,
) -> Vec<Receiver<io::Result<Transaction>>> {
    let start = |_| {
        let mut transact = new_client();
        repeat(move || {
            std::thread::sleep(THINK_TIME);
            transact()
        })
    };

    site.lab.as_client(|| (0..BYSTANDERS).map(start).collect())
}

/// Spreads the starts over `period`, so that a step finds clients in every state.
fn start_clients<F: FnMut() -> io::Result<()> + Send + 'static>(
    site: &Site,
    count: u32,
    period: Duration,
    new_client: impl Fn() -> F + Sync,
) -> Vec<Receiver<io::Result<Transaction>>> {
    let mut clients = Vec::new();
    site.lab.within("hf-far", || {
        for _ in 0..count {
            clients.push(repeat(new_client()));
            std::thread::sleep(period / count);
        }
    });

    for client in &clients {
        client.recv().unwrap().expect("a client's first request failed");
    }
    clients
}

/// Repeats a transaction on a thread until the first error, or until the receiver is dropped.
fn repeat(
    mut transact: impl FnMut() -> io::Result<()> + Send + 'static,
) -> Receiver<io::Result<Transaction>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        loop {
            let start = Instant::now();
            let result = transact().map(|()| Transaction { start, duration: start.elapsed() });
            let has_failed = result.is_err();
            if sender.send(result).is_err() || has_failed {
                return;
            }
        }
    });
    receiver
}

fn exchange(mut stream: &TcpStream, bytes: usize) -> io::Result<()> {
    let mut message = vec![0; bytes];
    fastrand::fill(&mut message);

    stream.set_write_timeout(Some(socket::TIMEOUT))?;
    stream.write_all(&message)?;
    socket::expect(stream, &message, Instant::now() + socket::TIMEOUT)
}

/// Runs a connection from its SYN to the backend's FIN.
fn visit(port: u16) -> io::Result<()> {
    let mut stream = socket::connect(None, port);
    exchange(&stream, REQUEST_BYTES)?;

    stream.shutdown(Shutdown::Write)?;
    match stream.read_to_end(&mut Vec::new())? {
        0 => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

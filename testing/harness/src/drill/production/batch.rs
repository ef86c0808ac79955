//! A child process that holds as many idle connections as the limit on open files permits.
//!
//! Unlike `holdfast-probe idle`, it is paced by the responses, so it suits a machine of any speed.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::os::fd::AsRawFd as _;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustix::net::RecvFlags;

use super::socket::{self, Errors, TIMEOUT};

pub const MAX_CONNECTIONS: u64 = 16_000;
/// The limit on unfinished handshakes, and on unanswered requests.
const WINDOW: usize = 400;
/// A batch's ports stay below the ephemeral range, which the other loads use.
const FIRST_PORT: u16 = 10_000;

/// The child responds to each request with the connections that have newly failed, and closes them.
#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
pub enum Request {
    Open,
    /// Finds the connections that have ended, without sending anything.
    Inspect,
    /// Exchanges a message on every connection.
    Verify,
    /// Opens the connections, and then acts like `Receive`.
    Subscribe(usize),
    /// Reads this many bytes from the start of the test pattern on every connection.
    Receive(usize),
}

pub struct Batch {
    child: Child,
    subnet: u8,
}

impl Batch {
    pub fn spawn(port: u16, connections: u64) -> Batch {
        static NEXT_SUBNET: AtomicU8 = AtomicU8::new(0);
        let subnet = NEXT_SUBNET.fetch_add(1, Relaxed);

        let program = std::env::current_exe().unwrap();
        let mut command = harness::in_namespace("hf-far", program.to_str().unwrap());
        command.arg("idle-batch");
        command.args([subnet.to_string(), port.to_string(), connections.to_string()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Batch { child: command.spawn().expect("cannot start a batch of clients"), subnet }
    }

    /// Returns the network of the clients, which no other load uses.
    pub fn network(&self) -> String {
        format!("10.64.{}.0/24", self.subnet)
    }

    pub fn request(&mut self, request: Request) -> Errors {
        let mut response = String::new();
        writeln!(self.child.stdin.as_mut().unwrap(), "{}", serde_json::json!(request))
            .and_then(|()| {
                BufReader::new(self.child.stdout.as_mut().unwrap()).read_line(&mut response)
            })
            .expect("cannot reach a batch of clients");
        serde_json::from_str(&response).expect("a batch of clients has exited")
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        // This closes the child's input, which ends it.
        let _ = self.child.wait();
    }
}

#[derive(clap::Args)]
pub struct Args {
    /// The third byte of the clients' addresses
    subnet: u8,
    port: u16,
    connections: u16,
}

/// The child's main function.
pub fn run(args: &Args) -> bool {
    let mut streams = Vec::new();
    for line in io::stdin().lines() {
        let mut errors = Errors::default();
        streams = match serde_json::from_str(&line.unwrap()).unwrap() {
            Request::Open => {
                exchange((0..args.connections).map(|index| connect(args, index)), &mut errors)
            }
            Request::Inspect => inspect(streams, &mut errors),
            Request::Verify => exchange(streams.into_iter(), &mut errors),
            Request::Subscribe(bytes) => {
                let streams = (0..args.connections).map(|index| connect(args, index));
                receive(run_ahead(streams), bytes, &mut errors)
            }
            Request::Receive(bytes) => receive(streams.into_iter(), bytes, &mut errors),
        };
        println!("{}", serde_json::json!(errors));
    }
    true
}

fn connect(args: &Args, index: u16) -> TcpStream {
    let address = Ipv4Addr::new(10, 64, args.subnet, 1 + (index % 250) as u8);
    let stream = socket::connect(Some(SocketAddrV4::new(address, FIRST_PORT + index)), args.port);
    // Otherwise, the sockets would outlive the drill as orphans.
    rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
    stream
}

fn inspect(streams: Vec<TcpStream>, errors: &mut Errors) -> Vec<TcpStream> {
    let mut open = Vec::new();
    for stream in streams {
        match rustix::net::recv(&stream, &mut [0], RecvFlags::DONTWAIT) {
            Err(rustix::io::Errno::AGAIN) => open.push(stream),
            Err(error) => errors.add(&error.into()),
            Ok((0, _)) => errors.add(&io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => errors.add(&io::ErrorKind::InvalidData.into()),
        }
    }
    open
}

/// Returns the connections that echo a message.
fn exchange(streams: impl Iterator<Item = TcpStream>, errors: &mut Errors) -> Vec<TcpStream> {
    // One deadline for all, so that the timeouts of many lost connections do not add up.
    let deadline = Instant::now() + 2 * TIMEOUT;
    let requested = run_ahead(streams).map(|mut stream| {
        stream.set_write_timeout(socket::time_until(deadline))?;
        stream.write_all(&message(&stream))?;
        Ok(stream)
    });

    let mut working = Vec::new();
    for request in run_ahead(requested) {
        let response = request.and_then(|stream| {
            socket::expect(&stream, &message(&stream), deadline).map(|()| stream)
        });
        match response {
            Ok(stream) => working.push(stream),
            Err(error) => errors.add(&error),
        }
    }
    working
}

/// Returns the connections that receive the start of the test pattern.
fn receive(
    streams: impl Iterator<Item = TcpStream>,
    bytes: usize,
    errors: &mut Errors,
) -> Vec<TcpStream> {
    let deadline = Instant::now() + 4 * TIMEOUT;
    let mut expected = vec![0; bytes];
    engine::buffer::pattern::fill(0, &mut expected);

    let works = |stream: &TcpStream| {
        socket::expect(stream, &expected, deadline).inspect_err(|error| errors.add(error)).is_ok()
    };
    streams.filter(works).collect()
}

/// Evaluates each item a window before it is returned, which overlaps the round trips.
fn run_ahead<T>(mut items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let mut window = VecDeque::new();
    std::iter::from_fn(move || {
        window.extend(items.by_ref().take(WINDOW - window.len()));
        window.pop_front()
    })
}

/// Returns bytes that no other connection sends.
fn message(stream: &TcpStream) -> Vec<u8> {
    format!("{} {}\n", std::process::id(), stream.as_raw_fd()).into()
}

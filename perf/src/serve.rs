//! `holdfast-perf serve`: a backend for the workloads, with one thread, one epoll instance and no allocation per
//! request. It offers the same services as a node: echo, discard and an endless stream.

use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    os::fd::{AsFd, AsRawFd},
};

use anyhow::Context;
use clap::Args;
use rustix::{
    buffer::spare_capacity,
    event::epoll::{self, CreateFlags, EventData, EventFlags},
    fd::OwnedFd,
    io::Errno,
    net::{RecvFlags, SendFlags, SocketFlags, accept_with, sockopt::set_tcp_congestion},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

/// Buffer size in bytes for one system call.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum number of events per `epoll_wait` call.
const MAX_EVENTS: usize = 256;
/// Period of the stream pattern in bytes: byte i depends only on i modulo 2^24.
const PATTERN_BYTES: usize = 1 << 24;

/// Arguments of `serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0", value_name = "ADDRESS")]
    listen: IpAddr,
    /// Port of the echo service
    #[arg(long, default_value_t = 7, value_name = "PORT")]
    echo: u16,
    /// Port of the discard service
    #[arg(long, default_value_t = 9, value_name = "PORT")]
    discard: u16,
    /// Port that endlessly sends the same pattern as a node's `stream` service
    #[arg(long, default_value_t = 19, value_name = "PORT")]
    stream: u16,
    /// Congestion control algorithm, such as cubic [default: the system default]
    #[arg(long, value_name = "NAME")]
    congestion: Option<String>,
}

/// Serves until the process is terminated.
///
/// # Errors
/// Fails if a port is unavailable.
pub fn run(args: &ServeArgs) -> anyhow::Result<()> {
    // The usual soft limit would allow only about 1,000 clients.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .context("cannot raise the open file limit")?;

    let mut server = Server::new()?;
    for (port, service) in [
        (args.echo, Service::Echo { unsent: Vec::new() }),
        (args.discard, Service::Discard),
        (args.stream, Service::Stream { offset: 0 }),
    ] {
        let address = SocketAddr::new(args.listen, port);
        server.listen(address, service, args.congestion.as_deref())?;
    }
    server.run()
}

#[derive(Debug, Clone)]
enum Service {
    /// The echo service. `unsent` holds data that the socket has not accepted yet.
    Echo {
        unsent: Vec<u8>,
    },
    Discard,
    /// The stream service. `offset` is the position in the pattern, modulo its length.
    Stream {
        offset: usize,
    },
}

#[derive(Debug)]
struct Connection {
    socket: TcpStream,
    service: Service,
    interest: EventFlags,
}

#[derive(Debug)]
enum Entry {
    Listener(TcpListener, Service),
    Connection(Connection),
}

/// Whether a connection remains open after an event.
#[derive(Debug, PartialEq, Eq)]
enum Status {
    Open,
    Closed,
}

#[derive(Debug)]
struct Server {
    epoll: OwnedFd,
    /// Listeners and connections, indexed by file descriptor.
    entries: Vec<Option<Entry>>,
    chunk: Vec<u8>,
    pattern: Vec<u8>,
}

impl Server {
    fn new() -> anyhow::Result<Self> {
        let byte = |i: usize| ((i as u64).wrapping_mul(2_654_435_761) >> 16) as u8;
        Ok(Self {
            epoll: epoll::create(CreateFlags::CLOEXEC)
                .context("cannot create an epoll instance")?,
            entries: Vec::new(),
            chunk: vec![0; CHUNK_BYTES],
            pattern: (0..PATTERN_BYTES).map(byte).collect(),
        })
    }

    fn listen(
        &mut self,
        address: SocketAddr,
        service: Service,
        congestion: Option<&str>,
    ) -> anyhow::Result<()> {
        let listener = TcpListener::bind(address).with_context(|| {
            format!("cannot listen on {address}; check whether another server is using the port")
        })?;
        // The standard library's backlog of 128 is too small for thousands of concurrent clients.
        rustix::net::listen(&listener, 4096)?;
        listener.set_nonblocking(true)?;
        if let Some(name) = congestion {
            // Accepted sockets inherit the algorithm from the listener.
            set_tcp_congestion(&listener, name).with_context(|| {
                format!("congestion control algorithm {name:?} is not available in this kernel")
            })?;
        }
        let index = listener.as_raw_fd();
        epoll::add(&self.epoll, &listener, data(index), EventFlags::IN)?;
        self.insert(index, Entry::Listener(listener, service));
        Ok(())
    }

    fn insert(&mut self, fd: i32, entry: Entry) {
        let index = fd as usize;
        if index >= self.entries.len() {
            self.entries.resize_with(index + 1, || None);
        }
        self.entries[index] = Some(entry);
    }

    fn run(&mut self) -> anyhow::Result<()> {
        let mut events = Vec::with_capacity(MAX_EVENTS);
        loop {
            events.clear();
            match epoll::wait(&self.epoll, spare_capacity(&mut events), None) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error).context("epoll_wait failed"),
            }
            for event in &events {
                self.handle(event.data.u64() as usize);
            }
        }
    }

    fn handle(&mut self, index: usize) {
        match &mut self.entries[index] {
            Some(Entry::Listener(listener, service)) => {
                let accepted = accept_with(listener, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC)
                    .ok()
                    .map(|socket| (TcpStream::from(socket), service.clone()));
                if let Some((socket, service)) = accepted {
                    self.register(socket, service);
                }
            }
            Some(Entry::Connection(connection)) => {
                let status = connection.progress(&mut self.chunk, &self.pattern);
                if status == Status::Closed || connection.watch(&self.epoll).is_err() {
                    self.entries[index] = None;
                }
            }
            None => {}
        }
    }

    /// Registers an accepted connection. If setup fails, the connection is closed and the listener is unaffected.
    fn register(&mut self, socket: TcpStream, service: Service) {
        let index = socket.as_raw_fd();
        let interest = match service {
            Service::Stream { .. } => EventFlags::OUT,
            Service::Echo { .. } | Service::Discard => EventFlags::IN,
        };
        let ready = socket.set_nodelay(true).is_ok()
            && epoll::add(&self.epoll, &socket, data(index), interest).is_ok();
        if ready {
            self.insert(index, Entry::Connection(Connection { socket, service, interest }));
        }
    }
}

fn data(fd: i32) -> EventData {
    EventData::new_u64(fd as u64)
}

impl Connection {
    fn progress(&mut self, chunk: &mut [u8], pattern: &[u8]) -> Status {
        match &mut self.service {
            Service::Echo { unsent } if unsent.is_empty() => match receive(&self.socket, chunk) {
                Received::Bytes(count) => {
                    let Some(sent) = send(&self.socket, &chunk[..count]) else {
                        return Status::Closed;
                    };
                    unsent.extend_from_slice(&chunk[sent..count]);
                    Status::Open
                }
                Received::Nothing => Status::Open,
                Received::End => Status::Closed,
            },
            Service::Echo { unsent } => {
                let Some(sent) = send(&self.socket, unsent) else { return Status::Closed };
                unsent.drain(..sent);
                Status::Open
            }
            Service::Discard => match receive(&self.socket, chunk) {
                Received::End => Status::Closed,
                Received::Bytes(_) | Received::Nothing => Status::Open,
            },
            Service::Stream { offset } => {
                let end = PATTERN_BYTES.min(*offset + 4 * CHUNK_BYTES);
                let Some(sent) = send(&self.socket, &pattern[*offset..end]) else {
                    return Status::Closed;
                };
                *offset = (*offset + sent) % PATTERN_BYTES;
                Status::Open
            }
        }
    }

    /// Polls for writability while there is unsent data, and for readability otherwise.
    fn watch(&mut self, epoll: &impl AsFd) -> Result<(), Errno> {
        let Service::Echo { unsent } = &self.service else { return Ok(()) };
        let interest = if unsent.is_empty() { EventFlags::IN } else { EventFlags::OUT };
        if interest != self.interest {
            epoll::modify(epoll, &self.socket, data(self.socket.as_raw_fd()), interest)?;
            self.interest = interest;
        }
        Ok(())
    }
}

enum Received {
    Bytes(usize),
    Nothing,
    /// The peer closed the connection, or the connection failed.
    End,
}

fn receive(socket: &TcpStream, into: &mut [u8]) -> Received {
    match rustix::net::recv(socket, into, RecvFlags::empty()) {
        Ok((0, _)) => Received::End,
        Ok((count, _)) => Received::Bytes(count),
        Err(Errno::AGAIN | Errno::INTR) => Received::Nothing,
        Err(_) => Received::End,
    }
}

/// Returns the number of bytes that the socket accepted, or `None` if the connection failed.
fn send(socket: &TcpStream, bytes: &[u8]) -> Option<usize> {
    match rustix::net::send(socket, bytes, SendFlags::NOSIGNAL) {
        Ok(count) => Some(count),
        Err(Errno::AGAIN | Errno::INTR) => Some(0),
        Err(_) => None,
    }
}

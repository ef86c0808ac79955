//! Transport over the kernel's TCP stack, using non-blocking sockets and epoll on a single thread.

mod socket;

#[cfg(test)]
mod tests;

use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use probe::system::{queue_depth::QueueDepth, raise_file_limit, timespec};
use rustix::event::epoll::{self, CreateFlags, EventFlags};
use rustix::io::Errno;
use rustix::thread::set_current_timer_slack;

use crate::backend::engine::LocalEndpoints;
use crate::cli::load::BackendArgs;
use crate::cli::ranges::AddressRange;
use crate::load::transport::{Events, Failure, Index, Notice, Stream, Transport};
use socket::Socket;

/// Maximum number of events per `epoll_wait` call.
const MAX_EVENTS: usize = 1024;
/// Size of the read buffer in bytes.
const READ_BUFFER_BYTES: usize = 128 << 10;
/// Maximum number of bytes to read from one socket before serving the next.
const READ_BUDGET_BYTES: usize = 1 << 20;
/// Maximum expected sleep overrun. The loop spins for this final part of each wait.
const OVERSLEEP_NS: u64 = 60_000;
/// Number of file descriptors reserved in addition to those for connections.
const SPARE_FILES: u64 = 64;
/// Maximum number of local endpoints to try per connection, since other sockets may be using some.
const MAX_ENDPOINT_ATTEMPTS: u32 = 70_000;

/// A transport that uses kernel sockets.
pub struct Kernel {
    target: SocketAddr,
    endpoints: Option<LocalEndpoints>,
    epoll: OwnedFd,
    queue_depth: QueueDepth,
    start: Instant,
    idle_ns: u64,
    sockets: Vec<Option<Socket>>,
    /// Pending notices for connections that were found to be closed outside of a poll.
    ended: Vec<Notice>,
    buffer: Vec<u8>,
}

impl Kernel {
    /// Creates one thread's transport. `connections` is the number of concurrent connections of all threads.
    ///
    /// # Errors
    /// Fails if the open file limit is too low or a bind address does not belong to this host.
    pub fn start(
        args: &BackendArgs,
        target: SocketAddr,
        connections: u32,
    ) -> anyhow::Result<Kernel> {
        let needed = u64::from(connections) + SPARE_FILES;
        if let Err((limit, error)) = raise_file_limit(needed) {
            bail!(
                "cannot raise the open file limit from {limit} to {needed}: {error}; try `ulimit -n` as root, and \
                 increase `sysctl fs.nr_open` if it is too low"
            );
        }

        let endpoints = match args.bind {
            Some(range) => {
                check_addresses(range, target)?;
                let endpoints = LocalEndpoints::new(range, args.ports);
                ensure!(
                    connections <= endpoints.total(),
                    "cannot open {connections} connections: only {} local endpoints are available ({endpoints}); widen \
                     --bind or --ports",
                    endpoints.total()
                );
                // The threads would otherwise compete for the same endpoints.
                Some(if args.threads > 1 {
                    endpoints.starting_at(fastrand::u32(..))
                } else {
                    endpoints
                })
            }
            None => None,
        };

        // With the default timer slack, a sleep may overrun by 50 us. A failure here is harmless.
        let _ = set_current_timer_slack(NonZeroU64::new(1));

        Ok(Kernel {
            target,
            endpoints,
            epoll: epoll::create(CreateFlags::CLOEXEC)
                .context("cannot create an epoll instance")?,
            queue_depth: QueueDepth::open().context("cannot open a sock_diag(7) netlink socket")?,
            start: Instant::now(),
            idle_ns: 0,
            sockets: Vec::new(),
            ended: Vec::new(),
            buffer: vec![0; READ_BUFFER_BYTES],
        })
    }

    fn connect(&mut self) -> Result<Socket, Errno> {
        let Some(endpoints) = &mut self.endpoints else {
            return Socket::connect(self.target, None);
        };
        for _ in 0..MAX_ENDPOINT_ATTEMPTS.min(endpoints.total()) {
            let (number, endpoint) = endpoints.allocate().ok_or(Errno::ADDRNOTAVAIL)?;
            match Socket::connect(self.target, Some((number, endpoint))) {
                // The endpoint is in TIME-WAIT or in use by another socket.
                Err(Errno::ADDRNOTAVAIL | Errno::ADDRINUSE) => endpoints.release(number),
                Err(errno) => {
                    endpoints.release(number);
                    return Err(errno);
                }
                connected => return connected,
            }
        }
        Err(Errno::ADDRNOTAVAIL)
    }

    /// Removes a socket and releases its local endpoint. Dropping the returned socket closes it.
    fn close(&mut self, index: Index) -> Option<Socket> {
        let socket = self.sockets.get_mut(index as usize)?.take()?;
        if let (Some(endpoints), Some(number)) = (&mut self.endpoints, socket.endpoint) {
            endpoints.release(number);
        }
        Some(socket)
    }

    fn fail(&mut self, index: Index, errno: Errno) {
        if self.close(index).is_some() {
            let failure = Some(failure(errno));
            self.ended.push(Notice { index, events: Events::CLOSED, failure });
        }
    }

    /// Translates a connection's epoll event into a notice.
    fn handle_event(&mut self, index: Index, flags: EventFlags) -> Option<Notice> {
        let socket = self.sockets.get_mut(index as usize)?.as_mut()?;
        if flags.contains(EventFlags::ERR)
            && let Some(errno) = socket.error()
        {
            return Some(self.close_with_error(index, errno));
        }

        // A non-blocking connect signals its completion by making the socket writable.
        let mut notice = Notice { index, events: Events::empty(), failure: None };
        if flags.contains(EventFlags::OUT) {
            let event = if socket.is_open { Events::WRITABLE } else { Events::OPENED };
            notice.events |= event;
            socket.is_open = true;
            socket.write_blocked = false;
        }

        let is_closed = flags.intersects(EventFlags::RDHUP.union(EventFlags::HUP));
        if is_closed && socket.is_shut_down {
            self.close(index);
            notice.events |= Events::CLOSED;
            return Some(notice);
        }

        if flags.contains(EventFlags::IN) && !socket.peer_closed {
            notice.events |= Events::READABLE;
        }
        if is_closed && !socket.peer_closed {
            socket.peer_closed = true;
            notice.events |= Events::PEER_CLOSED;
        }

        if let Err(errno) = socket.watch(&self.epoll, index) {
            return Some(self.close_with_error(index, errno));
        }
        (!notice.events.is_empty()).then_some(notice)
    }

    fn close_with_error(&mut self, index: Index, errno: Errno) -> Notice {
        self.close(index);
        Notice { index, events: Events::CLOSED, failure: Some(failure(errno)) }
    }
}

impl Transport for Kernel {
    type Stream<'a> = KernelStream<'a>;

    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn idle_ns(&self) -> u64 {
        self.idle_ns
    }

    fn open(&mut self, index: Index) -> Result<(), Failure> {
        let slot = index as usize;
        if slot >= self.sockets.len() {
            self.sockets.resize_with(slot + 1, || None);
        }
        self.ended.retain(|notice| notice.index != index);
        let mut socket = self.connect().map_err(failure)?;
        let watched = socket.watch(&self.epoll, index);
        self.sockets[slot] = Some(socket);
        if let Err(errno) = watched {
            self.close(index);
            return Err(failure(errno));
        }
        Ok(())
    }

    fn stream(&mut self, index: Index) -> Option<KernelStream<'_>> {
        self.sockets.get(index as usize)?.as_ref()?;
        Some(KernelStream { kernel: self, index })
    }

    fn poll(&mut self, until_ns: u64, notices: &mut Vec<Notice>) -> anyhow::Result<()> {
        loop {
            let before_ns = self.now_ns();
            let left_ns = until_ns.saturating_sub(before_ns);
            let asleep_ns = if self.ended.is_empty() { left_ns } else { 0 };
            let timeout = timespec(Duration::from_nanos(asleep_ns.saturating_sub(OVERSLEEP_NS)));
            let mut buffer = [MaybeUninit::uninit(); MAX_EVENTS];
            let events = match epoll::wait(&self.epoll, &mut buffer, Some(&timeout)) {
                Ok((events, _)) => events,
                Err(Errno::INTR) => return Ok(()),
                Err(errno) => bail!("epoll_wait failed: {}", io::Error::from(errno)),
            };
            self.idle_ns += self.now_ns() - before_ns;

            notices.append(&mut self.ended);
            for event in events {
                let (data, flags) = (event.data, event.flags);
                let index = Index::try_from(data.u64()).expect("epoll data is a connection index");
                notices.extend(self.handle_event(index, flags));
            }
            if !notices.is_empty() || left_ns == 0 {
                return Ok(());
            }
        }
    }

    fn name(&self) -> &str {
        "kernel"
    }

    fn local_endpoints(&self) -> String {
        match &self.endpoints {
            Some(endpoints) => endpoints.to_string(),
            None => {
                "address chosen by the kernel, ports from ip_local_port_range; use --bind to add source addresses"
                    .to_owned()
            }
        }
    }
}

/// A handle to a connection of the [`Kernel`] transport.
pub struct KernelStream<'a> {
    kernel: &'a mut Kernel,
    index: Index,
}

impl KernelStream<'_> {
    fn socket(&self) -> Option<&Socket> {
        self.kernel.sockets.get(self.index as usize)?.as_ref()
    }

    fn socket_mut(&mut self) -> Option<&mut Socket> {
        self.kernel.sockets.get_mut(self.index as usize)?.as_mut()
    }
}

impl Stream for KernelStream<'_> {
    fn read(&mut self, mut sink: impl FnMut(&[u8])) -> usize {
        let mut total = 0;
        while total < READ_BUDGET_BYTES {
            let index = self.index as usize;
            let Some(socket) = self.kernel.sockets.get(index).and_then(Option::as_ref) else {
                break;
            };
            match rustix::io::read(&socket.fd, &mut self.kernel.buffer[..]) {
                Ok(len) => {
                    sink(&self.kernel.buffer[..len]);
                    total += len;
                    // A short read means that the receive buffer is empty.
                    if len < READ_BUFFER_BYTES {
                        break;
                    }
                }
                Err(Errno::AGAIN | Errno::INTR) => break,
                Err(errno) => {
                    self.kernel.fail(self.index, errno);
                    break;
                }
            }
        }
        total
    }

    fn write(&mut self, bytes: &[u8]) -> usize {
        let Some(socket) = self.socket() else { return 0 };
        let written = match socket.send(bytes) {
            Ok(written) => written,
            Err(Errno::AGAIN | Errno::INTR) => 0,
            Err(errno) => {
                self.kernel.fail(self.index, errno);
                return 0;
            }
        };
        if written < bytes.len() {
            let index = self.index;
            if let Some(socket) = self.kernel.sockets[index as usize].as_mut() {
                socket.write_blocked = true;
                if let Err(errno) = socket.watch(&self.kernel.epoll, index) {
                    self.kernel.fail(index, errno);
                }
            }
        }
        written
    }

    /// Writes the pattern in large chunks. Each write is sent immediately, so small ones would never fill a GSO
    /// segment.
    fn write_pattern(&mut self, offset: u64, len: u64) -> u64 {
        let mut buffer = std::mem::take(&mut self.kernel.buffer);
        let written = self.write_pattern_through(&mut buffer, offset, len);
        self.kernel.buffer = buffer;
        written
    }

    fn unacknowledged(&self) -> u64 {
        let depth = self.socket().and_then(|socket| {
            let (local, remote) = (socket.local()?, self.kernel.target);
            self.kernel.queue_depth.unacknowledged(local, remote).ok()
        });
        depth.unwrap_or(u64::MAX)
    }

    fn shut_down(&mut self) {
        let Some(socket) = self.socket_mut() else { return };
        socket.shut_down();
        if socket.peer_closed {
            let (index, events) = (self.index, Events::CLOSED);
            self.kernel.close(index);
            self.kernel.ended.push(Notice { index, events, failure: None });
        }
    }

    fn abort(&mut self) {
        if let Some(socket) = self.kernel.close(self.index) {
            socket.reset();
        }
    }
}

fn failure(errno: Errno) -> Failure {
    match errno {
        Errno::CONNRESET | Errno::PIPE => Failure::Reset,
        Errno::CONNREFUSED => Failure::Refused,
        Errno::TIMEDOUT => Failure::TimedOut,
        Errno::HOSTUNREACH | Errno::NETUNREACH => Failure::Unreachable,
        Errno::ADDRNOTAVAIL => Failure::NoPorts,
        Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM => Failure::NoCapacity,
        other => Failure::System(other.raw_os_error()),
    }
}

/// Checks that every address in `range` can be used as a source address.
fn check_addresses(range: AddressRange, target: SocketAddr) -> anyhow::Result<()> {
    ensure!(
        target.is_ipv4() == range.first.is_ipv4(),
        "--bind {range} and target {target} have different IP versions"
    );
    let count = u32::try_from(range.count()).unwrap_or(u32::MAX);
    for address in (0..count).map(|index| range.at(index)) {
        check_address(address).with_context(|| {
            format!(
                "cannot bind to {address} (from --bind {range}); check that it is an address of this host"
            )
        })?;
    }
    Ok(())
}

fn check_address(address: IpAddr) -> io::Result<()> {
    std::net::UdpSocket::bind(SocketAddr::new(address, 0)).map(|_| ())
}

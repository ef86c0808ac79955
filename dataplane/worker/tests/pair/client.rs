//! Test clients that verify the data they receive. They use smoltcp, a TCP stack that is independent of the engine.

use std::collections::VecDeque;
use std::sync::LazyLock;

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::time::Instant;
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpAddress, IpCidr};

use crate::network::Random;

/// The workload of a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Sends this many bytes, and expects them to be echoed and followed by a FIN.
    Echo(u64),
    /// Like `Echo`, but sends small requests and waits for each response before sending the next.
    PingPong(u64),
    /// Requests this many bytes of the test pattern.
    Download(u64),
    /// Sends this many bytes and expects no response.
    Upload(u64),
    /// Like `Echo`, but pauses after the first half until [`Client::wake`] is called.
    Idle(u64),
    /// Connects to a relay that has no working backend, and expects a reset.
    Refused,
}

impl Workload {
    fn port(self) -> u16 {
        match self {
            Workload::Echo(_) | Workload::PingPong(_) | Workload::Idle(_) => 7,
            Workload::Upload(_) => 9,
            Workload::Download(_) => 20,
            Workload::Refused => 443,
        }
    }

    /// Returns the total number of bytes to transfer.
    fn total(self) -> u64 {
        match self {
            Workload::Echo(total)
            | Workload::PingPong(total)
            | Workload::Download(total)
            | Workload::Upload(total)
            | Workload::Idle(total) => total,
            Workload::Refused => 0,
        }
    }
}

/// Size of one [`Workload::PingPong`] request in bytes.
const REQUEST_BYTES: u64 = 64;
const BUFFER_BYTES: usize = 32 * 1024;

#[derive(Debug)]
struct Job {
    workload: Workload,
    handle: SocketHandle,
    sent: u64,
    received: u64,
    closed: bool,
    done: bool,
    asleep: bool,
}

pub struct Client {
    device: Queues,
    interface: Interface,
    sockets: SocketSet<'static>,
    jobs: Vec<Job>,
    /// Listening sockets with their ports. Each accepts one connection at a time and closes it when the peer does.
    listeners: Vec<(u16, SocketHandle)>,
}

/// Returns up to `BUFFER_BYTES` of the documented stream pattern. It is computed once, as the tests move gigabytes.
fn pattern(offset: u64, len: usize) -> &'static [u8] {
    const PERIOD: u64 = 1 << 24;
    static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
        (0..PERIOD + BUFFER_BYTES as u64).map(|i| ((i * 2_654_435_761) >> 16) as u8).collect()
    });
    &BYTES[(offset % PERIOD) as usize..][..len]
}

impl Client {
    pub fn new(index: usize, seed: u64) -> Client {
        let last = 10 + u8::try_from(index).unwrap();
        let mac = HardwareAddress::Ethernet(EthernetAddress([2, 0, 0, 0, 9, last]));
        let mut config = Config::new(mac);
        config.random_seed = seed;
        let mut device = Queues::default();
        let mut interface = Interface::new(config, &mut device, Instant::ZERO);
        interface.update_ip_addrs(|addresses| {
            addresses.push(IpCidr::new(IpAddress::v4(10, 77, 0, last), 24)).unwrap();
            let last = u16::from(last);
            addresses.push(IpCidr::new(IpAddress::v6(0xfd77, 0, 0, 0, 0, 0, 0, last), 64)).unwrap();
        });
        Client {
            device,
            interface,
            sockets: SocketSet::new(Vec::new()),
            jobs: Vec::new(),
            listeners: Vec::new(),
        }
    }

    /// Listens only on `port`, or stops listening if it is `None`.
    pub fn serve(&mut self, port: Option<u16>) {
        for (_, handle) in self.listeners.drain(..) {
            self.sockets.remove(handle);
        }
        let buffer = || SocketBuffer::new(vec![0; 1024]);
        let sockets = port.into_iter().flat_map(|port| [port; 4]);
        self.listeners
            .extend(sockets.map(|port| (port, self.sockets.add(Socket::new(buffer(), buffer())))));
    }

    pub fn start(&mut self, workload: Workload, vip: IpAddress, random: &mut Random) {
        let buffer = || SocketBuffer::new(vec![0; BUFFER_BYTES]);
        let mut socket = Socket::new(buffer(), buffer());
        let port = 40_000 + (random.below(1000) * 16) as u16 + self.jobs.len() as u16;
        socket.connect(self.interface.context(), (vip, workload.port()), port).unwrap();
        let handle = self.sockets.add(socket);
        let asleep = matches!(workload, Workload::Idle(_));
        let job =
            Job { workload, handle, sent: 0, received: 0, closed: false, done: false, asleep };
        self.jobs.push(job);
    }

    pub fn deliver(&mut self, frame: Vec<u8>) {
        self.device.received.push_back(frame);
    }

    /// Processes timers and received frames, and returns the frames that the client sends.
    pub fn poll(&mut self, now_us: u64) -> VecDeque<Vec<u8>> {
        let now = Instant::from_micros(now_us as i64);
        loop {
            self.interface.poll(now, &mut self.device, &mut self.sockets);
            let mut moved = false;
            for &(port, handle) in &self.listeners {
                let socket = self.sockets.get_mut::<Socket<'_>>(handle);
                match socket.state() {
                    State::Closed => socket.listen(port).unwrap(),
                    State::CloseWait => socket.close(),
                    _ => {}
                }
            }
            for job in &mut self.jobs {
                moved |= job.run(self.sockets.get_mut(job.handle));
            }
            if !moved {
                break;
            }
        }
        std::mem::take(&mut self.device.sent)
    }

    pub fn next_deadline_us(&mut self, now_us: u64) -> Option<u64> {
        let now = Instant::from_micros(now_us as i64);
        let at = self.interface.poll_at(now, &self.sockets)?;
        Some(u64::try_from(at.total_micros()).unwrap_or(0).max(now_us))
    }

    /// Returns the local port and the service port of each connection.
    pub fn ports(&self) -> Vec<(u16, u16)> {
        let local = |job: &Job| self.sockets.get::<Socket<'_>>(job.handle).local_endpoint();
        let ports =
            self.jobs.iter().filter_map(|job| Some((local(job)?.port, job.workload.port())));
        ports.collect()
    }

    /// Returns each connection's progress in bytes: acknowledged bytes for an upload, and received bytes otherwise.
    pub fn progress(&self) -> Vec<u64> {
        let progress_of = |job: &Job| match job.workload {
            Workload::Upload(_) => {
                let socket = self.sockets.get::<Socket<'_>>(job.handle);
                job.sent - socket.send_queue() as u64
            }
            _ => job.received,
        };
        self.jobs.iter().map(progress_of).collect()
    }

    /// Resumes the idle connections.
    pub fn wake(&mut self) {
        self.jobs.iter_mut().for_each(|job| job.asleep = false);
    }

    pub fn is_done(&self) -> bool {
        self.jobs.iter().all(|job| job.done)
    }

    /// Describes the state of each connection, for failure messages.
    pub fn describe(&self) -> String {
        let state = |job: &Job| self.sockets.get::<Socket<'_>>(job.handle).state();
        self.jobs.iter().map(|job| format!("{job:?} {}\n", state(job))).collect()
    }
}

impl Job {
    /// Sends and receives data. Returns whether any progress was made.
    fn run(&mut self, socket: &mut Socket<'_>) -> bool {
        if self.done {
            return false;
        }
        if self.workload == Workload::Refused {
            self.done = socket.state() == State::Closed;
            return false;
        }
        let moved = self.send(socket) | self.receive(socket);
        match self.workload {
            Workload::Echo(total)
            | Workload::PingPong(total)
            | Workload::Idle(total)
            | Workload::Download(total) => {
                let ended = !socket.may_recv() && socket.state() != State::SynSent;
                if self.received == total && ended {
                    self.done = true;
                    socket.close();
                    return true;
                }
            }
            // An upload is complete when all data and the FIN have been acknowledged.
            Workload::Upload(_) => {
                self.done = matches!(socket.state(), State::FinWait2 | State::TimeWait);
            }
            Workload::Refused => {}
        }
        assert!(self.done || socket.state() != State::Closed, "the connection was reset: {self:?}");
        moved
    }

    fn send(&mut self, socket: &mut Socket<'_>) -> bool {
        let before = self.sent;
        let total = match self.workload {
            Workload::Echo(total) | Workload::Upload(total) => total,
            Workload::PingPong(_) if self.received < self.sent => return false,
            Workload::PingPong(total) => total.min(self.sent + REQUEST_BYTES),
            Workload::Idle(total) if self.asleep => total / 2,
            Workload::Idle(total) => total,
            Workload::Download(total) => {
                if self.sent == 0 && socket.can_send() {
                    let line = format!("{total}\n");
                    assert_eq!(socket.send_slice(line.as_bytes()), Ok(line.len()));
                    self.sent = line.len() as u64;
                }
                return self.sent != before;
            }
            Workload::Refused => return false,
        };
        while self.sent < total && socket.can_send() {
            let len = (total - self.sent).min(1000) as usize;
            self.sent += socket.send_slice(pattern(self.sent, len)).unwrap() as u64;
        }
        if self.sent == self.workload.total() && !self.asleep && !self.closed && socket.may_send() {
            self.closed = true;
            socket.close();
        }
        self.sent != before
    }

    fn receive(&mut self, socket: &mut Socket<'_>) -> bool {
        let before = self.received;
        while socket.can_recv() {
            let bytes = socket.recv(|bytes| (bytes.len(), &*bytes)).unwrap();
            assert_eq!(bytes, pattern(self.received, bytes.len()), "{self:?}");
            self.received += bytes.len() as u64;
        }
        self.received != before
    }
}

#[derive(Default)]
struct Queues {
    received: VecDeque<Vec<u8>>,
    sent: VecDeque<Vec<u8>>,
}

struct Received(Vec<u8>);
struct Sent<'a>(&'a mut VecDeque<Vec<u8>>);

impl Device for Queues {
    type RxToken<'a> = Received;
    type TxToken<'a> = Sent<'a>;

    fn receive(&mut self, _now: Instant) -> Option<(Received, Sent<'_>)> {
        let frame = self.received.pop_front()?;
        Some((Received(frame), Sent(&mut self.sent)))
    }

    fn transmit(&mut self, _now: Instant) -> Option<Sent<'_>> {
        Some(Sent(&mut self.sent))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = 1514;
        capabilities
    }
}

impl RxToken for Received {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(&self.0)
    }
}

impl TxToken for Sent<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut frame = vec![0; len];
        let result = f(&mut frame);
        self.0.push_back(frame);
        result
    }
}

//! Servers behind relays, with smoltcp's TCP.

use std::collections::VecDeque;
use std::net::IpAddr;

use smoltcp::iface::{Interface, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{Socket, State};

use super::corrections::{Corrections, is_duplicate_syn};
use super::exchange::{BACKEND_PORT, Exchange, HEADER_LEN};
use super::loopback::Loopback;
use super::session::{Request, RequestKind};
use super::stack::{Queues, instant, interface, set_clock};
use super::work::{Phase, Pipe};
use super::{Address, Settings};
use crate::plan::{BackendCrash, BackendPlan, MAX_BACKENDS, Symptom, Version, is_node};
use crate::time::US;

/// Connections that may come at one moment.
const BACKLOG: usize = 4;
/// Turns of a poll: what a program writes may let it read.
const MAX_ITERATIONS: usize = 64;
/// Bytes that are written at once.
const WRITE_SIZE: u64 = 4096;
/// A longer line is no PROXY header.
const MAX_PROXY_HEADER: usize = 107;

/// A server's machine.
pub struct Backend {
    plan: BackendPlan,
    settings: Settings,
    device: Queues,
    corrections: Corrections,
    loopback: Option<Loopback>,
    interface: Interface,
    sockets: SocketSet<'static>,
    listening: Vec<SocketHandle>,
    /// Connections of nodes that want to know whether there is a server.
    checks: Vec<SocketHandle>,
    /// Each connection that ever was, and its socket if it is there.
    served: Vec<(BackendConnection, Option<SocketHandle>)>,
    /// Nobody listens.
    refuses: bool,
    /// Programs stand still.
    stalls: bool,
    /// Differs between the backends of a pool.
    index: usize,
    /// Bytes that programs write before they hang.
    budget: u64,
    /// When the hanging programs die.
    crash_at_ns: Option<u64>,
    crashed: Option<BackendCrash>,
}

/// A connection, as the program at the server's end sees it.
#[derive(Clone, Debug, Default)]
pub struct BackendConnection {
    /// The client's talk, once it is known.
    pub exchange: Option<Exchange>,
    /// Whether the client has sent everything and closed.
    pub fully_received: bool,
    /// How it was cut off, if it was.
    pub lost: Option<&'static str>,
    /// What is wrong with it.
    pub error: Option<String>,
    /// Whose connection it is, as a PROXY header has it.
    client: Option<IpAddr>,
    head: Vec<u8>,
    /// Bytes of the client.
    pub received: u64,
    sent: u64,
    /// Whether the whole response is written, and the FIN behind it.
    pub closed: bool,
    read_at_ns: u64,
    /// The HTTP requests that have come.
    pub requests: Vec<Request>,
    /// The range that each of them asks for.
    pub ranges: Vec<Option<super::session::Range>>,
    /// How many of them have an answer that was begun.
    pub responded: usize,
    /// The rest of the current answer.
    unsent: VecDeque<u8>,
    /// Its program is dead.
    orphaned: bool,
}

impl Backend {
    /// A machine on the LAN.
    #[must_use]
    pub fn new(index: usize, seed: u64, plan: BackendPlan) -> Backend {
        let version = plan.version;
        let address = Address::of_backend(index, version);
        let settings =
            Settings { address, version, vip: version.vip(), mtu: 1500, ecn: false, seed };
        let mut device = Queues::new(settings.mtu);
        let interface = interface(&settings, &mut device);
        let mut backend = Backend {
            plan,
            settings,
            device,
            corrections: Corrections::default(),
            loopback: plan.direct.then(Loopback::default),
            interface,
            sockets: SocketSet::new(Vec::new()),
            listening: Vec::new(),
            checks: Vec::new(),
            served: Vec::new(),
            refuses: false,
            stalls: false,
            index: index % MAX_BACKENDS,
            budget: plan.crash.map_or(u64::MAX, |crash| crash.after_bytes),
            crash_at_ns: None,
            crashed: None,
        };
        backend.listen();
        backend
    }

    /// Has as many sockets wait for clients as there should be.
    fn listen(&mut self) {
        let free = self.listening.iter().filter(|handle| self.state(**handle) == State::Listen);
        for _ in free.count()..if self.refuses { 0 } else { BACKLOG } {
            let mut socket = self.plan.options.socket();
            socket.listen(BACKEND_PORT).expect("a new socket can listen");
            self.listening.push(self.sockets.add(socket));
        }
    }

    fn state(&self, handle: SocketHandle) -> State {
        self.sockets.get::<Socket<'static>>(handle).state()
    }

    /// The machine loses all that it knows.
    pub fn restart(&mut self) {
        self.listening.clear();
        self.checks.clear();
        self.sockets = SocketSet::new(Vec::new());
        self.device = Queues::new(self.settings.mtu);
        self.corrections = Corrections::default();
        self.interface = interface(&self.settings, &mut self.device);
        for (served, handle) in &mut self.served {
            if handle.take().is_some() && !served.fully_received {
                served.lost = Some("forgotten");
            }
        }
        self.listen();
    }

    /// Kills the programs, if their time has come.
    pub fn crash_if_due(&mut self, now_ns: u64) -> Option<BackendCrash> {
        self.crash_at_ns.take_if(|at_ns| *at_ns <= now_ns)?;
        (self.crashed, self.budget) = (self.plan.crash, u64::MAX);
        for (served, handle) in &mut self.served {
            let Some(handle) = *handle else { continue };
            let socket = self.sockets.get_mut::<Socket<'static>>(handle);
            served.orphaned = true;
            if self.crashed?.symptom == Symptom::Fin { socket.close() } else { socket.abort() }
        }
        self.crashed
    }

    /// Its planned death, once that has happened.
    #[must_use]
    pub fn crashed(&self) -> Option<BackendCrash> {
        self.crashed
    }

    /// From now on connections are refused, or not.
    pub fn refuse(&mut self, refuses: bool) {
        self.refuses = refuses;
        if refuses {
            // Handshakes under way may still complete.
            let sockets = &mut self.sockets;
            self.listening.retain(|handle| {
                let is_listening = sockets.get::<Socket<'static>>(*handle).state() == State::Listen;
                if is_listening {
                    sockets.remove(*handle);
                }
                !is_listening
            });
        }
        self.listen();
    }

    /// From now on programs stand still, or not.
    pub fn stall(&mut self, stalls: bool) {
        self.stalls = stalls;
    }

    /// Lets time and a frame work, and returns what the machine sends.
    pub fn poll(&mut self, now_ns: u64, mut frame: Option<Vec<u8>>) -> Vec<Vec<u8>> {
        let now = set_clock(now_ns);
        if let (Some(loopback), Some(frame)) = (&mut self.loopback, &mut frame) {
            loopback.receive(frame, self.settings.address.ip);
        }
        if let Some(mut frame) = frame.filter(|frame| !is_duplicate_syn(frame, &self.sockets)) {
            self.corrections.receive(&mut frame);
            self.device.received.push_back(frame);
        }
        for _ in 0..MAX_ITERATIONS {
            self.interface.poll(now, &mut self.device, &mut self.sockets);
            self.accept();
            let mut progressed = false;
            for (served, handle) in &mut self.served {
                let Some(at) = *handle else { continue };
                let socket = self.sockets.get_mut::<Socket<'static>>(at);
                if served.orphaned && socket.can_recv() && socket.is_open() {
                    // The socket stays until it has sent the RST.
                    socket.abort();
                    continue;
                }
                if !self.stalls && !served.orphaned {
                    let (plan, budget) = (&self.plan, &mut self.budget);
                    progressed |= if plan.http {
                        served.run_http(now_ns, plan, self.index, budget, socket)
                    } else {
                        served.run(now_ns, plan, budget, socket)
                    };
                }
                if socket.state() == State::Closed && !self.stalls {
                    self.sockets.remove(at);
                    *handle = None;
                }
            }
            if !progressed {
                break;
            }
        }
        self.interface.poll(now, &mut self.device, &mut self.sockets);
        if let (0, Some(crash)) = (self.budget, self.plan.crash) {
            self.crash_at_ns.get_or_insert(now_ns + crash.delay_ns);
        }
        let mut sent = std::mem::take(&mut self.device.sent);
        for frame in &mut sent {
            self.corrections.send(frame);
            self.loopback.iter().for_each(|loopback| loopback.send(frame));
        }
        self.corrections.add_requests(self.settings.address, &self.sockets, &mut sent);
        sent
    }

    fn accept(&mut self) {
        let sockets = &self.sockets;
        let is_open = |handle: &mut SocketHandle| {
            let state = sockets.get::<Socket<'static>>(*handle).state();
            !matches!(state, State::Listen | State::SynReceived)
        };
        let opened: Vec<_> = self.listening.extract_if(.., is_open).collect();

        for handle in opened {
            let remote = self.sockets.get::<Socket<'static>>(handle).remote_endpoint();
            if remote.is_some_and(|remote| is_node(remote.addr.into())) {
                self.checks.push(handle);
            } else {
                self.served.push((BackendConnection::default(), Some(handle)));
            }
        }
        self.end_checks();
        self.listen();
    }

    /// Closes the connections whose node has, and forgets those that are over.
    fn end_checks(&mut self) {
        let sockets = &mut self.sockets;
        self.checks.retain(|handle| {
            let socket = sockets.get_mut::<Socket<'static>>(*handle);
            if socket.state() == State::CloseWait {
                socket.close();
            }
            let is_open = socket.state() != State::Closed;
            if !is_open {
                sockets.remove(*handle);
            }
            is_open
        });
    }

    /// When it wants to be polled at the latest.
    pub fn next_ns(&mut self, now_ns: u64) -> Option<u64> {
        let at = self.interface.poll_at(instant(now_ns), &self.sockets);
        let stack = at.and_then(|at| u64::try_from(at.total_micros()).ok()).map(|us| us * US);
        let open = self.served.iter().filter(|(_, handle)| handle.is_some());
        let reads = open.map(|(served, _)| served.read_at_ns).filter(|at_ns| *at_ns > now_ns);
        stack.into_iter().chain(reads).chain(self.crash_at_ns).min()
    }

    /// All connections that there were.
    pub fn served(&self) -> impl Iterator<Item = &BackendConnection> {
        self.served.iter().map(|(served, _)| served)
    }
}

impl BackendConnection {
    /// Goes on as far as it can; says whether anything moved.
    fn run(
        &mut self,
        now_ns: u64,
        plan: &BackendPlan,
        budget: &mut u64,
        pipe: &mut Socket<'static>,
    ) -> bool {
        let before = (self.head.len(), self.received, self.sent, self.closed, self.fully_received);
        // What came before a RST can still be read.
        if now_ns >= self.read_at_ns || pipe.phase() == Phase::Closed {
            self.read(now_ns, plan, pipe);
        }
        if let Some(exchange) = self.exchange {
            let all_received = self.received == exchange.upload_len();
            if all_received || !plan.reads_first {
                self.write(&exchange, plan, budget, pipe);
            }
            if self.sent == exchange.down
                && (self.fully_received || plan.closes_first)
                && !self.closed
            {
                self.closed = true;
                pipe.close();
            }
        }
        // After a complete exchange a RST is harmless: any late segment draws one.
        let is_complete = self.closed
            && self.exchange.is_some_and(|exchange| self.received == exchange.upload_len());
        self.fully_received |= is_complete && pipe.phase() == Phase::Aborted;
        if pipe.phase() == Phase::Aborted && !(self.fully_received && self.closed) {
            self.lost = self.lost.or(Some("reset"));
        }
        before != (self.head.len(), self.received, self.sent, self.closed, self.fully_received)
    }

    /// The same for an HTTP server.
    fn run_http(
        &mut self,
        now_ns: u64,
        plan: &BackendPlan,
        backend: usize,
        budget: &mut u64,
        pipe: &mut Socket<'static>,
    ) -> bool {
        let before = (self.received, self.sent, self.closed);
        if now_ns >= self.read_at_ns {
            self.read(now_ns, plan, pipe);
        }
        while !self.closed {
            let (bytes, _) = self.unsent.as_slices();
            let written = Pipe::send(pipe, &bytes[..bytes.len().min(*budget as usize)]);
            self.unsent.drain(..written);
            self.sent += written as u64;
            *budget -= written as u64;
            if !self.unsent.is_empty() {
                break;
            }
            let (responded, open) = self.requests.split_at(self.responded);
            let is_last = |last: &Request| {
                plan.closes_first || matches!(last.kind, RequestKind::Last | RequestKind::Unsized)
            };
            if responded.last().is_some_and(is_last) || open.is_empty() && self.fully_received {
                self.closed = true;
                pipe.close();
            }
            let Some(request) = open.first().filter(|_| !self.closed) else { break };
            self.unsent =
                request.response(self.ranges[self.responded], backend, plan.differs).into();
            self.responded += 1;
        }
        before != (self.received, self.sent, self.closed)
    }

    fn read(&mut self, now_ns: u64, plan: &BackendPlan, pipe: &mut Socket<'static>) {
        let before = self.received;
        pipe.receive(&mut |bytes| {
            if self.error.is_none() {
                self.error = self.consume(plan, bytes).err();
            }
        });
        if self.received > before {
            self.read_at_ns = now_ns + plan.read_pause_ns;
        }
        if pipe.ended() && !self.fully_received {
            self.fully_received = true;
            if !plan.http
                && self.exchange.is_none_or(|exchange| self.received != exchange.upload_len())
            {
                let received = self.received;
                let exchange = self.exchange;
                self.error.get_or_insert(format!("{exchange:?} ended after {received} bytes"));
            }
        }
    }

    /// Takes the PROXY header, the head, and the client's bytes.
    fn consume(&mut self, plan: &BackendPlan, mut bytes: &[u8]) -> Result<(), String> {
        while let (None, Some((first, rest))) = (self.exchange, bytes.split_first()) {
            self.head.push(*first);
            bytes = rest;
            if plan.proxy_header && self.client.is_none() {
                if self.head.ends_with(b"\r\n") {
                    self.client = Some(parse_proxy_header(&self.head)?);
                    self.head.clear();
                } else if self.head.len() > MAX_PROXY_HEADER {
                    return Err(format!(
                        "no PROXY header: {:?}",
                        self.head.escape_ascii().to_string()
                    ));
                }
                continue;
            }
            if plan.http {
                self.head.extend(bytes);
                self.received += 1 + bytes.len() as u64;
                while let Some((request, range)) = Request::pop(&mut self.head)? {
                    self.ranges.push(range);
                    self.requests.push(request);
                }
                break;
            }
            if let Ok(head) = self.head[..].try_into() {
                let exchange = Exchange::from_header(head);
                self.exchange = Some(exchange);
                self.received = HEADER_LEN;
                let clients =
                    [Version::V4, Version::V6].map(|ip| Address::of(exchange.host(), ip).ip);
                if self.client.is_some_and(|named| !clients.contains(&named)) {
                    return Err(format!("{exchange:?} was introduced as of {:?}", self.client));
                }
            }
        }
        let Some(exchange) = self.exchange else { return Ok(()) };
        let from = self.received;
        self.received += bytes.len() as u64;
        if self.received > exchange.upload_len() {
            return Err(format!("{} bytes came of {exchange:?}", self.received));
        }
        match (from..).zip(bytes).find(|(at, byte)| **byte != exchange.client_byte(*at)) {
            Some((at, byte)) => Err(format!("byte {at} of {exchange:?} is {byte:#04x}")),
            None => Ok(()),
        }
    }

    fn write(
        &mut self,
        exchange: &Exchange,
        plan: &BackendPlan,
        budget: &mut u64,
        pipe: &mut Socket<'static>,
    ) {
        while self.sent < exchange.down && !self.closed {
            let end = exchange.down.min(self.sent + WRITE_SIZE.min(*budget));
            let reply = (self.sent..end).map(|at| exchange.backend_byte(at, plan.differs));
            let written = Pipe::send(pipe, &reply.collect::<Vec<_>>()) as u64;
            self.sent += written;
            *budget -= written;
            if written == 0 {
                return;
            }
        }
    }
}

/// The client's address in a PROXY header of version 1.
fn parse_proxy_header(line: &[u8]) -> Result<IpAddr, String> {
    let text = std::str::from_utf8(line).unwrap_or_default();
    let mut words = text.split_whitespace();
    let has_prefix = words.next() == Some("PROXY") && matches!(words.next(), Some("TCP4" | "TCP6"));
    let client = words.next().and_then(|word| word.parse().ok()).filter(|_| has_prefix);
    client.ok_or_else(|| format!("no PROXY header: {:?}", line.escape_ascii().to_string()))
}

impl std::fmt::Debug for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.served()).finish()
    }
}

//! The backends of relays. They use smoltcp as their TCP stack.

use std::collections::VecDeque;
use std::net::IpAddr;

use smoltcp::iface::{Interface, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{Socket, State};

use super::corrections::{Corrections, is_duplicate_syn};
use super::exchange::{BACKEND_PORT, Exchange, HEADER_LEN};
use super::listen_queue::ListenQueue;
use super::loopback::Loopback;
use super::preamble::{GREETING, HANDSHAKE};
use super::return_route::ReturnRoute;
use super::session::{Request, RequestKind, Store};
use super::stack::{Queues, instant, interface, set_clock};
use super::work::{Phase, Pipe};
use super::{Address, Settings, proxy};
use crate::plan::{BackendCrash, BackendPlan, MAX_BACKENDS, Symptom, is_node};
use crate::time::US;
use random::Random;

/// Number of connections that can be opened simultaneously.
const BACKLOG: usize = 4;
/// Maximum number of iterations per poll. Several are needed because a write can make more data readable.
const MAX_ITERATIONS: usize = 64;
/// Maximum number of bytes per write.
const WRITE_SIZE: u64 = 4096;

/// A backend host.
pub struct Backend {
    plan: BackendPlan,
    settings: Settings,
    device: Queues,
    corrections: Corrections,
    listen_queue: ListenQueue,
    loopback: Option<Loopback>,
    return_route: Option<ReturnRoute>,
    interface: Interface,
    sockets: SocketSet<'static>,
    listening: Vec<SocketHandle>,
    /// Health check connections from the nodes.
    checks: Vec<SocketHandle>,
    /// Every connection accepted so far, with its socket if that still exists.
    served: Vec<(BackendConnection, Option<SocketHandle>)>,
    /// Whether the backend refuses new connections.
    refuses: bool,
    /// Whether the application is stalled.
    stalls: bool,
    /// The index of the backend, unique within its pool.
    index: usize,
    /// Number of bytes that the application can still write before it hangs.
    budget: u64,
    /// The time at which the hung application crashes.
    crash_at_ns: Option<u64>,
    crashed: Option<BackendCrash>,
    pub store: Store,
    random: Random,
}

/// A connection as seen by the backend's application.
#[derive(Clone, Debug, Default)]
pub struct BackendConnection {
    /// The client's exchange, once its header has been received.
    pub exchange: Option<Exchange>,
    /// Whether the client has sent everything and closed.
    pub fully_received: bool,
    /// How the connection was lost, if it was.
    pub lost: Option<&'static str>,
    /// The first error found in the client's data.
    pub error: Option<String>,
    /// The client address from the PROXY header.
    pub client: Option<IpAddr>,
    /// The source address of the connection's packets.
    pub source: Option<IpAddr>,
    /// The TLS records that preceded the exchange.
    pub hello: Vec<u8>,
    pub accepted_ns: u64,
    head: Vec<u8>,
    /// Number of bytes received from the client.
    pub received: u64,
    sent: u64,
    /// Whether the whole response has been written, followed by a FIN.
    pub closed: bool,
    read_at_ns: u64,
    /// The HTTP requests received so far.
    pub requests: Vec<Request>,
    /// The byte range of each request, if it has one.
    pub ranges: Vec<Option<super::session::Range>>,
    /// Number of requests for which a response has been started.
    pub responded: usize,
    /// The unsent part of the current response.
    unsent: VecDeque<u8>,
    /// Whether the application that owned the connection has crashed.
    orphaned: bool,
}

impl Backend {
    /// Creates a backend on the service LAN.
    #[must_use]
    pub fn new(index: usize, seed: u64, plan: BackendPlan) -> Backend {
        let version = plan.version;
        let address = Address::of_backend(index, version);
        let settings =
            Settings { address, version, vip: version.vip(), mtu: plan.mtu, ecn: false, seed };
        let mut device = Queues::new(settings.mtu);
        let interface = interface(&settings, &mut device);
        let mut backend = Backend {
            plan,
            settings,
            device,
            corrections: Corrections::default(),
            listen_queue: ListenQueue::default(),
            loopback: plan.direct.then(Loopback::default),
            return_route: plan.gateway.map(ReturnRoute::new),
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
            store: Store::new(),
            random: Random::new(seed, 0),
        };
        backend.listen();
        backend
    }

    /// Refills the backlog of listening sockets, or empties it while the backend refuses connections.
    fn listen(&mut self) {
        if self.refuses {
            // A handshake that is in progress may still complete. If it is reset, its socket listens again.
            let sockets = &mut self.sockets;
            self.listening.retain(|handle| {
                let is_listening = sockets.get::<Socket<'static>>(*handle).state() == State::Listen;
                if is_listening {
                    sockets.remove(*handle);
                }
                !is_listening
            });
            return;
        }

        let free = self.listening.iter().filter(|handle| self.state(**handle) == State::Listen);
        for _ in free.count()..BACKLOG {
            let mut socket = self.plan.options.socket();
            socket.listen(BACKEND_PORT).expect("a new socket should be able to listen");
            self.listening.push(self.sockets.add(socket));
        }
    }

    fn state(&self, handle: SocketHandle) -> State {
        self.sockets.get::<Socket<'static>>(handle).state()
    }

    /// Reboots the host, which loses all connection state.
    pub fn reboot(&mut self) {
        self.device = Queues::new(self.settings.mtu);
        self.interface = interface(&self.settings, &mut self.device);
        self.restart();
    }

    /// Drops all connections. The host keeps its neighbor cache, without which smoltcp cannot refuse a SYN.
    pub fn restart(&mut self) {
        self.listening.clear();
        self.checks.clear();
        self.sockets = SocketSet::new(Vec::new());
        self.corrections = Corrections::default();
        for (served, handle) in &mut self.served {
            if handle.take().is_some() && !served.fully_received {
                served.lost = Some("lost in a reboot");
            }
        }
        self.listen();
    }

    /// Crashes the application if its planned crash is due. Returns that crash.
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

    /// Returns the planned crash if it has already happened.
    #[must_use]
    pub fn crashed(&self) -> Option<BackendCrash> {
        self.crashed
    }

    /// Sets whether new connections are refused.
    pub fn refuse(&mut self, refuses: bool) {
        self.refuses = refuses;
        self.listen();
    }

    /// Sets whether the application is stalled.
    pub fn stall(&mut self, stalls: bool) {
        self.stalls = stalls;
        self.listen_queue.is_full = stalls && self.plan.has_full_queue_in_stall;
    }

    /// Processes an optional received frame and the timers, and returns the frames to send.
    pub fn poll(&mut self, now_ns: u64, frame: Option<Vec<u8>>) -> Vec<Vec<u8>> {
        let now = set_clock(now_ns);
        // smoltcp ignores flooded frames for other hosts, so the corrections must not see them either.
        let mac = self.settings.address.mac.0;
        let mut frame = frame.filter(|frame| frame.starts_with(&mac) || frame[0] & 1 == 1);
        if let (Some(loopback), Some(frame)) = (&mut self.loopback, &mut frame) {
            loopback.receive(frame, self.settings.address.ip);
        }
        if let (Some(route), Some(frame)) = (&mut self.return_route, &mut frame) {
            route.receive(frame);
        }
        let frame = frame.filter(|frame| self.listen_queue.admits(frame));
        let mut challenge = None;
        match frame {
            Some(syn) if is_duplicate_syn(&syn, &self.sockets) => {
                challenge = self.corrections.challenge(&syn).filter(|_| self.plan.challenges_syns);
            }
            Some(mut frame) => {
                self.corrections.receive(&mut frame);
                self.device.received.push_back(frame);
            }
            None => {}
        }
        for _ in 0..MAX_ITERATIONS {
            self.interface.poll(now, &mut self.device, &mut self.sockets);
            self.accept(now_ns);
            let mut progressed = false;
            for (served, handle) in &mut self.served {
                let Some(at) = *handle else { continue };
                let socket = self.sockets.get_mut::<Socket<'static>>(at);
                if served.orphaned && socket.can_recv() && socket.is_open() {
                    // Keep the socket until it has sent the RST.
                    socket.abort();
                    continue;
                }
                if !self.stalls && !served.orphaned {
                    let (plan, budget) = (&self.plan, &mut self.budget);
                    progressed |= if plan.http {
                        served.run_http(now_ns, plan, self.index, &mut self.store, budget, socket)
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
        sent.retain(|frame| self.listen_queue.emits(frame));
        sent.append(&mut self.listen_queue.replies);
        sent.extend(challenge);
        for frame in &mut sent {
            self.corrections.send(frame);
            self.loopback.iter().for_each(|loopback| loopback.send(frame));
            if let Some(route) = &self.return_route {
                route.send(frame);
            }
        }
        self.corrections.add_requests(self.settings.address, &self.sockets, &mut sent);
        sent
    }

    fn accept(&mut self, now_ns: u64) {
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
                let read_at_ns = now_ns + self.random.below(self.plan.max_lag_ns + 1);
                if self.plan.speaks_first {
                    Pipe::send(self.sockets.get_mut::<Socket<'static>>(handle), GREETING);
                }
                let remote = remote.map(|remote| (remote.addr.into(), remote.port));
                let client = self.return_route.as_ref().and_then(|route| route.client(remote?));
                let source = client.or(remote).map(|(address, _)| address);
                let served = BackendConnection {
                    accepted_ns: now_ns,
                    read_at_ns,
                    source,
                    ..Default::default()
                };
                self.served.push((served, Some(handle)));
            }
        }
        self.end_checks();
        self.listen();
    }

    /// Closes the health check connections that the node has closed, and removes those that have finished.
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

    /// Returns the deadline for the next poll.
    pub fn next_ns(&mut self, now_ns: u64) -> Option<u64> {
        let at = self.interface.poll_at(instant(now_ns), &self.sockets);
        let stack = at.and_then(|at| u64::try_from(at.total_micros()).ok()).map(|us| us * US);
        let open = self.served.iter().filter(|(_, handle)| handle.is_some());
        let reads = open.map(|(served, _)| served.read_at_ns).filter(|at_ns| *at_ns > now_ns);
        stack.into_iter().chain(reads).chain(self.crash_at_ns).min()
    }

    /// Returns the number of accepted connections that still have a socket.
    #[must_use]
    pub fn open_connections(&self) -> usize {
        self.served.iter().filter(|(_, handle)| handle.is_some()).count()
    }

    /// Returns all connections accepted so far.
    pub fn served(&self) -> impl Iterator<Item = &BackendConnection> {
        self.served.iter().map(|(served, _)| served)
    }
}

impl BackendConnection {
    /// Returns whether the backend has received a request on this connection.
    #[must_use]
    pub fn has(&self, request: &Request) -> bool {
        self.exchange == Some(request.exchange) || self.requests.contains(request)
    }

    /// Reads and writes as much as possible. Returns whether there was any progress.
    fn run(
        &mut self,
        now_ns: u64,
        plan: &BackendPlan,
        budget: &mut u64,
        pipe: &mut Socket<'static>,
    ) -> bool {
        let before = (self.head.len(), self.received, self.sent, self.closed, self.fully_received);
        // Data that arrived before a RST is still readable.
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
        // A RST after a complete exchange is harmless, since any late segment triggers one.
        let is_complete = self.closed
            && self.exchange.is_some_and(|exchange| self.received == exchange.upload_len());
        self.fully_received |= is_complete && pipe.phase() == Phase::Aborted;
        if pipe.phase() == Phase::Aborted && !(self.fully_received && self.closed) {
            self.lost = self.lost.or(Some("reset"));
        }
        before != (self.head.len(), self.received, self.sent, self.closed, self.fully_received)
    }

    /// Like `run`, but acts as an HTTP server.
    fn run_http(
        &mut self,
        now_ns: u64,
        plan: &BackendPlan,
        backend: usize,
        store: &mut Store,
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
            self.unsent = if request.uses_store() {
                request.execute(store).into()
            } else {
                request.response(self.ranges[self.responded], backend, plan.differs).into()
            };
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
                if plan.may_idle_out {
                    (self.lost, self.closed) = (Some("closed early"), true);
                    return pipe.close();
                }
                let received = self.received;
                let exchange = self.exchange;
                self.error.get_or_insert(format!(
                    "premature end of stream after {received} bytes of {exchange:?}"
                ));
            }
        }
    }

    /// Parses the PROXY header and the exchange header or HTTP requests, and verifies the client's data.
    fn consume(&mut self, plan: &BackendPlan, mut bytes: &[u8]) -> Result<(), String> {
        while let (None, Some((first, rest))) = (self.exchange, bytes.split_first()) {
            self.head.push(*first);
            bytes = rest;
            if plan.proxy_header && self.client.is_none() {
                self.client = proxy::parse(&self.head)?;
                if self.client.is_some() {
                    self.head.clear();
                }
                continue;
            }
            if let [HANDSHAKE, _, _, high, low, body @ ..] = &self.head[..] {
                if body.len() == usize::from(u16::from_be_bytes([*high, *low])) {
                    self.hello.append(&mut self.head);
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
                if exchange.number > u16::MAX.into() {
                    return Err(format!("invalid exchange header: \"{}\"", head.escape_ascii()));
                }
                self.exchange = Some(exchange);
                self.received = HEADER_LEN;
            }
        }
        let Some(exchange) = self.exchange else { return Ok(()) };
        let from = self.received;
        self.received += bytes.len() as u64;
        if self.received > exchange.upload_len() {
            return Err(format!(
                "received too much data ({} bytes) for {exchange:?}",
                self.received
            ));
        }
        match (from..).zip(bytes).find(|(at, byte)| **byte != exchange.client_byte(*at)) {
            Some((at, byte)) => {
                Err(format!("byte {at} of {exchange:?} has the wrong value {byte:#04x}"))
            }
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

impl std::fmt::Debug for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.served()).finish()
    }
}

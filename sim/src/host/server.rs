//! Servers behind relays, with smoltcp's TCP.

use std::collections::VecDeque;
use std::net::IpAddr;

use smoltcp::iface::{Interface, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{Socket, State};

use super::corrections::{Corrections, is_duplicate_syn};
use super::loopback::Loopback;
use super::stack::{Queues, instant, interface, set_clock};
use super::talk::{HEAD, SERVER_PORT, Talk};
use super::visit::{Form, Request};
use super::work::{Phase, Pipe};
use super::{Address, Settings};
use crate::plan::{Death, MAX_SERVERS, ServerPlan, Sign, Version, is_node};
use crate::time::US;

/// Connections that may come at one moment.
const BACKLOG: usize = 4;
/// Turns of a poll: what a program writes may let it read.
const TURNS: usize = 64;
/// Bytes that are written at once.
const PIECE: u64 = 4096;
/// A longer line is no PROXY header.
const LONGEST_LINE: usize = 107;

/// A server's machine.
pub struct Server {
    plan: ServerPlan,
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
    served: Vec<(Served, Option<SocketHandle>)>,
    /// Nobody listens.
    refuses: bool,
    /// Programs stand still.
    stalls: bool,
    /// Differs between the backends of a pool.
    index: usize,
    /// Bytes that programs write before they hang.
    budget: u64,
    /// When the hanging programs die.
    dies_ns: Option<u64>,
    died: Option<Death>,
}

/// A connection, as the program at the server's end sees it.
#[derive(Clone, Debug, Default)]
pub struct Served {
    /// The client's talk, once it is known.
    pub talk: Option<Talk>,
    /// Whether the client has sent everything and closed.
    pub heard_out: bool,
    /// How it was cut off, if it was.
    pub lost: Option<&'static str>,
    /// What is wrong with it.
    pub wrong: Option<String>,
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
    pub ranges: Vec<Option<super::visit::Range>>,
    /// How many of them have an answer that was begun.
    pub answered: usize,
    /// The rest of the current answer.
    unsent: VecDeque<u8>,
    /// Its program is dead.
    orphaned: bool,
}

impl Server {
    /// A machine on the LAN.
    #[must_use]
    pub fn new(index: usize, seed: u64, plan: ServerPlan) -> Server {
        let version = plan.version;
        let address = Address::of_server(index, version);
        let settings =
            Settings { address, version, vip: version.vip(), mtu: 1500, ecn: false, seed };
        let mut device = Queues::new(settings.mtu);
        let interface = interface(&settings, &mut device);
        let mut server = Server {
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
            index: index % MAX_SERVERS,
            budget: plan.death.map_or(u64::MAX, |death| death.after_bytes),
            dies_ns: None,
            died: None,
        };
        server.listen();
        server
    }

    /// Has as many sockets wait for clients as there should be.
    fn listen(&mut self) {
        let free = self.listening.iter().filter(|handle| self.state(**handle) == State::Listen);
        for _ in free.count()..if self.refuses { 0 } else { BACKLOG } {
            let mut socket = self.plan.manner.socket();
            socket.listen(SERVER_PORT).expect("a new socket can listen");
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
            if handle.take().is_some() && !served.heard_out {
                served.lost = Some("forgotten");
            }
        }
        self.listen();
    }

    /// Kills the programs, if their time has come.
    pub fn die(&mut self, now_ns: u64) -> Option<Death> {
        self.dies_ns.take_if(|at_ns| *at_ns <= now_ns)?;
        (self.died, self.budget) = (self.plan.death, u64::MAX);
        for (served, handle) in &mut self.served {
            let Some(handle) = *handle else { continue };
            let socket = self.sockets.get_mut::<Socket<'static>>(handle);
            served.orphaned = true;
            if self.died?.sign == Sign::Fin { socket.close() } else { socket.abort() }
        }
        self.died
    }

    /// Its planned death, once that has happened.
    #[must_use]
    pub fn died(&self) -> Option<Death> {
        self.died
    }

    /// From now on connections are refused, or not.
    pub fn refuse(&mut self, refuses: bool) {
        self.refuses = refuses;
        if refuses {
            // Handshakes under way may still complete.
            let sockets = &mut self.sockets;
            self.listening.retain(|handle| {
                let waits = sockets.get::<Socket<'static>>(*handle).state() == State::Listen;
                if waits {
                    sockets.remove(*handle);
                }
                !waits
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
        for _ in 0..TURNS {
            self.interface.poll(now, &mut self.device, &mut self.sockets);
            self.accept();
            let mut moved = false;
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
                    moved |= if plan.http {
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
            if !moved {
                break;
            }
        }
        self.interface.poll(now, &mut self.device, &mut self.sockets);
        if let (0, Some(death)) = (self.budget, self.plan.death) {
            self.dies_ns.get_or_insert(now_ns + death.delay_ns);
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
                self.served.push((Served::default(), Some(handle)));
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
            let goes_on = socket.state() != State::Closed;
            if !goes_on {
                sockets.remove(*handle);
            }
            goes_on
        });
    }

    /// When it wants to be polled at the latest.
    pub fn next_ns(&mut self, now_ns: u64) -> Option<u64> {
        let at = self.interface.poll_at(instant(now_ns), &self.sockets);
        let stack = at.and_then(|at| u64::try_from(at.total_micros()).ok()).map(|us| us * US);
        let there = self.served.iter().filter(|(_, handle)| handle.is_some());
        let programs = there.map(|(served, _)| served.read_at_ns).filter(|at_ns| *at_ns > now_ns);
        stack.into_iter().chain(programs).chain(self.dies_ns).min()
    }

    /// All connections that there were.
    pub fn served(&self) -> impl Iterator<Item = &Served> {
        self.served.iter().map(|(served, _)| served)
    }
}

impl Served {
    /// Goes on as far as it can; says whether anything moved.
    fn run(
        &mut self,
        now_ns: u64,
        plan: &ServerPlan,
        budget: &mut u64,
        pipe: &mut Socket<'static>,
    ) -> bool {
        let before = (self.head.len(), self.received, self.sent, self.closed, self.heard_out);
        // What came before a RST can still be read.
        if now_ns >= self.read_at_ns || pipe.phase() == Phase::Over {
            self.read(now_ns, plan, pipe);
        }
        if let Some(talk) = self.talk {
            let all_heard = self.received == talk.sends();
            if all_heard || !plan.listens_first {
                self.write(&talk, plan, budget, pipe);
            }
            if self.sent == talk.down && (self.heard_out || plan.closes_first) && !self.closed {
                self.closed = true;
                pipe.close();
            }
        }
        // After a complete exchange a RST is harmless: any late segment draws one.
        let over = self.closed && self.talk.is_some_and(|talk| self.received == talk.sends());
        self.heard_out |= over && pipe.phase() == Phase::Gone;
        if pipe.phase() == Phase::Gone && !(self.heard_out && self.closed) {
            self.lost = self.lost.or(Some("reset"));
        }
        before != (self.head.len(), self.received, self.sent, self.closed, self.heard_out)
    }

    /// The same for an HTTP server.
    fn run_http(
        &mut self,
        now_ns: u64,
        plan: &ServerPlan,
        server: usize,
        budget: &mut u64,
        pipe: &mut Socket<'static>,
    ) -> bool {
        let before = (self.received, self.sent, self.closed);
        if now_ns >= self.read_at_ns {
            self.read(now_ns, plan, pipe);
        }
        while !self.closed {
            let (bytes, _) = self.unsent.as_slices();
            let taken = Pipe::send(pipe, &bytes[..bytes.len().min(*budget as usize)]);
            self.unsent.drain(..taken);
            self.sent += taken as u64;
            *budget -= taken as u64;
            if !self.unsent.is_empty() {
                break;
            }
            let (answered, open) = self.requests.split_at(self.answered);
            let ends = |last: &Request| {
                plan.closes_first || matches!(last.form, Form::Last | Form::Unsized)
            };
            if answered.last().is_some_and(ends) || open.is_empty() && self.heard_out {
                self.closed = true;
                pipe.close();
            }
            let Some(request) = open.first().filter(|_| !self.closed) else { break };
            self.unsent = request.response(self.ranges[self.answered], server, plan.differs).into();
            self.answered += 1;
        }
        before != (self.received, self.sent, self.closed)
    }

    fn read(&mut self, now_ns: u64, plan: &ServerPlan, pipe: &mut Socket<'static>) {
        let before = self.received;
        pipe.receive(&mut |bytes| {
            if self.wrong.is_none() {
                self.wrong = self.take(plan, bytes).err();
            }
        });
        if self.received > before {
            self.read_at_ns = now_ns + plan.read_pause_ns;
        }
        if pipe.ended() && !self.heard_out {
            self.heard_out = true;
            if !plan.http && self.talk.is_none_or(|talk| self.received != talk.sends()) {
                let received = self.received;
                let talk = self.talk;
                self.wrong.get_or_insert(format!("{talk:?} ended after {received} bytes"));
            }
        }
    }

    /// Takes the PROXY header, the head, and the client's bytes.
    fn take(&mut self, plan: &ServerPlan, mut bytes: &[u8]) -> Result<(), String> {
        while let (None, Some((first, rest))) = (self.talk, bytes.split_first()) {
            self.head.push(*first);
            bytes = rest;
            if plan.introduced && self.client.is_none() {
                if self.head.ends_with(b"\r\n") {
                    self.client = Some(introduced(&self.head)?);
                    self.head.clear();
                } else if self.head.len() > LONGEST_LINE {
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
                while let Some((request, range)) = Request::take(&mut self.head)? {
                    self.ranges.push(range);
                    self.requests.push(request);
                }
                break;
            }
            if let Ok(head) = self.head[..].try_into() {
                let talk = Talk::of_head(head);
                self.talk = Some(talk);
                self.received = HEAD;
                let clients = [Version::V4, Version::V6].map(|ip| Address::of(talk.host(), ip).ip);
                if self.client.is_some_and(|named| !clients.contains(&named)) {
                    return Err(format!("{talk:?} was introduced as of {:?}", self.client));
                }
            }
        }
        let Some(talk) = self.talk else { return Ok(()) };
        let from = self.received;
        self.received += bytes.len() as u64;
        if self.received > talk.sends() {
            return Err(format!("{} bytes came of {talk:?}", self.received));
        }
        match (from..).zip(bytes).find(|(at, byte)| **byte != talk.client_says(*at)) {
            Some((at, byte)) => Err(format!("byte {at} of {talk:?} is {byte:#04x}")),
            None => Ok(()),
        }
    }

    fn write(
        &mut self,
        talk: &Talk,
        plan: &ServerPlan,
        budget: &mut u64,
        pipe: &mut Socket<'static>,
    ) {
        while self.sent < talk.down && !self.closed {
            let end = talk.down.min(self.sent + PIECE.min(*budget));
            let reply = (self.sent..end).map(|at| talk.server_says(at, plan.differs));
            let taken = Pipe::send(pipe, &reply.collect::<Vec<_>>()) as u64;
            self.sent += taken;
            *budget -= taken;
            if taken == 0 {
                return;
            }
        }
    }
}

/// The client's address in a PROXY header of version 1.
fn introduced(line: &[u8]) -> Result<IpAddr, String> {
    let text = std::str::from_utf8(line).unwrap_or_default();
    let mut words = text.split_whitespace();
    let begins = words.next() == Some("PROXY") && matches!(words.next(), Some("TCP4" | "TCP6"));
    let client = words.next().and_then(|word| word.parse().ok()).filter(|_| begins);
    client.ok_or_else(|| format!("no PROXY header: {:?}", line.escape_ascii().to_string()))
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.served()).finish()
    }
}

//! Servers behind relays, with smoltcp's TCP.

use std::net::IpAddr;

use smoltcp::iface::{Interface, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{Socket, State};

use super::stack::{Queues, instant, interface, set_clock};
use super::talk::{HEAD, SERVER_PORT, Talk};
use super::work::{Phase, Pipe, pattern};
use super::{Address, Settings};
use crate::check::segment::{Segment, flags};
use crate::plan::{ServerPlan, Version};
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
    closed: bool,
    read_at_ns: u64,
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
            interface,
            sockets: SocketSet::new(Vec::new()),
            listening: Vec::new(),
            checks: Vec::new(),
            served: Vec::new(),
            refuses: false,
            stalls: false,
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
        self.interface = interface(&self.settings, &mut self.device);
        for (served, handle) in &mut self.served {
            if handle.take().is_some() && !served.heard_out {
                served.lost = Some("forgotten");
            }
        }
        self.listen();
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
    pub fn poll(&mut self, now_ns: u64, frame: Option<Vec<u8>>) -> Vec<Vec<u8>> {
        let now = set_clock(now_ns);
        self.device.received.extend(frame.filter(|frame| !self.has_answered(frame)));
        for _ in 0..TURNS {
            self.interface.poll(now, &mut self.device, &mut self.sockets);
            self.accept();
            let mut moved = false;
            for (served, handle) in &mut self.served {
                let Some(at) = *handle else { continue };
                let socket = self.sockets.get_mut::<Socket<'static>>(at);
                moved |= !self.stalls && served.run(now_ns, &self.plan, socket);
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
        std::mem::take(&mut self.device.sent)
    }

    /// A repeated SYN, at which `smoltcp` would have another socket answer with a number of its own.
    fn has_answered(&self, frame: &[u8]) -> bool {
        let Ok(Some(segment)) = Segment::parse(frame) else { return false };
        let (addr, port) = segment.source;
        let has_sent_syn = |handle: &SocketHandle| {
            let socket = self.sockets.get::<Socket<'static>>(*handle);
            socket.state() == State::SynReceived
                && socket.remote_endpoint() == Some((addr, port).into())
        };
        segment.has(flags::SYN)
            && !segment.has(flags::ACK)
            && self.listening.iter().any(has_sent_syn)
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
            if remote.is_some_and(|remote| !crate::plan::is_vip(remote.addr.into())) {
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
        stack.into_iter().chain(programs).min()
    }

    /// All connections that there were.
    pub fn served(&self) -> impl Iterator<Item = &Served> {
        self.served.iter().map(|(served, _)| served)
    }
}

impl Served {
    /// Goes on as far as it can; says whether anything moved.
    fn run(&mut self, now_ns: u64, plan: &ServerPlan, pipe: &mut Socket<'static>) -> bool {
        let before = (self.head.len(), self.received, self.sent, self.closed, self.heard_out);
        // What came before a RST can still be read.
        if now_ns >= self.read_at_ns || pipe.phase() == Phase::Over {
            self.read(now_ns, plan, pipe);
        }
        if let Some(talk) = self.talk {
            let all_heard = self.received == talk.sends();
            if all_heard || !plan.listens_first {
                self.write(&talk, pipe);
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
            if self.talk.is_none_or(|talk| self.received != talk.sends()) {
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

    fn write(&mut self, talk: &Talk, pipe: &mut Socket<'static>) {
        while self.sent < talk.down && !self.closed {
            let end = talk.down.min(self.sent + PIECE);
            let reply = (self.sent..end).map(|at| pattern(at + talk.server_begins_at()));
            let taken = Pipe::send(pipe, &reply.collect::<Vec<_>>()) as u64;
            self.sent += taken;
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

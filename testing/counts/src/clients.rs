//! Clients that load a node. They implement the minimum of TCP that a lossless network requires.

use std::collections::VecDeque;
use std::net::Ipv4Addr;

use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::arp;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, Header, Mac};
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader};
use engine::wire::tcp::{Flags, Options, Timestamps};
use engine::wire::{Checksums, checksum, ethernet, ipv4};
use worker::nic::{BURST, Frame};

use crate::nic::PoolFrame;
use crate::node::Node;
use crate::{
    DISCARD_PORT, ECHO_PORT, FORWARD_PORT, HTTP_PORT, LATE_BOUND_PORT, Meter, RELAY_PORT,
    REPLAY_PORT, SMALL_FILE, VIP, VMAC,
};

/// The size of a request and of its response, in bytes.
const REQUEST_BYTES: usize = 64;
/// The payload size of a full segment with timestamps, in bytes.
const FULL_BYTES: usize = 1448;
/// The maximum number of bytes in flight for an upload. Smaller than the initial receive window.
const UPLOAD_WINDOW: u32 = 40 * FULL_BYTES as u32;
/// The number of responses that a connection leaves unacknowledged before it acknowledges them one by one. Smaller than
/// the initial congestion window.
const DEFERRED_ACKS: u32 = 8;
const WINDOW: u16 = 65_000;

/// The first source port of each client address.
const FIRST_PORT: u16 = 1024;
const PORTS: u32 = 50_000;
const FIRST_HOST: u8 = 110;
/// How many ports a client uses in turn if it opens a connection for each request.
const PORT_CYCLE: u32 = 512;
const PAYLOAD: [u8; FULL_BYTES] = [0x5a; FULL_BYTES];
/// The request that curl sends for the small file.
const GET: &[u8] = b"GET /small.txt HTTP/1.1\r\nHost: 10.77.0.100\r\n\
    User-Agent: curl/8.14.1\r\nAccept: */*\r\n\r\n";

/// The operation that each connection repeats. Results are reported per unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Sends a request to the echo service and waits for the full response. Unit: a request.
    Rpc,
    /// Fetches a small file over a persistent connection. Unit: a request.
    Http,
    /// Sends a request through a relay to an echo backend. Unit: a request.
    Relay,
    /// Like `Relay`, but the request and the response each fill a segment.
    RelayBulk,
    /// Sends a request over a forwarded connection to an echo backend. Unit: a request.
    Forward,
    /// Like `Forward`, over a late-bound connection.
    LateBound,
    /// Opens a forwarded connection, sends one request and closes it, in seven packets. Unit: a connection.
    ForwardConnect,
    /// Like `ForwardConnect`, with a SYN cookie and late binding.
    LateBoundConnect,
    /// Fetches the small file from a backend through a relay. Unit: a request.
    RelayHttp,
    /// Fetches the small file through a relay with replay enabled. Unit: a request.
    Replay,
    /// Sends full segments to the discard service. Unit: a segment.
    Upload,
    /// Acknowledges responses individually. Unit: a pure ACK that covers one segment.
    Ack,
    /// Opens and closes a connection. Unit: a connection.
    Connect,
}

impl Workload {
    fn request_bytes(self) -> usize {
        if self == Workload::RelayBulk { FULL_BYTES } else { REQUEST_BYTES }
    }

    fn is_cycle(self) -> bool {
        matches!(self, Workload::ForwardConnect | Workload::LateBoundConnect)
    }

    fn is_http(self) -> bool {
        matches!(self, Workload::Http | Workload::RelayHttp | Workload::Replay)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Connection {
    next: SeqNumber,
    unacknowledged: SeqNumber,
    expected: SeqNumber,
    /// The last acknowledgment number sent to the node.
    ack_sent: SeqNumber,
    /// The node's latest timestamp, which the client echoes.
    echo: u32,
    /// The number of response bytes received so far.
    received: usize,
    open: bool,
    /// Whether the upload window is full.
    window_full: bool,
    finished: bool,
    /// The arrival time of the node's last packet.
    active_us: u64,
}

/// A set of clients with one connection each.
#[derive(Debug)]
pub struct Clients {
    work: Workload,
    connections: Vec<Connection>,
    ready: VecDeque<u32>,
    /// Connections that become ready in the next iteration, because a node frees a closed connection only at the end of
    /// an iteration.
    ready_next: Vec<u32>,
    input: Vec<PoolFrame>,
    output: Vec<PoolFrame>,
    done: u64,
    now_us: u64,
}

impl Clients {
    /// Creates and establishes `connections` connections. If the workload opens connections, it does so later.
    ///
    /// # Panics
    /// Panics if the node does not accept the connections.
    pub fn new(work: Workload, connections: u32, node: &mut impl Node) -> Clients {
        let ports = if work.is_cycle() { PORT_CYCLE } else { 1 };
        let mut clients = Clients {
            work,
            connections: vec![Connection::default(); (ports * connections) as usize],
            ready: VecDeque::with_capacity(connections as usize),
            ready_next: Vec::new(),
            input: Vec::with_capacity(2 * BURST),
            output: Vec::with_capacity(4 * BURST),
            done: 0,
            now_us: 0,
        };
        if work == Workload::Connect || work.is_cycle() {
            clients.ready.extend(0..connections);
        } else {
            clients.establish(node);
        }
        clients
    }

    fn establish(&mut self, node: &mut impl Node) {
        let mut meter = Meter::default();
        let mut iterations = 0;
        let mut started = 0;
        while self.ready.len() < self.connections.len() {
            for _ in 0..BURST / 2 {
                if started < self.connections.len() {
                    self.connect(started as u32);
                    started += 1;
                }
            }
            self.run_iteration(node, &mut meter);
            iterations += 1;
            assert!(
                iterations < 1000 + self.connections.len(),
                "the node did not accept all connections"
            );
        }
        // Deliver the final ACKs of the handshakes.
        (0..4).for_each(|_| self.run_iteration(node, &mut meter));
    }

    /// Runs until at least `units` more units are complete. Returns the number completed.
    ///
    /// # Panics
    /// Panics if there is no progress for a long time, or if the node sends an unexpected segment.
    pub fn run(&mut self, units: u64, node: &mut impl Node, meter: &mut Meter) -> u64 {
        if self.work == Workload::Ack {
            return self.run_acks(units, node, meter);
        }
        let before = self.done;
        let mut idle_iterations = 0;
        while self.done - before < units {
            let last = self.done;
            self.fill_burst(node.burst());
            self.run_iteration(node, meter);
            idle_iterations = if self.done == last { idle_iterations + 1 } else { 0 };
            assert!(idle_iterations < 10_000, "{:?} stalled after {} units", self.work, self.done);
        }
        self.done - before
    }

    /// Delivers the frames that are still in flight to the clients and the backup.
    pub(crate) fn drain(&mut self, node: &mut impl Node) {
        (0..16).for_each(|_| self.run_iteration(node, &mut Meter::default()));
    }

    /// Acknowledges all received data, so that nothing remains in flight.
    pub(crate) fn quiesce(&mut self, node: &mut impl Node) {
        self.drain(node);
        let mut meter = Meter::default();
        for index in 0..self.connections.len() {
            let connection = &mut self.connections[index];
            if connection.ack_sent != connection.expected {
                connection.ack_sent = connection.expected;
                self.send(index as u32, Flags::ACK, 0);
            }
            if self.input.len() == BURST {
                self.run_iteration(node, &mut meter);
            }
        }
        self.drain(node);
    }

    /// Returns the number of connections.
    pub(crate) fn len(&self) -> usize {
        self.connections.len()
    }

    /// Returns the index of the connection that `frame` is addressed to, and when that connection last received a
    /// packet. Does not process the frame.
    pub(crate) fn activity(&self, frame: &PoolFrame) -> Option<(usize, u64)> {
        let packet = frame.bytes().get(ethernet::HEADER_LEN..).filter(|_| is_packet(frame))?;
        let segment = Segment::parse(packet, Checksums::Verify).ok()?;
        let index = index_of(segment.flow.local) as usize;
        Some((index, self.connections[index].active_us))
    }

    fn fill_burst(&mut self, burst: usize) {
        // A connection in `Workload::Connect` sends up to two frames per iteration.
        while self.input.len() < burst {
            let Some(index) = self.ready.pop_front() else { break };
            self.act(index);
        }
    }

    /// Alternates between rounds of unmeasured requests and rounds of measured acknowledgments.
    fn run_acks(&mut self, units: u64, node: &mut impl Node, meter: &mut Meter) -> u64 {
        let mut acks = 0;
        let count = self.connections.len() as u32;
        let mut unmeasured = Meter::default();
        while acks < units {
            for _ in 0..DEFERRED_ACKS {
                let target = self.done + u64::from(count);
                while self.done < target {
                    self.fill_burst(node.burst());
                    self.run_iteration(node, &mut unmeasured);
                }
            }
            // Let the backup catch up first, so that its pending work is not charged to the ACKs.
            (0..4).for_each(|_| self.run_iteration(node, &mut unmeasured));
            for _ in 0..DEFERRED_ACKS {
                for index in 0..count {
                    let connection = &mut self.connections[index as usize];
                    connection.ack_sent += REQUEST_BYTES as u32;
                    self.send(index, Flags::ACK, 0);
                    if self.input.len() == BURST || index + 1 == count {
                        self.run_iteration(node, meter);
                    }
                }
            }
            acks += u64::from(DEFERRED_ACKS * count);
        }
        acks
    }

    fn run_iteration(&mut self, node: &mut impl Node, meter: &mut Meter) {
        node.poll(&mut self.input, &mut self.output, meter);
        self.now_us = node.now_us();
        let mut output = std::mem::take(&mut self.output);
        output.drain(..).for_each(|frame| self.receive(&frame));
        self.output = output;
        self.ready.extend(self.ready_next.drain(..));
    }

    /// Performs the next action of a ready connection.
    fn act(&mut self, index: u32) {
        let connection = &mut self.connections[index as usize];
        match self.work {
            Workload::Rpc
            | Workload::Relay
            | Workload::RelayBulk
            | Workload::Forward
            | Workload::LateBound
            | Workload::Ack => {
                connection.received = 0;
                if self.work != Workload::Ack {
                    connection.ack_sent = connection.expected;
                }
                self.send(index, Flags::PSH | Flags::ACK, self.work.request_bytes());
            }
            Workload::Http | Workload::RelayHttp | Workload::Replay => {
                connection.ack_sent = connection.expected;
                self.send(index, Flags::PSH | Flags::ACK, GET.len());
            }
            Workload::Upload => {
                self.send(index, Flags::ACK, FULL_BYTES);
                self.done += 1;
                let connection = &mut self.connections[index as usize];
                let in_flight = connection.next.distance(connection.unacknowledged) as u32;
                connection.window_full = in_flight + FULL_BYTES as u32 > UPLOAD_WINDOW;
                if !connection.window_full {
                    self.ready.push_back(index);
                }
            }
            Workload::Connect if connection.finished => {
                connection.ack_sent = connection.expected;
                self.send(index, Flags::ACK, 0);
                self.done += 1;
                self.connections[index as usize].open = false;
                self.connections[index as usize].finished = false;
                self.ready_next.push(index);
            }
            Workload::Connect if connection.open => {
                connection.ack_sent = connection.expected;
                self.send(index, Flags::ACK, 0);
                self.send(index, Flags::FIN | Flags::ACK, 0);
            }
            Workload::Connect => self.connect(index),
            Workload::ForwardConnect | Workload::LateBoundConnect => self.continue_cycle(index),
        }
    }

    fn continue_cycle(&mut self, index: u32) {
        let connection = &mut self.connections[index as usize];
        connection.ack_sent = connection.expected;
        if !connection.open {
            self.connect(index);
        } else if connection.received == 0 {
            self.send(index, Flags::PSH | Flags::ACK, REQUEST_BYTES);
        } else if !connection.finished {
            self.send(index, Flags::FIN | Flags::ACK, 0);
        } else {
            connection.open = false;
            self.send(index, Flags::ACK, 0);
            self.done += 1;

            let ports = self.connections.len() as u32;
            self.ready_next.push((index + ports / PORT_CYCLE) % ports);
        }
    }

    fn connect(&mut self, index: u32) {
        let next = self.connections[index as usize].next;
        self.connections[index as usize] = Connection { next, ..Connection::default() };
        self.send(index, Flags::SYN, 0);
    }

    fn receive(&mut self, frame: &PoolFrame) {
        let Ok((link, _)) = Header::parse(frame.bytes()) else { return };
        if link.ethertype != ETHERTYPE_IPV4 {
            return;
        }
        let packet = &frame.bytes()[ethernet::HEADER_LEN..];
        let Ok(segment) = Segment::parse(packet, Checksums::Trusted) else { return };
        assert!(!segment.flags.rst(), "a client was reset");
        let index = index_of(segment.flow.local);
        let connection = &mut self.connections[index as usize];
        connection.active_us = self.now_us;
        if let Some(timestamps) = segment.options.timestamps {
            connection.echo = timestamps.value;
        }
        if segment.flags.syn() {
            connection.expected = segment.seq + 1;
            connection.unacknowledged = segment.ack;
            connection.open = true;
            if self.work != Workload::Connect && !self.work.is_cycle() {
                connection.ack_sent = connection.expected;
                self.send(index, Flags::ACK, 0);
            }
            return self.ready.push_back(index);
        }
        assert!(
            connection.open && segment.seq == connection.expected,
            "unexpected segment on a lossless network"
        );
        connection.expected = segment.seq + segment.len_seq();
        connection.unacknowledged = segment.ack;
        connection.received += segment.payload.len();
        if self.work.is_http() {
            // Detect the end of a response by the file's contents, which avoids parsing the header.
            connection.finished = segment.payload.ends_with(SMALL_FILE);
        }
        self.update_readiness(index, segment.flags.fin());
    }

    /// Marks a connection as ready if it has received what it was waiting for.
    fn update_readiness(&mut self, index: u32, fin: bool) {
        let connection = &mut self.connections[index as usize];
        let ready = match self.work {
            Workload::Rpc
            | Workload::Relay
            | Workload::RelayBulk
            | Workload::Forward
            | Workload::LateBound
            | Workload::Ack => {
                let complete = connection.received == self.work.request_bytes();
                self.done += u64::from(complete);
                complete
            }
            Workload::Http | Workload::RelayHttp | Workload::Replay => {
                let complete = std::mem::take(&mut connection.finished);
                self.done += u64::from(complete);
                complete
            }
            Workload::Upload => std::mem::take(&mut connection.window_full),
            Workload::Connect => {
                connection.finished |= fin;
                fin
            }
            Workload::ForwardConnect | Workload::LateBoundConnect => {
                connection.finished |= fin;
                true
            }
        };
        if ready {
            self.ready.push_back(index);
        }
    }

    fn send(&mut self, index: u32, flags: Flags, payload_len: usize) {
        let connection = &mut self.connections[index as usize];
        let mut options = Options {
            timestamps: Some(Timestamps {
                value: (self.now_us / 1000) as u32,
                echo: connection.echo,
            }),
            ..Options::default()
        };
        if flags.syn() {
            options.mss = Some(1460);
            options.window_scale = Some(7);
            options.sack_permitted = true;
        }
        let service = match self.work {
            Workload::Upload => DISCARD_PORT,
            Workload::Http => HTTP_PORT,
            Workload::Relay | Workload::RelayBulk | Workload::RelayHttp => RELAY_PORT,
            Workload::Replay => REPLAY_PORT,
            Workload::Forward | Workload::ForwardConnect => FORWARD_PORT,
            Workload::LateBound | Workload::LateBoundConnect => LATE_BOUND_PORT,
            Workload::Rpc | Workload::Ack | Workload::Connect => ECHO_PORT,
        };
        let header = SegmentHeader {
            flow: Flow { local: endpoint_of(index), remote: Endpoint::new(VIP, service) },
            seq: connection.next,
            ack: connection.ack_sent,
            flags,
            window: WINDOW,
            options,
        };
        let control = u32::from(flags.syn()) + u32::from(flags.fin());
        connection.next += payload_len as u32 + control;
        let bytes = if self.work.is_http() { GET } else { &PAYLOAD };
        let payload = &bytes[..payload_len];
        let mut bytes = [0; MAX_HEADER_LEN];
        let len = header.emit(payload_len as u16, &mut bytes);
        checksum::finish_tcp(&mut bytes[..len], ipv4::HEADER_LEN, &[payload]);
        let source = mac_of(host_of(index));
        let link = Header { destination: VMAC, source, ethertype: ETHERTYPE_IPV4 };
        let mut frame = PoolFrame::allocate();
        let parts = [&link.to_bytes()[..], &bytes[..len], payload];
        assert!(parts.iter().all(|part| frame.append(part)), "the packet exceeds the MTU");
        self.input.push(frame);
    }
}

/// Returns the reply if `query` is an ARP request for a client's address.
pub(crate) fn arp_reply(query: &PoolFrame) -> Option<PoolFrame> {
    let (link, packet) = Header::parse(query.bytes()).ok()?;
    let request = arp::Packet::parse(packet).ok().filter(|_| link.ethertype == ETHERTYPE_ARP)?;
    let host = request.target_ip.octets()[3];
    if request.operation != arp::Operation::Request || host < FIRST_HOST {
        return None;
    }
    let source = mac_of(host);
    let link = Header { destination: request.sender_mac, source, ethertype: ETHERTYPE_ARP };
    let mut frame = PoolFrame::allocate();
    let fits = frame.append(&link.to_bytes()) && frame.append(&request.reply(source).to_bytes());
    fits.then_some(frame)
}

/// Returns whether the frame is an IPv4 packet from the service, as opposed to an address announcement.
pub(crate) fn is_packet(frame: &PoolFrame) -> bool {
    Header::parse(frame.bytes())
        .is_ok_and(|(link, _)| link.ethertype == ETHERTYPE_IPV4 && link.source == VMAC)
}

pub(crate) fn mac_of(host: u8) -> Mac {
    Mac([2, 0, 0, 0, 9, host])
}

fn host_of(index: u32) -> u8 {
    FIRST_HOST + (index / PORTS) as u8
}

fn endpoint_of(index: u32) -> Endpoint {
    let address = Ipv4Addr::new(10, 77, 0, host_of(index));
    Endpoint::new(address, FIRST_PORT + (index % PORTS) as u16)
}

fn index_of(endpoint: Endpoint) -> u32 {
    let host = endpoint.addr.as_ipv4().expect("the clients use only IPv4").octets()[3];
    u32::from(host - FIRST_HOST) * PORTS + u32::from(endpoint.port - FIRST_PORT)
}

//! A test network with client and backend applications, each connected to a relay by an unreliable link. The relay has
//! a backup that runs the same steps and can take over at any time.

use std::net::Ipv4Addr;

use engine::addr::{Addr, Endpoint};
use engine::egress::CountingEgress;
use engine::guard::{Guard, MAX_REPLY_LEN, Verdict};
use engine::pool::PoolCounts;
use engine::service::ByteStream;
use engine::settings::{Keepalive, PoolSettings, ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::{BackendChange, BackendUpdate, Client, ConnectionId, End, Input, Ready, Shard};
use engine::time::Instant;
use engine::wire::Checksums;
use engine::wire::segment::Segment;

use crate::support::link::{Link, Quality};
use crate::support::{
    CLIENT, Recorder, SERVER, Step, app_config, client_shard, config, parse, parse_all, pattern,
    reload, restore, saved, shard,
};

/// The port on which the relay listens.
pub const FRONT: u16 = 443;
/// The port on which the backends listen.
pub const BACK: u16 = 8443;
/// Keepalive settings for the applications. If a RST is lost, only a keepalive probe reveals that the peer is gone.
pub const KEEPALIVE: Keepalive =
    Keepalive { idle_us: 60_000_000, interval_us: 5_000_000, probes: 9 };
/// Length of the header that each client sends first, which contains the index of its exchange.
const HEADER_LEN: u64 = 8;

/// The script for one connection between a client and a backend.
#[derive(Clone, Copy, Debug, Default)]
pub struct Exchange {
    /// Number of bytes that the client sends. `down` is the number that the backend sends.
    pub up: u64,
    pub down: u64,
    /// Whether this side closes only after its peer has closed.
    pub client_waits: bool,
    pub backend_waits: bool,
    /// The time before which this side reads nothing, in microseconds.
    pub client_reads_at: u64,
    pub backend_reads_at: u64,
    /// Number of received bytes after which this side resets the connection.
    pub client_aborts_after: Option<u64>,
    pub backend_aborts_after: Option<u64>,
    /// Data that the client sends before the header: a PROXY header for the relay, or a TLS record.
    pub preamble: &'static [u8],
}

impl Exchange {
    pub fn new(up: u64, down: u64) -> Exchange {
        Exchange { up, down, ..Exchange::default() }
    }
}

/// The state of one application's end of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Side {
    pub id: Option<ConnectionId>,
    /// The index of the exchange, once it is known.
    pub exchange: Option<usize>,
    pub sent: u64,
    pub received: u64,
    pub peer_closed: bool,
    pub closed: bool,
    pub end: Option<End>,
    /// The client's address from the PROXY header, if there was one.
    pub client_addr: Option<[u8; 4]>,
    pub preamble_done: bool,
}

pub struct Backend {
    pub addr: Ipv4Addr,
    pub shard: Client,
    /// Whether packets reach this backend.
    pub reachable: bool,
    pub sides: Vec<Side>,
}

pub struct Net {
    pub now_us: u64,
    pub exchanges: Vec<Exchange>,
    pub client: Client,
    pub clients: Vec<Side>,
    pub relay: Shard,
    pub backup: Shard,
    pub backends: Vec<Backend>,
    pub front: Link,
    pub back: Link,
    pub relay_config: SettingsBuilder,
    /// Number of steps between checks of the relay's invariants.
    pub check_every: u64,
    pub steps: u64,
    /// Whether to tolerate unexpected data, because the test has corrupted the relay's state.
    pub lenient: bool,
    next_port: u16,
    /// The clients up to this port have lost their network.
    last_cut_off_port: u16,
    /// The port that clients connect to.
    pub front_port: u16,
    /// The addresses of the client and the relay.
    pub addresses: (Addr, Addr),
    guard: Option<Guard>,
}

/// Disables header prediction on a backup, so that matching digests prove that it does not affect
/// the results.
fn without_prediction(mut shard: Shard) -> Shard {
    shard.disable_prediction();
    shard
}

pub fn backend_addr(index: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 1, 1 + index)
}

/// Returns the configuration of a relay with the given number of backends.
pub fn relay_config(count: u8) -> SettingsBuilder {
    let backends: Vec<Endpoint> =
        (0..count).map(|index| Endpoint::new(backend_addr(index), BACK)).collect();
    config().with(|it| {
        it.services = vec![ServiceSettings::new("front", FRONT, ServiceKind::Relay { pool: 0 })];
        it.pools = vec![PoolSettings::new("back", &backends)];
    })
}

/// Returns the configuration of a relay that takes up to 1.25 MiB from a sender, even if the receiver reads nothing.
pub fn buffering_config() -> SettingsBuilder {
    relay_config(1).with(|config| {
        config.services[0].fixes_send_buffer = true;
        config.services[0].fixes_recv_buffer = true;
    })
}

fn endpoint_config(port: u16, key: u8) -> SettingsBuilder {
    let mut config = app_config(port).with(|it| it.max_connections = 4096);
    config.services[0].keepalive = Some(KEEPALIVE);
    config.isn_key = [key; 16];
    // The applications may have to wait a long time for a response after closing their side.
    config.tcp.fin_wait_2_us = 500_000_000;
    config
}

/// Returns the byte at `offset` of an exchange, in the direction that `up` selects.
#[inline]
fn payload_byte(exchange: usize, up: bool, offset: u64) -> u8 {
    if up && offset < HEADER_LEN {
        return (exchange as u64).to_le_bytes()[offset as usize];
    }
    pattern(offset + 7_777 * exchange as u64 + u64::from(up) * 1_000_003)
}

impl Net {
    pub fn new(relay_config: SettingsBuilder, quality: Quality, seed: u64) -> Net {
        let backends = relay_config.pools[0].backends.len() as u8;
        let backend = |index: u8| Backend {
            addr: backend_addr(index),
            shard: client_shard(endpoint_config(BACK, 100 + index)),
            reachable: true,
            sides: Vec::new(),
        };
        Net {
            now_us: 1_000_000,
            exchanges: Vec::new(),
            client: client_shard(endpoint_config(1, 1)),
            clients: Vec::new(),
            relay: shard(relay_config.clone()),
            backup: without_prediction(shard(relay_config.clone())),
            backends: (0..backends).map(backend).collect(),
            front: Link::new(quality, seed),
            back: Link::new(quality, seed ^ 0xabcd),
            relay_config,
            check_every: 1,
            steps: 0,
            lenient: false,
            next_port: 20_000,
            last_cut_off_port: 0,
            front_port: FRONT,
            addresses: (CLIENT.into(), SERVER.into()),
            guard: None,
        }
    }

    /// Creates a network whose links have a delay of 1 ms and no faults.
    pub fn perfect(relay_config: SettingsBuilder) -> Net {
        Net::new(relay_config, Quality::perfect(1_000), 1)
    }

    /// Gives the applications other buffer sizes. No exchange may have begun.
    pub fn set_application_buffers(&mut self, client_bytes: u32, backend_bytes: u32) {
        let application = |port, key, bytes| {
            client_shard(endpoint_config(port, key).with(|config| {
                config.pool_blocks = 1 << 17;
                config.tx_segments = 1 << 16;
                config.services[0].send_buffer_bytes = bytes;
                config.services[0].recv_buffer_bytes = bytes;
            }))
        };
        self.client = application(1, 1, client_bytes);
        for (key, backend) in (100..).zip(&mut self.backends) {
            backend.shard = application(BACK, key, backend_bytes);
        }
    }

    /// Returns the counters of the first pool.
    pub fn counts(&self) -> PoolCounts {
        self.relay.pools().counts().next().expect("the pool must exist")
    }

    fn now(&self) -> Instant {
        Instant::from_micros(self.now_us)
    }

    /// Opens a client connection that runs `exchange`, and returns the index of the exchange.
    pub fn begin(&mut self, exchange: Exchange) -> usize {
        self.next_port += 1;
        let (client, relay) = self.addresses;
        let (local, remote) =
            (Endpoint::new(client, self.next_port), Endpoint::new(relay, self.front_port));
        let id = self.client.open(self.now(), local, remote, 0);
        let number = self.exchanges.len();
        self.exchanges.push(exchange);
        let id = Some(id.expect("a connection slot must be free"));
        self.clients.push(Side { id, exchange: Some(number), ..Side::default() });
        number
    }

    pub fn begin_many(&mut self, count: usize, exchange: Exchange) {
        (0..count).for_each(|_| _ = self.begin(exchange));
    }

    /// Drops all packets of the clients that have begun so far.
    pub fn cut_off_clients(&mut self) {
        self.last_cut_off_port = self.next_port;
    }

    pub fn reconnect_clients(&mut self) {
        self.last_cut_off_port = 0;
    }

    /// Sends `len` more bytes from one side of an exchange, followed immediately by a RST. A kernel does the same when
    /// an application exits with unread data.
    pub fn send_and_abort(&mut self, exchange: usize, client: bool, len: u64) {
        let now_us = self.now_us;
        let (shard, side, link) = if client {
            (&mut self.client, &mut self.clients[exchange], &mut self.front)
        } else {
            let backend = self.backends.iter_mut().find_map(|Backend { shard, sides, .. }| {
                let side = sides.iter_mut().find(|side| side.exchange == Some(exchange))?;
                Some((shard, side))
            });
            let (shard, side) = backend.expect("a backend must have accepted the exchange");
            (shard, side, &mut self.back)
        };
        let id = side.id.expect("the connection must be open");
        let bytes: Vec<u8> =
            (0..len).map(|i| payload_byte(exchange, client, side.sent + i)).collect();
        side.sent += len;
        let mut out = Recorder::default();
        assert_eq!(
            shard.stream(id).expect("the connection must be open").write(&bytes) as u64,
            len
        );
        shard.flush(&mut out);
        shard.stream(id).expect("the connection must be open").abort();
        side.end = Some(End::Aborted);
        shard.flush(&mut out);
        assert!(out.packets.len() > usize::from(len > 0), "the data and the RST must both be sent");
        out.packets.into_iter().for_each(|packet| link.send(now_us, client, packet));
    }

    /// Returns the backend's side of an exchange, if a backend has accepted it.
    pub fn backend_side(&self, exchange: usize) -> Option<Side> {
        let mut sides = self.backends.iter().flat_map(|backend| &backend.sides);
        sides.find(|side| side.exchange == Some(exchange)).copied()
    }

    pub fn accepted(&self, exchange: usize) -> Side {
        self.backend_side(exchange).expect("the client must have reached a backend")
    }

    fn step_client(&mut self, packets: &[Vec<u8>]) {
        let Net { now_us, lenient, .. } = *self;
        let mut out = Recorder::default();
        self.client.take_in(Instant::from_micros(self.now_us), &parse_all(packets), &mut out);
        while let Some(ready) = self.client.next_ready() {
            let side = self.clients.iter_mut().rev().find(|side| side.id == Some(ready.id));
            let side = side.expect("the connection must belong to a known client");
            handle_event(&mut self.client, side, ready, &self.exchanges, true, now_us, lenient);
        }
        self.client.flush(&mut out);
        out.packets.into_iter().for_each(|packet| self.front.send(self.now_us, true, packet));
    }

    fn step_backend(&mut self, index: usize, packets: &[Vec<u8>]) {
        let Net { now_us, lenient, .. } = *self;
        let Backend { shard, sides, .. } = &mut self.backends[index];
        let mut out = Recorder::default();
        shard.take_in(Instant::from_micros(self.now_us), &parse_all(packets), &mut out);
        while let Some(ready) = shard.next_ready() {
            let known = |side: &Side| side.id == Some(ready.id) && side.end.is_none();
            let at = sides.iter().rposition(known).unwrap_or_else(|| {
                sides.push(Side { id: Some(ready.id), ..Side::default() });
                sides.len() - 1
            });
            handle_event(shard, &mut sides[at], ready, &self.exchanges, false, now_us, lenient);
        }
        shard.flush(&mut out);
        out.packets.into_iter().for_each(|packet| self.back.send(self.now_us, false, packet));
    }

    /// Enables a guard that screens unmatched segments, as in a worker.
    pub fn enable_guard(&mut self) {
        self.guard = Some(Guard::new(&self.relay_config.clone().build().unwrap(), 64));
    }

    /// Returns the packets that the guard admits, and transmits the guard's responses.
    fn screen(&mut self, mut packets: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let Some(mut guard) = self.guard.take() else { return packets };
        let now = self.now();
        if guard.wants_step(&self.relay, now) {
            self.step_relay(&[]);
        }
        let mut responses = Recorder::default();
        packets.retain(|packet| {
            let mut segments = [parse(packet)];
            if !self.relay.connections().look_up(&mut segments) {
                return true;
            }
            let mut out = [0; MAX_REPLY_LEN];
            match guard.screen(&self.relay, now, &segments[0], &mut out) {
                Verdict::Log => true,
                Verdict::Reply(len) => {
                    responses.packets.push(out[..len].to_vec());
                    false
                }
                Verdict::Reset | Verdict::Drop => false,
            }
        });
        guard.stepped();
        self.guard = Some(guard);
        self.transmit(responses);
        packets
    }

    fn step_relay(&mut self, packets: &[Vec<u8>]) {
        let mut out = Recorder::default();
        let segments = parse_all(packets);
        let now = self.now();
        self.relay.step(now, &segments, &mut out);
        self.backup.step(now, &segments, &mut CountingEgress::default());
        assert_eq!(self.relay.digest(), self.backup.digest(), "step {}", self.steps);
        self.steps += 1;
        if self.steps.is_multiple_of(self.check_every) {
            assert_eq!(self.relay.check(), Ok(()), "step {}", self.steps);
        }
        self.transmit(out);
    }

    /// Sets a backend's weight, as an operator command does.
    pub fn set_weight(&mut self, backend: u16, weight: u16, reset_connections: bool) {
        self.change(backend, BackendChange::Weight(weight), reset_connections);
    }

    /// Applies a backend change to the relay and its backup.
    pub fn change(&mut self, backend: u16, change: BackendChange, reset_connections: bool) {
        let command = BackendUpdate { pool: 0, backend, change, ends: reset_connections };
        let mut out = Recorder::default();
        self.relay.apply(self.now(), Input::Command(&command), &mut out).unwrap();
        self.backup
            .apply(self.now(), Input::Command(&command), &mut CountingEgress::default())
            .unwrap();
        self.transmit(out);
    }

    /// Reloads the relay and its backup with a new configuration.
    pub fn reload(&mut self, config: SettingsBuilder) {
        let (now, mut out) = (self.now(), Recorder::default());
        reload(&mut self.relay, now, &config, &mut out);
        reload(&mut self.backup, now, &config, &mut CountingEgress::default());
        assert_eq!(self.relay.check(), Ok(()));
        self.relay_config = config;
        self.transmit(out);
    }

    fn has_known_destination(&self, packet: &[u8]) -> bool {
        let Ok(segment) = Segment::parse(packet, Checksums::Verify) else { return false };
        let addr = segment.flow.local.addr;
        addr == self.addresses.0 || self.backends.iter().any(|backend| addr == backend.addr.into())
    }

    /// Sends each of the relay's packets on the link that leads to its destination.
    fn transmit(&mut self, out: Recorder) {
        for packet in out.packets {
            if self.lenient && !self.has_known_destination(&packet) {
                continue;
            }
            if parse(&packet).flow.local.addr == self.addresses.0 {
                self.front.send(self.now_us, false, packet);
            } else {
                self.back.send(self.now_us, true, packet);
            }
        }
    }

    /// Kills the relay. After `pause_us`, its backup takes over and gets a new backup.
    pub fn kill(&mut self, pause_us: u64) {
        assert_eq!(self.relay.full_digest(), self.backup.full_digest());
        self.front.drop_in_flight(false);
        self.back.drop_in_flight(true);
        let end = self.now_us + pause_us;
        while self.now_us < end {
            self.front.drop_in_flight(true);
            self.back.drop_in_flight(false);
            self.now_us = self.next_event(false).map_or(end, |at| at.clamp(self.now_us, end));
            self.run_applications();
        }
        self.front.drop_in_flight(true);
        self.back.drop_in_flight(false);
        let mut out = Recorder::default();
        self.backup.take_over(self.now());
        crate::support::kick(&mut self.backup, Instant::from_micros(self.now_us), &mut out);
        let bytes = saved(&self.backup);
        let restored = || restore(&self.relay_config, &bytes).expect("the snapshot must be valid");
        assert_eq!(restored().full_digest(), self.backup.full_digest());
        (self.relay, self.backup) = (restored(), without_prediction(restored()));
        self.transmit(out);
    }

    fn next_event(&self, relay: bool) -> Option<u64> {
        let deadline = |shard: &Shard| shard.next_deadline().map(Instant::as_micros);
        let backends = self.backends.iter().filter_map(|backend| deadline(&backend.shard));
        let links = [self.front.next_arrival_us(), self.back.next_arrival_us()];
        let relay = relay.then(|| deadline(&self.relay)).flatten();
        let own = links.into_iter().flatten().chain(deadline(&self.client)).chain(relay);
        own.chain(backends).chain(self.next_read_start()).min()
    }

    /// Returns the next time at which an application starts reading.
    fn next_read_start(&self) -> Option<u64> {
        let times = self
            .exchanges
            .iter()
            .flat_map(|exchange| [exchange.client_reads_at, exchange.backend_reads_at]);
        times.filter(|&at| at > self.now_us).min()
    }

    fn run_applications(&mut self) -> Vec<Vec<u8>> {
        let due = |shard: &Shard, now| shard.next_deadline().is_some_and(|at| at <= now);
        let [mut to_client, mut to_relay] = self.front.arrivals(self.now_us);
        if self.last_cut_off_port != 0 {
            to_client.retain(|packet| parse(packet).flow.local.port > self.last_cut_off_port);
            to_relay.retain(|packet| parse(packet).flow.remote.port > self.last_cut_off_port);
        }

        let [from_backends, from_relay] = self.back.arrivals(self.now_us);
        to_relay.extend(from_backends);
        let mut to_backends = vec![Vec::new(); self.backends.len()];
        for packet in from_relay {
            let addr = parse(&packet).flow.local.addr;
            let index = self.backends.iter().position(|backend| addr == backend.addr.into());
            let index = index.expect("the packet must be addressed to a backend");
            if self.backends[index].reachable {
                to_backends[index].push(packet);
            }
        }
        // An application that delayed reading gets no new event for the buffered data, so wake it explicitly.
        let reads = |at: u64| at == self.now_us;
        for side in &self.clients {
            let exchange = &self.exchanges[side.exchange.expect("a client must know its exchange")];
            if reads(exchange.client_reads_at) && side.end.is_none() {
                wake(&mut self.client, side);
            }
        }
        for backend in &mut self.backends {
            for side in &backend.sides {
                let exchange = side.exchange.and_then(|exchange| self.exchanges.get(exchange));
                if exchange.is_some_and(|exchange| reads(exchange.backend_reads_at))
                    && side.end.is_none()
                {
                    wake(&mut backend.shard, side);
                }
            }
        }
        if !to_client.is_empty() || due(&self.client, self.now()) {
            self.step_client(&to_client);
        }
        for (index, packets) in to_backends.into_iter().enumerate() {
            if !packets.is_empty() || due(&self.backends[index].shard, self.now()) {
                self.step_backend(index, &packets);
            }
        }
        to_relay
    }

    /// Runs until `done` returns true or `limit_us` of virtual time has passed. Returns the final result of `done`.
    pub fn run_until(&mut self, limit_us: u64, mut done: impl FnMut(&Net) -> bool) -> bool {
        let end = self.now_us + limit_us;
        while !done(self) {
            let Some(next) = self.next_event(true).filter(|&next| next <= end) else {
                self.now_us = end;
                return done(self);
            };
            self.now_us = self.now_us.max(next);
            let to_relay = self.run_applications();
            let to_relay = self.screen(to_relay);
            let due = self.relay.next_deadline().is_some_and(|at| at <= self.now());
            if !to_relay.is_empty() || due {
                self.step_relay(&to_relay);
            }
        }
        true
    }

    pub fn run(&mut self, us: u64) {
        self.run_until(us, |_| false);
    }

    /// Returns whether both sides of every exchange have received all data and closed.
    pub fn all_complete(&self) -> bool {
        (0..self.exchanges.len()).all(|exchange| {
            let (script, client) = (&self.exchanges[exchange], &self.clients[exchange]);
            client.received == script.down
                && client.end == Some(End::Closed)
                && self.backend_side(exchange).is_some_and(|backend| {
                    backend.received == HEADER_LEN + script.up && backend.end == Some(End::Closed)
                })
        })
    }

    /// Runs until all timers have expired, and asserts that no connection state remains.
    pub fn assert_empty(&mut self) {
        self.run(200_000_000);
        let left: Vec<_> = self.relay.connections().list(0).collect();
        assert!(left.is_empty(), "{left:#?}");
        assert_eq!(self.relay.check(), Ok(()));
        let memory = self.relay.memory();
        assert_eq!((memory.pool_used, memory.sent_used, memory.connections), (0, 0, 0));
        assert_eq!(self.relay.full_digest(), self.backup.full_digest());
    }
}

/// Triggers an event on a connection, so that its application processes it.
fn wake(shard: &mut Client, side: &Side) {
    if let Some(mut stream) = shard.stream(side.id.expect("the connection must be open")) {
        stream.set_timer(0);
    }
}

/// Runs the application logic for an event on a connection.
fn handle_event(
    shard: &mut Client,
    side: &mut Side,
    ready: Ready,
    exchanges: &[Exchange],
    client: bool,
    now_us: u64,
    lenient: bool,
) {
    side.end = side.end.or(ready.end);
    let Some(mut stream) = shard.stream(ready.id) else { return };
    // A backend first strips the PROXY header, if there is one.
    let mut proxy_header = [0; 28];
    if side.exchange.is_none()
        && stream.peek(0, &mut proxy_header) == 28
        && let Some(rest) = proxy_header.strip_prefix(b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c")
    {
        side.client_addr = rest.first_chunk().copied();
        stream.consume(proxy_header.len());
    }
    let mut record = [0; 5];
    if side.exchange.is_none() && stream.peek(0, &mut record) == 5 && record[..3] == [22, 3, 1] {
        let len = 5 + usize::from(u16::from_be_bytes([record[3], record[4]]));
        if stream.readable() < len {
            return;
        }
        stream.consume(len);
        side.preamble_done = true;
    }
    if side.exchange.is_none() && stream.readable() >= HEADER_LEN as usize {
        let mut header = [0; HEADER_LEN as usize];
        stream.peek(0, &mut header);
        side.exchange = Some(u64::from_le_bytes(header) as usize);
    }
    let Some(number) = side.exchange else { return };
    let Some(exchange) = exchanges.get(number) else {
        assert!(lenient, "unknown exchange {number}");
        return;
    };
    let reads_at = if client { exchange.client_reads_at } else { exchange.backend_reads_at };
    // Once the connection has ended, the remaining data is readable only briefly.
    if reads_at <= now_us || ready.end.is_some() {
        while stream.readable() > 0 {
            let bytes = stream.read_slice();
            for (offset, &byte) in (side.received..).zip(bytes) {
                let is_expected = lenient || byte == payload_byte(number, !client, offset);
                assert!(is_expected, "wrong byte at offset {offset} of exchange {number}");
            }
            let len = bytes.len();
            side.received += len as u64;
            stream.consume(len);
        }
        side.peer_closed |= stream.peer_closed();
    }
    if ready.end.is_some() {
        return;
    }
    if client && !std::mem::replace(&mut side.preamble_done, true) {
        assert_eq!(stream.write(exchange.preamble), exchange.preamble.len());
    }
    let total = if client { HEADER_LEN + exchange.up } else { exchange.down };
    while side.sent < total {
        let len = (total - side.sent).min(4096).min(stream.writable() as u64);
        let bytes: Vec<u8> =
            (0..len).map(|i| payload_byte(number, client, side.sent + i)).collect();
        let written = stream.write(&bytes);
        side.sent += written as u64;
        if written == 0 {
            break;
        }
    }
    let aborts = if client { exchange.client_aborts_after } else { exchange.backend_aborts_after };
    if aborts.is_some_and(|bytes| side.received >= bytes) {
        side.end = Some(End::Aborted);
        return stream.abort();
    }
    let waits = if client { exchange.client_waits } else { exchange.backend_waits };
    if side.sent == total && !side.closed && (side.peer_closed || !waits) {
        side.closed = true;
        stream.close();
    }
}

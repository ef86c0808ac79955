//! Interoperability tests with smoltcp as the client. Every received byte is verified.

use smoltcp::iface::{Config as IfaceConfig, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp;
use smoltcp::time::Instant as SmolInstant;
use smoltcp::wire::{HardwareAddress, IpAddress, IpCidr};

use engine::shard::Shard;
use engine::time::Instant;

use crate::support::link::{Link, Quality};
use crate::support::{
    CLIENT, CLIENT_V6, ECHO, FILE_LEN, HTTP, Recorder, SERVER, SERVER_V6, STREAM, STREAM_N, Step,
    body, config, parse_all, pattern, shard,
};

/// The client's network device, which holds the received packets and the packets to send.
#[derive(Default)]
struct Wire {
    arrived: std::collections::VecDeque<Vec<u8>>,
    sent: Vec<Vec<u8>>,
}

struct Arrived(Vec<u8>);
struct Sender<'a>(&'a mut Vec<Vec<u8>>);

impl RxToken for Arrived {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(&self.0)
    }
}

impl TxToken for Sender<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut packet = vec![0; len];
        let result = f(&mut packet);
        self.0.push(packet);
        result
    }
}

impl Device for Wire {
    type RxToken<'a> = Arrived;
    type TxToken<'a> = Sender<'a>;

    fn receive(&mut self, _: SmolInstant) -> Option<(Arrived, Sender<'_>)> {
        Some((Arrived(self.arrived.pop_front()?), Sender(&mut self.sent)))
    }

    fn transmit(&mut self, _: SmolInstant) -> Option<Sender<'_>> {
        Some(Sender(&mut self.sent))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.max_transmission_unit = 1500;
        capabilities.medium = Medium::Ip;
        capabilities
    }
}

struct Harness {
    now_us: u64,
    server: Shard,
    link: Link,
    wire: Wire,
    interface: Interface,
    sockets: SocketSet<'static>,
    handle: SocketHandle,
}

impl Harness {
    fn new(port: u16, (quality, ipv6): (Quality, bool), seed: u64) -> Harness {
        let (client, server) = match ipv6 {
            false => (IpCidr::new(CLIENT.into(), 24), IpAddress::from(SERVER)),
            true => (IpCidr::new(CLIENT_V6.into(), 64), IpAddress::from(SERVER_V6)),
        };
        let mut wire = Wire::default();
        let now = SmolInstant::from_micros(1_000_000);
        let mut interface = Interface::new(IfaceConfig::new(HardwareAddress::Ip), &mut wire, now);
        interface.update_ip_addrs(|addrs| {
            addrs.push(client).expect("the interface must have space for an address");
        });
        let buffer = || tcp::SocketBuffer::new(vec![0; 128 * 1024]);
        let socket = tcp::Socket::new(buffer(), buffer());
        let mut sockets = SocketSet::new(Vec::new());
        let handle = sockets.add(socket);
        let socket = sockets.get_mut::<tcp::Socket>(handle);
        let remote = (server, port);
        socket.connect(interface.context(), remote, 40_000).expect("connect must succeed");
        let server = shard(config());
        let link = Link::new(quality, seed);
        Harness { now_us: 1_000_000, server, link, wire, interface, sockets, handle }
    }

    fn socket(&mut self) -> &mut tcp::Socket<'static> {
        self.sockets.get_mut::<tcp::Socket>(self.handle)
    }

    /// Runs until `work` returns true or `limit_us` has elapsed. Returns whether `work` finished.
    fn run(
        &mut self,
        limit_us: u64,
        mut work: impl FnMut(&mut tcp::Socket<'static>) -> bool,
    ) -> bool {
        let end = self.now_us + limit_us;
        while self.now_us < end {
            let now = SmolInstant::from_micros(self.now_us as i64);
            self.interface.poll(now, &mut self.wire, &mut self.sockets);
            if work(self.socket()) {
                return true;
            }
            self.interface.poll(now, &mut self.wire, &mut self.sockets);
            for packet in std::mem::take(&mut self.wire.sent) {
                self.link.send(self.now_us, true, packet);
            }
            let smol =
                self.interface.poll_at(now, &self.sockets).map(|at| at.total_micros() as u64);
            let deadline = self.server.next_deadline().map(Instant::as_micros);
            let next = [smol, deadline, self.link.next_arrival_us()].into_iter().flatten().min();
            self.now_us = next.unwrap_or(end).max(self.now_us + 1);
            let [to_client, to_server] = self.link.arrivals(self.now_us);
            self.wire.arrived.extend(to_client);
            let mut out = Recorder::default();
            self.server.step(Instant::from_micros(self.now_us), &parse_all(&to_server), &mut out);
            for packet in out.packets {
                self.link.send(self.now_us, false, packet);
            }
        }
        false
    }

    /// Reads all available data and compares it with the stream pattern.
    fn read(socket: &mut tcp::Socket<'static>, received: &mut u64) {
        while socket.can_recv() {
            let result = socket.recv(|bytes| {
                for (at, byte) in (*received..).zip(&*bytes) {
                    assert_eq!(*byte, pattern(at), "byte {at}");
                }
                (bytes.len(), bytes.len())
            });
            *received += result.expect("recv must succeed") as u64;
        }
    }
}

/// Returns each link quality twice, once for IPv4 and once for IPv6.
fn link_variants() -> impl Iterator<Item = (Quality, bool)> {
    let both = |quality| [(quality, false), (quality, true)];
    let qualities =
        [Quality::perfect(1_000), Quality::lossy(2_000, 30), Quality::erratic(2_000, 20)];
    qualities.into_iter().flat_map(both)
}

#[test]
fn download_matches_pattern() {
    for (seed, link) in (0..).zip(link_variants()) {
        let mut harness = Harness::new(STREAM, link, seed);
        let mut received = 0;
        let done = harness.run(120_000_000, |socket| {
            Harness::read(socket, &mut received);
            received >= 1 << 20
        });
        assert!(done, "{received}");
    }
}

#[test]
fn echoes_half_a_megabyte_and_closes() {
    const TOTAL: u64 = 1 << 19;
    for (seed, link) in (0..).zip(link_variants()) {
        let mut harness = Harness::new(ECHO, link, seed);
        let (mut sent, mut received) = (0, 0);
        let done = harness.run(240_000_000, |socket| {
            while sent < TOTAL && socket.can_send() {
                let chunk: Vec<u8> = (sent..TOTAL.min(sent + 4096)).map(pattern).collect();
                sent += socket.send_slice(&chunk).expect("send must succeed") as u64;
                if sent == TOTAL {
                    socket.close();
                }
            }
            Harness::read(socket, &mut received);
            // Wait for the complete echo and the server's FIN.
            received == TOTAL && !socket.may_recv()
        });
        assert!(done, "sent {sent} bytes, received {received}");
        harness.run(1_000_000, |_| false);
        assert_eq!(harness.server.stats().resets_sent, 0);
        assert_eq!(harness.server.memory().connections, 0, "the client's ACK must end LAST-ACK");
    }
}

#[test]
fn requested_stream_ends_with_fin() {
    for (seed, link) in (0..).zip(link_variants()) {
        let mut harness = Harness::new(STREAM_N, link, seed);
        let (mut requested, mut received) = (false, 0);
        let done = harness.run(120_000_000, |socket| {
            if !requested && socket.can_send() {
                socket.send_slice(b"300000\n").expect("send must succeed");
                requested = true;
            }
            Harness::read(socket, &mut received);
            received == 300_000 && !socket.may_recv()
        });
        assert!(done, "{received}");
    }
}

#[test]
fn file_served_by_reference_arrives_intact() {
    for (seed, link) in (0..).zip(link_variants()) {
        let mut harness = Harness::new(HTTP, link, seed);
        let (mut requested, mut response) = (false, Vec::new());
        let done = harness.run(120_000_000, |socket| {
            if !requested && socket.can_send() {
                let request = b"GET /file.bin HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
                socket.send_slice(request).expect("send must succeed");
                requested = true;
            }
            while socket.can_recv() {
                let result = socket.recv(|bytes| {
                    response.extend_from_slice(bytes);
                    (bytes.len(), ())
                });
                result.expect("recv must succeed");
            }
            requested && !socket.may_recv()
        });
        assert!(done, "{}", response.len());
        let body = body(&response);
        let expected: Vec<u8> = (7..7 + FILE_LEN).map(pattern).collect();
        assert!(body == expected, "{} bytes", body.len());
    }
}

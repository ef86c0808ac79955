//! Tests the generator against a server shard over an in-memory link.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use engine::content::Content;
use engine::egress::{Egress, Outgoing};
use engine::settings::{ServiceKind, ServiceSettings, SettingsBuilder, StreamLength};
use engine::shard::{Arrival, Input, NO_SLOT, Shard};
use engine::time::Instant;
use engine::wire::ethernet::{self, Mac};
use engine::wire::segment::Segment;
use engine::wire::{Checksums, arp, checksum, ipv6, ndp};
use hw_profiles::{Idle, IdleStrategy};
use worker::{MemoryNic, Wire};

use super::backoff::IdleBackoff;
use super::generator::Generator;
use super::{Plan, Unreachable};
use crate::cli::{Cli, Command, load::BackendArgs};
use crate::load::transport::{Events, Failure, Notice, Stream, Transport};
use engine::buffer::pattern;

const CLIENT_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
const SERVER_MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);
const SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
const SERVER_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x100);
const ECHO: u16 = 7;
const STREAM: u16 = 19;
/// Poll limit, far above what any test needs.
const MAX_POLLS: usize = 100_000;

/// A server shard on the in-memory link. It also replies to ARP requests and neighbor solicitations.
struct Server {
    wire: Wire,
    shard: Shard,
}

struct ToClient<'a>(&'a Wire);

impl Egress for ToClient<'_> {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        let ethertype = match packet.remote.is_ipv4() {
            true => ethernet::ETHERTYPE_IPV4,
            false => ethernet::ETHERTYPE_IPV6,
        };
        let mut header = packet.header.to_vec();
        checksum::finish_tcp(&mut header, packet.ip_header_len.into(), packet.payload);
        self.0.deliver(frame(ethertype, &[header, packet.payload.concat()].concat()));
    }
}

impl Server {
    fn new(wire: Wire) -> Server {
        let endless = StreamLength::Endless;
        let stream = ServiceKind::Stream { length: endless, rate_bps: None, seed: 0 };
        let services = vec![
            ServiceSettings::new("echo", ECHO, ServiceKind::Echo),
            ServiceSettings::new("stream", STREAM, stream),
        ];
        let config = SettingsBuilder::default().with(|it| {
            it.services = services;
            it.isn_key = [3; 16];
        });
        let shard = Shard::new(0, config.build().unwrap(), Arc::new(Content::default()));
        Server { wire, shard }
    }

    /// Processes the pending frames and sends the responses.
    fn run(&mut self, now_ns: u64) {
        let frames: Vec<Vec<u8>> = std::iter::from_fn(|| self.wire.take()).collect();
        let mut segments = Vec::new();
        for frame in &frames {
            let (header, packet) = ethernet::Header::parse(frame).unwrap();
            if header.ethertype == ethernet::ETHERTYPE_ARP {
                let query = arp::Packet::parse(packet).unwrap();
                assert_eq!((query.target_ip, header.destination), (SERVER, Mac::BROADCAST));
                self.wire.deliver(arp_reply(&query));
            } else if let Some(ndp::Message::Solicitation(solicitation)) = parse_ndp(packet) {
                assert_eq!(solicitation.target, SERVER_V6);
                self.wire.deliver(advertisement());
            } else {
                assert_eq!((header.destination, header.source), (SERVER_MAC, CLIENT_MAC));
                segments.push(Segment::parse(packet, Checksums::Verify).unwrap());
            }
        }
        let now = Instant::from_micros(5_000_000 + now_ns / 1000);
        let arrivals =
            segments.iter().map(|segment| Arrival { packet: segment.packet, slot: NO_SLOT });
        let arrivals = Vec::from_iter(arrivals);
        self.shard.apply(now, Input::Segments(&arrivals), &mut ToClient(&self.wire)).unwrap();
    }
}

/// Builds a frame from the server to the client.
fn frame(ethertype: u16, packet: &[u8]) -> Vec<u8> {
    let link = ethernet::Header { destination: CLIENT_MAC, source: SERVER_MAC, ethertype };
    [&link.to_bytes(), packet].concat()
}

fn arp_reply(query: &arp::Packet) -> Vec<u8> {
    frame(ethernet::ETHERTYPE_ARP, &query.reply(SERVER_MAC).to_bytes())
}

fn parse_ndp(packet: &[u8]) -> Option<ndp::Message> {
    ndp::Message::parse(&ipv6::Packet::parse(packet).ok()?, Checksums::Verify).ok()
}

/// Builds a neighbor advertisement for the server's MAC address.
fn advertisement() -> Vec<u8> {
    let (target, target_mac) = (SERVER_V6, Some(SERVER_MAC));
    let response = ndp::Advertisement { target, target_mac, solicited: true, replaces: true };
    frame(ethernet::ETHERTYPE_IPV6, &response.to_bytes("fd77::2".parse().unwrap()))
}

fn args(extra_args: &str) -> BackendArgs {
    args_with("10.0.0.2/24", extra_args)
}

fn args_with(address: &str, extra_args: &str) -> BackendArgs {
    use clap::Parser;
    let line = format!(
        "holdfast-perf rpc --target {SERVER}:7 --device x --profile memif --address {address} {extra_args}"
    );
    match Cli::parse_from(line.split_whitespace()).command {
        Command::Rpc(args) => args.common.backend,
        other => panic!("{other:?}"),
    }
}

fn generator(
    args: &BackendArgs,
    target: SocketAddr,
    connections: u32,
) -> (Generator<MemoryNic>, Wire) {
    let (nic, wire) = MemoryNic::new(CLIENT_MAC, 1500);
    let plan = Plan::new(args, target, connections).unwrap();
    let idle = Idle {
        strategy: IdleStrategy::Spin,
        spin_polls: 0,
        yield_polls: 0,
        sleep_us: 1,
        coalesce_us: 0,
    };
    (plan.generator(nic, None, IdleBackoff::new(idle), "memory"), wire)
}

struct World {
    generator: Generator<MemoryNic>,
    server: Server,
    notices: Vec<Notice>,
}

impl World {
    fn new(port: u16, connections: u32, extra_args: &str) -> World {
        let query = arp::Packet::request(CLIENT_MAC, Ipv4Addr::new(10, 0, 0, 2), SERVER);
        World::with(&args(extra_args), (SERVER, port).into(), connections, arp_reply(&query))
    }

    fn over_ipv6(port: u16, connections: u32, extra_args: &str) -> World {
        let args = args_with("fd77::2/64", extra_args);
        World::with(&args, (SERVER_V6, port).into(), connections, advertisement())
    }

    /// Creates the test setup. `response` is the frame that gives the generator the server's MAC address.
    fn with(args: &BackendArgs, target: SocketAddr, connections: u32, response: Vec<u8>) -> World {
        let (mut generator, wire) = generator(args, target, connections);
        let server = Server::new(wire);
        assert!(
            !generator.resolve_next_hop(Duration::ZERO),
            "next hop must not resolve before a reply arrives"
        );
        server.wire.deliver(response);
        assert!(generator.resolve_next_hop(Duration::from_secs(1)));
        World { generator, server, notices: Vec::new() }
    }

    /// Polls and passes each notice to `handle` until it returns true.
    fn run(&mut self, mut handle: impl FnMut(&mut Generator<MemoryNic>, Notice) -> bool) {
        for _ in 0..MAX_POLLS {
            self.generator.poll(0, &mut self.notices).unwrap();
            for notice in std::mem::take(&mut self.notices) {
                if handle(&mut self.generator, notice) {
                    return;
                }
            }
            self.server.run(self.generator.now_ns());
        }
        panic!("condition not met within the poll limit");
    }
}

#[test]
fn connections_from_all_sources_exchange_and_close() {
    const CONNECTIONS: u32 = 600;
    let mut world =
        World::new(ECHO, CONNECTIONS, "--sources 10.0.0.3-10.0.0.8 --ports 65436-65535");
    assert_eq!(
        world.generator.local_endpoints(),
        "10.0.0.3-10.0.0.8, ports 65436-65535: 600 connections"
    );
    for index in 0..CONNECTIONS {
        world.generator.open(index).unwrap();
    }
    assert_eq!(world.generator.open(CONNECTIONS), Err(Failure::NoPorts));
    let (mut opened, mut closed) = (0, 0);
    world.run(|generator, notice| {
        let index = notice.index;
        let text = index.to_string();
        if notice.events.intersects(Events::OPENED) {
            opened += 1;
            assert_eq!(generator.stream(index).unwrap().write(text.as_bytes()), text.len());
        }
        assert!(
            !notice.events.intersects(Events::WRITABLE),
            "unexpected WRITABLE event without a partial write"
        );
        if notice.events.intersects(Events::READABLE) {
            let mut stream = generator.stream(index).unwrap();
            let len = stream.read(|bytes| assert_eq!(bytes, text.as_bytes()));
            assert_eq!(len, text.len());
            stream.shut_down();
        }
        if notice.events.intersects(Events::CLOSED) {
            assert_eq!(notice.failure, None);
            assert!(generator.stream(index).is_none());
            closed += 1;
        }
        closed == CONNECTIONS
    });
    assert_eq!(opened, CONNECTIONS);
    for _ in 0..CONNECTIONS {
        world.generator.poll(0, &mut world.notices).unwrap();
        world.server.run(world.generator.now_ns());
    }
    assert_eq!(world.server.shard.memory().connections, 0);
}

#[test]
fn pattern_is_echoed_intact_over_ipv4_and_ipv6() {
    check_pattern_echo(World::new(ECHO, 1, ""));
    check_pattern_echo(World::over_ipv6(ECHO, 1, ""));
}

fn check_pattern_echo(mut world: World) {
    const TOTAL: u64 = 5_000_000;
    world.generator.open(0).unwrap();
    let (mut up, mut down) = (0, 0);
    world.run(|generator, notice| {
        if notice.events.intersects(Events::CLOSED) {
            assert_eq!(notice.failure, None);
            return true;
        }
        let mut stream = generator.stream(0).unwrap();
        if notice.events.intersects(Events::OPENED | Events::WRITABLE) && up < TOTAL {
            up += stream.write_pattern(up, TOTAL - up);
            if up == TOTAL {
                stream.shut_down();
            }
        }
        if notice.events.intersects(Events::READABLE) {
            stream.read(|bytes| {
                assert_eq!(pattern::matching(down, bytes), bytes.len());
                down += bytes.len() as u64;
            });
        }
        false
    });
    assert_eq!((up, down), (TOTAL, TOTAL));
}

#[test]
fn abort_resets_the_peer_and_frees_the_local_port() {
    let mut world = World::new(STREAM, 1, "--ports 5000-5000");
    world.generator.open(0).unwrap();
    assert_eq!(world.generator.open(1), Err(Failure::NoPorts));
    world.run(|generator, notice| {
        generator.stream(notice.index).unwrap().abort();
        assert!(generator.stream(notice.index).is_none());
        true
    });
    world.generator.poll(0, &mut world.notices).unwrap();
    world.server.run(world.generator.now_ns());
    assert_eq!(world.server.shard.memory().connections, 0);
    world.generator.open(1).unwrap();
    world.run(|_, notice| notice.index == 1 && notice.events.intersects(Events::OPENED));
}

#[test]
fn connection_to_closed_port_is_refused() {
    let mut world = World::new(8, 1, "");
    world.generator.open(0).unwrap();
    world.run(|_, notice| {
        assert_eq!((notice.index, notice.failure), (0, Some(Failure::Refused)));
        true
    });
}

#[test]
fn connections_of_an_earlier_run_are_reset() {
    let mut world = World::new(STREAM, 1, "");
    world.generator.open(0).unwrap();
    world.run(|_, notice| notice.events.intersects(Events::READABLE));
    (world.generator, world.server.wire) = generator(&args(""), (SERVER, ECHO).into(), 1);
    let query = arp::Packet::request(CLIENT_MAC, Ipv4Addr::new(10, 0, 0, 2), SERVER);
    world.server.wire.deliver(arp_reply(&query));
    for round in 0..10 {
        world.generator.poll(0, &mut world.notices).unwrap();
        // Advance the time so that the server's timers fire.
        world.server.run(1_000_000_000 * (round + 1));
    }
    assert_eq!(world.server.shard.memory().connections, 0);
}

#[test]
fn malformed_and_unrelated_frames_are_counted() {
    let mut world = World::new(ECHO, 1, "");
    world.generator.open(0).unwrap();
    world.run(|_, notice| notice.events.intersects(Events::OPENED));
    world.server.wire.deliver(vec![0; 5]);
    let mut lldp = vec![0; 60];
    lldp[12..14].copy_from_slice(&[0x88, 0xcc]);
    world.server.wire.deliver(lldp);
    world.generator.poll(0, &mut world.notices).unwrap();
    let warnings = world.generator.take_warnings();
    assert!(warnings[0].starts_with("1 received frames were malformed"), "{warnings:?}");
    assert!(
        warnings[1].starts_with("1 received frames were not addressed to the generator"),
        "{warnings:?}"
    );
}

#[test]
fn invalid_options_are_rejected_before_opening_the_device() {
    let error_for = |extra_args: &str, connections| {
        Plan::new(&args(extra_args), (SERVER, ECHO).into(), connections).err().unwrap().to_string()
    };
    assert!(error_for("--ports 1-10", 11).contains("10.0.0.2, ports 1-10: 10 connections"));
    assert!(error_for("--sources 10.0.0.90-10.0.0.110", 1).contains("--sources"));
    let v6 = Plan::new(&args(""), "[::1]:7".parse().unwrap(), 1).err().unwrap();
    assert!(v6.to_string().contains("different IP versions"), "{v6}");
}

#[test]
fn ipv6_connections_open_from_multiple_addresses() {
    let mut world = World::over_ipv6(ECHO, 60, "--sources fd77::10-fd77::15 --ports 5000-5009");
    (0..60).for_each(|index| world.generator.open(index).unwrap());
    let mut opened = 0;
    world.run(|_, notice| {
        opened += u32::from(notice.events.intersects(Events::OPENED));
        opened == 60
    });
    assert_eq!(
        world.generator.local_endpoints(),
        "fd77::10-fd77::15, ports 5000-5009: 60 connections"
    );
}

#[test]
fn unreachable_error_names_the_next_hop() {
    let unreachable = |hop| {
        let hop = IpAddr::from([10, 0, 0, hop]);
        Unreachable { hop, target: SERVER.into(), device: "eth0".to_owned() }.to_string()
    };
    assert!(unreachable(100).starts_with("the target 10.0.0.100 did not respond to ARP"));
    assert!(unreachable(1).starts_with("the gateway 10.0.0.1 did not respond to ARP"));
}

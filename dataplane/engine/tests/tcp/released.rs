//! API compatibility test, written against the releases. The items it uses must keep their names and meaning. If a
//! rename breaks this file, add a deprecated alias instead of changing the file.

#![allow(deprecated, clippy::disallowed_types)]

use std::sync::Arc;

use engine::addr::{Addr, Endpoint, Flow};
use engine::config::{
    Balance, Commit, Config, ConfigError, PoolConfig, PoolOptions, ProxyHeader, Replay,
    ServiceConfig, ServiceKind, ServiceOptions, StandbyOptions, StreamLength, TcpConfig,
    TlsOptions,
};
use engine::content::Content;
use engine::egress::{Egress, Outgoing};
use engine::seq::SeqNumber;
use engine::shard::{ConnectionId, Coverage, Ended, Protection, ReloadError, ReplayCause, Shard};
use engine::tcp::State;
use engine::time::Instant;
use engine::wire::Checksums;
use engine::wire::checksum::finish_tcp;
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader};
use engine::wire::tcp::{Flags, Options, Timestamps};

const VIP: Addr = Addr::from_ipv4_octets([192, 0, 2, 1]);
const CLIENT: Addr = Addr::from_ipv4_octets([192, 0, 2, 9]);

#[derive(Default)]
struct Wire(Vec<Vec<u8>>);

impl Egress for Wire {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        assert_eq!((packet.remote, packet.ip_header_len), (CLIENT, 20));
        let mut header = packet.header.to_vec();
        finish_tcp(&mut header, packet.ip_header_len.into(), packet.payload);
        assert_eq!(packet.payload_len as usize, packet.payload.concat().len());
        self.0.push([header, packet.payload.concat()].concat());
    }
}

fn segment(flags: Flags, seq: u32, ack: u32, data: &[u8]) -> Vec<u8> {
    let flow = Flow { local: Endpoint::new(CLIENT, 40_000), remote: Endpoint::new(VIP, 7) };
    let options =
        Options { timestamps: Some(Timestamps { value: 5, echo: 0 }), ..Options::default() };
    let (seq, ack) = (SeqNumber(seq), SeqNumber(ack));
    let header = SegmentHeader { flow, seq, ack, flags, window: 60_000, options };
    let mut bytes = vec![0; MAX_HEADER_LEN];
    let len = header.emit(data.len() as u16, &mut bytes);
    bytes.truncate(len);
    finish_tcp(&mut bytes, 20, &[data]);
    bytes.extend_from_slice(data);
    bytes
}

fn step(shard: &mut Shard, now_us: u64, packet: &[u8]) -> Vec<Vec<u8>> {
    let mut wire = Wire::default();
    let segment = Segment::parse(packet, Checksums::Verify).expect("the packet is a valid segment");
    shard.step(Instant::from_micros(now_us), &[segment], &mut wire);
    wire.0
}

#[test]
fn first_release_api_still_works() {
    let stream = ServiceKind::Stream { length: StreamLength::Endless, rate_bps: None, seed: 0 };
    let config = Config {
        vips: vec![VIP],
        shards: 1,
        services: vec![
            ServiceConfig {
                commit: Commit::Swmu,
                ..ServiceConfig::new("echo", 7, ServiceKind::Echo)
            },
            ServiceConfig::new("stream", 19, stream),
        ],
        tcp: TcpConfig { delayed_ack_us: 1000, ..TcpConfig::default() },
        ..Config::default()
    };
    let content = Content::new([]).expect("empty content is valid");
    let mut shard = Shard::new(0, config.into(), content.into());

    let responses = step(&mut shard, 10, &segment(Flags::SYN, 100, 0, &[]));
    let response =
        Segment::parse(&responses[0], Checksums::Verify).expect("the response is a valid SYN-ACK");
    assert_eq!((response.flags, response.ack), (Flags::SYN | Flags::ACK, SeqNumber(101)));
    let isn = response.seq.0;
    let responses = step(&mut shard, 20, &segment(Flags::ACK, 101, isn + 1, b"hello"));
    let echoed = responses.iter().any(|packet| packet.ends_with(b"hello"));
    assert!(echoed, "{responses:?}");

    let connection = shard.connections(0).next().expect("the shard has one connection");
    assert_eq!((connection.state, connection.bytes_in), (State::Established, 5));
    assert!(shard.next_deadline().is_some() && shard.counters().established == 1);
    let mut saved = Vec::new();
    shard.save(&mut saved);
    assert!(!saved.is_empty());
}

/// Uses exhaustive literals, which a new field or a changed type would break.
#[rustfmt::skip]
fn relay(replay: Replay) -> Config {
    let backends = PoolConfig::new("", &[80, 81].map(|port| Endpoint::new(CLIENT, port))).backends;
    let pool = PoolConfig {
        name: "p".into(), backends, balance: Balance::Least, sources: vec![VIP], proxy_header: ProxyHeader::V2,
        forward: false, direct: false, connect_timeout_us: 7000u64, queue_us: 8u64, slow_start_us: 9u64, replay,
        replay_kib: 3u32,
    };
    let service = ServiceConfig {
        name: "s".into(), port: 7u16, ports: vec![], vips: vec![VIP], kind: ServiceKind::Relay { pool: 0 },
        commit: Commit::All, nagle: true, dscp: 1u8, congestion: Default::default(), keepalive: None,
        send_buffer_bytes: 5000u32, recv_buffer_bytes: 6000u32, initial_recv_buffer_bytes: 7000u32, backlog: 8u32,
        cookies_above: 9u32, limits: Default::default(), idle_timeout_us: Some(10_000u64), user_timeout_us: None,
        max_segment_bytes: Some(900u16), clients: Default::default(),
    };
    Config {
        vips: vec![VIP], shards: 1u16, max_connections: 9u32, pool_blocks: 99u32, tx_segments: 99u32,
        max_packets_per_step: 9u32, mtu: 999u16, isn_key: [9; 16], tcp: TcpConfig::default(),
        services: vec![service], sources: Default::default(), pools: vec![pool],
    }
}

#[rustfmt::skip]
const _EXHAUSTIVE_PATTERNS: fn(Balance, Ended) = |balance, ended| {
    let (Balance::RoundRobin | Balance::Least | Balance::Source) = balance;
    let Ended {
        flow: _, behind: _, service: _, server: _, bytes_in: _, bytes_out: _, lasted_us: _, waited_ms: _, why: _,
        coverage: _,
    } = ended;
};

fn connect(shard: &mut Shard) {
    let responses = step(shard, 10, &segment(Flags::SYN, 100, 0, &[]));
    let isn = Segment::parse(&responses[0], Checksums::Verify).expect("a SYN-ACK").seq.0;
    step(shard, 20, &segment(Flags::ACK, 101, isn + 1, &[]));
}

fn standby() -> Arc<[PoolOptions]> {
    let mut options = PoolOptions::default();
    options.standby = Some(StandbyOptions::default());
    [options].into()
}

#[test]
fn shard_returns_the_configuration_that_it_was_given() {
    for (replay, forward, direct) in [
        (Replay::Plain, false, true),
        (Replay::Http, false, false),
        (Replay::Off, true, true),
        (Replay::Off, true, false),
    ] {
        let mut config = relay(replay);
        (config.pools[0].forward, config.pools[0].direct) = (forward, direct);
        let shard = Shard::new(0, Arc::new(config.clone()), Arc::default());
        assert_eq!((&*shard.settings().0, shard.pool_options().len()), (&config, 0));
        assert_eq!(toml::from_str(&toml::to_string(&config).unwrap()), Ok(config));
    }
}

#[test]
fn options_that_precede_a_reload_apply_to_its_pools() {
    let mut config = relay(Replay::Off);
    let empty = Config { services: vec![], pools: vec![], ..config.clone() };
    let mut shard = Shard::new(0, empty.into(), Arc::default());
    shard.set_pool_options(standby());
    let mut reload = |config: &Config| {
        shard.reload(Instant::ZERO, config, &Arc::default(), &mut Wire::default())
    };
    assert_eq!(reload(&config), Ok(()));
    (config.pools[0].forward, config.pools[0].replay) = (true, Replay::Http);
    assert!(matches!(
        reload(&config),
        Err(ReloadError::Invalid(ConfigError::ForwardedReplay { .. }))
    ));
    connect(&mut shard);
    assert_eq!(shard.protection(ConnectionId(0)), Some(Protection::Protected));
    assert_eq!(shard.pool_options(), &standby());
}

#[test]
fn replay_takes_precedence_over_a_standby() {
    let mut shard = Shard::new(0, relay(Replay::Http).into(), Arc::default());
    shard.set_pool_options(standby());
    connect(&mut shard);
    assert_eq!(shard.coverage(ConnectionId(0)), Some(Coverage::Covered));
    assert_eq!(
        shard.protection(ConnectionId(0)),
        Some(Protection::Unprotected(ReplayCause::Reload))
    );
}

#[test]
fn early_commit_rule_never_gets_a_handshake() {
    for (commit, handshakes) in [(Commit::All, 1), (Commit::Early, 0)] {
        let service = ServiceConfig { commit, ..ServiceConfig::new("echo", 7, ServiceKind::Echo) };
        let config = Config { services: vec![service], ..Config::default() };
        let (mut shard, mut options) =
            (Shard::new(0, config.into(), Arc::default()), ServiceOptions::default());
        options.tls = Some(TlsOptions::default());
        shard.set_service_options([options].into());
        connect(&mut shard);
        assert_eq!(
            (shard.handshakes_in_progress(), shard.connections(0).count()),
            (handshakes, handshakes)
        );
    }
}

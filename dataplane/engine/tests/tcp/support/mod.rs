//! Test support: packet recording and parsing, a seeded random number generator, a scripted peer, and a pair of shards
//! connected by an unreliable link.

pub mod link;
pub mod pair;
pub mod peer;
pub mod replicated;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use engine::addr::{Addr, Endpoint};
use engine::content::{Content, SourceFile};
use engine::egress::{Egress, Outgoing};
use engine::service::ByteStream;
use engine::settings::{
    PoolMode, Replay, ReplaySettings, ServiceKind, ServiceSettings, SettingsBuilder, StreamLength,
    TcpConfig,
};
use engine::shard::{
    Arrival, Client, Input, InputError, NO_SLOT, NewSettings, Restoring, Saving, Shard,
};
use engine::snapshot::SnapshotError;
use engine::time::Instant;
use engine::wire::Checksums;
use engine::wire::checksum::finish_tcp;
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len};
pub use random::Random;

pub const ECHO: u16 = 7;
pub const DISCARD: u16 = 9;
pub const STREAM: u16 = 19;
pub const STREAM_N: u16 = 20;
pub const HTTP: u16 = 80;
/// Length of the web service's only file, which contains the stream pattern starting at byte 7.
pub const FILE_LEN: u64 = 700_001;
/// Index of the discard service, which clients use to consume incoming data.
pub const DISCARD_INDEX: u16 = 1;

pub const SERVER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 9);
pub const SERVER_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x64);
pub const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 9);

/// An egress that records the emitted packets with their checksums filled in.
#[derive(Default)]
pub struct Recorder {
    pub packets: Vec<Vec<u8>>,
    /// The next hop of each emitted packet.
    pub next_hops: Vec<Addr>,
}

impl Egress for Recorder {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        let mut bytes = packet.header.to_vec();
        finish_tcp(&mut bytes, packet.ip_header_len.into(), packet.payload);
        packet.payload.iter().for_each(|part| bytes.extend_from_slice(part));
        assert_eq!(bytes.len(), packet.header.len() + usize::from(packet.payload_len));
        self.packets.push(bytes);
        self.next_hops.push(packet.remote);
    }
}

/// Parses a packet and verifies its checksums.
pub fn parse(packet: &[u8]) -> Segment<'_> {
    Segment::parse(packet, Checksums::Verify).expect("an emitted packet must be well-formed")
}

pub fn parse_all(packets: &[Vec<u8>]) -> Vec<Segment<'_>> {
    packets.iter().map(|packet| parse(packet)).collect()
}

pub fn build_packet(header: &SegmentHeader, data: &[u8]) -> Vec<u8> {
    let mut bytes = [0; MAX_HEADER_LEN];
    let len = header.emit(data.len() as u16, &mut bytes);
    finish_tcp(&mut bytes[..len], ip_header_len(header.flow.local.addr), &[data]);
    [&bytes[..len], data].concat()
}

pub fn stream(length: StreamLength) -> ServiceKind {
    ServiceKind::Stream { length, rate_bps: None, seed: 0 }
}

/// Returns a configuration with the built-in services on their usual ports.
pub fn config() -> SettingsBuilder {
    SettingsBuilder::default().with(|it| {
        it.max_connections = 64;
        it.pool_blocks = 4096;
        it.tx_segments = 8192;
        it.services = vec![
            ServiceSettings::new("echo", ECHO, ServiceKind::Echo),
            ServiceSettings::new("discard", DISCARD, ServiceKind::Discard),
            ServiceSettings::new("stream", STREAM, stream(StreamLength::Endless)),
            ServiceSettings::new("stream-n", STREAM_N, stream(StreamLength::Requested)),
            ServiceSettings::new(
                "web",
                HTTP,
                ServiceKind::Http { root: "www".to_owned(), directory_index: false },
            ),
        ];
        it.isn_key = *b"a key for tests.";
        it.tcp = TcpConfig { msl_us: 1_000_000, ..TcpConfig::default() };
    })
}

/// Returns a configuration whose only service is driven by the test, like an application.
pub fn app_config(port: u16) -> SettingsBuilder {
    config()
        .with(|it| it.services = vec![ServiceSettings::new("program", port, ServiceKind::External)])
}

pub fn shard(config: SettingsBuilder) -> Shard {
    Shard::new(0, config.build().unwrap(), content())
}

pub fn client_shard(config: SettingsBuilder) -> Client {
    shard(config).into()
}

/// Applies the packets of parsed segments, which must be valid.
pub trait Step {
    fn step(&mut self, now: Instant, segments: &[Segment<'_>], out: &mut impl Egress);
}

impl Step for Shard {
    fn step(&mut self, now: Instant, segments: &[Segment<'_>], out: &mut impl Egress) {
        let arrivals =
            segments.iter().map(|segment| Arrival { packet: segment.packet, slot: NO_SLOT });
        self.apply(now, Input::Segments(&Vec::from_iter(arrivals)), out).unwrap();
    }
}

pub fn saved(shard: &Shard) -> Vec<u8> {
    let mut bytes = Vec::new();
    shard.save(&mut bytes);
    bytes
}

pub fn restore(config: &SettingsBuilder, bytes: &[u8]) -> Result<Shard, SnapshotError> {
    Shard::restore(config.clone().build().unwrap(), content(), bytes)
}

/// Copies a shard through a snapshot, and pauses wherever that is possible.
pub fn copy_of(shard: &Shard, config: &SettingsBuilder) -> Shard {
    let mut slice = Vec::new();
    let mut saving = Saving::begin(shard, &mut slice);
    let mut slices = std::collections::VecDeque::new();
    while saving.save_slice(shard, 0, &mut slice) {
        slices.push_back(std::mem::take(&mut slice));
    }
    slices.push_back(slice);
    assert!(
        slices.make_contiguous().concat() == saved(shard),
        "slices must not change the snapshot"
    );

    let mut restoring =
        Restoring::begin(config.clone().build().unwrap(), content(), &slices[0]).unwrap();
    while restoring.restore_slice(&mut slices, 0).expect("the snapshot must be valid") {}
    restoring.finish(&slices[0]).unwrap()
}

pub fn reload(shard: &mut Shard, now: Instant, config: &SettingsBuilder, out: &mut impl Egress) {
    try_reload(shard, now, config, &content(), out).expect("the reload must succeed");
}

pub fn try_reload(
    shard: &mut Shard,
    now: Instant,
    config: &SettingsBuilder,
    content: &Arc<Content>,
    out: &mut impl Egress,
) -> Result<(), InputError> {
    let config = &config.clone().build().unwrap();
    let settings = NewSettings { number: 1, config, content, unchecked: &[] };
    shard.apply(now, Input::Settings(settings), out)
}

/// Returns content with a single file, `/file.bin`.
pub fn content() -> Arc<Content> {
    static CONTENT: LazyLock<Arc<Content>> = LazyLock::new(|| {
        let bytes = (7..7 + FILE_LEN).map(pattern).collect();
        let file = SourceFile::new("www", "/file.bin", bytes, 1_700_000_000);
        Arc::new(Content::new([file]).expect("the file must be valid"))
    });
    Arc::clone(&CONTENT)
}

pub fn server(port: u16) -> Endpoint {
    Endpoint::new(SERVER, port)
}

pub fn client(port: u16) -> Endpoint {
    Endpoint::new(CLIENT, port)
}

/// Returns byte `i` of the stream pattern.
#[inline]
pub fn pattern(i: u64) -> u8 {
    (i.wrapping_mul(2_654_435_761) >> 16) as u8
}

/// Runs the kick after a takeover to completion.
pub fn kick(shard: &mut Shard, now: Instant, out: &mut Recorder) {
    shard.apply(now, Input::Kick, out).unwrap();
    while shard.kicks_next().is_some() {
        shard.apply(now, Input::Kick, out).unwrap();
    }
}

pub fn replay_mode(replay: Replay) -> PoolMode {
    let settings = ReplaySettings::default().with(|it| it.is_http = replay == Replay::Http);
    if replay.is_off() { PoolMode::Relay } else { PoolMode::Replay(settings) }
}

pub fn limit_replay(config: &mut SettingsBuilder, kib: u32) {
    if let PoolMode::Replay(replay) = &mut config.pools[0].mode {
        replay.max_kib = kib;
    }
}

/// Returns the body of an HTTP response, which must have the status 200.
pub fn body(response: &[u8]) -> &[u8] {
    let end = response
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .expect("the response head must be complete");
    assert!(response.starts_with(b"HTTP/1.1 200 "), "{}", response[..end].escape_ascii());
    &response[end + 4..]
}

pub fn read_all(stream: &mut impl ByteStream) -> Vec<u8> {
    let mut bytes = vec![0; stream.readable()];
    let len = stream.peek(0, &mut bytes);
    stream.consume(len);
    bytes
}

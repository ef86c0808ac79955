//! Shard configurations for fuzzing. They are small, so that every limit is easy to reach.

use std::sync::{Arc, LazyLock};

use engine::content::{Content, SourceFile};
use engine::settings::{
    CommitRule, CongestionControl, Keepalive, ServiceKind, ServiceSettings, SettingsBuilder,
    StreamLength, TcpConfig,
};

/// The ports of the services: echo, discard, endless stream, requested stream, HTTP, and the external application.
pub const PORTS: [u16; 6] = [7, 9, 19, 20, 80, 4444];
pub const ECHO: usize = 0;
pub const STREAM: usize = 2;
pub const STREAM_BY_REQUEST: usize = 3;
pub const HTTP: usize = 4;
/// Offset of the stream's first byte in the pattern.
pub const SEED: u64 = 77;

/// Returns the configuration selected by the bits of `variant`.
#[must_use]
pub fn config(variant: u8) -> SettingsBuilder {
    let bit = |n: u32| variant >> n & 1 == 1;
    let stream = |length| ServiceKind::Stream { length, rate_bps: None, seed: SEED };
    let paced = ServiceKind::Stream {
        length: StreamLength::Requested,
        rate_bps: bit(5).then_some(800_000),
        seed: 0,
    };
    let kinds = [
        ServiceKind::Echo,
        ServiceKind::Discard,
        stream(StreamLength::Endless),
        paced,
        ServiceKind::Http { root: "www".to_owned(), directory_index: true },
        ServiceKind::External,
    ];
    let services = PORTS.iter().zip(kinds).map(|(&port, kind)| {
        ServiceSettings::new(&format!("service-{port}"), port, kind).with(|it| {
            it.nagle = bit(3);
            it.commit = if bit(3) { CommitRule::Early } else { CommitRule::All };
            it.congestion =
                if bit(4) { CongestionControl::NewReno } else { CongestionControl::Cubic };
            it.keepalive = bit(5).then_some(KEEPALIVE);
            it.send_buffer_bytes = 16_384;
            it.recv_buffer_bytes = if bit(6) { 262_144 } else { 16_384 };
            it.backlog = 3;
            it.idle_timeout_us = bit(6).then_some(60_000_000);
        })
    });
    SettingsBuilder::default().with(|it| {
        it.max_connections = 6;
        it.pool_blocks = if bit(7) { 24 } else { 64 };
        it.tx_segments = 64;
        it.max_packets_per_step = if bit(7) { 3 } else { 16 };
        it.mtu = if bit(6) { 9000 } else { 1500 };
        it.isn_key = *b"a key for fuzzes";
        it.tcp = TcpConfig {
            sack: !bit(0),
            timestamps: !bit(1),
            window_scaling: !bit(2),
            msl_us: 1_000_000,
            quantum_packets: 4,
            ..TcpConfig::default()
        };
        it.services = services.collect();
    })
}

const KEEPALIVE: Keepalive = Keepalive { idle_us: 5_000_000, interval_us: 1_000_000, probes: 3 };

/// Returns the files of the HTTP service, plus one file that it must never serve.
#[must_use]
pub fn content() -> Arc<Content> {
    static CONTENT: LazyLock<Arc<Content>> = LazyLock::new(|| {
        let file =
            |root, path, bytes: &[u8]| SourceFile::new(root, path, bytes.into(), 784_111_777);
        let files = [
            file("www", "/a", b"x"),
            file("www", "/index.html", b"<p>index"),
            file("www", "/empty", b""),
            file("www", "/big", &[b'b'; 20_000]),
            file("www", "/x y/z.txt", b"0123456789"),
            file("private", "/secret", SECRET),
        ];
        Arc::new(Content::new(files).expect("the paths are distinct"))
    });
    Arc::clone(&CONTENT)
}

/// The contents of the file that must never be served.
pub const SECRET: &[u8] = b"NOBODY-MAY-SEE-THIS";

/// Returns byte `at` of the stream that a peer sends to the service at `PORTS[service]`.
#[must_use]
pub fn peer_byte(service: usize, at: u64) -> u8 {
    const REQUESTS: &[u8] =
        b"GET /a HTTP/1.1\r\nHost: h\r\n\r\nHEAD /big HTTP/1.1\r\nhost: h\r\n\r\n\
        GET /x%20y/z.txt HTTP/1.1\r\nHost: h\r\nRange: bytes=2-4\r\n\r\nGET /empty HTTP/1.1\r\n\
        Host: h\r\n\r\nGET / HTTP/1.1\r\nHost: h\r\n\r\n";
    let cycle = |text: &[u8]| text[(at % text.len() as u64) as usize];
    match service {
        STREAM_BY_REQUEST => cycle(b"70000\nmore"),
        HTTP => cycle(REQUESTS),
        _ => (at.wrapping_mul(2_654_435_761) >> 13) as u8,
    }
}

//! API compatibility test, written against the first release. The items it uses must keep their names and meaning. If a
//! rename breaks this file, add a deprecated alias instead of changing the file.

#![allow(deprecated)]

use engine::addr::{Addr, Endpoint, Flow};
use engine::config::{Commit, Config, ServiceConfig, ServiceKind, StreamLength, TcpConfig};
use engine::content::Content;
use engine::egress::{Egress, Outgoing};
use engine::seq::SeqNumber;
use engine::shard::Shard;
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

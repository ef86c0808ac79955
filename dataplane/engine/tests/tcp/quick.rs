//! Tests that header prediction produces the same packets, digests and state as the general path
//! after every step, so that replicas may use either.

use engine::settings::{CommitRule, Ecn, SettingsBuilder, TcpConfig};
use engine::shard::{Arrival, Client, Input, NO_SLOT, Shard};
use engine::time::Instant;
use engine::wire::plain::Plain;
use engine::wire::tcp::{Flags, Options};

use crate::support::link::Quality;
use crate::support::pair::Pair;
use crate::support::peer::{ACK, FIN_ACK, Peer};
use crate::support::{
    DISCARD, DISCARD_INDEX, ECHO, HTTP, Random, Recorder, STREAM, Step, config, kick, parse_all,
    shard,
};

const STREAM_INDEX: u16 = 2;

/// Three shards that receive the same input: as parsed segments, as raw packets, and as raw
/// packets with header prediction disabled.
struct ShardTrio {
    predicted: Client,
    packets: Shard,
    general: Shard,
    steps: u64,
    /// Number of packets that were delivered with a slot hint.
    found: u64,
}

impl ShardTrio {
    fn new(config: &SettingsBuilder) -> ShardTrio {
        let [predicted, packets, mut general] = [(); 3].map(|()| shard(config.clone()));
        general.disable_prediction();
        ShardTrio { predicted: predicted.into(), packets, general, steps: 0, found: 0 }
    }

    fn step(&mut self, now_us: u64, packets: &[Vec<u8>]) {
        let now = Instant::from_micros(now_us);
        let segments = parse_all(packets);
        let mut out = [(); 3].map(|()| Recorder::default());
        self.predicted.take_in(now, &segments, &mut out[0]);
        self.predicted.flush(&mut out[0]);
        self.general.step(now, &segments, &mut out[2]);
        let arrivals: Vec<_> = packets
            .iter()
            .enumerate()
            .map(|(number, packet)| {
                let find = |segment| self.packets.connections().find_plain(&segment);
                // Omit some hints, and make others wrong.
                let slot = match self.steps + number as u64 {
                    n if n.is_multiple_of(7) => NO_SLOT,
                    n if n.is_multiple_of(11) => 3,
                    _ => Plain::read(packet).and_then(find).unwrap_or(NO_SLOT),
                };
                Arrival { packet, slot }
            })
            .collect();
        self.found += arrivals.iter().filter(|arrival| arrival.slot != NO_SLOT).count() as u64;
        let parsed = self.packets.apply(now, Input::Segments(&arrivals), &mut out[1]);
        assert_eq!(parsed, Ok(()));
        self.compare(&out);
    }

    fn take_over(&mut self, now_us: u64) -> Vec<Vec<u8>> {
        let now = Instant::from_micros(now_us);
        let mut out = [(); 3].map(|()| Recorder::default());
        let shards = [&mut *self.predicted, &mut self.packets, &mut self.general];
        for (shard, out) in shards.into_iter().zip(&mut out) {
            shard.take_over(now);
            kick(shard, now, out);
        }
        self.compare(&out);
        let [kicks, ..] = out;
        kicks.packets
    }

    fn compare(&mut self, out: &[Recorder; 3]) {
        let step = self.steps;
        assert_eq!(out[0].packets, out[2].packets, "packets differ in step {step}");
        assert_eq!(out[1].packets, out[2].packets, "packets differ in step {step}");
        for shard in [&*self.predicted, &self.packets] {
            assert_eq!(shard.digest(), self.general.digest(), "step {step}");
            assert_eq!(shard.next_deadline(), self.general.next_deadline(), "step {step}");
            if step.is_multiple_of(16) {
                assert_eq!(shard.stats(), self.general.stats(), "step {step}");
                assert_eq!(shard.full_digest(), self.general.full_digest(), "step {step}");
            }
        }
        self.steps += 1;
    }
}

/// Returns a configuration whose timestamp, SACK, ECN and commit rule settings are selected by the bits of `number`.
fn variant(number: u64) -> SettingsBuilder {
    let enabled = |bit: u32| number >> bit & 1 == 0;
    let ecn = if enabled(2) { Ecn::Ask } else { Ecn::Off };
    let tcp = TcpConfig { timestamps: enabled(0), sack: enabled(1), ecn, ..config().tcp };
    let mut config = config().with(|it| it.tcp = tcp);
    let commit =
        [CommitRule::All, CommitRule::Early, CommitRule::Majority][(number / 8) as usize % 3];
    config.services.iter_mut().for_each(|service| service.commit = commit);
    config
}

#[test]
fn header_prediction_matches_for_streams_over_lossy_links() {
    let mut found = 0;
    for seed in 0..48 {
        let config = variant(seed);
        let quality = Quality::lossy(200 << (seed % 4), [0, 3, 30][seed as usize % 3]);
        let mut pair = Pair::new(config.clone(), quality, seed);
        if seed % 5 < 2 {
            pair = pair.over_ipv6();
        }
        for (port, index) in
            [(ECHO, STREAM_INDEX), (STREAM, DISCARD_INDEX), (DISCARD, STREAM_INDEX)]
        {
            pair.connect(port, index);
        }
        pair.run(60_000);
        let mut trio = ShardTrio::new(&config);
        for (now_us, packets) in &pair.log {
            trio.step(*now_us, packets);
        }
        found += trio.found;
    }
    assert!(found > 10_000, "only {found} segments had a slot hint");
}

/// Exchanges requests and responses with a client that is usually, but not always, well-behaved.
#[test]
fn header_prediction_matches_for_erratic_client() {
    let mut found = 0;
    for seed in 0..240 {
        found += run_erratic_client(seed);
    }
    assert!(found > 20_000, "only {found} segments had a slot hint");
}

fn run_erratic_client(seed: u64) -> u64 {
    let mut rng = Random(seed);
    let config = variant(seed);
    let port = if seed % 4 == 3 { HTTP } else { ECHO };
    let mut peer = match seed % 5 {
        0 | 1 => Peer::over_ipv6(config.clone(), port),
        _ => Peer::new(config.clone(), port),
    };
    let mut trio = ShardTrio::new(&config);
    peer.ts = (!seed.is_multiple_of(7)).then_some(77);
    let syn_options =
        Options { mss: Some(1000), sack_permitted: !seed.is_multiple_of(3), ..Options::default() };
    let mut deliver = |peer: &mut Peer, packets: &[Vec<u8>]| {
        trio.step(peer.now_us, packets);
        peer.deliver(packets)
    };
    let ecn = if seed.is_multiple_of(2) { Flags::ECE | Flags::CWR } else { Flags::default() };
    let syn = peer.packet(Flags::SYN | ecn, 0, 0, &[], syn_options);
    deliver(&mut peer, &[syn]);
    let (mut seq, mut ack, mut last) = (1, 1, Vec::new());
    for _ in 0..300 {
        let pause = if rng.one_in(50) { 400_000 } else { 5_000 };
        peer.now_us += rng.below(pause);
        peer.ts = peer.ts.map(|ts| ts + rng.below(3) as u32);
        if rng.one_in(20) {
            peer.window = rng.below(3_000) as u16;
        } else if rng.one_in(4) {
            peer.window = 65_535;
        }
        let mut packets = Vec::new();
        for _ in 0..=u64::from(rng.one_in(5)) {
            let data = match port {
                HTTP => b"GET /file.bin HTTP/1.1\r\nHost: a\r\nRange: bytes=5-204\r\n\r\n".to_vec(),
                _ => vec![7; [64, 1, 500, 1000][rng.below(4) as usize]],
            };
            let sent_ack = if rng.one_in(10) { ack.max(64) - 63 } else { ack };
            let flags = if rng.one_in(3) { ACK } else { ACK | Flags::PSH };
            let flags = if rng.one_in(60) { flags | ecn } else { flags };
            match rng.below(20) {
                0 => packets.push(last.clone()),
                1 | 2 => packets.push(peer.packet(ACK, seq, sent_ack, &[], Options::default())),
                3 => {
                    packets.push(peer.packet(flags, seq + 100, sent_ack, &data, Options::default()))
                }
                _ => {
                    packets.push(peer.packet(flags, seq, sent_ack, &data, Options::default()));
                    seq += data.len() as i64;
                }
            }
            packets.retain(|packet| !packet.is_empty());
            last = packets.last().cloned().unwrap_or_default();
        }
        for reply in deliver(&mut peer, &packets) {
            if !rng.one_in(30) {
                ack = ack.max(reply.seq + reply.len() as i64);
            }
        }
    }
    trio.take_over(peer.now_us);
    let more = peer.packet(ACK | Flags::PSH, seq, ack, &[7; 64], Options::default());
    let fin = peer.packet(FIN_ACK, seq + 64, ack, &[], Options::default());
    trio.step(peer.now_us + 10, &[more]);
    trio.step(peer.now_us + 20, &[fin]);
    trio.found
}

//! Tests that the segments filtered out by the guard would not have affected the step.

use std::net::Ipv4Addr;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::addr::{Endpoint, Flow};
use crate::content::Content;
use crate::digest::Digest;
use crate::guard::{Guard, Verdict};
use crate::seq::SeqNumber;
use crate::settings::{ServiceKind, ServiceSettings, Settings, SettingsBuilder, StreamLength};
use crate::tcp::{ChallengeLimit, State};
use crate::wire::fixtures::{packet, step, verified};
use crate::wire::segment::SegmentHeader;
use crate::wire::tcp::{Flags, Options, Timestamps};

const ECHO: u16 = 7;
const STREAM: u16 = 20;
/// The peer's initial sequence number.
const ISN: u32 = 5000;

fn config() -> Arc<Settings> {
    let requested =
        ServiceKind::Stream { length: StreamLength::Requested, rate_bps: None, seed: 0 };
    let services = vec![
        ServiceSettings::new("echo", ECHO, ServiceKind::Echo),
        ServiceSettings::new("stream-n", STREAM, requested),
    ];
    let mut config = SettingsBuilder { services, ..SettingsBuilder::default() };
    (config.max_connections, config.pool_blocks, config.tx_segments) = (8, 256, 256);
    config.build().unwrap()
}

fn flow(port: u16) -> Flow {
    Flow {
        local: Endpoint::new(Ipv4Addr::new(10, 0, 0, 9), 4000),
        remote: Endpoint::new(Ipv4Addr::new(10, 0, 0, 1), port),
    }
}

/// A segment sent by the peer.
#[derive(Clone, Debug)]
struct PeerSegment {
    port: u16,
    flags: Flags,
    seq: SeqNumber,
    ack: SeqNumber,
    timestamp: Option<u32>,
    payload: Vec<u8>,
}

impl PeerSegment {
    fn to_bytes(&self) -> Vec<u8> {
        let PeerSegment { port, flags, seq, ack, timestamp, ref payload } = *self;
        let mss = flags.syn().then_some(1000);
        let timestamps = timestamp.map(|value| Timestamps { value, echo: 0 });
        let options = Options { mss, timestamps, ..Options::default() };
        packet(&SegmentHeader { flow: flow(port), seq, ack, flags, window: 3000, options }, payload)
    }
}

/// A shard with a single connection.
struct Fixture {
    shard: Shard,
    port: u16,
    timestamp: Option<u32>,
    now_us: u64,
}

impl Fixture {
    fn new(port: u16, timestamp: Option<u32>) -> Fixture {
        let shard = Shard::new(0, config(), Arc::new(Content::default()));
        let mut fixture = Fixture { shard, port, timestamp, now_us: 9_000_000 };
        fixture.send(Flags::SYN, ISN, b"");
        fixture
    }

    fn now(&self) -> Instant {
        Instant::from_micros(self.now_us)
    }

    fn tcb(&self) -> &crate::tcp::tcb::Tcb {
        &self.shard.slots.get(0).expect("the connection must exist").tcb
    }

    /// Delivers a segment from the peer that acknowledges everything the shard has sent.
    fn send(&mut self, flags: Flags, seq: u32, payload: &[u8]) {
        self.now_us += 1000;
        let ack = self.shard.slots.all().first().map_or(SeqNumber(0), |_| self.tcb().snd_nxt);
        let (port, timestamp, payload) = (self.port, self.timestamp, payload.to_vec());
        let peer_segment =
            PeerSegment { port, flags, seq: SeqNumber(seq), ack, timestamp, payload };
        let bytes = peer_segment.to_bytes();
        let now = self.now();
        step(&mut self.shard, now, &[verified(&bytes)]);
    }

    /// Creates a connection in the state selected by `number`. Covers each state a peer can cause, and data in flight.
    fn in_state(number: u8, timestamp: Option<u32>) -> Fixture {
        let fin = Flags::ACK | Flags::FIN;
        let mut fixture = Fixture::new(if number < 3 { ECHO } else { STREAM }, timestamp);
        if number > 0 {
            fixture.send(Flags::ACK, ISN + 1, b"");
        }
        match number {
            0 => assert_eq!(fixture.tcb().state, State::SynReceived),
            1 => fixture.send(Flags::ACK, ISN + 1, b"some bytes that come back"),
            2 => {
                fixture.send(fin, ISN + 1, b"");
                assert_eq!(fixture.tcb().state, State::LastAck);
            }
            3 => {
                fixture.send(Flags::ACK, ISN + 1, b"9000\n");
                assert_eq!(fixture.tcb().state, State::Established);
                assert!(fixture.tcb().sent.count > 0 && fixture.tcb().unsent() > 0);
            }
            _ => {
                fixture.send(Flags::ACK, ISN + 1, b"10\n");
                assert_eq!(fixture.tcb().state, State::FinWait1);
                fixture.send(Flags::ACK, ISN + 4, b"");
                assert_eq!(fixture.tcb().state, State::FinWait2);
                if number == 5 {
                    fixture.send(fin, ISN + 4, b"");
                    assert_eq!(fixture.tcb().state, State::TimeWait);
                }
            }
        }
        fixture
    }

    fn copy(&self) -> Shard {
        let mut bytes = Vec::new();
        self.shard.save(&mut bytes);
        Shard::restore(config(), Arc::new(Content::default()), &bytes)
            .expect("a saved shard must be restorable")
    }

    /// Exhausts the challenge ACK limit for the current second.
    fn exhaust_challenges(&mut self) {
        let per_second = config().tcp.challenge_acks_per_second;
        let second = self.now_us / 1_000_000;
        self.shard.shared.challenges =
            ChallengeLimit { second, allowed: 5, sent: 5, suspicious: per_second };
        assert!(self.shard.is_under_attack(self.now()));
    }
}

/// Returns a snapshot of the shard without its counters, challenge ACK limit and digest.
fn state_of(mut shard: Shard) -> Vec<u8> {
    shard.shared.counters = crate::counters::Stats::default();
    shard.shared.challenges = ChallengeLimit::default();
    shard.shared.digest = Digest::default();
    let mut bytes = Vec::new();
    shard.save(&mut bytes);
    bytes
}

/// Returns a sequence number near one of `boundaries`, or a random one.
fn near(boundaries: [SeqNumber; 4], (index, distance, random): (usize, i8, u32)) -> SeqNumber {
    let base = boundaries.get(index).copied().unwrap_or(SeqNumber(random));
    SeqNumber(base.0.wrapping_add_signed(distance.into()))
}

fn number() -> impl Strategy<Value = (usize, i8, u32)> {
    (0..5_usize, -3..4_i8, any::<u32>())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]
    #[test]
    fn filtered_segments_would_not_change_state(
        state in 0..6_u8,
        stamped: bool,
        flags: u8,
        (seq, ack) in (number(), number()),
        stamp in prop::option::of(-2..3_i32),
        payload in prop::collection::vec(any::<u8>(), 0..5),
        exhausted: bool,
    ) {
        let mut fixture = Fixture::in_state(state, stamped.then_some(700));
        if exhausted {
            fixture.exhaust_challenges();
        }
        let tcb = fixture.tcb();
        let oldest = tcb.snd_una - tcb.max_window;
        let peer_segment = PeerSegment {
            port: fixture.port,
            flags: Flags(flags),
            seq: near([tcb.rcv_nxt, tcb.last_ack, tcb.rcv_adv, SeqNumber(ISN)], seq),
            ack: near([tcb.snd_una, tcb.snd_nxt, oldest, tcb.snd_una - 1], ack),
            timestamp: stamp.map(|delta| 700_u32.wrapping_add_signed(delta)),
            payload,
        };
        let bytes = peer_segment.to_bytes();
        let mut segments = [verified(&bytes)];
        prop_assert!(!fixture.shard.connections().look_up(&mut segments));
        let guard = Guard::new(&config(), 1);
        let verdict = guard.screen_known(&fixture.shard, fixture.now(), &segments[0], true);
        prop_assert!(!matches!(verdict, Verdict::Reply(_)));
        if verdict == Verdict::Log {
            return Ok(());
        }
        let (mut stepped, mut idle) = (fixture.copy(), fixture.copy());
        let output = step(&mut stepped, fixture.now(), &segments);
        let idle_output = step(&mut idle, fixture.now(), &[]);
        // The guard sends the RST for a stray segment itself, instead of the step.
        let responses = usize::from(verdict == Verdict::Reset);
        prop_assert_eq!(output.0.len(), idle_output.0.len() + responses);
        prop_assert_eq!(state_of(stepped), state_of(idle));
    }
}

/// The guard must pass the peer's own segments, or a flood would still disrupt the connection.
#[test]
fn forged_segments_are_dropped_and_genuine_ones_logged() {
    let mut fixture = Fixture::in_state(1, None);
    fixture.exhaust_challenges();
    let (now, guard) = (fixture.now(), Guard::new(&config(), 1));
    let (seq, ack) = (fixture.tcb().rcv_nxt, fixture.tcb().snd_nxt);
    let verdict = |flags: Flags, seq: SeqNumber, ack: SeqNumber, payload: &[u8], first: bool| {
        let (port, payload) = (fixture.port, payload.to_vec());
        let bytes = PeerSegment { port, flags, seq, ack, timestamp: None, payload }.to_bytes();
        let mut segments = [verified(&bytes)];
        assert!(!fixture.shard.connections().look_up(&mut segments));
        guard.screen_known(&fixture.shard, now, &segments[0], first)
    };
    let (log, drop) = (Verdict::Log, Verdict::Drop);
    let far = seq + (1 << 30);
    for flags in 0..=255 {
        let flags = Flags(flags);
        assert_eq!(verdict(flags, far, ack, b"forged", true), drop, "{flags:?}");
    }
    assert_eq!(verdict(Flags::ACK, seq, ack + 1, b"", true), drop, "ACK of unsent data");
    assert_eq!(verdict(Flags::SYN, seq, ack, b"", true), drop);
    assert_eq!(verdict(Flags::RST, seq + 1, ack, b"", true), drop);
    assert_eq!(
        verdict(Flags::RST, seq + 1, ack, b"", false),
        log,
        "an earlier segment in the step may advance RCV.NXT"
    );
    assert_eq!(verdict(Flags::RST, seq, ack, b"", true), log);
    assert_eq!(verdict(Flags::ACK, seq, ack, b"new", true), log);
    assert_eq!(
        verdict(Flags::ACK, seq - 5, ack, b"again", true),
        log,
        "retransmission after a lost ACK"
    );
    assert_eq!(verdict(Flags::ACK, seq - 1, ack, b"", true), log, "keepalive probe");
    assert_eq!(verdict(Flags::ACK | Flags::FIN, seq, ack, b"", true), log);
}

#[test]
fn screening_applies_only_during_flooded_second() {
    let mut fixture = Fixture::in_state(1, None);
    assert!(!fixture.shard.is_under_attack(fixture.now()));
    let limit = config().tcp.challenge_acks_per_second;
    for number in 0..limit {
        assert!(!fixture.shard.is_under_attack(fixture.now()), "{number}");
        let seq = fixture.tcb().rcv_nxt + 70_000 + number;
        let before = fixture.now_us;
        fixture.send(Flags::RST, seq.0, b"");
        fixture.now_us = before;
    }
    assert!(fixture.shard.is_under_attack(fixture.now()));
    fixture.now_us += 1_000_000;
    assert!(!fixture.shard.is_under_attack(fixture.now()));
}

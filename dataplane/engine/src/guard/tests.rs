//! Tests that drive a guard and its shard the way a worker does.

use std::net::{Ipv4Addr, Ipv6Addr};

use proptest::prelude::*;

use super::*;
use crate::addr::{Addr, Endpoint};
use crate::content::Content;
use crate::seq::SeqNumber;
use crate::settings::{AtLimit, Rate, ServiceKind, ServiceSettings, SettingsBuilder, StreamLength};
use crate::tcp::State;
use crate::wire::fixtures::{packet, step, verified};
use crate::wire::segment::SegmentHeader;
use crate::wire::tcp::{Flags, Options, Timestamps};
use crate::wire::{Checksums, ipv4};

const PORT: u16 = 7;
const CLOSED_PORT: u16 = 8;

struct Harness {
    shard: Shard,
    guard: Guard,
    now_us: u64,
    /// The number of segments logged.
    logged: u64,
}

/// The response to a segment.
#[derive(Debug, PartialEq)]
enum Response {
    Nothing,
    Reset,
    /// A SYN-ACK from the guard. `Packets` holds the output of the shard instead.
    Cookie(Vec<u8>),
    Packets(Vec<Vec<u8>>),
}

fn config() -> SettingsBuilder {
    let mut service = ServiceSettings::new("echo", PORT, ServiceKind::Echo);
    service.backlog = 100;
    service.cookies_above = 10;
    SettingsBuilder {
        max_connections: 200,
        pool_blocks: 256,
        tx_segments: 512,
        isn_key: *b"a key for tests.",
        services: vec![service],
        ..SettingsBuilder::default()
    }
}

fn always_cookies() -> SettingsBuilder {
    let mut config = config();
    config.services[0].cookies_above = 0;
    config
}

fn flow(client: u32) -> Flow {
    let address = Ipv4Addr::from_bits(0x0a00_0000 + client);
    Flow {
        local: Endpoint::new(address, 4000),
        remote: Endpoint::new(Ipv4Addr::new(192, 0, 2, 1), PORT),
    }
}

fn options() -> Options {
    Options {
        mss: Some(1400),
        window_scale: Some(9),
        sack_permitted: true,
        timestamps: Some(Timestamps { value: 77, echo: 0 }),
        ..Options::default()
    }
}

fn syn(client: u32, options: Options) -> Vec<u8> {
    syn_on(flow(client), client * 1000, options)
}

fn syn_from_port(client: u32, port: u16) -> Vec<u8> {
    let mut flow = flow(client);
    flow.local.port = port;
    syn_on(flow, client * 1000, options())
}

fn syn_on(flow: Flow, seq: u32, options: Options) -> Vec<u8> {
    let (seq, ack) = (SeqNumber(seq), SeqNumber(0));
    packet(&SegmentHeader { flow, seq, ack, flags: Flags::SYN, window: 8000, options }, &[])
}

/// Builds the client's ACK for a SYN-ACK.
fn ack_for(syn_ack: &[u8], data: &[u8]) -> Vec<u8> {
    segment_after(syn_ack, Flags::ACK, 0, data)
}

/// Builds a segment that acknowledges a SYN-ACK and starts `offset` bytes into the client's stream.
fn segment_after(syn_ack: &[u8], flags: Flags, offset: u32, data: &[u8]) -> Vec<u8> {
    let parsed = Segment::parse(syn_ack, Checksums::Trusted).expect("SYN-ACK is well-formed");
    assert!(parsed.flags.syn() && parsed.flags.ack());
    let echo = |t: Timestamps| Timestamps { value: 78, echo: t.value };
    let options = Options { timestamps: parsed.options.timestamps.map(echo), ..Options::default() };
    let (flow, seq, ack) = (parsed.flow, parsed.ack + offset, parsed.seq + 1);
    packet(&SegmentHeader { flow, seq, ack, flags, window: 8000, options }, data)
}

impl Harness {
    fn new(config: SettingsBuilder) -> Harness {
        let config = config.build().unwrap();
        let shard = Shard::new(0, Arc::clone(&config), Arc::new(Content::default()));
        Harness { shard, guard: Guard::new(&config, 64), now_us: 5_000_000, logged: 0 }
    }

    fn now(&self) -> Instant {
        Instant::from_micros(self.now_us)
    }

    fn step(&mut self, segments: &[Segment<'_>]) -> Vec<Vec<u8>> {
        self.logged += segments.len() as u64;
        let now = self.now();
        let out = step(&mut self.shard, now, segments);
        self.guard.stepped();
        out.0
    }

    fn receive(&mut self, packet: &[u8]) -> Response {
        if self.guard.wants_step(&self.shard, self.now()) {
            self.step(&[]);
        }
        let mut segments = [verified(packet)];
        if self.shard.connections().look_up(&mut segments) {
            let mut out = [0; MAX_REPLY_LEN];
            let now = self.now();
            match self.guard.screen(&self.shard, now, &segments[0], &mut out) {
                Verdict::Log => {}
                Verdict::Reply(len) => return Response::Cookie(out[..len].to_vec()),
                Verdict::Reset => return Response::Reset,
                Verdict::Drop => return Response::Nothing,
            }
        }
        Response::Packets(self.step(&segments))
    }

    fn admits(&mut self, packet: &[u8]) -> bool {
        matches!(self.receive(packet), Response::Packets(_))
    }

    fn replies(&mut self, packet: &[u8]) -> Vec<Vec<u8>> {
        match self.receive(packet) {
            Response::Packets(replies) => replies,
            other => panic!("the segment was not admitted: {other:?}"),
        }
    }

    fn cookie(&mut self, client: u32, options: Options) -> Vec<u8> {
        match self.receive(&syn(client, options)) {
            Response::Cookie(packet) => packet,
            other => panic!("expected a cookie: {other:?}"),
        }
    }

    fn counters(&self) -> GuardCounters {
        self.guard.of_service(0).0
    }

    fn established(&self) -> usize {
        self.shard.connections().count_in(State::Established)
    }

    /// Advances time, running a step at each of the shard's deadlines.
    fn wait(&mut self, us: u64) {
        let end = self.now_us + us;
        while let Some(at) = self.shard.next_deadline().filter(|at| at.as_micros() <= end) {
            self.now_us = self.now_us.max(at.as_micros());
            self.step(&[]);
        }
        self.now_us = end;
    }
}

fn refused(harness: &Harness, refusal: Refusal) -> u64 {
    harness.counters().refused.0[refusal as usize]
}

#[test]
fn syn_below_threshold_reaches_the_shard() {
    let mut harness = Harness::new(config());
    for client in 0..10 {
        assert!(harness.admits(&syn(client, options())), "{client}");
    }
    let cookie = harness.cookie(10, options());
    assert_eq!(harness.shard.services()[0].half_open, 10);
    assert_eq!(harness.shard.services()[0].connections, 10);
    assert!(harness.admits(&ack_for(&cookie, b"")));
    assert_eq!(harness.established(), 1);
    assert_eq!(harness.counters().cookie_periods, 1);
}

/// RFC 4987 3.6, with the options encoded in the timestamp as in Linux and FreeBSD.
#[test]
fn cookie_preserves_tcp_options() {
    let mut harness = Harness::new(always_cookies());
    let cookie = harness.cookie(1, options());
    let segment = verified(&cookie);
    assert_eq!(segment.options.mss, Some(1460));
    assert_eq!(segment.options.window_scale, Some(5));
    assert!(segment.options.sack_permitted);
    assert_eq!(segment.options.timestamps.map(|t| t.echo), Some(77));
    harness.now_us += 30_000;
    let Response::Packets(replies) = harness.receive(&ack_for(&cookie, b"hello")) else {
        panic!("valid cookie was not accepted");
    };
    let reply = Segment::parse(&replies[0], Checksums::Trusted).unwrap();
    assert_eq!(reply.payload, b"hello");
    // RFC 7323: later timestamps must not be lower than the cookie's timestamp.
    let (first, next) = (segment.options.timestamps, reply.options.timestamps);
    assert!(first.unwrap().value <= next.unwrap().value);
    let info = harness.shard.connections().list(0).next().unwrap();
    assert_eq!((info.state, info.mss), (State::Established, 1360 - 12));
    assert_eq!(info.send_window, 8000 << 9);
    assert_eq!(
        (info.srtt_us, info.retransmissions),
        (0, 0),
        "a cookie's timestamp must not be used as an RTT sample"
    );
}

#[test]
fn cookie_stays_valid_when_its_service_is_renamed() {
    let mut harness = Harness::new(always_cookies());
    let cookie = harness.cookie(1, options());
    let mut renamed = config();
    renamed.services[0].name = "renamed".into();
    harness.guard.apply_settings(&renamed.build().unwrap(), harness.now());
    harness.receive(&ack_for(&cookie, b""));
    assert_eq!(harness.established(), 1);
}

#[test]
fn cookie_works_over_ipv6() {
    let address = |last: u16| Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, last);
    let flow =
        Flow { local: Endpoint::new(address(9), 4000), remote: Endpoint::new(address(1), PORT) };
    // The client sends no MSS option, so it gets the IPv6 default from RFC 9293 3.7.1.
    let syn = syn_on(flow, 1, Options { mss: None, ..options() });
    let mut harness = Harness::new(always_cookies());
    let Response::Cookie(cookie) = harness.receive(&syn) else { panic!("expected a cookie") };
    let segment = verified(&cookie);
    assert_eq!(segment.options.mss, Some(1440));
    assert!(harness.admits(&ack_for(&cookie, b"")));
    let info = harness.shard.connections().list(0).next().unwrap();
    assert_eq!((info.state, info.mss), (State::Established, 1220 - 12));
}

#[test]
fn cookie_without_timestamps_keeps_only_mss() {
    let mut harness = Harness::new(always_cookies());
    let cookie = harness.cookie(1, Options { timestamps: None, ..options() });
    let segment = verified(&cookie);
    assert_eq!(segment.options, Options { mss: Some(1460), ..Options::default() });
    assert!(harness.admits(&ack_for(&cookie, b"")));
    let info = harness.shard.connections().list(0).next().unwrap();
    assert_eq!((info.mss, info.send_window), (1360, 8000));
}

#[test]
fn cookies_use_no_memory_or_log_records() {
    let mut harness = Harness::new(config());
    (0..10).for_each(|client| drop(harness.receive(&syn(client, options()))));
    let (digest, memory) = (harness.shard.full_digest(), harness.shard.memory());
    for client in 10..100_010 {
        harness.cookie(client, options());
    }
    assert_eq!((harness.shard.full_digest(), harness.shard.memory()), (digest, memory));
    assert_eq!(harness.logged, 10);
    assert_eq!(harness.counters().cookies_sent, 100_000);
}

#[test]
fn cookie_is_bound_to_its_client_and_expires() {
    let mut harness = Harness::new(always_cookies());
    let cookie = harness.cookie(1, options());
    let valid = ack_for(&cookie, b"");
    for (at, field) in [(7, "sequence"), (11, "acknowledgment"), (3, "port")] {
        let mut corrupted = valid.clone();
        let at = if field == "port" { 20 + 1 } else { 20 + at };
        corrupted[at] ^= 2;
        refresh_checksum(&mut corrupted);
        assert_eq!(harness.receive(&corrupted), Response::Nothing, "{field}");
    }
    // Corrupt the timestamp echo, which encodes the options.
    let mut corrupted = valid.clone();
    let last = corrupted.len() - 1;
    corrupted[last] ^= 1;
    refresh_checksum(&mut corrupted);
    assert_eq!(harness.receive(&corrupted), Response::Nothing);
    assert_eq!(harness.counters().cookies_invalid, 4);
    harness.now_us += 32_000_000;
    assert!(harness.admits(&valid), "after one tick");
    let mut harness = Harness::new(always_cookies());
    let valid = ack_for(&harness.cookie(1, options()), b"");
    harness.now_us += 68_000_000;
    harness.cookie(2, options());
    assert_eq!(harness.receive(&valid), Response::Nothing, "after two ticks");
    assert_eq!(harness.established(), 0);
}

fn refresh_checksum(packet: &mut [u8]) {
    packet[20 + 16..20 + 18].fill(0);
    packet[10..12].fill(0);
    checksum::finish_tcp(packet, ipv4::HEADER_LEN, &[]);
}

/// This limits cookie guessing to periods when the service is under attack.
#[test]
fn cookie_is_accepted_only_while_cookies_are_outstanding() {
    let mut harness = Harness::new(config());
    let mut other = Harness::new(always_cookies());
    let valid = ack_for(&other.cookie(1, options()), b"");
    assert_eq!(harness.receive(&valid), Response::Reset);
    assert_eq!(harness.counters().strays, 1);
    // After a takeover, the new primary must assume that the previous primary sent cookies.
    harness.guard.take_over(harness.now());
    assert!(harness.admits(&valid));
    assert_eq!(harness.established(), 1);
}

#[test]
fn burst_after_an_idle_period_is_served() {
    for (replicated_us, cookies) in [(None, 30), (Some(74_500_000), 30), (Some(0), 0)] {
        let mut harness = Harness::new(config());
        harness.now_us = 75_000_000;
        let now = harness.now();
        if let Some(us) = replicated_us {
            harness.guard.set_replicated_time(Instant::from_micros(us));
        } else if harness.guard.wants_step(&harness.shard, now) {
            harness.step(&[]);
        }
        let syns: Vec<_> = (0..40).map(|client| syn(client, options())).collect();
        let (mut batch, mut syn_acks, mut out) = (Vec::new(), Vec::new(), [0; MAX_REPLY_LEN]);
        for syn in &syns {
            let syn = verified(syn);
            match harness.guard.screen(&harness.shard, now, &syn, &mut out) {
                Verdict::Reply(len) => syn_acks.push(out[..len].to_vec()),
                _ => batch.push(syn),
            }
        }
        syn_acks.extend(harness.step(&batch));
        syn_acks.iter().for_each(|syn_ack| drop(harness.receive(&ack_for(syn_ack, b""))));
        let outcome = (harness.established(), harness.counters().cookies_sent);
        assert_eq!(outcome, (40, cookies), "{replicated_us:?}");
    }
}

#[test]
fn cookie_survives_a_takeover_that_loses_seconds_of_the_log() {
    let (mut old, mut new) = (Harness::new(always_cookies()), Harness::new(always_cookies()));
    // A new tick begins between these two times.
    (old.now_us, new.now_us) = (36_000_000, 31_000_000);
    old.guard.set_replicated_time(new.now());
    let ack = ack_for(&old.cookie(1, options()), b"");
    new.guard.take_over(new.now());
    new.receive(&ack);
    assert_eq!(new.established(), 1);
}

#[test]
fn new_primary_accepts_cookies_of_previous_primary() {
    let mut old = Harness::new(always_cookies());
    old.receive(&syn(1, options()));
    // Even if only cookies are sent for a long time, the logged time must keep advancing.
    for second in 0..3600 {
        old.now_us += 1_000_000;
        old.cookie(1000 + second, options());
    }
    old.now_us += 900_000;
    let valid = ack_for(&old.cookie(2, options()), b"data");
    let logged = old.shard.now();
    assert!(old.now().since_us(logged) < MAX_TIME_LAG_US);
    let mut new = Harness::new(always_cookies());
    // The last log record that the new primary received is slightly older.
    new.now_us = logged.as_micros() - 900_000;
    new.step(&[]);
    new.guard.take_over(new.now());
    let replies = new.replies(&valid);
    let reply = Segment::parse(&replies[0], Checksums::Trusted).unwrap();
    let cookie_clock = Segment::parse(&valid, Checksums::Trusted).unwrap().options.timestamps;
    assert!(reply.options.timestamps.unwrap().value >= cookie_clock.unwrap().echo);
}

#[test]
fn segments_after_cookie_ack_belong_to_its_connection() {
    let mut harness = Harness::new(always_cookies());
    let cookie = harness.cookie(1, options());
    let ack = ack_for(&cookie, b"");
    let first = ack_for(&cookie, b"first");
    let later = segment_after(&cookie, Flags::ACK, 5, b" and second");
    // On its own, the later segment has no valid cookie. It gets no RST because the first segment may still arrive.
    assert_eq!(harness.receive(&later), Response::Nothing);
    let mut segments: Vec<_> = [&ack, &later].map(|packet| verified(packet)).into();
    assert!(harness.shard.connections().look_up(&mut segments));
    let (now, mut out) = (harness.now(), [0; MAX_REPLY_LEN]);
    for segment in &segments {
        assert_eq!(harness.guard.screen(&harness.shard, now, segment, &mut out), Verdict::Log);
    }
    harness.step(&segments);
    drop(segments);
    let replies = harness.replies(&first);
    let echoed: Vec<u8> = replies
        .iter()
        .flat_map(|reply| Segment::parse(reply, Checksums::Trusted).unwrap().payload.to_vec())
        .collect();
    assert_eq!(echoed, b"first and second");
}

#[test]
fn client_whose_first_segments_were_lost_is_not_reset() {
    let mut harness = Harness::new(always_cookies());
    let cookie = harness.cookie(1, options());
    let fin = segment_after(&cookie, Flags::ACK | Flags::FIN, 5, b"");
    assert_eq!(harness.receive(&fin), Response::Nothing);
    // The client acknowledges a second SYN-ACK with a later sequence number, then retransmits its data.
    assert_eq!(harness.receive(&segment_after(&cookie, Flags::ACK, 5, b"")), Response::Nothing);
    assert!(harness.admits(&ack_for(&cookie, b"first")));
    assert_eq!(harness.established(), 1);
}

/// The RST followed data that the client did not receive, so the client responds with a challenge ACK.
#[test]
fn retransmitted_first_segment_does_not_reopen_a_reset_connection() {
    let mut config = always_cookies();
    config.services[0].idle_timeout_us = Some(300_000);
    let mut harness = Harness::new(config.clone());
    let cookie = harness.cookie(1, options());
    let first = ack_for(&cookie, b"data");
    harness.receive(&first);
    assert_eq!(harness.established(), 1);
    harness.wait(400_000);
    // The segment arrives again at a node that joined after the connection had ended.
    let mut snapshot = Vec::new();
    harness.shard.save(&mut snapshot);
    harness.shard = Shard::restore(config.build().unwrap(), Arc::default(), &snapshot).unwrap();
    assert_eq!(harness.receive(&first), Response::Reset);
    harness.step(&[Segment::parse(&first, Checksums::Trusted).unwrap()]);
    assert_eq!(harness.established(), 0, "the step must not rely on the guard");
}

#[test]
fn challenge_ack_after_reset_gets_another_rst() {
    let mut config = config();
    config.services[0].idle_timeout_us = Some(300_000);
    let mut harness = Harness::new(config);
    let syn_ack = harness.replies(&syn(1, options()));
    harness.receive(&ack_for(&syn_ack[0], b"data"));
    // A new primary has the same log, but must assume that cookies were sent.
    harness.guard.take_over(harness.now());
    harness.wait(400_000);
    assert_eq!(harness.established(), 0);
    let challenge_ack = |client| {
        let (seq, ack) = (SeqNumber(client * 1000 + 5), SeqNumber(1));
        let flags = Flags::ACK;
        let options = Options::default();
        packet(&SegmentHeader { flow: flow(client), seq, ack, flags, window: 8000, options }, &[])
    };
    assert_eq!(harness.receive(&challenge_ack(1)), Response::Reset);
    assert_eq!(
        harness.receive(&challenge_ack(2)),
        Response::Nothing,
        "the segment may be a reply to a cookie"
    );
}

#[test]
fn unmatched_segments_are_rejected_and_not_logged() {
    let mut harness = Harness::new(config());
    for flags in 0..=255_u8 {
        let flags = Flags(flags);
        let (seq, ack, options) = (SeqNumber(1), SeqNumber(2), Options::default());
        let header = SegmentHeader { flow: flow(1), seq, ack, flags, window: 100, options };
        let segment = packet(&header, &[]);
        let refused = flags.ack() && !flags.rst();
        let expected = if refused { Response::Reset } else { Response::Nothing };
        let opens = is_initial_syn(&verified(&segment));
        if !opens {
            assert_eq!(harness.receive(&segment), expected, "{flags:?}");
        }
        let mut closed = flow(1);
        closed.remote.port = CLOSED_PORT;
        let segment = packet(&SegmentHeader { flow: closed, window: 9, ..header }, &[]);
        assert_eq!(harness.receive(&segment), Response::Reset);
    }
    assert_eq!((harness.logged, harness.shard.memory().connections), (0, 0));
}

#[test]
fn full_backlog_evicts_the_oldest_connection() {
    let mut config = config();
    config.services[0].cookies_above = config.services[0].backlog;
    let mut harness = Harness::new(config);
    for client in 0..150 {
        harness.now_us += 1000;
        harness.receive(&syn(client, options()));
    }
    assert_eq!(harness.shard.services()[0].half_open, 100);
    assert_eq!(harness.shard.stats().half_open_recycled, 50);
    let oldest = harness.shard.connections().list(0).map(|info| info.flow.remote).min();
    assert_eq!(oldest, Some(flow(50).local));
}

#[test]
fn service_connection_limit_is_enforced() {
    for (at_limit, expected) in
        [(AtLimit::Drop, Response::Nothing), (AtLimit::Reset, Response::Reset)]
    {
        let mut config = config();
        config.services[0].limits.max_connections = Some(3);
        config.services[0].limits.at_limit = at_limit;
        let mut harness = Harness::new(config);
        for client in 0..3 {
            assert!(harness.admits(&syn(client, options())));
        }
        assert_eq!(harness.receive(&syn(4, options())), expected);
        assert_eq!(refused(&harness, Refusal::Connections), 1);
        // A half-open connection times out, which frees a slot.
        harness.wait(120_000_000);
        assert!(harness.admits(&syn(5, options())));
    }
}

/// A connection in TIME-WAIT only waits for late segments, so it must not block new clients.
#[test]
fn time_wait_does_not_count_toward_limits() {
    let mut config = always_cookies();
    config.services[0].limits.max_connections = Some(1);
    config.sources.max_connections = Some(1);
    config.services[0].kind =
        ServiceKind::Stream { length: StreamLength::Requested, rate_bps: None, seed: 0 };
    let mut harness = Harness::new(config);
    let cookie = harness.cookie(1, Options { timestamps: None, ..options() });
    assert!(harness.admits(&ack_for(&cookie, b"0\n")));
    assert_eq!(harness.shard.services()[0].connections, 1);
    let parsed = Segment::parse(&cookie, Checksums::Trusted).unwrap();
    let fin = SegmentHeader {
        flow: parsed.flow,
        seq: parsed.ack + 2,
        ack: parsed.seq + 2,
        flags: Flags::FIN | Flags::ACK,
        window: 8000,
        options: Options::default(),
    };
    harness.receive(&packet(&fin, &[]));
    assert_eq!(harness.shard.connections().count_in(State::TimeWait), 1);
    assert_eq!(harness.shard.services()[0].connections, 0);
    assert!(matches!(harness.receive(&syn_from_port(1, 3744)), Response::Cookie(_)));
}

/// The guard cannot see connections that are opened within the same step, so the step must enforce the limits.
#[test]
fn limits_apply_within_one_step() {
    let mut config = config();
    config.services[0].limits.max_connections = Some(3);
    config.sources.max_connections = Some(2);
    let mut harness = Harness::new(config);
    let packets: Vec<_> = (0..8).map(|n| syn_from_port(n / 3, 5000 + n as u16)).collect();
    let segments: Vec<_> = packets.iter().map(|p| verified(p)).collect();
    harness.step(&segments);
    let usage = &harness.shard.services()[0];
    assert_eq!(usage.connections, 3);
    let refused = |refusal: Refusal| usage.refused.0[refusal as usize];
    assert_eq!((refused(Refusal::SourceConnections), refused(Refusal::Connections)), (1, 4));
}

#[test]
fn source_connection_limit_is_enforced() {
    let mut config = config();
    config.sources.max_connections = Some(2);
    config.sources.ipv4_prefix = 31;
    let mut harness = Harness::new(config);
    for client in [0, 1, 2] {
        assert!(harness.admits(&syn(client, options())));
    }
    let third = syn_from_port(0, 3744);
    assert_eq!(
        harness.receive(&third),
        Response::Nothing,
        "10.0.0.0/31 already has two connections"
    );
    assert!(harness.admits(&syn(3, options())));
    assert_eq!(refused(&harness, Refusal::SourceConnections), 1);
}

#[test]
fn service_and_source_rate_limits_are_enforced() {
    let mut config = config();
    config.services[0].limits.rate = Some(Rate { per_second: 2, burst: 4 });
    config.sources.rate = Some(Rate { per_second: 1, burst: 2 });
    let mut harness = Harness::new(config);
    let syn_of = |harness: &mut Harness, client, port| harness.admits(&syn_from_port(client, port));
    let greedy: Vec<_> = (0..4).map(|port| syn_of(&mut harness, 1, 5000 + port)).collect();
    assert_eq!(greedy, [true, true, false, false]);
    let others: Vec<_> = (2..6).map(|client| syn_of(&mut harness, client, 5000)).collect();
    assert_eq!(others, [true, true, false, false]);
    assert_eq!((refused(&harness, Refusal::SourceRate), refused(&harness, Refusal::Rate)), (2, 2));
    harness.now_us += 1_000_000;
    assert!(syn_of(&mut harness, 1, 6000) && !syn_of(&mut harness, 1, 6001));
}

/// Spoofed SYNs must not exhaust the rate available to real clients.
#[test]
fn only_returned_cookies_count_toward_the_rate() {
    let mut config = always_cookies();
    config.services[0].limits.rate = Some(Rate { per_second: 1, burst: 3 });
    let mut harness = Harness::new(config);
    for client in 100..1100 {
        harness.cookie(client, options());
    }
    let cookies: Vec<_> = (0..4).map(|client| harness.cookie(client, options())).collect();
    for cookie in &cookies[..3] {
        assert!(harness.admits(&ack_for(cookie, b"")));
    }
    assert_eq!(harness.receive(&ack_for(&cookies[3], b"")), Response::Reset);
    assert_eq!((harness.established(), refused(&harness, Refusal::Rate)), (3, 1));
}

#[test]
fn snapshot_preserves_limit_accounting() {
    let mut config = config();
    config.sources.max_connections = Some(3);
    config.services[0].limits.max_connections = Some(6);
    let shared = config.clone().build().unwrap();
    let mut harness = Harness::new(config);
    let packets: Vec<_> = (0..16).map(|n| syn_from_port(n / 5, 5000 + n as u16)).collect();
    let segments: Vec<_> = packets.iter().map(|p| verified(p)).collect();
    harness.step(&segments);
    assert_eq!(harness.shard.services()[0].connections, 6);
    assert_ne!(harness.shard.services()[0].refused, Refusals::default());
    let mut bytes = Vec::new();
    harness.shard.save(&mut bytes);
    let restored = Shard::restore(shared, Arc::new(Content::default()), &bytes).unwrap();
    assert_eq!(restored.services(), harness.shard.services());
    assert_eq!(restored.full_digest(), harness.shard.full_digest());
    for client in 0..8 {
        let address: Addr = flow(client).local.addr;
        assert_eq!(
            restored.forecast().refusal(0, address, false),
            harness.shard.forecast().refusal(0, address, false)
        );
    }
}

proptest! {
    /// For any input, a replica without a guard reaches the same state from the logged steps.
    #[test]
    fn replica_needs_only_the_log(
        steps in prop::collection::vec((0u32..30, 0u8..6, 0u64..4_000_000), 1..120)
    ) {
        let mut harness = Harness::new(config());
        let mut replica = Harness::new(config());
        let mut cookies: Vec<Vec<u8>> = Vec::new();
        for (client, action, us) in steps {
            harness.now_us += us;
            let sent = match action {
                0..=3 => syn(client, options()),
                _ => match cookies.pop() {
                    Some(cookie) => ack_for(&cookie, b"x"),
                    None => continue,
                },
            };
            let before = harness.logged;
            let stale = harness.guard.wants_step(&harness.shard, harness.now());
            match harness.receive(&sent) {
                Response::Cookie(packet) => cookies.push(packet),
                Response::Packets(packets) => {
                    let syn_acks = packets.into_iter().filter(|packet| {
                        let segment = Segment::parse(packet, Checksums::Trusted).unwrap();
                        segment.flags.syn() && segment.flags.ack()
                    });
                    cookies.extend(syn_acks);
                }
                Response::Nothing | Response::Reset => {}
            }
            replica.now_us = harness.now_us;
            if stale {
                replica.step(&[]);
            }
            if harness.logged > before {
                replica.step(&[Segment::parse(&sent, Checksums::Trusted).unwrap()]);
            }
            prop_assert_eq!(replica.shard.digest(), harness.shard.digest());
        }
        prop_assert_eq!(replica.shard.full_digest(), harness.shard.full_digest());
    }
}

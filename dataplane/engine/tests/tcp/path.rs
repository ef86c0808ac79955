//! Tests of path MTU discovery by ICMP and by black hole detection, and of other ICMP errors.

use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::settings::SettingsBuilder;
use engine::shard::Input;
use engine::time::Instant;
use engine::wire::icmp_error::{IcmpError, IcmpErrorKind};

use crate::support::link::{Quality, Shape};
use crate::support::pair::Pair;
use crate::support::peer::{ACK, Peer, sack_options};
use crate::support::{DISCARD_INDEX, Recorder, STREAM, config, parse};

/// Payload sizes of packets of 1500, 1400 and 1280 bytes with the timestamp option.
const MSS_1500: u16 = 1448;
const MSS_1400: u16 = 1348;
const MSS_1280: u16 = 1228;

/// Returns a pair on a 4 Mbit/s link whose MTU is smaller than the endpoints assume.
fn narrow() -> Pair {
    // The window fits in the link's queue, so only oversized packets are lost.
    let mut config = config();
    config.services.iter_mut().for_each(|service| service.recv_buffer_bytes = 65_536);
    let mut pair = Pair::new(config, Quality::perfect(5_000), 1);
    let (rate_bps, queue_bytes) = (4_000_000, 1 << 20);
    pair.link.shape = Some(Shape { rate_bps, queue_bytes, mark_bytes: None });
    pair.link.mtu = 1400;
    pair
}

/// Runs for `us` microseconds, and delivers an ICMP error for each oversized packet, as a router would.
fn run_with_icmp(pair: &mut Pair, us: u64) {
    let end_us = pair.now_us + us;
    while pair.now_us < end_us {
        pair.run(1_000);
        for (_, packet) in std::mem::take(&mut pair.link.too_large) {
            let segment = parse(&packet);
            let flow = Flow { local: segment.flow.remote, remote: segment.flow.local };
            let kind = IcmpErrorKind::TooBig { mtu: 1400 };
            let error = IcmpError { flow, seq: segment.seq, kind };
            if pair.server.connections().accepts_error(&error) {
                let mut out = Recorder::default();
                pair.server
                    .apply(Instant::from_micros(pair.now_us), Input::Icmp(&error), &mut out)
                    .unwrap();
                let now_us = pair.now_us;
                out.packets.into_iter().for_each(|packet| pair.link.send(now_us, false, packet));
            }
        }
    }
}

#[test]
fn icmp_too_big_lowers_mss_and_retransmits_immediately() {
    let mut pair = narrow();
    let local = pair.connect(STREAM, DISCARD_INDEX);
    run_with_icmp(&mut pair, 60_000);
    let info = pair.server_info(local).expect("the connection must exist");
    let counters = pair.server.stats();
    assert_eq!(info.mss, MSS_1400);
    assert_eq!((counters.timeouts, counters.recoveries), (0, 0), "{counters:?}");
    assert_eq!(counters.path_mtu_told, 1, "errors for the rest of the flight must be ignored");
    assert_eq!(info.ssthresh, u32::MAX, "an MTU error must not be treated as congestion");
    pair.run(300_000);
    assert!(pair.client_info(local).is_some_and(|info| info.bytes_in > 100_000));
}

#[test]
fn black_hole_is_avoided_with_smaller_segments() {
    for (mut pair, mss) in [(narrow(), MSS_1280), (narrow().over_ipv6(), MSS_1280 - 20)] {
        let local = pair.connect(STREAM, DISCARD_INDEX);
        pair.run(5_000_000);
        let info = pair.server_info(local).expect("the connection must exist");
        assert_eq!((info.mss, pair.server.stats().black_holes), (mss, 1));
        assert!(pair.client_info(local).is_some_and(|info| info.bytes_in > 1_000_000), "{info:?}");
    }
}

#[test]
fn path_mtu_increase_is_detected() {
    let mut pair = narrow();
    let local = pair.connect(STREAM, DISCARD_INDEX);
    pair.run(5_000_000);
    pair.link.mtu = usize::MAX;
    pair.run(70_000_000);
    let counters = pair.server.stats();
    assert_eq!(pair.server_info(local).map(|info| info.mss), Some(MSS_1500), "{counters:?}");
    assert_eq!(counters.mtu_probes, 5, "expected probes of 1400, 1420, 1480, 1492 and 1500 bytes");
}

#[test]
fn lost_mtu_probe_does_not_reduce_cwnd() {
    let mut pair = narrow();
    let local = pair.connect(STREAM, DISCARD_INDEX);
    pair.run(5_000_000);
    let before = pair.server.stats().clone();
    pair.run(60_000_000);
    let counters = pair.server.stats();
    // The 1400-byte probe succeeds, the 1420-byte probe fails, and the next probe is not due for a long time.
    assert_eq!(pair.server_info(local).map(|info| info.mss), Some(MSS_1400));
    assert_eq!(counters.mtu_probes - before.mtu_probes, 2);
    assert_eq!(counters.timeouts, before.timeouts);
    let retransmitted = counters.retransmissions - before.retransmissions;
    assert_eq!((counters.recoveries - before.recoveries, retransmitted), (0, 2));
}

fn error(peer: &Peer, offset: u32, kind: IcmpErrorKind) -> IcmpError {
    let flow = Flow { local: peer.remote, remote: peer.local };
    IcmpError { flow, seq: peer.their_isn + offset, kind }
}

/// RFC 5927 4.1.
#[test]
fn too_big_error_must_refer_to_segment_in_flight() {
    let mut peer = Peer::established(config(), STREAM);
    peer.send(ACK, 1, 5001, &[]);
    let too_big = IcmpErrorKind::TooBig { mtu: 900 };
    for (offset, accepted) in [(1, false), (4001, false), (5001, true), (1 << 20, false)] {
        assert_eq!(
            peer.shard.connections().accepts_error(&error(&peer, offset, too_big)),
            accepted,
            "{offset}"
        );
    }
    let mut other = error(&peer, 5001, too_big);
    other.flow.remote.port += 1;
    assert!(
        !peer.shard.connections().accepts_error(&other),
        "an error for an unknown connection must be ignored"
    );
    // An MTU that our packets already fit is ignored, and an implausibly small one is clamped.
    assert!(!peer.shard.connections().accepts_error(&error(
        &peer,
        5001,
        IcmpErrorKind::TooBig { mtu: 1040 }
    )));
    let implausible = error(&peer, 5001, IcmpErrorKind::TooBig { mtu: 68 });
    let mut out = Recorder::default();
    peer.shard
        .apply(Instant::from_micros(peer.now_us), Input::Icmp(&implausible), &mut out)
        .unwrap();
    assert_eq!(peer.info().map(|info| info.mss), Some(512));
    assert_eq!(parse(&out.packets[0]).payload.len(), 512);
}

/// RFC 1122 4.2.3.9, RFC 5927 5.2.
#[test]
fn hard_errors_abort_only_unestablished_connections() {
    let mut peer = Peer::new(SettingsBuilder::clone(&config()), STREAM);
    peer.connect_from_shard(DISCARD_INDEX);
    let mut out = Recorder::default();
    let now = Instant::from_micros(peer.now_us);
    let soft = error(&peer, 0, IcmpErrorKind::Soft);
    peer.shard.apply(now, Input::Icmp(&soft), &mut out).unwrap();
    assert_eq!(peer.shard.memory().connections, 1);
    let stale = IcmpError { seq: SeqNumber(1), ..error(&peer, 0, IcmpErrorKind::Hard) };
    peer.shard.apply(now, Input::Icmp(&stale), &mut out).unwrap();
    assert_eq!(peer.shard.memory().connections, 1);
    let hard = error(&peer, 0, IcmpErrorKind::Hard);
    peer.shard.apply(now, Input::Icmp(&hard), &mut out).unwrap();
    assert_eq!(peer.shard.memory().connections, 0);
    let mut peer = Peer::new(config(), STREAM);
    peer.handshake(&sack_options());
    let hard = error(&peer, 1, IcmpErrorKind::Hard);
    peer.shard.apply(now, Input::Icmp(&hard), &mut out).unwrap();
    assert_eq!(peer.shard.memory().connections, 1);
    assert!(out.packets.is_empty());
}

#[test]
fn ipv6_too_big_counts_header_and_ignores_mtu_below_1280() {
    let mut pair = narrow().over_ipv6();
    let local = pair.connect(STREAM, DISCARD_INDEX);
    run_with_icmp(&mut pair, 60_000);
    assert_eq!(pair.server_info(local).expect("the connection must exist").mss, MSS_1400 - 20);
    let segment =
        pair.sent.iter().rev().map(|(_, packet)| parse(packet)).find(|s| s.payload.len() > 1000);
    let segment = segment.expect("a large segment must have been sent");
    let flow = Flow { local: segment.flow.remote, remote: segment.flow.local };
    let now = Instant::from_micros(pair.now_us);
    for (mtu, mss) in [(600, MSS_1400 - 20), (1279, MSS_1400 - 20), (1280, MSS_1280 - 20)] {
        let error = IcmpError { flow, seq: segment.seq, kind: IcmpErrorKind::TooBig { mtu } };
        assert_eq!(pair.server.connections().accepts_error(&error), mtu == 1280);
        pair.server.apply(now, Input::Icmp(&error), &mut Recorder::default()).unwrap();
        assert_eq!(
            pair.server_info(local).expect("the connection must exist").mss,
            mss,
            "RFC 8201 4"
        );
    }
}

//! Tests of loss recovery: fast retransmit, RACK, tail loss probes, timeouts, and recovery without SACK.

use engine::wire::tcp::Options;

use crate::support::peer::{ACK, Peer, Reply, SYN, basic_options, sack_options};
use crate::support::{DISCARD, STREAM, STREAM_N, config};

const MSS: i64 = 1000;

/// Returns the sequence numbers of the segments that carry data.
fn data(replies: &[Reply]) -> Vec<i64> {
    replies.iter().filter(|reply| !reply.payload.is_empty()).map(|reply| reply.seq).collect()
}

/// Returns an endless stream with its first 10 segments in flight and a round-trip time of 20 ms.
fn streaming(options: &engine::wire::tcp::Options) -> Peer {
    let mut peer = Peer::new(config(), STREAM);
    peer.send_with(crate::support::peer::SYN, 0, 0, &[], options.clone());
    peer.now_us += 20_000;
    let replies = peer.send(ACK, 1, 1, &[]);
    assert_eq!(data(&replies).len(), 10, "RFC 6928: the initial window is ten segments");
    peer.now_us += 20_000;
    peer
}

#[test]
fn three_sacked_segments_trigger_fast_retransmit_of_the_hole() {
    let mut peer = streaming(&sack_options());
    let cwnd = peer.info().map_or(0, |info| info.cwnd);
    let replies = peer.sack(1, 1, &[(1 + MSS, 1 + 4 * MSS)]);
    assert_eq!(data(&replies)[0], 1, "the hole must be retransmitted first: {:?}", data(&replies));
    let info = peer.info().expect("the connection must exist");
    assert!(info.ssthresh < cwnd && info.ssthresh >= cwnd / 2, "{info:?}");
    assert_eq!(peer.shard.stats().recoveries, 1);
    // Once the hole is filled, recovery ends with the reduced window.
    peer.now_us += 20_000;
    peer.send(ACK, 1, 1 + 10 * MSS, &[]);
    peer.send(ACK, 1, 1 + 20 * MSS, &[]);
    let info = peer.info().expect("the connection must exist");
    assert!(info.cwnd <= cwnd, "{info:?}");
    assert_eq!(peer.shard.stats().timeouts, 0);
}

#[test]
fn several_holes_are_repaired_without_a_timeout() {
    let mut peer = streaming(&sack_options());
    let at = |segment: i64| 1 + segment * MSS;
    let mut resent = data(&peer.sack(1, 1, &[(at(1), at(2)), (at(3), at(4)), (at(5), at(10))]));
    peer.now_us += 20_000;
    for _ in 0..4 {
        peer.now_us += 10_000;
        resent.extend(data(&peer.sack(1, at(1), &[(at(3), at(4)), (at(5), at(10))])));
    }
    for hole in [at(0), at(2), at(4)] {
        assert!(resent.contains(&hole), "{hole} is missing from {resent:?}");
    }
    assert_eq!(peer.shard.stats().timeouts, 0);
}

#[test]
fn lost_tail_is_probed_after_two_round_trips() {
    let mut peer = streaming(&sack_options());
    peer.window = 10_000;
    let replies = peer.send(ACK, 1, 1 + 8 * MSS, &[]);
    let last = data(&replies).last().copied().expect("more data must have been sent");
    let start = peer.now_us;
    let probe = loop {
        let replies = peer.wait(1_000);
        if let Some(&seq) = data(&replies).first() {
            break seq;
        }
    };
    let waited = peer.now_us - start;
    assert!((35_000..60_000).contains(&waited), "{waited}");
    assert_eq!(
        probe, last,
        "the probe must retransmit the last segment, because the window allows no new data"
    );
    assert_eq!(peer.shard.stats().tail_loss_probes, 1);
    assert_eq!(peer.shard.stats().timeouts, 0);
}

#[test]
fn lost_retransmission_is_probed_before_timeout() {
    let mut peer = streaming(&sack_options());
    // The peer has received all segments except the first.
    peer.window = 10_000;
    let resent = data(&peer.sack(1, 1, &[(1 + MSS, 1 + 10 * MSS)]));
    assert_eq!(resent, [1], "only the hole must be sent, because the window is full");
    let (start, window) = (peer.now_us, peer.info().map(|info| info.ssthresh));
    let probe = loop {
        if let Some(&seq) = data(&peer.wait(1_000)).first() {
            break seq;
        }
    };
    assert_eq!(probe, 1);
    assert!(
        peer.now_us - start < 60_000,
        "the probe must be sent after two round trips, before the timeout"
    );
    // Only one probe is sent before the timeout.
    assert_eq!(data(&peer.wait(100_000)), []);
    peer.send(ACK, 1, 1 + 10 * MSS, &[]);
    assert_eq!(peer.shard.stats().timeouts, 0);
    assert_eq!(
        peer.info().map(|info| info.ssthresh),
        window,
        "a single loss must reduce the window only once"
    );
}

#[test]
fn loss_repaired_by_probe_reduces_cwnd() {
    let mut peer = Peer::new(config(), STREAM_N);
    peer.handshake(&sack_options());
    peer.send(ACK, 1, 1, b"5000\n");
    let cwnd = peer.info().map_or(0, |info| info.cwnd);
    peer.now_us += 20_000;
    peer.send(ACK, 6, 1 + 4 * MSS, &[]);
    let replies = peer.wait(400_000);
    assert_eq!(data(&replies)[0], 1 + 4 * MSS);
    peer.send(ACK, 6, 1 + 5 * MSS + 1, &[]);
    let info = peer.info().expect("the connection must exist");
    assert!(info.cwnd <= cwnd, "{info:?}");
}

#[test]
fn retransmission_timeout_backs_off_exponentially() {
    let mut peer = streaming(&basic_options());
    let mut times = Vec::new();
    while times.len() < 4 {
        let replies = peer.wait(1_000);
        if data(&replies).first() == Some(&1) {
            times.push(peer.now_us);
            assert_eq!(data(&replies), [1], "only one segment must be sent after a timeout");
        }
    }
    let gaps: Vec<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    for pair in gaps.windows(2) {
        assert!(pair[1] > pair[0] * 19 / 10 && pair[1] < pair[0] * 21 / 10, "{gaps:?}");
    }
    // Full-sized segments that are repeatedly lost may exceed the path MTU (RFC 4821 7.7).
    assert_eq!(peer.info().map(|info| (info.cwnd, info.mss)), Some((512, 512)));
}

#[test]
fn recovery_after_a_timeout_resends_everything_in_slow_start() {
    let mut peer = streaming(&sack_options());
    // All ten segments and the probe are lost.
    let mut resent = data(&peer.wait(500_000));
    assert!(resent.contains(&1), "{resent:?}");
    // F-RTO (RFC 5682) first sends new data. The resulting ACK does not indicate a spurious timeout.
    peer.now_us += 20_000;
    let fresh = data(&peer.send(ACK, 1, 1 + MSS, &[]));
    assert_eq!(fresh.len(), 2);
    assert!(fresh[0] > 10 * MSS, "{fresh:?}");
    peer.now_us += 20_000;
    resent.extend(data(&peer.sack(1, 1 + MSS, &[(fresh[0], fresh[1])])));
    for segment in 2..=10 {
        peer.now_us += 10_000;
        resent.extend(data(&peer.send(ACK, 1, 1 + segment * MSS, &[])));
    }
    for segment in 0..10 {
        assert!(
            resent.contains(&(1 + segment * MSS)),
            "segment {segment} is missing from {resent:?}"
        );
    }
    assert_eq!(peer.shard.stats().timeouts, 1);
    assert!(peer.shard.stats().retransmissions >= 10);
}

/// RFC 3522 3.2: an echo of the original segment's timestamp immediately reveals a spurious retransmission.
#[test]
fn spurious_retransmission_is_undone_by_timestamp_echo() {
    let mut peer = Peer::new(config(), STREAM);
    peer.ts = Some(1);
    peer.handshake(&sack_options());
    let (before, original) = (peer.info().expect("the connection must exist"), peer.their_ts);
    let mss = i64::from(before.mss);
    peer.now_us += 20_000;
    peer.sack(1, 1, &[(1 + mss, 1 + 4 * mss)]);
    assert_eq!(peer.shard.stats().recoveries, 1);
    peer.now_us += 2_000;
    peer.their_ts = original;
    peer.send(ACK, 1, 1 + 4 * mss, &[]);
    let after = peer.info().expect("the connection must exist");
    assert!(after.cwnd >= before.cwnd && after.ssthresh == u32::MAX, "{after:?}");
    assert_eq!(peer.shard.stats().undone, 1);
}

/// If the reassembly queue overflowed, the peer would have to retransmit much of the data that did arrive.
#[test]
fn reassembly_keeps_large_flight_with_5_percent_loss() {
    const SEGMENTS: i64 = 2000;
    let mut config = config();
    config.pool_blocks = 4096;
    for service in &mut config.services {
        (service.recv_buffer_bytes, service.initial_recv_buffer_bytes) = (4 << 20, 4 << 20);
    }
    let mut peer = Peer::new(config, DISCARD);
    peer.send_with(SYN, 0, 0, &[], Options { window_scale: Some(7), ..sack_options() });
    peer.send(ACK, 1, 1, &[0; 1000]);
    let seq = |segment: i64| 1001 + segment * 1000;
    let is_lost = |segment: &i64| segment % 20 == 0;
    for segment in (0..SEGMENTS).filter(|segment| !is_lost(segment)) {
        peer.send(ACK, seq(segment), 1, &[0; 1000]);
    }
    assert_eq!(peer.shard.stats().reassembly_full, 0);
    for segment in (0..SEGMENTS).filter(is_lost) {
        peer.send(ACK, seq(segment), 1, &[0; 1000]);
    }
    let bytes = peer.info().map(|info| info.bytes_in);
    assert_eq!(bytes, Some(1000 * (SEGMENTS as u64 + 1)));
}

//! Flow control tests: zero and small windows, silly window syndrome avoidance, Nagle, and window growth.

use engine::time::Instant;
use engine::wire::tcp::Options;

use crate::support::peer::{ACK, Peer, sack_options};
use crate::support::{DISCARD, ECHO, HTTP, STREAM, STREAM_N, config};

#[test]
fn sender_never_exceeds_the_window() {
    let mut peer = Peer::new(config(), STREAM);
    peer.window = 2500;
    let response = peer.send_with(crate::support::peer::SYN, 0, 0, &[], sack_options());
    assert_eq!(response.len(), 1);
    let replies = peer.send(ACK, 1, 1, &[]);
    let sent: usize = replies.iter().map(|reply| reply.len()).sum();
    assert!(sent <= 2500, "{sent}");
}

/// The peer retransmits an old segment with a new ACK and its remaining window.
#[test]
fn window_is_updated_by_a_retransmission_with_a_new_ack() {
    let mut peer = Peer::new(config(), ECHO);
    peer.window = 4000;
    peer.handshake(&sack_options());
    let replies = peer.send(ACK, 1, 1, &[1; 1000]);
    assert_eq!(replies.iter().map(|reply| reply.len()).sum::<usize>(), 1000);
    // Bytes 1001 to 2000 are lost, so the next segment has the highest sequence number so far.
    peer.window = 3000;
    peer.send(ACK, 2001, 1, &[1; 1000]);
    peer.window = 2000;
    peer.send(ACK, 1001, 1001, &[1; 1000]);
    assert_eq!(peer.info().map(|info| info.send_window), Some(2000));
}

/// Receiver-side SWS avoidance (RFC 9293 3.8.6.2.2): the window opens by at least one segment and never shrinks.
#[test]
fn receiver_closes_its_window_and_opens_it_in_large_steps() {
    let mut config = config();
    config.services[0].recv_buffer_bytes = 8192;
    config.services[0].send_buffer_bytes = 4096;
    let mut peer = Peer::established(config, ECHO);
    let (mut seq, mut edge) = (1, 1 + 8192);
    // The peer accepts none of the echoed data, so both buffers fill up.
    peer.window = 0;
    for _ in 0..20 {
        for reply in peer.send(ACK, seq, 1, &[1; 1000]) {
            let new_edge = reply.ack + i64::from(reply.window);
            assert!(new_edge >= edge, "the right edge of the window moved backward");
            seq = seq.max(reply.ack);
            edge = new_edge;
        }
    }
    assert!(edge - seq < 1000, "{edge} {seq}");
    // The peer accepts the echoed data, which frees buffer space and triggers a window update.
    peer.window = 65_535;
    let replies = peer.send(ACK, seq, 1, &[]);
    let sent: i64 = replies.iter().map(|reply| reply.len() as i64).sum();
    let replies = peer.send(ACK, seq, 1 + sent, &[]);
    let opened = replies.iter().map(|reply| reply.ack + i64::from(reply.window)).max();
    assert!(opened.is_some_and(|opened| opened - edge >= 1000), "{replies:?}");
}

/// Receiver-side SWS avoidance also applies when buffer space is freed in small increments.
#[test]
fn receiver_does_not_advertise_small_window_increments() {
    let mut config = config();
    config.services[0].recv_buffer_bytes = 8192;
    config.services[0].send_buffer_bytes = 4096;
    let mut peer = Peer::established(config, ECHO);
    peer.window = 8000;
    let seq = peer.fill(20);
    let edge = |peer: &Peer| seq + i64::from(peer.info().map_or(0, |info| info.recv_window));
    let (start, mut before) = (edge(&peer), edge(&peer));
    for step in 1..=40 {
        // Each acknowledgment of 100 bytes lets the service read 100 more.
        peer.send(ACK, seq, 1 + step * 100, &[]);
        let now = edge(&peer);
        assert!(now == before || now - before >= 1000, "{before} -> {now}");
        before = now;
    }
    assert!(before - start >= 1000, "the window must eventually open");
}

#[test]
fn data_beyond_the_window_is_trimmed() {
    let mut config = config();
    config.services[0].recv_buffer_bytes = 4096;
    config.services[0].send_buffer_bytes = 4096;
    let mut peer = Peer::established(config, ECHO);
    peer.window = 0;
    let replies = peer.burst(1, 12);
    let ack = replies.iter().map(|reply| reply.ack).max();
    assert!(ack.is_some_and(|ack| ack <= 1 + 8192), "{ack:?}");
}

#[test]
fn nagle_holds_small_segments_back_while_data_is_in_flight() {
    for (nagle, expected) in [(true, 0), (false, 5)] {
        let mut config = config();
        config.services[0].nagle = nagle;
        let mut peer = Peer::established(config, ECHO);
        let first = peer.send(ACK, 1, 1, b"hello");
        assert_eq!(first[0].len(), 5, "with nothing in flight, the segment is sent immediately");
        let second = peer.send(ACK, 6, 1, b"world");
        assert_eq!(second.iter().map(|reply| reply.len()).sum::<usize>(), expected);
        let third = peer.send(ACK, 11, 6, &[]);
        assert_eq!(third.iter().map(|reply| reply.len()).sum::<usize>(), 5 - expected);
    }
}

#[test]
fn nagle_does_not_delay_the_last_segment_before_close() {
    let mut config = config();
    config.services[3].nagle = true;
    let mut peer = Peer::established(config, STREAM_N);
    let replies = peer.send(ACK, 1, 1, b"2500\n");
    assert_eq!(replies.iter().map(|reply| reply.len()).sum::<usize>(), 2500);
}

#[test]
fn receive_window_grows_up_to_the_limit_of_the_service() {
    let mut peer = Peer::new(config(), DISCARD);
    peer.handshake(&Options { window_scale: Some(7), ..sack_options() });
    let mut seq = 1;
    let mut largest = 0;
    for _ in 0..3000 {
        for reply in peer.send(ACK, seq, 1, &[0; 1000]) {
            largest = largest.max(u32::from(reply.window) << 5);
        }
        seq += 1000;
    }
    assert!((900_000..=1 << 20).contains(&largest), "{largest}");
}

#[test]
fn window_without_scaling_stays_within_16_bits() {
    let mut peer = Peer::established(config(), DISCARD);
    let mut seq = 1;
    for _ in 0..500 {
        peer.send(ACK, seq, 1, &[0; 1000]);
        seq += 1000;
    }
    let window = peer.info().map(|info| info.recv_window);
    assert!(window.is_some_and(|window| window <= 65_535), "{window:?}");
}

/// The connection must stay idle until enough blocks have been freed for its pending write.
#[test]
fn starved_connection_is_idle_until_enough_memory_is_free() {
    let mut peer = Peer::established(config().with(|it| it.pool_blocks = 16), HTTP);
    let request = b"GET /file.bin HTTP/1.1\r\nHost: h\r\nRange: bytes=0-0\r\n\r\n".repeat(15);
    let mut seq = 1;
    for chunk in [&request, &request, &request] {
        peer.send(ACK, seq, 1, chunk);
        seq += chunk.len() as i64;
    }
    for ack in (1..2000).step_by(100) {
        peer.send(ACK, seq, ack, &[]);
        let now = Instant::from_micros(peer.now_us);
        assert!(
            peer.shard.next_deadline().is_none_or(|at| at > now),
            "the shard is busy-looping at ACK {ack}"
        );
    }
}

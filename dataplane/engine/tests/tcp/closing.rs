//! Connection teardown: passive and half close, recycling of TIME-WAIT slots, and aborts.

use engine::tcp::State;
use engine::wire::tcp::Options;

use crate::support::peer::{ACK, FIN_ACK, Peer, SYN_ACK, payload, sack_options};
use crate::support::{DISCARD, DISCARD_INDEX, ECHO, HTTP, STREAM_N, config};

#[test]
fn peer_closes_first() {
    let mut peer = Peer::established(config(), ECHO);
    let replies = peer.send(FIN_ACK, 1, 1, &[]);
    assert_eq!(replies.len(), 1, "the ACK should be piggybacked on our FIN: {replies:?}");
    assert_eq!((replies[0].flags.fin(), replies[0].ack), (true, 2));
    assert_eq!(peer.state(), Some(State::LastAck));
    assert!(peer.send(ACK, 2, 2, &[]).is_empty());
    assert_eq!(peer.state(), None);
    assert_eq!(peer.shard.stats().closed, 1);
}

/// A peer that has half-closed the connection still receives all the data it requested.
#[test]
fn data_is_sent_after_peer_half_close() {
    let mut peer = Peer::established(config(), STREAM_N);
    let replies = peer.send(FIN_ACK, 1, 1, b"100000\n");
    let mut received: i64 = replies.iter().map(|reply| reply.len() as i64).sum();
    assert_eq!((replies[0].ack, received), (9, 10_000));
    let mut fin = false;
    while !fin {
        let replies = peer.send(ACK, 9, 1 + received, &[]);
        assert!(!replies.is_empty(), "stalled at {received}");
        received += replies.iter().map(|reply| reply.len() as i64).sum::<i64>();
        fin = replies.iter().any(|reply| reply.flags.fin());
    }
    assert_eq!(received, 100_000);
    assert_eq!(peer.state(), Some(State::LastAck));
}

/// The peer keeps sending after we have half-closed the connection.
#[test]
fn data_is_accepted_after_our_fin() {
    let mut peer = Peer::established(config(), STREAM_N);
    peer.send(ACK, 1, 1, b"10\n");
    peer.send(ACK, 4, 12, &[]);
    assert_eq!(peer.state(), Some(State::FinWait2));
    let mut seq = 4;
    for _ in 0..50 {
        let replies = peer.send(ACK, seq, 12, &[7; 1000]);
        seq += 1000;
        assert!(replies.iter().all(|reply| reply.ack == seq));
    }
    assert_eq!(peer.info().map(|info| info.bytes_in), Some(50_003));
    peer.send(FIN_ACK, seq, 12, &[]);
    assert_eq!(peer.state(), Some(State::TimeWait));
}

#[test]
fn out_of_order_fin_waits_for_preceding_data() {
    let mut peer = Peer::established(config(), ECHO);
    peer.send(FIN_ACK, 4, 1, b"def");
    assert_eq!(peer.state(), Some(State::Established));
    let replies = peer.send(ACK, 1, 1, b"abc");
    let bytes = payload(&replies);
    assert_eq!((bytes.as_slice(), replies[0].ack), (&b"abcdef"[..], 8));
    assert_eq!(peer.state(), Some(State::LastAck));
}

#[test]
fn lost_fin_is_retransmitted() {
    let mut peer = Peer::established(config(), ECHO);
    peer.send(FIN_ACK, 1, 1, &[]);
    let replies = peer.wait(1_200_000);
    assert!(!replies.is_empty());
    assert!(replies.iter().all(|reply| reply.flags.fin() && reply.seq == 1), "{replies:?}");
}

#[test]
fn time_wait_slots_are_recycled_for_new_connections() {
    let mut config = config();
    config.max_connections = 2;
    let mut peer = Peer::new(config, STREAM_N);
    for port in 50_000..50_010 {
        peer.local.port = port;
        peer.handshake(&sack_options());
        peer.send(ACK, 1, 1, b"10\n");
        peer.send(FIN_ACK, 4, 12, &[]);
        assert_eq!(peer.state(), Some(State::TimeWait));
    }
    assert_eq!(peer.shard.memory().connections, 2);
    assert_eq!(peer.shard.stats().time_wait_recycled, 8);
}

#[test]
fn service_abort_resets_the_connection() {
    let mut peer = Peer::established(config(), STREAM_N);
    let replies = peer.send(ACK, 1, 1, b"no number\n");
    assert_eq!(replies.len(), 1);
    assert!(replies[0].flags.rst());
    assert_eq!((replies[0].seq, peer.state()), (1, None));
}

#[test]
fn active_opener_closes_after_peer_fin() {
    let mut peer = Peer::new(config(), DISCARD);
    peer.connect_from_shard(DISCARD_INDEX);
    peer.send_with(SYN_ACK, 0, 1, &[], Options::default());
    let replies = peer.send(FIN_ACK, 1, 1, &[]);
    assert!(replies[0].flags.fin());
    peer.send(ACK, 2, 2, &[]);
    assert_eq!(peer.state(), None);
}

/// Each response is a header in a buffer block plus one byte of a file, so the total exceeds the parts per packet.
#[test]
fn fin_follows_all_data_of_a_fragmented_queue() {
    let mut peer = Peer::new(config().with(|it| it.mtu = 9000), HTTP);
    peer.handshake(&Options { mss: Some(8000), ..sack_options() });
    let line = "GET /file.bin HTTP/1.1\r\nHost: h\r\nRange: bytes=0-0\r\n";
    let requests = [format!("{line}\r\n").repeat(7), format!("{line}Connection: close\r\n\r\n")];
    let replies = peer.send(ACK, 1, 1, requests.concat().as_bytes());
    let bytes = payload(&replies);
    assert_eq!(String::from_utf8_lossy(&bytes).matches("HTTP/1.1 206 ").count(), 8);
    assert!(bytes.len() < 8000, "all responses should be small enough for one packet");
    let (last, others) = replies.split_last().expect("at least one reply was sent");
    assert!(last.flags.fin() && last.seq + last.len() as i64 == 1 + bytes.len() as i64);
    assert!(others.iter().all(|reply| !reply.flags.fin()), "{replies:?}");
}

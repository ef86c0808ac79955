//! ACK generation: timing, frequency and SACK blocks.

use engine::wire::tcp::Options;

use crate::support::peer::{ACK, Peer, basic_options, payload, sack_options};
use crate::support::{DISCARD, config};

/// Returns a connection that has used up its quick ACKs, and the peer's next sequence number.
fn past_quick_acks(options: &Options) -> (Peer, i64) {
    let mut peer = Peer::new(config(), DISCARD);
    peer.handshake(options);
    let mut seq = 1;
    for _ in 0..20 {
        peer.send(ACK, seq, 1, &[0; 1000]);
        seq += 1000;
    }
    peer.wait(100_000);
    (peer, seq)
}

#[test]
fn first_segments_are_acked_immediately() {
    let mut peer = Peer::established(config(), DISCARD);
    for i in 0..10 {
        assert_eq!(peer.send(ACK, 1 + i * 1000, 1, &[0; 1000]).len(), 1);
    }
}

#[test]
fn segments_in_one_step_share_one_ack() {
    let (mut peer, seq) = past_quick_acks(&sack_options());
    let replies = peer.burst(seq, 6);
    assert_eq!((replies.len(), replies[0].ack), (1, seq + 6_000));
}

#[test]
fn bulk_transfer_tail_gets_a_delayed_ack() {
    let (mut peer, seq) = past_quick_acks(&sack_options());
    let replies = peer.burst(seq, 16);
    assert_eq!((replies.len(), replies[0].ack), (1, seq + 13_000));
    assert!(peer.wait(3_000).is_empty());
    let replies = peer.wait(3_000);
    assert_eq!((replies.len(), replies[0].ack), (1, seq + 16_000));
}

#[test]
fn non_sack_peer_gets_dup_ack_per_out_of_order_segment() {
    let (mut peer, seq) = past_quick_acks(&basic_options());
    let replies = peer.burst(seq + 1000, 3);
    assert_eq!(replies.iter().map(|reply| reply.ack).collect::<Vec<_>>(), [seq; 3]);
    assert!(replies.iter().all(|reply| reply.options.sack.is_empty()));
}

/// RFC 2883: the first SACK block reports the duplicate range.
#[test]
fn duplicate_data_is_reported_with_dsack() {
    let (mut peer, seq) = past_quick_acks(&sack_options());
    let replies = peer.send(ACK, seq - 1000, 1, &[0; 1000]);
    assert_eq!(replies.len(), 1);
    assert_eq!((replies[0].ack, replies[0].sack(peer.isn)), (seq, vec![(seq - 1000, seq)]));
    assert_eq!(peer.info().map(|info| info.bytes_in), Some(20_000));
}

#[test]
fn overlapping_segments_deliver_each_byte_once() {
    let mut peer = Peer::established(config(), crate::support::ECHO);
    peer.send(ACK, 4, 1, b"defg");
    peer.send(ACK, 3, 1, b"cd");
    let replies = peer.send(ACK, 1, 1, b"abcdef");
    let bytes = payload(&replies);
    assert_eq!(bytes, b"abcdefg");
}

#[test]
fn ack_is_piggybacked_on_data() {
    let mut peer = Peer::established(config(), crate::support::ECHO);
    let replies = peer.send(ACK, 1, 1, b"ping");
    assert_eq!((replies.len(), replies[0].ack, replies[0].len()), (1, 5, 4));
    assert!(
        peer.wait(100_000).iter().all(|reply| !reply.payload.is_empty()),
        "no pure ACK should be sent"
    );
}

#[test]
fn probe_below_the_window_is_acked() {
    let (mut peer, seq) = past_quick_acks(&sack_options());
    let replies = peer.send(ACK, seq - 1, 1, &[]);
    assert_eq!((replies.len(), replies[0].ack), (1, seq));
    let replies = peer.send(ACK, seq - 1, 1, &[0]);
    assert_eq!((replies.len(), replies[0].ack), (1, seq));
}

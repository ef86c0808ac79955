//! Tests of option negotiation and of the first data on a connection. The packet scripts cover the rest of the handshake.

use engine::wire::tcp::Options;

use crate::support::peer::{ACK, Peer, SYN, SYN_ACK, basic_options, payload, sack_options};
use crate::support::{DISCARD, DISCARD_INDEX, ECHO, STREAM_N, config};

#[test]
fn syn_ack_has_only_offered_options() {
    let mut peer = Peer::new(config(), ECHO);
    let response = peer.handshake(&basic_options());
    let only_mss = Options { mss: Some(1460), ..Options::default() };
    assert_eq!(response.options, only_mss);

    let mut peer = Peer::new(config(), ECHO);
    peer.ts = Some(77);
    let all = Options { window_scale: Some(7), ..sack_options() };
    let response = peer.handshake(&all).options;
    // A 1 MiB receive buffer requires a shift of 5 (RFC 7323 2.2).
    assert_eq!((response.sack_permitted, response.window_scale), (true, Some(5)));
    assert_eq!(response.timestamps.map(|timestamps| timestamps.echo), Some(77));
}

#[test]
fn data_on_the_third_segment_is_delivered() {
    let mut peer = Peer::new(config(), ECHO);
    peer.send_with(SYN, 0, 0, &[], sack_options());
    let replies = peer.send(ACK, 1, 1, b"hello");
    assert_eq!(replies.len(), 1);
    assert_eq!((replies[0].ack, replies[0].payload.as_slice()), (6, &b"hello"[..]));
}

#[test]
fn window_of_a_syn_ack_is_not_scaled() {
    let mut peer = Peer::new(config(), DISCARD);
    peer.connect_from_shard(DISCARD_INDEX);
    peer.window = 1000;
    let options = Options { window_scale: Some(7), ..sack_options() };
    peer.send_with(SYN_ACK, 0, 1, &[], options);
    assert_eq!(peer.info().map(|info| info.send_window), Some(1000));
}

#[test]
fn requested_stream_sends_the_pattern_and_closes() {
    let mut peer = Peer::established(config(), STREAM_N);
    let replies = peer.send(ACK, 1, 1, b"2500\n");
    let bytes = payload(&replies);
    let expected: Vec<u8> = (0..2500).map(crate::support::pattern).collect();
    assert_eq!(bytes, expected);
    assert!(replies.last().is_some_and(|reply| reply.flags.fin()));
}

#[test]
fn syn_is_repeated_early_once_if_the_peer_has_an_older_connection() {
    let mut peer = Peer::new(config(), DISCARD);
    peer.connect_from_shard(DISCARD_INDEX);

    for expected_syns in [1, 0] {
        let replies = peer.send(ACK, 500, 70_000, &[]);
        assert!(matches!(&replies[..], [reply] if reply.flags.rst()), "{replies:?}");
        let syns = peer.wait(100_000).iter().filter(|reply| reply.flags.syn()).count();
        assert_eq!(syns, expected_syns);
    }
}

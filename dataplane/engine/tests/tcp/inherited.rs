//! Tests of takeover under the early commit rule (SWFR). The old primary released payload before it was replicated, so
//! peers may have received and acknowledged data that the new primary has not produced yet.

use engine::settings::{CommitRule, Ecn, SettingsBuilder};
use engine::tcp::State;
use engine::time::Instant;

use crate::support::link::Quality;
use crate::support::pair::Pair;
use crate::support::peer::{ACK, FIN_ACK, Peer, RST, RST_ACK, SYN, sack_options};
use crate::support::{DISCARD_INDEX, ECHO, HTTP, STREAM, STREAM_N, config, copy_of, pattern};

fn early_commit() -> SettingsBuilder {
    let mut config = config();
    config.services.iter_mut().for_each(|service| service.commit = CommitRule::Early);
    config
}

/// Returns a peer whose shard has just taken over, and has none of the old primary's state after the handshake.
fn after_takeover(config: SettingsBuilder, port: u16) -> Peer {
    let mut peer = Peer::established(config, port);
    peer.now_us += 60_000;
    peer.shard.take_over(Instant::from_micros(peer.now_us));
    peer.kick();
    peer
}

#[test]
fn data_peer_already_has_is_produced_but_not_sent() {
    let mut peer = after_takeover(early_commit(), ECHO);
    // The peer received the echo of its six bytes but no ACK for them, so it retransmits them.
    let replies = peer.send(ACK, 1, 7, b"abcdef");
    assert_eq!(replies.len(), 1, "{replies:?}");
    assert_eq!((replies[0].seq, replies[0].ack, replies[0].len()), (7, 7, 0));
    assert_eq!(peer.shard.check(), Ok(()));
    let replies = peer.send(ACK, 7, 7, b"xyz");
    assert_eq!((replies[0].seq, replies[0].payload.as_slice()), (7, &b"xyz"[..]));
    assert_eq!(peer.shard.stats().bytes_out, 3);
}

/// The log ends between the client's SYN and its first acknowledgment.
#[test]
fn half_open_connection_survives_takeover() {
    for (config, echoed) in [(early_commit(), true), (config(), false)] {
        let mut peer = Peer::new(config, ECHO);
        peer.send_with(SYN, 0, 0, &[], sack_options());
        peer.now_us += 60_000;
        peer.shard.take_over(Instant::from_micros(peer.now_us));
        peer.kick();
        let replies = peer.send(ACK, 1, 5, b"abcdef");
        let reset = replies.iter().any(|reply| reply.flags.contains(RST));
        assert_eq!(reset, !echoed, "{replies:?}");
        let sent_missing_bytes =
            replies.iter().any(|reply| reply.seq == 5 && reply.payload == b"ef");
        assert_eq!(sent_missing_bytes, echoed, "{replies:?}");
        assert_eq!(peer.shard.check(), Ok(()));
    }
}

#[test]
fn only_missing_data_is_sent() {
    let mut peer = after_takeover(early_commit(), ECHO);
    let replies = peer.send(ACK, 1, 5, b"abcdef");
    assert_eq!((replies[0].seq, replies[0].payload.as_slice()), (5, &b"ef"[..]));
    assert_eq!(peer.shard.check(), Ok(()));
}

#[test]
fn request_may_arrive_in_chunks_with_advancing_acks() {
    let mut peer = after_takeover(early_commit(), ECHO);
    for (seq, ack, chunk) in [(1, 5, b"ab"), (3, 6, b"cd"), (5, 7, b"ef")] {
        let replies = peer.send(ACK, seq, ack, chunk);
        assert!(replies.iter().all(|reply| reply.len() == 0 && reply.seq == ack), "{replies:?}");
        assert_eq!(peer.shard.check(), Ok(()));
    }
    peer.wait(300_000);
    let replies = peer.send(ACK, 7, 7, b"g");
    assert_eq!((replies[0].seq, replies[0].payload.as_slice()), (7, &b"g"[..]));
}

/// The peer is further ahead than the send queue can hold, so the service must be called repeatedly to catch up.
#[test]
fn large_gap_is_closed_in_one_step() {
    let ahead = 3_000_000;
    let mut peer = after_takeover(early_commit(), STREAM_N);
    let replies = peer.send(ACK, 1, 1 + ahead, b"5000000\n");
    let first =
        replies.iter().find(|reply| reply.len() > 0).expect("the remaining data must be sent");
    assert_eq!((first.seq, first.payload[0]), (1 + ahead, pattern(ahead as u64)));
    assert_eq!(peer.shard.check(), Ok(()));
}

#[test]
fn ack_of_unsent_data_is_rejected_in_other_cases() {
    // The cases are another commit rule, no takeover, a takeover long ago, and a connection opened after the takeover.
    let mut other_rule = after_takeover(config(), ECHO);
    let mut no_takeover = Peer::established(early_commit(), ECHO);
    let mut old_takeover = after_takeover(early_commit(), ECHO);
    old_takeover.wait(1_000_000_000);
    let mut opened_later = after_takeover(early_commit(), ECHO);
    opened_later.local.port += 1;
    opened_later.now_us += 1;
    opened_later.handshake(&sack_options());
    for peer in [&mut other_rule, &mut no_takeover, &mut old_takeover, &mut opened_later] {
        let replies = peer.send(ACK, 1, 7, b"abcdef");
        assert!(replies.iter().all(|reply| (reply.ack, reply.len()) == (1, 0)), "{replies:?}");
        let info = peer.info().expect("the connection must exist");
        assert_eq!(info.bytes_in, 0);
    }
}

#[test]
fn snapshot_preserves_how_far_peer_is_ahead() {
    let mut peer = after_takeover(early_commit(), ECHO);
    peer.send(ACK, 1, 7, b"abc");
    let restored = copy_of(&peer.shard, &early_commit());
    assert_eq!(restored.full_digest(), peer.shard.full_digest());
    peer.shard = restored.into();
    let replies = peer.send(ACK, 4, 7, b"defgh");
    assert_eq!((replies[0].seq, replies[0].payload.as_slice()), (7, &b"gh"[..]));
}

#[test]
fn stream_shorter_than_peer_ack_is_reset() {
    let mut peer = after_takeover(early_commit(), STREAM_N);
    let replies = peer.send(ACK, 1, 101, b"10\n");
    assert_eq!((replies[0].flags, replies[0].seq), (RST_ACK, 101));
}

#[test]
fn peer_closing_while_ahead_gets_rest_and_fin() {
    let mut peer = after_takeover(early_commit(), ECHO);
    let replies = peer.send(FIN_ACK, 1, 4, b"abcdef");
    let last = replies.last().expect("the shard must respond");
    assert_eq!((replies[0].seq, replies[0].payload.as_slice()), (4, &b"def"[..]));
    assert!(last.flags.contains(FIN_ACK));
    assert_eq!(peer.state(), Some(State::LastAck));
}

/// RFC 9110 15.5.9 allows a server to simply close. An error response would use the same sequence numbers at which
/// another node, whose timeout has not expired, sends the real response.
#[test]
fn request_head_timeout_closes_without_response() {
    let mut peer = Peer::established(early_commit(), HTTP);
    peer.send(ACK, 1, 1, b"GET / HTTP/1.1\r\n");
    let replies = peer.wait(60_000_000);
    let closing: Vec<_> = replies.iter().filter(|reply| reply.flags.contains(FIN_ACK)).collect();
    assert!(!closing.is_empty() && replies.iter().all(|reply| reply.len() == 0), "{replies:?}");
}

#[test]
fn download_continues_from_lagging_replica() {
    for seed in 0..8 {
        let mut pair = Pair::new(early_commit(), Quality::lossy(2_000, 5 * (seed % 3)), seed);
        let local = pair.connect(STREAM, DISCARD_INDEX);
        pair.run(150_000 + 3_301 * seed);
        let lost_us = 5_000 + 4_000 * seed;
        // The replica lacks the last steps, although their packets reached the client.
        let replica = pair.replica_at(early_commit(), pair.now_us - lost_us);
        assert_ne!(replica.full_digest(), pair.server.full_digest());
        pair.server = replica;
        pair.now_us += 60_000;
        pair.server.take_over(Instant::from_micros(pair.now_us));
        pair.kick_server();
        let received = pair.client_info(local).map_or(0, |info| info.bytes_in);
        let done = pair.run_until(5_000_000, |pair| {
            pair.client_info(local).is_some_and(|info| info.bytes_in > received + (1 << 20))
        });
        assert!(done, "seed {seed}");
        let counters = pair.server.stats();
        assert_eq!((counters.timeouts, counters.resets_sent), (0, 0), "seed {seed}");
        assert_eq!(pair.server.check(), Ok(()));
    }
}

/// RFC 3168 6.1.5: retransmissions must not be ECN-capable. Data that the old primary may already have sent counts as a
/// retransmission, even though the new primary sends it for the first time.
#[test]
fn packets_after_early_takeover_are_not_ecn_capable() {
    let with_ecn = |mut config: SettingsBuilder| {
        config.tcp.ecn = Ecn::Ask;
        config
    };
    for (server, marked_after) in [(with_ecn(config()), true), (with_ecn(early_commit()), false)] {
        let mut pair = Pair::with_configs(with_ecn(config()), server, Quality::perfect(2_000), 1);
        pair.connect(STREAM, DISCARD_INDEX);
        let marked = |pair: &Pair| pair.sent.iter().any(|(_, packet)| packet[1] & 3 != 0);
        pair.run(100_000);
        assert!(marked(&pair));
        pair.server.take_over(Instant::from_micros(pair.now_us));
        pair.sent.clear();
        pair.run(100_000);
        assert_eq!((marked(&pair), pair.sent.len() > 20), (marked_after, true));
    }
}

//! Tests of a takeover as seen by clients: a replica applies the log, is kicked, and resumes the connections.

use engine::egress::CountingEgress;
use engine::seq::SeqNumber;
use engine::settings::SettingsBuilder;
use engine::shard::Input;
use engine::tcp::State;
use engine::time::Instant;

use crate::support::link::Quality;
use crate::support::pair::Pair;
use crate::support::peer::{ACK, FIN_ACK, Peer, Reply, SYN, SYN_ACK, sack_options};
use crate::support::{
    DISCARD, DISCARD_INDEX, ECHO, Recorder, STREAM, STREAM_N, config, copy_of, parse,
};

/// Simulates a server failure. All packets to and from the server are lost for `pause_us`, and then a replica takes
/// over.
fn take_over(pair: &mut Pair, pause_us: u64) {
    pair.server = pair.replica(config());
    let end = pair.now_us + pause_us;
    pair.link.drop_in_flight(false);
    while pair.now_us < end {
        let client = pair.client.next_deadline().map_or(end, Instant::as_micros).min(end);
        let arrival = pair.link.next_arrival_us().unwrap_or(end).min(end);
        pair.now_us = pair.now_us.max(client.min(arrival));
        pair.link.arrivals(pair.now_us);
        if pair.now_us < end {
            pair.step_client(Vec::new());
        }
        pair.link.drop_in_flight(true);
    }
    pair.kick_server();
}

#[test]
fn download_resumes_quickly_and_keeps_its_cwnd() {
    let mut pair = Pair::new(config(), Quality::perfect(5_000), 1);
    let local = pair.connect(STREAM, DISCARD_INDEX);
    pair.run(200_000);
    let before = pair.server_info(local).expect("the connection should be open");
    let got = pair.client_info(local).map_or(0, |info| info.bytes_in);
    take_over(&mut pair, 60_000);
    let flight = u64::from(before.in_flight);
    assert!(flight > 50_000, "{before:?}");
    let start = pair.now_us;
    assert!(pair.run_until(1_000_000, |pair| {
        pair.client_info(local).is_some_and(|info| info.bytes_in >= got + flight)
    }));
    let us = pair.now_us - start;
    assert!(us <= 40_000, "recovering {flight} bytes in flight took {us} us at an RTT of 10 ms");
    let after = pair.server_info(local).expect("the connection should have survived the takeover");
    assert!(after.cwnd >= before.cwnd, "{} -> {}", before.cwnd, after.cwnd);
    assert_eq!(pair.server.stats().timeouts, 0);
}

#[test]
fn upload_resumes_after_takeover() {
    let mut pair = Pair::new(config(), Quality::perfect(5_000), 1);
    let local = pair.connect(DISCARD, 2);
    pair.run(200_000);
    take_over(&mut pair, 60_000);
    let before = pair.server_info(local).map_or(0, |info| info.bytes_in);
    assert!(pair.run_until(2_000_000, |pair| {
        pair.server_info(local).is_some_and(|info| info.bytes_in > before + (1 << 20))
    }));
    // The kick acknowledged new data, so the client detected the loss without waiting for its RTO.
    assert_eq!(pair.client.stats().timeouts, 0);
}

#[test]
fn connections_survive_random_takeovers_under_loss() {
    for seed in 0..12 {
        let mut pair = Pair::new(config(), Quality::lossy(2_000, 10), seed);
        let down = pair.connect(STREAM, DISCARD_INDEX);
        let up = pair.connect(DISCARD, 2);
        pair.run(50_000 + 7_919 * seed);
        take_over(&mut pair, 55_000);
        let (d, u) = (pair.client_info(down), pair.server_info(up));
        let (d, u) = (d.map_or(0, |i| i.bytes_in), u.map_or(0, |i| i.bytes_in));
        let done = pair.run_until(20_000_000, |pair| {
            pair.client_info(down).is_some_and(|info| info.bytes_in > d + (1 << 18))
                && pair.server_info(up).is_some_and(|info| info.bytes_in > u + (1 << 18))
        });
        assert!(done, "seed {seed}");
        assert_eq!(pair.server.stats().resets_sent, 0);
    }
}

#[test]
fn kick_sends_the_first_unacknowledged_segment() {
    let mut peer = Peer::established(config(), STREAM);
    peer.now_us += 30_000;
    let cwnd = peer.info().map(|info| info.cwnd);
    let replies = peer.kick();
    assert_eq!((replies.len(), replies[0].seq, replies[0].len()), (1, 1, 1000));
    assert_eq!(peer.info().map(|info| info.cwnd), cwnd);
}

#[test]
fn kick_flushes_the_delayed_ack_if_nothing_is_in_flight() {
    let mut peer = Peer::established(config(), DISCARD);
    let mut seq = 1;
    for _ in 0..21 {
        peer.send(ACK, seq, 1, &[0; 1000]);
        seq += 1000;
    }
    let replies = peer.kick();
    assert_eq!((replies.len(), replies[0].ack, replies[0].len()), (1, seq, 0));
    assert!(peer.wait(100_000).is_empty(), "the kick should have replaced the delayed ACK");
}

#[test]
fn kick_is_paced_and_starts_with_the_most_recently_active() {
    let mut config = config();
    config.max_packets_per_step = 4;
    let mut peer = Peer::new(config, DISCARD);
    let mut isns = Vec::new();
    for port in 0..10 {
        peer.local.port = 50_000 + port;
        peer.now_us += 1000;
        peer.handshake(&sack_options());
        isns.push(peer.their_isn);
    }
    let mut out = Recorder::default();
    let now = Instant::from_micros(peer.now_us + 50_000);
    peer.shard.apply(now, Input::Kick, &mut out).unwrap();
    assert!(
        out.packets.is_empty(),
        "the first call must not send: other shards may have more recently active connections"
    );
    while peer.shard.kicks_next().is_some() {
        let before = out.packets.len();
        peer.shard.apply(now, Input::Kick, &mut out).unwrap();
        assert!(out.packets.len() - before <= 4);
    }
    let ports: Vec<u16> =
        out.packets.iter().map(|packet| parse(packet).flow.local.port - 50_000).collect();
    assert_eq!(ports, (0..10).rev().collect::<Vec<u16>>());
}

/// More connections than a single kick batch scans.
const MANY: u16 = 9000;

fn large_config() -> SettingsBuilder {
    let mut config = config().with(|it| it.max_connections = 2 * u32::from(MANY));
    config.services.iter_mut().for_each(|service| service.backlog = MANY.into());
    config
}

/// A shard with `MANY` connections, on client ports starting at 1. Every tenth connection is active.
struct ManyConnections {
    peer: Peer,
    isns: Vec<SeqNumber>,
}

impl ManyConnections {
    fn new() -> ManyConnections {
        let mut many =
            ManyConnections { peer: Peer::new(large_config(), DISCARD), isns: vec![SeqNumber(0)] };
        for port in 1..=MANY {
            many.peer.local.port = port;
            many.peer.handshake(&sack_options());
            many.isns.push(many.peer.their_isn);
        }
        many.peer.now_us += 3_000_000;
        (10..=MANY).step_by(10).for_each(|port| drop(many.send_byte(port)));
        many.peer.wait(100_000);
        many
    }

    fn send_byte(&mut self, port: u16) -> Vec<Reply> {
        self.peer.local.port = port;
        self.peer.their_isn = self.isns[usize::from(port)];
        self.peer.send(ACK, 1, 1, b"x")
    }

    /// Runs one kick batch and returns the client ports that it sent to.
    fn kick(&mut self) -> Vec<u16> {
        let mut out = Recorder::default();
        self.peer.now_us += 10;
        self.peer
            .shard
            .apply(Instant::from_micros(self.peer.now_us), Input::Kick, &mut out)
            .unwrap();
        out.packets.iter().map(|packet| parse(packet).flow.local.port).collect()
    }
}

#[test]
fn large_kick_runs_in_batches_and_reaches_every_connection() {
    let mut many = ManyConnections::new();
    let mut order = many.kick();
    let mut batches = 1;
    while many.peer.shard.kicks_next().is_some() {
        order.extend(many.kick());
        batches += 1;
    }
    assert!(batches > MANY / 256, "{batches}");
    let (active, idle) = order.split_at(usize::from(MANY / 10));
    assert!(active.iter().all(|port| port % 10 == 0) && idle.iter().all(|port| port % 10 != 0));
    order.sort_unstable();
    assert_eq!(order, (1..=MANY).collect::<Vec<u16>>());
    assert_eq!(many.peer.shard.stats().kicks, u64::from(MANY));
}

#[test]
fn connection_with_new_input_is_kicked_early_and_only_once() {
    let mut many = ManyConnections::new();
    assert_eq!(many.kick(), [], "the first batch only scans the connections");
    assert_eq!(many.send_byte(7).len(), 1);
    assert_eq!(many.peer.shard.stats().kicks, 1);
    // A connection that opens after the takeover needs no kick.
    many.peer.local.port = MANY + 1;
    many.peer.handshake(&sack_options());
    let mut order = Vec::new();
    while many.peer.shard.kicks_next().is_some() {
        order.extend(many.kick());
        assert!(many.peer.deliver(&[]).is_empty());
    }
    order.sort_unstable();
    let others: Vec<u16> = (1..=MANY).filter(|&port| port != 7).collect();
    assert_eq!(order, others);
}

#[test]
fn kick_in_progress_continues_in_a_restored_shard() {
    let mut many = ManyConnections::new();
    for batch in 0..20 {
        let mut copy = copy_of(&many.peer.shard, &large_config());
        many.kick();
        copy.apply(
            Instant::from_micros(many.peer.now_us),
            Input::Kick,
            &mut CountingEgress::default(),
        )
        .unwrap();
        assert_eq!(copy.kicks_next(), many.peer.shard.kicks_next());
        assert_eq!(copy.full_digest(), many.peer.shard.full_digest(), "batch {batch}");
    }
}

#[test]
fn kick_retransmits_syn_ack_and_fin_but_skips_time_wait() {
    let mut peer = Peer::new(config(), ECHO);
    peer.send_with(SYN, 0, 0, &[], sack_options());
    let replies = peer.kick();
    assert_eq!((replies.len(), replies[0].flags), (1, SYN_ACK));

    let mut peer = Peer::established(config(), ECHO);
    peer.send(FIN_ACK, 1, 1, &[]);
    let replies = peer.kick();
    assert_eq!((replies.len(), replies[0].flags.fin(), replies[0].seq), (1, true, 1));

    let mut peer = Peer::established(config(), STREAM_N);
    peer.send(ACK, 1, 1, b"10\n");
    peer.send(FIN_ACK, 4, 12, &[]);
    assert_eq!(peer.state(), Some(State::TimeWait));
    assert!(peer.kick().is_empty());
}

#[test]
fn kick_resets_the_rto_backoff() {
    let mut peer = Peer::established(config(), STREAM);
    peer.wait(20_000_000);
    let before = peer.info().map_or(0, |info| info.rto_us);
    peer.kick();
    let after = peer.info().map_or(0, |info| info.rto_us);
    assert!(before > 4_000_000 && after <= 1_000_000, "{before} {after}");
}

#[test]
fn lost_flight_is_retransmitted_when_the_kick_is_acked() {
    let mut peer = Peer::new(config(), STREAM);
    peer.send_with(SYN, 0, 0, &[], sack_options());
    peer.now_us += 20_000;
    assert_eq!(peer.send(ACK, 1, 1, &[]).len(), 10);
    peer.now_us += 80_000;
    let cwnd = peer.info().map_or(0, |info| info.cwnd);
    peer.kick();
    peer.now_us += 20_000;
    let replies = peer.send(ACK, 1, 1001, &[]);
    let seqs: Vec<i64> = replies.iter().map(|reply| reply.seq).collect();
    let expected: Vec<i64> = (1..10).map(|i| 1 + i * 1000).collect();
    assert_eq!(seqs[..9], expected, "the entire flight should be retransmitted at once");
    assert!(peer.info().is_some_and(|info| info.cwnd >= cwnd));
    assert_eq!(
        peer.shard.stats().recoveries,
        0,
        "a node failure must not be treated as congestion"
    );
}

#[test]
fn only_the_kick_is_retransmitted_if_nothing_was_lost() {
    let mut peer = Peer::new(config(), STREAM);
    peer.send_with(SYN, 0, 0, &[], sack_options());
    peer.now_us += 80_000;
    peer.send(ACK, 1, 1, &[]);
    peer.now_us += 80_000;
    peer.kick();
    peer.now_us += 20_000;
    peer.send(ACK, 1, 1 + 10_000, &[]);
    assert_eq!(peer.shard.stats().retransmissions, 1);
}

#[test]
fn out_of_order_data_after_takeover_is_sacked_immediately() {
    let mut peer = Peer::established(config(), DISCARD);
    peer.kick();
    let replies = peer.send(ACK, 2001, 1, &[0; 1000]);
    assert_eq!((replies.len(), replies[0].ack), (1, 1));
    assert_eq!(replies[0].sack(peer.isn), [(2001, 3001)]);
}

#[test]
fn idle_connections_work_after_the_takeover() {
    let mut pair = Pair::new(config(), Quality::perfect(1_000), 1);
    let idle = pair.connect(ECHO, DISCARD_INDEX);
    pair.run(5_000_000);
    take_over(&mut pair, 60_000);
    pair.run(10_000_000);
    assert!(pair.is_established(idle));
    let fresh = pair.connect(ECHO, DISCARD_INDEX);
    pair.run(100_000);
    assert!(pair.is_established(fresh));
}

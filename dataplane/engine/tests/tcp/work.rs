//! Tests that a step does a bounded amount of work whatever a peer sends, and that later steps do the rest. The tests
//! count effects, such as responses, wherever the work has any.

use engine::settings::{SettingsBuilder, TcpConfig};
use engine::wire::tcp::Options;

use crate::support::peer::{ACK, FIN_ACK, Peer, Reply, sack_options};
use crate::support::{ECHO, HTTP, client, config, copy_of, saved};

/// The budgets of both halves of a step, and the cost of one indivisible piece of work in each.
pub const MAX_STEP_WORK: u64 = 2_100_000;

/// Runs one step and checks its work. A copy that is restored from a snapshot must reach the same state.
pub fn step(peer: &mut Peer, config: &SettingsBuilder, packets: &[Vec<u8>]) -> Vec<Reply> {
    let before = peer.shard.work_done();
    let mut copy = Peer { shard: copy_of(&peer.shard, config).into(), ..*peer };
    let replies = peer.deliver(packets);
    assert!(copy.deliver(packets) == replies && copy.shard.digest() == peer.shard.digest());
    let work = peer.shard.work_done() - before;
    assert!(work <= MAX_STEP_WORK, "{work}");
    replies
}

pub fn is_busy(peer: &Peer) -> bool {
    peer.shard.next_deadline().is_some_and(|at| at <= peer.shard.now())
}

/// Sends all of `bytes` except the first, and returns the packet that fills the gap.
pub fn send_behind_gap(peer: &mut Peer, seq: i64, bytes: &[u8]) -> Vec<u8> {
    peer.send(ACK, seq + 1, 1, &bytes[1..]);
    peer.packet(ACK, seq, 1, &bytes[..1], Options::default())
}

/// Returns a configuration in which only the peer's window limits the output.
pub fn unlimited() -> SettingsBuilder {
    let tcp = TcpConfig { initial_cwnd: 1000, ..config().tcp };
    config().with(|it| {
        it.tcp = tcp;
        it.max_packets_per_step = 8192;
    })
}

#[test]
fn pipelined_requests_are_served_over_several_steps() {
    let request = |fields: &str| format!("HEAD /none HTTP/1.1\nHost:a\n{fields}\n");
    for (request, count, max_per_step) in [
        (request(""), 1000, 200),
        (request(&"a:\n".repeat(2000)), 10, 8),
        ("\n".repeat(6000) + &request(""), 10, 4),
    ] {
        let (config, bytes) = (unlimited(), request.repeat(count));
        let mut peer = Peer::new(config.clone(), HTTP);
        peer.handshake(&Options { window_scale: Some(7), ..sack_options() });
        let fin = peer.packet(FIN_ACK, 1 + bytes.len() as i64, 1, &[], Options::default());
        let mut packets = vec![send_behind_gap(&mut peer, 1, bytes.as_bytes()), fin];
        let (mut served, mut has_closed) = (0, false);
        while !packets.is_empty() || is_busy(&peer) {
            let replies = step(&mut peer, &config, &std::mem::take(&mut packets));
            has_closed |= replies.iter().any(|reply| reply.flags.fin());
            let output: Vec<u8> = replies.into_iter().flat_map(|reply| reply.payload).collect();
            let responses = String::from_utf8_lossy(&output).matches("HTTP/1.1 404").count();
            assert!(responses <= max_per_step, "{responses} of {count}");
            served += responses;
        }
        assert_eq!((served, has_closed), (count, true));
    }
}

#[test]
fn long_head_is_not_parsed_again_for_each_segment_of_its_body() {
    let head =
        format!("GET /none HTTP/1.1\nHost:a\nContent-Length:64\n{}\n", "a:\n".repeat(10_000));
    let mut peer = Peer::established(config(), HTTP);
    peer.send(ACK, 1, 1, head.as_bytes());
    assert!(saved(&copy_of(&peer.shard, &config())) == saved(&peer.shard));
    let byte = |index| peer.packet(ACK, head.len() as i64 + index, 1, b"x", Options::default());
    let packets: Vec<_> = (1..=64).map(byte).collect();
    let replies = step(&mut peer, &config(), &packets);
    assert!(replies.iter().any(|reply| reply.payload.starts_with(b"HTTP/1.1 404")));
    assert_eq!(peer.shard.stats().deferred_turns, 0);
}

#[test]
fn other_connections_are_served_while_work_is_deferred() {
    let mut peer = Peer::established(config(), HTTP);
    let packet = send_behind_gap(&mut peer, 1, &[b'\n'; 60_000]);
    peer.deliver(&[packet]);
    peer.local = client(50_001);
    peer.handshake(&sack_options());
    let replies = peer.send(ACK, 1, 1, b"HEAD /file.bin HTTP/1.0\n\n");
    assert!(is_busy(&peer) && replies[0].payload.starts_with(b"HTTP/1.1 200"));
}

#[test]
fn searches_of_a_long_scoreboard_are_limited_and_losses_are_still_repaired() {
    let config = unlimited();
    let mut peer = Peer::established(config.clone(), ECHO);
    (1..=5000).for_each(|seq| assert_eq!(peer.send(ACK, seq, 1, b"x").len(), 1));
    peer.now_us += 100;
    let ack = |first: u32| {
        let start = |block: u32| peer.their_isn + (3500 + 8 * first + 2 * block);
        let sack = (0..4).map(|block| (start(block), start(block) + 1)).collect();
        peer.packet(ACK, 5001, 1, &[], Options { sack, ..Options::default() })
    };
    let (packets, before): (Vec<_>, _) = ((0..64).map(ack).collect(), peer.shard.work_done());
    let replies = step(&mut peer, &config, &packets);
    assert!(peer.shard.work_done() - before > MAX_STEP_WORK / 5, "the searches must be counted");
    assert_eq!(replies[0].seq, 1);
}

#[test]
fn simultaneous_timers_fire_over_several_steps() {
    let mut config = config().with(|it| it.max_connections = 3100);
    config.services[0].idle_timeout_us = Some(5_000_000);
    let mut peer = Peer::new(config, ECHO);
    for port in 0..3000 {
        peer.local = client(10_000 + port);
        peer.handshake(&sack_options());
    }
    peer.now_us += 6_000_000;
    peer.deliver(&[]);
    assert!((1..=1000).contains(&peer.shard.stats().idle_timeouts));
    peer.wait(0);
    assert_eq!(peer.shard.stats().idle_timeouts, 3000);
}

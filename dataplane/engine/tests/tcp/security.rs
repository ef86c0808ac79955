//! Tests of resource limits, idle timeouts and random segments.

use engine::seq::SeqNumber;
use engine::tcp::State;
use engine::wire::tcp::{Flags, Options};

use crate::support::peer::{ACK, Peer, SYN, basic_options, sack_options};
use crate::support::{DISCARD, ECHO, HTTP, STREAM, config};

#[test]
fn idle_connection_is_closed_after_service_timeout() {
    let mut config = config();
    config.services[1].idle_timeout_us = Some(5_000_000);
    let mut peer = Peer::established(config, DISCARD);
    peer.wait(4_000_000);
    peer.send(ACK, 1, 1, b"x");
    peer.wait(4_900_000);
    assert_eq!(peer.state(), Some(State::Established));
    let replies = peer.wait(200_000);
    assert!(replies.iter().any(|reply| reply.flags.fin()));
    assert!(
        peer.wait(10_000_000).iter().any(|reply| reply.flags.rst()),
        "an unacknowledged FIN must lead to a RST"
    );
    assert_eq!(peer.state(), None);
}

/// RFC 4987 3.3.
#[test]
fn full_backlog_evicts_oldest_half_open_connection() {
    let mut config = config();
    config.services[0].backlog = 3;
    let mut peer = Peer::new(config, ECHO);
    let mut syn_acks = 0;
    for port in 50_000..50_010 {
        peer.local.port = port;
        syn_acks += peer.send_with(SYN, 0, 0, &[], basic_options()).len();
    }
    assert_eq!((syn_acks, peer.shard.memory().half_open), (10, 3));
    assert_eq!(peer.shard.stats().half_open_recycled, 7);
    assert_eq!((0..8).map(|service| peer.shard.evictions(service).backlog).sum::<u64>(), 7);
    // The newest connection completes its handshake, which frees one backlog entry.
    peer.send(ACK, 1, 1, &[]);
    assert_eq!((peer.state(), peer.shard.memory().half_open), (Some(State::Established), 2));
    peer.local.port = 50_005;
    peer.send_with(SYN, 0, 0, &[], basic_options());
    assert_eq!(peer.shard.stats().half_open_recycled, 7);
}

#[test]
fn connections_are_bounded() {
    let mut config = config();
    config.max_connections = 3;
    let mut peer = Peer::new(config, ECHO);
    for port in 50_000..50_010 {
        peer.local.port = port;
        peer.send_with(SYN, 0, 0, &[], basic_options());
    }
    assert_eq!(peer.shard.memory().connections, 3);
    let refused: Vec<_> = peer.shard.services()[0].refused.iter().filter(|r| r.1 > 0).collect();
    assert_eq!(refused, [("full", 7)]);
}

#[test]
fn crowded_service_leaves_connections_to_another() {
    let mut config = config();
    config.max_connections = 99;
    config.services.iter_mut().for_each(|service| service.backlog = 99);
    let mut peer = Peer::new(config, ECHO);
    for port in 50_000..50_200 {
        peer.local.port = port;
        peer.send_with(SYN, 0, 0, &[], basic_options());
    }
    assert_eq!(peer.shard.memory().connections, 97);

    peer.remote.port = HTTP;
    peer.send_with(SYN, 0, 0, &[], basic_options());
    assert_eq!(peer.shard.memory().connections, 98);
}

#[test]
fn exhausted_pool_drops_data_and_accepts_retransmission() {
    let mut config = config();
    config.pool_blocks = 16;
    let mut peer = Peer::established(config, ECHO);
    peer.window = 0;
    let mut seq = peer.fill(60);
    assert!(peer.shard.stats().pool_exhausted > 0);
    assert!(peer.shard.memory().pool_used <= 16);
    // The peer gradually reads the echoed data, so the transfer makes progress again.
    peer.window = 65_535;
    let (mut received, end) = (1, seq + 20_000);
    for _ in 0..500 {
        let replies = if seq < end {
            peer.send(ACK, seq, received, &[1; 1000])
        } else {
            peer.send(ACK, seq, received, &[])
        };
        for reply in replies {
            seq = seq.max(reply.ack);
            if reply.seq == received {
                received += reply.len() as i64;
            }
        }
        peer.now_us += 1000;
    }
    assert!(seq >= end && received == seq, "seq {seq}, received {received}, end {end}");
}

/// Switches the peer to another of its connections.
fn switch_to(peer: &mut Peer, (port, their_isn): (u16, SeqNumber), window: u16) {
    (peer.local.port, peer.their_isn, peer.window) = (port, their_isn, window);
}

/// Opens `count` connections from one peer to the echo service, on a shard with a small buffer pool.
fn connections(count: u16, share_blocks: u32) -> (Peer, Vec<(u16, SeqNumber)>) {
    let mut config = config();
    // A service leaves an eighth of the pool to the others.
    config.pool_blocks = share_blocks * 8 / 7;
    let mut peer = Peer::new(config, ECHO);
    let mut all = Vec::new();
    for _ in 0..count {
        peer.local.port += 1;
        peer.handshake(&sack_options());
        all.push((peer.local.port, peer.their_isn));
    }
    (peer, all)
}

/// Sends with a zero receive window until the service accepts no more data. Returns the sequence number reached.
fn fill(peer: &mut Peer, connection: (u16, SeqNumber)) -> i64 {
    switch_to(peer, connection, 0);
    peer.fill(300)
}

#[test]
fn echo_progresses_while_others_compete_for_memory() {
    let (mut peer, all) = connections(8, 64);
    let seq = fill(&mut peer, all[0]);
    let mut others: Vec<_> =
        all[1..].iter().map(|other| (*other, fill(&mut peer, *other))).collect();
    let mut received = 1;
    for _ in 0..200 {
        switch_to(&mut peer, all[0], 1_000);
        for reply in peer.send(ACK, seq, received, &[]) {
            if reply.seq == received {
                received += reply.len() as i64;
            }
        }
        for (other, other_seq) in &mut others {
            switch_to(&mut peer, *other, 0);
            for reply in peer.send(ACK, *other_seq, 1, &[2; 1000]) {
                *other_seq = reply.ack.max(*other_seq);
            }
        }
        peer.now_us += 1000;
    }
    assert!(peer.shard.memory().pool_used > 60, "{:?}", peer.shard.memory());
    assert_eq!(received, seq, "all accepted data must be echoed");
}

#[test]
fn gap_is_filled_by_evicting_out_of_order_data() {
    let (mut peer, all) = connections(2, 16);
    switch_to(&mut peer, all[0], 65_535);
    for number in 1..20 {
        peer.send(ACK, 1 + 1000 * number, 1, &[2; 1000]);
    }
    fill(&mut peer, all[1]);
    assert!(peer.shard.memory().pool_used >= 15);
    switch_to(&mut peer, all[0], 65_535);
    let replies = peer.send(ACK, 1, 1, &[2; 1000]);
    assert_eq!(replies.iter().map(|reply| reply.ack).max(), Some(1001), "{replies:?}");
}

#[test]
fn exhausted_scoreboard_does_not_stall_any_connection() {
    let mut config = config();
    config.tx_segments = 64;
    let mut peer = Peer::new(config, STREAM);
    let mut first = None;
    for port in 50_000..50_008 {
        peer.local.port = port;
        peer.handshake(&basic_options());
        first.get_or_insert(peer.their_isn);
    }
    let first = first.expect("at least one connection must have been opened");
    assert!(peer.shard.memory().sent_used <= 64);
    assert!(peer.shard.stats().scoreboard_exhausted > 0);
    // All connections have data in flight. Entries freed by an ACK go to the connection that has waited longest.
    let in_flight = |peer: &Peer| -> Vec<u32> {
        peer.shard.connections().list(0).map(|info| info.in_flight).collect()
    };
    assert!(in_flight(&peer).iter().all(|bytes| *bytes > 0), "{:?}", in_flight(&peer));
    peer.local.port = 50_000;
    peer.their_isn = first;
    let before = in_flight(&peer)[6];
    peer.send(ACK, 1, 1 + 10_000, &[]);
    assert!(in_flight(&peer)[6] > before, "{:?}", in_flight(&peer));
}

#[test]
fn one_bulk_stream_does_not_starve_the_others() {
    let mut config = config();
    config.max_packets_per_step = 32;
    config.tcp.quantum_packets = 8;
    config.tcp.initial_cwnd = 1000;
    let mut peer = Peer::new(config, STREAM);
    let syns: Vec<Vec<u8>> = (0..4)
        .map(|i| {
            peer.local.port = 50_000 + i;
            peer.packet(SYN, 0, 0, &[], Options { window_scale: Some(7), ..sack_options() })
        })
        .collect();
    peer.deliver(&syns);
    peer.now_us += 200_000;
    let mut isns: Vec<_> = Vec::new();
    for i in 0..4 {
        peer.local.port = 50_000 + i;
        let replies = peer.send_with(SYN, 0, 0, &[], sack_options());
        assert_eq!(replies.len(), 1);
        isns.push(peer.their_isn);
    }
    let acks: Vec<Vec<u8>> = (0..4)
        .map(|i| {
            peer.local.port = 50_000 + i;
            peer.their_isn = isns[usize::from(i)];
            peer.packet(ACK, 1, 1, &[], Options::default())
        })
        .collect();
    let replies = peer.deliver(&acks);
    assert_eq!(replies.len(), 32, "a step must use exactly its packet budget");
    let sent: Vec<u64> =
        peer.shard.connections().list(0).map(|info| u64::from(info.in_flight)).collect();
    assert_eq!(sent, [8000; 4]);
    assert_eq!(
        peer.shard.next_deadline(),
        Some(peer.shard.now()),
        "the remaining output must be due immediately"
    );
}

#[test]
fn idle_connection_costs_less_than_a_kibibyte() {
    let mut config = config();
    config.max_connections = 10_000;
    let peer = Peer::new(config, ECHO);
    let memory = peer.shard.memory();
    assert!(memory.bytes_per_connection <= 1024, "{memory:?}");
}

#[test]
fn garbage_never_panics() {
    let mut rng = crate::support::Random(1);
    let mut peer = Peer::established(config(), ECHO);
    for _ in 0..20_000 {
        let flags = Flags(rng.bits() as u8);
        let near = |rng: &mut crate::support::Random| {
            let span = 1 << rng.below(33);
            rng.below(span) as i64 - (span / 2) as i64
        };
        let (seq, ack) = (near(&mut rng), near(&mut rng));
        let data = vec![0; rng.below(100) as usize];
        let block =
            (peer.their_isn + near(&mut rng) as u32, peer.their_isn + near(&mut rng) as u32);
        let mut options = Options::default();
        if rng.one_in(3) {
            options.sack.push(block);
        }
        if rng.one_in(5) {
            options.mss = Some(rng.bits() as u16);
            options.window_scale = Some(rng.bits() as u8);
        }
        peer.window = rng.bits() as u16;
        peer.send_with(flags, seq, ack, &data, options);
        if rng.one_in(10) {
            peer.wait(rng.below(1_000_000));
        }
        if rng.one_in(50) {
            peer.local.port = 50_000 + rng.below(4) as u16;
        }
    }
}

/// A service at its memory limit does not affect other services, and its connections resume once memory is freed.
#[test]
fn memory_of_a_service_is_bounded() {
    let mut config = config();
    config.services[0].limits.max_blocks = Some(32);
    let mut peer = Peer::established(config, ECHO);
    // A peer that does not read forces the echo service to buffer the data it cannot send.
    peer.window = 0;
    let seq = peer.fill(100);
    let held = peer.shard.blocks_of(0);
    assert!((20..=32).contains(&held), "{held}");
    assert_eq!(held, peer.shard.memory().pool_used);
    let (greedy, iss) = (peer.local.port, peer.their_isn);
    peer.local.port += 1;
    assert!(peer.send_with(SYN, 0, 0, &[], basic_options()).is_empty());
    let refused: Vec<_> = peer.shard.services()[0].refused.iter().filter(|r| r.1 > 0).collect();
    assert_eq!(refused, [("memory", 1)]);
    // Another service is unaffected.
    peer.remote.port = DISCARD;
    peer.window = 65_535;
    peer.handshake(&sack_options());
    peer.send(ACK, 1, 1, &[2; 1000]);
    assert_eq!(peer.info().map(|info| (info.bytes_in, info.recv_queue)), Some((1000, 0)));
    // The first client starts to read.
    (peer.local.port, peer.remote.port, peer.their_isn) = (greedy, ECHO, iss);
    let (mut read, end) = (1, seq);
    let mut replies = peer.send(ACK, seq, 1, &[]);
    for _ in 0..1000 {
        for reply in &replies {
            read = read.max(reply.seq + reply.len() as i64);
        }
        replies = peer.send(ACK, seq, read, &[]);
        replies.extend(peer.wait(100_000));
    }
    assert_eq!((read, peer.shard.blocks_of(0)), (end, 0));
}

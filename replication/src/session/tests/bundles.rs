//! Tests of bundles and of the limit on bytes in flight.

use std::collections::VecDeque;

use super::*;

fn bundling_pair(faults: LinkFaults, seed: u64) -> Pair {
    let mut pair = Pair::new(config(), faults, seed);
    pair.nodes[0].session.allow_bundles(true);
    pair
}

#[test]
fn bundles_reduce_the_number_of_datagrams() {
    let mut pair = bundling_pair(LinkFaults::default(), 1);
    let counters = transfer(&mut pair, 500);
    assert_eq!((counters.frames_retransmitted, counters.bundles_lost), (0, 0));
    assert!(counters.confirms_received + counters.frames_sent / 3 > pair.wire.sent, "{counters:?}");
}

#[test]
fn link_faults_do_not_corrupt_a_bundled_log() {
    for seed in 0..30 {
        let lost = 1 + seed as usize;
        let faults =
            LinkFaults { lost, duplicated: 3, replayed: 3, jitter_us: 200, ..Default::default() };
        let counters = transfer(&mut bundling_pair(faults, seed), 1_000);
        assert!(counters.bundles_sent > 0, "seed {seed}");
    }
}

#[test]
fn only_trials_are_sent_while_the_path_drops_bundles() {
    let mut pair = bundling_pair(LinkFaults { mtu: Some(400), ..LinkFaults::default() }, 2);
    let blocked = transfer(&mut pair, 10_000);
    assert!((2..=5).contains(&blocked.bundles_sent), "{blocked:?}");
    assert_eq!(blocked.bundles_lost, blocked.bundles_sent);

    pair.wire.faults.mtu = None;
    let open = transfer(&mut pair, 10_000);
    assert!(open.bundles_sent > 1_000 && open.bundles_lost == blocked.bundles_lost, "{open:?}");

    pair.wire.faults.mtu = Some(400);
    let blocked_again = transfer(&mut pair, 10_000);
    assert!(blocked_again.bundles_sent - open.bundles_sent < 40, "{blocked_again:?}");
}

#[test]
fn refused_bundle_is_sent_as_single_frames() {
    let mut pair = bundling_pair(LinkFaults::default(), 3);
    let node = &mut pair.nodes[0];
    node.log_input(&[0; 1_000]);
    node.session
        .poll_transmit(0, true, &node.log, NO_LOANS, &mut node.nonces, &mut |it| !it.is_bundle());
    let counters = node.session.counters();
    assert_eq!((counters.frames_sent, counters.bundles_sent), (4, 0));
}

#[test]
fn late_confirmation_does_not_count_as_a_lost_bundle() {
    let mut pair = bundling_pair(LinkFaults::default(), 4);
    let [a, b] = &mut pair.nodes;
    a.log_input(&[0; 1_000]);
    let late_us = 1_000_000;
    for now_us in [0, late_us] {
        for datagram in a.transmit(now_us, true) {
            // The retransmissions are rejected as duplicates.
            let _ = b.receive(now_us, &datagram);
        }
    }
    for response in b.transmit(late_us, true) {
        a.receive(late_us, &response).unwrap();
    }
    let counters = a.session.counters();
    assert_eq!((counters.batches_confirmed, counters.frames_retransmitted), (1, 2));
    assert_eq!((counters.bundles_sent, counters.bundles_lost), (1, 0));
}

/// Saturates a link of `bytes_per_us` with an unbounded queue for 100 ms. Returns the longest time that a datagram spent
/// in that queue, and the percentage of the link's capacity that was used. Of the link's `sessions`, `busy` send.
fn saturate(bytes_per_us: u64, rtt_us: u64, sessions: u32, busy: u32) -> (u64, u64) {
    const DURATION_US: u64 = 100_000;
    let defaults = SessionConfig::for_datagrams(0, 8_972);
    let config = SessionConfig { sessions_on_link: sessions, ..defaults };
    let mut pairs = Vec::from_iter((0..busy).map(|_| {
        let [a, mut b] = Pair::new(config, LinkFaults::default(), 0).nodes;
        b.log = ReceivedLog::new(16 << 20, config.max_batch_bytes);
        (a, b, VecDeque::<(u64, Vec<u8>)>::new(), VecDeque::<(u64, Vec<u8>)>::new())
    }));

    let (mut free_us, mut longest_us) = (0, 0);
    for now_us in (0..DURATION_US).step_by(50) {
        for (a, b, to_a, to_b) in &mut pairs {
            while a.session.available_bytes() > 100_000 {
                a.log_input(&[0; 60_000]);
            }
            let nonces = &mut a.nonces;
            a.session.poll_transmit(now_us, true, &a.log, NO_LOANS, nonces, &mut |sending| {
                longest_us = longest_us.max(free_us.max(now_us) - now_us);
                free_us = free_us.max(now_us) + sending.datagram_bytes() as u64 / bytes_per_us;
                to_b.push_back((free_us + rtt_us, sending.to_vec()));
                true
            });

            for (queue, node) in [(&mut *to_b, &mut *b), (&mut *to_a, &mut *a)] {
                while let Some((_, mut datagram)) = queue.pop_front_if(|(at, _)| *at <= now_us) {
                    // A retransmission after a timeout may be a duplicate.
                    let _ = node.session.receive(now_us, &mut datagram, &mut node.log);
                }
            }
            while b.log.pop_record().is_some() {}
            to_a.extend(b.transmit(now_us, true).into_iter().map(|datagram| (now_us, datagram)));
        }
    }

    let received: u64 = pairs.iter().map(|(_, b, ..)| b.session.counters().bytes_received).sum();
    (longest_us, received * 100 / (DURATION_US * bytes_per_us))
}

#[test]
fn log_fills_a_slow_link_without_building_a_long_queue() {
    for (bytes_per_us, rtt_us) in [(125, 50), (500, 50), (250, 5_000)] {
        let (longest_us, used) = saturate(bytes_per_us, rtt_us, 1, 1);
        assert!(longest_us < 10_000 && used > 75, "{bytes_per_us} B/us: {longest_us} us, {used} %");
    }
}

#[test]
fn queue_does_not_grow_with_the_sessions_on_a_link() {
    for busy in [1, 8] {
        let (longest_us, used) = saturate(125, 50, 8, busy);
        assert!(longest_us < 10_000 && used > 75, "{busy} busy: {longest_us} us, {used} %");
    }
}

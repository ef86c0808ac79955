//! Tests of references. A "packet" is a four-byte offset in a stream, followed by that part of the stream.

use std::collections::VecDeque;

use super::*;
use crate::loans::is_lent;
use pair::{Applied, Random};

fn stream(origin: Origin, out: &mut [u8]) -> bool {
    out.iter_mut().zip(origin.seq..).for_each(|(byte, seq)| *byte = (seq % 251) as u8);
    true
}

fn tapping(faults: LinkFaults, seed: u64) -> Pair {
    let config = SessionConfig { window_frames: 512, max_batch_bytes: 40_000, ..config() };
    let mut pair = Pair::new(config, faults, seed);
    pair.nodes[0].session.send_references(Aead::new(&[7; 32]));
    pair.nodes[1].session.accept_references(Aead::new(&[7; 32]));
    pair
}

/// Logs a batch with packets of the given lengths, if it fits.
fn log_packets(pair: &mut Pair, lengths: &[usize], sent: &mut Applied) {
    let Node { session, loans, .. } = &mut pair.nodes[0];
    for &length in lengths {
        let seq = pair.random.bits() as u32 / 2;
        let mut packet = [&seq.to_le_bytes()[..], &vec![0; length]].concat();
        stream(Origin { flow: 1, seq }, &mut packet[4..]);
        let loan = loans.next(1).filter(|_| is_lent(&packet));
        let Ok(batch) = session.append_lent(0, RecordKind::Input, &[&packet], loan) else { break };
        session.mark_tapped(&[&packet], |part| Some((Origin { flow: 1, seq }, 4..part.len())));
        loan.iter().for_each(|_| loans.push(packet.clone()));
        sent.push((batch.0, 0, packet));
    }
    session.close_batch();
}

fn run(pair: &mut Pair, ticks: usize, mut read: impl FnMut(Origin, &mut [u8]) -> bool) {
    for _ in 0..ticks {
        pair.tick([0, 100]);
        let [primary, Node { session, log, .. }] = &mut pair.nodes;
        session.expand(pair.now_us, log, &mut read);
        assert!(primary.session.confirmed() <= log.received(), "a batch was confirmed too early");
    }
}

#[test]
fn any_tap_yields_the_same_log() {
    let (mut hits, mut misses, mut mismatches) = (0, 0, 0);
    for seed in 0..24 {
        let lost = seed as usize % 3 * 4;
        let faults = LinkFaults {
            lost,
            duplicated: lost,
            jitter_us: 20 * lost,
            mtu: Some(400),
            ..LinkFaults::default()
        };
        let (mut pair, mut sent, mut random) = (tapping(faults, seed), Vec::new(), Random(seed));
        let mut read = |origin: Origin, out: &mut [u8]| {
            stream(origin, out);
            out[0] ^= u8::from(random.chance(seed % 2, 50));
            !origin.seq.is_multiple_of(97) && random.chance(1, 2)
        };
        for _ in 0..100 {
            let lengths = [6_000, 400, 2_000, 2_000].map(|most| pair.random.index(most));
            log_packets(&mut pair, &lengths, &mut sent);
            run(&mut pair, 10, &mut read);
        }
        run(&mut pair, 10_000, &mut read);
        assert!(pair.nodes[1].applied == sent && pair.nodes[0].loans.is_empty(), "seed {seed}");
        hits += pair.nodes[0].session.counters().tap_hit_bytes;
        misses += pair.nodes[0].session.counters().tap_miss_bytes;
        mismatches += pair.nodes[1].session.counters().tap_mismatches;
    }
    assert!(hits > misses && misses > 0 && mismatches > 0, "{hits} {misses} {mismatches}");
}

#[test]
fn late_bytes_are_awaited_and_missing_ones_are_requested_before_a_timeout() {
    for (absent_ticks, is_requested) in [(30, false), (60, true)] {
        let (mut pair, mut sent) = (tapping(LinkFaults::default(), 1), Vec::new());
        log_packets(&mut pair, &[9_000], &mut sent);
        // A later frame must not make the waiting ones look lost. Without one, the request must be explicit.
        log_packets(&mut pair, if is_requested { &[] } else { &[10] }, &mut sent);
        run(&mut pair, absent_ticks, |_, _| false);
        assert_eq!(pair.nodes[1].applied == sent, is_requested);
        run(&mut pair, 10, stream);
        assert!(pair.nodes[1].applied == sent);
        let counters = pair.nodes[0].session.counters();
        assert_eq!((counters.frames_retransmitted > 0, counters.timeouts), (is_requested, 0));
    }
}

#[test]
fn takeover_discards_everything_from_the_first_unresolved_batch() {
    let (mut pair, mut sent) = (tapping(LinkFaults::default(), 1), Vec::new());
    [10, 9_000, 10].into_iter().for_each(|length| log_packets(&mut pair, &[length], &mut sent));
    run(&mut pair, 10, |_, _| false);
    pair.nodes[1].session.close();
    run(&mut pair, 500, stream);
    assert_eq!(pair.nodes[1].applied, sent[..1]);
}

#[test]
fn references_are_used_only_while_the_tap_works() {
    let mut pair = tapping(LinkFaults::default(), 1);
    for (lost_percent, works) in [(0, true), (40, false), (0, true), (100, false), (0, true)] {
        let mut send = |batches| {
            for _ in 0..batches {
                log_packets(&mut pair, &[1_500], &mut Vec::new());
                run(&mut pair, 50, |origin, out| {
                    origin.seq % 100 >= lost_percent && stream(origin, out)
                });
            }
            let counters = pair.nodes[0].session.counters();
            (counters.tap_hit_bytes + counters.tap_miss_bytes) / 1_512
        };
        let before = send(1_000);
        let referenced = send(200) - before;
        assert!(
            if works { referenced >= 199 } else { referenced < 40 },
            "{lost_percent} %: {referenced}"
        );
    }
}

#[test]
fn equal_changes_to_two_ranges_are_detected() {
    let (mut pair, mut sent) = (tapping(LinkFaults::default(), 1), Vec::new());
    log_packets(&mut pair, &[1_448, 1_448], &mut sent);
    run(&mut pair, 50, |origin, out| {
        stream(origin, out);
        out[0] ^= 1;
        true
    });
    assert!(pair.nodes[1].applied == sent);
}

#[test]
fn failure_of_the_tap_does_not_overload_a_slow_link() {
    // 1 Gbit/s and 100 Mbit/s.
    for (max_datagram, bytes_per_us, max_wait_us) in [(1_472, 125, 15_000), (8_972, 12, 35_000)] {
        let mut pair =
            Pair::new(SessionConfig::for_datagrams(0, max_datagram), LinkFaults::default(), 1);
        pair.nodes[0].session.send_references(Aead::new(&[7; 32]));
        pair.nodes[1].session.accept_references(Aead::new(&[7; 32]));
        log_packets(&mut pair, &[2_000], &mut Vec::new());
        run(&mut pair, 20, stream);
        pair.nodes[0].session.allow_bundles(true);
        (0..25).for_each(|_| log_packets(&mut pair, &[60_000; 3], &mut Vec::new()));
        let ([primary, backup], mut queue, mut free_us) = (&mut pair.nodes, VecDeque::new(), 0);
        for now_us in (200..6_000_000 / bytes_per_us).step_by(10) {
            for datagram in primary.transmit(now_us, true) {
                free_us = now_us.max(free_us) + datagram.len() as u64 / bytes_per_us;
                queue.push_back((free_us, datagram));
            }
            let waited_us = now_us - primary.session.unconfirmed_since_us().unwrap_or(now_us);
            assert!(waited_us < max_wait_us, "at {now_us}: {:?}", primary.session.counters());
            assert!(free_us < now_us + max_wait_us, "the link is busy from {now_us} to {free_us}");
            // The backup is preempted now and then, which causes needless timeouts.
            if now_us % 10_000 > 7_500 {
                continue;
            }
            while let Some((_, datagram)) = queue.pop_front_if(|(at_us, _)| *at_us <= now_us) {
                _ = backup.receive(now_us, &datagram);
            }
            backup.session.expand(now_us, &mut backup.log, |_, _| false);
            while backup.log.pop_record().is_some() {}
            backup
                .transmit(now_us, true)
                .iter()
                .for_each(|datagram| _ = primary.receive(now_us, datagram));
        }
        let counters = primary.session.counters();
        assert!(
            primary.session.all_confirmed() && counters.tap_miss_bytes > 900_000,
            "{counters:?}"
        );
    }
}

proptest! {
    #[test]
    fn malformed_references_are_never_delivered(at in 0..200_usize, flip in 1..=255_u8, sequence in any::<u64>()) {
        let mut pair = tapping(LinkFaults::default(), 1);
        log_packets(&mut pair, &[9_000], &mut Vec::new());
        let [Node { session, log, loans, nonces, .. }, backup] = &mut pair.nodes;
        let mut datagram = Vec::new();
        session.poll_transmit(0, true, log, loans, nonces, &mut |sending| {
            datagram = sending.parts().collect::<Vec<_>>().concat();
            true
        });
        let mut sealer = Sealer::new(frame::address_of(&datagram).unwrap(), &sealed());
        let body = &mut datagram[frame::CLEAR_BYTES..];
        body[at % body.len()] ^= flip;
        body[..8].copy_from_slice(&sequence.max(1).to_le_bytes());
        let trailer = sealer.seal(nonces, &mut datagram);
        let _ = backup.receive(0, &[&datagram[..], &trailer].concat());
        backup.session.expand(0, &mut backup.log, |_, _| true);
        prop_assert_eq!(backup.session.counters().frames_received, 0);
    }
}

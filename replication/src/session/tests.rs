//! Session tests in virtual time, over a link that drops, delays, duplicates, corrupts, truncates and replays.

mod bundles;
mod loans;
mod pair;

use proptest::prelude::*;

use super::*;
use crate::NO_LOANS;
use crate::frame::{Confirm, Data};
use crate::record::header;
use crate::seal::SealError;
use contract::keys::KeyRing;

use pair::{A, B, LinkFaults, Node, Pair, config, sealed, smallest_log};

/// Sends `batches` batches from A to B, and also from B to A if `both` is set. Checks that every batch is delivered
/// exactly once, in order, and is confirmed. Returns the elapsed virtual time.
fn exchange(faults: LinkFaults, seed: u64, batches: usize, both: bool, pops: [usize; 2]) -> u64 {
    let mut pair = Pair::new(config(), faults, seed);
    let mut sent = [Vec::new(), Vec::new()];
    for _ in 0..batches {
        pair.append_batch(0, &mut sent[0]);
        if both {
            pair.append_batch(1, &mut sent[1]);
        }
        pair.tick(pops);
    }
    while !pair.settled(pops) {
        pair.tick(pops);
        assert!(pair.now_us < 60_000_000, "seed {seed}: the exchange did not finish in time");
    }
    assert!(
        pair.nodes[1].applied == sent[0],
        "seed {seed}: B received different records than A sent"
    );
    assert!(
        pair.nodes[0].applied == sent[1],
        "seed {seed}: A received different records than B sent"
    );
    for node in &pair.nodes {
        assert!(!node.session.is_out_of_sync());
        assert_eq!(node.session.unconfirmed_since_us(), None);
    }
    pair.now_us
}

#[test]
fn lossless_link_sends_every_frame_once() {
    let faults = LinkFaults { jitter_us: 0, ..LinkFaults::default() };
    let mut pair = Pair::new(config(), faults, 1);
    let mut sent = Vec::new();
    for _ in 0..200 {
        pair.append_batch(0, &mut sent);
        pair.tick([0, 1_000]);
    }
    while !pair.settled([0, 1]) {
        pair.tick([0, 1_000]);
    }
    assert!(pair.nodes[1].applied == sent);
    let counters = pair.nodes[0].session.counters();
    assert_eq!((counters.frames_retransmitted, counters.timeouts), (0, 0));
    let received = pair.nodes[1].session.counters();
    assert_eq!(received.frames_received, counters.frames_sent);
    assert_eq!(received.batches_received, counters.batches_confirmed);
    assert!(received.confirms_sent < counters.frames_sent, "confirmations should be cumulative");
}

#[test]
fn confirmation_can_arrive_while_a_batch_is_open() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 2);
    let append = |pair: &mut Pair, body: u8| {
        let session = &mut pair.nodes[0].session;
        session.append(0, RecordKind::Input, &[&[body; 100]]).expect("the window has space");
    };
    append(&mut pair, 1);
    pair.nodes[0].session.close_batch();
    append(&mut pair, 2);
    while pair.nodes[0].session.confirmed() != BatchNumber(1) {
        pair.tick([0, 0]);
    }
    append(&mut pair, 3);
    pair.nodes[0].session.close_batch();
    while !pair.settled([0, 1]) {
        pair.tick([0, 10]);
    }
    let bodies: Vec<_> = pair.nodes[1].applied.iter().map(|(_, _, body)| body.clone()).collect();
    assert_eq!(bodies, [vec![1; 100], vec![2; 100], vec![3; 100]]);
}

#[test]
fn link_faults_delay_but_do_not_corrupt_the_log() {
    for (lost, seeds) in [(1, 0..10), (10, 10..20), (30, 20..40)] {
        for seed in seeds {
            let faults = LinkFaults {
                lost,
                duplicated: lost / 2,
                corrupted: lost / 3,
                truncated: lost / 5,
                replayed: lost / 2,
                jitter_us: 200,
                mtu: None,
            };
            exchange(faults, seed, 150, seed % 2 == 0, [1_000, 1_000]);
        }
    }
}

#[test]
fn one_percent_loss_adds_little_delay() {
    let lossless = LinkFaults { jitter_us: 30, ..LinkFaults::default() };
    let lossy = LinkFaults { lost: 1, ..lossless };
    let lossless_us = exchange(lossless, 5, 1_000, false, [0, 1_000]);
    let lossy_us = exchange(lossy, 5, 1_000, false, [0, 1_000]);
    assert!(lossy_us < 2 * lossless_us, "{lossy_us} µs with loss, {lossless_us} µs without");
}

#[test]
fn gap_report_triggers_retransmission_before_timeout() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 11);
    for i in 0..60_u8 {
        pair.wire.faults.lost = if i == 20 { 100 } else { 0 };
        pair.nodes[0]
            .session
            .append(0, RecordKind::Input, &[&[i; 100]])
            .expect("the window has space");
        pair.nodes[0].session.close_batch();
        pair.tick([0, 10]);
    }
    while !pair.settled([0, 1]) {
        pair.tick([0, 10]);
    }
    let counters = pair.nodes[0].session.counters();
    assert_eq!((counters.frames_retransmitted, counters.timeouts), (1, 0));
    assert_eq!(pair.nodes[1].applied.len(), 60);
}

#[test]
fn fully_lost_burst_is_recovered_with_one_timeout() {
    let mut pair = Pair::new(config(), LinkFaults { lost: 100, ..LinkFaults::default() }, 12);
    for i in 0..30_u8 {
        pair.nodes[0]
            .session
            .append(0, RecordKind::Input, &[&[i; 100]])
            .expect("the window has space");
        pair.nodes[0].session.close_batch();
    }
    pair.tick([0, 0]);
    pair.wire.faults.lost = 0;
    while !pair.settled([0, 1]) {
        pair.tick([0, 10]);
    }
    assert_eq!(pair.nodes[0].session.counters().timeouts, 1);
    assert!(pair.now_us < 2 * config().retransmit_min_us + 500, "{} µs", pair.now_us);
}

#[test]
fn link_failover_retransmits_frames_immediately_once() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 14);
    let append = |pair: &mut Pair, value| {
        let session = &mut pair.nodes[0].session;
        session.append(0, RecordKind::Input, &[&[value; 100]]).expect("the window has space");
        session.close_batch();
    };
    append(&mut pair, 0);
    while !pair.settled([0, 1]) {
        pair.tick([0, 10]);
    }
    pair.wire.faults.lost = 100;
    (1..=30).for_each(|value| append(&mut pair, value));
    pair.tick([0, 0]);
    pair.wire.faults.lost = 0;
    pair.nodes[0].session.retransmit_all();
    assert_eq!(pair.nodes[0].session.next_deadline_us(), Some(0));
    (0..20).for_each(|_| pair.tick([0, 10]));
    assert_eq!(pair.nodes[1].applied.len(), 31);
    let counters = pair.nodes[0].session.counters();
    assert_eq!((counters.frames_retransmitted, counters.timeouts), (30, 0));
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber(31));
}

#[test]
fn link_failover_resends_confirmation_immediately() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 15);
    pair.nodes[0].session.append(0, RecordKind::Kick, &[]).expect("the window has space");
    pair.nodes[0].session.close_batch();
    pair.tick([0, 1]);
    pair.wire.faults.lost = 100;
    (0..10).for_each(|_| pair.tick([0, 1]));
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber::START);
    pair.wire.faults.lost = 0;
    pair.nodes[1].session.retransmit_all();
    (0..5).for_each(|_| pair.tick([0, 1]));
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber(1));
    assert_eq!(pair.nodes[0].session.counters().frames_retransmitted, 0);
}

/// Returns a pair whose consumer has stalled for long enough to block the sender.
fn stalled_pair(seed: u64) -> Pair {
    let mut pair = Pair::new(config(), LinkFaults::default(), seed);
    let mut sent = Vec::new();
    for _ in 0..2_000 {
        pair.append_batch(0, &mut sent);
        pair.tick([0, 0]);
    }
    assert!(!pair.nodes[0].session.all_confirmed());
    pair
}

#[test]
fn new_credit_is_advertised_immediately() {
    let mut pair = stalled_pair(13);
    let probes = pair.nodes[0].session.counters().timeouts;
    while !pair.settled([0, 1]) {
        pair.tick([0, 1_000]);
    }
    let probes = pair.nodes[0].session.counters().timeouts - probes;
    assert_eq!(probes, 0, "the sender should not have to probe for credit");
}

#[test]
fn sender_probes_when_the_credit_update_is_lost() {
    let config = config();
    let (mut receiver, mut log) = backup();
    let mut sender = Session::new(config);
    sender.open(Epoch(1), A, B, &Protection::Checksum);
    let empty = smallest_log(&config);
    // The peer advertises zero credit.
    let zero_credit = Confirm { next: 0, credit: 0, gaps: [].into_iter().collect() };
    sender.sender.set_limit(0);
    sender
        .receive(
            0,
            &mut forged(address().reversed(), Some(&zero_credit), None),
            &mut smallest_log(&config),
        )
        .expect("the confirmation is well formed");
    sender.append(0, RecordKind::Kick, &[]).expect("the window has space");
    sender.close_batch();
    let nonces = &mut Nonces::default();
    sender.poll_transmit(10, true, &empty, NO_LOANS, nonces, &mut |_| {
        panic!("sent a frame without credit")
    });
    let deadline_us = sender.next_deadline_us().expect("the probe timer is running");
    let mut probes = 0;
    sender.poll_transmit(deadline_us, true, &empty, NO_LOANS, nonces, &mut |sending| {
        probes += 1;
        receiver.receive(deadline_us, &mut sending.to_vec(), &mut log).is_ok()
    });
    assert_eq!(probes, 1);
    assert!(!log.is_empty(), "the probe should be delivered like any other frame");
}

#[test]
fn slow_consumer_throttles_the_sender_without_loss() {
    for seed in 0..4 {
        let faults = LinkFaults { lost: 2 * seed as usize, jitter_us: 50, ..LinkFaults::default() };
        exchange(faults, seed, 1_500, false, [0, 1]);
    }
}

#[test]
fn stalled_consumer_blocks_the_sender_until_it_resumes() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 9);
    let mut sent = Vec::new();
    for _ in 0..20_000 {
        pair.append_batch(0, &mut sent);
        pair.tick([0, 0]);
    }
    let [a, b] = &pair.nodes;
    assert!(
        a.session.available_bytes() < config().max_batch_bytes,
        "backpressure should reach the sender"
    );
    assert!(!a.session.all_confirmed());
    assert_eq!(
        a.session.confirmed(),
        b.log.received(),
        "exactly the batches in the peer's log should be confirmed"
    );
    let probes = a.session.counters().frames_retransmitted + a.session.counters().timeouts;
    assert!(probes < 1_000, "too many probes of a full log: {probes} in 200 ms");
    while !pair.settled([0, 1]) {
        pair.tick([0, 50]);
    }
    assert!(pair.nodes[1].applied == sent);
}

#[test]
fn duplicate_frame_triggers_a_new_confirmation() {
    let mut pair = Pair::new(config(), LinkFaults { lost: 0, ..LinkFaults::default() }, 2);
    pair.nodes[0].session.append(0, RecordKind::Kick, &[]).expect("the window has space");
    pair.nodes[0].session.close_batch();
    pair.tick([0, 1]);
    pair.wire.faults.lost = 100;
    for _ in 0..10 {
        pair.tick([0, 1]);
    }
    assert_eq!(pair.nodes[1].applied.len(), 1);
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber::START);
    assert_eq!(pair.nodes[0].session.unconfirmed_since_us(), Some(10));
    pair.wire.faults.lost = 0;
    for _ in 0..1_000 {
        pair.tick([0, 1]);
    }
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber(1));
    assert_eq!(pair.nodes[1].applied.len(), 1, "the record should be delivered only once");
    assert!(pair.nodes[1].session.counters().rejected_duplicate > 0);
}

#[test]
fn batch_is_confirmed_only_when_fully_received() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 3);
    let big = vec![7; 3_000];
    pair.nodes[0].session.append(0, RecordKind::Input, &[&big]).expect("the window has space");
    // The full frames of the open batch are sent right away, but its last frame is held back.
    for _ in 0..100 {
        pair.tick([0, 10]);
    }
    assert!(pair.nodes[1].session.counters().frames_received > 3);
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber::START);
    assert!(pair.nodes[1].log.is_empty());
    assert_eq!(pair.nodes[0].session.close_batch(), Some(BatchNumber(1)));
    for _ in 0..100 {
        pair.tick([0, 10]);
    }
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber(1));
    assert_eq!(pair.nodes[1].applied, [(1, 0, big)]);
}

#[test]
fn new_epoch_rejects_old_frames_and_drops_partial_batch() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 4);
    pair.nodes[0]
        .session
        .append(0, RecordKind::Input, &[&[1; 2_000]])
        .expect("the window has space");
    for _ in 0..20 {
        pair.tick([0, 10]);
    }
    let old = pair.wire.history.clone();
    pair.nodes[0].session.open(Epoch(2), A, B, &sealed());
    pair.nodes[1].session.open(Epoch(2), B, A, &sealed());
    for (to, datagram) in &old {
        let node = &mut pair.nodes[*to];
        assert_eq!(
            node.session.receive(pair.now_us, &mut datagram.clone(), &mut node.log),
            Err(Rejected::StaleEpoch { carried: 1, ours: 2 })
        );
    }
    let mut sent = Vec::new();
    for _ in 0..50 {
        pair.append_batch(0, &mut sent);
        pair.tick([0, 100]);
    }
    while !pair.settled([0, 1]) {
        pair.tick([0, 100]);
    }
    assert_eq!(sent[0].0, 1, "batch numbers should restart at 1");
    assert!(pair.nodes[1].applied == sent);
}

/// Builds an arbitrary datagram, as a correct, buggy or malicious peer might. It is unencrypted, because a sealed
/// datagram would need a fresh nonce each time.
fn forged(address: Address, confirm: Option<&Confirm>, data: Option<&Data<'_>>) -> Vec<u8> {
    let mut datagram = frame::encode(&address, confirm, data).to_vec();
    datagram.extend_from_slice(data.map_or(&[], |data| data.payload));
    let mut sealer = Sealer::new(address, &Protection::Checksum);
    let trailer = sealer.seal(&mut Nonces::default(), &mut datagram);
    datagram.extend_from_slice(&trailer);
    datagram
}

fn address() -> Address {
    Address { channel: 3, epoch: Epoch(1), sender: A, receiver: B }
}

fn backup() -> (Session, ReceivedLog) {
    let mut session = Session::new(config());
    session.open(Epoch(1), B, A, &Protection::Checksum);
    let log = smallest_log(&config());
    (session, log)
}

#[test]
fn wrong_address_is_rejected_with_reason_and_counted() {
    let (mut session, mut log) = backup();
    let kick = header(0, RecordKind::Kick, 0);
    let data = Data { sequence: 0, batch_end: true, payload: &kick };
    let mut rejection = |address| {
        session
            .receive(0, &mut forged(address, None, Some(&data)), &mut log)
            .expect_err("the address is wrong")
    };
    let newer = Address { epoch: Epoch(2), ..address() };
    assert_eq!(rejection(newer), Rejected::FutureEpoch { carried: 2, ours: 1 });
    let older = Address { epoch: Epoch(0), ..address() };
    assert_eq!(rejection(older), Rejected::StaleEpoch { carried: 0, ours: 1 });
    let channel = Address { channel: 4, ..address() };
    assert_eq!(rejection(channel), Rejected::Channel { carried: 4, ours: 3 });
    let sender = Address { sender: Incarnation(9), ..address() };
    assert_eq!(rejection(sender), Rejected::Incarnation);
    let receiver = Address { receiver: Incarnation(9), ..address() };
    assert_eq!(rejection(receiver), Rejected::Incarnation);

    let mut corrupted = forged(address(), None, Some(&data));
    corrupted[40] ^= 1;
    let result = session.receive(0, &mut corrupted, &mut log);
    assert!(matches!(result, Err(Rejected::Seal(SealError::Checksum { .. }))));
    assert!(log.is_empty());
    let counters = *session.counters();
    assert_eq!((counters.rejected_future_epoch, counters.rejected_stale_epoch), (1, 1));
    assert_eq!((counters.rejected_channel, counters.rejected_incarnation), (1, 2));
    assert_eq!((counters.rejected_checksum, counters.frames_received), (1, 0));

    session.close();
    let mut good = forged(address(), None, Some(&data));
    assert_eq!(session.receive(0, &mut good, &mut log), Err(Rejected::Closed));
}

#[test]
fn out_of_range_frame_fields_are_rejected() {
    let (mut session, mut log) = backup();
    let kick = header(0, RecordKind::Kick, 0);
    for sequence in [64, u64::MAX] {
        let data = Data { sequence, batch_end: true, payload: &kick };
        let result = session.receive(0, &mut forged(address(), None, Some(&data)), &mut log);
        assert_eq!(result, Err(Rejected::BeyondWindow { sequence, end: 64 }));
    }
    let long = Data { sequence: 0, batch_end: true, payload: &[0; 1_000] };
    let result = session.receive(0, &mut forged(address(), None, Some(&long)), &mut log);
    let limit = config().payload_bytes();
    assert_eq!(result, Err(Rejected::FrameTooLong { length: 1_000, limit }));

    let gap = frame::Gap { missing: u32::MAX, held: u32::MAX };
    for (next, gaps) in [(1, None), (u64::MAX, Some(gap)), (0, Some(gap))] {
        let confirm = Confirm { next, credit: u32::MAX, gaps: gaps.into_iter().collect() };
        let result = session.receive(0, &mut forged(address(), Some(&confirm), None), &mut log);
        assert_eq!(result, Err(Rejected::ConfirmsUnsent));
    }
    assert_eq!(session.confirmed(), BatchNumber::START);
}

#[test]
fn torn_batch_causes_out_of_sync_until_next_epoch() {
    let (mut session, mut log) = backup();
    let torn = [0, 0, 1, 0, 200, 0, 0, 0, 1];
    let data = Data { sequence: 0, batch_end: true, payload: &torn };
    let result = session.receive(0, &mut forged(address(), None, Some(&data)), &mut log);
    assert!(matches!(result, Err(Rejected::TornBatch(_))));
    assert!(session.is_out_of_sync());
    let kick = header(0, RecordKind::Kick, 0);
    let good = Data { sequence: 0, batch_end: true, payload: &kick };
    let mut good = forged(address(), None, Some(&good));
    assert_eq!(session.receive(0, &mut good, &mut log), Err(Rejected::OutOfSync));
    let nonces = &mut Nonces::default();
    session.poll_transmit(1_000, true, &log, NO_LOANS, nonces, &mut |_| {
        panic!("an out-of-sync session sent a confirmation")
    });
    assert!(log.is_empty());

    session.open(Epoch(2), B, A, &Protection::Checksum);
    assert!(!session.is_out_of_sync());
    let again = Data { sequence: 0, batch_end: true, payload: &kick };
    let mut again = forged(Address { epoch: Epoch(2), ..address() }, None, Some(&again));
    assert_eq!(session.receive(0, &mut again, &mut log), Ok(()));
    assert!(!log.is_empty());
}

#[test]
fn oversized_batch_is_rejected() {
    let (mut session, mut log) = backup();
    let payload = [0; 300];
    let result = (0..100).find_map(|sequence| {
        let data = Data { sequence, batch_end: false, payload: &payload };
        session.receive(0, &mut forged(address(), None, Some(&data)), &mut log).err()
    });
    assert_eq!(result, Some(Rejected::BatchTooLong { limit: 8_000 }));
    assert!(session.is_out_of_sync());
}

#[test]
fn full_window_rejects_records_until_confirmed() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 6);
    let body = [1; 500];
    let mut appended = 0;
    while pair.nodes[0].session.append(0, RecordKind::Input, &[&body]).is_ok() {
        appended += 1;
    }
    assert!(appended > 30, "the window was full after only {appended} records");
    assert_eq!(
        pair.nodes[0].session.append(0, RecordKind::Input, &[&body]),
        Err(AppendError::Full)
    );
    assert_eq!(pair.nodes[0].session.counters().window_full, 2);
    pair.nodes[0].session.close_batch();
    while !pair.settled([0, 1]) {
        pair.tick([0, 100]);
    }
    assert_eq!(pair.nodes[1].applied.len(), appended);
    assert!(pair.nodes[0].session.append(0, RecordKind::Input, &[&body]).is_ok());
    let long = vec![0; 8_000];
    assert_eq!(
        pair.nodes[0].session.append(0, RecordKind::Input, &[&long]),
        Err(AppendError::TooLong { length: 8_008, limit: 8_000 })
    );
}

#[test]
fn frame_refused_by_the_nic_is_offered_again() {
    let mut sender = Session::new(config());
    sender.open(Epoch(1), A, B, &Protection::Checksum);
    let (mut receiver, mut log) = backup();
    let empty = smallest_log(&config());
    for i in 0..40_u8 {
        sender.append(0, RecordKind::Input, &[&[i; 200]]).expect("the window has space");
        sender.close_batch();
    }
    let mut delivered = 0;
    let mut now_us = 5;
    let nonces = &mut Nonces::default();
    sender.poll_transmit(now_us, false, &empty, NO_LOANS, nonces, &mut |_| false);
    assert_eq!(
        sender.unconfirmed_since_us(),
        Some(5),
        "a frame blocked by the NIC should count as unconfirmed"
    );
    while !sender.all_confirmed() {
        now_us += 10;
        let mut budget = 1;
        let mut wire = Vec::new();
        sender.poll_transmit(now_us, false, &empty, NO_LOANS, nonces, &mut |sending| {
            if budget == 0 {
                return false;
            }
            budget -= 1;
            wire.push(sending.to_vec());
            true
        });
        for mut datagram in wire {
            receiver
                .receive(now_us, &mut datagram, &mut log)
                .expect("each frame arrives once and in order");
            delivered += 1;
        }
        let mut responses = Vec::new();
        receiver.poll_transmit(now_us, true, &log, NO_LOANS, nonces, &mut |sending| {
            responses.push(sending.to_vec());
            true
        });
        for mut response in responses {
            let mut unused = smallest_log(&config());
            sender.receive(now_us, &mut response, &mut unused).expect("the confirmation is valid");
        }
    }
    assert_eq!(delivered, 40);
    assert_eq!(sender.counters().frames_retransmitted, 0);
}

#[test]
fn deadline_covers_retransmission_and_delayed_confirmation() {
    let mut sender = Session::new(config());
    sender.open(Epoch(1), A, B, &Protection::Checksum);
    let (mut receiver, mut log) = backup();
    assert_eq!(sender.next_deadline_us(), None);
    sender.append(0, RecordKind::Kick, &[]).expect("the window has space");
    sender.close_batch();
    assert_eq!(sender.next_deadline_us(), Some(0));
    let mut datagram = Vec::new();
    let nonces = &mut Nonces::default();
    sender.poll_transmit(100, false, &smallest_log(&config()), NO_LOANS, nonces, &mut |sending| {
        datagram = sending.to_vec();
        true
    });
    assert_eq!(sender.next_deadline_us(), Some(100 + 2 * config().retransmit_min_us));
    receiver.receive(150, &mut datagram, &mut log).expect("the datagram is valid");
    assert_eq!(receiver.next_deadline_us(), Some(150 + config().confirm_delay_us));
    receiver.poll_transmit(160, false, &log, NO_LOANS, nonces, &mut |_| {
        panic!("confirmed before the delay expired while not idle")
    });
    let mut confirms = 0;
    receiver.poll_transmit(350, false, &log, NO_LOANS, nonces, &mut |_| {
        confirms += 1;
        true
    });
    assert_eq!((confirms, receiver.next_deadline_us()), (1, None));
}

/// Generates frames with a valid checksum and arbitrary fields, ranging from plausible to far out of range.
fn forgeries() -> impl Strategy<Value = Vec<u8>> {
    let sequences = || prop_oneof![8 => 0..90_u64, 1 => any::<u64>()];
    let kicks = (1..20_usize).prop_map(|n| header(0, RecordKind::Kick, 0).repeat(n));
    let payload = prop_oneof![kicks, prop::collection::vec(any::<u8>(), 1..341)];
    let data = (sequences(), any::<bool>(), payload);
    let runs = prop_oneof![9 => 1..20_u32, 1 => 1..u32::MAX];
    let gaps = prop::collection::vec((runs.clone(), runs), 0..5);
    let confirm = (sequences(), any::<u32>(), gaps);
    (prop::option::of(confirm), prop::option::of(data)).prop_map(|(confirm, data)| {
        let confirm = confirm.map(|(next, credit, gaps)| Confirm {
            next,
            credit,
            gaps: gaps.into_iter().map(|(missing, held)| frame::Gap { missing, held }).collect(),
        });
        let data = data.as_ref().map(|(sequence, batch_end, payload)| Data {
            sequence: *sequence,
            batch_end: *batch_end,
            payload,
        });
        forged(address(), confirm.as_ref(), data.as_ref())
    })
}

proptest! {
    #[test]
    fn forged_frames_never_panic_or_confirm_unsent_data(
        datagrams in prop::collection::vec(forgeries(), 1..120), pops in 0..10_usize
    ) {
        let (mut session, mut log) = backup();
        let nonces = &mut Nonces::default();
        let mut last = BatchNumber::START;
        for (turn, datagram) in (0_u64..).zip(&datagrams) {
            let _ = session.append(1, RecordKind::Input, &[&[9; 250]]);
            session.close_batch();
            let _ = session.receive(turn * 50, &mut datagram.clone(), &mut log);
            session.poll_transmit(turn * 50, turn % 2 == 0, &log, NO_LOANS, nonces, &mut |_| true);
            prop_assert!(session.confirmed() >= last && session.confirmed() < session.position());
            last = session.confirmed();
            for _ in 0..pops {
                log.pop_record();
            }
        }
    }
}

#[test]
fn encrypted_session_counts_and_ignores_forged_frames() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 7);
    let other = Protection::Sealed(KeyRing::single("lab", b"other"));
    let send = |session: &mut Session, nonces: &mut Nonces| {
        session.append(0, RecordKind::Kick, &[]).expect("the window has space");
        session.close_batch();
        let mut sent = Vec::new();
        session.poll_transmit(
            0,
            true,
            &smallest_log(&config()),
            NO_LOANS,
            nonces,
            &mut |sending| {
                sent = sending.to_vec();
                true
            },
        );
        sent
    };
    let mut impostor = Session::new(config());
    impostor.open(Epoch(1), A, B, &other);
    let mut foreign = send(&mut impostor, &mut Nonces::default());
    let Node { session, nonces, .. } = &mut pair.nodes[0];
    let good = send(session, nonces);
    let mut forged = good.clone();
    forged[40] ^= 1;
    let Node { session, log, .. } = &mut pair.nodes[1];
    let result = session.receive(1, &mut foreign, log);
    assert!(matches!(result, Err(Rejected::Seal(SealError::UnknownKey(_)))));
    let result = session.receive(1, &mut forged, log);
    assert_eq!(result, Err(Rejected::Seal(SealError::Unauthentic)));
    assert_eq!(
        session.last_received_us(),
        None,
        "rejected datagrams must not count as peer activity"
    );
    session.receive(1, &mut good.clone(), log).expect("the peer's datagram is authentic");
    let result = session.receive(1, &mut good.clone(), log);
    assert_eq!(result, Err(Rejected::Seal(SealError::Replayed(0))));
    let counters = session.counters();
    assert_eq!((counters.rejected_unknown_key, counters.rejected_unauthentic), (1, 1));
    assert_eq!((counters.rejected_replayed, counters.frames_received), (1, 1));
}

#[test]
fn key_rotation_causes_no_retransmissions() {
    let ring = |secrets: &[&[u8]]| Protection::Sealed(KeyRing::new("lab", secrets).unwrap());
    let (both, swapped) = (ring(&[b"secret", b"new"]), ring(&[b"new", b"secret"]));
    let mut pair = Pair::new(config(), LinkFaults::default(), 8);
    let mut sent = Vec::new();
    for turn in 0..300 {
        match turn {
            50 => pair.nodes[0].session.set_protection(&both),
            90 => pair.nodes[1].session.set_protection(&both),
            130 => pair.nodes[0].session.set_protection(&swapped),
            170 => pair.nodes[1].session.set_protection(&swapped),
            210 => pair.nodes[1].session.set_protection(&ring(&[b"new"])),
            250 => pair.nodes[0].session.set_protection(&ring(&[b"new"])),
            _ => {}
        }
        pair.append_batch(0, &mut sent);
        pair.tick([0, 1_000]);
    }
    while !pair.settled([0, 1]) {
        pair.tick([0, 1_000]);
    }
    assert!(pair.nodes[1].applied == sent);
    let counters = pair.nodes[0].session.counters();
    assert_eq!((counters.frames_retransmitted, counters.timeouts), (0, 0));
}

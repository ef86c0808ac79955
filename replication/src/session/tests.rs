//! Session tests in virtual time, over a link that drops, delays, duplicates, corrupts, truncates and replays.

mod bundles;
mod loans;
mod pair;
mod tap;

use proptest::prelude::*;

use super::*;
use crate::NO_LOANS;
use crate::frame::{Confirm, Data};
use crate::record::header;
use crate::seal::SealError;
use contract::keys::KeyRing;

use pair::{A, B, LinkFaults, Node, Pair, config, sealed};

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
    pair.settle(pops);
    for (i, node) in pair.nodes.iter().enumerate() {
        assert!(node.applied == sent[1 - i], "seed {seed}: node {i} received different records");
        assert!(!node.session.is_out_of_sync());
        assert_eq!(node.session.unconfirmed_since_us(), None);
    }
    pair.now_us
}

/// Sends batches from A to B for `ticks` iterations, and checks that B applies them all. Returns A's counters.
fn transfer(pair: &mut Pair, ticks: usize) -> SessionCounters {
    pair.nodes[1].applied.clear();
    let sent = pair.send_batches(ticks, [0, 1_000]);
    pair.settle([0, 1_000]);
    assert!(pair.nodes[1].applied == sent, "B received different records than A sent");
    *pair.nodes[0].session.counters()
}

#[test]
fn lossless_link_sends_every_frame_once() {
    let faults = LinkFaults { jitter_us: 0, ..LinkFaults::default() };
    let mut pair = Pair::new(config(), faults, 1);
    let counters = transfer(&mut pair, 200);
    assert_eq!((counters.frames_retransmitted, counters.timeouts), (0, 0));
    let received = pair.nodes[1].session.counters();
    assert_eq!(received.frames_received, counters.frames_sent);
    assert_eq!(received.batches_received, counters.batches_confirmed);
    assert!(received.confirms_sent < counters.frames_sent, "confirmations should be cumulative");
}

#[test]
fn confirmation_can_arrive_while_a_batch_is_open() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 2);
    pair.nodes[0].log_input(&[1; 100]);
    pair.nodes[0].append(&[2; 100]).unwrap();
    while pair.nodes[0].session.confirmed() != BatchNumber(1) {
        pair.tick([0, 0]);
    }
    pair.nodes[0].log_input(&[3; 100]);
    pair.settle([0, 10]);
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
        pair.nodes[0].log_input(&[i; 100]);
        pair.tick([0, 10]);
    }
    pair.settle([0, 10]);
    let counters = pair.nodes[0].session.counters();
    assert_eq!((counters.frames_retransmitted, counters.timeouts), (1, 0));
    assert_eq!(pair.nodes[1].applied.len(), 60);
}

#[test]
fn fully_lost_burst_is_recovered_with_one_timeout() {
    let mut pair = Pair::new(config(), LinkFaults { lost: 100, ..LinkFaults::default() }, 12);
    for i in 0..30_u8 {
        pair.nodes[0].log_input(&[i; 100]);
    }
    pair.tick([0, 0]);
    pair.wire.faults.lost = 0;
    pair.settle([0, 10]);
    assert_eq!(pair.nodes[0].session.counters().timeouts, 1);
    assert!(pair.now_us < 2 * config().retransmit_min_us + 500, "{} µs", pair.now_us);
}

#[test]
fn link_failover_retransmits_frames_immediately_once() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 14);
    pair.nodes[0].log_input(&[0; 100]);
    pair.settle([0, 10]);
    pair.wire.faults.lost = 100;
    (1..=30).for_each(|value| pair.nodes[0].log_input(&[value; 100]));
    pair.tick([0, 0]);
    pair.wire.faults.lost = 0;
    pair.nodes[0].session.retransmit_all();
    assert_eq!(pair.nodes[0].session.next_deadline_us(), Some(0));
    pair.run(20, [0, 10]);
    assert_eq!(pair.nodes[1].applied.len(), 31);
    let counters = pair.nodes[0].session.counters();
    assert_eq!((counters.frames_retransmitted, counters.timeouts), (30, 0));
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber(31));
}

#[test]
fn link_failover_resends_confirmation_immediately() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 15);
    pair.nodes[0].log_kick();
    pair.tick([0, 1]);
    pair.wire.faults.lost = 100;
    pair.run(10, [0, 1]);
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber::START);
    pair.wire.faults.lost = 0;
    pair.nodes[1].session.retransmit_all();
    pair.run(5, [0, 1]);
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber(1));
    assert_eq!(pair.nodes[0].session.counters().frames_retransmitted, 0);
}

#[test]
fn new_credit_is_advertised_immediately() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 13);
    pair.send_batches(2_000, [0, 0]);
    assert!(!pair.nodes[0].session.all_confirmed(), "the stalled consumer should block the sender");
    let probes = pair.nodes[0].session.counters().timeouts;
    pair.settle([0, 1_000]);
    let probes = pair.nodes[0].session.counters().timeouts - probes;
    assert_eq!(probes, 0, "the sender should not have to probe for credit");
}

#[test]
fn sender_probes_when_the_credit_update_is_lost() {
    let (mut a, mut b) = (primary(), backup());
    // The peer advertises zero credit.
    let zero_credit = Confirm { next: 0, credit: 0, gaps: [].into_iter().collect() };
    a.session.sender.set_limit(0);
    a.receive(0, &forged(address().reversed(), Some(&zero_credit), None)).unwrap();
    a.log_kick();
    assert!(a.transmit(10, true).is_empty(), "sent a frame without credit");
    let deadline_us = a.session.next_deadline_us().expect("the probe timer is running");
    let probes = a.transmit(deadline_us, true);
    assert_eq!(probes.len(), 1);
    b.receive(deadline_us, &probes[0]).unwrap();
    assert!(!b.log.is_empty(), "the probe should be delivered like any other frame");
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
    let sent = pair.send_batches(20_000, [0, 0]);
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
    pair.settle([0, 50]);
    assert!(pair.nodes[1].applied == sent);
}

#[test]
fn duplicate_frame_triggers_a_new_confirmation() {
    let mut pair = Pair::new(config(), LinkFaults { lost: 0, ..LinkFaults::default() }, 2);
    pair.nodes[0].log_kick();
    pair.tick([0, 1]);
    pair.wire.faults.lost = 100;
    pair.run(10, [0, 1]);
    assert_eq!(pair.nodes[1].applied.len(), 1);
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber::START);
    assert_eq!(pair.nodes[0].session.unconfirmed_since_us(), Some(10));
    pair.wire.faults.lost = 0;
    pair.run(1_000, [0, 1]);
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber(1));
    assert_eq!(pair.nodes[1].applied.len(), 1, "the record should be delivered only once");
    assert!(pair.nodes[1].session.counters().rejected_duplicate > 0);
}

#[test]
fn batch_is_confirmed_only_when_fully_received() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 3);
    let big = vec![7; 3_000];
    pair.nodes[0].append(&big).expect("the window has space");
    // The full frames of the open batch are sent right away, but its last frame is held back.
    pair.run(100, [0, 10]);
    assert!(pair.nodes[1].session.counters().frames_received > 3);
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber::START);
    assert!(pair.nodes[1].log.is_empty());
    assert_eq!(pair.nodes[0].session.close_batch(), Some(BatchNumber(1)));
    pair.run(100, [0, 10]);
    assert_eq!(pair.nodes[0].session.confirmed(), BatchNumber(1));
    assert_eq!(pair.nodes[1].applied, [(1, 0, big)]);
}

#[test]
fn new_epoch_rejects_old_frames_and_drops_partial_batch() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 4);
    pair.nodes[0].append(&[1; 2_000]).expect("the window has space");
    pair.run(20, [0, 10]);
    let old = pair.wire.history.clone();
    pair.nodes[0].session.open(Epoch(2), A, B, &sealed());
    pair.nodes[1].session.open(Epoch(2), B, A, &sealed());
    for (to, datagram) in &old {
        let result = pair.nodes[*to].receive(pair.now_us, datagram);
        assert_eq!(result, Err(Rejected::StaleEpoch { carried: 1, ours: 2 }));
    }
    let sent = pair.send_batches(50, [0, 100]);
    pair.settle([0, 100]);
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

fn primary() -> Node {
    Node::new(config(), A, B, &Protection::Checksum)
}

fn backup() -> Node {
    Node::new(config(), B, A, &Protection::Checksum)
}

#[test]
fn wrong_address_is_rejected_with_reason_and_counted() {
    let mut b = backup();
    let kick = header(0, RecordKind::Kick, 0);
    let data = Data { sequence: 0, batch_end: true, payload: &kick };
    let mut rejection = |address| {
        b.receive(0, &forged(address, None, Some(&data))).expect_err("the address is wrong")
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
    let result = b.receive(0, &corrupted);
    assert!(matches!(result, Err(Rejected::Seal(SealError::Checksum { .. }))));
    assert!(b.log.is_empty());
    let counters = *b.session.counters();
    assert_eq!((counters.rejected_future_epoch, counters.rejected_stale_epoch), (1, 1));
    assert_eq!((counters.rejected_channel, counters.rejected_incarnation), (1, 2));
    assert_eq!((counters.rejected_checksum, counters.frames_received), (1, 0));

    b.session.close();
    let good = forged(address(), None, Some(&data));
    assert_eq!(b.receive(0, &good), Err(Rejected::Closed));
}

#[test]
fn out_of_range_frame_fields_are_rejected() {
    let mut b = backup();
    let kick = header(0, RecordKind::Kick, 0);
    for sequence in [64, u64::MAX] {
        let data = Data { sequence, batch_end: true, payload: &kick };
        let result = b.receive(0, &forged(address(), None, Some(&data)));
        assert_eq!(result, Err(Rejected::BeyondWindow { sequence, end: 64 }));
    }
    let long = Data { sequence: 0, batch_end: true, payload: &[0; 1_000] };
    let result = b.receive(0, &forged(address(), None, Some(&long)));
    let limit = config().payload_bytes();
    assert_eq!(result, Err(Rejected::FrameTooLong { length: 1_000, limit }));

    let gap = frame::Gap { missing: u32::MAX, held: u32::MAX };
    for (next, gaps) in [(1, None), (u64::MAX, Some(gap)), (0, Some(gap))] {
        let confirm = Confirm { next, credit: u32::MAX, gaps: gaps.into_iter().collect() };
        let result = b.receive(0, &forged(address(), Some(&confirm), None));
        assert_eq!(result, Err(Rejected::ConfirmsUnsent));
    }
    assert_eq!(b.session.confirmed(), BatchNumber::START);
}

#[test]
fn torn_batch_causes_out_of_sync_until_next_epoch() {
    let mut b = backup();
    let torn = [0, 0, 1, 0, 200, 0, 0, 0, 1];
    let data = Data { sequence: 0, batch_end: true, payload: &torn };
    let result = b.receive(0, &forged(address(), None, Some(&data)));
    assert!(matches!(result, Err(Rejected::TornBatch(_))));
    assert!(b.session.is_out_of_sync());
    let kick = header(0, RecordKind::Kick, 0);
    let good = Data { sequence: 0, batch_end: true, payload: &kick };
    let good = forged(address(), None, Some(&good));
    assert_eq!(b.receive(0, &good), Err(Rejected::OutOfSync));
    assert!(b.transmit(1_000, true).is_empty(), "an out-of-sync session sent a confirmation");
    assert!(b.log.is_empty());

    b.session.open(Epoch(2), B, A, &Protection::Checksum);
    assert!(!b.session.is_out_of_sync());
    let again = Data { sequence: 0, batch_end: true, payload: &kick };
    let again = forged(Address { epoch: Epoch(2), ..address() }, None, Some(&again));
    assert_eq!(b.receive(0, &again), Ok(()));
    assert!(!b.log.is_empty());
}

#[test]
fn oversized_batch_is_rejected() {
    let mut b = backup();
    let payload = [0; 300];
    let result = (0..100).find_map(|sequence| {
        let data = Data { sequence, batch_end: false, payload: &payload };
        b.receive(0, &forged(address(), None, Some(&data))).err()
    });
    assert_eq!(result, Some(Rejected::BatchTooLong { limit: 8_000 }));
    assert!(b.session.is_out_of_sync());
}

#[test]
fn full_window_rejects_records_until_confirmed() {
    let mut pair = Pair::new(config(), LinkFaults::default(), 6);
    let body = [1; 500];
    let mut appended = 0;
    while pair.nodes[0].append(&body).is_ok() {
        appended += 1;
    }
    assert!(appended > 30, "the window was full after only {appended} records");
    assert_eq!(pair.nodes[0].append(&body), Err(AppendError::Full));
    assert_eq!(pair.nodes[0].session.counters().window_full, 2);
    pair.nodes[0].session.close_batch();
    pair.settle([0, 100]);
    assert_eq!(pair.nodes[1].applied.len(), appended);
    assert!(pair.nodes[0].append(&body).is_ok());
    let long = vec![0; 8_000];
    assert_eq!(
        pair.nodes[0].append(&long),
        Err(AppendError::TooLong { length: 8_008, limit: 8_000 })
    );
}

#[test]
fn frame_refused_by_the_nic_is_offered_again() {
    let (mut a, mut b) = (primary(), backup());
    (0..40).for_each(|i| a.log_input(&[i; 200]));
    let mut delivered = 0;
    let mut now_us = 5;
    a.transmit_at_most(0, now_us, false);
    let since_us = a.session.unconfirmed_since_us();
    assert_eq!(since_us, Some(5), "a frame blocked by the NIC should count as unconfirmed");
    while !a.session.all_confirmed() {
        now_us += 10;
        for datagram in a.transmit_at_most(1, now_us, false) {
            b.receive(now_us, &datagram).expect("each frame arrives once and in order");
            delivered += 1;
        }
        for response in b.transmit(now_us, true) {
            a.receive(now_us, &response).expect("the confirmation is valid");
        }
    }
    assert_eq!(delivered, 40);
    assert_eq!(a.session.counters().frames_retransmitted, 0);
}

#[test]
fn deadline_covers_retransmission_and_delayed_confirmation() {
    let (mut a, mut b) = (primary(), backup());
    assert_eq!(a.session.next_deadline_us(), None);
    a.log_kick();
    assert_eq!(a.session.next_deadline_us(), Some(0));
    let datagram = a.transmit(100, false).pop().unwrap();
    assert_eq!(a.session.next_deadline_us(), Some(100 + 2 * config().retransmit_min_us));
    b.receive(150, &datagram).expect("the datagram is valid");
    assert_eq!(b.session.next_deadline_us(), Some(150 + config().confirm_delay_us));
    assert!(b.transmit(160, false).is_empty(), "confirmed before the delay expired while not idle");
    assert_eq!((b.transmit(350, false).len(), b.session.next_deadline_us()), (1, None));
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
        let mut b = backup();
        let mut last = BatchNumber::START;
        for (turn, datagram) in (0_u64..).zip(&datagrams) {
            let _ = b.session.append(1, RecordKind::Input, &[&[9; 250]]);
            b.session.close_batch();
            let _ = b.receive(turn * 50, datagram);
            b.transmit(turn * 50, turn % 2 == 0);
            prop_assert!((last..b.session.position()).contains(&b.session.confirmed()));
            last = b.session.confirmed();
            for _ in 0..pops {
                b.log.pop_record();
            }
        }
    }
}

#[test]
fn encrypted_session_counts_and_ignores_forged_frames() {
    let other = Protection::Sealed(KeyRing::single("lab", b"other"));
    let [foreign, good] = [other, sealed()].map(|protection| {
        let mut sender = Node::new(config(), A, B, &protection);
        sender.log_kick();
        sender.transmit(0, true).pop().unwrap()
    });
    let mut forged = good.clone();
    forged[40] ^= 1;
    let mut b = Node::new(config(), B, A, &sealed());
    let result = b.receive(1, &foreign);
    assert!(matches!(result, Err(Rejected::Seal(SealError::UnknownKey(_)))));
    let result = b.receive(1, &forged);
    assert_eq!(result, Err(Rejected::Seal(SealError::Unauthentic)));
    assert_eq!(
        b.session.last_received_us(),
        None,
        "rejected datagrams must not count as peer activity"
    );
    b.receive(1, &good).expect("the peer's datagram is authentic");
    let result = b.receive(1, &good);
    assert_eq!(result, Err(Rejected::Seal(SealError::Replayed(0))));
    let counters = b.session.counters();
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
    pair.settle([0, 1_000]);
    assert!(pair.nodes[1].applied == sent);
    let counters = pair.nodes[0].session.counters();
    assert_eq!((counters.frames_retransmitted, counters.timeouts), (0, 0));
}

//! Tests of sending and receiving GSO segments. TCP still does its accounting in wire segments.

use engine::egress::{Egress, Outgoing};
use engine::time::Instant;

use crate::support::peer::{ACK, Peer, SYN, sack_options};
use crate::support::{DISCARD, ECHO, Recorder, STREAM, Step, config, parse, pattern};

/// An egress that records the length of each GSO segment and splits it into wire segments.
#[derive(Default)]
struct Nic {
    gso_lengths: Vec<u16>,
    wire: Recorder,
}

impl Egress for Nic {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        self.wire.emit(packet);
    }

    fn emit_gso(&mut self, packet: &Outgoing<'_>, mss: u16) {
        self.gso_lengths.push(packet.payload_len);
        self.wire.emit_gso(packet, mss);
    }
}

/// Sends the initial window of a download over a path with the given round-trip time.
fn first_window(rtt_us: u64) -> (Peer, Nic) {
    let mut peer = Peer::new(config(), STREAM);
    peer.send_with(SYN, 0, 0, &[], sack_options());
    peer.now_us += rtt_us;
    let (ack, mut nic) = (peer.packet(ACK, 1, 1, &[], Default::default()), Nic::default());
    peer.shard.step(Instant::from_micros(peer.now_us), &[parse(&ack)], &mut nic);
    (peer, nic)
}

#[test]
fn window_is_one_gso_segment_and_only_lost_part_is_resent() {
    let (mut peer, nic) = first_window(100);
    assert_eq!((nic.gso_lengths, nic.wire.packets.len()), (vec![10_000], 10));
    let bytes = nic.wire.packets.iter().flat_map(|packet| parse(packet).payload.to_vec());
    assert!(bytes.eq((0..10_000).map(pattern)));
    peer.now_us += 100;
    let replies = peer.sack(1, 3001, &[(4001, 10_001)]);
    let retransmitted = replies.iter().filter(|reply| reply.seq < 10_001);
    assert_eq!(
        retransmitted.map(|reply| (reply.seq, reply.len())).collect::<Vec<_>>(),
        [(3001, 1000)]
    );
}

#[test]
fn high_rtt_limits_gso_to_two_segments() {
    assert_eq!(first_window(50_000).1.gso_lengths, [2000; 5]);
}

#[test]
fn delayed_ack_of_a_full_receiver_does_not_shrink_gso_segments() {
    let (mut peer, _) = first_window(100);
    peer.wait(150_000);
    peer.window = 6_000;

    let ack = peer.packet(ACK, 1, 9_001, &[], Default::default());
    let mut nic = Nic::default();
    peer.shard.step(Instant::from_micros(peer.now_us), &[parse(&ack)], &mut nic);
    assert_eq!(nic.gso_lengths, [5_000]);
}

#[test]
fn gso_segment_does_not_delay_later_acks() {
    let mut peer = Peer::established(config(), DISCARD);
    for number in 0..20 {
        assert_eq!(peer.send(ACK, 1 + number * 60_000, 1, &[0; 60_000]).len(), 1);
    }
    peer.wait(100_000);
    peer.send(ACK, 1_200_001, 1, &[0; 1000]);
    assert_eq!(peer.send(ACK, 1_201_001, 1, &[0; 1000])[0].ack, 1_202_001);
}

#[test]
fn out_of_order_gso_segment_is_buffered() {
    let mut peer = Peer::established(config(), DISCARD);
    let replies = peer.send(ACK, 1001, 1, &[0; 60_000]);
    assert_eq!(replies[0].sack(peer.isn), [(1001, 61_001)]);
    peer.send(ACK, 1, 1, &[0; 1000]);
    assert_eq!(peer.shard.stats().bytes_in, 61_000);
}

#[test]
fn gso_segment_is_truncated_to_available_memory() {
    let mut peer = Peer::established(config().with(|it| it.pool_blocks = 18), ECHO);
    peer.send(ACK, 1, 1, &[0; 60_000]);
    assert_eq!(peer.shard.stats().bytes_in, 14 * 2048);
}

#[test]
fn busy_step_sends_larger_gso_segments() {
    let mut peer = Peer::new(config(), STREAM);
    let mut acks = Vec::new();
    for _ in 0..8 {
        peer.local.port += 1;
        peer.send_with(SYN, 0, 0, &[], sack_options());
        acks.push(peer.packet(ACK, 1, 1, &[], Default::default()));
    }

    let segments: Vec<_> = acks.iter().map(|ack| parse(ack)).collect();
    let mut nic = Nic::default();
    peer.shard.step(Instant::from_micros(peer.now_us + 50_000), &segments, &mut nic);

    assert_eq!(nic.gso_lengths, [10_000; 8]);
}

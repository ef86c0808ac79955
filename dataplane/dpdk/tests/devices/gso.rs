//! Tests gathered transmission and batched reception of GSO frames.

use arrayvec::ArrayVec;
use dpdk::{Eal, Mbuf, TxChecksum};

use crate::veth::{self, End, assert_receives, in_namespace, run};

fn pair(eal: &Eal, vlan: Option<u16>) -> [End; 2] {
    ["a0", "b0"].map(|name| End::open(eal, "af_packet", name, vlan))
}

fn payload(len: usize) -> Vec<u8> {
    (0..len).map(|index| ((index + len) % 251) as u8).collect()
}

/// Returns the headers of a GSO frame with `len` bytes of payload.
fn headers(end: &End, len: usize) -> Mbuf {
    let mut frame = end.port.long_frames().send.unwrap().allocate().unwrap();
    let [high, low] = (40 + len as u16).to_be_bytes();
    frame.extend_from_slice(&[2; 12]);
    frame.extend_from_slice(&[8, 0, 0x45, 0, high, low, 0, 0, 0x40, 0, 64, 6, 0, 0]);
    frame.extend_from_slice(&[10, 0, 0, 1, 10, 0, 0, 2]);
    frame.extend_from_slice(&[0, 80, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0]);
    let lengths = TxChecksum { l2_len: 14, l3_len: 20, l4_len: 20, ..Default::default() };
    frame.request_tx_checksum(TxChecksum { tcp: true, ..lengths });
    frame.request_segmentation(1400);
    frame
}

fn large(end: &End, len: usize) -> Mbuf {
    let mut frame = headers(end, len);
    assert!(frame.extend_from_slice(&payload(len)));
    frame
}

fn gather(eal: &Eal, vlan: Option<u16>) {
    let [mut a, mut b] = pair(eal, vlan);
    assert!(a.queues.tx.gathers());
    let payload = payload(64_000);
    let expected = [vec![7; 60], large(&a, payload.len()).data().to_vec()];
    // The last case has too many slices, and is copied.
    for slice_len in [64_000, 1000, 999] {
        let tail: Vec<_> = payload.chunks(slice_len).collect();
        let mut frames = ArrayVec::from([a.small(7), headers(&a, payload.len())]);
        assert_eq!(a.queues.tx.transmit_gathered(&mut frames, &tail), 2);
        assert_receives(&mut b.queues.rx, &expected);
    }
    let bytes = 60 + 64_054 + vlan.map_or(0, |_| 8);
    assert_eq!(a.port.stats().unwrap().tx_bytes, 3 * bytes);

    // A slow qdisc retains frames until the socket buffer is full.
    run("tc qdisc add dev a0 root tbf rate 8kbit burst 100k limit 10m");
    let unsent = (0..100).find_map(|_| {
        let mut frames = ArrayVec::from([headers(&a, payload.len())]);
        a.queues.tx.transmit_gathered(&mut frames, &[&payload[..9], &payload[9..]]);
        frames.pop()
    });
    assert!(unsent.unwrap().data() == expected[1], "an unsent frame must be complete");
}

#[test]
#[ignore = "requires root"]
fn tail_is_sent_with_the_last_frame() {
    in_namespace(|eal| gather(eal, None));
}

#[test]
#[ignore = "requires root"]
fn tail_is_sent_in_a_vlan() {
    in_namespace(|eal| gather(eal, Some(120)));
}

#[test]
#[ignore = "requires root"]
fn tail_is_copied_for_a_dpdk_device() {
    in_namespace(|eal| {
        let [mut a, mut b] = ["tap", "af_packet"].map(|it| End::open(eal, it, "hft0", None));
        assert!(!a.queues.tx.gathers());
        for (tail, sent) in [(&[7; 60_000][..], 0), (&[7; 20], 1)] {
            let mut frames = ArrayVec::from([a.small(7)]);
            assert_eq!(a.queues.tx.transmit_gathered(&mut frames, &[tail, tail]), sent);
        }
        assert_eq!(a.queues.tx.counters().too_long, 1);
        assert_receives(&mut b.queues.rx, &[vec![7; 100]]);
    });
}

#[test]
#[ignore = "requires root"]
fn mixed_frames_stay_in_order_despite_a_pending_error() {
    in_namespace(|eal| {
        let [mut a, mut b] = pair(eal, None);
        let send = |index: u8| match index % 3 {
            1 => a.send(a.small(index)),
            _ => a.send(large(&a, 3000 + usize::from(index) * 1500)),
        };
        let sent: Vec<_> = (0..40).map(send).collect();
        run("ip link set b0 down");
        veth::set_up("b0");
        assert_receives(&mut b.queues.rx, &sent);
    });
}

#[test]
#[ignore = "requires root"]
fn exhausted_pool_keeps_the_ring_and_the_queue_in_sync() {
    in_namespace(|eal| {
        let [mut a, mut b] = pair(eal, None);
        let pool = b.port.long_frames().receive.unwrap();
        let mut held: Vec<_> = std::iter::from_fn(|| pool.allocate()).collect();
        held.pop();
        let [first, ..] = [5000, 6000, 7000].map(|len| a.send(large(&a, len)));
        assert_receives(&mut b.queues.rx, &[first, a.send(a.small(7))]);
        assert_eq!(b.port.stats().unwrap().rx_no_mbuf, 2);
        drop(held);
        assert_receives(&mut b.queues.rx, &[4000, 3000].map(|len| a.send(large(&a, len))));
    });
}

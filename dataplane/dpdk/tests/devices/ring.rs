//! Tests with `net_ring`, which loops transmitted frames back. The pool's counters show who owns each frame.

use arrayvec::ArrayVec;
use dpdk::{ChecksumStatus, Mbuf, QueueCounters, TxChecksum, free_burst};

use crate::{isolate, node};

#[test]
fn loopback_preserves_data_and_transfers_ownership() {
    isolate::in_child_process(|| {
        let mut node = node::node("ring", "", 1500);
        let pool = node.pool;
        let total = pool.available();
        let mut frames = ArrayVec::<Mbuf, 32>::new();
        assert!(pool.allocate_burst(&mut frames));
        assert_eq!(pool.in_use(), 32);
        for (number, frame) in frames.iter_mut().enumerate() {
            assert!(frame.extend_from_slice(b"payload"));
            frame.prepend(2).unwrap().copy_from_slice(&[number as u8, 0xaa]);
        }

        assert_eq!(node.queues.tx.transmit(&mut frames), 32);
        assert!(frames.is_empty());
        assert_eq!(pool.in_use(), 32, "the device should own the frames");
        assert_eq!(node.queues.rx.receive(&mut frames), 32);
        for (number, frame) in frames.iter().enumerate() {
            assert_eq!(frame.data()[..2], [number as u8, 0xaa]);
            assert_eq!(&frame.data()[2..], b"payload");
        }

        drop(frames.pop());
        assert_eq!(pool.in_use(), 31);
        free_burst(&mut frames);
        assert_eq!((pool.in_use(), pool.available(), frames.len()), (0, total, 0));
    });
}

#[test]
fn full_queue_leaves_unsent_frames_with_the_caller_in_order() {
    isolate::in_child_process(|| {
        let mut node = node::node("ring", "", 1500);
        let (mut accepted, mut frames) = (0u32, ArrayVec::<Mbuf, 30>::new());
        loop {
            let first = accepted;
            while !frames.is_full() {
                let mut frame = node.pool.allocate().unwrap();
                frame.extend_from_slice(&(first + frames.len() as u32).to_be_bytes());
                frames.push(frame);
            }
            let sent = node.queues.tx.transmit(&mut frames) as u32;
            accepted += sent;
            assert_eq!(frames.len() as u32, 30 - sent);
            if let Some(frame) = frames.first() {
                assert_eq!(frame.data(), accepted.to_be_bytes());
                break;
            }
        }
        assert_eq!(node.pool.in_use(), accepted + frames.len() as u32);
        let mut next = 0u32;
        let mut looped_back = ArrayVec::<Mbuf, 32>::new();
        while node.queues.rx.receive(&mut looped_back) > 0 {
            for frame in looped_back.drain(..) {
                assert_eq!(frame.data(), next.to_be_bytes());
                next += 1;
            }
        }
        assert_eq!(next, accepted);
        drop(frames);
        assert_eq!(node.pool.in_use(), 0);
    });
}

#[test]
fn unsent_frames_are_not_tagged_twice() {
    isolate::in_child_process(|| {
        let mut node = node::node_in_vlan("ring", "", 120);
        let mut frames = ArrayVec::<Mbuf, 30>::new();
        let mut accepted = 0;
        while frames.is_empty() {
            frames.extend((0..30).map(|_| node.pool.allocate().unwrap()));
            frames.iter_mut().for_each(|frame| assert!(frame.extend_from_slice(&[7; 60])));
            accepted += node.queues.tx.transmit(&mut frames);
        }
        assert!(
            frames.iter().all(|frame| frame.data() == [7; 60]),
            "unsent frames should be unmodified"
        );
        let (mut received, mut looped_back) = (0, ArrayVec::<Mbuf, 32>::new());
        accepted += frames.len();
        while received < accepted {
            node.queues.tx.transmit(&mut frames);
            assert!(node.queues.rx.receive(&mut looped_back) > 0);
            received += looped_back.len();
            assert!(looped_back.drain(..).all(|frame| frame.data() == [7; 60]));
        }
        assert_eq!(node.queues.rx.foreign_frames(), 0);
    });
}

#[test]
fn receive_appends_to_the_burst() {
    isolate::in_child_process(|| {
        let mut node = node::node("ring", "", 1500);
        let mut frames = ArrayVec::<Mbuf, 8>::new();
        assert!(node.pool.allocate_burst(&mut frames));
        node.queues.tx.transmit(&mut frames);
        frames.extend((0..5).map(|_| node.pool.allocate().unwrap()));
        assert_eq!(node.queues.rx.receive(&mut frames), 3);
        assert_eq!(node.queues.rx.receive(&mut frames), 0, "the burst should be full");
        drop(frames);
        let mut rest = ArrayVec::<Mbuf, 8>::new();
        assert_eq!(node.queues.rx.receive(&mut rest), 5);
        drop(rest);
        assert_eq!(node.pool.in_use(), 0);
    });
}

#[test]
fn jumbo_frames_have_one_segment() {
    isolate::in_child_process(|| {
        let mut node = node::node("ring", "", 9000);
        let mut frames = ArrayVec::<Mbuf, 1>::new();
        frames.push(node.pool.allocate().unwrap());
        frames[0].append(9014).unwrap().fill(7);
        assert_eq!(node.queues.tx.transmit(&mut frames), 1);
        assert_eq!(node.queues.rx.receive(&mut frames), 1);
        assert_eq!(frames[0].data(), [7; 9014]);
        assert_eq!(node.queues.rx.counters(), QueueCounters::default());
    });
}

#[test]
fn frame_stays_within_its_buffer() {
    isolate::in_child_process(|| {
        let node = node::node("ring", "", 1500);
        let mut frame = node.pool.allocate().unwrap();
        assert_eq!((frame.len(), frame.headroom(), frame.tailroom()), (0, 128, 2048));
        assert!(frame.append(2049).is_none() && frame.prepend(129).is_none());
        assert!(!frame.extend_from_slice(&[0; 2049]) && !frame.trim_front(1));
        assert!(frame.is_empty());
        assert_eq!(frame.append(2048).map(|space| space.len()), Some(2048));
        assert_eq!(frame.prepend(128).map(|space| space.len()), Some(128));
        assert!(frame.append(1).is_none() && frame.prepend(1).is_none());
        frame.truncate(3000);
        assert_eq!(frame.len(), 2176);
        assert!(frame.trim_front(2000));
        frame.truncate(10);
        assert_eq!((frame.len(), frame.headroom(), frame.tailroom()), (10, 2000, 166));
        assert_eq!(frame.rx_checksum(), ChecksumStatus::Unknown);
        assert_eq!(frame.rss_hash(), None);
        frame.request_tx_checksum(TxChecksum { l2_len: 14, l3_len: 20, ..Default::default() });
        frame.clear_offloads();
    });
}

#[test]
fn port_stays_open_while_a_queue_is_held() {
    isolate::in_child_process(|| {
        let mut node = node::node("ring", "", 1500);
        drop(node.port);
        let mut frames = ArrayVec::<Mbuf, 4>::new();
        assert!(node.pool.allocate_burst(&mut frames));
        assert_eq!(node.queues.tx.transmit(&mut frames), 4);
        assert_eq!(node.queues.rx.receive(&mut frames), 4);
        drop((frames, node.queues));
        assert_eq!(node.pool.in_use(), 0);
    });
}

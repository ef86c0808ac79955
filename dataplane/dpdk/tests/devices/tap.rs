//! Tests with `net_tap`, an interface that DPDK creates and whose peer is the kernel.

use std::sync::atomic::{AtomicBool, Ordering};

use arrayvec::ArrayVec;
use dpdk::Mbuf;

use crate::isolate::{self, TestProcess};
use crate::netns::{self, Namespace};
use crate::{echo, node};

#[test]
#[ignore = "requires root"]
fn echoes_kernel_datagrams_and_frees_all_frames() {
    isolate::assert_root();
    if isolate::role().is_none() {
        let namespace = Namespace::new("tap");
        return TestProcess::start("node", &namespace.exec()).expect_success();
    }
    let mut node = node::node("tap", "hft0", 1500);
    let sizes = [1, 64, 500, 1472, 10, 1472];
    for command in [
        "ip address add 10.99.0.1/24 dev hft0",
        "ip link set hft0 up",
        "ip neigh add 10.99.0.2 lladdr 02:00:00:00:00:02 dev hft0",
    ] {
        netns::run(&command.split(' ').collect::<Vec<_>>());
    }
    for descriptor in std::fs::read_dir("/proc/self/fdinfo").unwrap() {
        let info = std::fs::read_to_string(descriptor.unwrap().path()).unwrap_or_default();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:\t")).unwrap_or("0");
        let is_async = i32::from_str_radix(flags, 8).unwrap() & libc::O_ASYNC != 0;
        assert!(!is_async, "the device should not raise a signal per frame: {info}");
    }
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| echo::serve(&node.eal, &mut node.queues, &stop));
        echo::assert_echoes("10.99.0.2:7", &sizes);
        stop.store(true, Ordering::Relaxed);
    });
    assert!(node.port.stats().unwrap().tx_packets >= sizes.len() as u64);
    drop((node.port, node.queues));
    assert_eq!(node.pool.in_use(), 0);
}

#[test]
#[ignore = "requires root"]
fn oversized_frame_does_not_block_later_frames() {
    isolate::assert_root();
    if isolate::role().is_none() {
        let namespace = Namespace::new("tap");
        return TestProcess::start("node", &namespace.exec()).expect_success();
    }
    let mut node = node::node("tap", "hft0", 1500);
    netns::run(&["ip", "link", "set", "hft0", "up"]);
    let mut frames = ArrayVec::<Mbuf, 3>::new();
    assert!(node.pool.allocate_burst(&mut frames));
    for (frame, len) in frames.iter_mut().zip([60, 1519, 1514]) {
        frame.append(len).unwrap().fill(0xff);
    }
    assert_eq!(node.queues.tx.transmit(&mut frames), 2);
    assert!(frames.is_empty());
    assert_eq!(node.queues.tx.counters().too_long, 1);
}
